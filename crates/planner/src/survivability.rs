//! Says which further failures the cluster survives.
//!
//! A partition survives a failure if each of its voter sets keeps a majority of healthy voters. Those sets are the two of a
//! joint configuration, and the one in the map if the group is about to adopt it.
//!
//! Invariant: every failure that is called survivable is. Whatever is unknown therefore supports no claim: a voter that has
//! not caught up, a partition without a leader, or a node without a zone.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{ClusterMap, Partition};
use types::injected_bug::{self, InjectedBug};
use types::limits::{HIGH_REPLICATION_FACTOR, REPLICATION_FACTOR};
use types::{NodeId, PartitionId, ReplicaId};

use crate::input::ObservedCluster;
use crate::zones::{Topology, VoterTargets};

/// The failures that every partition survives, the meta partition included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivability {
    /// How many nodes may fail at once, whichever they are.
    pub node_failures: usize,
    /// A partition that survives no more.
    pub limiting_partition: PartitionId,
    /// The reachable nodes that cannot be lost, even alone.
    pub critical_nodes: BTreeSet<NodeId>,
    /// The zones by name. Nodes without one are under the empty name.
    pub zones: BTreeMap<String, Zone>,
    /// The partitions that have no leader.
    pub leaderless: Vec<PartitionId>,
    /// What would let the cluster survive more.
    pub remedy: Option<Remedy>,
}

/// The nodes that may fail together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Zone {
    /// Its nodes.
    pub nodes: BTreeSet<NodeId>,
    /// Whether every partition survives the loss of all of them.
    pub may_fail: bool,
}

/// What would let a cluster survive more, in the order of urgency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    /// A partition needs a quorum.
    RestoreQuorum(PartitionId),
    /// These unreachable nodes hold voters.
    ReplaceNodes(BTreeSet<NodeId>),
    /// There are fewer than three active nodes.
    AddNodes,
    /// Some nodes have a zone, but not these.
    LabelNodes(BTreeSet<NodeId>),
    /// The nodes are in one or two zones.
    AddZone,
    /// The voters could be placed better, but the balancer is frozen.
    Thaw,
    /// These partitions have a majority of their voters in one zone, although enough zones are reachable.
    AwaitSpread(Vec<PartitionId>),
    /// Replicas are being added or moved.
    AwaitPlacement,
    /// Five voters are set, but there are fewer than five active nodes.
    AddNodesForFive,
    /// Five voters are set, but would not survive the loss of the largest zone.
    EvenOutZones,
    /// There are enough nodes for five voters.
    SetFiveVoters,
}

impl Survivability {
    /// Whether any one zone may fail.
    pub fn survives_any_zone(&self) -> bool {
        self.zones.values().all(|zone| zone.may_fail)
    }
}

/// A voter set that needs a majority.
struct Quorum {
    partition: PartitionId,
    majority: usize,
    /// The nodes of its healthy voters.
    healthy: BTreeSet<NodeId>,
}

impl Quorum {
    fn spare(&self) -> usize {
        self.healthy.len().saturating_sub(self.majority)
    }

    fn survives(&self, failed: &BTreeSet<NodeId>) -> bool {
        self.healthy.difference(failed).count() >= self.majority
    }
}

/// The voter sets of a partition. Without a leader, none of its voters is known to be healthy.
fn quorums(partition: &Partition, observed: &ObservedCluster) -> Vec<Quorum> {
    let id = PartitionId(partition.id);
    let Some(group) = observed.led_group(partition.id) else {
        return vec![Quorum {
            partition: id,
            majority: 1,
            healthy: BTreeSet::new(),
        }];
    };
    let is_healthy = |voter: &&ReplicaId| {
        if injected_bug::is_enabled(InjectedBug::DeadVotersCounted) {
            return true;
        }
        observed.is_healthy(group, **voter)
    };
    let mut sets = group.joint_configs.clone();
    if sets.is_empty() {
        sets.push(group.voters.clone());
    }
    let desired: BTreeSet<ReplicaId> = partition
        .final_voters()
        .map(|replica| ReplicaId(replica.id))
        .collect();
    if desired
        .iter()
        .all(|voter| group.voters.contains(voter) || is_healthy(&voter))
    {
        sets.push(desired);
    }
    let quorum = |voters: &BTreeSet<ReplicaId>| Quorum {
        partition: id,
        majority: voters.len() / 2 + 1,
        healthy: voters
            .iter()
            .filter(is_healthy)
            .filter_map(|voter| group.nodes.get(voter).copied())
            .collect(),
    };
    sets.iter().map(quorum).collect()
}

