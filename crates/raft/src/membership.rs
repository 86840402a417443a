//! Leadership transfers and membership changes, each with a timeout. A change that timed out may still take
//! effect, so the caller should check the replica's status before retrying.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, Precondition, RaftMetrics};
use tokio::time::{Instant, sleep, timeout};
use types::limits::TRANSFER_LAG_ENTRIES;
use types::{NodeId, ReplicaId};

use crate::error::MembershipError;
use crate::network::last_logs;
use crate::propose::{self, leader_node};
use crate::quiescence;
use crate::replica::{Group, leader_of};
use crate::types::{ReplicaNode, TypeConfig};

type ChangeResult =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// Interval at which the transfer target's lag is polled.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long to wait for the target to catch up fully once proposals are paused.
const FINAL_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a successful probe of the target stays valid.
const TARGET_PROBE_TTL: Duration = Duration::from_millis(100);

/// Timeout of the second probe of the target, which is sent while proposals are paused.
const TARGET_REPROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Transfers leadership to `to` and waits for the new leader. Proposals are paused during the transfer,
/// because an in-flight entry would have an unknown outcome. They then fail as "not the leader" and can be
/// retried.
pub(crate) async fn transfer_leader(group: &Group, to: ReplicaId) -> Result<(), MembershipError> {
    if to == group.replica {
        return Ok(());
    }
    let limit = group.timing.change_timeout();
    let guard = timeout(limit, group.change_lock.lock()).await;
    let _guard = guard.map_err(|_| MembershipError::InProgress)?;
    quiescence::wake(group).await;
    // A transfer to an absent target leaves the group without a working leader until the next election, so
    // check the target first. Membership is now fixed. The target must also receive all committed entries
    // before proposals are paused, so that clients do not wait for that.
    let committed = group.status().committed;
    wait_for_target(group, to).await?;
    wait_matched(group, to, committed).await?;
    let probed_at = Instant::now();
    let paused = timeout(group.timing.election_max(), propose::pause(group)).await;
    let _paused =
        paused.map_err(|_| MembershipError::Unknown("earlier proposals are still in flight".into()))?;
    // Proceed even on a timeout: Raft never elects a candidate whose log is behind a majority's.
    let _ = timeout(FINAL_CATCH_UP_TIMEOUT, wait_caught_up(group, to)).await;
    if probed_at.elapsed() < TARGET_PROBE_TTL {
        eligible_target(group, to)?;
    } else {
        check_target(group, to, TARGET_REPROBE_TIMEOUT).await?;
    }
    // The checks may have taken long enough for the group to become quiescent again.
    quiescence::wake(group).await;
    let old_leader = group.own_leader_id().ok_or_else(|| not_leader(group))?;
    group
        .raft
        .trigger()
        .transfer_leader(to.0)
        .await
        .map_err(|_| MembershipError::Stopped)?;
    let mut server = group.server.clone();
    let moved = async {
        loop {
            let (leader, vote) = {
                let server = server.borrow_watched();
                (leader_of(&server), server.vote.leader_id)
            };
            if let Some(outcome) = transfer_outcome(leader.filter(|_| vote != old_leader), to) {
                return outcome;
            }
            server.changed().await.map_err(|_| MembershipError::Stopped)?;
        }
    };
    timeout(limit, moved).await.map_err(|_| {
        MembershipError::Unknown(format!(
            "replica {to} did not become leader within {} ms",
            limit.as_millis()
        ))
    })?
}

/// The result of a transfer, given the next observed leader. If leaders change in quick succession, only the
/// last one may be observed, and it need not be `to`.
fn transfer_outcome(next: Option<(ReplicaId, NodeId)>, to: ReplicaId) -> Option<Result<(), MembershipError>> {
    let (leader, node) = next?;
    Some(if leader == to {
        Ok(())
    } else {
        Err(MembershipError::OtherLeaderElected { leader: node })
    })
}

