//! The tokens of etcd users: JSON Web Tokens, signed with Ed25519.
//!
//! Each process generates its own key, and publishes the public half in the policy at its first login. Any node
//! can then verify its tokens, also after it has restarted, and neither a disk nor a snapshot holds anything from
//! which a token could be made. Other logins write nothing to the log.
//!
//! A node remembers the tokens that it has verified. That saves checking the signature of every request, and gives
//! the sliding expiry of etcd's simple tokens: a token is accepted until its `exp`, and after that on each node
//! that has seen it within the last `auth.token_ttl_ms`.

use std::num::NonZeroUsize;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{self, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use lru::LruCache;
use machine::record::meta::{ClusterMap, NodeState};
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tonic::Status;

use crate::policy::Policy;
use crate::records::{Changes, Class, SigningKey};
use crate::{EtcdClaims, Store};

/// Number of keys that are kept for each node, including its current one.
const KEYS_PER_NODE: usize = 4;
/// Maximum number of tokens that a node remembers.
const MAX_CACHED: NonZeroUsize = NonZeroUsize::new(64 * 1024).expect("it is not zero");
/// Minimum interval between two extensions of a token's lifetime, each of which checks its key, in milliseconds.
const EXTEND_INTERVAL_MS: u64 = 100;

#[derive(Serialize, Deserialize)]
struct Claims {
    /// The user.
    sub: String,
    /// The cluster id. A restored cluster has the keys of the original, but must not accept its tokens.
    aud: String,
    /// In seconds since the Unix epoch.
    exp: u64,
    namespace: u32,
    revision: u64,
}

/// This process's key.
struct OwnKey {
    id: String,
    public: Vec<u8>,
    private: EncodingKey,
}

impl OwnKey {
    fn generate() -> Option<OwnKey> {
        let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).ok()?;
        let public = Ed25519KeyPair::from_pkcs8(document.as_ref())
            .ok()?
            .public_key()
            .as_ref()
            .to_vec();
        Some(OwnKey {
            id: BASE64_URL_SAFE_NO_PAD.encode(&public[..9]),
            private: EncodingKey::from_ed_der(document.as_ref()),
            public,
        })
    }

    fn sign(&self, claims: &Claims) -> jsonwebtoken::errors::Result<String> {
        let mut header = Header::new(Algorithm::EdDSA);
        header.kid = Some(self.id.clone());
        jsonwebtoken::encode(&header, claims, &self.private)
    }

    /// Publishes the key, and removes this node's oldest keys and those of nodes that are no longer members.
    fn publication(&self, node: u64, policy: &Policy, is_member: impl Fn(u64) -> bool) -> Changes {
        let mut others: Vec<_> = policy
            .signing_keys
            .iter()
            .filter(|(id, _)| **id != self.id)
            .collect();
        others.sort_by_key(|(_, key)| std::cmp::Reverse(key.revision));
        let oldest = others
            .iter()
            .filter(|(_, key)| key.node == node)
            .skip(KEYS_PER_NODE - 1);
        let removed = others.iter().filter(|(_, key)| !is_member(key.node));
        let changes = Changes {
            delete: oldest
                .chain(removed)
                .map(|(id, _)| Class::SigningKey.key(0, id))
                .collect(),
            put: Vec::new(),
        };
        let key = SigningKey {
            public_key: self.public.clone(),
            node,
            revision: policy.revision + 1,
        };
        if policy.signing_keys.contains_key(&self.id) {
            changes
        } else {
            changes.with_put(Class::SigningKey.key(0, &self.id), &key)
        }
    }
}

struct Verified {
    claims: Arc<EtcdClaims>,
    key_id: String,
    /// The monotonic time of the last extension, in milliseconds.
    used_ms: u64,
}

/// Issues and verifies tokens.
pub(super) struct Tokens {
    key: OnceCell<OwnKey>,
    cache: Mutex<LruCache<String, Verified>>,
}

impl Default for Tokens {
    fn default() -> Tokens {
        // It fails only if this has already been done.
        let _ = RING.install_default();
        Tokens {
            key: OnceCell::new(),
            cache: Mutex::new(LruCache::sparse(MAX_CACHED)),
        }
    }
}

impl Tokens {
    pub(super) async fn issue(&self, store: &Store, claims: EtcdClaims) -> Result<String, Status> {
        let core = store.core();
        let generate = || async {
            OwnKey::generate().ok_or_else(|| Status::internal("failed to generate a signing key"))
        };
        let key = self.key.get_or_try_init(generate).await?;
        if !store.policy().signing_keys.contains_key(&key.id) {
            let publish = store.update(|policy| {
                let map = core.map();
                Ok((
                    key.publication(core.node_id().0, policy, |node| is_member(&map, node)),
                    (),
                ))
            });
            publish.await?;
        }
        let expires_ms = core.raft().time_ms().saturating_add(store.config().token_ttl_ms);
        let signed = key.sign(&Claims {
            sub: claims.user,
            aud: core.cluster_id().to_string(),
            exp: expires_ms.div_ceil(1000),
            namespace: claims.namespace,
            revision: claims.revision,
        });
        signed.map_err(|error| Status::internal(format!("failed to sign the token: {error}")))
    }