/// Assesses the cluster. `map` must have a partition.
pub fn assess(map: &ClusterMap, observed: &ObservedCluster) -> Survivability {
    let partitions = map.partitions.iter();
    // No request needs a partition that is being created or retired.
    let needed: Vec<&Partition> = partitions
        .filter(|partition| partition.id == PartitionId::META.0 || map.has_slots(partition.id))
        .collect();
    let quorums: Vec<Quorum> = needed
        .iter()
        .flat_map(|partition| quorums(partition, observed))
        .collect();
    let survives = |failed: &BTreeSet<NodeId>| quorums.iter().all(|quorum| quorum.survives(failed));
    let limiting = quorums
        .iter()
        .min_by_key(|quorum| (quorum.survives(&BTreeSet::new()), quorum.spare()));
    let mut zones: BTreeMap<String, Zone> = BTreeMap::new();
    for node in map.members() {
        zones
            .entry(node.zone.clone())
            .or_default()
            .nodes
            .insert(NodeId(node.id));
    }
    let is_labelled = !zones.contains_key("");
    for zone in zones.values_mut() {
        zone.may_fail = is_labelled && survives(&zone.nodes);
    }
    let reachable = observed.alive.iter().copied();
    let leaderless = needed
        .iter()
        .filter(|partition| observed.led_group(partition.id).is_none());
    let mut assessed = Survivability {
        node_failures: limiting.map_or(0, Quorum::spare),
        limiting_partition: limiting.map_or(PartitionId::META, |quorum| quorum.partition),
        critical_nodes: reachable.filter(|node| !survives(&[*node].into())).collect(),
        zones,
        leaderless: leaderless.map(|partition| PartitionId(partition.id)).collect(),
        remedy: None,
    };
    assessed.remedy = remedy(map, observed, &assessed);
    assessed
}

/// The partitions whose groups have several voters, and a majority, in one zone.
fn crowded_partitions(map: &ClusterMap, observed: &ObservedCluster) -> Vec<PartitionId> {
    let topology = Topology::new(map);
    let is_crowded = |id: &u32| {
        let Some(group) = observed.led_group(*id) else {
            return false;
        };
        let nodes = group.voters.iter().filter_map(|voter| group.nodes.get(voter));
        let voters: Vec<NodeId> = nodes.copied().collect();
        let most = voters
            .iter()
            .map(|node| topology.neighbours(*node, &voters))
            .max();
        most.is_some_and(|neighbours| neighbours >= (voters.len() / 2).max(1))
    };
    let ids = map.partitions.iter().map(|partition| partition.id);
    ids.filter(is_crowded).map(PartitionId).collect()
}

fn remedy(map: &ClusterMap, observed: &ObservedCluster, assessed: &Survivability) -> Option<Remedy> {
    if let Some(partition) = assessed.leaderless.first() {
        return Some(Remedy::RestoreQuorum(*partition));
    }
    let voters = map.partitions.iter().flat_map(Partition::final_voters);
    let nodes = voters.map(|replica| NodeId(replica.node));
    let unreachable: BTreeSet<NodeId> = nodes.filter(|node| !observed.alive.contains(node)).collect();
    if !unreachable.is_empty() {
        return Some(Remedy::ReplaceNodes(unreachable));
    }
    let targets = VoterTargets::new(map);
    if targets.nodes < REPLICATION_FACTOR {
        return Some(Remedy::AddNodes);
    }
    let unlabelled = assessed.zones.get("");
    if let Some(unlabelled) = unlabelled.filter(|_| assessed.zones.len() > 1) {
        return Some(Remedy::LabelNodes(unlabelled.nodes.clone()));
    }
    let needs_zone = unlabelled.is_none() && !assessed.survives_any_zone();
    let is_reachable = |zone: &&Zone| !zone.nodes.is_disjoint(&observed.alive);
    if needs_zone && assessed.zones.values().filter(is_reachable).count() < REPLICATION_FACTOR {
        return Some(Remedy::AddZone);
    }
    if needs_zone && map.cluster.as_ref().is_some_and(|cluster| cluster.frozen) {
        return Some(Remedy::Thaw);
    }
    if needs_zone {
        let crowded = crowded_partitions(map, observed);
        if !crowded.is_empty() {
            return Some(Remedy::AwaitSpread(crowded));
        }
    }
    if needs_zone || assessed.node_failures < targets.data / 2 {
        return Some(Remedy::AwaitPlacement);
    }
    match (
        targets.data < map.voters(),
        targets.nodes < HIGH_REPLICATION_FACTOR,
    ) {
        (true, true) => Some(Remedy::AddNodesForFive),
        (true, false) => Some(Remedy::EvenOutZones),
        (false, _) => (targets.data < targets.meta).then_some(Remedy::SetFiveVoters),
    }
}
