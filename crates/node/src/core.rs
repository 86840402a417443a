//! The state that a node's services and tasks share: its identity, the cluster map, and its replicas and
//! their leaders. Module `route` adds the methods that send requests to partitions, and module `report` those
//! that collect status reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use env::Env;
use machine::record::meta::ClusterMap;
use machine::{Machine, View, ViewError};
use parking_lot::RwLock;
use storage::{FatalHandler, LogStats, LogStore};
use telemetry::Tracer;
use tokio::sync::{Notify, watch};
use types::{ClusterId, NodeId, PartitionId, ReplicaId};

use crate::admission::Admission;
use crate::client_refusal::ClientRefusal;
use crate::disk_guard::DiskGuard;
use crate::error::ServerError;
use crate::hashes::StateHashes;
use crate::hooks::Hooks;
use crate::key_space::KeySpace;
use crate::leaders::Leaders;
use crate::map_index::{MapIndex, MapUpdate};
use crate::metrics::Metrics;
use crate::read_batch::ReadIndexBatcher;
use crate::reads::Reads;
use crate::renewals::Renewals;
use crate::replica_health::ReplicaHealth;
use crate::tls::NodeTls;
use crate::window::ForwardWindows;

/// The inputs to [`Core::new`].
pub(crate) struct CoreParts {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// The state machine of every partition.
    pub machine: Machine,
    /// The request timeout.
    pub timeout: Duration,
    /// Maximum number of writes in flight per partition.
    pub partition_queue: usize,
    /// Memory for the results of large reads.
    pub read_memory_bytes: u64,
    /// The state of the data disk.
    pub disk_guard: Arc<DiskGuard>,
    /// The kernel's metrics.
    pub metrics: Arc<Metrics>,
    /// The clock, randomness, the network and threads for blocking work.
    pub env: Env,
    /// The certificates and TLS modes.
    pub tls: Arc<NodeTls>,
    /// Terminates the process.
    pub fatal: FatalHandler,
    /// The Raft log of all local replicas.
    pub log: Arc<dyn LogStore>,
    /// Records the node's spans.
    pub tracer: Tracer,
}

/// The state of a node that its services and tasks share.
pub struct Core {
    cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) machine: Machine,
    pub(crate) timeout: Duration,
    pub(crate) raft: OnceLock<Arc<raft::Node>>,
    log: Arc<dyn LogStore>,
    hooks: OnceLock<Vec<Arc<dyn Hooks>>>,
    pub(crate) map_index: RwLock<Arc<MapIndex>>,
    /// When the last map refresh for an unknown namespace began. The lock is held during such a refresh.
    pub(crate) last_map_refresh: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    map_revision: watch::Sender<u64>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) read_batcher: ReadIndexBatcher,
    pub(crate) reads: Arc<Reads>,
    pub(crate) renewals: Renewals,
    pub(crate) admission: Admission,
    pub(crate) windows: ForwardWindows,
    pub(crate) disk_guard: Arc<DiskGuard>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) env: Env,
    tls: Arc<NodeTls>,
    tracer: Tracer,
    fatal: FatalHandler,
    pub(crate) hashes: Arc<StateHashes>,
    replica_health: ReplicaHealth,
    /// Wakes the task that reloads the cluster map.
    map_stale: Notify,
    leadership_changed: Notify,
    cleanup_requested: Arc<Notify>,
    /// Partitions whose local replica can serve reads of applied state.
    serving: RwLock<BTreeSet<PartitionId>>,
    /// The monotonic time at which the node began to accept requests.
    started_ms: OnceLock<u64>,
    stopping: AtomicBool,
    pub(crate) refusal: Arc<ClientRefusal>,
    /// Why the ports of some namespaces are not open.
    pub(crate) port_problems: RwLock<Vec<String>>,
}

