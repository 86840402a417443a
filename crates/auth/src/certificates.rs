//! Certificates that controllers issue: the `holdfast.v1.Certificates` gRPC service. See `docs/design/certificates.md`.
//!
//! A process obtains its first certificate with a join token. It then calls `Renew` periodically, which tells the
//! controller when the certificate expires and replaces it when it is due.
//!
//! Invariants:
//!
//! - Each use of a join token yields certificates for one key, or for one set of a host's keys.
//! - A renewal has the key, names, groups and family of the certificate that it replaces, so it grants nothing new and is
//!   revoked with it. A person's certificate is never renewed.
//! - A renewal needs a current policy, except for a controller, without which there may never be a quorum again.

mod host;
mod issuer;
mod namespace;
mod tracker;

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use holdfast_tls::{Certificate, Revocations};
use machine::record::audit::{AuditOutcome, AuditRecord};
use machine::record::meta::NodeState;
use node::rpc::RpcResult;
use node::{ClientInfo, Core, ServerError};
use pki::{Kind, ProvenKey, Subject};
use proto::peer::StatusAsk;
use proto::v1;
use tonic::{Request, Response, Status};
use types::NodeId;
use types::limits::REPLICATION_FACTOR;

pub use self::host::{HostKeys, HostRole};
pub use self::issuer::Issuer;
pub use self::tracker::poll_interval;
pub(crate) use self::tracker::{CertificateHooks, Tracker};
use crate::policy::Policy;
use crate::records::{Changes, Class, JoinToken};
use crate::service::{check_name, generate_token};
use crate::{Authorizer, Now};

const JOIN_TOKEN_PREFIX: &str = "hfj_";
const DEFAULT_JOIN_TTL_MS: u64 = 3_600_000;
const MAX_JOIN_TTL_MS: u64 = 30 * 86_400_000;
const MAX_HOSTS: usize = 64;
/// Time after its expiry for which a certificate can still be renewed, so that an outage does not lock its holder out.
const GRACE_MS: u64 = 7 * 86_400_000;

/// Implements `holdfast.v1.Certificates`.
pub(crate) struct CertificatesService {
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) tracker: Arc<Tracker>,
    /// See `JoinHostResponse.repository_directory`.
    pub(crate) repository_directory: String,
}

