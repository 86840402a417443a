//! Tests placement against a model cluster that executes plans, fully or in part.

mod moves;
mod plans;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{Cluster, ClusterMap, Node, NodeState, Partition, Replica};
use proptest::prelude::*;
use types::epoch::CLUSTER_VERSION;
use types::{NodeId, PartitionId, ReplicaId};

use super::{Step, plan_placement};
use crate::input::{ObservedCluster, PlacementPolicy};

/// A model cluster whose Raft memberships follow the cluster map.
struct Model {
    map: ClusterMap,
    observed: ObservedCluster,
    next: u64,
    steps: usize,
}

impl Model {
    fn new(nodes: u64, partitions: u32) -> Model {
        let mut map = ClusterMap {
            cluster: Some(Cluster {
                version: CLUSTER_VERSION.0,
                ..Cluster::default()
            }),
            ..ClusterMap::default()
        };
        let mut next = 1;
        for id in 0..=partitions {
            let replica = Replica {
                id: next,
                node: 1,
                voter: true,
                founder: true,
                ..Replica::default()
            };
            map.partitions.push(Partition {
                id,
                generation: 1,
                replicas: vec![replica],
                kept_voters: 0,
            });
            next += 1;
        }
        let mut model = Model {
            map,
            observed: ObservedCluster::default(),
            next,
            steps: 0,
        };
        for id in 1..=nodes {
            model.join(id);
        }
        model
    }

    fn join(&mut self, id: u64) {
        self.map.nodes.push(Node {
            id,
            ..Default::default()
        });
        self.observed.alive.insert(NodeId(id));
    }

    fn set_state(&mut self, id: u64, state: NodeState) {
        let node = self
            .map
            .nodes
            .iter_mut()
            .find(|node| node.id == id)
            .expect("it exists");
        node.state = state as i32;
    }

    /// Converges every group's membership to the cluster map.
    fn settle(&mut self) {
        for partition in &self.map.partitions {
            let group = self
                .observed
                .partitions
                .entry(PartitionId(partition.id))
                .or_default();
            let ids = |voter: bool| -> BTreeSet<ReplicaId> {
                partition
                    .replicas
                    .iter()
                    .filter(|r| r.voter == voter)
                    .map(|r| ReplicaId(r.id))
                    .collect()
            };
            group.voters = ids(true);
            group.learners = ids(false);
            group.caught_up = group.voters.union(&group.learners).copied().collect();
            group.leader = partition
                .replicas
                .iter()
                .find(|r| r.voter)
                .map(|r| NodeId(r.node));
        }
    }

    fn perform(&mut self, step: Step) {
        self.steps += 1;
        let id = step.partition();
        let partition = self
            .map
            .partitions
            .iter_mut()
            .find(|p| p.id == id.0)
            .expect("it exists");
        let generation = match &step {
            Step::Add { generation, .. }
            | Step::Move { generation, .. }
            | Step::Remove { generation, .. }
            | Step::SetVoter { generation, .. } => *generation,
        };
        assert_eq!(partition.generation, generation, "{step:?} is stale");
        partition.generation += 1;
        match step {
            Step::Add { node, voter, .. } => {
                assert!(
                    !partition.replicas.iter().any(|r| r.node == node.0),
                    "two replicas of {id} on node {node}"
                );
                partition.replicas.push(Replica {
                    id: self.next,
                    node: node.0,
                    voter,
                    ..Replica::default()
                });
                self.next += 1;
            }
            Step::Move { from, to, .. } => {
                assert!(
                    !partition.replicas.iter().any(|r| r.node == to.0),
                    "two replicas of {id} on node {to}"
                );
                let old = partition
                    .replicas
                    .iter()
                    .find(|r| r.node == from.0)
                    .expect("it exists");
                let replacement = Replica {
                    id: self.next,
                    node: to.0,
                    voter: old.voter,
                    replaces: old.id,
                    ..Replica::default()
                };
                partition.replicas.push(replacement);
                self.next += 1;
            }
            Step::Remove { replica, .. } => {
                let position = partition.replicas.iter().position(|r| r.id == replica.0);
                let replaced = position.map_or(0, |index| partition.replicas.remove(index).replaces);
                let replacement = partition.replicas.iter_mut().find(|r| r.replaces == replica.0);
                if let Some(replacement) = replacement {
                    replacement.replaces = replaced;
                }
                assert!(
                    partition.replicas.iter().any(|r| r.voter),
                    "{id} lost its last voter"
                );
            }
            Step::SetVoter { replica, voter, .. } => {
                let found = partition
                    .replicas
                    .iter_mut()
                    .find(|r| r.id == replica.0)
                    .expect("it exists");
                found.voter = voter;
                assert!(
                    partition.replicas.iter().any(|r| r.voter),
                    "{id} lost its last voter"
                );
            }
        }
    }

