//! What a node takes snapshots with: the repository, permits, and threads of its own. There is none unless a repository is
//! configured, and then nothing here runs.
//!
//! `runner` finds what this node is to take in the meta partition's state, `attempt` takes one partition, `load` tells the
//! permits what clients' requests spare. Who takes what is decided in `reconcile::snapshots`. `map`, `opened` and `sets` are
//! about what has been taken, for whoever looks at it or brings it back; `replicas` brings it to replicas that are far behind.
//!
//! Must never: work on the threads that serve, or hold what serving waits for. The repository may be gone for days.

mod attempt;
mod health;
mod load;
mod map;
mod opened;
mod replicas;
mod runner;
mod sets;
mod standing;
mod threads;
mod trace;

use std::collections::BTreeMap;
use std::sync::Arc;

use env::Env;
use parking_lot::Mutex;
use proto::peer::SnapshotReport;
use snapshot::{Cause, Error, HashCache, Repository, Scheduler, Store};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;
use types::{ClusterId, PartitionId, ReplicaId};

pub(crate) use health::look_after;
pub use health::{Trouble, refused};
pub(crate) use load::feed;
pub(crate) use map::{map_bytes, map_from_bytes};
pub(crate) use opened::{compare, recognise};
pub(crate) use replicas::{fetch, offer};
pub(crate) use runner::take;
pub(crate) use sets::sets;
pub(crate) use trace::of_job;

use crate::config::{Config, repository_of};
use crate::host::Host;
use standing::Standing;
use threads::Threads;

/// This node's part in snapshots.
pub struct Snapshotter {
    settings: snapshot::Config,
    cluster: ClusterId,
    env: Env,
    /// `None`: what the settings name.
    store: Option<Store>,
    /// Opened when it is first needed, and again until that works.
    repository: OnceCell<Repository>,
    scheduler: Scheduler,
    threads: Threads,
    /// Smallest state that a replica is to get from the repository.
    fetch_bytes_min: u64,
    /// As of the last look.
    trouble: Mutex<Option<Trouble>>,
    /// Attempts under way here, by number.
    standings: Mutex<BTreeMap<u64, Arc<Standing>>>,
    /// Of the files of the last replica of each partition that was taken here.
    hashes: Mutex<BTreeMap<PartitionId, (ReplicaId, Arc<HashCache>)>>,
}

impl Snapshotter {
    /// `None`: no repository is configured, or there can be no threads for it.
    pub fn start(config: &Config, cluster: ClusterId, host: &Host) -> Option<Arc<Snapshotter>> {
        let settings = repository_of(config)?;
        let threads = Threads::start(host.env.blocking)
            .inspect_err(|error| tracing::error!(%error, "no threads for snapshots: this node takes none"))
            .ok()?;
        let reserve_bytes = config.limits.disk_reserve_bytes;
        let spare_bytes = settings.spare_bytes(&config.node.data_dir, reserve_bytes);
        Some(Arc::new(Snapshotter {
            scheduler: Scheduler::new(&settings, spare_bytes),
            settings,
            cluster,
            env: host.env.clone(),
            store: host.repository.clone(),
            repository: OnceCell::new(),
            threads,
            fetch_bytes_min: config.snapshots.fetch_bytes_min,
            trouble: Mutex::default(),
            standings: Mutex::default(),
            hashes: Mutex::default(),
        }))
    }

    /// Settings of the repository.
    pub fn settings(&self) -> &snapshot::Config {
        &self.settings
    }

    /// Permits of this node.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    /// What was asked of the repository; nothing, as long as it was not opened.
    pub fn counts(&self) -> snapshot::Counts {
        self.repository.get().map(Repository::counts).unwrap_or_default()
    }

    /// Does something with the repository, on the threads for it. It ends with whoever waits for it.
    pub async fn with_repository<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Repository) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let here = self.clone();
        let done = self.spawn(async move { work(here.repository().await?).await });
        let gone = |_| Error::new("use", &self.settings.url, Cause::Unavailable);
        done.await.map_err(gone).flatten()
    }

    /// Work on the threads for it, until what is returned is dropped.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.threads.handle().spawn(work.in_current_span()))
    }

    /// Only on the threads for it.
    pub(crate) async fn repository(&self) -> Result<Repository, Error> {
        if let Some(opened) = self.repository.get() {
            return Ok(opened.clone());
        }
        // Each for itself: if it cannot be opened, who waited for another would only begin to try then.
        let opened = self.prepare(&self.settings).await?;
        Ok(self.repository.get_or_init(|| async { opened }).await.clone())
    }

    async fn prepare(&self, settings: &snapshot::Config) -> Result<Repository, Error> {
        match &self.store {
            Some(store) => Repository::prepare_over(store.clone(), settings, self.cluster, &self.env).await,
            None => Repository::prepare(settings, self.cluster, &self.env).await,
        }
    }

    fn hashes_of(&self, partition: PartitionId, replica: ReplicaId) -> Arc<HashCache> {
        let mut hashes = self.hashes.lock();
        let known = hashes.entry(partition).or_default();
        if known.0 != replica {
            *known = (replica, Arc::default());
        }
        known.1.clone()
    }

    /// The partitions that are to be taken here, and whether each still waits for its first permit.
    pub(crate) fn under_way(&self) -> Vec<(PartitionId, bool)> {
        let standings = self.standings.lock();
        let attempts = standings.values();
        let attempts = attempts.map(|standing| (standing.partition(), !standing.has_begun()));
        attempts.collect()
    }

    /// How the attempts here stand.
    pub fn report(&self) -> Vec<SnapshotReport> {
        let standings = self.standings.lock();
        let report = standings
            .iter()
            .map(|(attempt, standing)| standing.report(*attempt));
        report.collect()
    }
}