impl Core {
    /// Creates a core. It can serve requests only after [`Core::attach`].
    pub(crate) fn new(parts: CoreParts) -> Arc<Core> {
        Arc::new(Core {
            cluster: parts.cluster,
            node: parts.node,
            machine: parts.machine,
            timeout: parts.timeout,
            raft: OnceLock::new(),
            log: parts.log,
            hooks: OnceLock::new(),
            map_index: RwLock::default(),
            last_map_refresh: tokio::sync::Mutex::default(),
            map_revision: watch::Sender::new(0),
            leaders: Arc::default(),
            read_batcher: ReadIndexBatcher::default(),
            reads: Arc::new(Reads::new(
                parts.machine,
                parts.env.blocking,
                parts.read_memory_bytes,
            )),
            renewals: Renewals::default(),
            admission: Admission::new(parts.partition_queue),
            windows: ForwardWindows::new(parts.partition_queue),
            disk_guard: parts.disk_guard,
            metrics: parts.metrics,
            env: parts.env,
            tls: parts.tls,
            tracer: parts.tracer,
            fatal: parts.fatal,
            hashes: Arc::default(),
            replica_health: ReplicaHealth::default(),
            map_stale: Notify::new(),
            leadership_changed: Notify::new(),
            cleanup_requested: Arc::default(),
            serving: RwLock::default(),
            started_ms: OnceLock::new(),
            stopping: AtomicBool::new(false),
            refusal: Arc::default(),
            port_problems: RwLock::default(),
        })
    }

    /// Returns a random nonzero id.
    pub fn random_id(&self) -> u64 {
        self.env.rng.nonzero()
    }

    /// The node's certificates and TLS modes.
    pub fn tls(&self) -> &Arc<NodeTls> {
        &self.tls
    }

    /// The node's tracer.
    pub fn tracer(&self) -> &Tracer {
        &self.tracer
    }

    /// The node's environment. Its network connects as the peer port of other nodes expects.
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Reports an unrecoverable error and terminates the process.
    pub fn fatal(&self, text: &str) {
        (self.fatal)(text);
    }

    /// Attaches the Raft node. Must be called exactly once, before any request is served.
    pub(crate) fn attach(&self, raft: Arc<raft::Node>) {
        assert!(self.raft.set(raft).is_ok(), "Raft is already attached");
    }

    /// Size of one replica's Raft log, in bytes.
    pub fn log_bytes(&self, replica: ReplicaId) -> u64 {
        self.log.size_bytes(replica)
    }

    /// Counters of the log. Reading them resets the slowest sync, so that value is kept for the next scrape.
    pub fn log_stats(&self) -> LogStats {
        let stats = self.log.stats();
        self.metrics.keep_slowest_sync(stats.slowest_us);
        stats
    }

    /// Installs the features' hooks, once, before Raft starts.
    pub(crate) fn set_hooks(&self, hooks: Vec<Arc<dyn Hooks>>) {
        assert!(self.hooks.set(hooks).is_ok(), "hooks are already installed");
    }

    /// The hooks of all features, in the order of their registration.
    pub fn hooks(&self) -> impl Iterator<Item = &Arc<dyn Hooks>> {
        self.hooks.get().into_iter().flatten()
    }

    /// Replicas that are known to be corrupt or divergent.
    pub fn replica_health(&self) -> &ReplicaHealth {
        &self.replica_health
    }

    /// Number of writes to a partition that this node has admitted as leader and not yet completed.
    pub fn in_flight(&self, partition: PartitionId) -> usize {
        self.admission.in_flight(partition)
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.node
    }

    /// The Raft node, which runs all local replicas.
    pub fn raft(&self) -> &Arc<raft::Node> {
        self.raft
            .get()
            .expect("Raft is attached before any request is served")
    }

    /// The state of the data disk.
    pub fn disk_guard(&self) -> &Arc<DiskGuard> {
        &self.disk_guard
    }

    /// The kernel's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The last known leader of each partition.
    pub fn leaders(&self) -> &Arc<Leaders> {
        &self.leaders
    }

    /// Recent state hashes.
    pub fn hashes(&self) -> &Arc<StateHashes> {
        &self.hashes
    }

