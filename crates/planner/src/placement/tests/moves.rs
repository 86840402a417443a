//! Tests for completing and cancelling replica moves.

use super::*;

/// Returns a converged cluster with one data partition and a move in progress, and the replica being moved.
fn moving(voter: bool) -> (Model, Replica) {
    let mut model = Model::new(3, 1);
    model.converge();
    model.join(4);
    let partition = &mut model.map.partitions[1];
    let old = if voter {
        partition.replicas[0].clone()
    } else {
        let learner = Replica {
            id: 98,
            node: 4,
            ..Replica::default()
        };
        partition.replicas.push(learner.clone());
        model.join(5);
        learner
    };
    let node = if voter { 4 } else { 5 };
    model.map.partitions[1].replicas.push(Replica {
        id: 99,
        node,
        voter,
        replaces: old.id,
        ..Replica::default()
    });
    model.settle();
    (model, old)
}

#[test]
fn moved_replica_is_removed_once_replacement_catches_up() {
    for voter in [true, false] {
        let (mut model, old) = moving(voter);
        let group = model
            .observed
            .partitions
            .get_mut(&PartitionId(1))
            .expect("it is observed");
        group.caught_up.remove(&ReplicaId(99));
        // Even though placement is not frozen, neither replica is removed as surplus.
        assert_eq!(planned(&model, &PlacementPolicy::default()), vec![]);
        let group = model
            .observed
            .partitions
            .get_mut(&PartitionId(1))
            .expect("it is observed");
        group.caught_up.insert(ReplicaId(99));
        let frozen = PlacementPolicy {
            frozen: true,
            ..PlacementPolicy::default()
        };
        let steps = planned(&model, &frozen);
        let is_old = |step: &Step| matches!(step, Step::Remove { replica, .. } if replica.0 == old.id);
        assert!(steps.len() == 1 && is_old(&steps[0]), "{steps:?}");
    }
}

#[test]
fn move_waits_if_removal_would_lose_quorum() {
    let (mut model, _) = moving(true);
    let others: Vec<ReplicaId> = model.map.partitions[1].replicas[1..3]
        .iter()
        .map(|replica| ReplicaId(replica.id))
        .collect();
    let group = model
        .observed
        .partitions
        .get_mut(&PartitionId(1))
        .expect("it is observed");
    group.caught_up.retain(|id| !others.contains(id));
    assert_eq!(planned(&model, &PlacementPolicy::default()), vec![]);
}

/// Checks that the old replica survives once placement converges.
fn check_cancelled(model: &mut Model, old: &Replica) {
    model.converge();
    model.check_placed();
    let replicas = &model.map.partitions[1].replicas;
    assert!(
        replicas.iter().any(|replica| replica.id == old.id),
        "{replicas:?}"
    );
}

#[test]
fn move_to_draining_node_is_cancelled() {
    let (mut model, old) = moving(true);
    model.set_state(4, NodeState::Draining);
    check_cancelled(&mut model, &old);
}

/// The new replica has not caught up, and never will if its node is dead.
#[test]
fn move_to_draining_node_is_cancelled_before_catch_up() {
    let (mut model, old) = moving(true);
    let group = model
        .observed
        .partitions
        .get_mut(&PartitionId(1))
        .expect("it is observed");
    group.voters.remove(&ReplicaId(99));
    group.caught_up.remove(&ReplicaId(99));
    group.learners.insert(ReplicaId(99));
    model.observed.alive.remove(&NodeId(4));
    assert_eq!(
        planned(&model, &PlacementPolicy::default()),
        vec![],
        "the node may come back"
    );
    model.set_state(4, NodeState::Draining);
    let steps = planned(&model, &PlacementPolicy::default());
    let is_new = |step: &Step| {
        matches!(
            step,
            Step::Remove {
                replica: ReplicaId(99),
                ..
            }
        )
    };
    assert!(steps.len() == 1 && is_new(&steps[0]), "{steps:?}");
    check_cancelled(&mut model, &old);
}

#[test]
fn pending_meta_voter_on_draining_node_is_demoted() {
    let mut model = Model::new(4, 1);
    model.converge();
    let meta = &model.map.partitions[0];
    let new = meta
        .replicas
        .iter()
        .find(|replica| replica.voter)
        .expect("there is a voter");
    let id = ReplicaId(new.id);
    let node = new.node;
    let group = model
        .observed
        .partitions
        .get_mut(&PartitionId::META)
        .expect("it is observed");
    group.voters.remove(&id);
    group.caught_up.remove(&id);
    group.learners.insert(id);
    model.observed.alive.remove(&NodeId(node));
    model.set_state(node, NodeState::Draining);
    let steps = plan_placement(&model.map, &model.observed, &PlacementPolicy::default());
    let demoted =
        |step: &Step| matches!(step, Step::SetVoter { replica, voter: false, .. } if *replica == id);
    assert!(steps.iter().any(demoted), "{steps:?}");
}
