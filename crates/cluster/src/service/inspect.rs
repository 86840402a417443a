//! Read-only RPCs. They combine the locally applied cluster map with the status reports of all reachable
//! nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use machine::record::meta::{ClusterMap, NodeState, Partition};
use node::rpc::RpcStream;
use node::{Core, ServerError};
use planner::ObservedCluster;
use proto::peer::{NodeReport, ReplicaReport};
use proto::v1;
use types::{NodeId, PartitionId, ReplicaId, Slot};

use crate::{compare, observed};

/// Maximum number of partition ids in a `ListPartitions` request: all data partitions and the meta partition.
const MAX_LISTED_PARTITIONS: usize = types::limits::PARTITIONS as usize + 1;

/// Maximum number of certificates in a status.
const MAX_LISTED_CERTIFICATES: usize = 1000;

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

/// Collects the nodes' reports, without the claims of leaders that have lost their quorum. Such a replica still
/// considers itself the leader, but can serve nothing.
async fn collect_reports(core: &Core, partitions: &[u32], sizes: bool) -> BTreeMap<NodeId, NodeReport> {
    let request = proto::peer::StatusAsk {
        partitions: partitions.to_vec(),
        sizes,
        ..Default::default()
    };
    without_stale_leaders(core.collect_detailed_reports(&request).await)
}

fn without_stale_leaders(mut reports: BTreeMap<NodeId, NodeReport>) -> BTreeMap<NodeId, NodeReport> {
    let reachable: BTreeSet<u64> = reports.keys().map(|node| node.0).collect();
    for replica in reports.values_mut().flat_map(|report| &mut report.replicas) {
        let voters = replica.members.iter().filter(|member| member.voter);
        let reachable_voters = voters.clone().filter(|voter| reachable.contains(&voter.node));
        replica.leads &= 2 * reachable_voters.count() > voters.count();
    }
    reports
}

/// Implements `Cluster.Status`.
pub(super) async fn status(core: &Core) -> v1::StatusResponse {
    let map = core.map();
    let request = proto::peer::StatusAsk {
        certificates: true,
        load: true,
        ..Default::default()
    };
    let reports = without_stale_leaders(core.collect_detailed_reports(&request).await);
    let certificates = node::report::certificates(&reports)
        .into_iter()
        .take(MAX_LISTED_CERTIFICATES);
    let certificates = certificates.map(|certificate| v1::ProcessCertificate {
        kind: certificate.kind.clone(),
        name: certificate.name.clone(),
        serial: certificate.serial.clone(),
        issuer: certificate.issuer.clone(),
        expires_wall_ms: certificate.not_after_ms,
    });
    let observed_state = observed(&reports);
    let members: Vec<_> = map
        .nodes
        .iter()
        .filter(|node| node.state != NodeState::Removed as i32)
        .collect();
    let cluster = map.cluster.clone().unwrap_or_default();
    let with_leader = map
        .partitions
        .iter()
        .filter(|partition| leader(&observed_state, partition.id).is_some())
        .count();
    let under_replicated = map
        .partitions
        .iter()
        .filter(|partition| is_under_replicated(partition, &observed_state, members.len()))
        .count();
    let mut problems = problems(&map, &reports, &observed_state, with_leader, under_replicated);
    problems.extend(core.hooks().flat_map(|hooks| hooks.problems(&reports)));
    let expiries = reports.values().map(|report| report.certificate_expires_wall_ms);
    v1::StatusResponse {
        cluster_id: core.cluster_id().0,
        node_id: core.node_id().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_version: cluster.version,
        map_revision: cluster.map_revision,
        nodes: members.len() as u32,
        nodes_reachable: reports.len() as u32,
        partitions: map.partitions.len() as u32,
        partitions_with_leader: with_leader as u32,
        partitions_under_replicated: under_replicated as u32,
        frozen: cluster.frozen,
        problems,
        certificate_expires_wall_ms: expiries.filter(|ms| *ms != 0).min().unwrap_or(0),
        certificates: certificates.collect(),
        notices: core.hooks().flat_map(|hooks| hooks.notices(&reports)).collect(),
        time_ms: core.raft().time_ms(),
        auto_partitioning: cluster.auto_partitioning,
    }
}

fn leader(observed_state: &ObservedCluster, partition: u32) -> Option<NodeId> {
    observed_state
        .partitions
        .get(&PartitionId(partition))
        .and_then(|group| group.leader)
}

/// Whether a partition has fewer healthy, caught-up voters on reachable nodes than it should.
fn is_under_replicated(partition: &Partition, observed_state: &ObservedCluster, nodes: usize) -> bool {
    let Some(group) = observed_state.partitions.get(&PartitionId(partition.id)) else {
        return true;
    };
    let healthy = partition
        .replicas
        .iter()
        .filter(|replica| observed_state.alive.contains(&NodeId(replica.node)))
        .filter(|replica| {
            let id = ReplicaId(replica.id);
            group.voters.contains(&id)
                && group.caught_up.contains(&id)
                && !observed_state.corrupt.contains(&id)
        })
        .count();
    healthy < types::limits::REPLICATION_FACTOR.min(nodes)
}

fn problems(
    map: &ClusterMap,
    reports: &BTreeMap<NodeId, NodeReport>,
    observed_state: &ObservedCluster,
    with_leader: usize,
    under_replicated: usize,
) -> Vec<String> {
    let mut problems = Vec::new();
    if map.cluster.is_none() {
        problems.push("this node has not received the cluster map".to_owned());
    }
    for node in map
        .nodes
        .iter()
        .filter(|node| node.state != NodeState::Removed as i32)
    {
        if !reports.contains_key(&NodeId(node.id)) {
            problems.push(format!("node {} ({}) is unreachable", node.id, node.name));
        }
    }
    if with_leader < map.partitions.len() {
        problems.push(format!(
            "{} of {} partitions have no leader",
            map.partitions.len() - with_leader,
            map.partitions.len()
        ));
    }
    if under_replicated > 0 {
        problems.push(format!(
            "{under_replicated} partitions are under-replicated (too few caught-up voters)"
        ));
    }
    for report in reports.values() {
        problems.extend(
            report
                .tls_problems
                .iter()
                .map(|text| format!("node {}: {text}", report.node)),
        );
        if report.disk_full {
            problems.push(format!(
                "node {}: disk nearly full, {} bytes free",
                report.node, report.disk_free_bytes
            ));
        }
        if report.disk_slow {
            problems.push(format!(
                "node {}: disk slow; leaders are moved to other nodes where possible",
                report.node
            ));
        }
        for replica in &report.differing {
            problems.push(format!(
                "replica {replica} differs from its leader (reported by node {})",
                report.node
            ));
        }
    }
    for replica in &observed_state.corrupt {
        problems.push(format!("replica {replica} is corrupt and will be replaced"));
    }
    problems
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
