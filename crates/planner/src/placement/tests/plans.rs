//! Tests of single plans. Running the model to convergence would hide unnecessary steps.

use std::collections::BTreeMap;

use machine::record::meta::{NodeState, Replica};
use types::{NodeId, PartitionId, ReplicaId};

use super::{Model, planned};
use crate::input::{ObservedPartition, PlacementPolicy};
use crate::placement::{Step, is_converged, plan_placement};

fn plan(model: &Model, changes_in_flight: usize) -> Vec<Step> {
    let policy = PlacementPolicy {
        changes_in_flight,
        ..PlacementPolicy::default()
    };
    plan_placement(&model.map, &model.observed, &policy)
}

/// Returns a converged cluster with a fourth node that holds only a meta replica.
fn joined(partitions: u32) -> Model {
    let mut model = Model::new(3, partitions);
    model.converge();
    model.join(4);
    let steps = plan(&model, 48);
    assert_eq!(steps.len(), 1, "the meta partition comes first: {steps:?}");
    steps.into_iter().for_each(|step| model.perform(step));
    model.settle();
    model
}

fn group(model: &mut Model, partition: u32) -> &mut ObservedPartition {
    let id = PartitionId(partition);
    model
        .observed
        .partitions
        .get_mut(&id)
        .expect("the partition is observed")
}

/// Counts the occurrences of each node.
fn counted(nodes: impl Iterator<Item = NodeId>) -> Vec<(u64, usize)> {
    let mut counts = BTreeMap::new();
    nodes.for_each(|node| *counts.entry(node.0).or_default() += 1);
    counts.into_iter().collect()
}

#[test]
fn adds_only_missing_replicas_and_spreads_them() {
    let mut model = Model::new(6, 10);
    model.settle();
    let added = plan(&model, 48).into_iter().filter_map(|step| match step {
        Step::Add { partition, node, .. } if partition != PartitionId::META => Some(node),
        _ => None,
    });
    assert_eq!(counted(added), vec![(2, 4), (3, 4), (4, 4), (5, 4), (6, 4)]);
}

/// Places the voters of partitions 1, 2 and so on on the given nodes.
fn place(model: &mut Model, nodes: &[&[u64]]) {
    for (partition, nodes) in model.map.partitions[1..].iter_mut().zip(nodes) {
        partition.replicas.clear();
        for node in *nodes {
            let id = u64::from(partition.id) * 100 + node;
            partition.replicas.push(voter(id, *node));
        }
    }
    model.settle();
}

fn voter(id: u64, node: u64) -> Replica {
    Replica {
        id,
        node,
        voter: true,
        ..Replica::default()
    }
}

#[test]
fn removal_lowers_node_load_within_same_plan() {
    let mut model = joined(3);
    place(&mut model, &[&[1, 3, 4], &[1, 3], &[1, 2, 3]]);
    let added = |model: &Model| {
        let steps = plan(model, 48).into_iter();
        steps.filter_map(|step| match step {
            Step::Add { partition, node, .. } => Some((partition.0, node.0)),
            _ => None,
        })
    };
    let first = |model: &Model| added(model).next();
    assert_eq!(first(&model), Some((2, 2)), "nodes 2 and 4 hold one each");
    model.observed.corrupt.insert(ReplicaId(104));
    assert_eq!(first(&model), Some((2, 4)), "node 4 is about to hold none");
}

#[test]
fn plan_respects_in_flight_limit() {
    let mut model = Model::new(3, 16);
    model.settle();
    for changes_in_flight in [0, 1, 4, 9] {
        let mut started: Vec<_> = plan(&model, changes_in_flight)
            .iter()
            .map(Step::partition)
            .collect();
        started.dedup();
        assert_eq!(started.len(), changes_in_flight);
    }
}

#[test]
fn ongoing_changes_count_as_in_flight() {
    let mut model = joined(8);
    for partition in 1..=4 {
        group(&mut model, partition).voters.pop_first();
    }
    let removed = model.map.partitions[7].replicas.pop().expect("placed");
    group(&mut model, 7).voters.remove(&ReplicaId(removed.id));
    assert_eq!(plan(&model, 4), vec![], "four changes are in flight");
    assert_eq!(plan(&model, 5).len(), 1, "one more change may start");
}

/// Partitions assigned to a node that joined and then died stay blocked, but the others must make progress.
#[test]
fn changes_blocked_on_dead_node_do_not_block_others() {
    let mut model = joined(8);
    model.join(9);
    for partition in 1..=4 {
        model.map.partitions[partition]
            .replicas
            .push(voter(900 + partition as u64, 9));
    }
    let removed = model.map.partitions[7].replicas.pop().expect("placed");
    group(&mut model, 7).voters.remove(&ReplicaId(removed.id));
    assert_eq!(plan(&model, 4), vec![], "four changes are in flight");
    model.observed.alive.remove(&NodeId(9));
    let planned: Vec<_> = plan(&model, 4).iter().map(Step::partition).collect();
    assert!(planned.contains(&PartitionId(7)), "{planned:?}");
}

