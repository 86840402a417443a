//! An asynchronous client for Holdfast's gRPC API, `holdfast.v1`, with failover between controllers,
//! deadlines and retries. It needs a Tokio runtime. Start with [`Client`].
//!
//! ```no_run
//! use holdfast_client::{Client, NewNamespace, Options, ServiceName};
//!
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! let client = Client::new(["127.0.0.1:2379", "127.0.0.1:2389"], Options::default())?;
//! let status = client.status().await?;
//! println!("{} of {} partitions have a leader", status.partitions_with_leader, status.partitions);
//!
//! client.put_namespace(NewNamespace::named("team-a")).await?;
//!
//! // Scale an existing service and watch it converge.
//! let web = ServiceName::new("team-a", "web");
//! client.scale_service(&web, Some(3)).await?;
//! let mut changes = client.watch_service(&web).await?;
//! while let Some(view) = changes.next().await? {
//!     println!("{} instances", view.instances.len());
//! }
//! # Ok(()) }
//! ```
//!
//! Keys, leases and watches use the etcd API. With the `etcd` feature, `Client::kv` and `connect_kv` return
//! an etcd client for one namespace. That feature needs `protoc` to build.
//!
//! For TLS and authentication, pass [`Credentials`] to [`Client::with_credentials`].
//!
//! # Retries
//!
//! The client retries a request that fails with [`ErrorKind::Retry`], [`ErrorKind::Unavailable`] or
//! [`ErrorKind::Unknown`] until [`Options::timeout`] expires. It does so even if an earlier attempt may have
//! been applied, so each method states which of these cases applies:
//!
//! | Method | Effect of a retry |
//! |---|---|
//! | Read-only | None. |
//! | Deduplicated | The write is applied at most once. Calling the method again is a new write. |
//! | Idempotent | The write is applied again, and can overwrite another client's concurrent write. |
//! | Not idempotent | The write can take effect twice, or report an error although it was applied. |
//!
//! Deduplication uses a session, which the client opens on its first write. A retry repeats the session ID
//! and the sequence number, so the cluster returns the result of the first attempt. A client and its clones
//! send the writes of their session one at a time; use separate clients for concurrent writes.
//!
//! # Errors
//!
//! [`Error::kind`] tells the caller what to do next. Methods list only their specific errors. In addition,
//! any request can fail with:
//!
//! - [`ErrorKind::Unavailable`] if no controller is reachable or a partition has no leader.
//! - [`ErrorKind::Retry`] if the cluster stays overloaded or at a limit until the timeout.
//! - [`ErrorKind::Unknown`] if no response arrives. A write may or may not have been applied.
//! - [`ErrorKind::SessionExpired`] if it is a deduplicated write and its session has expired.
//! - [`ErrorKind::Refused`] if it reaches a different cluster, as described below.
//! - [`ErrorKind::Denied`] if a credential is rejected or a permission is missing. This also ends a stream.
//! - [`ErrorKind::Unsupported`], [`ErrorKind::Corrupt`] or [`ErrorKind::Internal`].
//!
//! A method that names a service, instance, job or operation fails with [`ErrorKind::NotFound`] if it does
//! not exist. A change to the desired state of a service or its instances fails with [`ErrorKind::Refused`]
//! while the service is being deleted, or if the guard denies it. A method that uses the snapshot
//! repository fails with
//! [`ErrorKind::Refused`] if none is configured or it is full, and with [`ErrorKind::Denied`] if it rejects
//! the credentials.
//!
//! Unless a write is deduplicated, an error can describe only its last attempt, so read the state if you must
//! know whether it was applied.
//!
//! # Cluster identity
//!
//! A client is pinned to the first cluster that responds. A different cluster at the same addresses, such as
//! one restored from a snapshot, rejects its requests with [`ErrorKind::Refused`]. To continue there, create
//! a new client and read the state again.

mod call;
mod credentials;
mod endpoint_file;
mod error;
mod host;
#[cfg(feature = "etcd")]
mod kv;
mod name;
mod pinning;
mod pool;
#[cfg(feature = "etcd")]
mod replay;
mod retry;
mod session;
mod stream;
mod throttle;
mod tls;

pub use call::NewNamespace;
pub use call::backups::BackupStream;
pub use call::entity_store::{MemberStream, connect_member};
pub use call::services::{EndpointStream, ServiceStream};
pub use call::snapshots::{
    NamespaceRestoreStream, NewSnapshot, PruneStream, SnapshotJobStream, VerifyStream,
};
pub use call::stateful::EndpointFilter;
pub use credentials::Credentials;
pub use endpoint_file::read_endpoints;
pub use error::{Denial, Error, ErrorKind, GUARD_DENIAL, chain, ignore_not_found};
pub use holdfast_api::Backoff;
pub use holdfast_api::id::{NodeId, PartitionId, ReplicaId, SnapshotJobId, SnapshotSetId};
/// The gRPC metadata keys of requests and responses.
pub use holdfast_api::metadata;
/// The messages of `holdfast.v1`.
pub use holdfast_api::v1;
pub use holdfast_tls::TlsFiles;
pub use host::{DuplexStream, HostStream};
#[cfg(feature = "etcd")]
pub use kv::{connect_kv, connect_kv_with_credentials};
pub use name::ServiceName;
pub use pool::{Dialer, Options, Spread, Transport};
pub use stream::{MapStream, ProgressStream, ResponseStream};

use credentials::LoadedCredentials;
use pool::EndpointPool;
use session::SharedSession;
use std::sync::Arc;

/// The value of the metadata `holdfast-force` that accepts every risk.
const FORCE_EVERYTHING: &str = "true";

