//! Read-only RPCs. They combine the locally applied cluster map with the status reports of all reachable
//! nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use machine::record::meta::{ClusterMap, NodeState, Partition, Presence};
use node::rpc::RpcStream;
use node::{Core, ServerError};
use planner::ObservedCluster;
use proto::peer::{NodeReport, ReplicaReport};
use proto::v1;
use types::{NodeId, PartitionId, Slot};

use crate::compare;
use crate::observe::{observed, without_stale_leaders};

/// Maximum number of partition ids in a `ListPartitions` request: all data partitions and the meta partition.
const MAX_LISTED_PARTITIONS: usize = types::limits::PARTITIONS as usize + 1;

fn state_name(state: i32) -> &'static str {
    match NodeState::try_from(state) {
        Ok(NodeState::Active) => "active",
        Ok(NodeState::Draining) => "draining",
        Ok(NodeState::Removed) => "removed",
        Err(_) => "unknown",
    }
}

fn revision(map: &ClusterMap) -> u64 {
    map.cluster.as_ref().map_or(0, |cluster| cluster.map_revision)
}

/// Collects the nodes' reports, without the claims of leaders that have lost their quorum.
async fn collect_reports(core: &Core, partitions: &[u32], sizes: bool) -> BTreeMap<NodeId, NodeReport> {
    let request = proto::peer::StatusAsk {
        partitions: partitions.to_vec(),
        sizes,
        ..Default::default()
    };
    without_stale_leaders(core.collect_detailed_reports(&request).await)
}

/// Implements `Cluster.ListNodes`.
pub(super) async fn nodes(core: &Core) -> v1::ListNodesResponse {
    let map = core.map();
    let reports = collect_reports(core, &[], false).await;
    let mut nodes = describe_nodes(core, &map, Some(&observed(&reports)));
    for node in &mut nodes {
        let report = reports.get(&NodeId(node.id));
        node.starting = report.is_some_and(|report| report.starting);
    }
    v1::ListNodesResponse {
        nodes,
        map_revision: revision(&map),
    }
}

pub(super) fn describe_nodes(
    core: &Core,
    map: &ClusterMap,
    observed_state: Option<&ObservedCluster>,
) -> Vec<v1::Node> {
    let peers = core.raft().peers();
    let describe = |node: &machine::record::meta::Node| {
        let id = NodeId(node.id);
        let replicas = map
            .partitions
            .iter()
            .filter(|p| p.replicas.iter().any(|replica| replica.node == node.id))
            .count();
        let leads = |observed_state: &ObservedCluster| {
            observed_state
                .partitions
                .values()
                .filter(|group| group.leader == Some(id))
                .count()
        };
        let peer = peers.iter().find(|peer| peer.node == id);
        v1::Node {
            id: node.id,
            name: node.name.clone(),
            state: state_name(node.state).to_owned(),
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            http_address: node.http_address.clone(),
            leaders: observed_state.map_or(0, leads) as u32,
            replicas: replicas as u32,
            detector: match peer {
                _ if id == core.node_id() => "alive".to_owned(),
                Some(peer) => peer.state.to_string(),
                None => String::new(),
            },
            last_heard_ms: peer.and_then(|peer| peer.last_contact_age_ms).unwrap_or(0),
            suspicion: peer.map(|peer| peer.suspicion.clone()).unwrap_or_default(),
            version: node.version,
            quick_elections: peer.map_or(0, |peer| peer.quick_elections as u32),
            starting: false,
            zone: node.zone.clone(),
            lost: node.presence() == Presence::Lost && node.state() != NodeState::Removed,
        }
    };
    map.nodes.iter().map(describe).collect()
}

