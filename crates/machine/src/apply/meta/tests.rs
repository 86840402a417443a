//! Tests of changes to the cluster map and of what is rejected at each stage.

use crate::command::Body;
use crate::outcome::{Allocated, CommandResult, Effect, RefusalKind};
use crate::record::Space;
use crate::record::meta::*;
use crate::record::session;
use crate::testing::{Replica, command, refusal_of};

mod auth;
mod hosts;
mod maintenance;
mod nodes;
mod replication;
mod sites;

fn change(replica: &mut Replica, change: Change) -> Result<Option<Allocated>, RefusalKind> {
    let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
    let result = replica
        .reply(command(Space::PARTITION, body))
        .result
        .expect("a reply has a result");
    match refusal_of(&result) {
        Some(kind) => Err(kind),
        None => Ok(match result {
            CommandResult::Allocated(allocated) => Some(allocated),
            _ => None,
        }),
    }
}

fn id(result: Result<Option<Allocated>, RefusalKind>) -> u64 {
    result.expect("not refused").expect("allocated").id
}

fn node(id: u64, incarnation: u64) -> Node {
    Node {
        id,
        incarnation,
        version: 1,
        peer_address: format!("h{incarnation}:1"),
        ..Default::default()
    }
}

fn cluster() -> Replica {
    cluster_of(1)
}

/// A new single-node cluster at `version`.
fn cluster_of(version: u32) -> Replica {
    let mut replica = Replica::default();
    let bootstrap = Bootstrap {
        cluster_id: 7,
        partitions: 2,
        node: Some(Node {
            version,
            ..node(1, 100)
        }),
        version,
    };
    assert_eq!(id(change(&mut replica, Change::Bootstrap(bootstrap))), 1);
    replica
}

fn map(replica: &Replica) -> ClusterMap {
    read(&replica.view).expect("memory never fails")
}

fn revision(replica: &Replica) -> u64 {
    map(replica).cluster.expect("bootstrapped").map_revision
}

#[test]
fn bootstrap_happens_once() {
    let mut replica = Replica::default();
    let early = Change::SetFrozen(SetFrozen { frozen: true });
    assert_eq!(change(&mut replica, early), Err(RefusalKind::NotFound));
    for (cluster_id, partitions, version) in [(0, 2, 1), (7, 0, 1), (7, 5000, 1), (7, 2, 2)] {
        let bootstrap = Bootstrap {
            cluster_id,
            partitions,
            node: Some(node(1, 100)),
            version,
        };
        assert_eq!(
            change(&mut replica, Change::Bootstrap(bootstrap)),
            Err(RefusalKind::Invalid)
        );
    }
    let mut replica = cluster();
    assert_eq!(replica.outcome.effects, vec![Effect::MetaChanged]);
    let stored = map(&replica);
    assert_eq!(stored.partitions.len(), 3);
    for partition in &stored.partitions {
        let founder = Replica0 {
            id: u64::from(partition.id) + 1,
            node: 1,
            voter: true,
            founder: true,
            replaces: 0,
        };
        assert_eq!((partition.generation, &partition.replicas), (1, &vec![founder]));
    }
    assert_eq!(
        (stored.namespaces[0].id, stored.namespaces[0].name.as_str()),
        (1, "default")
    );
    let again = Bootstrap {
        cluster_id: 8,
        partitions: 1,
        node: Some(node(1, 100)),
        version: 1,
    };
    assert_eq!(
        change(&mut replica, Change::Bootstrap(again)),
        Err(RefusalKind::AlreadyExists)
    );
}

use crate::record::meta::Replica as Replica0;

/// `RaiseVersion` would wait for node 2, which cannot be removed below version 15.
#[test]
fn upgrade_needs_no_report_from_a_dead_node_and_then_refuses_its_old_build() {
    let mut replica = cluster_of(14);
    let second = |version| Node {
        version,
        ..node(2, 200)
    };
    id(change(&mut replica, Change::AdmitNode(second(14))));
    let to = |version| RaiseVersion { version };
    assert_eq!(
        change(&mut replica, Change::RaiseVersion(to(16))),
        Err(RefusalKind::Stale)
    );
    for version in [16, 16, 15] {
        assert_eq!(change(&mut replica, Change::Upgrade(to(version))), Ok(None));
        assert_eq!(map(&replica).version().0, 16);
    }
    assert_eq!(
        change(&mut replica, Change::NodeStarted(second(15))),
        Err(RefusalKind::Invalid)
    );
    assert_eq!(change(&mut replica, Change::NodeStarted(second(16))), Ok(None));
}

