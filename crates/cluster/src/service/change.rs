//! Unary RPCs that change the cluster with one command or one leadership transfer. Responses are built from
//! the command's reply, which the session caches, so a retry returns the original response.

use machine::Command;
use machine::command::{Body, SessionOpen};
use machine::outcome::{Refusal, RefusalKind};
use machine::record::Space;
use machine::record::meta::{
    AddReplica, Change, NodeRef, NodeState, Partition, RemoveReplica, SetFrozen, SetNodeState, SetVoter,
};
use node::MetaWriter;
use node::meta::allocated;
use node::{Core, ServerError};
use proto::peer::NodeReport;
use proto::v1;
use types::{NodeId, PartitionId};

use crate::{LeaderMove, balance_once};

/// Disables the generation check. An operator's request names a node or a replica, and stays valid whatever
/// else has changed.
pub(super) const ANY_GENERATION: u64 = 0;

/// Implements `Cluster.OpenSession`.
pub(super) async fn open_session(core: &Core) -> Result<v1::OpenSessionResponse, ServerError> {
    let client_id = core.random_id();
    let command = Command {
        client_id,
        slot: u32::from(Space::PARTITION.slot.0),
        body: Some(Body::SessionOpen(SessionOpen {})),
        ..Command::default()
    };
    core.propose(PartitionId::META, command).await?;
    Ok(v1::OpenSessionResponse {
        client_id,
        ttl_ms: types::limits::SESSION_TTL_MS,
    })
}

/// Implements `Cluster.TransferLeader`. A retry needs no cached result, because the only successful response
/// is that the requested node leads.
pub(super) async fn transfer(
    meta: &MetaWriter,
    request: v1::TransferLeaderRequest,
) -> Result<v1::TransferLeaderResponse, ServerError> {
    let partition = PartitionId(request.partition);
    let node = NodeId(request.node);
    let transfer = meta.core.transfer_leader(partition, node);
    meta.run_once(request.session, transfer).await?;
    Ok(v1::TransferLeaderResponse { leader_node: node.0 })
}

/// Implements `Cluster.Balance`.
pub(super) async fn balance(
    meta: &MetaWriter,
    request: v1::BalanceRequest,
) -> Result<v1::BalanceResponse, ServerError> {
    let core = &meta.core;
    let frozen = core.map().cluster.as_ref().is_some_and(|cluster| cluster.frozen);
    let moves = if request.dry_run || frozen {
        balance_once(core, true).await
    } else {
        let balance = async { Ok::<_, ServerError>(balance_once(core, false).await) };
        meta.run_once(request.session, balance).await?.unwrap_or_default()
    };
    let describe = |LeaderMove {
                        transfer,
                        result: done,
                    }: LeaderMove| v1::Move {
        partition: transfer.partition.0,
        from_node: transfer.from.0,
        to_node: transfer.to.0,
        reason: transfer.reason.to_owned(),
        done: matches!(done, Some(Ok(()))),
        error: match done {
            Some(Err(error)) => error.to_string(),
            Some(Ok(())) | None => String::new(),
        },
    };
    Ok(v1::BalanceResponse {
        moves: moves.into_iter().map(describe).collect(),
        frozen,
    })
}

/// Implements `Cluster.SetFrozen`.
pub(super) async fn set_frozen(
    meta: &MetaWriter,
    request: v1::SetFrozenRequest,
) -> Result<v1::SetFrozenResponse, ServerError> {
    let frozen = SetFrozen {
        frozen: request.frozen,
    };
    let reply = meta.change(Change::SetFrozen(frozen), request.session).await?;
    Ok(v1::SetFrozenResponse {
        map_revision: reply.revision as u64,
    })
}

/// Implements `Cluster.AddReplica`.
pub(super) async fn add_replica(
    meta: &MetaWriter,
    request: v1::AddReplicaRequest,
) -> Result<v1::AddReplicaResponse, ServerError> {
    let add = AddReplica {
        partition: request.partition,
        generation: ANY_GENERATION,
        node: request.node,
        voter: request.voter,
    };
    let added = allocated(meta.change(Change::AddReplica(add), request.session).await?)?;
    Ok(v1::AddReplicaResponse {
        replica: added.id,
        generation: added.generation,
    })
}

async fn change_replica(
    meta: &MetaWriter,
    change: Change,
    session: Option<v1::Session>,
) -> Result<v1::ReplicaResponse, ServerError> {
    let changed = allocated(meta.change(change, session).await?)?;
    Ok(v1::ReplicaResponse {
        generation: changed.generation,
    })
}