/// Implements `Cluster.ListPartitions`.
pub(super) async fn partitions(
    core: &Core,
    requested: &[u32],
) -> Result<v1::ListPartitionsResponse, ServerError> {
    let map = core.map();
    if requested.len() > MAX_LISTED_PARTITIONS {
        return Err(ServerError::Invalid {
            text: format!(
                "requested {} partitions; the limit is {}",
                requested.len(),
                MAX_LISTED_PARTITIONS
            ),
        });
    }
    if let Some(id) = requested
        .iter()
        .find(|id| !map.partitions.iter().any(|partition| partition.id == **id))
    {
        return Err(ServerError::UnknownPartition {
            partition: PartitionId(*id),
        });
    }
    let reports = collect_reports(core, requested, true).await;
    let held = by_replica(&reports);
    let partitions = map
        .partitions
        .iter()
        .filter(|partition| requested.is_empty() || requested.contains(&partition.id))
        .map(|partition| describe_partition(&map, partition, &held))
        .collect();
    Ok(v1::ListPartitionsResponse {
        partitions,
        map_revision: revision(&map),
    })
}

type ReplicaReports<'a> = BTreeMap<(u32, u64), (NodeId, &'a ReplicaReport)>;

fn by_replica(reports: &BTreeMap<NodeId, NodeReport>) -> ReplicaReports<'_> {
    let mut held = BTreeMap::new();
    for (node, report) in reports {
        for replica in &report.replicas {
            held.insert((replica.partition, replica.replica), (*node, replica));
        }
    }
    held
}

fn describe_partition(map: &ClusterMap, partition: &Partition, held: &ReplicaReports<'_>) -> v1::Partition {
    let partition_reports = held.range((partition.id, 0)..=(partition.id, u64::MAX));
    let leader = partition_reports
        .clone()
        .map(|(_, found)| *found)
        .filter(|(_, report)| report.leads)
        .max_by_key(|(_, report)| report.term);
    let mut ids: BTreeSet<(u64, u64)> = partition
        .replicas
        .iter()
        .map(|replica| (replica.id, replica.node))
        .collect();
    if let Some((_, report)) = leader {
        ids.extend(report.members.iter().map(|member| (member.replica, member.node)));
    }
    let end = leader.map_or(0, |(_, report)| report.last_log);
    let replicas = ids.into_iter().map(|(id, node)| {
        let report = held.get(&(partition.id, id)).map(|(_, report)| *report);
        let applied = report.map_or(0, |report| report.applied);
        v1::Replica {
            id,
            node,
            role: role(id, report, leader.map(|(_, report)| report)).to_owned(),
            applied,
            lag: end.saturating_sub(applied),
            wanted: partition.replicas.iter().any(|replica| replica.id == id)
                && partition.replacement_for(id).is_none(),
        }
    });
    let is_in_partition = |name: &str| map.partition_of(Slot::of_namespace(name)).0 == partition.id;
    v1::Partition {
        id: partition.id,
        generation: partition.generation,
        leader_node: leader.map_or(0, |(node, _)| node.0),
        term: leader.map_or(0, |(_, report)| report.term),
        committed: leader.map_or(0, |(_, report)| report.committed),
        replicas: replicas.collect(),
        size_bytes: partition_reports
            .map(|(_, (_, report))| report.size_bytes)
            .max()
            .unwrap_or(0),
        namespaces: map
            .namespaces
            .iter()
            .map(|n| n.name.clone())
            .filter(|name| is_in_partition(name))
            .collect(),
    }
}

fn role(id: u64, report: Option<&ReplicaReport>, leader: Option<&ReplicaReport>) -> &'static str {
    let member = leader.and_then(|leader| leader.members.iter().find(|member| member.replica == id));
    match (report, leader, member) {
        (None, _, _) => "absent",
        (Some(_), Some(leader), _) if leader.replica == id => "leader",
        (Some(_), _, Some(member)) if !member.voter => "learner",
        (Some(_), Some(_), None) => "learner",
        (Some(_), _, _) => "follower",
    }
}

/// Implements `Cluster.GetMap`.
pub(super) fn map(core: &Core) -> Result<v1::Map, ServerError> {
    let map = core.map();
    if map.cluster.is_none() {
        return Err(ServerError::Unavailable {
            text: "this node has not received the cluster map".into(),
        });
    }
    Ok(describe_map(core, &map))
}