#[test]
fn nodes_are_admitted_by_incarnation_and_removed_permanently() {
    let mut replica = cluster();
    assert_eq!(id(change(&mut replica, Change::AdmitNode(node(0, 200)))), 2);
    assert_eq!(
        id(change(&mut replica, Change::AdmitNode(node(0, 200)))),
        2,
        "a retry"
    );
    assert_eq!(id(change(&mut replica, Change::AdmitNode(node(9, 300)))), 9);
    assert_eq!(id(change(&mut replica, Change::AdmitNode(node(0, 400)))), 10);
    let voters: Vec<_> = map(&replica).partitions[0]
        .replicas
        .iter()
        .map(|r| (r.node, r.voter))
        .collect();
    assert_eq!(voters, vec![(1, true), (2, true), (9, true), (10, false)]);
    let cases = [
        (node(2, 500), RefusalKind::AlreadyExists),
        (node(3, 200), RefusalKind::AlreadyExists),
        (node(0, 0), RefusalKind::Invalid),
        (
            Node {
                version: 0,
                ..node(0, 600)
            },
            RefusalKind::Invalid,
        ),
    ];
    for (request, kind) in cases {
        assert_eq!(change(&mut replica, Change::AdmitNode(request)), Err(kind));
    }
    let remove_node = Change::RemoveNode(NodeRef { node: 10 });
    assert_eq!(change(&mut replica, remove_node.clone()), Err(RefusalKind::Stale));
    let meta = map(&replica).partitions[0].clone();
    let learner = meta
        .replicas
        .iter()
        .find(|replica| replica.node == 10)
        .expect("exists")
        .id;
    let remove = RemoveReplica {
        partition: 0,
        generation: meta.generation,
        replica: learner,
    };
    change(&mut replica, Change::RemoveReplica(remove)).expect("a learner can be removed");
    assert_eq!(change(&mut replica, remove_node.clone()), Ok(None));
    assert_eq!(change(&mut replica, remove_node), Ok(None), "a retry");
    for request in [node(0, 400), node(10, 700)] {
        assert_eq!(
            change(&mut replica, Change::AdmitNode(request)),
            Err(RefusalKind::Stale)
        );
    }
    assert_eq!(id(change(&mut replica, Change::AdmitNode(node(0, 800)))), 11);
}

#[test]
fn start_from_a_stale_data_directory_is_rejected() {
    let mut replica = cluster();
    let started = |boots| {
        Change::NodeStarted(Node {
            boots,
            ..node(1, 100)
        })
    };
    assert_eq!(change(&mut replica, started(5)), Ok(None));
    let before = revision(&replica);
    assert_eq!(change(&mut replica, started(5)), Ok(None), "a retry");
    assert_eq!(revision(&replica), before);
    assert_eq!(change(&mut replica, started(4)), Err(RefusalKind::Stale));
    let foreign = Change::NodeStarted(Node {
        boots: 9,
        ..node(1, 101)
    });
    assert_eq!(change(&mut replica, foreign), Err(RefusalKind::AlreadyExists));
    assert_eq!(
        change(&mut replica, Change::NodeStarted(node(4, 101))),
        Err(RefusalKind::NotFound)
    );
}

#[test]
fn replicas_change_by_generation() {
    let mut replica = cluster();
    let second = id(change(&mut replica, Change::AdmitNode(node(0, 200))));
    let add = |generation, node| {
        Change::AddReplica(AddReplica {
            partition: 1,
            generation,
            node,
            voter: false,
        })
    };
    assert_eq!(change(&mut replica, add(7, second)), Err(RefusalKind::Stale));
    assert_eq!(change(&mut replica, add(1, 99)), Err(RefusalKind::NotFound));
    assert_eq!(change(&mut replica, add(1, 1)), Err(RefusalKind::AlreadyExists));
    let added = change(&mut replica, add(1, second))
        .expect("not refused")
        .expect("allocated");
    assert_eq!(added.generation, 2);
    let vote = |generation, replica, voter| {
        Change::SetVoter(SetVoter {
            partition: 1,
            generation,
            replica,
            voter,
        })
    };
    assert_eq!(
        change(&mut replica, vote(2, 2, false)),
        Err(RefusalKind::Invalid),
        "the last voter"
    );
    assert_eq!(
        change(&mut replica, vote(2, 77, true)),
        Err(RefusalKind::NotFound)
    );
    let voting = change(&mut replica, vote(2, added.id, true))
        .expect("not refused")
        .expect("allocated");
    assert_eq!(voting.generation, 3);
    let remove = |generation, replica| {
        Change::RemoveReplica(RemoveReplica {
            partition: 1,
            generation,
            replica,
        })
    };
    assert_eq!(change(&mut replica, remove(2, 2)), Err(RefusalKind::Stale));
    change(&mut replica, remove(3, 2)).expect("another voter remains");
    assert_eq!(
        change(&mut replica, remove(4, added.id)),
        Err(RefusalKind::Invalid),
        "the last voter"
    );
    let drain = SetNodeState {
        node: second,
        state: NodeState::Draining as i32,
    };
    assert_eq!(change(&mut replica, Change::SetNodeState(drain)), Ok(None));
    let partition2 = AddReplica {
        partition: 2,
        generation: 1,
        node: second,
        voter: false,
    };
    assert_eq!(
        change(&mut replica, Change::AddReplica(partition2)),
        Err(RefusalKind::Stale),
        "draining"
    );
    let remove = SetNodeState {
        node: second,
        state: NodeState::Removed as i32,
    };
    assert_eq!(
        change(&mut replica, Change::SetNodeState(remove)),
        Err(RefusalKind::Invalid)
    );
}

