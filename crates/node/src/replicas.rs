//! Reconciles the local replicas with the cluster map.
//!
//! It opens the replicas that the map assigns to this node, removes unassigned ones once their Raft group has
//! dropped them, and marks corrupt ones so that they are replaced under a new id. A tombstone is persisted
//! before any data is deleted. See `docs/design/membership.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use machine::record::meta::{ClusterMap, NodeState};
use prost::Message;
use proto::peer::{self, Kind, NodeReport};
use types::{NodeId, PartitionId, ReplicaId};

use crate::core::Core;
use crate::identity::DataDir;

/// Number of replicas opened concurrently.
const OPEN_CONCURRENCY: usize = 4;
/// Interval between reconcile passes while work is pending.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between reconcile passes when idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);

/// Time that a leader has to confirm its leadership with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A replica that the map assigns to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AssignedReplica {
    partition: PartitionId,
    replica: ReplicaId,
    /// Whether it bootstraps its group as the only member. This is true only if the group has never changed.
    founder: bool,
}

/// Runs the reconcile loop forever.
pub(crate) async fn run(core: Arc<Core>, data: Arc<DataDir>) {
    let mut changed = core.map_changed();
    loop {
        changed.mark_unchanged();
        let pending = reconcile(&core, &data).await | core.update_serving();
        let pause = if pending { RETRY_INTERVAL } else { IDLE_INTERVAL };
        tokio::select! {
            _ = changed.changed() => {}
            () = core.leadership_changed().notified(), if pending => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Returns the replicas that the map assigns to `node`.
fn assigned_replicas(map: &ClusterMap, node: u64) -> Vec<AssignedReplica> {
    let mut assigned = Vec::new();
    for partition in &map.partitions {
        if let Some(replica) = partition.replicas.iter().find(|replica| replica.node == node) {
            let founder = replica.founder && partition.replicas.len() == 1 && partition.generation <= 1;
            assigned.push(AssignedReplica {
                partition: PartitionId(partition.id),
                replica: ReplicaId(replica.id),
                founder,
            });
        }
    }
    assigned
}

/// Runs one reconcile pass. Returns whether work is still pending.
async fn reconcile(core: &Arc<Core>, data: &Arc<DataDir>) -> bool {
    let map = core.map();
    let mut pending = reconcile_corrupt_meta(core, data, &map).await;
    if map.cluster.is_none() {
        return pending;
    }
    let assigned = assigned_replicas(&map, core.node_id().0);
    let mut to_open = Vec::new();
    for desired in &assigned {
        match core.replica(desired.partition) {
            None if core.replica_health().is_corrupt(desired.replica) => pending = true,
            None => to_open.push(desired.clone()),
            Some(open) if open.replica_id() == desired.replica => discard_if_corrupt(core, open, data).await,
            Some(_) => pending = true,
        }
    }
    let opened = futures::stream::iter(to_open)
        .map(|desired| open(core.clone(), data.clone(), desired))
        .buffer_unordered(OPEN_CONCURRENCY)
        .collect::<Vec<bool>>()
        .await;
    pending |= opened.into_iter().any(|opened| !opened);
    let desired: BTreeSet<ReplicaId> = assigned.iter().map(|assigned| assigned.replica).collect();
    // Collect only ids, because a replica's state is deleted only after its last handle is dropped.
    let open: Vec<(PartitionId, ReplicaId)> = core
        .raft()
        .replicas()
        .iter()
        .map(|replica| (replica.partition(), replica.replica_id()))
        .collect();
    let unwanted = open.into_iter().filter(|(_, id)| !desired.contains(id));
    // The cached map may predate a meta replica that has just been assigned to replace a lost one.
    let unwanted =
        unwanted.filter(|(partition, _)| *partition != PartitionId::META || is_meta_caught_up(core, &map));
    for (partition, id) in unwanted {
        pending |= !remove_if_dropped(core, data, &map, partition, id).await;
    }
    pending | !core.raft().finish_removals().await
}

/// Handles corruption of the meta replica regardless of the map, because a map read from that replica may
/// never show its removal. Once its group has dropped it, the replica is removed, and module `bootstrap`
/// requests a new one. Returns whether the removal is still pending.
async fn reconcile_corrupt_meta(core: &Arc<Core>, data: &Arc<DataDir>, map: &ClusterMap) -> bool {
    let Some(meta) = core.replica(PartitionId::META) else {
        return false;
    };
    let id = meta.replica_id();
    discard_if_corrupt(core, meta, data).await;
    core.replica_health().is_corrupt(id) && !remove_if_dropped(core, data, map, PartitionId::META, id).await
}

/// Whether the open meta replica has caught up with the cached map.
fn is_meta_caught_up(core: &Core, map: &ClusterMap) -> bool {
    let known = map.cluster.as_ref().map_or(0, |cluster| cluster.map_revision);
    core.refresh_map().is_ok_and(|revision| revision >= known)
}

async fn open(core: Arc<Core>, data: Arc<DataDir>, assigned: AssignedReplica) -> bool {
    let AssignedReplica {
        partition,
        replica,
        founder,
    } = assigned;
    let opened = if founder {
        core.raft().bootstrap(partition, replica).await
    } else {
        core.raft().open(partition, replica).await
    };
    match opened {
        Ok(_) => true,
        Err(error) => {
            handle_open_error(&core, &data, partition, replica, &error).await;
            false
        }
    }
}

/// Handles a failure to open a replica. A corrupt replica is discarded; after any other error, opening is
/// retried.
pub(crate) async fn handle_open_error(
    core: &Core,
    data: &DataDir,
    partition: PartitionId,
    replica: ReplicaId,
    error: &raft::RaftError,
) {
    if is_corruption(error) {
        tracing::error!(%partition, %replica, %error, "replica is corrupt and will be replaced");
        core.metrics().damaged_replicas.inc();
        discard(core, data, partition, replica).await;
    } else {
        tracing::warn!(%partition, %replica, %error, "failed to open the replica; will retry");
    }
}

/// Whether the replica can never be opened again under its id.
fn is_corruption(error: &raft::RaftError) -> bool {
    match error {
        raft::RaftError::Storage { source, .. } => source.kind() == std::io::ErrorKind::InvalidData,
        raft::RaftError::Removed(_) => true,
        raft::RaftError::OtherReplica { .. }
        | raft::RaftError::Config(_)
        | raft::RaftError::Group { .. }
        | raft::RaftError::Peers(_) => false,
    }
}

/// Persists a tombstone for a corrupt replica, then deletes its data. A replica that no other node could
/// rebuild is kept, because an operator may repair it and a corrupt copy is better than none.
async fn discard(core: &Core, data: &DataDir, partition: PartitionId, replica: ReplicaId) {
    let known = core.replica_health().is_corrupt(replica);
    core.replica_health().mark_corrupt(replica);
    if !has_other_copy(&core.map(), data, partition, replica) {
        if !known {
            tracing::error!(%partition, %replica, "no other node holds the partition; keeping the corrupt replica");
        }
        return;
    }
    if let Err(error) = data.add_tombstone(replica) {
        tracing::error!(%partition, %replica, %error, "failed to persist the replica's tombstone; keeping the replica");
        return;
    }
    if let Err(error) = core.raft().remove(partition, replica).await {
        tracing::warn!(%partition, %replica, %error, "failed to delete the corrupt replica; will retry");
    }
    core.leaders().evict(partition);
    core.hashes().evict(partition);
}

/// Whether the partition has another voter, on a node that was not destroyed. If the map does not list the partition, for example because it is
/// unreadable, returns whether any peer is known.
fn has_other_copy(map: &ClusterMap, data: &DataDir, partition: PartitionId, replica: ReplicaId) -> bool {
    match map.partitions.iter().find(|known| known.id == partition.0) {
        Some(known) => known
            .replicas
            .iter()
            .filter(|other| other.voter && other.id != replica.0)
            .any(|other| {
                map.node(other.node)
                    .is_none_or(|node| node.state() != NodeState::Removed)
            }),
        None => data.stored_peers().is_ok_and(|peers| !peers.is_empty()),
    }
}

/// Marks an open replica for replacement if it has encountered corruption. No other failure justifies that,
/// since it could stop all replicas of a group whose data is intact.
///
/// A corrupt replica that still runs keeps voting and replicating until its group can safely drop it. Its log
/// may be needed, and corruption found by a single read is not urgent.
async fn discard_if_corrupt(core: &Core, replica: raft::Replica, data: &DataDir) {
    let status = replica.status();
    let Some(what) = status.corruption else {
        return;
    };
    let partition = replica.partition();
    let id = replica.replica_id();
    let running = status.stopped.is_none();
    let known = core.replica_health().is_corrupt(id);
    if known && running {
        return;
    }
    // The state can be deleted only after the last handle is dropped.
    drop(replica);
    if !known {
        tracing::error!(%partition, replica = %id, what, "replica is corrupt and will be replaced");
        core.metrics().damaged_replicas.inc();
    }
    if running {
        core.replica_health().mark_corrupt(id)
    } else {
        discard(core, data, partition, id).await
    }
}

async fn is_dropped(core: &Core, map: &ClusterMap, partition: PartitionId, id: ReplicaId) -> bool {
    let known = map.partitions.iter().any(|known| known.id == partition.0);
    if !known && !core.replica_health().is_corrupt(id) {
        return false;
    }
    let Some(term) = core.replica(partition).map(|replica| replica.status().term) else {
        return false;
    };
    let reports = core.collect_reports(&[partition.0], false).await;
    let Some(leader) = dropped_by(&reports, partition, id) else {
        return false;
    };
    leader.term >= term || confirm_leadership(core, partition, leader).await
}

/// Removes an unwanted replica if its group has dropped it, or its partition is retired. Returns whether it was removed.
async fn remove_if_dropped(
    core: &Arc<Core>,
    data: &DataDir,
    map: &ClusterMap,
    partition: PartitionId,
    id: ReplicaId,
) -> bool {
    if !map.is_retired(partition) && !is_dropped(core, map, partition, id).await {
        return false;
    }
    if let Err(error) = data.add_tombstone(id) {
        tracing::warn!(%partition, replica = %id, %error, "failed to persist the replica's tombstone; will retry");
        return false;
    }
    match core.raft().remove(partition, id).await {
        Ok(()) => {
            tracing::info!(%partition, replica = %id, "removed a replica that is no longer a member of its group");
            core.leaders().evict(partition);
            core.hashes().evict(partition);
            core.hooks().for_each(|hooks| hooks.replica_reset(partition));
            core.map_stale().notify_one();
            true
        }
        Err(error) => {
            tracing::warn!(%partition, replica = %id, %error, "failed to remove the replica; will retry");
            false
        }
    }
}

/// A leader whose membership excludes the replica in question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ExcludingLeader {
    node: NodeId,
    replica: ReplicaId,
    term: u64,
}

/// Returns the most recent leader in `reports`, if its membership excludes the replica.
fn dropped_by(
    reports: &BTreeMap<NodeId, NodeReport>,
    partition: PartitionId,
    id: ReplicaId,
) -> Option<ExcludingLeader> {
    let reported = reports
        .iter()
        .flat_map(|(node, report)| report.replicas.iter().map(|replica| (*node, replica)));
    let leaders = reported.filter(|(_, it)| it.partition == partition.0 && it.leads && it.replica != id.0);
    // If a term has two leaders, the one with the lower replica id cannot commit.
    let (node, leader) = leaders.max_by_key(|(_, report)| (report.term, report.replica))?;
    let known = !leader.members.is_empty();
    let dropped = known && leader.members.iter().all(|member| member.replica != id.0);
    dropped.then_some(ExcludingLeader {
        node,
        replica: ReplicaId(leader.replica),
        term: leader.term,
    })
}

/// Confirms through ReadIndex that `leader` still has a quorum.
///
/// This is needed when the local replica has seen a higher term than that leader. Either a newer leader
/// exists and may have added the replica, or the replica raised its own term by campaigning in vain after it
/// was dropped.
async fn confirm_leadership(core: &Core, partition: PartitionId, leader: ExcludingLeader) -> bool {
    let empty = Bytes::new();
    let pending = core.raft().request(
        leader.node,
        Kind::ReadIndex,
        partition,
        empty.clone(),
        empty,
        CONFIRM_TIMEOUT,
    );
    let response = pending
        .await
        .ok()
        .and_then(|body| peer::ReadIndex::decode(body).ok());
    response.is_some_and(|point| (point.term, point.leader) == (leader.term, leader.replica.0))
}

/// Returns the newest replica on disk for each partition. These are opened at startup, before the map is
/// consulted.
pub(crate) fn newest_on_disk(listed: Vec<(PartitionId, ReplicaId)>) -> BTreeMap<PartitionId, ReplicaId> {
    let mut newest = BTreeMap::new();
    for (partition, replica) in listed {
        let known = newest.entry(partition).or_insert(replica);
        *known = replica.max(*known);
    }
    newest
}

#[cfg(test)]
mod tests;
