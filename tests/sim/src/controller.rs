//! A simulated controller: a disk and clocks that survive restarts, and the current process, which runs the
//! real server code.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use backup::Snapshotter;
use env::{Blocking, Env, SeededRng};
use node::{Core, Host};
use parking_lot::Mutex;
use server::Config;
use storage::memory::MemoryDisk;
use tokio::sync::Notify;
use types::NodeId;
use types::injected_bug::{self, InjectedBug};
use workload::balancer;
use workload::random::RandomStream;

use crate::clock::{ClockSkew, SimClock};
use crate::net::{Links, SimNet};
use crate::plan::{Plan, SyncDelay};
use crate::repository::RepositoryLink;
use crate::revocation;

/// The client port. Every controller has its own host, so all use the same ports.
pub const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const HTTP_PORT: u16 = 2381;
/// The repository URL in the config. It is never opened: each controller is handed a simulated store.
pub const REPOSITORY: &str = "s3://simulated";
/// The number of snapshot sets to retain. It is small, so that sets are pruned within a run.
const SETS_KEPT: usize = 3;
/// How far a wall clock is ahead at most in a run with the archive, whose cuts must not rely on equal clocks.
const MAX_WALL_OFFSET_MS: u64 = 5000;

/// How a controller process exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessExit {
    /// It stopped itself after a fatal error.
    Fatal(String),
    /// It failed to start.
    NotStarted(String),
    /// It shut down gracefully on request.
    Stopped,
}

/// A simulated controller node.
pub struct Controller {
    /// The host name.
    pub name: String,
    /// The zone of its machine. Empty if it has none.
    pub zone: String,
    /// The disk, which survives restarts.
    pub disk: Arc<MemoryDisk>,
    /// The deviation of the node's clocks.
    pub skew: Arc<ClockSkew>,
    /// The latency of disk syncs.
    pub sync_delay: Mutex<SyncDelay>,
    /// The node's connection to the snapshot repository, if the run has one.
    pub repository_link: Option<RepositoryLink>,
    links: Links,
    /// The peer addresses of all controllers.
    peers: Vec<String>,
    id: AtomicU64,
    config: Mutex<Config>,
    seed: u64,
    boots: AtomicU64,
    core: Mutex<Option<Arc<Core>>>,
    snapshotter: Mutex<Option<Arc<Snapshotter>>>,
    exits: Mutex<VecDeque<ProcessExit>>,
    stop: Notify,
    is_stopping: AtomicBool,
}

/// Sets all listen addresses in `config` to the standard ports on `host`.
pub fn listen_on(config: &mut Config, host: &str) {
    config.listen.client = format!("{host}:{CLIENT_PORT}");
    config.listen.peer = format!("{host}:{PEER_PORT}");
    config.listen.http = format!("{host}:{HTTP_PORT}");
}