    pub(super) fn verify(&self, store: &Store, token: &str) -> Option<Arc<EtcdClaims>> {
        let core = store.core();
        let now_ms = store.core().env().clock.now_ms();
        if let Some(known) = self.cache.lock().get_mut(token) {
            let idle_ms = now_ms.saturating_sub(known.used_ms);
            if idle_ms < EXTEND_INTERVAL_MS {
                return Some(known.claims.clone());
            } else if idle_ms < store.config().token_ttl_ms && public_key(store, &known.key_id).is_some() {
                known.used_ms = now_ms;
                return Some(known.claims.clone());
            }
        }
        let key_id = jsonwebtoken::decode_header(token).ok()?.kid?;
        let cluster = core.cluster_id().to_string();
        let wall_ms = core.raft().time_ms();
        let claims = decode(token, &public_key(store, &key_id)?, &cluster, wall_ms)?;
        // The gate catches up before it denies, so a client never meets an older policy than at its login.
        if claims.revision > store.policy().revision {
            return None;
        }
        let claims = Arc::new(claims);
        let verified = Verified {
            claims: claims.clone(),
            key_id,
            used_ms: now_ms,
        };
        self.cache.lock().put(token.to_owned(), verified);
        Some(claims)
    }
}

fn is_member(map: &ClusterMap, id: u64) -> bool {
    map.nodes
        .iter()
        .any(|node| node.id == id && node.state() != NodeState::Removed)
}

/// A published key. That of a removed node is not trusted, even before its entry is deleted.
fn public_key(store: &Store, id: &str) -> Option<DecodingKey> {
    let policy = store.policy();
    let key = policy.signing_keys.get(id)?;
    is_member(&store.core().map(), key.node).then(|| DecodingKey::from_ed_der(&key.public_key))
}

fn decode(token: &str, key: &DecodingKey, cluster: &str, wall_ms: u64) -> Option<EtcdClaims> {
    let mut validation = Validation::new(Algorithm::EdDSA);
    validation.set_audience(&[cluster]);
    // The library would read the system's clock.
    validation.validate_exp = false;
    let claims: Claims = jsonwebtoken::decode(token, key, &validation).ok()?.claims;
    (wall_ms / 1000 < claims.exp).then_some(EtcdClaims {
        namespace: claims.namespace,
        user: claims.sub,
        revision: claims.revision,
    })
}

/// Lets `jsonwebtoken` use `ring`, which TLS already needs. It supports only Ed25519, whatever a token asks for.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, key| match Ed25519KeyPair::from_pkcs8(key.as_bytes()) {
        Ok(pair) => Ok(Box::new(RingSigner(pair))),
        Err(_) => Err(ErrorKind::InvalidKeyFormat.into()),
    },
    verifier_factory: |_, key| {
        let key = UnparsedPublicKey::new(&ED25519, key.try_get_as_bytes()?.to_vec());
        Ok(Box::new(RingVerifier(key)))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingSigner(Ed25519KeyPair);

impl Signer<Vec<u8>> for RingSigner {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        Ok(self.0.sign(message).as_ref().to_vec())
    }
}

impl JwtSigner for RingSigner {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}

struct RingVerifier(UnparsedPublicKey<Vec<u8>>);

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), signature::Error> {
        self.0
            .verify(message, signed)
            .map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_needs_its_key_its_cluster_and_its_lifetime() {
        let _ = RING.install_default();
        let [own, other] = [(); 2].map(|()| OwnKey::generate().unwrap());
        let token_of = |key: &OwnKey, user: &str| {
            let claims = Claims {
                sub: user.to_owned(),
                aud: "c1".to_owned(),
                exp: 10,
                namespace: 2,
                revision: 3,
            };
            key.sign(&claims).unwrap()
        };
        let public = DecodingKey::from_ed_der(&own.public);
        let user = |token: &str, cluster, wall_ms| {
            decode(token, &public, cluster, wall_ms).map(|claims| claims.user)
        };
        let token = token_of(&own, "alice");
        let root = token_of(&other, "root");
        assert_eq!(user(&token, "c1", 9999).as_deref(), Some("alice"));
        assert_eq!([user(&token, "c1", 10_000), user(&token, "c2", 0)], [None, None]);
        let parts = token.split('.').collect::<Vec<_>>();
        let payload = root.split('.').nth(1).unwrap();
        let unsigned = format!(
            "{}.{payload}.",
            BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)
        );
        for invalid in [&root, &[parts[0], payload, parts[2]].join("."), &unsigned] {
            assert_eq!(user(invalid, "c1", 0), None);
        }
    }

    #[test]
    fn publishing_a_key_drops_old_ones_and_those_of_removed_nodes() {
        let mut policy = Policy::default();
        for (revision, node) in [3, 2, 1, 1, 1, 1].into_iter().enumerate() {
            let key = SigningKey {
                public_key: Vec::new(),
                node,
                revision: revision as u64,
            };
            policy.signing_keys.insert(format!("k{revision}"), key);
        }
        let changes = OwnKey::generate()
            .unwrap()
            .publication(1, &policy, |node| node != 3);
        let deleted: Vec<_> = changes.delete.iter().map(|key| key.name.as_str()).collect();
        assert_eq!((deleted, changes.put.len()), (vec!["k2", "k0"], 1));
    }
}
