//! Leader balancing: greedily picks leadership transfers until all nodes lead about equally many partitions.
//! Busy partitions are spread first, then data partitions, and then all of them.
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

/// The numbers of busy partitions, of data partitions and of all partitions, in the order of their importance.
type Counts = [isize; 3];

fn counts_of(partition: PartitionId, observed: &ObservedCluster) -> Counts {
    let is_busy = observed.busy.contains(&partition);
    [is_busy.into(), (partition != PartitionId::META).into(), 1]
}

fn add(total: &mut Counts, counts: Counts, sign: isize) {
    for (total, count) in total.iter_mut().zip(counts) {
        *total += sign * count;
    }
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
    for (partition, leader) in &leaders {
        if let Some(total) = load.get_mut(leader) {
            add(total, counts_of(*partition, observed), 1);
        }
    }
    let mut plan = Vec::new();
    while plan.len() < policy.transfers {
        let Some(transfer) = best_transfer(map, observed, policy, &leaders, &load) else {
            break;
        };
        let counts = counts_of(transfer.partition, observed);
        if let Some(total) = load.get_mut(&transfer.from) {
            add(total, counts, -1);
        }
        add(load.entry(transfer.to).or_default(), counts, 1);
        leaders.insert(transfer.partition, transfer.to);
        plan.push(transfer);
    }
    plan
}

/// Returns the nodes that are eligible to lead, each with a leader count of zero.
pub(crate) fn eligible_nodes(map: &ClusterMap, observed: &ObservedCluster) -> BTreeMap<NodeId, Counts> {
    map.nodes
        .iter()
        .filter(|node| node.state == NodeState::Active as i32)
        .map(|node| NodeId(node.id))
        .filter(|node| observed.alive.contains(node) && !observed.avoid_leaders.contains(node))
        .map(|node| (node, Counts::default()))
        .collect()
}

/// Picks the most useful transfer: off an ineligible node if possible, otherwise across the largest
/// difference in leader count.
fn best_transfer(
    map: &ClusterMap,
    observed: &ObservedCluster,
    policy: &PlacementPolicy,
    leaders: &BTreeMap<PartitionId, NodeId>,
    load: &BTreeMap<NodeId, Counts>,
) -> Option<LeaderTransfer> {
    let mut best: Option<(Counts, LeaderTransfer)> = None;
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
            None => (
                load[&to].map(|count| isize::MAX - count),
                "node is not eligible to lead",
            ),
            Some(total) => {
                // The transfer lowers each sum of squared counts by twice this.
                let counts = counts_of(id, observed);
                let gain = std::array::from_fn(|tier| counts[tier] * (total[tier] - load[&to][tier] - 1));
                (gain, "leader imbalance")
            }
        };
        if gain <= Counts::default() {
            continue;
        }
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
    load: &BTreeMap<NodeId, Counts>,
) -> Option<(NodeId, ReplicaId)> {
    if pin == Some(from) && load.contains_key(&from) {
        return None;
    }
    let group = observed.partitions.get(&PartitionId(partition.id))?;
    let counts = counts_of(PartitionId(partition.id), observed);
    let relevant = |node: &NodeId| -> Counts { std::array::from_fn(|tier| counts[tier] * load[node][tier]) };
    partition
        .replicas
        .iter()
        // One that is being replaced would have to hand the leadership on again.
        .filter(|replica| partition.replacement_for(replica.id).is_none())
        .map(|replica| (NodeId(replica.node), ReplicaId(replica.id)))
        .filter(|(node, _)| *node != from && load.contains_key(node))
        .filter(|(_, replica)| group.voters.contains(replica) && group.caught_up.contains(replica))
        .min_by_key(|(node, _)| (pin != Some(*node), relevant(node), *node))
}