    /// The request timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The local copy of the cluster map, which may be stale.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map_index.read().map.clone()
    }

    /// Subscribes to the revision of the local cluster map.
    pub fn map_changed(&self) -> watch::Receiver<u64> {
        self.map_revision.subscribe()
    }

    /// Looks up a namespace in the local map, which may be stale. See also [`Core::find_key_space`].
    pub fn key_space(&self, name: &str) -> Result<KeySpace, ServerError> {
        let names = self.map_index.read();
        match names.by_name.get(name) {
            Some(space) => Ok(space.clone()),
            None if names.map.cluster.is_none() => Err(ServerError::Unavailable {
                text: "this node has not yet received the cluster map".into(),
            }),
            None => Err(ServerError::UnknownNamespace {
                name: name.to_owned(),
            }),
        }
    }

    /// The key space with this id, from the local map.
    pub fn key_space_by_id(&self, id: u32) -> Option<KeySpace> {
        self.map_index.read().by_id.get(&id).cloned()
    }

    /// The key spaces in the local map that `filter` accepts, ordered by id.
    pub fn key_spaces(&self, filter: impl Fn(&KeySpace) -> bool) -> Vec<KeySpace> {
        let names = self.map_index.read().clone();
        names
            .by_id
            .values()
            .filter(|space| filter(space))
            .cloned()
            .collect()
    }

    /// Whether the key space with this id was deleted.
    pub fn is_key_space_deleted(&self, id: u32) -> bool {
        self.map_index.read().ids.is_deleted(id)
    }

    /// Reads from the local replica of the meta partition. Returns `None` if this node has none yet.
    pub fn read_meta<T>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, ViewError>,
    ) -> Result<Option<T>, ServerError> {
        let result = self.local_view(PartitionId::META).map(|view| read(&*view));
        result.transpose().map_err(|error| ServerError::Corrupt {
            partition: PartitionId::META,
            text: error.to_string(),
        })
    }

    /// Reloads the cluster map from the local meta replica. Returns the map's revision there, or 0 if there
    /// is no map yet.
    pub fn refresh_map(&self) -> Result<u64, ServerError> {
        let known = self.map_index.read().map.cluster.clone();
        let Some(update) = self.read_meta(|view| MapUpdate::read(view, known.as_ref()))? else {
            return Ok(0);
        };
        let revision = update.revision();
        if matches!(update, MapUpdate::None(_)) {
            return Ok(revision);
        }
        let mut names = self.map_index.write();
        match update {
            MapUpdate::Created(cluster, created) if revision > names.revision() => {
                Arc::make_mut(&mut names).add_created(*cluster, created);
                drop(names);
            }
            MapUpdate::Replaced(newest) if revision > names.revision() || names.map.cluster.is_none() => {
                self.refusal.set_map_version(newest.map.version());
                let newest = Arc::new(newest);
                let old = std::mem::replace(&mut *names, newest.clone());
                drop(names);
                let known = old
                    .map
                    .partitions
                    .iter()
                    .map(|partition| PartitionId(partition.id));
                for retired in known.filter(|partition| newest.map.is_retired(*partition)) {
                    self.leaders.evict(retired);
                    self.metrics.forget(retired);
                }
                // Hooks run after the swap, so that a deleted namespace can no longer be resolved once they have
                // cleaned up after it.
                self.hooks().for_each(|hooks| hooks.map_changed(&newest.ids));
            }
            // A concurrent refresh has got at least as far.
            _ => return Ok(revision),
        }
        self.map_revision.send_replace(revision);
        Ok(revision)
    }

    /// The local replica of a partition, if one is open. It may not be serving yet; see [`Core::is_local`].
    pub fn replica(&self, partition: PartitionId) -> Option<raft::Replica> {
        self.raft.get()?.replica(partition)
    }

    /// The local replicas that are leaders, according to their own Raft state. [`Core::leaders`] may lag
    /// behind it.
    pub fn led_here(&self) -> Vec<raft::Replica> {
        let replicas = self.raft.get().map(|raft| raft.replicas()).unwrap_or_default();
        replicas.into_iter().filter(raft::Replica::is_leader).collect()
    }

    /// Number of partitions that each node leads, as far as this node knows.
    pub fn led_by_node(&self) -> BTreeMap<NodeId, usize> {
        self.leaders.by_node()
    }

    /// Whether the local replica is the partition's leader.
    pub fn leads(&self, partition: PartitionId) -> bool {
        self.replica(partition).is_some_and(|replica| replica.is_leader())
    }

    /// Whether this node holds a replica of the partition that can serve reads of applied state.
    /// One that is still catching up, or was dropped by its group, does not count.
    pub fn is_local(&self, partition: PartitionId) -> bool {
        self.serving.read().contains(&partition)
    }

    /// Recomputes which local replicas can serve. Returns true if a replica that the map assigns to this node
    /// cannot serve yet.
    pub fn update_serving(&self) -> bool {
        let map = self.map();
        let mut serving = BTreeSet::new();
        let mut missing = false;
        for partition in &map.partitions {
            let assigned = partition
                .replicas
                .iter()
                .find(|replica| replica.node == self.node.0);
            let Some(assigned) = assigned else { continue };
            let id = PartitionId(partition.id);
            let ready = self.replica(id).is_some_and(|replica| {
                let status = replica.status();
                let member =
                    |list: &[(ReplicaId, NodeId)]| list.iter().any(|(member, _)| member.0 == assigned.id);
                replica.replica_id().0 == assigned.id
                    && !replica.is_quarantined()
                    && (member(&status.voters) || (!assigned.voter && member(&status.learners)))
            });
            if ready {
                serving.insert(id);
            } else {
                missing = true;
            }
        }
        self.serving.write().clone_from(&serving);
        serving.into_iter().for_each(|id| self.leaders.trust_replica(id));
        missing
    }

    /// A point-in-time view of the local replica's state, for watch history and serializable reads.
    pub fn local_view(&self, partition: PartitionId) -> Option<Arc<dyn storage::PointView>> {
        self.replica(partition).map(|replica| replica.view())
    }

    /// The partition's last known leader and its term.
    pub fn leader(&self, partition: PartitionId) -> Option<(NodeId, u64)> {
        let known = self.leaders.get(partition);
        known.node.map(|node| (node, known.term))
    }

    /// Index applied by the local replica.
    pub fn applied(&self, partition: PartitionId) -> Option<u64> {
        self.replica(partition).map(|replica| replica.status().applied)
    }

    /// Whether the node has opened its replicas and accepts requests.
    pub fn is_started(&self) -> bool {
        self.started_ms.get().is_some()
    }

    /// Time since the node began to accept requests, or 0 before that.
    pub(crate) fn serving_ms(&self) -> u64 {
        let now_ms = self.env().clock.now_ms();
        self.started_ms
            .get()
            .map_or(0, |started_ms| now_ms.saturating_sub(*started_ms))
    }

    /// Marks the node as accepting requests.
    pub fn set_started(&self) {
        self.started_ms.get_or_init(|| self.env().clock.now_ms());
    }

    /// Whether the node is shutting down. It should then lead no partition and accept no new work.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Why the node refuses all clients, if it does.
    pub fn refusal(&self) -> Option<String> {
        self.refusal.reason()
    }

    /// Marks the node as shutting down.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// The lease renewals that this node's leaders have not logged.
    pub fn renewals(&self) -> &Renewals {
        &self.renewals
    }

    /// Notified when the leader of any partition changes.
    pub fn leadership_changed(&self) -> &Notify {
        &self.leadership_changed
    }

    /// Notified when a partition led here has data to clean up, so that this need not wait for the next
    /// period.
    pub fn cleanup_requested(&self) -> &Arc<Notify> {
        &self.cleanup_requested
    }

    /// Notify this to wake the task that reloads the cluster map.
    pub fn map_stale(&self) -> &Notify {
        &self.map_stale
    }
}
