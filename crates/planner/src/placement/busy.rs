//! Gives a replica of a busy partition to a node that should lead one, but has none that it could take over.
//!
//! This takes precedence over the balance of replica counts, which never moves a busy partition's leader. The two
//! therefore cannot undo each other.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, Partition, Presence};
use types::{NodeId, PartitionId};

use super::Step;
use crate::balance::eligible_nodes;
use crate::input::ObservedCluster;
use crate::zones::{Topology, voter_nodes};

/// What the leaders of the busy partitions need.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BusyPlan {
    /// Nothing.
    Balanced,
    /// A transfer of leadership, which `balance` plans.
    AwaitsTransfer,
    /// This move of a replica.
    Step(Step),
}

/// Must be called only while no membership change is in flight.
pub(super) fn plan(map: &ClusterMap, observed: &ObservedCluster) -> BusyPlan {
    let mut led: BTreeMap<NodeId, Vec<&Partition>> = eligible_nodes(map, observed)
        .into_keys()
        .map(|node| (node, Vec::new()))
        .collect();
    for partition in &map.partitions {
        let id = PartitionId(partition.id);
        let leader = observed.partitions.get(&id).and_then(|group| group.leader);
        if let Some(led) = leader
            .filter(|_| observed.busy.contains(&id))
            .and_then(|leader| led.get_mut(&leader))
        {
            led.push(partition);
        }
    }
    let topology = Topology::new(map);
    let Some((&to, fewest)) = led
        .iter()
        .filter(|(node, _)| !observed.full.contains(node) && topology.presence(**node) == Presence::Present)
        .min_by_key(|(_, led)| led.len())
    else {
        return BusyPlan::Balanced;
    };
    let overloaded = led.iter().filter(|(_, led)| led.len() >= fewest.len() + 2);
    let candidates =
        overloaded.flat_map(|(leader, led)| led.iter().map(move |partition| (*leader, *partition)));
    let mut candidates: Vec<_> = candidates
        .filter(|(_, partition)| map.pinned_leader(partition.id).is_none())
        .collect();
    if candidates
        .iter()
        .any(|(_, partition)| partition.replicas.iter().any(|replica| replica.node == to.0))
    {
        return BusyPlan::AwaitsTransfer;
    }
    candidates.retain(|(_, partition)| !map.moves().iter().any(|entry| entry.occupies(partition.id)));
    let replicas_on = |node: u64| {
        map.partitions
            .iter()
            .flat_map(|known| &known.replicas)
            .filter(|replica| replica.node == node)
            .count()
    };
    let step = candidates.into_iter().find_map(|(leader, partition)| {
        let voters = voter_nodes(partition);
        let followers = voters
            .iter()
            .filter(|node| **node != leader && topology.allows_move(&voters, **node, to));
        Some(Step::Move {
            partition: PartitionId(partition.id),
            generation: partition.generation,
            from: *followers.max_by_key(|node| replicas_on(node.0))?,
            to,
            reason: "the node should lead a busy partition",
        })
    });
    step.map_or(BusyPlan::Balanced, BusyPlan::Step)
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{Node, Replica};

    use super::*;
    use crate::input::ObservedPartition;

    /// Plans for busy partitions on these nodes, of which the first leads.
    fn plan_for(nodes: u64, partitions: &[[u64; 3]]) -> BusyPlan {
        let mut map = ClusterMap::default();
        let mut observed = ObservedCluster::default();
        for id in 1..=nodes {
            map.nodes.push(Node {
                id,
                ..Node::default()
            });
            observed.alive.insert(NodeId(id));
        }
        for (id, nodes) in (1..).zip(partitions) {
            let replicas = nodes
                .map(|node| Replica {
                    id: node,
                    node,
                    voter: true,
                    ..Replica::default()
                })
                .into();
            map.partitions.push(Partition {
                id,
                replicas,
                ..Partition::default()
            });
            let group = ObservedPartition {
                leader: Some(NodeId(nodes[0])),
                ..ObservedPartition::default()
            };
            observed.partitions.insert(PartitionId(id), group);
            observed.busy.insert(PartitionId(id));
        }
        plan(&map, &observed)
    }

    #[test]
    fn idle_node_gets_a_replica_only_if_it_has_none_to_take_over() {
        let mut partitions = [[1, 2, 3], [1, 2, 3], [2, 1, 4], [3, 1, 2]];
        let BusyPlan::Step(Step::Move {
            partition, from, to, ..
        }) = plan_for(4, &partitions)
        else {
            panic!("no move");
        };
        assert_eq!((partition, from, to), (PartitionId(1), NodeId(2), NodeId(4)));
        partitions[0] = [1, 4, 3];
        assert_eq!(plan_for(4, &partitions), BusyPlan::AwaitsTransfer);
        partitions[0] = [4, 1, 3];
        assert_eq!(plan_for(4, &partitions), BusyPlan::Balanced);
    }
}
