//! Authentication, authorization, rate limits, secrets and the audit log. See `docs/design/security.md`.
//!
//! The policy lives in the meta partition, and every node decides from its own copy ([`Store`]). Module `gate`
//! intercepts every gRPC call and checks what `rules` demands for its method. A handler that needs more, such as
//! the keys of a transaction, checks it through [`current`]. All decisions come from one pure evaluator, [`Grants`].
//!
//! Invariants:
//!
//! - A method without a rule is not served, and a permission that no binding grants is denied.
//! - A change to the policy is authorized against the revision that it modifies.
//! - A stream ends when its caller loses anything that it relied on.
//! - The policy holds no secret from which a credential could be made: only hashes and public keys.

mod audit;
mod call;
pub mod certificates;
mod config;
mod denial;
pub mod etcd;
mod gate;
mod grants;
mod keys;
mod peer_port;
mod permission;
pub mod policy;
mod principal;
mod rate_limit;
pub mod records;
mod rules;
pub mod secrets;
mod service;
mod store;
mod time;
mod traffic;
pub mod workloads;

use std::sync::Arc;

use machine::record::audit::AuditRecord;
use node::Registry;
use prometheus_client::metrics::counter::Counter;
use proto::v1::access_server::AccessServer;
use proto::v1::audit_server::AuditServer;
use proto::v1::certificates_server::CertificatesServer;
use tokio::sync::Notify;

use self::audit::{AuditLog, AuditService};
pub use self::call::{Call, current, may_see};
pub use self::config::AuthConfig;
pub use self::denial::Denial;
pub use self::grants::{Grants, Requirement};
pub use self::permission::{Permission, Resource, Verb, namespace_or_default};
pub use self::principal::{EtcdClaims, Principal, PrincipalKind};
use self::rate_limit::NamespaceLimiter;
pub use self::rules::{Method, methods};
pub use self::service::check_name;
pub use self::store::Store;
pub use self::time::Now;

/// Maximum size of a request of this crate's services.
const MAX_REQUEST_BYTES: usize = 256 * 1024;

/// The access control of one node.
pub struct Authorizer {
    store: Arc<Store>,
    audit: Arc<AuditLog>,
    logins: etcd::Logins,
    limiter: NamespaceLimiter,
    rate_limited: Counter,
    traffic: traffic::NamespaceTraffic,
}

impl Authorizer {
    /// This node's copy of the policy.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The passwords and tokens of etcd users.
    pub fn logins(&self) -> &etcd::Logins {
        &self.logins
    }

    /// Queues an audit entry for an event that belongs to no call, with this node's id and time.
    pub fn audit(&self, record: AuditRecord) {
        let core = self.store.core();
        self.audit.record(AuditRecord {
            wall_ms: core.env().clock.wall_ms(),
            node: core.node_id().0,
            count: 1,
            ..record
        });
    }
}

/// Registers the gate, the `Access`, `Certificates` and `Audit` services and their tasks. `repository` is the URL of the
/// snapshot repository, which a joining controller must share.
pub fn register(registry: &mut Registry<'_>, config: &AuthConfig, repository: &str) -> Arc<Authorizer> {
    let store = Arc::new(Store::new(registry.core.clone(), config.clone()));
    let audit = Arc::new(AuditLog::new(registry.core.clone()));
    let authorizer = Arc::new(Authorizer {
        store: store.clone(),
        audit: audit.clone(),
        logins: etcd::Logins::default(),
        limiter: NamespaceLimiter::default(),
        rate_limited: Counter::default(),
        traffic: traffic::NamespaceTraffic::default(),
    });
    for (name, help, counter) in [
        (
            "auth_denials",
            "Number of requests that were not authenticated or not authorized",
            &audit.denials,
        ),
        (
            "audit_dropped",
            "Number of audit entries lost because the meta partition was unavailable",
            &audit.dropped,
        ),
        (
            "rate_limited",
            "Number of requests rejected by the rate limit of their namespace",
            &authorizer.rate_limited,
        ),
    ] {
        registry.metrics().register(name, help, counter.clone());
    }
    let stale = Arc::new(Notify::new());
    registry.hooks(Arc::new(peer_port::PeerPortCheck(Arc::downgrade(&store))));
    registry.hooks(Arc::new(store::StoreHooks(stale.clone())));
    registry.hooks(Arc::new(keys::KeyringHooks(Arc::downgrade(&store))));
    registry.task(store.clone().watch_keyring());
    registry.task(store.run(stale));
    let tracker = Arc::new(certificates::Tracker::default());
    registry.hooks(Arc::new(certificates::CertificateHooks {
        core: Arc::downgrade(registry.core),
        tracker: tracker.clone(),
    }));
    let service = certificates::CertificatesService {
        authorizer: authorizer.clone(),
        tracker: tracker.clone(),
        repository_directory: repository.strip_prefix("file://").unwrap_or_default().to_owned(),
    };
    registry.grpc(CertificatesServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.collector(move |core, page| tracker.collect(core, page));
    registry.graceful_task(audit.clone().run(registry.shutdown.clone()));
    registry.grpc(AccessServer::new(service::AccessService).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(AuditServer::new(AuditService(audit)).max_decoding_message_size(MAX_REQUEST_BYTES));
    let counted = authorizer.clone();
    registry.collector(move |core, page| counted.traffic.collect(core, page));
    registry.interceptor(authorizer.clone());
    authorizer
}
