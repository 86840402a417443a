//! The client and server sides of joining a cluster. The meta partition's state machine decides whether a
//! node is admitted. Joining is idempotent for one incarnation, so members also use it to discover peers and
//! to replace a lost meta replica.

use std::sync::Arc;
use std::time::Duration;

use env::{Connector, Net};
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::meta::{AddReplica, Change, Node, NodeState, Presence, RemoveReplica, SetPresence};
use proto::peer::peer_client::PeerClient;
use proto::peer::{JoinReply, JoinRequest, PeerAddress};
use tonic::{Code, Status};
use types::stored_text::reword;
use types::{NodeId, PartitionId, ReplicaId};

use crate::core::Core;
use crate::error::ServerError;
use crate::key_space::meta_command;

/// Format version of join messages.
pub const FORMAT: u32 = 1;
/// Timeout of a join request to one address.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after all addresses have been tried without success.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The reason that a node cannot join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster rejected the node permanently.
    #[error("the cluster rejected this node's join request: {0}")]
    Refused(String),
    /// The responding node belongs to another cluster.
    #[error("{address} belongs to cluster {found}, not {expected}")]
    OtherCluster {
        /// The responding node's address.
        address: String,
        /// The id of its cluster.
        found: types::ClusterId,
        /// The expected cluster id.
        expected: types::ClusterId,
    },
}

/// Serves a join request by proposing the node's admission to the meta partition.
pub async fn admit(core: &Core, request: JoinRequest) -> Result<JoinReply, Status> {
    if request.format != FORMAT {
        return Err(Status::failed_precondition(format!(
            "join format {} is not supported (expected {FORMAT}); use the same version of holdfast",
            request.format
        )));
    }
    if request.cluster_id != 0 && request.cluster_id != core.cluster_id().0 {
        return Err(Status::failed_precondition(format!(
            "cluster id mismatch: this is cluster {}",
            core.cluster_id()
        )));
    }
    if let Some(text) = core.refusal() {
        return Err(Status::unavailable(text));
    }
    if core.map().cluster.is_none() {
        return Err(Status::unavailable(
            "the cluster is not bootstrapped yet, or this node has not received its map",
        ));
    }
    // The first node of a restored cluster has no address in the map until it has reported its start. A
    // joining node could not reach it before then.
    let unknown = |node: &Node| node.id == core.node_id().0 && node.peer_address.is_empty();
    if core.map().nodes.iter().any(unknown) {
        return Err(Status::unavailable(
            "this node has not yet registered its peer address",
        ));
    }
    // The admission below needs a leader, and after a restart the election may be waiting for these replicas.
    core.raft().record_lost_by_peer(&lost_replicas(core, &request));
    let predecessors = predecessors(core, &request)?;
    let node = Node {
        id: request.node_id,
        incarnation: request.incarnation,
        peer_address: request.peer_address,
        client_address: request.client_address,
        http_address: request.http_address,
        name: request.name,
        version: request.version,
        state: NodeState::Active as i32,
        boots: 0,
        zone: request.zone,
        presence: Presence::Present as i32,
    };
    let command = meta_command(Change::AdmitNode(node));
    let proposed = core
        .propose(PartitionId::META, command)
        .await
        .map_err(|error| to_status(&error))?;
    let Some(CommandResult::Allocated(allocated)) = proposed.reply.result else {
        return Err(Status::internal("the meta partition did not allocate a node id"));
    };
    core.refresh_map().map_err(|error| to_status(&error))?;
    let node = NodeId(allocated.id);
    if request.meta_lost {
        let lost = request.meta_replica_lost;
        replace_meta(core, node, lost)
            .await
            .map_err(|error| to_retryable_status(&error))?;
    }
    for node in predecessors {
        let presence = Presence::Lost as i32;
        let lost = meta_command(Change::SetPresence(SetPresence { node, presence }));
        core.propose(PartitionId::META, lost)
            .await
            .map_err(|error| to_retryable_status(&error))?;
    }
    build_reply(core, node)
}

/// The replicas that a member reports as lost.
fn lost_replicas(core: &Core, request: &JoinRequest) -> Vec<ReplicaId> {
    let map = core.map();
    let sender = map.node(request.node_id);
    if sender.is_none_or(|sender| sender.incarnation != request.incarnation) {
        return Vec::new();
    }
    let partitions = map.partitions.iter();
    partitions
        .filter(|partition| request.log_lost || (request.meta_lost && partition.id == PartitionId::META.0))
        .flat_map(|partition| &partition.replicas)
        .filter(|replica| replica.node == request.node_id)
        .map(|replica| ReplicaId(replica.id))
        .collect()
}

/// The dead nodes that a new node takes the place of: the one that it names, and any at its address.
fn predecessors(core: &Core, request: &JoinRequest) -> Result<Vec<u64>, Status> {
    let map = core.map();
    let is_own = |node: &Node| node.incarnation == request.incarnation;
    if map.nodes.iter().any(|node| is_own(node) && node.boots > 0) {
        return Ok(Vec::new());
    }
    let named = &request.replaces;
    let is_named = |node: &&Node| !named.is_empty() && (node.name == *named || node.id.to_string() == *named);
    let is_reachable = |node: &&Node| {
        let id = NodeId(node.id);
        id == core.node_id() || (core.raft().is_connected(id) && !core.raft().is_silent(id))
    };
    let others = map.members().filter(|node| !is_own(node));
    let refuse = |why: &str| {
        Err(Status::failed_precondition(format!(
            "cannot replace node {named}: {why}"
        )))
    };
    if !named.is_empty() && !map.nodes.iter().any(|node| is_named(&node)) {
        return refuse("there is none; see `holdfast node`");
    }
    let mut candidates = others.clone().filter(is_named).peekable();
    if candidates.peek().is_some() && candidates.all(|node| is_reachable(&node)) {
        return refuse("it is running; join without --replaces, and then drain it");
    }
    let replaced = others.filter(|node| is_named(node) || node.peer_address == request.peer_address);
    Ok(replaced
        .filter(|node| !is_reachable(node))
        .map(|node| node.id)
        .collect())
}

