//! Host tokens, with which `holdfast setup` obtains all credentials of a host at once.
//!
//! Invariants:
//!
//! - A use binds one name to one set of keys. Its certificates form a family of their own.
//! - Only a token that was created for a name yields a name that is in use. Otherwise its holder could take over a host, or
//!   the roles of a person.
//! - The issuing key and the keyring leave a controller only for a token with the role `controller`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use pki::{Kind, ProvenKey, Subject};
use proto::v1;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{CertificatesService, Issuer, check_name_not_revoked, invalid, token_id};
use crate::policy::{LOAD_BALANCERS_GROUP, Policy};
use crate::records::{Changes, Class, HostToken, JoinToken};
use crate::service::check_name;

const DEFAULT_USES: u32 = 10;
const MAX_USES: u32 = 1000;
const MAX_PROBES: usize = 4;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A process that a host runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostRole {
    /// `holdfast serve`.
    Controller,
    /// `holdfast agent`.
    Agent,
    /// `holdfast lb --all`.
    Lb,
}

impl HostRole {
    /// All roles, in the order in which they start.
    pub const ALL: [HostRole; 3] = [HostRole::Controller, HostRole::Agent, HostRole::Lb];
}

impl fmt::Display for HostRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HostRole::Controller => "controller",
            HostRole::Agent => "agent",
            HostRole::Lb => "lb",
        })
    }
}

impl FromStr for HostRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HostRole, &'static str> {
        let found = HostRole::ALL.into_iter().find(|role| role.to_string() == text);
        found.ok_or("a role must be controller, agent or lb")
    }
}

/// A host with the public key of each of its roles.
pub struct HostKeys {
    name: String,
    address: IpAddr,
    keys: BTreeMap<HostRole, ProvenKey>,
}

impl HostKeys {
    /// Takes them from a request, whose token it ignores.
    pub fn new(request: &v1::JoinHostRequest) -> Result<HostKeys, Status> {
        check_name("host", &request.name)?;
        let mut keys = BTreeMap::new();
        for (role, signing_request) in &request.signing_requests {
            let key = ProvenKey::from_request(signing_request).map_err(invalid)?;
            keys.insert(role.parse().map_err(invalid)?, key);
        }
        Ok(HostKeys {
            name: request.name.clone(),
            address: request.address.parse().map_err(invalid)?,
            keys,
        })
    }

    fn hash(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.name.as_bytes());
        for (role, key) in &self.keys {
            hasher.update(format!(":{role}:").as_bytes());
            hasher.update(blake3::hash(key.bytes()).as_bytes());
        }
        hasher.finalize()
    }

    /// Issues a certificate for each role. Their family follows from the keys, so repeating a join cannot escape a revocation.
    pub fn certify(
        &self,
        issuer: &Issuer,
        env: &env::Env,
        now_ms: u64,
    ) -> Result<Vec<(String, String)>, pki::Error> {
        let family = u64::from_be_bytes(std::array::from_fn(|index| self.hash().as_bytes()[index]));
        let address = self.address.to_string();
        // No host or person can have this name.
        let balancer = format!("lb:{}", self.name);
        let certify = |(role, key): (&HostRole, &ProvenKey)| {
            let (kind, name, groups) = match role {
                HostRole::Controller => (Kind::Controller, &self.name, &[][..]),
                HostRole::Agent => (Kind::Agent, &self.name, &[][..]),
                HostRole::Lb => (Kind::User, &balancer, &[LOAD_BALANCERS_GROUP][..]),
            };
            let subject = Subject {
                kind,
                name,
                hosts: &[&address],
                groups,
            };
            Ok((
                role.to_string(),
                issuer.issue(subject, key, family, now_ms, env.rng.next_u64())?,
            ))
        };
        self.keys.iter().map(certify).collect()
    }
}

/// Validates a request, and returns the token without its secret and its expiry.
pub(super) fn new_token(request: &v1::CreateHostTokenRequest) -> Result<JoinToken, Status> {
    if !(1..=HostRole::ALL.len()).contains(&request.roles.len()) {
        return Err(invalid("a host has one to three roles"));
    }
    for role in &request.roles {
        role.parse::<HostRole>().map_err(invalid)?;
    }
    let (default_uses, max_uses) = if request.name.is_empty() {
        (DEFAULT_USES, MAX_USES)
    } else {
        check_name("host", &request.name)?;
        (1, 1)
    };
    if request.uses > max_uses {
        return Err(invalid(format!(
            "a token has at most {MAX_USES} uses, and one for a name has one"
        )));
    }
    let host = HostToken {
        roles: request.roles.clone(),
        max_uses: if request.uses == 0 {
            default_uses
        } else {
            request.uses
        },
        uses: BTreeMap::new(),
    };
    Ok(JoinToken {
        kind: "host".to_owned(),
        name: request.name.clone(),
        host: Some(host),
        ..JoinToken::default()
    })
}