    /// Plans and executes steps until the plan is empty.
    fn converge(&mut self) {
        for _ in 0..10_000 {
            self.settle();
            let plan = plan_placement(&self.map, &self.observed, &PlacementPolicy::default());
            if plan.is_empty() {
                return;
            }
            plan.into_iter().for_each(|step| self.perform(step));
        }
        panic!("placement did not converge");
    }

    /// Starts an operator's move of a replica to node `to`, if that node can take it.
    fn begin_move(&mut self, n: usize, to: u64) {
        let partition = &self.map.partitions[1 + n % (self.map.partitions.len() - 1)];
        let active = |id: u64| {
            let node = self.map.nodes.iter().find(|node| node.id == id);
            node.is_some_and(|node| node.state == NodeState::Active as i32)
        };
        let staying = partition
            .replicas
            .iter()
            .find(|replica| partition.replacement_for(replica.id).is_none());
        let holds = partition.replicas.iter().any(|replica| replica.node == to);
        if let (Some(old), true, false) = (staying, active(to), holds) {
            self.perform(Step::Move {
                partition: PartitionId(partition.id),
                generation: partition.generation,
                from: NodeId(old.node),
                to: NodeId(to),
                reason: "operator request",
            });
        }
    }

    fn counts(&self) -> BTreeMap<u64, usize> {
        let mut counts: BTreeMap<u64, usize> = self
            .map
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active as i32)
            .map(|node| (node.id, 0))
            .collect();
        for replica in self.map.partitions.iter().skip(1).flat_map(|p| &p.replicas) {
            *counts.entry(replica.node).or_default() += 1;
        }
        counts
    }

    fn check_placed(&self) {
        let active = self
            .map
            .nodes
            .iter()
            .filter(|n| n.state == NodeState::Active as i32)
            .count();
        for partition in &self.map.partitions {
            let voters = partition.replicas.iter().filter(|r| r.voter).count();
            let expected = if partition.id == 0 && active >= 5 {
                5
            } else {
                active.min(3)
            };
            assert_eq!(voters, expected, "partition {}", partition.id);
            let nodes: BTreeSet<_> = partition.replicas.iter().map(|r| r.node).collect();
            assert_eq!(
                nodes.len(),
                partition.replicas.len(),
                "partition {}",
                partition.id
            );
        }
        let counts = self.counts();
        let least = counts.values().min();
        let most = counts.values().max();
        assert!(
            most.zip(least).is_none_or(|(most, least)| most - least <= 1),
            "uneven: {counts:?}"
        );
    }
}

#[test]
fn three_new_nodes_converge_in_fewest_steps() {
    let mut model = Model::new(3, 16);
    model.converge();
    model.check_placed();
    // Two additions for each of 16 partitions, plus two learners and two promotions in the meta partition.
    assert_eq!(model.steps, 16 * 2 + 2 + 2);
}

#[test]
fn single_node_needs_no_steps() {
    let mut model = Model::new(1, 4);
    model.converge();
    assert_eq!(model.steps, 0);
}

#[test]
fn fourth_node_takes_its_share_then_drains_to_nothing() {
    let mut model = Model::new(3, 16);
    model.converge();
    model.join(4);
    model.converge();
    model.check_placed();
    assert_eq!(model.counts()[&4], 12);
    model.set_state(4, NodeState::Draining);
    model.converge();
    model.check_placed();
    assert!(!model.counts().contains_key(&4));
}

