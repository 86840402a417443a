//! `Cluster.Status`: the health of the cluster, from the local map and the reports of all reachable nodes.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, NodeState, Partition};
use node::Core;
use planner::ObservedCluster;
use planner::placement::Obstacle;
use planner::zones::VoterTargets;
use proto::peer::NodeReport;
use proto::v1;
use types::limits::REPLICATION_FACTOR;
use types::{NodeId, PartitionId};

use crate::doubts::Doubts;
use crate::observe::{observed, without_stale_leaders};
use crate::survivability;

/// Maximum number of certificates in a status.
const MAX_LISTED_CERTIFICATES: usize = 1000;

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
    let cluster = map.cluster.clone().unwrap_or_default();
    let with_leader = map
        .partitions
        .iter()
        .filter(|partition| observed_state.led_group(partition.id).is_some())
        .count();
    let obstacles = planner::placement::obstacles(&map, &observed_state);
    let under_replicated = count_under_replicated(&map, &observed_state, &obstacles);
    let doubts = Doubts::confirmed(core, &reports).await;
    let assessed = planner::survivability::assess(&map, &doubts.discount(observed_state.clone()));
    let mut notices = survivability::notices(&map, &observed_state, &assessed, &obstacles);
    let called = reports.values().filter(|report| !report.foreign_peer.is_empty());
    notices.extend(called.map(|report| format!("node {}: {}", report.node, report.foreign_peer)));
    notices.extend(core.hooks().flat_map(|hooks| hooks.notices(&reports)));
    let mut problems = problems(&map, &reports, &observed_state, with_leader, under_replicated);
    problems.extend(doubts.problems());
    problems.extend(crate::clocks::problems(core, &reports));
    problems.extend(core.hooks().flat_map(|hooks| hooks.problems(&reports)));
    let expiries = reports.values().map(|report| report.certificate_expires_wall_ms);
    v1::StatusResponse {
        cluster_id: core.cluster_id().0,
        node_id: core.node_id().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_version: cluster.version,
        map_revision: cluster.map_revision,
        nodes: map.members().count() as u32,
        nodes_reachable: reports.len() as u32,
        partitions: map.partitions.len() as u32,
        partitions_with_leader: with_leader as u32,
        partitions_under_replicated: under_replicated as u32,
        frozen: cluster.frozen,
        problems,
        certificate_expires_wall_ms: expiries.filter(|ms| *ms != 0).min().unwrap_or(0),
        certificates: certificates.collect(),
        notices,
        survivability: map.cluster.is_some().then(|| survivability::describe(&assessed)),
        time_ms: core.raft().time_ms(),
        auto_partitioning: cluster.auto_partitioning,
    }
}

/// The number of partitions with fewer healthy voters than they should have.
fn count_under_replicated(
    map: &ClusterMap,
    observed_state: &ObservedCluster,
    obstacles: &BTreeMap<Obstacle, Vec<PartitionId>>,
) -> usize {
    let targets = VoterTargets::new(map);
    let minimum = REPLICATION_FACTOR.min(map.members().count());
    let held_back = obstacles.get(&Obstacle::Zones).map_or(&[][..], Vec::as_slice);
    let is_under_replicated = |partition: &&Partition| {
        let Some(group) = observed_state.led_group(partition.id) else {
            return true;
        };
        // Weak placement is only a notice.
        let target = if held_back.contains(&PartitionId(partition.id)) {
            partition.final_voters().count()
        } else {
            targets.of(partition)
        };
        let desired = group
            .voters
            .iter()
            .filter(|id| partition.replicas.iter().any(|replica| replica.id == id.0));
        desired
            .filter(|id| observed_state.is_healthy(group, **id))
            .count()
            < target.max(minimum)
    };
    map.partitions.iter().filter(is_under_replicated).count()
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
                .chain(&report.replica_problems)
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