/// The CA certificates in a join token.
pub fn pinned_authorities(token: &str) -> Option<String> {
    let encoded = token.strip_prefix(JOIN_TOKEN_PREFIX)?.split_once('.')?.1;
    String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

/// The family of the certificates that a join token yields. It is the token's id, so that repeating a join cannot escape a
/// revocation.
pub fn token_family(token: &str) -> Option<u64> {
    u64::from_str_radix(token.strip_prefix(JOIN_TOKEN_PREFIX)?.split_once('_')?.0, 16).ok()
}

fn token_id(token: &str) -> String {
    format!("{:016x}", token_family(token).unwrap_or(0))
}

/// The host from which a request comes.
fn source_of<T>(request: &Request<T>) -> &str {
    let client = request.extensions().get::<ClientInfo>();
    node::exposure::host_of(client.map_or("", |client| &client.address))
}

fn check_name_not_revoked(policy: &Policy, name: &str) -> Result<(), Status> {
    if policy.revoked.contains(&format!("user:{name}")) {
        return Err(Status::unauthenticated(format!("user:{name} has been revoked")));
    }
    Ok(())
}

fn invalid(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Calls `work` with the subject of the certificate that a token is for.
fn with_subject<T>(
    token: &JoinToken,
    work: impl FnOnce(Subject<'_>) -> Result<T, pki::Error>,
) -> Result<T, Status> {
    let kind = match token.kind.as_str() {
        "agent" => Kind::Agent,
        "controller" => Kind::Controller,
        "lb" => Kind::User,
        _ if token.host.is_some() => return Err(invalid("this token is for `holdfast setup --join`")),
        _ => return Err(invalid("the kind must be agent, lb or controller")),
    };
    let hosts: Vec<&str> = token.hosts.iter().map(String::as_str).collect();
    let subject = Subject {
        kind,
        name: &token.name,
        hosts: &hosts,
        groups: &[],
    };
    work(subject).map_err(invalid)
}

impl CertificatesService {
    fn core(&self) -> &Arc<Core> {
        self.authorizer.store().core()
    }

    /// Reads the issuing key, if this node has one.
    async fn issuer(&self) -> Result<Option<Issuer>, Status> {
        let tls = self.core().tls().clone();
        let load = move || {
            tls.files()
                .map_or(Ok(None), |files| Issuer::load(tls.config(), files))
        };
        let loaded = self.core().env().blocking.run(load).await?;
        loaded.map_err(|error| {
            Status::failed_precondition(format!(
                "node {} cannot issue certificates: {error}",
                self.core().node_id()
            ))
        })
    }

    async fn required_issuer(&self) -> Result<Issuer, Status> {
        self.issuer().await?.ok_or_else(|| {
            Status::failed_precondition(format!(
                "node {} has no issuing key; set tls.ca_key",
                self.core().node_id()
            ))
        })
    }

    /// Returns the record of a token that is still valid, whether or not it has been used.
    fn find_token<'a>(&self, policy: &'a Policy, token: &str) -> Result<&'a JoinToken, Status> {
        let secret = token.split('.').next().unwrap_or_default();
        let found = policy.join_tokens.get(&token_id(token));
        let refusal = match found.filter(|found| blake3::hash(secret.as_bytes()) == found.hash[..]) {
            None => "is unknown, expired or revoked",
            Some(found) if found.expires_wall_ms <= self.core().raft().time_ms() => "has expired",
            Some(found) if found.cluster != self.core().cluster_id().0 => "is older than a restore",
            Some(found) => return Ok(found),
        };
        Err(Status::unauthenticated(format!("the join token {refusal}")))
    }

    /// Completes and stores a new token, and deletes those that have expired.
    async fn store_token(&self, token: JoinToken, ttl_ms: u64) -> RpcResult<v1::CreateJoinTokenResponse> {
        if ttl_ms > MAX_JOIN_TTL_MS {
            return Err(invalid("a join token must expire within 30 days"));
        }
        let core = self.core();
        let files = core
            .tls()
            .files()
            .ok_or_else(|| Status::failed_precondition("this controller does not use TLS"))?;
        let (id, secret) = generate_token(core.env(), JOIN_TOKEN_PREFIX);
        let now = Now::of(core);
        let token = JoinToken {
            hash: blake3::hash(secret.as_bytes()).as_bytes().to_vec(),
            expires_wall_ms: now.ms + if ttl_ms == 0 { DEFAULT_JOIN_TTL_MS } else { ttl_ms },
            cluster: core.cluster_id().0,
            ..token
        };
        let call = crate::current()?;
        let update = call.update(|grants| {
            let expired = grants
                .policy
                .join_tokens
                .iter()
                .filter(|(_, old)| now.is_surely_after(old.expires_wall_ms));
            let changes = expired
                .map(|(id, _)| Class::JoinToken.key(0, id))
                .fold(Changes::default(), Changes::with_delete);
            Ok((changes.with_put(Class::JoinToken.key(0, &id), &token), ()))
        });
        update.await?;
        Ok(Response::new(v1::CreateJoinTokenResponse {
            secret: format!(
                "{secret}.{}",
                BASE64_URL_SAFE_NO_PAD.encode(files.authorities_pem())
            ),
            expires_wall_ms: token.expires_wall_ms,
            id,
        }))
    }

    /// Records the outcome of a join, which has no principal for the gate to audit.
    fn audit_join<T>(&self, request: &Request<T>, method: &str, outcome: Result<String, &Status>) {
        let mut record = AuditRecord {
            principal: crate::principal::ANONYMOUS.to_owned(),
            source: source_of(request).to_owned(),
            method: format!("holdfast.v1.Certificates/{method}"),
            ..AuditRecord::default()
        };
        match outcome {
            Ok(target) => {
                record.target = target;
                record.set_outcome(AuditOutcome::Ok);
            }
            Err(status) if status.code() == tonic::Code::Unauthenticated => {
                record.message = status.message().to_owned();
                record.set_outcome(AuditOutcome::Denied);
            }
            Err(_) => return,
        }
        self.authorizer.audit(record);
    }

    fn contact(&self) -> v1::ClusterContact {
        let core = self.core();
        let map = core.map();
        let controllers = map.members().map(|node| {
            let id = NodeId(node.id);
            v1::ControllerContact {
                id: node.id,
                name: node.name.clone(),
                zone: node.zone.clone(),
                client_address: node.client_address.clone(),
                peer_address: node.peer_address.clone(),
                reachable: id == core.node_id()
                    || (core.raft().is_connected(id) && !core.raft().is_silent(id)),
            }
        });
        v1::ClusterContact {
            cluster_id: core.cluster_id().0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            wall_ms: core.env().clock.wall_ms(),
            controllers: controllers.collect(),
        }
    }

    async fn exchange(
        &self,
        request: &v1::JoinClusterRequest,
    ) -> Result<(JoinToken, v1::IssuedCertificate), Status> {
        let key = ProvenKey::from_request(&request.signing_request).map_err(invalid)?;
        let issuer = self.required_issuer().await?;
        let family = token_family(&request.token).unwrap_or(0);
        let id = &token_id(&request.token);
        let core = self.core();
        let find = |policy: &Policy| {
            let token = self.find_token(policy, &request.token)?;
            if !token.used_by.is_empty() && token.used_by != key.bytes() {
                return Err(Status::unauthenticated("the join token has been used"));
            }
            check_name_not_revoked(policy, &token.name)?;
            Ok::<_, Status>(token.clone())
        };
        // Only the holder of a token may queue for a change of the policy.
        let store = self.authorizer.store();
        store.catch_up().await;
        if store.is_trusted() {
            find(&store.policy())?;
        }
        let update = store.update(|policy| {
            let token = JoinToken {
                used_by: key.bytes().to_vec(),
                ..find(policy)?
            };
            let certificate = with_subject(&token, |subject| {
                let now_ms = core.raft().time_ms();
                issuer.issue(subject, &key, family, now_ms, core.env().rng.next_u64())
            })?;
            Ok((
                Changes::default().with_put(Class::JoinToken.key(0, id), &token),
                (token, certificate),
            ))
        });
        let (_, (token, certificate)) = update.await?;
        Ok((
            token,
            v1::IssuedCertificate {
                certificate,
                authorities: issuer.authorities().to_owned(),
                cluster: Some(self.contact()),
            },
        ))
    }

    /// Checks that a certificate is not revoked, under a current policy unless it is a controller's.
    async fn check_renewal(&self, certificate: &Certificate, is_controller: bool) -> Result<(), Status> {
        let store = self.authorizer.store();
        store.catch_up().await;
        // After a crash, only a quorum may tell this node the policy. A revocation covers the renewal once it is known.
        let is_current = store.is_known() && store.is_trusted();
        if !is_controller && !is_current {
            let text = "this node cannot confirm that the certificate is not revoked".to_owned();
            return Err(ServerError::Unavailable { text }.into());
        }
        self.check_not_revoked(certificate)
    }

    fn check_not_revoked(&self, certificate: &Certificate) -> Result<(), Status> {
        if self.authorizer.store().policy().revocations.covers(certificate) {
            return Err(Status::unauthenticated(format!(
                "the certificate of user:{} has been revoked",
                certificate.common_name
            )));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl v1::certificates_server::Certificates for CertificatesService {
    async fn create_join_token(
        &self,
        request: Request<v1::CreateJoinTokenRequest>,
    ) -> RpcResult<v1::CreateJoinTokenResponse> {
        let request = request.into_inner();
        let core = self.core();
        check_name("process", &request.name)?;
        if request.hosts.len() > MAX_HOSTS || (request.kind != "controller" && !request.hosts.is_empty()) {
            return Err(invalid(format!(
                "only a controller has hosts, and at most {MAX_HOSTS}"
            )));
        }
        if request.kind != "controller" && core.tls().config().peer_names.contains(&request.name) {
            return Err(invalid(
                "the name is in tls.peer_names, so the certificate would be a controller's",
            ));
        }
        let token = JoinToken {
            kind: request.kind,
            name: request.name,
            hosts: request.hosts,
            ..JoinToken::default()
        };
        with_subject(&token, |subject| subject.check())?;
        self.store_token(token, request.ttl_ms).await
    }

    async fn join(&self, request: Request<v1::JoinClusterRequest>) -> RpcResult<v1::IssuedCertificate> {
        let joined = self.exchange(request.get_ref()).await;
        let target = joined
            .as_ref()
            .map(|(token, _)| format!("{} {}", token.kind, token.name));
        self.audit_join(&request, "Join", target);
        Ok(Response::new(joined?.1))
    }

    async fn create_host_token(
        &self,
        request: Request<v1::CreateHostTokenRequest>,
    ) -> RpcResult<v1::CreateJoinTokenResponse> {
        let request = request.into_inner();
        self.store_token(host::new_token(&request)?, request.ttl_ms).await
    }

    async fn join_host(&self, request: Request<v1::JoinHostRequest>) -> RpcResult<v1::JoinHostResponse> {
        let host = request.get_ref();
        let joined = self.admit_host(host, source_of(&request)).await;
        if !host.dry_run || joined.is_err() {
            let target = joined.as_ref().map(|joined| {
                let roles: std::collections::BTreeSet<_> = joined.certificates.keys().collect();
                format!(
                    "host {}, roles {roles:?}, token {}",
                    host.name,
                    token_id(&host.token)
                )
            });
            self.audit_join(&request, "JoinHost", target);
        }
        joined.map(Response::new)
    }

    async fn issue_for_namespace(
        &self,
        request: Request<v1::NamespaceCertificateRequest>,
    ) -> RpcResult<v1::IssuedCertificate> {
        self.certify_namespace(request.get_ref()).await.map(Response::new)
    }

    async fn renew(&self, request: Request<v1::RenewCertificateRequest>) -> RpcResult<v1::IssuedCertificate> {
        let request = request.into_inner();
        let core = self.core();
        let key = ProvenKey::from_request(&request.signing_request).map_err(invalid)?;
        let files = core
            .tls()
            .files()
            .ok_or_else(|| Status::failed_precondition("this controller does not use TLS"))?;
        let now = Now::of(core);
        let old = files.verify_client_pem(&request.certificate, now.ms);
        let old = old.map_err(|error| Status::unauthenticated(error.to_string()))?;
        if !key.is_key_of(&request.certificate) {
            return Err(Status::unauthenticated(
                "the request is not signed with the certificate's key",
            ));
        }
        if old.not_after_ms.saturating_add(GRACE_MS) < now.ms {
            return Err(Status::unauthenticated(
                "the certificate expired more than 7 days ago; join again",
            ));
        }
        self.check_not_revoked(&old)?;
        let is_controller = old.is_controller(&core.tls().config().peer_names);
        self.tracker.record(&old, core.env().clock.now_ms());
        let Some(issuer) = self.issuer().await? else {
            return Ok(Response::new(v1::IssuedCertificate {
                cluster: Some(self.contact()),
                ..Default::default()
            }));
        };
        let mut certificate = String::new();
        if issuer.is_due(&old, now) {
            self.check_renewal(&old, is_controller).await?;
            let renewed = issuer.renew(&old, &key, now, core.env().rng.next_u64());
            certificate = renewed.map_err(|error| Status::failed_precondition(error.to_string()))?;
            tracing::info!(
                name = old.common_name,
                serial = old.serial,
                "renewed a certificate"
            );
        }
        Ok(Response::new(v1::IssuedCertificate {
            certificate,
            authorities: issuer.authorities().to_owned(),
            cluster: Some(self.contact()),
        }))
    }
}

/// Refuses a revocation that would cut off a running controller, unless every partition keeps its quorum.
pub(crate) async fn check_revocation(core: &Core, subject: &str) -> Result<(), Status> {
    if core.tls().files().is_none() {
        return Ok(());
    }
    let mut revocations = Revocations::default();
    revocations.add(subject);
    let request = StatusAsk {
        partitions: vec![0],
        certificates: true,
        ..StatusAsk::default()
    };
    let reports = core.collect_detailed_reports(&request).await;
    let certificates = reports.values().flat_map(|report| &report.certificates);
    let own = certificates.filter(|certificate| certificate.kind == tracker::CONTROLLER);
    let affected = own
        .filter(|certificate| revocations.covers(&tracker::from_report(certificate)))
        .count();
    let members = core
        .map()
        .nodes
        .iter()
        .filter(|node| node.state() != NodeState::Removed)
        .count();
    if affected == 0 || (affected == 1 && reports.len() >= members && members >= REPLICATION_FACTOR) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{affected} of the {} running controllers use this certificate, and the cluster would lose its quorum without them; \
         give them new certificates first",
        reports.len()
    )))
}
