//! Queries the last log ids of another node's replicas, before a quick election or a leadership transfer, and after
//! a cold start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::peer::{self, Kind, Lane, LastLog, LastLogs};
use tonic::Status;
use types::{NodeId, PartitionId, ReplicaId};

use super::Registry;
use crate::RequestError;
use crate::convert;
use crate::peer::{Peers, frame};
use crate::types::LogId;

/// A last log id as (term, leader, index), which sorts in Raft's order. All zero for an empty log.
pub(crate) type LastLogId = (u64, u64, u64);

/// The end of a replica's log, and how far it can be trusted. See `LastLog` in `peer.proto`.
#[derive(Debug, Clone, Copy)]
pub struct LogEnd {
    pub(crate) last: LastLogId,
    pub(crate) is_cold: bool,
    pub(crate) is_leader: bool,
}

/// What nodes have said about their replicas.
#[derive(Debug, Default)]
pub(crate) struct LogEnds {
    pub(crate) running: BTreeMap<ReplicaId, LogEnd>,
    /// The replicas that will never run again.
    pub(crate) discarded: BTreeSet<ReplicaId>,
}

pub(crate) fn comparable(id: Option<LogId>) -> LastLogId {
    id.map_or((0, 0, 0), |id| {
        (id.leader_id.term, id.leader_id.node_id, id.index)
    })
}

/// Asks `node` for the last log id of each replica. Replicas that are not open there are omitted.
pub(crate) async fn query(
    peers: &Arc<Peers>,
    node: NodeId,
    replicas: &[(PartitionId, ReplicaId)],
    limit: Duration,
) -> Result<BTreeMap<ReplicaId, LastLogId>, RequestError> {
    let ends = query_ends(peers, node, replicas, limit).await?;
    Ok(ends
        .running
        .into_iter()
        .map(|(replica, end)| (replica, end.last))
        .collect())
}

/// Like [`query`], with what each replica says about itself.
pub(crate) async fn query_ends(
    peers: &Arc<Peers>,
    node: NodeId,
    replicas: &[(PartitionId, ReplicaId)],
    limit: Duration,
) -> Result<LogEnds, RequestError> {
    let groups = replicas.iter().map(|(partition, replica)| LastLog {
        partition: partition.0,
        replica: replica.0,
        ..LastLog::default()
    });
    let request = convert::encode(&LastLogs {
        groups: groups.collect(),
        discarded: Vec::new(),
    });
    let frame = frame(
        Kind::LastLog,
        PartitionId::META,
        ReplicaId(0),
        ReplicaId(0),
        request,
    );
    let response = peers.call(node, Lane::Control, frame, limit).await?;
    let response: LastLogs = convert::decode("last logs", response)
        .map_err(|error| RequestError::Unknown(format!("invalid response from node {node}: {error}")))?;
    Ok(LogEnds {
        running: response.groups.into_iter().map(last).collect(),
        discarded: response.discarded.into_iter().map(ReplicaId).collect(),
    })
}

fn last(group: LastLog) -> (ReplicaId, LogEnd) {
    let last = group.last_log_id.unwrap_or_default();
    let end = LogEnd {
        last: (last.term, last.replica, last.index),
        is_cold: group.is_cold,
        is_leader: group.is_leader,
    };
    (ReplicaId(group.replica), end)
}

/// Responds with the last log id of each requested replica that is running on this node.
pub(super) fn handle_query(registry: &dyn Registry, body: Bytes) -> Result<Bytes, Status> {
    let mut logs: peer::LastLogs = convert::decode("last logs", body)?;
    let requested = logs.groups.iter().map(|group| group.replica);
    logs.discarded = requested
        .filter(|replica| registry.is_discarded(ReplicaId(*replica)))
        .collect();
    logs.groups.retain_mut(|group| {
        let partition = PartitionId(group.partition);
        let replica = ReplicaId(group.replica);
        let Some(end) = registry.log_end(partition, replica) else {
            return false;
        };
        let (term, replica, index) = end.last;
        group.last_log_id = Some(peer::LogId { term, replica, index });
        group.is_cold = end.is_cold;
        group.is_leader = end.is_leader;
        true
    });
    Ok(convert::encode(&logs))
}