fn not_leader(group: &Group) -> MembershipError {
    MembershipError::NotLeader {
        leader: group.leader().map(|(_, node)| node),
    }
}

/// Waits until `to` has the whole log or this replica is no longer the leader.
async fn wait_caught_up(group: &Group, to: ReplicaId) {
    let mut metrics = group.metrics.clone();
    let behind = |metrics: &RaftMetrics<TypeConfig>| {
        let matched = metrics
            .replication
            .as_ref()
            .map(|all| all.get(&to.0).copied().flatten());
        matched.is_some_and(|matched| matched.map(|id| id.index) < metrics.last_log_index)
    };
    loop {
        let caught_up = !behind(&metrics.borrow_watched());
        if caught_up || metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Retries while the target lags. A new leader needs up to a heartbeat to learn its followers' match indexes,
/// and until then they all appear to lag.
async fn wait_for_target(group: &Group, to: ReplicaId) -> Result<(), MembershipError> {
    let limit = Duration::from_millis(3 * group.timing.heartbeat_ms);
    let end = Instant::now() + limit;
    loop {
        match check_target(group, to, limit).await {
            Err(MembershipError::Lagging { .. }) if Instant::now() < end => sleep(LAG_POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// Waits until `to` has matched `index`. A briefly disconnected target lags only a little, but receives
/// nothing until the replication backoff expires.
async fn wait_matched(group: &Group, to: ReplicaId, index: u64) -> Result<(), MembershipError> {
    let end = Instant::now() + Duration::from_millis(3 * group.timing.heartbeat_ms);
    loop {
        eligible_target(group, to)?;
        let matched = group.status().matched.get(&to).copied().unwrap_or(0);
        match index.saturating_sub(matched) {
            0 => return Ok(()),
            lag if Instant::now() >= end => return Err(MembershipError::Lagging { replica: to, lag }),
            _ => sleep(LAG_POLL_INTERVAL).await,
        }
    }
}

/// Asks the target's node whether the replica is open. The match index only shows that the target was caught
/// up at last contact, not that it is still there to take over.
async fn check_target(group: &Group, to: ReplicaId, limit: Duration) -> Result<(), MembershipError> {
    let node = eligible_target(group, to)?;
    let unreachable = |reason| MembershipError::Unreachable {
        replica: to,
        node,
        reason,
    };
    let peers = group.peers.upgrade().ok_or(MembershipError::Stopped)?;
    let query = [(group.partition, to)];
    let open = last_logs::query(&peers, node, &query, limit)
        .await
        .map_err(|error| unreachable(error.to_string()))?;
    if open.contains_key(&to) {
        Ok(())
    } else {
        Err(unreachable("the replica is not open on that node".into()))
    }
}

/// Checks that `to` is a voter whose lag is small enough for a transfer, and returns its node.
fn eligible_target(group: &Group, to: ReplicaId) -> Result<NodeId, MembershipError> {
    let status = group.status();
    if !status.is_leader {
        return Err(MembershipError::NotLeader {
            leader: status.leader.map(|(_, node)| node),
        });
    }
    let Some((_, node)) = status.voters.iter().find(|(replica, _)| *replica == to) else {
        return Err(MembershipError::Invalid(format!(
            "replica {to} is not a voter of partition {}",
            group.partition
        )));
    };
    let matched = status.matched.get(&to).copied().unwrap_or(0);
    let lag = status.last_log.saturating_sub(matched);
    if lag > TRANSFER_LAG_ENTRIES {
        return Err(MembershipError::Lagging { replica: to, lag });
    }
    Ok(*node)
}

/// Adds a learner without waiting for it to catch up.
pub(crate) async fn add_learner(
    group: &Group,
    replica: ReplicaId,
    node: NodeId,
) -> Result<(), MembershipError> {
    if let Some(current) = group.node_of(replica) {
        if current == node {
            return Ok(());
        }
        let text = format!("replica {replica} is on node {current} and cannot move to node {node}");
        return Err(MembershipError::Invalid(text));
    }
    let members = BTreeMap::from([(replica.0, ReplicaNode { node: node.0 })]);
    change(
        group,
        group
            .raft
            .change_membership(ChangeMembers::AddNodes(members), true),
    )
    .await
}

/// Replaces the voter set. All new voters must be members. Former voters remain as learners.
pub(crate) async fn set_voters(group: &Group, voters: BTreeSet<ReplicaId>) -> Result<(), MembershipError> {
    if voters.is_empty() {
        return Err(MembershipError::Invalid("the voter set must not be empty".into()));
    }
    let voters = voters.into_iter().map(|replica| replica.0).collect();
    change(group, replace_voters(group, voters)).await
}

/// Ends an unfinished joint configuration first, unless `voters` is one of its sets. openraft would otherwise append an
/// entry with three voter sets, which earlier releases cannot read.
async fn replace_voters(group: &Group, voters: BTreeSet<u64>) -> ChangeResult {
    let replace = |voters, last_membership_log_id| {
        let is_unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id,
        };
        let voters = ChangeMembers::ReplaceAllVoters(voters);
        group.raft.change_membership_if(voters, true, [is_unchanged])
    };
    let current = group.server.borrow_watched().membership_config.clone();
    let mut log_id = *current.log_id();
    let sets = current.get_joint_config();
    if sets.len() > 1 && !sets.contains(&voters) {
        // The leader stays a voter, so that it can go on.
        let own = sets.iter().rfind(|set| set.contains(&group.replica.0));
        let set = own.or(sets.last()).cloned().unwrap_or_default();
        log_id = Some(replace(set, log_id).await?.log_id);
    }
    replace(voters, log_id).await
}

/// Removes a learner. Succeeds if the replica is not a member.
pub(crate) async fn remove_learner(group: &Group, replica: ReplicaId) -> Result<(), MembershipError> {
    if group.own_leader_id().is_some() && group.node_of(replica).is_none() {
        return Ok(());
    }
    let removed = BTreeSet::from([replica.0]);
    change(
        group,
        group
            .raft
            .change_membership(ChangeMembers::RemoveNodes(removed), true),
    )
    .await
}

async fn change(group: &Group, changed: impl Future<Output = ChangeResult>) -> Result<(), MembershipError> {
    if group.own_leader_id().is_none() {
        return Err(not_leader(group));
    }
    let limit = group.timing.change_timeout();
    let changed = async {
        let _guard = group.change_lock.lock().await;
        quiescence::wake(group).await;
        changed.await
    };
    match timeout(limit, changed).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(RaftError::Fatal(_))) => Err(MembershipError::Stopped),
        Ok(Err(RaftError::APIError(error))) => Err(membership_error(error)),
        Err(_) => Err(MembershipError::Unknown(format!(
            "membership change not committed within {} ms",
            limit.as_millis()
        ))),
    }
}

fn membership_error(error: ClientWriteError<TypeConfig>) -> MembershipError {
    match error {
        ClientWriteError::ForwardToLeader(to) => MembershipError::NotLeader {
            leader: leader_node(&to),
        },
        ClientWriteError::LogEntryDiscarded(_) => {
            MembershipError::Unknown("leadership moved while the change was pending".into())
        }
        // Another change is in progress, or the leader has not yet committed an entry of its own term.
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
        | ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_))
        | ClientWriteError::PreconditionFailed(_) => MembershipError::InProgress,
        other => MembershipError::Invalid(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_completes_on_any_new_leader() {
        let to = ReplicaId(2);
        let other = ReplicaId(3);
        assert!(transfer_outcome(None, to).is_none());
        assert!(matches!(
            transfer_outcome(Some((to, NodeId(5))), to),
            Some(Ok(()))
        ));
        let passed_on = transfer_outcome(Some((other, NodeId(6))), to);
        assert!(matches!(
            passed_on,
            Some(Err(MembershipError::OtherLeaderElected { leader: NodeId(6) }))
        ));
    }
}
