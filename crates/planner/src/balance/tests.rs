//! Table-driven tests for leader balancing.

use std::collections::BTreeSet;

use machine::record::meta::{Cluster, ClusterMap, LeaderPin, Node, Partition, Replica};
use types::{NodeId, PartitionId, ReplicaId};

use super::plan_leaders;
use crate::input::{ObservedCluster, ObservedPartition, PlacementPolicy};

fn cluster(nodes: u64, leaders: &[u64]) -> (ClusterMap, ObservedCluster) {
    let mut map = ClusterMap::default();
    let mut observed = ObservedCluster::default();
    for id in 1..=nodes {
        map.nodes.push(Node {
            id,
            ..Default::default()
        });
        observed.alive.insert(NodeId(id));
    }
    for (n, leader) in leaders.iter().enumerate() {
        let replicas: Vec<Replica> = (1..=nodes)
            .map(|node| Replica {
                id: n as u64 * 100 + node,
                node,
                voter: true,
                ..Replica::default()
            })
            .collect();
        let voters: BTreeSet<_> = replicas.iter().map(|r| ReplicaId(r.id)).collect();
        map.partitions.push(Partition {
            id: n as u32,
            generation: 1,
            replicas,
            kept_voters: 0,
        });
        let group = ObservedPartition {
            leader: Some(NodeId(*leader)),
            caught_up: voters.clone(),
            voters,
            ..ObservedPartition::default()
        };
        observed.partitions.insert(PartitionId(n as u32), group);
    }
    (map, observed)
}

fn check(nodes: u64, leaders: &[u64], avoid: &[u64], expected: &[usize]) {
    let (map, mut observed) = cluster(nodes, leaders);
    observed.avoid_leaders = avoid.iter().map(|id| NodeId(*id)).collect();
    let plan = plan_leaders(
        &map,
        &observed,
        &PlacementPolicy {
            transfers: 1000,
            ..PlacementPolicy::default()
        },
    );
    for step in &plan {
        observed
            .partitions
            .get_mut(&step.partition)
            .expect("it exists")
            .leader = Some(step.to);
    }
    let counts: Vec<usize> = (1..=nodes)
        .map(|node| {
            observed
                .partitions
                .values()
                .filter(|group| group.leader == Some(NodeId(node)))
                .count()
        })
        .collect();
    assert_eq!(counts, expected, "plan {plan:?}");
}

#[test]
fn leaders_on_one_node_spread_evenly() {
    check(3, &[1; 16], &[], &[6, 5, 5]);
}

#[test]
fn balanced_cluster_needs_no_transfers() {
    let (map, observed) = cluster(3, &[1, 2, 3, 1, 2, 3, 1]);
    assert_eq!(plan_leaders(&map, &observed, &PlacementPolicy::default()), vec![]);
}

#[test]
fn ineligible_node_loses_all_leaders() {
    check(3, &[1, 1, 2, 3], &[1], &[0, 2, 2]);
}

#[test]
fn lagging_replicas_are_not_chosen() {
    let (map, mut observed) = cluster(2, &[1, 1, 1]);
    for group in observed.partitions.values_mut() {
        group.caught_up.clear();
    }
    assert_eq!(plan_leaders(&map, &observed, &PlacementPolicy::default()), vec![]);
}

#[test]
fn plan_respects_transfer_limit() {
    let (map, observed) = cluster(3, &[1; 16]);
    for transfers in [0, 1, 4] {
        let policy = PlacementPolicy {
            transfers,
            ..PlacementPolicy::default()
        };
        assert_eq!(plan_leaders(&map, &observed, &policy).len(), transfers);
    }
}

/// Returns the plan's first transfer as (partition, from, to).
fn first(map: &ClusterMap, observed: &ObservedCluster) -> Option<(u32, u64, u64)> {
    let plan = plan_leaders(map, observed, &PlacementPolicy::default());
    plan.first()
        .map(|step| (step.partition.0, step.from.0, step.to.0))
}

#[test]
fn ineligible_node_is_evacuated_before_balancing() {
    for leaders in [&[2, 2, 2, 2, 2, 2, 1, 3][..], &[2, 1], &[2, 2, 2, 2, 2, 2, 1]] {
        let (map, mut observed) = cluster(3, leaders);
        observed.avoid_leaders.insert(NodeId(1));
        let moved = first(&map, &observed).expect("a transfer is planned");
        assert_eq!(moved.1, 1, "{leaders:?}: {moved:?}");
    }
}

#[test]
fn several_ineligible_nodes_lose_all_leaders() {
    check(4, &[1, 1, 2, 3], &[1, 2], &[0, 0, 2, 2]);
}

#[test]
fn largest_imbalance_is_fixed_first() {
    // Partition 0 can move from a node with five leaders to one with three, and partition 8 from a node with
    // four to one with none.
    let (mut map, mut observed) = cluster(4, &[1, 1, 1, 1, 1, 3, 3, 3, 2, 2, 2, 2]);
    let on = |replica: &Replica, nodes: &[u64]| nodes.contains(&replica.node);
    for partition in &mut map.partitions {
        let nodes: &[u64] = match partition.id {
            0 => &[1, 3],
            8 => &[2, 4],
            1..5 => &[1],
            5..8 => &[3],
            _ => &[2],
        };
        partition.replicas.retain(|replica| on(replica, nodes));
    }
    assert_eq!(first(&map, &observed), Some((8, 2, 4)));
    // The order of partitions in the map does not matter.
    map.partitions.swap(0, 8);
    assert_eq!(first(&map, &observed), Some((8, 2, 4)));
    // When the best target is dead, the next best transfer is chosen.
    observed.alive.remove(&NodeId(4));
    assert_eq!(first(&map, &observed), Some((0, 1, 3)));
}

#[test]
fn a_pinned_leader_stays_while_its_node_is_eligible() {
    let (mut map, mut observed) = cluster(3, &[1, 1, 1]);
    let leader_pins = [(0, 1), (1, 3)].map(|(partition, node)| LeaderPin { partition, node });
    map.cluster = Some(Cluster {
        leader_pins: leader_pins.to_vec(),
        ..Cluster::default()
    });
    let moves = |observed: &ObservedCluster, ignore_pins| {
        let policy = PlacementPolicy {
            ignore_pins,
            ..PlacementPolicy::default()
        };
        let plan = plan_leaders(&map, observed, &policy);
        plan.iter()
            .map(|step| (step.partition.0, step.to.0))
            .collect::<Vec<_>>()
    };
    assert_eq!(moves(&observed, false), [(1, 3), (2, 2)]);
    assert_eq!(moves(&observed, true), [(1, 2), (0, 3)]);
    observed.avoid_leaders.insert(NodeId(1));
    observed.alive.remove(&NodeId(3));
    assert_eq!(moves(&observed, false), [(0, 2), (1, 2), (2, 2)]);
}

#[test]
fn every_node_leads_a_data_partition_and_busy_ones_are_spread_first() {
    let (map, observed) = cluster(3, &[1, 2, 2, 3]);
    assert_eq!(first(&map, &observed), Some((1, 2, 1)));
    let (map, mut observed) = cluster(2, &[1, 1, 1, 2, 2]);
    assert_eq!(first(&map, &observed), None);
    observed.busy = [1, 2].map(PartitionId).into();
    let plan = plan_leaders(&map, &observed, &PlacementPolicy::default());
    let moves: Vec<_> = plan.iter().map(|step| (step.partition.0, step.to.0)).collect();
    assert_eq!(moves, [(1, 2), (3, 1)]);
}