/// Implements `Cluster.PromoteReplica`.
pub(super) async fn promote(
    meta: &MetaWriter,
    request: v1::ReplicaRequest,
) -> Result<v1::ReplicaResponse, ServerError> {
    let promote = SetVoter {
        partition: request.partition,
        generation: ANY_GENERATION,
        replica: request.replica,
        voter: true,
    };
    change_replica(meta, Change::SetVoter(promote), request.session).await
}

/// Implements `Cluster.RemoveReplica`.
pub(super) async fn remove_replica(
    meta: &MetaWriter,
    request: v1::ReplicaRequest,
) -> Result<v1::ReplicaResponse, ServerError> {
    let remove = RemoveReplica {
        partition: request.partition,
        generation: ANY_GENERATION,
        replica: request.replica,
    };
    change_replica(meta, Change::RemoveReplica(remove), request.session).await
}

async fn change_node(
    meta: &MetaWriter,
    change: Change,
    session: Option<v1::Session>,
) -> Result<v1::NodeResponse, ServerError> {
    let reply = meta.change(change, session).await?;
    Ok(v1::NodeResponse {
        map_revision: reply.revision as u64,
    })
}

/// Implements `Cluster.UndrainNode`.
pub(super) async fn undrain(
    meta: &MetaWriter,
    request: v1::NodeRequest,
) -> Result<v1::NodeResponse, ServerError> {
    let active = SetNodeState {
        node: request.node,
        state: NodeState::Active as i32,
    };
    change_node(meta, Change::SetNodeState(active), request.session).await
}

/// Returns the error for a valid request that the cluster's current state does not permit.
pub(super) fn failed_precondition(text: String) -> ServerError {
    ServerError::Refused(Refusal {
        kind: RefusalKind::Stale as i32,
        text,
        detail: 0,
    })
}

/// Implements `Cluster.RemoveDestroyedNode`.
pub(super) async fn remove_destroyed_node(
    meta: &MetaWriter,
    request: v1::NodeRequest,
) -> Result<v1::NodeResponse, ServerError> {
    let core = &meta.core;
    core.read_map().await?;
    let node = request.node;
    let reports = core.collect_reports(&[PartitionId::META.0], false).await;
    let is_member = core.map().members().any(|member| member.id == node);
    // It may be cut off only from this node.
    let hears_it = |report: &NodeReport| report.silent_peers.iter().all(|peer| peer.node != node);
    if is_member && reports.values().any(hears_it) {
        let text = format!("node {node} is not destroyed: it is running; drain it first");
        return Err(failed_precondition(text));
    }
    change_node(
        meta,
        Change::RemoveDestroyedNode(NodeRef { node }),
        request.session,
    )
    .await
}

/// Implements `Cluster.RemoveNode`. The node must be drained, so that at most its learner of the meta
/// partition remains. That replica is removed here.
pub(super) async fn remove_node(
    meta: &MetaWriter,
    request: v1::NodeRequest,
) -> Result<v1::NodeResponse, ServerError> {
    let core = &meta.core;
    core.read_map().await?;
    let map = core.map();
    let mut replica_removed = false;
    let node = map.nodes.iter().find(|node| node.id == request.node);
    if node.is_some_and(|node| node.state == NodeState::Active as i32) {
        return Err(failed_precondition(format!(
            "node {} is active: drain it first",
            request.node
        )));
    }
    let of_node = |partition: &Partition| {
        let mut replicas = partition.replicas.iter();
        let replica = replicas.find(|replica| replica.node == request.node)?;
        Some((partition.id, replica.clone()))
    };
    let held: Vec<_> = map.partitions.iter().filter_map(of_node).collect();
    match &held[..] {
        [] => {}
        [(id, replica)] if *id == PartitionId::META.0 && !replica.voter => {
            let remove = RemoveReplica {
                partition: *id,
                generation: ANY_GENERATION,
                replica: replica.id,
            };
            meta.change(Change::RemoveReplica(remove), None).await?;
            replica_removed = true;
        }
        held => {
            let text = format!(
                "node {} still holds {} replicas: drain it first",
                request.node,
                held.len()
            );
            return Err(failed_precondition(text));
        }
    }
    let remove = NodeRef { node: request.node };
    change_node(meta, Change::RemoveNode(remove), request.session)
        .await
        .map_err(|error| {
            if replica_removed {
                error.after_write()
            } else {
                error
            }
        })
}