impl CertificatesService {
    /// Implements `JoinHost`. `source` is the address from which the request comes.
    pub(super) async fn admit_host(
        &self,
        request: &v1::JoinHostRequest,
        source: &str,
    ) -> Result<v1::JoinHostResponse, Status> {
        let host = HostKeys::new(request)?;
        let issuer = self.required_issuer().await?;
        // Only the holder of a token may queue for a change of the policy.
        let store = self.authorizer.store();
        store.catch_up().await;
        if !store.is_trusted() {
            let text = "this node cannot confirm the join token with a quorum".to_owned();
            return Err(node::ServerError::Unavailable { text }.into());
        }
        let token = self.use_token(&store.policy(), &request.token, &host)?;
        let mut response = v1::JoinHostResponse {
            roles: token.host.unwrap_or_default().roles,
            ..Default::default()
        };
        if response.roles.contains(&HostRole::Controller.to_string()) {
            response
                .repository_directory
                .clone_from(&self.repository_directory);
        }
        // Otherwise a token would let its holder scan the controller's network.
        if source.parse() == Ok(host.address) {
            response.blocked_ports = self.blocked_ports(host.address, &request.probe_ports).await;
        }
        if !request.dry_run {
            response.certificates = self.certify_host(&issuer, &host)?.into_iter().collect();
            response.authorities = issuer.authorities().to_owned();
            if host.keys.contains_key(&HostRole::Controller) {
                response.issuing_key = issuer.key().to_owned();
                response.keyring = self.keyring_text().await?;
            }
            let key = Class::JoinToken.key(0, &token_id(&request.token));
            let update = store.update(|policy| {
                let used = self.use_token(policy, &request.token, &host)?;
                Ok((Changes::default().with_put(key.clone(), &used), ()))
            });
            update.await?;
        }
        response.cluster = Some(self.contact());
        Ok(response)
    }

    /// Returns a token's record after its use by a host, or why the host may not use it.
    fn use_token(&self, policy: &Policy, secret: &str, host: &HostKeys) -> Result<JoinToken, Status> {
        let mut token = self.find_token(policy, secret)?.clone();
        let name = &host.name;
        let Some(grant) = &mut token.host else {
            return Err(invalid("this token is for `holdfast tls join`"));
        };
        if let Some(role) = host
            .keys
            .keys()
            .find(|role| !grant.roles.contains(&role.to_string()))
        {
            return Err(Status::unauthenticated(format!(
                "the join token does not allow the role {role}"
            )));
        }
        check_name_not_revoked(policy, name)?;
        let hash = host.hash().as_bytes().to_vec();
        match grant.uses.get(name) {
            Some(bound) if *bound == hash => return Ok(token),
            _ if grant.uses.len() >= grant.max_uses as usize => {
                return Err(Status::unauthenticated("the join token is used up"));
            }
            _ if token.name.is_empty() => self.check_unused(policy, name, &hash)?,
            _ if token.name != *name => {
                return Err(invalid(format!(
                    "the join token is for the name {}, not {name}",
                    token.name
                )));
            }
            _ => {}
        }
        let controllers = self.contact().controllers;
        if controllers
            .iter()
            .any(|node| node.name == *name && node.reachable)
        {
            return Err(Status::already_exists(format!(
                "a controller named {name} is running"
            )));
        }
        grant.uses.insert(name.clone(), hash);
        Ok(token)
    }

    fn check_unused(&self, policy: &Policy, name: &str, hash: &[u8]) -> Result<(), Status> {
        let core = self.core();
        let map = core.map();
        let now_ms = core.raft().time_ms();
        let grants = policy
            .join_tokens
            .values()
            .filter(|token| token.expires_wall_ms > now_ms && token.cluster == core.cluster_id().0)
            .filter_map(|token| token.host.as_ref());
        let holder = if map.members().any(|node| node.name == name)
            || map.hosts.iter().any(|host| host.name == name)
        {
            "a host of the cluster"
        } else if grants
            .filter_map(|grant| grant.uses.get(name))
            .any(|bound| bound != hash)
        {
            "a host that has joined recently"
        } else if policy.knows_user(name) || core.tls().config().peer_names.iter().any(|peer| peer == name) {
            "a user"
        } else {
            return Ok(());
        };
        Err(Status::already_exists(format!(
            "the name {name} belongs to {holder}"
        )))
    }

    fn certify_host(&self, issuer: &Issuer, host: &HostKeys) -> Result<Vec<(String, String)>, Status> {
        let now_ms = self.core().raft().time_ms();
        let certificates = host.certify(issuer, self.core().env(), now_ms).map_err(invalid)?;
        let first = certificates.first().zip(self.core().tls().files());
        let ((_, pem), files) = first.ok_or_else(|| invalid("a host needs a role"))?;
        self.check_not_revoked(&files.verify_client_pem(pem, now_ms).map_err(invalid)?)?;
        Ok(certificates)
    }

    async fn keyring_text(&self) -> Result<String, Status> {
        let Some(path) = self.authorizer.store().config().keyring.clone() else {
            return Ok(String::new());
        };
        let read = move || {
            let text = holdfast_file::read(path).map_err(|error| error.to_string())?;
            keyring::Keyring::parse(&text).map_err(|error| error.to_string())?;
            Ok::<_, String>(text)
        };
        let text = self.core().env().blocking.run(read).await?;
        text.map_err(|error| Status::failed_precondition(format!("cannot read the keyring: {error}")))
    }

    async fn blocked_ports(&self, address: IpAddr, ports: &[u32]) -> Vec<u32> {
        let probe = async |port: u32| {
            let target = SocketAddr::new(address, port.try_into().ok()?).to_string();
            let connected = self
                .core()
                .tls()
                .plain_net()
                .connect(&target, PROBE_TIMEOUT)
                .await;
            connected.is_err().then_some(port)
        };
        let probes: Vec<_> = ports.iter().take(MAX_PROBES).map(|port| probe(*port)).collect();
        futures::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}
