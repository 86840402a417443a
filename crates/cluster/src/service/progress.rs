//! Streaming RPCs for long-running changes: moving a replica and draining a node.
//!
//! Each RPC proposes one command, and the reconcilers do the rest. This module only polls and reports their
//! progress, so the change continues if the client disconnects or this node crashes. The commands are
//! idempotent, so repeating the request reattaches to the change in progress.

use std::time::Duration;

use machine::outcome::{Refusal, RefusalKind};
use machine::record::meta::{Change, MoveReplica, NodeState, Partition, SetNodeState};
use node::MetaWriter;
use node::ServerError;
use node::meta::allocated;
use node::rpc::RpcStream;
use planner::ObservedPartition;
use proto::v1;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::{NodeId, PartitionId, ReplicaId};

use super::change::ANY_GENERATION;
use crate::observed;

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The RPC times out after this long without progress. The move or drain itself continues.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// After this long without progress, a drain reports which nodes it is waiting for.
const REPORT_BLOCKERS_AFTER: Duration = Duration::from_secs(2);

type ProgressSender = mpsc::Sender<Result<v1::Progress, Status>>;

async fn send_progress(out: &ProgressSender, done: u32, total: u32, text: String) -> Result<(), ServerError> {
    let progress = v1::Progress { done, total, text };
    out.send(Ok(progress))
        .await
        .map_err(|_| ServerError::Unavailable {
            text: "the client closed the progress stream".into(),
        })
}

