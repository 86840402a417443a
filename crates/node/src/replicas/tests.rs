//! Tests of the decisions to open, keep or remove a replica.

use machine::record::meta::{Partition, Replica};
use proto::peer::{MemberReport, ReplicaReport};

use super::*;

fn map(generation: u64, replicas: &[(u64, u64, bool)]) -> ClusterMap {
    let replicas = replicas
        .iter()
        .map(|(id, node, founder)| Replica {
            id: *id,
            node: *node,
            voter: true,
            founder: *founder,
            replaces: 0,
        })
        .collect();
    ClusterMap {
        partitions: vec![Partition {
            id: 4,
            generation,
            replicas,
            kept_voters: 0,
        }],
        ..ClusterMap::default()
    }
}

#[test]
fn only_an_unchanged_partition_is_bootstrapped() {
    let founder = |generation, replicas: &[(u64, u64, bool)]| {
        assigned_replicas(&map(generation, replicas), 1)[0].founder
    };
    assert!(founder(1, &[(9, 1, true)]));
    assert!(
        !founder(2, &[(9, 1, true)]),
        "others may have been added and removed"
    );
    assert!(!founder(2, &[(9, 1, true), (10, 2, false)]));
    assert!(!founder(1, &[(9, 1, false)]));
    assert_eq!(assigned_replicas(&map(1, &[(9, 1, true)]), 2), vec![]);
}

#[test]
fn a_deposed_leader_cannot_have_a_replica_removed() {
    let report = |node: u64, term: u64, members: &[u64]| {
        let members = members.iter().map(|replica| MemberReport {
            replica: *replica,
            ..MemberReport::default()
        });
        let replica = ReplicaReport {
            partition: 4,
            replica: node,
            leads: true,
            term,
            members: members.collect(),
            ..ReplicaReport::default()
        };
        let node_report = NodeReport {
            replicas: vec![replica],
            ..NodeReport::default()
        };
        (NodeId(node), node_report)
    };
    let dropped = |reports: &[&(NodeId, NodeReport)]| {
        let reports = reports.iter().map(|report| (*report).clone()).collect();
        dropped_by(&reports, PartitionId(4), ReplicaId(9)).map(|leader| (leader.node.0, leader.term))
    };
    let old = report(1, 5, &[1, 2]);
    let new = report(2, 6, &[1, 2, 9]);
    assert_eq!(
        dropped(&[&old]),
        Some((1, 5)),
        "the caller must confirm this leader if it has seen a higher term"
    );
    assert_eq!(dropped(&[&old, &new]), None, "the newer leader takes precedence");
    assert_eq!(dropped(&[&new]), None);
    assert_eq!(
        dropped(&[&report(1, 6, &[])]),
        None,
        "the leader reports no members yet"
    );
    assert_eq!(dropped(&[]), None);
    // Of two leaders in one term, the one with the higher replica id can commit, regardless of its node id.
    let stale = report(1, 6, &[1, 2]);
    let real = report(2, 6, &[1, 2, 9]);
    assert_eq!(dropped(&[&stale, &real]), None);
    let elsewhere = |on: u64, (_, node_report): &(NodeId, NodeReport)| (NodeId(on), node_report.clone());
    assert_eq!(dropped(&[&elsewhere(2, &stale), &elsewhere(1, &real)]), None);
}

#[test]
fn detects_whether_another_copy_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    let data = DataDir::lock(dir.path()).expect("locked");
    let held =
        |map: &ClusterMap, partition: u32| has_other_copy(map, &data, PartitionId(partition), ReplicaId(9));
    assert!(!held(&map(1, &[(9, 1, true)]), 4));
    assert!(held(&map(1, &[(9, 1, true), (10, 2, false)]), 4));
    // The partition is not in the map, which may be unreadable.
    assert!(!held(&ClusterMap::default(), 4));
    data.store_peers(&[(types::NodeId(2), "h:1".into())])
        .expect("written");
    assert!(held(&ClusterMap::default(), 4));
}

#[test]
fn the_newest_replica_of_a_partition_is_opened() {
    let listed = vec![
        (PartitionId(1), ReplicaId(3)),
        (PartitionId(1), ReplicaId(8)),
        (PartitionId(2), ReplicaId(4)),
    ];
    let expected = BTreeMap::from([(PartitionId(1), ReplicaId(8)), (PartitionId(2), ReplicaId(4))]);
    assert_eq!(newest_on_disk(listed), expected);
}
