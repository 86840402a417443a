//! Authentication: from a request's credentials to its principal. It is a pure function of the policy and the time.

use std::sync::Arc;

use machine::guard::{Initiator, class};
use node::ClientInfo;

use crate::denial::Denial;
use crate::policy::{AGENTS_GROUP, Policy};

/// The start of a service token, which continues with its id, an underscore and its secret.
pub(crate) const TOKEN_PREFIX: &str = "hf_";
/// The subject of callers without credentials.
pub(crate) const ANONYMOUS: &str = "anonymous";

/// What the verified token of an etcd user asserts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdClaims {
    /// The id of the user's namespace.
    pub namespace: u32,
    /// The user's name.
    pub user: String,
    /// The policy revision at which the password was checked.
    pub revision: u64,
}

/// A request's bearer token. The token itself is not kept.
#[derive(Debug, Clone)]
pub(crate) enum Bearer {
    Service { id: String, hash: blake3::Hash },
    Etcd(Arc<EtcdClaims>),
    Invalid,
}

impl Bearer {
    /// Parses a service token.
    pub(crate) fn service(token: &str) -> Option<Bearer> {
        let id = token.strip_prefix(TOKEN_PREFIX)?.split_once('_')?.0.to_owned();
        let hash = blake3::hash(token.as_bytes());
        Some(Bearer::Service { id, hash })
    }
}

/// How a principal was authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrincipalKind {
    /// No credential.
    Anonymous,
    /// A client certificate.
    Certificate,
    /// A certificate that the peer port accepts. It has every permission, because its holder could also join the
    /// cluster.
    Controller,
    /// A service token.
    Token,
    /// The token of an etcd user in the namespace with this id.
    EtcdUser(u32),
}

/// The authenticated sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// How it was authenticated.
    pub kind: PrincipalKind,
    /// `user:NAME`, `token:NAME`, `etcd:NAME` or `anonymous`.
    pub subject: Arc<str>,
    /// The organizations of a certificate.
    pub groups: Vec<String>,
    /// When the credential expires, in milliseconds since the Unix epoch; 0 for never.
    pub expires_wall_ms: u64,
    /// The id of a service token. Empty for other credentials.
    pub token_id: String,
}

impl Principal {
    pub(crate) fn new(kind: PrincipalKind, subject: impl Into<Arc<str>>) -> Principal {
        Principal {
            kind,
            subject: subject.into(),
            groups: Vec::new(),
            expires_wall_ms: 0,
            token_id: String::new(),
        }
    }

    /// The subject without its prefix.
    pub fn name(&self) -> &str {
        self.subject.split_once(':').map_or("", |(_, name)| name)
    }

    /// The principal as the guard sees it.
    pub(crate) fn initiator(&self) -> Initiator {
        let class = match self.kind {
            PrincipalKind::Token => class::PIPELINE,
            PrincipalKind::Controller => class::INFRASTRUCTURE,
            _ if self.groups.iter().any(|group| group == AGENTS_GROUP) => class::INFRASTRUCTURE,
            PrincipalKind::Anonymous | PrincipalKind::Certificate | PrincipalKind::EtcdUser(_) => {
                class::PERSON
            }
        };
        Initiator {
            subject: self.subject.to_string(),
            groups: self.groups.clone(),
            class: class.to_owned(),
        }
    }

    pub(crate) fn has_expired(&self, wall_ms: u64) -> bool {
        (1..=wall_ms).contains(&self.expires_wall_ms)
    }
}

/// Identifies a caller. A token takes precedence over the certificate, but does not redeem a revoked one.
pub(crate) fn authenticate(
    policy: &Policy,
    client: &ClientInfo,
    bearer: Option<&Bearer>,
    wall_ms: u64,
) -> Result<Principal, Denial> {
    let holder = certificate_holder(policy, client)?;
    let principal = match bearer {
        Some(bearer) => token_holder(policy, bearer)?,
        None => holder.unwrap_or_else(|| Principal::new(PrincipalKind::Anonymous, ANONYMOUS)),
    };
    if principal.has_expired(wall_ms) {
        let text = format!("the credential of {} has expired", principal.subject);
        return Err(Denial::InvalidCredential(text));
    }
    Ok(principal)
}

fn certificate_holder(policy: &Policy, client: &ClientInfo) -> Result<Option<Principal>, Denial> {
    let Some(certificate) = &client.certificate else {
        return Ok(None);
    };
    let subject = format!("user:{}", certificate.common_name);
    if !policy.revoked.is_empty() && policy.revocations.covers(certificate) {
        let text = format!("the certificate of {subject} has been revoked");
        return Err(Denial::InvalidCredential(text));
    }
    let kind = if client.is_controller {
        PrincipalKind::Controller
    } else {
        PrincipalKind::Certificate
    };
    Ok(Some(Principal {
        groups: certificate.organizations.clone(),
        expires_wall_ms: certificate.not_after_ms,
        ..Principal::new(kind, subject)
    }))
}

fn token_holder(policy: &Policy, bearer: &Bearer) -> Result<Principal, Denial> {
    let principal = match bearer {
        Bearer::Service { id, hash } => {
            // `blake3::Hash` compares in constant time.
            let token = policy.tokens.get(id).filter(|token| *hash == token.hash[..]);
            token.map(|token| Principal {
                expires_wall_ms: token.expires_wall_ms,
                token_id: id.clone(),
                ..Principal::new(PrincipalKind::Token, format!("token:{}", token.name))
            })
        }
        Bearer::Etcd(claims) => {
            let etcd = policy.etcd(claims.namespace);
            let is_valid = etcd.users.get(&claims.user).is_some_and(|user| {
                etcd.settings.enabled && claims.revision >= user.tokens_since.max(etcd.settings.tokens_since)
            });
            let kind = PrincipalKind::EtcdUser(claims.namespace);
            is_valid.then(|| Principal::new(kind, format!("etcd:{}", claims.user)))
        }
        Bearer::Invalid => None,
    };
    principal.ok_or_else(|| Denial::InvalidCredential("the token is unknown, expired or revoked".to_owned()))
}
