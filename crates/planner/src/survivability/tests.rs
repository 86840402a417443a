//! Compares the claims with an enumeration of all failures, and checks the remedies.

use machine::record::meta::{Cluster, Node, Replica, Replication};
use proptest::prelude::*;

use super::*;
use crate::input::ObservedPartition;

/// A cluster with a node for each character of `zones`, where `-` is none, and with a partition for each list of voters.
/// Replicas have their nodes' ids.
fn cluster(zones: &str, partitions: &[&[u64]]) -> (ClusterMap, ObservedCluster) {
    let mut map = ClusterMap {
        cluster: Some(Cluster::default()),
        ..ClusterMap::default()
    };
    let mut observed = ObservedCluster::default();
    for (id, zone) in (1..).zip(zones.chars()) {
        map.nodes.push(Node {
            id,
            zone: zone.to_string().replace('-', ""),
            ..Node::default()
        });
        observed.alive.insert(NodeId(id));
    }
    for (id, voters) in (0..).zip(partitions) {
        let replicas = voters.iter().map(|node| Replica {
            id: *node,
            node: *node,
            voter: true,
            ..Replica::default()
        });
        map.partitions.push(Partition {
            id,
            replicas: replicas.collect(),
            ..Partition::default()
        });
        let group = ObservedPartition {
            leader: voters.first().copied().map(NodeId),
            voters: ids(voters),
            caught_up: ids(voters),
            nodes: (1..10).map(|id| (ReplicaId(id), NodeId(id))).collect(),
            ..ObservedPartition::default()
        };
        observed.partitions.insert(PartitionId(id), group);
    }
    (map, observed)
}

fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn group(observed: &mut ObservedCluster, partition: u32) -> &mut ObservedPartition {
    observed.partitions.get_mut(&PartitionId(partition)).unwrap()
}

fn remedy_of(zones: &str, partitions: &[&[u64]]) -> Option<Remedy> {
    let (map, observed) = cluster(zones, partitions);
    assess(&map, &observed).remedy
}

#[test]
fn weakest_partition_decides() {
    let (map, mut observed) = cluster("abcab", &[&[1, 2, 3, 4, 5], &[1, 2, 3], &[1, 4, 5]]);
    let assessed = assess(&map, &observed);
    assert_eq!(
        (assessed.node_failures, assessed.limiting_partition),
        (1, PartitionId(1))
    );
    let may_fail = assessed.zones.values().map(|zone| zone.may_fail);
    assert_eq!(may_fail.collect::<Vec<_>>(), [false, true, true]);
    group(&mut observed, 2).caught_up.remove(&ReplicaId(5));
    let assessed = assess(&map, &observed);
    assert_eq!(
        (assessed.node_failures, assessed.limiting_partition),
        (0, PartitionId(2))
    );
    assert_eq!(assessed.critical_nodes, nodes(&[1, 4]));
}

/// The union of the two sets has five voters, and would survive two failures.
#[test]
fn both_sets_of_a_joint_configuration_count() {
    let (map, mut observed) = cluster("-----", &[&[1, 2, 3, 4, 5]]);
    assert_eq!(assess(&map, &observed).node_failures, 2);
    group(&mut observed, 0).joint_configs = vec![ids(&[1, 2, 3]), ids(&[1, 2, 3, 4, 5])];
    assert_eq!(assess(&map, &observed).node_failures, 1);
}

#[test]
fn voters_that_are_about_to_leave_do_not_count() {
    let (mut map, observed) = cluster("-----", &[&[1, 2, 3, 4, 5]]);
    map.partitions[0].replicas.truncate(3);
    assert_eq!(assess(&map, &observed).node_failures, 1);
}

#[test]
fn what_is_unknown_supports_no_claim() {
    let (map, observed) = cluster("abc-", &[&[1, 2, 3]]);
    assert!(assess(&map, &observed).zones.values().all(|zone| !zone.may_fail));
    let (map, mut observed) = cluster("abc", &[&[1, 2, 3], &[1, 2, 3]]);
    assert!(assess(&map, &observed).survives_any_zone());
    observed.corrupt.insert(ReplicaId(2));
    assert_eq!(assess(&map, &observed).critical_nodes, nodes(&[1, 3]));
    observed.corrupt.clear();
    group(&mut observed, 1).leader = None;
    let assessed = assess(&map, &observed);
    assert_eq!(
        (assessed.node_failures, assessed.limiting_partition),
        (0, PartitionId(1))
    );
    assert!(!assessed.survives_any_zone() && assessed.critical_nodes.len() == 3);
    assert_eq!(assessed.remedy, Some(Remedy::RestoreQuorum(PartitionId(1))));
}

#[test]
fn remedy_names_what_limits_the_cluster() {
    const THREE: &[u64] = &[1, 2, 3];
    const FIVE: &[u64] = &[1, 2, 3, 4, 5];
    assert_eq!(remedy_of("--", &[&[1, 2]]), Some(Remedy::AddNodes));
    assert_eq!(remedy_of("---", &[THREE]), None);
    assert_eq!(remedy_of("abc", &[THREE]), None);
    assert_eq!(remedy_of("ab-", &[THREE]), Some(Remedy::LabelNodes(nodes(&[3]))));
    assert_eq!(remedy_of("aba", &[THREE]), Some(Remedy::AddZone));
    assert_eq!(
        remedy_of("abac", &[THREE]),
        Some(Remedy::AwaitSpread(vec![PartitionId::META]))
    );
    assert_eq!(remedy_of("abcab", &[FIVE, THREE]), Some(Remedy::SetFiveVoters));
    assert_eq!(
        remedy_of("abcaa", &[THREE, THREE]),
        None,
        "five would not survive zone a"
    );
    for (zones, expected) in [("abca", Remedy::AddNodesForFive), ("abcaa", Remedy::EvenOutZones)] {
        let (mut map, mut observed) = cluster(zones, &[THREE]);
        map.cluster.as_mut().unwrap().replication = Some(Replication {
            voters: Some(5),
            replace_after_ms: None,
        });
        assert_eq!(assess(&map, &observed).remedy, Some(expected));
        observed.alive.remove(&NodeId(2));
        assert_eq!(
            assess(&map, &observed).remedy,
            Some(Remedy::ReplaceNodes(nodes(&[2])))
        );
    }
}

proptest! {
    #[test]
    fn claims_match_an_enumeration_of_all_failures(
        zones in "[abc]{6}",
        placed in proptest::collection::vec(proptest::sample::subsequence(vec![1u64, 2, 3, 4, 5, 6], 1..=6), 1..4),
    ) {
        let placed: Vec<&[u64]> = placed.iter().map(Vec::as_slice).collect();
        let (map, observed) = cluster(&zones, &placed);
        let assessed = assess(&map, &observed);
        let survives = |has_failed: &dyn Fn(u64) -> bool| {
            let is_up = |voters: &&[u64]| 2 * voters.iter().filter(|node| !has_failed(**node)).count() > voters.len();
            placed.iter().all(is_up)
        };
        let fatal = (0..64u32).filter(|mask| !survives(&|node| mask >> (node - 1) & 1 == 1));
        prop_assert_eq!(fatal.map(u32::count_ones).min(), Some(assessed.node_failures as u32 + 1));
        for (name, zone) in &assessed.zones {
            prop_assert_eq!(zone.may_fail, survives(&|node| map.nodes[node as usize - 1].zone == *name));
        }
        for failed in 1..=6 {
            prop_assert_eq!(assessed.critical_nodes.contains(&NodeId(failed)), !survives(&|node| node == failed));
        }
    }
}
