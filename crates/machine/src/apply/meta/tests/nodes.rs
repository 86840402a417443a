//! Tests of which node fields a node reports and which the cluster controls.

use types::limits;

use super::*;

fn known(replica: &Replica, id: u64) -> Node {
    let nodes = map(replica).nodes.into_iter();
    nodes.rev().find(|node| node.id == id).expect("admitted")
}

fn drained(replica: &mut Replica, node: u64) {
    let state = NodeState::Draining as i32;
    let drain = SetNodeState { node, state };
    assert_eq!(change(replica, Change::SetNodeState(drain)), Ok(None));
}

fn removed(replica: &mut Replica, node: u64) {
    let meta = map(replica).partitions[0].clone();
    let mut replicas = meta.replicas.iter();
    let held = replicas
        .find(|replica| replica.node == node)
        .expect("has a meta replica");
    let remove = RemoveReplica {
        partition: 0,
        generation: 0,
        replica: held.id,
    };
    change(replica, Change::RemoveReplica(remove)).expect("not the last voter");
    assert_eq!(change(replica, Change::RemoveNode(NodeRef { node })), Ok(None));
}

/// The same node, claiming to be draining.
fn draining(node: Node) -> Node {
    Node {
        state: NodeState::Draining as i32,
        ..node
    }
}

#[test]
fn first_node_has_id_one_and_is_active() {
    let bootstrap = |node| {
        Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: 2,
            node,
            version: 1,
        })
    };
    let mut replica = Replica::default();
    for wrong in [None, Some(node(2, 100)), Some(node(1, 0))] {
        let refused = Err(RefusalKind::Invalid);
        assert_eq!(
            change(&mut replica, bootstrap(wrong.clone())),
            refused,
            "{wrong:?}"
        );
    }
    assert_eq!(
        id(change(&mut replica, bootstrap(Some(draining(node(0, 100)))))),
        1
    );
    assert_eq!(
        known(&replica, 1),
        Node {
            id: 1,
            ..node(0, 100)
        }
    );
}

#[test]
fn node_can_update_its_address_but_not_its_state() {
    let mut replica = cluster();
    let boots = 3;
    let request = draining(Node {
        boots,
        ..node(0, 200)
    });
    assert_eq!(id(change(&mut replica, Change::AdmitNode(request))), 2);
    let admitted = Node {
        id: 2,
        boots,
        ..node(0, 200)
    };
    assert_eq!(known(&replica, 2), admitted);
    drained(&mut replica, 2);
    let before = revision(&replica);
    drained(&mut replica, 2);
    assert_eq!(revision(&replica), before, "it was draining already");
    // A retry with a new address and an outdated boot count.
    let peer_address = String::from("elsewhere:1");
    let again = Node {
        peer_address: peer_address.clone(),
        boots: 1,
        ..node(0, 200)
    };
    for _ in 0..2 {
        assert_eq!(id(change(&mut replica, Change::AdmitNode(again.clone()))), 2);
        assert_eq!(revision(&replica), before + 1, "the second changes nothing");
    }
    let expected = draining(Node {
        peer_address,
        ..admitted
    });
    assert_eq!(known(&replica, 2), expected);
    // A restart does not change the node's state either.
    let started = Node {
        boots: 4,
        ..node(2, 200)
    };
    assert_eq!(
        change(&mut replica, Change::NodeStarted(started.clone())),
        Ok(None)
    );
    assert_eq!(known(&replica, 2), draining(started));
}

#[test]
fn requested_node_ids_must_fit_in_u32() {
    let mut replica = cluster();
    let max_id = u64::from(u32::MAX);
    let too_large = Change::AdmitNode(node(max_id + 1, 200));
    assert_eq!(change(&mut replica, too_large), Err(RefusalKind::Invalid));
    assert_eq!(
        id(change(&mut replica, Change::AdmitNode(node(max_id, 200)))),
        max_id
    );
}

#[test]
fn node_limit_excludes_removed_nodes() {
    let mut replica = cluster();
    for number in 2..=limits::NODES as u64 {
        let admitted = change(&mut replica, Change::AdmitNode(node(0, 1000 + number)));
        assert_eq!(id(admitted), number);
    }
    let more = || Change::AdmitNode(node(0, 9999));
    assert_eq!(change(&mut replica, more()), Err(RefusalKind::LimitReached));
    removed(&mut replica, 9);
    assert_eq!(id(change(&mut replica, more())), limits::NODES as u64 + 1);
}

#[test]
fn removed_node_does_not_block_a_version_upgrade() {
    let mut replica = cluster();
    let upgraded = |id, incarnation| Node {
        version: 2,
        ..node(id, incarnation)
    };
    change(&mut replica, Change::AdmitNode(node(0, 200))).expect("admitted");
    change(&mut replica, Change::NodeStarted(upgraded(1, 100))).expect("known");
    let raise = || Change::RaiseVersion(RaiseVersion { version: 2 });
    assert_eq!(change(&mut replica, raise()), Err(RefusalKind::Stale));
    removed(&mut replica, 2);
    assert_eq!(change(&mut replica, raise()), Ok(None));
}

/// The revision tells the caller which map to wait for.
#[test]
fn reply_carries_the_map_revision() {
    let mut replica = cluster();
    for frozen in [true, false, false] {
        let change = Some(Change::SetFrozen(SetFrozen { frozen }));
        let body = Body::Meta(Box::new(MetaCommand { change }));
        let actual = replica.reply(command(Space::PARTITION, body)).revision;
        assert_eq!(actual as u64, revision(&replica));
    }
    assert_eq!(revision(&replica), 3);
}

#[test]
fn voter_can_be_demoted_if_another_voter_remains() {
    let mut replica = cluster();
    change(&mut replica, Change::AdmitNode(node(0, 200))).expect("admitted");
    let vote = |replica, voter| {
        Change::SetVoter(SetVoter {
            partition: 0,
            generation: 0,
            replica,
            voter,
        })
    };
    let second = map(&replica).partitions[0].replicas[1].id;
    for (voter, generation) in [(true, 2), (false, 3), (false, 3), (true, 4)] {
        let actual = change(&mut replica, vote(second, voter)).expect("not refused");
        assert_eq!(
            actual,
            Some(Allocated {
                id: second,
                generation
            }),
            "{voter}"
        );
        assert_eq!(map(&replica).partitions[0].replicas[1].voter, voter);
    }
}

#[test]
fn replica_cannot_replace_two_others() {
    let mut replica = cluster();
    for incarnation in [200, 300] {
        change(&mut replica, Change::AdmitNode(node(0, incarnation))).expect("admitted");
    }
    let add = AddReplica {
        partition: 1,
        generation: 0,
        node: 2,
        voter: true,
    };
    change(&mut replica, Change::AddReplica(add)).expect("admitted");
    change(&mut replica, moved(2, 3)).expect("not refused");
    assert!(map(&replica).partitions[1].is_moving());
    assert!(!map(&replica).partitions[2].is_moving());
    assert_eq!(change(&mut replica, moved(1, 3)), Err(RefusalKind::Stale));
}

#[test]
fn namespace_configuration_carries_the_generation() {
    let settings = crate::command::NamespaceSettings {
        quota_bytes: 5,
        ..Default::default()
    };
    let namespace = Namespace {
        settings: Some(settings),
        generation: 3,
        ..Default::default()
    };
    let expected = crate::command::NamespaceSettings {
        generation: 3,
        ..settings
    };
    assert_eq!(namespace.configuration(), expected);
}