#[test]
fn rebalancing_waits_for_other_changes() {
    let mut model = joined(8);
    assert!(!plan(&model, 48).is_empty(), "the cluster is unbalanced");
    group(&mut model, 3).voters.pop_first();
    assert_eq!(plan(&model, 48), vec![]);
}

#[test]
fn no_rebalancing_while_frozen() {
    let model = joined(8);
    let frozen = PlacementPolicy {
        frozen: true,
        ..PlacementPolicy::default()
    };
    assert_eq!(plan_placement(&model.map, &model.observed, &frozen), vec![]);
}

#[test]
fn rebalancing_skips_leaderless_partitions() {
    let mut model = joined(8);
    for partition in 1..=8 {
        group(&mut model, partition).leader = None;
    }
    assert_eq!(plan(&model, 48), vec![]);
}

#[test]
fn one_plan_balances_without_overshooting() {
    let model = joined(16);
    let steps = plan(&model, 1000);
    let from = steps.iter().filter_map(|step| match step {
        Step::Move { from, .. } => Some(*from),
        _ => None,
    });
    assert_eq!(counted(from), vec![(1, 4), (2, 4), (3, 4)]);
    let to = steps.iter().filter_map(|step| match step {
        Step::Move { to, .. } => Some(*to),
        _ => None,
    });
    assert_eq!(counted(to), vec![(4, 12)]);
}

#[test]
fn corrupt_replica_stays_while_others_lack_quorum() {
    let mut model = Model::new(3, 1);
    place(&mut model, &[&[1, 2, 3]]);
    model.observed.corrupt.insert(ReplicaId(103));
    group(&mut model, 1).caught_up.remove(&ReplicaId(102));
    assert_eq!(planned(&model, &PlacementPolicy::default()), vec![]);
    group(&mut model, 1).caught_up.insert(ReplicaId(102));
    assert_eq!(planned(&model, &PlacementPolicy::default()).len(), 1);
}

#[test]
fn corrupt_meta_replica_is_replaced() {
    let mut model = joined(1);
    let corrupt = model.map.partitions[0].replicas[1].clone();
    model.observed.corrupt.insert(ReplicaId(corrupt.id));
    model.converge();
    let replicas = &model.map.partitions[0].replicas;
    assert!(replicas.iter().all(|replica| replica.id != corrupt.id));
    assert!(replicas.iter().any(|replica| replica.node == corrupt.node));
}

#[test]
fn draining_replica_stays_until_others_catch_up() {
    let mut model = joined(1);
    place(&mut model, &[&[1, 2, 3, 4]]);
    model.set_state(4, NodeState::Draining);
    group(&mut model, 1).caught_up.remove(&ReplicaId(103));
    assert_eq!(planned(&model, &PlacementPolicy::default()), vec![]);
    group(&mut model, 1).caught_up.insert(ReplicaId(103));
    let steps = planned(&model, &PlacementPolicy::default());
    assert!(
        matches!(
            steps[..],
            [Step::Remove {
                replica: ReplicaId(104),
                ..
            }]
        ),
        "{steps:?}"
    );
}

#[test]
fn surplus_removal_ignores_learners() {
    let mut model = joined(1);
    model.join(5);
    place(&mut model, &[&[1, 2, 3, 4, 5]]);
    model.map.partitions[1].replicas[4].voter = false;
    model.settle();
    let steps = planned(&model, &PlacementPolicy::default());
    assert!(
        matches!(
            steps[..],
            [Step::Remove {
                replica: ReplicaId(104),
                ..
            }]
        ),
        "{steps:?}"
    );
}

#[test]
fn membership_is_converged_when_voters_and_learners_match() {
    let mut model = joined(1);
    place(&mut model, &[&[1, 2, 3]]);
    let partition = &mut model.map.partitions[1];
    partition.replicas[2].voter = false;
    let partition = partition.clone();
    let ids = |ids: &[u64]| ids.iter().map(|id| ReplicaId(*id)).collect();
    for (voters, learners, expected) in [
        (&[101, 102][..], &[103][..], true),
        (&[101, 102], &[], false),
        (&[101], &[103], false),
        (&[101, 102, 103], &[], false),
        (&[101, 102], &[103, 104], false),
    ] {
        let group = ObservedPartition {
            voters: ids(voters),
            learners: ids(learners),
            ..ObservedPartition::default()
        };
        assert_eq!(is_converged(&partition, &group), expected, "{group:?}");
    }
}