#[test]
fn full_node_gets_no_replica() {
    let mut model = Model::new(4, 8);
    model.observed.full.insert(NodeId(2));
    model.converge();
    assert_eq!(model.counts()[&2], 0);
    model.observed.full.clear();
    model.converge();
    model.check_placed();
}

#[test]
fn nothing_is_planned_without_a_leader() {
    let mut model = Model::new(3, 4);
    model.settle();
    model
        .observed
        .partitions
        .values_mut()
        .for_each(|group| group.leader = None);
    assert_eq!(
        plan_placement(&model.map, &model.observed, &PlacementPolicy::default()),
        vec![]
    );
}

#[test]
fn rebalancing_limits_concurrent_moves() {
    let mut model = Model::new(3, 40);
    model.settle();
    model.converge();
    model.join(4);
    // The meta partition comes first.
    let plan = plan_placement(&model.map, &model.observed, &PlacementPolicy::default());
    assert_eq!(plan.len(), 1, "{plan:?}");
    plan.into_iter().for_each(|step| model.perform(step));
    model.settle();
    for changes_in_flight in [4, 8, 16] {
        let policy = PlacementPolicy {
            changes_in_flight,
            ..PlacementPolicy::default()
        };
        let plan = plan_placement(&model.map, &model.observed, &policy);
        let spread = plan
            .iter()
            .filter(|step| matches!(step, Step::Move { .. }))
            .count();
        assert_eq!(spread, changes_in_flight / 4, "{plan:?}");
    }
}

#[test]
fn draining_meta_voter_stays_until_others_catch_up() {
    let mut model = Model::new(4, 1);
    model.converge();
    let replicas = &mut model.map.partitions[0].replicas;
    replicas.iter_mut().for_each(|replica| replica.voter = true);
    let lagging = replicas.iter().find(|replica| replica.node == 3);
    let lagging = ReplicaId(lagging.expect("every node has a meta replica").id);
    model.settle();
    model.set_state(2, NodeState::Draining);
    let demoted = |model: &Model| {
        let plan = plan_placement(&model.map, &model.observed, &PlacementPolicy::default());
        plan.iter().any(|step| {
            step.partition() == PartitionId::META && matches!(step, Step::SetVoter { voter: false, .. })
        })
    };
    assert!(demoted(&model), "three other voters have caught up");
    let group = model
        .observed
        .partitions
        .get_mut(&PartitionId::META)
        .expect("it is observed");
    group.caught_up.remove(&lagging);
    assert!(!demoted(&model), "only two other voters have caught up");
}

/// Removing the live replica first would leave the remaining voters without a quorum.
#[test]
fn dead_draining_node_is_removed_before_live_one() {
    let mut model = Model::new(3, 1);
    model.converge();
    let replicas = model.map.partitions.iter().flat_map(|it| it.replicas.clone());
    let dead: BTreeSet<ReplicaId> = replicas
        .filter(|it| it.node == 3)
        .map(|it| ReplicaId(it.id))
        .collect();
    model.observed.alive.remove(&NodeId(3));
    let settle = |model: &mut Model| {
        model.settle();
        for group in model.observed.partitions.values_mut() {
            group.caught_up.retain(|id| !dead.contains(id));
        }
    };
    let plan = |model: &Model| plan_placement(&model.map, &model.observed, &PlacementPolicy::default());
    settle(&mut model);
    model.set_state(2, NodeState::Draining);
    assert_eq!(
        plan(&model),
        [],
        "the dead node is not draining, so quorum needs node 2"
    );
    model.set_state(3, NodeState::Draining);
    let steps = plan(&model);
    let is_dead = steps.iter().map(|step| match step {
        Step::Remove { replica, .. } | Step::SetVoter { replica, .. } => dead.contains(replica),
        Step::Add { .. } | Step::Move { .. } => panic!("no node can take a replica: {step:?}"),
    });
    assert_eq!(
        is_dead.collect::<Vec<_>>(),
        [true, false, true, false],
        "{steps:?}"
    );
}

