//! Registry of the replicas that are open on this node, with tombstones for removed ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, RwLock};
use proto::peer::{SharedHeartbeat, VoteQuery, VoteReport};
use storage::PartitionStore;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;
use types::{PartitionId, ReplicaId};

use crate::confirm;
use crate::network::Registry;
use crate::network::last_logs::{LastLogId, LogEnd};
use crate::quiescence;
use crate::replica::Replica;
use crate::types::{LogId, Raft, VoteResponse};

/// The local replicas, at most one per partition.
#[derive(Default)]
pub(crate) struct Groups {
    open: RwLock<BTreeMap<PartitionId, Replica>>,
    /// Replicas removed by this or an earlier process. Ids are never reused, so their frames are rejected.
    tombstones: RwLock<BTreeSet<ReplicaId>>,
    /// Tombstoned replicas whose data has not been deleted yet.
    removing: Mutex<BTreeSet<(PartitionId, ReplicaId)>>,
    /// The replicas that other nodes have reported as lost with their disks.
    lost_by_peers: Mutex<BTreeSet<ReplicaId>>,
    /// Per-partition locks, held while a replica is opened or removed.
    partition_locks: Mutex<BTreeMap<PartitionId, Arc<tokio::sync::Mutex<()>>>>,
    opened: Arc<Notify>,
}

impl Groups {
    pub(crate) fn get(&self, partition: PartitionId) -> Option<Replica> {
        self.open.read().get(&partition).cloned()
    }

    /// All open replicas, in partition order.
    pub(crate) fn all(&self) -> Vec<Replica> {
        self.open.read().values().cloned().collect()
    }

    pub(crate) fn insert(&self, replica: Replica) {
        let before = self.open.write().insert(replica.partition(), replica);
        assert!(before.is_none(), "the partition already has an open replica");
        self.opened.notify_one();
    }

    /// Notified when a replica has been opened.
    pub(crate) fn opened(&self) -> Arc<Notify> {
        self.opened.clone()
    }

    /// Exactly this replica, if it is open and takes part in its group.
    fn member(&self, partition: PartitionId, replica: ReplicaId) -> Option<Replica> {
        self.get(partition)
            .filter(|open| open.replica_id() == replica && open.fork().is_none())
    }

    /// Unregisters the partition's open replica if it has the given id.
    pub(crate) fn take(&self, partition: PartitionId, replica: ReplicaId) -> Option<Replica> {
        let mut open = self.open.write();
        open.get(&partition).filter(|open| open.replica_id() == replica)?;
        open.remove(&partition)
    }

    pub(crate) fn tombstone(&self, replica: ReplicaId) {
        self.tombstones.write().insert(replica);
    }

    pub(crate) fn is_tombstoned(&self, replica: ReplicaId) -> bool {
        self.tombstones.read().contains(&replica)
    }

    pub(crate) fn record_lost_by_peer(&self, replicas: &[ReplicaId]) {
        self.lost_by_peers.lock().extend(replicas);
    }

    pub(crate) fn lost_by_peers(&self) -> BTreeSet<ReplicaId> {
        self.lost_by_peers.lock().clone()
    }

    /// Records that a removal has started.
    pub(crate) fn removing(&self, partition: PartitionId, replica: ReplicaId) {
        self.removing.lock().insert((partition, replica));
    }

    /// Records that a removal has completed.
    pub(crate) fn finish_removal(&self, partition: PartitionId, replica: ReplicaId) {
        self.removing.lock().remove(&(partition, replica));
    }

    /// Removals that have started but not completed.
    pub(crate) fn pending_removals(&self) -> Vec<(PartitionId, ReplicaId)> {
        self.removing.lock().iter().copied().collect()
    }

    /// Unregisters all replicas for shutdown, without tombstoning them.
    pub(crate) fn drain(&self) -> Vec<Replica> {
        std::mem::take(&mut *self.open.write()).into_values().collect()
    }

    /// Serializes the opening and removal of a partition's replicas.
    pub(crate) async fn lock(&self, partition: PartitionId) -> OwnedMutexGuard<()> {
        let lock = self.partition_locks.lock().entry(partition).or_default().clone();
        lock.lock_owned().await
    }
}

impl Registry for Groups {
    fn raft(&self, partition: PartitionId, replica: ReplicaId) -> Option<(Raft, Arc<dyn PartitionStore>)> {
        let open = self.member(partition, replica)?;
        Some((open.group().raft.clone(), open.store()))
    }

    fn record_leader_contact(&self, partition: PartitionId, replica: ReplicaId, received_at: Instant) {
        if let Some(open) = self.member(partition, replica) {
            open.group().clock.record_leader_contact();
            open.group().contact.record(received_at);
        }
    }

    fn committed(&self, partition: PartitionId, replica: ReplicaId) -> Option<LogId> {
        let open = self.member(partition, replica)?;
        let group = open.group();
        group
            .log
            .committed()
            .or_else(|| group.metrics.borrow_watched().local_committed)
    }

    fn log_end(&self, partition: PartitionId, replica: ReplicaId) -> Option<LogEnd> {
        let open = self.member(partition, replica)?;
        // A stopped core cannot take part in an election.
        let is_running = open.group().metrics.borrow_watched().running_state.is_ok();
        is_running.then(|| open.group().log_end())
    }

    fn is_discarded(&self, replica: ReplicaId) -> bool {
        self.is_tombstoned(replica)
    }

    fn record_fork(&self, partition: PartitionId, replica: ReplicaId, description: String) {
        if let Some(open) = self.member(partition, replica) {
            open.group().errors.record_fork(description);
        }
    }

    fn record_reversion(&self, partition: PartitionId, replica: ReplicaId, forgotten: LogId) {
        if let Some(open) = self.member(partition, replica) {
            open.group().record_reversion(forgotten);
        }
    }

    fn may_support(&self, partition: PartitionId, replica: ReplicaId, candidate: LastLogId) -> bool {
        self.member(partition, replica)
            .is_some_and(|open| open.group().may_support(candidate))
    }

    fn report_vote(&self, query: &VoteQuery) -> VoteReport {
        let open = self.open.read();
        match open.get(&PartitionId(query.partition)) {
            Some(open) if open.replica_id().0 == query.replica => confirm::report(open.group(), query.sender),
            _ => VoteReport::default(),
        }
    }

    fn accept_heartbeat(&self, heartbeat: &SharedHeartbeat, received_at: Instant) -> bool {
        let open = self.open.read();
        open.get(&PartitionId(heartbeat.partition)).is_some_and(|open| {
            open.replica_id().0 == heartbeat.replica
                && quiescence::accept(open.group(), heartbeat, received_at)
        })
    }

    fn vote_rejection(&self, partition: PartitionId, replica: ReplicaId) -> Option<VoteResponse> {
        let open = self.member(partition, replica)?;
        quiescence::vote_rejection(open.group())
    }

    fn groups(&self) -> Vec<(PartitionId, ReplicaId, Raft)> {
        let open = self.open.read();
        let open = open.values().filter(|open| open.group().may_campaign());
        open.map(|open| (open.partition(), open.replica_id(), open.group().raft.clone()))
            .collect()
    }
}