/// `(node, replaces, voter)` for each replica of partition 1.
fn placed(replica: &Replica) -> Vec<(u64, u64, bool)> {
    let map = map(replica);
    let all = map.partitions[1].replicas.iter();
    all.map(|replica| (replica.node, replica.replaces, replica.voter))
        .collect()
}

fn moved(from: u64, to: u64) -> Change {
    Change::MoveReplica(MoveReplica {
        partition: 1,
        generation: 0,
        from,
        to,
    })
}

#[test]
fn replica_move_is_idempotent_and_reversible() {
    let mut replica = cluster();
    for incarnation in [200, 300] {
        change(&mut replica, Change::AdmitNode(node(0, incarnation))).expect("admitted");
    }
    for (wrong, kind) in [
        (moved(9, 1), RefusalKind::NotFound),
        (moved(2, 3), RefusalKind::NotFound),
        (moved(1, 9), RefusalKind::NotFound),
        (moved(1, 1), RefusalKind::Invalid),
        (
            Change::MoveReplica(MoveReplica {
                from: 1,
                to: 2,
                ..Default::default()
            }),
            RefusalKind::Invalid,
        ),
        (
            Change::MoveReplica(MoveReplica {
                partition: 1,
                generation: 7,
                from: 1,
                to: 2,
            }),
            RefusalKind::Stale,
        ),
    ] {
        assert_eq!(change(&mut replica, wrong.clone()), Err(kind), "{wrong:?}");
    }
    let old = map(&replica).partitions[1].replicas[0].id;
    let new = id(change(&mut replica, moved(1, 2)));
    let expected = vec![(1, 0, true), (2, old, true)];
    assert_eq!(placed(&replica), expected);
    let before = revision(&replica);
    assert_eq!(id(change(&mut replica, moved(1, 2))), new, "a retry");
    assert_eq!(revision(&replica), before);
    assert_eq!(
        change(&mut replica, moved(1, 3)),
        Err(RefusalKind::Stale),
        "already moving to another node"
    );
    // Reverse the move.
    assert_eq!(id(change(&mut replica, moved(2, 1))), old);
    assert_eq!(placed(&replica), vec![(1, new, true), (2, 0, true)]);
    assert_eq!(id(change(&mut replica, moved(1, 2))), new);
    assert_eq!(placed(&replica), expected);
    // Chain a second move while the first is in progress, then remove the middle replica.
    change(&mut replica, moved(2, 3)).expect("not refused");
    assert_eq!(
        change(&mut replica, moved(3, 1)),
        Err(RefusalKind::Stale),
        "a cycle"
    );
    let remove = |replica| {
        Change::RemoveReplica(RemoveReplica {
            partition: 1,
            generation: 0,
            replica,
        })
    };
    change(&mut replica, remove(new)).expect("not the last voter");
    assert_eq!(placed(&replica), vec![(1, 0, true), (3, old, true)]);
    change(&mut replica, remove(old)).expect("not the last voter");
    assert_eq!(placed(&replica), vec![(3, 0, true)]);
    assert!(
        change(&mut replica, moved(1, 3)).is_ok(),
        "the move is already complete"
    );
}

#[test]
fn replica_move_reuses_a_replica_on_the_target() {
    let mut replica = cluster();
    change(&mut replica, Change::AdmitNode(node(0, 200))).expect("admitted");
    let add = AddReplica {
        partition: 1,
        generation: 0,
        node: 2,
        voter: false,
    };
    let learner = id(change(&mut replica, Change::AddReplica(add)));
    let old = map(&replica).partitions[1].replicas[0].id;
    assert_eq!(id(change(&mut replica, moved(1, 2))), learner);
    assert_eq!(placed(&replica), vec![(1, 0, true), (2, old, true)]);
}