/// Replaces a node's lost meta replica with a learner under a new id. If the map already assigns the node a
/// replica other than `lost`, that one is kept. `lost` is 0 if the node does not know the lost replica's id.
async fn replace_meta(core: &Core, node: NodeId, lost: u64) -> Result<(), ServerError> {
    let meta = |core: &Core| {
        let map = core.map();
        let found = map
            .partitions
            .iter()
            .find(|partition| partition.id == PartitionId::META.0)
            .cloned();
        found.ok_or(ServerError::UnknownPartition {
            partition: PartitionId::META,
        })
    };
    let partition = meta(core)?;
    let assigned = partition.replicas.iter().find(|replica| replica.node == node.0);
    if let Some(lost) = assigned.filter(|assigned| lost == 0 || assigned.id == lost) {
        tracing::warn!(%node, replica = lost.id, "replacing a lost replica of the meta partition");
        let remove = RemoveReplica {
            partition: 0,
            generation: partition.generation,
            replica: lost.id,
        };
        core.propose(PartitionId::META, meta_command(Change::RemoveReplica(remove)))
            .await?;
        core.refresh_map()?;
    }
    let partition = meta(core)?;
    if !partition.replicas.iter().any(|replica| replica.node == node.0) {
        let add = AddReplica {
            partition: 0,
            generation: partition.generation,
            node: node.0,
            voter: false,
        };
        core.propose(PartitionId::META, meta_command(Change::AddReplica(add)))
            .await?;
        core.refresh_map()?;
    }
    Ok(())
}

fn build_reply(core: &Core, node: NodeId) -> Result<JoinReply, Status> {
    let map = core.map();
    let meta = map
        .partitions
        .iter()
        .find(|partition| partition.id == PartitionId::META.0);
    let replica = meta.and_then(|partition| partition.replicas.iter().find(|replica| replica.node == node.0));
    let Some(replica) = replica else {
        return Err(Status::unavailable(format!(
            "node {node} has no replica of the meta partition yet"
        )));
    };
    let peers = map
        .nodes
        .iter()
        .filter(|peer| peer.state != NodeState::Removed as i32 && peer.id != node.0)
        .map(|peer| PeerAddress {
            node: peer.id,
            address: peer.peer_address.clone(),
        })
        .collect();
    Ok(JoinReply {
        cluster_id: core.cluster_id().0,
        node_id: node.0,
        peers,
        meta_replica: replica.id,
    })
}

/// Like [`to_status`], but reports a conflict with a concurrent map change as retryable.
fn to_retryable_status(error: &ServerError) -> Status {
    match error {
        ServerError::Refused(refusal)
            if matches!(refusal.kind(), RefusalKind::Stale | RefusalKind::AlreadyExists) =>
        {
            Status::unavailable(reword(&refusal.text).into_owned())
        }
        other => to_status(other),
    }
}

fn to_status(error: &ServerError) -> Status {
    match error {
        ServerError::Refused(refusal) if refusal.kind() == RefusalKind::AlreadyExists => {
            Status::already_exists(reword(&refusal.text).into_owned())
        }
        ServerError::Refused(refusal) => Status::failed_precondition(reword(&refusal.text).into_owned()),
        other => Status::unavailable(other.to_string()),
    }
}

/// Tries the addresses in turn, repeatedly, until one admits this node or rejects it permanently.
pub async fn request_join(
    net: &Arc<dyn Net>,
    addresses: &[String],
    request: &JoinRequest,
) -> Result<JoinReply, JoinError> {
    loop {
        for address in addresses {
            match request_join_at(net, address, request.clone()).await {
                Ok(reply) if request.cluster_id != 0 && reply.cluster_id != request.cluster_id => {
                    return Err(JoinError::OtherCluster {
                        address: address.clone(),
                        found: types::ClusterId(reply.cluster_id),
                        expected: types::ClusterId(request.cluster_id),
                    });
                }
                Ok(reply) => return Ok(reply),
                Err(refused) if matches!(refused.code(), Code::FailedPrecondition | Code::AlreadyExists) => {
                    return Err(JoinError::Refused(format!("{address}: {}", refused.message())));
                }
                Err(error) => {
                    let error = holdfast_tls::rejection(&error).unwrap_or_else(|| error.message().to_owned());
                    tracing::info!(address, error, "join attempt failed; retrying")
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn request_join_at(
    net: &Arc<dyn Net>,
    address: &str,
    request: JoinRequest,
) -> Result<JoinReply, Status> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Status::invalid_argument(error.to_string()))?
        .timeout(REQUEST_TIMEOUT);
    let channel = endpoint
        .connect_with_connector(Connector::new(net.clone(), CONNECT_TIMEOUT))
        .await
        .map_err(|error| {
            let cause = holdfast_tls::rejection(&error).unwrap_or_else(|| error.to_string());
            Status::unavailable(format!("cannot connect: {cause}"))
        })?;
    Ok(PeerClient::new(channel).join(request).await?.into_inner())
}