/// Spawns `work` and returns the progress that it sends. The command has already been applied, so errors are
/// marked as following a write.
fn stream<F>(work: impl FnOnce(ProgressSender) -> F) -> RpcStream<v1::Progress>
where
    F: Future<Output = Result<(), ServerError>> + Send + 'static,
{
    let (out, receiver) = mpsc::channel(8);
    let task = work(out.clone());
    tokio::spawn(async move {
        if let Err(error) = task.await {
            let _ = out.send(Err(Status::from(error.after_write()))).await;
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// The observed stage of a replica move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MoveStage {
    /// The cluster map lists the new replica.
    Assigned,
    /// The new replica has its desired role in the Raft group and has caught up.
    Joined,
    /// The cluster map no longer lists a replica on the source node.
    Replaced,
    /// The Raft group has no members other than those in the cluster map.
    Complete,
}

/// Returns the stage of the move from node `from` to replica `new`, or `None` if the move was cancelled: the
/// new replica was removed before the old one.
fn stage(partition: &Partition, group: Option<&ObservedPartition>, from: u64, new: u64) -> Option<MoveStage> {
    let desired = |id: &ReplicaId| partition.replicas.iter().any(|replica| replica.id == id.0);
    if !partition.replicas.iter().any(|replica| replica.node == from) {
        let left = group.is_some_and(|group| group.voters.iter().chain(&group.learners).all(desired));
        return Some(if left {
            MoveStage::Complete
        } else {
            MoveStage::Replaced
        });
    }
    let replacement = partition.replicas.iter().find(|replica| replica.id == new)?;
    let joined = group.is_some_and(|group| {
        let members = if replacement.voter {
            &group.voters
        } else {
            &group.learners
        };
        members.contains(&ReplicaId(new)) && group.caught_up.contains(&ReplicaId(new))
    });
    Some(if joined {
        MoveStage::Joined
    } else {
        MoveStage::Assigned
    })
}

/// Implements `Cluster.MoveReplica`.
pub(super) async fn move_replica(
    meta: MetaWriter,
    request: v1::MoveReplicaRequest,
) -> Result<RpcStream<v1::Progress>, ServerError> {
    let change = Change::MoveReplica(MoveReplica {
        partition: request.partition,
        generation: ANY_GENERATION,
        from: request.from_node,
        to: request.to_node,
    });
    let new = allocated(meta.change(change, request.session).await?)?.id;
    Ok(stream(|out| async move {
        watch_move(&meta, &request, new, &out).await
    }))
}

async fn watch_move(
    meta: &MetaWriter,
    request: &v1::MoveReplicaRequest,
    new: u64,
    out: &ProgressSender,
) -> Result<(), ServerError> {
    let id = PartitionId(request.partition);
    let from = request.from_node;
    let to = request.to_node;
    let mut reported = None;
    let mut last_progress = Instant::now();
    loop {
        meta.core.refresh_map()?;
        let observed_state = observed(&meta.core.collect_reports(&[id.0], false).await);
        let map = meta.core.map();
        let partition = map.partitions.iter().find(|partition| partition.id == id.0);
        let partition = partition.ok_or(ServerError::UnknownPartition { partition: id })?;
        let Some(current) = stage(partition, observed_state.partitions.get(&id), from, new) else {
            return Err(ServerError::Refused(Refusal {
                kind: RefusalKind::Stale as i32,
                text: format!("the move was cancelled: replica {new} on node {to} was removed from the map"),
                detail: 0,
            }));
        };
        if reported < Some(current) {
            reported = Some(current);
            last_progress = Instant::now();
            let text = match current {
                MoveStage::Assigned => format!("replica {new} is assigned to node {to}"),
                MoveStage::Joined => format!("replica {new} has caught up"),
                MoveStage::Replaced => format!("removing the replica on node {from}"),
                MoveStage::Complete => format!("node {from} has left the Raft group"),
            };
            send_progress(out, current as u32 + 1, MoveStage::Complete as u32 + 1, text).await?;
        }
        if current == MoveStage::Complete {
            return Ok(());
        }
        if last_progress.elapsed() > STALL_TIMEOUT {
            return Err(ServerError::Timeout {
                text: format!(
                    "the move of partition {id} is making no progress; it continues in the background"
                ),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Implements `Cluster.DrainNode`.
pub(super) async fn drain(
    meta: MetaWriter,
    request: v1::NodeRequest,
) -> Result<RpcStream<v1::Progress>, ServerError> {
    meta.core.read_map().await?;
    let map = meta.core.map();
    let others = map
        .nodes
        .iter()
        .filter(|node| node.id != request.node && node.state == NodeState::Active as i32);
    if others.count() == 0 {
        return Err(ServerError::Invalid {
            text: format!(
                "cannot drain node {}: no other active node can take its replicas",
                request.node
            ),
        });
    }
    let state = NodeState::Draining as i32;
    meta.change(
        Change::SetNodeState(SetNodeState {
            node: request.node,
            state,
        }),
        request.session,
    )
    .await?;
    Ok(stream(|out| async move {
        watch_drain(&meta, NodeId(request.node), &out).await
    }))
}

/// The work that remains in a drain.
#[derive(Default, PartialEq, Eq)]
struct DrainStatus {
    /// Partitions that still have a desired replica, an open replica or their leader on the node.
    left: u32,
    /// Partitions that the node leads.
    leaders: u32,
    /// Active nodes that are unavailable, with the reason. A replica is not removed while its group needs it
    /// because a replica on one of these nodes is unavailable.
    unavailable: Vec<(u64, &'static str)>,
}

impl std::fmt::Display for DrainStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let left = self.left;
        let leaders = self.leaders;
        write!(f, "{left} replicas left to move, including {leaders} leaders")?;
        for (node, reason) in &self.unavailable {
            write!(
                f,
                "; node {node} {reason}: moves that need it wait until it recovers or is also drained"
            )?;
        }
        Ok(())
    }
}

async fn watch_drain(meta: &MetaWriter, node: NodeId, out: &ProgressSender) -> Result<(), ServerError> {
    let total = drain_status(meta, node).await.left;
    let mut last = DrainStatus::default();
    let mut last_progress = Instant::now();
    loop {
        let mut current = drain_status(meta, node).await;
        if last_progress.elapsed() < REPORT_BLOCKERS_AFTER {
            current.unavailable.clear();
        }
        let done = total.saturating_sub(current.left);
        if current.left == 0 {
            return send_progress(out, total, total, format!("node {node} is drained")).await;
        }
        if current.left != last.left {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            return Err(ServerError::Timeout {
                text: format!("the drain is making no progress but continues in the background: {current}"),
            });
        }
        if current != last {
            send_progress(out, done, total, current.to_string()).await?;
            last = current;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Computes the remaining work. The meta partition counts only while the node is its voter or leader, because
/// every node keeps a learner of it.
async fn drain_status(meta: &MetaWriter, node: NodeId) -> DrainStatus {
    let _ = meta.core.refresh_map();
    let map = meta.core.map();
    let reports = meta.core.collect_reports(&[], false).await;
    let observed_state = observed(&reports);
    let mut left = 0;
    for partition in &map.partitions {
        let desired = partition
            .replicas
            .iter()
            .any(|replica| replica.node == node.0 && (replica.voter || partition.id != PartitionId::META.0));
        let held = partition.id != PartitionId::META.0
            && reports
                .get(&node)
                .is_some_and(|r| r.replicas.iter().any(|replica| replica.partition == partition.id));
        let led = observed_state
            .partitions
            .get(&PartitionId(partition.id))
            .and_then(|group| group.leader)
            == Some(node);
        left += u32::from(desired || held || led);
    }
    let leaders = observed_state
        .partitions
        .values()
        .filter(|group| group.leader == Some(node))
        .count();
    let active = map
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Active as i32);
    let absent = active.filter_map(|node| match reports.get(&NodeId(node.id)) {
        None => Some((node.id, "is unreachable")),
        Some(report) => report.starting.then_some((node.id, "is still starting")),
    });
    DrainStatus {
        left,
        leaders: leaders as u32,
        unavailable: absent.collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use machine::record::meta::Replica;

    use super::*;

    /// Checks the stage of a move from node 1 to replica 4. Replica ids equal node ids, and all desired
    /// replicas are voters.
    fn check(desired: &[u64], voters: &[u64], caught_up: &[u64], expected: Option<MoveStage>) {
        let replicas = desired.iter().map(|id| Replica {
            id: *id,
            node: *id,
            voter: true,
            ..Replica::default()
        });
        let partition = Partition {
            id: 1,
            generation: 1,
            replicas: replicas.collect(),
            kept_voters: 0,
        };
        let ids = |ids: &[u64]| ids.iter().map(|id| ReplicaId(*id)).collect::<BTreeSet<_>>();
        let group = ObservedPartition {
            voters: ids(voters),
            caught_up: ids(caught_up),
            ..ObservedPartition::default()
        };
        assert_eq!(stage(&partition, Some(&group), 1, 4), expected);
    }

    #[test]
    fn move_stage_follows_map_and_membership() {
        check(
            &[1, 2, 3, 4],
            &[1, 2, 3],
            &[1, 2, 3, 4],
            Some(MoveStage::Assigned),
        );
        check(
            &[1, 2, 3, 4],
            &[1, 2, 3, 4],
            &[1, 2, 3],
            Some(MoveStage::Assigned),
        );
        check(
            &[1, 2, 3, 4],
            &[1, 2, 3, 4],
            &[1, 2, 3, 4],
            Some(MoveStage::Joined),
        );
        check(&[2, 3, 4], &[1, 2, 3, 4], &[2, 3, 4], Some(MoveStage::Replaced));
        check(&[2, 3, 4], &[2, 3, 4], &[2, 3, 4], Some(MoveStage::Complete));
        check(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], None);
        check(&[2, 3, 5], &[2, 3, 5], &[2, 3, 5], Some(MoveStage::Complete));
    }
}