#[test]
fn noop_consumes_a_sequence_number() {
    let mut replica = cluster();
    let is_new = |replica: &Replica| session::is_new(&replica.view, Space::PARTITION, 5, 1);
    let open = Body::SessionOpen(crate::command::SessionOpen {});
    let note = |token| {
        Body::Meta(Box::new(MetaCommand {
            change: Some(Change::Noop(Noop { token })),
        }))
    };
    let send = |replica: &mut Replica, body| {
        let sent = crate::Command {
            client_id: 5,
            seq: 1,
            ..command(Space::PARTITION, body)
        };
        replica.reply(sent).result
    };
    assert_eq!(is_new(&replica), Ok(false), "the session is not open");
    send(&mut replica, open);
    assert_eq!(is_new(&replica), Ok(true));
    let first = Some(CommandResult::Allocated(Allocated {
        id: 77,
        generation: 0,
    }));
    assert_eq!(send(&mut replica, note(77)), first);
    assert_eq!(is_new(&replica), Ok(false));
    assert_eq!(send(&mut replica, note(78)), first, "a retry");
}

#[test]
fn wiped_node_and_reused_id_get_different_messages() {
    let mut replica = cluster();
    let mut refusal_text = |change| {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        match replica.reply(command(Space::PARTITION, body)).result {
            Some(CommandResult::Refused(refusal)) => refusal.text,
            other => panic!("not refused: {other:?}"),
        }
    };
    let wiped = Node {
        peer_address: "h100:1".into(),
        ..node(1, 500)
    };
    for change in [Change::AdmitNode(wiped.clone()), Change::NodeStarted(wiped)] {
        let text = refusal_text(change);
        assert!(text.ends_with("was wiped"), "{text}");
    }
    for change in [Change::AdmitNode(node(1, 500)), Change::NodeStarted(node(1, 500))] {
        let text = refusal_text(change);
        assert!(text.ends_with("at h100:1: it is reused by h500:1"), "{text}");
    }
}

#[test]
fn namespace_names_are_unique_and_immutable() {
    let mut replica = cluster();
    let named = |name: &str| {
        Change::PutNamespace(Namespace {
            name: name.into(),
            ..Default::default()
        })
    };
    let long = "n".repeat(129);
    for name in ["", "a/b/c", "/b", "a b", long.as_str()] {
        assert_eq!(
            change(&mut replica, named(name)),
            Err(RefusalKind::Invalid),
            "{name}"
        );
    }
    assert_eq!(
        change(&mut replica, named("default")),
        Err(RefusalKind::AlreadyExists)
    );
    assert_eq!(id(change(&mut replica, named("blue"))), 2);
    let settings = Some(crate::command::NamespaceSettings {
        quota_bytes: 5,
        ..Default::default()
    });
    let put = |id, generation, name: &str| {
        Change::PutNamespace(Namespace {
            id,
            name: name.into(),
            settings,
            generation,
            ..Namespace::default()
        })
    };
    assert_eq!(change(&mut replica, put(3, 0, "")), Err(RefusalKind::NotFound));
    assert_eq!(change(&mut replica, put(2, 9, "")), Err(RefusalKind::Stale));
    assert_eq!(change(&mut replica, put(2, 1, "red")), Err(RefusalKind::Invalid));
    assert_eq!(
        change(&mut replica, put(2, 1, "")),
        Ok(Some(Allocated { id: 2, generation: 2 }))
    );
    assert_eq!(map(&replica).namespaces[0].name, "blue", "ascending by name");
    let before = revision(&replica);
    change(&mut replica, Change::SetFrozen(SetFrozen { frozen: true })).expect("not refused");
    change(&mut replica, Change::SetFrozen(SetFrozen { frozen: true })).expect("not refused");
    assert_eq!(revision(&replica), before + 1);
}

#[test]
fn raising_the_version_needs_all_nodes_and_blocks_older_builds() {
    let mut replica = cluster();
    let raise = || Change::RaiseVersion(RaiseVersion { version: 2 });
    assert_eq!(change(&mut replica, raise()), Err(RefusalKind::Stale));
    let upgraded = Node {
        version: 2,
        boots: 2,
        ..node(1, 100)
    };
    assert_eq!(change(&mut replica, Change::NodeStarted(upgraded)), Ok(None));
    let before = revision(&replica);
    assert_eq!(change(&mut replica, raise()), Ok(None));
    assert_eq!(map(&replica).cluster.expect("bootstrapped").version, 2);
    assert_eq!(revision(&replica), before + 1);
    assert_eq!(change(&mut replica, raise()), Ok(None), "raised already");
    assert_eq!(revision(&replica), before + 1);
    // An older build is now rejected, both as a new node and as a downgrade of the existing one.
    let refused = Err(RefusalKind::Invalid);
    assert_eq!(change(&mut replica, Change::AdmitNode(node(0, 101))), refused);
    let downgraded = Node {
        boots: 3,
        ..node(1, 100)
    };
    assert_eq!(change(&mut replica, Change::NodeStarted(downgraded)), refused);
}
