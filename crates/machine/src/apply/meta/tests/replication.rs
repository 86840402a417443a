//! Tests of zones, lost nodes and the number of voters.

use super::*;
use crate::replay::ZONES_SINCE;

fn member(id: u64) -> Node {
    Node {
        version: ZONES_SINCE.0,
        ..node(id, id * 100)
    }
}

/// A cluster of four nodes at `version`.
fn four_nodes(version: u32) -> Replica {
    let mut replica = cluster_of(version);
    for id in 2..=4 {
        assert!(change(&mut replica, Change::AdmitNode(member(id))).is_ok());
    }
    replica
}

fn add(node: u64, generation: u64) -> AddReplica {
    AddReplica {
        partition: 1,
        generation,
        node,
        voter: true,
    }
}

fn set_voters(voters: u32) -> Change {
    Change::SetReplication(Replication {
        voters: Some(voters),
        replace_after_ms: None,
    })
}

#[test]
fn partition_keeps_the_voters_that_an_operator_has_added() {
    let kept_after_adding = |version, generation: fn(u64) -> u64| {
        let mut replica = four_nodes(version);
        for node in 2..=4 {
            assert!(change(&mut replica, Change::AddReplica(add(node, generation(node)))).is_ok());
        }
        (map(&replica).partitions[1].kept_voters, replica)
    };
    assert_eq!(
        kept_after_adding(ZONES_SINCE.0, |node| node - 1).0,
        0,
        "the planner's"
    );
    assert_eq!(
        kept_after_adding(ZONES_SINCE.0 - 1, |_| 0).0,
        0,
        "an old log replays identically"
    );
    let (kept, mut replica) = kept_after_adding(ZONES_SINCE.0, |_| 0);
    assert_eq!(kept, 4);
    let remove = RemoveReplica {
        partition: 1,
        generation: 0,
        replica: 2,
    };
    assert!(change(&mut replica, Change::RemoveReplica(remove)).is_ok());
    assert_eq!(map(&replica).partitions[1].kept_voters, 3);
    assert_eq!(change(&mut replica, set_voters(4)), Err(RefusalKind::Invalid));
    assert_eq!(change(&mut replica, set_voters(5)), Ok(None));
    let stored = map(&replica);
    assert_eq!((stored.partitions[1].kept_voters, stored.voters()), (0, 5));
}

#[test]
fn changes_of_replicas_end_before_the_first_that_fails() {
    let mut replica = four_nodes(ZONES_SINCE.0);
    let mut apply = |adds: &[AddReplica]| {
        let step = |add: &AddReplica| ReplicaStep {
            change: Some(ReplicaChange::Add(add.clone())),
        };
        let steps = adds.iter().map(step).collect();
        let result = change(&mut replica, Change::ChangeReplicas(ReplicaChanges { steps }));
        (result, map(&replica).partitions[1].replicas.len())
    };
    assert_eq!(apply(&[add(2, 9), add(3, 1)]), (Err(RefusalKind::Stale), 1));
    assert_eq!(
        apply(&[add(2, 1), add(3, 2), add(9, 3), add(4, 3)]),
        (Ok(None), 3)
    );
}

#[test]
fn restart_keeps_zone_and_presence() {
    let mut replica = four_nodes(ZONES_SINCE.0);
    let zone = "b".to_owned();
    let presence = Presence::Lost as i32;
    for edit in [
        Change::SetZone(SetZone { node: 2, zone }),
        Change::SetPresence(SetPresence { node: 2, presence }),
        Change::NodeStarted(member(2)),
        Change::AdmitNode(member(2)),
    ] {
        assert!(change(&mut replica, edit).is_ok());
    }
    let stored = &map(&replica).nodes[1];
    assert_eq!((stored.zone.as_str(), stored.presence()), ("b", Presence::Lost));
}

#[test]
fn destroyed_node_is_removed_before_its_replicas() {
    let mut replica = four_nodes(ZONES_SINCE.0);
    for _ in 0..2 {
        assert_eq!(
            change(&mut replica, Change::RemoveDestroyedNode(NodeRef { node: 2 })),
            Ok(None)
        );
    }
    assert_eq!(map(&replica).partitions[0].replicas.len(), 4);
    assert_eq!(
        change(&mut replica, Change::AdmitNode(member(2))),
        Err(RefusalKind::Stale)
    );
}
