//! A node's resources for snapshots: the repository, the permits and a dedicated runtime. They exist only if
//! a repository is configured.
//!
//! - `runner` finds this node's assignments in the meta partition. `crate::coordinator` makes them.
//! - `attempt` snapshots one partition, and `progress`, `timeline` and `trace` report on it.
//! - `load` feeds client load to the permits, and `health` probes the repository.
//! - `lineage` checks that the repository holds this cluster's own history.
//! - `map`, `integrity` and `sets` read and check published snapshots, for the API and for restores.
//! - `replicas` downloads snapshots for lagging replicas.
//!
//! The repository may be unavailable for days. Repository work must therefore never run on the threads that
//! serve clients, or hold anything that client requests wait for.

mod attempt;
mod health;
mod integrity;
mod lineage;
mod load;
mod map;
mod progress;
mod replicas;
mod runner;
mod sets;
mod threads;
mod timeline;
mod trace;

use std::collections::{BTreeMap, VecDeque};

use std::sync::{Arc, OnceLock, Weak};

use env::Env;

use node::Config;
use parking_lot::Mutex;
use proto::peer::SnapshotReport;
use repository::{Cause, Error, HashCache, Keys, Repository, Scheduler, Store};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;
use types::{ClusterId, PartitionId, ReplicaId};

pub(crate) use health::monitor_health;
pub use health::{RepositoryFailure, check_repository};
pub(crate) use integrity::{verify_download, verify_for_restore};
pub use lineage::NEW_REPOSITORY_LABEL;
pub(crate) use lineage::{FORK_ADVICE, has_new_repository_label};
pub(crate) use load::sample_load;
pub(crate) use map::{decode_map, encode_map};
pub(crate) use replicas::{fetch, offer};
pub(crate) use runner::run_attempts;
pub(crate) use sets::sets;
pub(crate) use trace::job_span;

use crate::Shared;
use crate::config::{SnapshotsConfig, repository_config};
use progress::AttemptProgress;
use threads::SnapshotRuntime;

/// Retry budget of a query, in milliseconds. It is well within a client's default deadline.
const QUERY_RETRY_BUDGET_MS: u64 = 1000;

/// Takes this node's snapshots and provides access to the repository.
pub struct Snapshotter {
    settings: repository::Config,
    /// Has the keyring in use, which changes without a restart.
    auth: Weak<auth::Store>,
    encrypts: bool,
    pub(crate) archives: bool,
    pub(crate) archiver: OnceLock<Weak<crate::archiver::Archiver>>,
    pub(crate) slow_listing: crate::service::times::ListingCache,
    pub(crate) shared: Arc<Shared>,
    cluster: ClusterId,
    env: Env,
    /// Overrides the store that the repository URL names.
    store: Option<Store>,
    /// Opened on first use. If that fails, the next use tries again.
    repository: OnceCell<Repository>,
    lineage: lineage::Lineage,
    scheduler: Scheduler,
    threads: SnapshotRuntime,
    /// Minimum snapshot size for a replica to download it from the repository.
    fetch_bytes_min: u64,
    /// The failure found by the latest health probe.
    last_failure: Mutex<Option<RepositoryFailure>>,
    /// The transient error of the latest query. A client's last retry often has too little time left to get
    /// its own.
    last_query_error: Mutex<Option<String>>,
    /// Distinguishes the object that this process's probes write from those of other nodes.
    prober: OnceLock<u64>,
    /// The attempts running on this node, by attempt number.
    attempts: Mutex<BTreeMap<u64, Arc<AttemptProgress>>>,
    /// The latest attempts that have ended, oldest first. Locked after `attempts`.
    ended_attempts: Mutex<VecDeque<Arc<AttemptProgress>>>,
    /// Cached file hashes of each partition, for the replica that was last snapshotted on this node.
    hashes: Mutex<BTreeMap<PartitionId, (ReplicaId, Arc<HashCache>)>>,
}

impl Snapshotter {
    /// Returns `None` if no repository is configured or the runtime cannot be started.
    pub(crate) fn start(
        config: &Config,
        snapshots: &SnapshotsConfig,
        auth: Weak<auth::Store>,
        cluster: ClusterId,
        env: &Env,
        store: Option<Store>,
        shared: Arc<Shared>,
    ) -> Option<Arc<Snapshotter>> {
        let settings = repository_config(config, snapshots)?;
        let threads = SnapshotRuntime::start(env.blocking)
            .inspect_err(|error| tracing::error!(%error, "cannot start snapshot runtime; snapshots disabled"))
            .ok()?;
        let has_keyring = auth.upgrade().is_some_and(|auth| auth.config().keyring.is_some());
        let reserve_bytes = config.limits.disk_reserve_bytes;
        let min_free_bytes = settings.min_free_bytes(&config.node.data_dir, reserve_bytes);
        Some(Arc::new(Snapshotter {
            scheduler: Scheduler::new(&settings, min_free_bytes),
            settings,
            auth,
            encrypts: snapshots.encrypt.unwrap_or(has_keyring),
            archives: snapshots.archives(),
            archiver: OnceLock::new(),
            slow_listing: Default::default(),
            cluster,
            env: env.clone(),
            store,
            shared,
            repository: OnceCell::new(),
            lineage: lineage::Lineage::default(),
            threads,
            fetch_bytes_min: snapshots.fetch_bytes_min,
            last_failure: Mutex::default(),
            last_query_error: Mutex::default(),
            prober: OnceLock::new(),
            attempts: Mutex::default(),
            ended_attempts: Mutex::default(),
            hashes: Mutex::default(),
        }))
    }

    /// Returns the repository configuration.
    pub fn settings(&self) -> &repository::Config {
        &self.settings
    }