fn describe_map(core: &Core, map: &ClusterMap) -> v1::Map {
    let partitions = map.partitions.iter().map(|partition| {
        let id = PartitionId(partition.id);
        let (leader_node, term) = core.leader(id).map_or((0, 0), |(node, term)| (node.0, term));
        let replicas = partition.replicas.iter().map(|replica| v1::Replica {
            id: replica.id,
            node: replica.node,
            role: if replica.node == leader_node {
                "leader"
            } else if replica.voter {
                "follower"
            } else {
                "learner"
            }
            .to_owned(),
            wanted: partition.replacement_for(replica.id).is_none(),
            ..v1::Replica::default()
        });
        let replicas = replicas.collect();
        v1::Partition {
            id: id.0,
            generation: partition.generation,
            leader_node,
            term,
            replicas,
            ..Default::default()
        }
    });
    v1::Map {
        revision: revision(map),
        cluster_id: core.cluster_id().0,
        nodes: describe_nodes(core, map, None),
        partitions: partitions.collect(),
        slots: slots(map),
        namespaces: map
            .namespaces
            .iter()
            .map(|namespace| super::namespace::describe(namespace, map))
            .collect(),
    }
}

fn slots(map: &ClusterMap) -> Vec<v1::SlotRange> {
    let mut ranges: Vec<v1::SlotRange> = Vec::new();
    for slot in 0..types::id::SLOTS {
        let partition = map.partition_of(Slot(slot)).0;
        match ranges.last_mut() {
            Some(range) if range.partition == partition => range.last = u32::from(slot),
            _ => ranges.push(v1::SlotRange {
                first: u32::from(slot),
                last: u32::from(slot),
                partition,
            }),
        }
    }
    ranges
}

/// Implements `Cluster.WatchMap`. Changes that happen faster than the client reads are coalesced.
pub(super) fn watch_map(core: Arc<Core>) -> RpcStream<v1::Map> {
    let changes = tokio_stream::wrappers::WatchStream::new(core.map_changed());
    let maps = changes.filter_map(move |_| {
        let core = core.clone();
        async move { map(&core).ok().map(Ok) }
    });
    Box::pin(maps)
}

/// Implements `Cluster.CheckConsistency`.
pub(super) async fn consistency(
    core: &Core,
    partition: PartitionId,
) -> Result<v1::CheckConsistencyResponse, ServerError> {
    let limit = Duration::from_secs(20);
    let compared = tokio::time::timeout(limit, compare(core, partition)).await;
    let compared = compared.map_err(|_| ServerError::Timeout {
        text: format!("cannot get the state hashes of partition {partition} at a common log index"),
    })??;
    let replicas = compared
        .replicas
        .iter()
        .map(|(replica, node, hash)| v1::ReplicaHash {
            replica: replica.0,
            node: node.0,
            hash: hash
                .as_ref()
                .map(|hash| hash.iter().map(|byte| format!("{byte:02x}")).collect())
                .unwrap_or_default(),
            error: hash.as_ref().err().cloned().unwrap_or_default(),
        });
    Ok(v1::CheckConsistencyResponse {
        index: compared.index,
        replicas: replicas.collect(),
        equal: compared.equal(),
    })
}

#[cfg(test)]
mod tests {
    use machine::record::meta::SlotMap;

    use super::*;

    #[test]
    fn slot_ranges_cover_every_slot_once() {
        for count in [1, 16, 1000] {
            let ranges = slots(&ClusterMap {
                slots: SlotMap::spread(count),
                ..ClusterMap::default()
            });
            assert_eq!(ranges.len() as u32, count);
            assert_eq!((ranges[0].first, ranges[ranges.len() - 1].last), (0, 4095));
            assert!(ranges.windows(2).all(|pair| pair[0].last + 1 == pair[1].first));
        }
    }
}