/// A handle to one cluster. Clones are cheap and share the connections and the session.
///
/// The [crate documentation](crate) describes retries and the errors common to all methods.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// The value of the metadata `holdfast-force`.
    force: Option<Arc<str>>,
}

struct Inner {
    pool: EndpointPool,
    session: SharedSession,
}

impl Client {
    /// Creates a client for the given controllers, each as `host:port`, `http://host:port` or
    /// `https://host:port`. It is anonymous, and connections are opened on first use.
    ///
    /// # Errors
    ///
    /// `Invalid` if there are no endpoints, or if one is malformed.
    pub fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, Error> {
        Client::with_credentials(endpoints, options, Credentials::default())
    }

    /// Like [`Client::new`], with TLS or a token. If [`Credentials::tls`] is set or any endpoint starts with
    /// `https://`, all connections use TLS.
    ///
    /// # Errors
    ///
    /// `Invalid` if there are no endpoints or one is malformed, if a file is unreadable or invalid, if the client
    /// uses TLS and an endpoint starts with `http://`, or if a token would be sent in plaintext to an address that
    /// is not a loopback one (see [`Credentials::allow_plaintext_token`]).
    pub fn with_credentials<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        credentials: Credentials,
    ) -> Result<Client, Error> {
        let credentials = LoadedCredentials::load(credentials)?;
        Ok(Client::from_pool(EndpointPool::new(
            endpoints,
            options,
            credentials,
        )?))
    }

    /// Returns a new client for `endpoints`, with the same options and credentials. Unlike
    /// [`Client::for_endpoint`], it is not yet pinned to a cluster.
    ///
    /// # Errors
    ///
    /// `Invalid` for the endpoints that [`Client::with_credentials`] rejects.
    pub fn with_endpoints<E: AsRef<str>>(
        &self,
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Client, Error> {
        let pool = &self.inner.pool;
        let pool = EndpointPool::new(endpoints, pool.options().clone(), pool.credentials().clone())?;
        Ok(Client::from_pool(pool))
    }

    /// Returns a new client that also uses the endpoints in a file, one per line, and prefers them to its own. It reads the
    /// file again each second, and ignores it while it is missing, or without TLS.
    ///
    /// # Errors
    ///
    /// As for [`Client::with_endpoints`].
    pub fn following(&self, file: &std::path::Path) -> Result<Client, Error> {
        let pool = &self.inner.pool;
        let pool = pool.with_endpoints(pool.names(), pool.options().clone())?;
        Ok(Client::from_pool(pool.following(file)))
    }

    fn from_pool(pool: EndpointPool) -> Client {
        Client {
            inner: Arc::new(Inner {
                pool,
                session: SharedSession::default(),
            }),
            force: None,
        }
    }

    /// Returns a clone whose requests carry the metadata `holdfast-force`. They proceed even if they abandon
    /// the only copy of a stateful service's data, which the cluster otherwise rejects with `Refused`. That
    /// concerns applying, scaling, rolling back and restarting a service, replacing and removing an instance,
    /// and draining a host or a site. See also [`Client::switchover`].
    #[must_use]
    pub fn forced(&self) -> Client {
        Client {
            inner: self.inner.clone(),
            force: Some(Arc::from(FORCE_EVERYTHING)),
        }
    }

    /// Returns a clone whose requests accept the hazards that a refusal has named with `token`, and are refused if they have
    /// others. See [`Error::hazards`].
    #[must_use]
    pub fn accepting(&self, token: &str) -> Client {
        let earlier = self.force.iter().map(|value| &**value);
        Client {
            inner: self.inner.clone(),
            force: Some(earlier.chain([token]).collect::<Vec<_>>().join(",").into()),
        }
    }

    /// Returns the endpoints as `host:port`.
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.pool.names()
    }

    /// Returns a client that uses only `endpoint`, for querying a specific node. It has the same options and
    /// credentials and is pinned to the same cluster, but has its own connection and session.
    ///
    /// # Errors
    ///
    /// `Invalid` for an endpoint that [`Client::with_credentials`] rejects.
    pub fn for_endpoint(&self, endpoint: &str) -> Result<Client, Error> {
        let pool = &self.inner.pool;
        Ok(Client::from_pool(
            pool.with_endpoints([endpoint], pool.options().clone())?,
        ))
    }

    /// Returns an etcd client for the keys, transactions, leases, watches, locks and elections of one
    /// namespace. The namespace `default` is the one that plain etcd clients use.
    /// It has this client's credentials. [`connect_kv`] describes failover and retries.
    ///
    /// # Errors
    ///
    /// `Invalid` if `namespace` is not a valid metadata value.
    #[cfg(feature = "etcd")]
    pub async fn kv(&self, namespace: &str) -> Result<etcd_client::Client, Error> {
        kv::connect(self.kv_pool()?, namespace, None).await
    }

    /// Like [`Client::kv`], but acts as one of the namespace's etcd users. It logs in now, and again whenever its
    /// token has expired.
    ///
    /// # Errors
    ///
    /// `Denied` for a wrong user or password; `Refused` if the namespace's etcd authentication is off; `Invalid`
    /// if the password would be sent in plaintext to an address that is not a loopback one.
    #[cfg(feature = "etcd")]
    pub async fn kv_as(
        &self,
        namespace: &str,
        user: &str,
        password: &str,
    ) -> Result<etcd_client::Client, Error> {
        kv::log_in(self.kv_pool()?, namespace, user, password).await
    }

    #[cfg(feature = "etcd")]
    fn kv_pool(&self) -> Result<EndpointPool, Error> {
        let pool = &self.inner.pool;
        pool.with_endpoints(pool.names(), kv::with_round_robin(pool.options().clone()))
    }
}