impl Controller {
    /// Creates controller `id` of the plan. Controller 1 bootstraps the cluster, and the others join through
    /// it.
    pub fn new(
        plan: &Plan,
        id: u64,
        links: &Links,
        repository_link: Option<RepositoryLink>,
    ) -> Arc<Controller> {
        let name = format!("node-{id}");
        let mut config = Config::default();
        config.listen.insecure = true;
        config.node.data_dir = "memory".into();
        config.node.zone = plan.layout.zone(id as usize - 1).to_owned();
        listen_on(&mut config, &name);
        config.raft = plan.timing.clone();
        config.limits.watch_progress_ms = 1000;
        if plan.workloads.iter().any(|name| name == revocation::NAME) {
            config.auth.max_staleness_ms = revocation::MAX_STALENESS_MS;
        }
        if repository_link.is_some() {
            config.snapshots.repository = REPOSITORY.into();
            config.snapshots.keep_last = SETS_KEPT;
            config.snapshots.fetch_bytes_min = 0;
        }
        config.snapshots.archive = Some(plan.has_archive());
        let skew = Arc::<ClockSkew>::default();
        if plan.has_archive() {
            let offset_ms = RandomStream::named(plan.seed, &name).below(MAX_WALL_OFFSET_MS);
            skew.wall_offset_ms.store(offset_ms as i64, Ordering::Relaxed);
            config.snapshots.archive_interval_ms = 500;
            // With a short log, a short outage of the repository then leaves a gap.
            if plan.seed.is_multiple_of(2) {
                config.snapshots.archive_backlog_bytes = 2000;
            }
        }
        if plan.workloads.iter().any(|name| name == balancer::NAME) {
            config.balancer.split_bytes = balancer::SPLIT_BYTES;
            config.balancer.split_after_ms = balancer::SPLIT_AFTER_MS;
            config.balancer.merge_after_ms = balancer::MERGE_AFTER_MS;
        }
        if id > 1 {
            config.node.id = Some(id);
            config.cluster.join = vec![format!("node-1:{PEER_PORT}")];
        }
        let disk = MemoryDisk::new();
        if injected_bug::is_enabled(InjectedBug::NumbersNotSent) {
            disk.alter_checkpoints(service_machine::read::reset_allocators);
        }
        Arc::new(Controller {
            id: AtomicU64::new(id),
            name,
            zone: config.node.zone.clone(),
            disk,
            skew,
            sync_delay: Mutex::new(plan.sync_delay.clone()),
            repository_link,
            links: links.clone(),
            peers: (1..=plan.nodes)
                .map(|id| format!("node-{id}:{PEER_PORT}"))
                .collect(),
            config: Mutex::new(config),
            seed: plan.seed.wrapping_mul(1000).wrapping_add(id),
            boots: AtomicU64::new(0),
            core: Mutex::default(),
            snapshotter: Mutex::default(),
            exits: Mutex::default(),
            stop: Notify::new(),
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Returns the node id. Ids start at 1, and a node gets a new one after its disk is wiped.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    /// Erases the disk, so that the next process joins as a new node. The process must be down.
    pub fn wipe(&self) {
        self.disk.wipe();
        let mut config = self.config.lock();
        config.node.id = None;
        config.cluster.join = self.peers.clone();
    }

    /// Returns the server core while the process is running.
    pub fn core(&self) -> Option<Arc<Core>> {
        self.core.lock().clone()
    }

    /// Returns the snapshotter while the process is running.
    pub fn snapshotter(&self) -> Option<Arc<Snapshotter>> {
        self.snapshotter.lock().clone()
    }

    /// Returns the number of process starts so far.
    pub fn boots(&self) -> u64 {
        self.boots.load(Ordering::Relaxed)
    }

    /// Returns the process exits since the last call.
    pub fn exits(&self) -> Vec<ProcessExit> {
        self.exits.lock().drain(..).collect()
    }

    /// Drops the reference to the server core when the process goes down.
    pub fn clear_core(&self) {
        *self.core.lock() = None;
        *self.snapshotter.lock() = None;
        self.is_stopping.store(false, Ordering::Relaxed);
    }

    /// Returns the node id while the process is shutting down gracefully.
    pub fn stopping(&self) -> Option<NodeId> {
        self.is_stopping
            .load(Ordering::Relaxed)
            .then(|| NodeId(self.id()))
    }

    /// Requests a graceful shutdown of the current process, or of the next one if none is running.
    pub fn request_stop(&self) {
        self.stop.notify_one();
    }

    /// Initializes the first node's data directory. Must be called outside any runtime.
    pub fn bootstrap(&self, partitions: u32) -> anyhow::Result<()> {
        let env = Env {
            clock: Arc::new(env::SystemClock::default()),
            rng: Arc::new(SeededRng::new(self.seed)),
            net: Arc::new(SimNet {
                host: self.name.clone(),
                links: self.links.clone(),
                alive: Arc::new(AtomicBool::new(true)),
            }),
            blocking: Blocking::Inline,
        };
        let host = Host {
            env,
            disk: self.disk.clone(),
            fatal: Arc::new(|text| panic!("fatal error during bootstrap: {text}")),
            restart: Arc::new(|text| panic!("restart during bootstrap: {text}")),
        };
        server::init_on(
            &self.config.lock(),
            node::identity::Partitioning::fixed(partitions),
            &host,
        )?;
        Ok(())
    }

    /// Runs one process from start to exit. The host's runtime may drop it at any await point.
    pub async fn run(self: Arc<Self>) {
        let boot = self.boots.fetch_add(1, Ordering::Relaxed) + 1;
        tokio::spawn(self.skew.clone().drive());
        tokio::spawn(self.clone().sync_disk(boot));
        let alive = Arc::new(AtomicBool::new(true));
        let host = Host {
            env: Env {
                clock: Arc::new(SimClock::new(self.skew.clone())),
                rng: Arc::new(SeededRng::new(self.seed.wrapping_mul(1000).wrapping_add(boot))),
                net: Arc::new(SimNet {
                    host: self.name.clone(),
                    links: self.links.clone(),
                    alive: alive.clone(),
                }),
                blocking: Blocking::Inline,
            },
            disk: self.disk.clone(),
            fatal: self.clone().fatal(alive.clone()),
            restart: self.clone().fatal(alive),
        };
        let config = self.config.lock().clone();
        let repository = self
            .repository_link
            .clone()
            .map(|link| Arc::new(link) as repository::Store);
        let node = match server::Controller::start_on(config, host, repository).await {
            Ok(node) => node,
            Err(error) => {
                self.exits
                    .lock()
                    .push_back(ProcessExit::NotStarted(holdfast_client::chain(&error)));
                return;
            }
        };
        self.id.store(node.core().raft().node_id().0, Ordering::Relaxed);
        *self.core.lock() = Some(node.core().clone());
        *self.snapshotter.lock() = node.snapshotter().cloned();
        self.stop.notified().await;
        self.clear_core();
        self.is_stopping.store(true, Ordering::Relaxed);
        node.shutdown().await;
        self.is_stopping.store(false, Ordering::Relaxed);
        self.exits.lock().push_back(ProcessExit::Stopped);
    }

    fn fatal(self: Arc<Self>, alive: Arc<AtomicBool>) -> storage::FatalHandler {
        Arc::new(move |text| {
            if alive.swap(false, Ordering::Relaxed) {
                tracing::error!(text, "fatal error; exiting");
                // Fail the stores immediately. Tasks that still run in this step reach neither disk nor
                // network.
                self.disk.power_off();
                self.exits.lock().push_back(ProcessExit::Fatal(text.to_owned()));
            }
        })
    }

    /// Simulates the disk: syncs pending writes after a random delay.
    async fn sync_disk(self: Arc<Self>, boot: u64) {
        let mut rng = RandomStream::new(self.seed ^ (boot << 40));
        let sync_needed = Arc::new(Notify::new());
        let notifier = sync_needed.clone();
        self.disk.on_waiting(move || notifier.notify_one());
        self.disk.hold_sync(true);
        loop {
            sync_needed.notified().await;
            // Let other writes from the same instant join this sync.
            tokio::time::sleep(Duration::from_millis(1)).await;
            if self.disk.has_waiters() {
                let delay = self.sync_delay.lock().pick(&mut rng);
                if delay > 0 {
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                }
                self.disk.sync();
            }
        }
    }
}
