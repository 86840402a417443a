//! The membership reconciler, which runs on the leader of each partition.
//!
//! The cluster map lists the desired replicas of a partition, and its Raft membership must converge to them
//! without losing the quorum, even if the leader changes halfway. This module reads the current membership,
//! gets the next safe change from `planner::membership`, applies it, and repeats. A replica move typically
//! adds a learner, waits for it to catch up, changes the voters by joint consensus, and removes the old
//! member. See `docs/design/membership.md`.
//!
//! Invariants:
//!
//! - Each change is derived from the map and the current Raft state, so a new leader can continue at any
//!   point.
//! - A partition has at most one reconcile task on this node, and that task makes one change at a time.
//! - A replica on a disconnected node never counts as caught up.
//! - A partition that waits for a replica does not count against the limit on concurrent changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use node::Core;
use parking_lot::Mutex;
use planner::{GroupMembership, MembershipChange, next_change};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use types::injected_bug::{self, InjectedBug};
use types::limits::TRANSFER_LAG_ENTRIES;
use types::{NodeId, PartitionId, ReplicaId};

/// Maximum number of partitions whose membership this node changes concurrently.
const MAX_CONCURRENT_CHANGES: usize = 24;
/// Initial interval between checks of a replica that is catching up. Also the base delay after a failed
/// change.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Upper bound of that interval, which grows with the time since the last successful change.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without progress, the change proceeds with only the replicas that have caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a partition's reconcile task. The main loop starts another if work remains.
const MAX_RECONCILE_DURATION: Duration = Duration::from_secs(30);
/// How long a leadership transfer target is excluded after an attempt, so that another replica is tried.
const TRANSFER_TARGET_BACKOFF: Duration = Duration::from_secs(1);
/// Interval between scans of the partitions when nothing triggers one.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);

/// Starts a reconcile task for each locally led partition whose membership differs from the map. Never
/// returns.
pub(crate) async fn run(core: Arc<Core>) {
    let reconciling: Arc<Mutex<BTreeSet<PartitionId>>> = Arc::default();
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_CHANGES));
    let mut changed = core.map_changed();
    let mut tasks = futures::stream::FuturesUnordered::new();
    loop {
        changed.mark_unchanged();
        for replica in core.led_here() {
            let partition = replica.partition();
            if needs_change(&core, partition) && reconciling.lock().insert(partition) {
                let core = core.clone();
                let reconciling = reconciling.clone();
                let permits = permits.clone();
                tasks.push(tokio::spawn(async move {
                    reconcile(&core, partition, &permits).await;
                    reconciling.lock().remove(&partition);
                }));
            }
        }
        tokio::select! {
            _ = changed.changed() => {}
            () = core.leadership_changed().notified() => {}
            Some(_) = tasks.next(), if !tasks.is_empty() => {}
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }
}

/// Returns the group's membership as its leader observes it, or `None` if the local replica is not the
/// leader.
fn observe_membership(core: &Core, partition: PartitionId) -> Option<(raft::Replica, GroupMembership)> {
    let replica = core.replica(partition)?;
    let status = replica.status();
    if !status.is_leader {
        return None;
    }
    let nodes: BTreeMap<ReplicaId, NodeId> = status.voters.iter().chain(&status.learners).copied().collect();
    // The match index of a disconnected node can look current although the node cannot acknowledge anything.
    let is_caught_up = |(id, node): &(&ReplicaId, &NodeId)| {
        if injected_bug::is_enabled(InjectedBug::PromotedEarly) {
            return true;
        }
        let matched = status.matched.get(*id).copied().unwrap_or(0);
        let within_lag = matched > 0 && matched + TRANSFER_LAG_ENTRIES >= status.last_log;
        **id == replica.replica_id() || (within_lag && core.raft().is_connected(**node))
    };
    let members = GroupMembership {
        leader: replica.replica_id(),
        voters: status.voters.iter().map(|(id, _)| *id).collect(),
        learners: status.learners.iter().map(|(id, _)| *id).collect(),
        caught_up: nodes.iter().filter(is_caught_up).map(|(id, _)| *id).collect(),
        joint: status.is_joint,
        nodes,
    };
    Some((replica, members))
}

/// Plans the next change, or returns `None` if this node does not lead the partition or the map lacks it.
/// `excluded` holds the targets of recent leadership transfers, which are treated as not caught up.
fn plan_next_change(
    core: &Core,
    partition: PartitionId,
    allow_partial: bool,
    excluded: &BTreeMap<ReplicaId, Instant>,
) -> Option<(raft::Replica, MembershipChange)> {
    let map = core.map();
    let desired = map.partition(partition)?;
    let (replica, mut members) = observe_membership(core, partition)?;
    members.caught_up.retain(|id| !excluded.contains_key(id));
    let change = next_change(desired, &members, allow_partial);
    Some((replica, change))
}

fn needs_change(core: &Core, partition: PartitionId) -> bool {
    plan_next_change(core, partition, false, &BTreeMap::new())
        .is_some_and(|(_, change)| change != MembershipChange::Done)
}

/// Applies changes until the membership matches the map, leadership is lost, or the task's time is up.
async fn reconcile(core: &Core, partition: PartitionId, permits: &Semaphore) {
    let started = Instant::now();
    let mut last_progress = Instant::now();
    let mut excluded = BTreeMap::new();
    while started.elapsed() < MAX_RECONCILE_DURATION {
        let permit = permits.acquire().await;
        let allow_partial = last_progress.elapsed() > CATCH_UP_TIMEOUT;
        excluded.retain(|_, since: &mut Instant| since.elapsed() < TRANSFER_TARGET_BACKOFF);
        let Some((replica, change)) = plan_next_change(core, partition, allow_partial, &excluded) else {
            return;
        };
        tracing::debug!(%partition, ?change, "next membership change");
        if let MembershipChange::TransferLeadership(target) = change {
            excluded.insert(target, Instant::now());
        }
        let result = match change {
            MembershipChange::Done => return,
            MembershipChange::Wait => {
                // Release the permit, or partitions that wait for a dead node would block all others.
                drop(permit);
                let delay = (last_progress.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                tokio::time::sleep(delay).await;
                continue;
            }
            MembershipChange::AddLearner(id, node) => replica.add_learner(id, node).await,
            MembershipChange::SetVoters(voters) => replica.set_voters(voters).await,
            MembershipChange::RemoveLearner(id) => replica.remove_learner(id).await,
            MembershipChange::TransferLeadership(target) => replica.transfer_leader(target).await,
        };
        match result {
            Ok(()) => last_progress = Instant::now(),
            // A leader that is transferring leadership rejects changes but may still report itself as leader.
            // Without a delay, the main loop would restart this task immediately and spin.
            Err(
                raft::MembershipError::NotLeader { .. }
                | raft::MembershipError::OtherLeaderElected { .. }
                | raft::MembershipError::Stopped,
            ) => {
                if injected_bug::is_enabled(InjectedBug::MembershipSpin) {
                    return;
                }
                tokio::time::sleep(MIN_POLL_INTERVAL).await;
                return;
            }
            Err(error) => {
                tracing::debug!(%partition, %error, "membership change failed; retrying");
                tokio::time::sleep(MIN_POLL_INTERVAL * 2).await;
            }
        }
    }
}