#[test]
fn surplus_is_removed_unless_an_operator_added_it_or_placement_is_frozen() {
    let mut model = Model::new(3, 1);
    model.converge();
    model.join(4);
    let extra = Replica {
        id: 99,
        node: 4,
        voter: true,
        ..Replica::default()
    };
    model.map.partitions[1].replicas.push(extra);
    model.settle();
    let steps = planned(&model, &PlacementPolicy::default());
    assert!(matches!(steps[..], [Step::Remove { .. }]), "{steps:?}");
    let frozen = PlacementPolicy {
        frozen: true,
        ..PlacementPolicy::default()
    };
    assert_eq!(planned(&model, &frozen), vec![]);
    model.map.partitions[1].kept_voters = 4;
    assert_eq!(planned(&model, &PlacementPolicy::default()), vec![]);
}

/// Returns the steps planned for partition 1.
fn planned(model: &Model, policy: &PlacementPolicy) -> Vec<Step> {
    let steps = plan_placement(&model.map, &model.observed, policy);
    steps.into_iter().filter(|step| step.partition().0 == 1).collect()
}

#[test]
fn corrupt_replica_is_replaced_under_new_id() {
    let mut model = Model::new(3, 1);
    model.converge();
    let corrupt = model.map.partitions[1].replicas[1].clone();
    model.observed.corrupt.insert(ReplicaId(corrupt.id));
    model.converge();
    model.check_placed();
    assert!(
        model.map.partitions[1]
            .replicas
            .iter()
            .all(|r| r.id != corrupt.id)
    );
}

#[derive(Debug, Clone)]
enum Event {
    Join,
    Drain(u64),
    Undrain(u64),
    Corrupt(usize),
    Move(usize, u64),
    Wait,
}

fn event_strategy() -> impl Strategy<Value = Event> {
    prop_oneof![
        Just(Event::Join),
        (1u64..8).prop_map(Event::Drain),
        (1u64..8).prop_map(Event::Undrain),
        (0usize..200).prop_map(Event::Corrupt),
        (0usize..200, 1u64..8).prop_map(|(n, to)| Event::Move(n, to)),
        Just(Event::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn converges_after_random_events(partitions in 1u32..24, acts in proptest::collection::vec(event_strategy(), 1..12)) {
        let mut model = Model::new(3, partitions);
        for act in acts {
            let known = model.map.nodes.len() as u64;
            let active = model.map.nodes.iter().filter(|n| n.state == NodeState::Active as i32).count();
            match act {
                Event::Join if known < 7 => model.join(known + 1),
                Event::Drain(id) if id <= known && active > 1 => model.set_state(id, NodeState::Draining),
                Event::Undrain(id) if id <= known => model.set_state(id, NodeState::Active),
                Event::Corrupt(n) => {
                    let all: Vec<u64> =
                        model.map.partitions.iter().skip(1).flat_map(|p| &p.replicas).map(|r| r.id).collect();
                    model.observed.corrupt.insert(ReplicaId(all[n % all.len()]));
                }
                Event::Move(n, to) => model.begin_move(n, to),
                Event::Join | Event::Drain(_) | Event::Undrain(_) | Event::Wait => {}
            }
            // Execute only one plan, so that later events hit moves in progress.
            model.settle();
            for step in plan_placement(&model.map, &model.observed, &PlacementPolicy::default()) {
                model.perform(step);
            }
        }
        model.converge();
        let active = model.map.nodes.iter().filter(|n| n.state == NodeState::Active as i32).count();
        for partition in &model.map.partitions[1..] {
            let broken_left = partition.replicas.iter().any(|r| model.observed.corrupt.contains(&ReplicaId(r.id)));
            if !broken_left {
                let voters = partition.replicas.iter().filter(|r| r.voter).count();
                prop_assert_eq!(voters, active.min(3), "partition {}", partition.id);
            }
        }
    }
}
