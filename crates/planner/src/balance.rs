//! Leader balancing: greedily picks leadership transfers until all nodes lead about equally many partitions.
//!
//! Invariant: the target of a transfer is a caught-up voter on a live, active node that is eligible to lead.
//! Each transfer either reduces the imbalance or moves a leader off an ineligible node. Checked in
//! `balance/tests.rs`.
//!
//! While the node to which a partition is pinned can lead it, that node is the only target. The leadership
//! therefore stays there, and the other partitions make up for it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, NodeState, Partition};
use types::{NodeId, PartitionId, ReplicaId};

use crate::input::{ObservedCluster, PlacementPolicy};

/// A planned transfer of a partition's leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderTransfer {
    /// The partition whose leader changes.
    pub partition: PartitionId,
    /// The current leader's node.
    pub from: NodeId,
    /// The new leader's node.
    pub to: NodeId,
    /// The replica on `to` that becomes leader.
    pub replica: ReplicaId,
    /// Explanation shown to the operator.
    pub reason: &'static str,
}

/// Plans at most `policy.transfers` leadership transfers.
pub fn plan_leaders(
    map: &ClusterMap,
    observed: &ObservedCluster,
    policy: &PlacementPolicy,
) -> Vec<LeaderTransfer> {
    let mut leaders: BTreeMap<PartitionId, NodeId> = BTreeMap::new();
    for (id, group) in &observed.partitions {
        if let Some(leader) = group.leader {
            leaders.insert(*id, leader);
        }
    }
    let mut load = eligible_nodes(map, observed);
    for leader in leaders.values() {
        if let Some(count) = load.get_mut(leader) {
            *count += 1;
        }
    }
    let mut plan = Vec::new();
    while plan.len() < policy.transfers {
        let Some(transfer) = best_transfer(map, observed, policy, &leaders, &load) else {
            break;
        };
        if let Some(count) = load.get_mut(&transfer.from) {
            *count -= 1;
        }
        *load.entry(transfer.to).or_default() += 1;
        leaders.insert(transfer.partition, transfer.to);
        plan.push(transfer);
    }
    plan
}

/// Returns the nodes that are eligible to lead, each with a leader count of zero.
fn eligible_nodes(map: &ClusterMap, observed: &ObservedCluster) -> BTreeMap<NodeId, usize> {
    map.nodes
        .iter()
        .filter(|node| node.state == NodeState::Active as i32)
        .map(|node| NodeId(node.id))
        .filter(|node| observed.alive.contains(node) && !observed.avoid_leaders.contains(node))
        .map(|node| (node, 0))
        .collect()
}

/// Picks the most useful transfer: off an ineligible node if possible, otherwise across the largest
/// difference in leader count.
fn best_transfer(
    map: &ClusterMap,
    observed: &ObservedCluster,
    policy: &PlacementPolicy,
    leaders: &BTreeMap<PartitionId, NodeId>,
    load: &BTreeMap<NodeId, usize>,
) -> Option<LeaderTransfer> {
    let mut best: Option<(usize, LeaderTransfer)> = None;
    for partition in &map.partitions {
        let id = PartitionId(partition.id);
        let Some(from) = leaders.get(&id).copied() else {
            continue;
        };
        let pin = map.pinned_leader(partition.id).filter(|_| !policy.ignore_pins);
        let Some((to, replica)) = transfer_target(partition, observed, from, pin.map(NodeId), load) else {
            continue;
        };
        let (gain, reason) = match load.get(&from) {
            None => (usize::MAX - load[&to], "node is not eligible to lead"),
            Some(count) if *count >= load[&to] + 2 => (count - load[&to], "leader imbalance"),
            Some(_) => continue,
        };
        if best.as_ref().is_none_or(|(best_gain, _)| gain > *best_gain) {
            best = Some((
                gain,
                LeaderTransfer {
                    partition: id,
                    from,
                    to,
                    replica,
                    reason,
                },
            ));
        }
    }
    best.map(|(_, transfer)| transfer)
}

fn transfer_target(
    partition: &Partition,
    observed: &ObservedCluster,
    from: NodeId,
    pin: Option<NodeId>,
    load: &BTreeMap<NodeId, usize>,
) -> Option<(NodeId, ReplicaId)> {
    if pin == Some(from) && load.contains_key(&from) {
        return None;
    }
    let group = observed.partitions.get(&PartitionId(partition.id))?;
    partition
        .replicas
        .iter()
        .map(|replica| (NodeId(replica.node), ReplicaId(replica.id)))
        .filter(|(node, _)| *node != from && load.contains_key(node))
        .filter(|(_, replica)| group.voters.contains(replica) && group.caught_up.contains(replica))
        .min_by_key(|(node, _)| (pin != Some(*node), load[node], *node))
}