    /// Returns this node's permits and duty cycle.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    /// Returns the repository's request counters, which are zero until it has been opened.
    pub fn counts(&self) -> repository::RequestCounts {
        self.repository.get().map(Repository::counts).unwrap_or_default()
    }

    /// Runs `work` with the repository on the snapshot runtime. Dropping the future cancels the work.
    pub async fn with_repository<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Repository) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.with_retry_budget(self.settings.retry_budget_ms, work).await
    }

    /// Like [`Snapshotter::with_repository`], for a short request that a client waits for. It retries only
    /// briefly, so that during an outage the client receives the store's error instead of a timeout.
    pub(crate) async fn query_repository<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Repository) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let query = self.with_retry_budget(QUERY_RETRY_BUDGET_MS, work);
        let finished = match node::request::deadline() {
            Some(deadline) => tokio::time::timeout_at(deadline, query).await.ok(),
            None => Some(query.await),
        };
        let mut last_error = self.last_query_error.lock();
        let Some(result) = finished else {
            return Err(Error {
                source: last_error
                    .as_ref()
                    .map(|text| format!("previous error: {text}").into()),
                ..Error::new("query", &self.settings.url, Cause::Timeout)
            });
        };
        let transient = result.as_ref().err().filter(|error| error.cause.is_transient());
        *last_error = transient.map(Error::reason);
        result
    }

    async fn with_retry_budget<T, F>(
        self: &Arc<Self>,
        budget_ms: u64,
        work: impl FnOnce(Repository) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let snapshotter = self.clone();
        let done = self.spawn(async move { work(snapshotter.open(budget_ms).await?).await });
        let unavailable = |_| Error::new("use", &self.settings.url, Cause::Unavailable);
        done.await.map_err(unavailable).flatten()
    }

    /// Spawns `work` on the snapshot runtime. Dropping the handle cancels it.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.threads.handle().spawn(work.in_current_span()))
    }

    /// Returns the repository, opening it if necessary. Must be called on the snapshot runtime.
    pub(crate) async fn repository(&self) -> Result<Repository, Error> {
        self.open(self.settings.retry_budget_ms).await
    }

    async fn open(&self, retry_budget_ms: u64) -> Result<Repository, Error> {
        let keys = self.keys().await?;
        if let Some(opened) = self.repository.get() {
            let opened = opened.with_retry_budget(retry_budget_ms).with_keys(keys);
            // A write to a directory creates its parents, so it would succeed below an empty mount point.
            if self.store.is_none()
                && self.settings.is_directory()
                && let Err(error) = opened.check_marker().await
            {
                if error.cause != Cause::Missing {
                    return Err(error);
                }
                self.prepare(&self.settings).await?;
            }
            return Ok(opened);
        }
        // Concurrent callers open it independently. If they queued, then during an outage each would start
        // its own retry budget only after the previous caller had failed.
        let settings = repository::Config {
            retry_budget_ms,
            ..self.settings.clone()
        };
        let opened = self.prepare(&settings).await?;
        let shared = self.repository.get_or_init(|| async { opened }).await;
        Ok(shared.with_retry_budget(retry_budget_ms).with_keys(keys))
    }

    /// Reads the keyring. A node that does not encrypt can do without it, until it meets an encrypted object.
    pub(crate) async fn keys(&self) -> Result<Keys, Error> {
        let loaded = match self.auth.upgrade() {
            Some(auth) => auth.keyring().await,
            None => Err("the node is stopping".to_owned()),
        };
        match (loaded, self.encrypts) {
            (Ok(keyring), true) => Ok(Keys::Encrypt(keyring)),
            (Ok(keyring), false) => Ok(Keys::Decrypt(keyring)),
            (Err(text), true) => Err(Error::new("encrypt with", "`auth.keyring`", Cause::Invalid(text))),
            (Err(_), false) => Ok(Keys::None),
        }
    }

    /// The id of the key with which this node encrypts, if any.
    pub(crate) async fn key_id(&self) -> Option<String> {
        let keys = self.keys().await.ok()?;
        keys.primary().map(|key| key.id().to_string())
    }

    /// Opens the repository for writing. It is created only if the cluster has had none, or starts a new one.
    async fn prepare(&self, settings: &repository::Config) -> Result<Repository, Error> {
        match &self.store {
            Some(store) => {
                Repository::prepare_with_store(store.clone(), settings, self.cluster, &self.env).await
            }
            None => {
                if !self.may_create_repository()? {
                    let found = Repository::open(settings, self.cluster, &self.env).await;
                    found.map_err(|error| self.explain_missing(error))?;
                }
                Repository::prepare(settings, self.cluster, &self.env).await
            }
        }
    }

    fn hash_cache(&self, partition: PartitionId, replica: ReplicaId) -> Arc<HashCache> {
        let mut hashes = self.hashes.lock();
        let cached = hashes.entry(partition).or_default();
        if cached.0 != replica {
            *cached = (replica, Arc::default());
        }
        cached.1.clone()
    }

    /// Returns the partition of each local attempt, and whether it is still waiting for its first permit.
    pub(crate) fn active_attempts(&self) -> Vec<(PartitionId, bool)> {
        let trackers = self.attempts.lock();
        let attempts = trackers.values();
        let attempts = attempts.map(|tracker| (tracker.partition(), !tracker.has_started()));
        attempts.collect()
    }

    /// Returns the progress of this node's attempts.
    pub fn report(&self) -> Vec<SnapshotReport> {
        let trackers = self.attempts.lock();
        let report = trackers.iter().map(|(attempt, tracker)| tracker.report(*attempt));
        report.collect()
    }
}
