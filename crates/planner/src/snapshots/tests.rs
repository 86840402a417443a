//! Table-driven tests for assigning snapshot tasks to nodes.

use std::collections::BTreeMap;

use machine::record::meta::{Cluster, ClusterMap, Node, NodeState, Partition, Replica};
use machine::record::snapshot::{
    Cause, Failure, FailureCause, Job, JobState, LatestSnapshot, RunningAttempt, Snapshots, Taken, Task,
    TaskAssignment, Waiter,
};
use types::{NodeId, PartitionId, ReplicaId};

use super::{ObservedSnapshots, SnapshotInput, SnapshotLimits, SnapshotPlan, plan_snapshots};
use crate::input::{ObservedCluster, ObservedPartition};

mod schedules;
mod world;

/// Planner inputs in which job 1 is manual, job 2 is scheduled, and the clock is at 1000 s.
struct Model {
    map: ClusterMap,
    snapshots: Snapshots,
    nodes: ObservedCluster,
    partitions: ObservedSnapshots,
    now_ms: u64,
}

/// Builds three nodes with a replica of every partition. Node 1 leads them all, at log index 50.
fn model(partitions: u32) -> Model {
    let mut model = Model {
        map: ClusterMap::default(),
        snapshots: Snapshots::default(),
        nodes: ObservedCluster::default(),
        partitions: ObservedSnapshots::default(),
        now_ms: 1_000_000,
    };
    model.map.cluster = Some(Cluster::default());
    for id in 1..=3 {
        model.map.nodes.push(Node {
            id,
            ..Node::default()
        });
        model.nodes.alive.insert(NodeId(id));
    }
    for id in 0..=partitions {
        let replicas = (1..=3).map(|node| Replica {
            id: replica(id, node).0,
            node,
            voter: true,
            ..Replica::default()
        });
        model.map.partitions.push(Partition {
            id,
            generation: 1,
            replicas: replicas.collect(),
            kept_voters: 0,
        });
        let all = (1..=3).map(|node| replica(id, node));
        let group = ObservedPartition {
            leader: Some(NodeId(1)),
            caught_up: all.collect(),
            ..ObservedPartition::default()
        };
        model.nodes.partitions.insert(PartitionId(id), group);
        model.partitions.applied.insert(PartitionId(id), 50);
    }
    for (id, cause) in [(1, Cause::Manual), (2, Cause::Interval)] {
        model.snapshots.jobs.push(Job {
            id,
            cause: cause as i32,
            ..Job::default()
        });
    }
    model
}

fn replica(partition: u32, node: u64) -> ReplicaId {
    ReplicaId(u64::from(partition) * 100 + node)
}

impl Model {
    /// Adds a task that `job` requested one second ago.
    fn with_task(mut self, partition: u32, job: u64) -> Model {
        let waiter = Waiter {
            job,
            ..Waiter::default()
        };
        self.snapshots.tasks.push(Task {
            partition,
            generation: u64::from(partition) + 70,
            waiters: vec![waiter],
            started_ms: self.now_ms - 1000,
            since_ms: self.now_ms - 1000,
            first_attempt: 1,
            ..Task::default()
        });
        self
    }

    fn task(&mut self) -> &mut Task {
        self.snapshots.tasks.last_mut().expect("a task was added")
    }

    fn taken_by(&mut self, partition: u32, node: u64, started_ms: u64) {
        self.snapshots.latest.push(LatestSnapshot {
            partition,
            node,
            started_ms,
            taken: Taken {
                index: 40,
                ..Taken::default()
            },
            ..LatestSnapshot::default()
        });
    }

    fn failed(&mut self, node: u64, cause: FailureCause) {
        let failure = Failure {
            node,
            cause: cause as i32,
            ..Failure::default()
        };
        self.task().failures.push(failure);
    }

    fn runs(&mut self, node: u64) {
        self.task().running = Some(RunningAttempt {
            attempt: 9,
            node,
            min_index: 0,
        });
    }

    fn group(&mut self) -> &mut ObservedPartition {
        let group = self.nodes.partitions.get_mut(&PartitionId(1));
        group.expect("it is observed")
    }

    fn input(&self) -> SnapshotInput<'_> {
        SnapshotInput {
            map: &self.map,
            snapshots: &self.snapshots,
            nodes: &self.nodes,
            partitions: &self.partitions,
            now_ms: self.now_ms,
        }
    }

    fn plan(&self, limits: SnapshotLimits) -> SnapshotPlan {
        plan_snapshots(self.input(), &limits)
    }
}

/// Checks which node is assigned partition 1 after `change`.
fn check(expected: Option<u64>, name: &str, change: impl FnOnce(&mut Model)) {
    let mut model = model(1).with_task(1, 1);
    change(&mut model);
    let plan = model.plan(SnapshotLimits::default());
    let expected = expected.map(|node| TaskAssignment {
        partition: 1,
        generation: 71,
        node,
        min_index: 0,
    });
    assert_eq!(
        (plan.assign.first(), &plan.fail),
        (expected.as_ref(), &vec![]),
        "{name}"
    );
}

#[test]
fn task_goes_to_preferred_node() {
    check(Some(2), "a follower", |_| {});
    check(Some(3), "the node that took the previous snapshot", |model| {
        model.taken_by(1, 3, 1)
    });
    check(
        Some(2),
        "a follower, even if the leader took the previous snapshot",
        |model| {
            model.taken_by(1, 1, 1);
        },
    );
    check(Some(3), "not a dead node", |model| {
        model.nodes.alive.remove(&NodeId(2));
    });
    check(Some(3), "not a full node", |model| {
        model.nodes.full.insert(NodeId(2));
    });
    check(Some(3), "not a lagging replica", |model| {
        model.group().caught_up.remove(&replica(1, 2));
    });
    check(Some(3), "not a draining node", |model| {
        model.map.nodes[1].set_state(NodeState::Draining);
    });
    check(Some(1), "the leader, if no follower is eligible", |model| {
        model.group().caught_up.retain(|id| *id == replica(1, 1));
    });
    check(
        Some(3),
        "another node, immediately after a node was lost",
        |model| {
            model.failed(2, FailureCause::NodeLost);
            model.task().since_ms = model.now_ms;
        },
    );
    check(Some(1), "the leader, after failures on all followers", |model| {
        model.failed(2, FailureCause::Disk);
        model.failed(3, FailureCause::NodeLost);
    });
    check(None, "no node during the backoff", |model| {
        model.failed(2, FailureCause::Disk);
        model.task().since_ms = model.now_ms - 999;
    });
    check(None, "no node while an attempt is running", |model| model.runs(2));
}

#[test]
fn backoff_doubles_up_to_maximum() {
    let limits = SnapshotLimits::default();
    let mut model = model(1).with_task(1, 1);
    for pause_s in [1, 2, 4, 8, 16, 32, 60, 60] {
        model.failed(0, FailureCause::Disk);
        for (passed_ms, assigned) in [(pause_s * 1000 - 1, 0), (pause_s * 1000, 1)] {
            model.task().since_ms = model.now_ms - passed_ms;
            assert_eq!(model.plan(limits).assign.len(), assigned, "after {passed_ms} ms");
        }
    }
}

#[test]
fn backoff_stays_short_after_repository_errors() {
    let mut model = model(1).with_task(1, 1);
    for _ in 0..7 {
        model.failed(0, FailureCause::Repository);
        for (passed_ms, assigned) in [(199, 0), (200, 1)] {
            model.task().since_ms = model.now_ms - passed_ms;
            assert_eq!(model.plan(SnapshotLimits::default()).assign.len(), assigned);
        }
    }
}

/// Checks that partition 1 fails without being assigned after `change`.
fn check_fails(node: u64, cause: FailureCause, text: &str, change: impl FnOnce(&mut Model)) {
    let mut model = model(1).with_task(1, 1);
    change(&mut model);
    let plan = model.plan(SnapshotLimits::default());
    assert_eq!((plan.assign.len(), plan.fail.len()), (0, 1), "{text}");
    let failed = &plan.fail[0];
    assert_eq!((failed.partition, failed.generation), (1, 71), "{text}");
    let failure = &failed.failure;
    assert_eq!(
        (failure.node, failure.cause(), failure.text.as_str()),
        (node, cause, text)
    );
    assert_eq!(plan.changes().len(), 1);
}

#[test]
fn stuck_or_unassignable_tasks_fail() {
    use FailureCause::{NoReplica, NodeLost, TooOld};
    check_fails(2, NodeLost, "node 2 is unreachable", |model| {
        model.runs(2);
        model.nodes.alive.remove(&NodeId(2));
    });
    check_fails(2, NodeLost, "attempt on node 2 is making no progress", |model| {
        model.runs(2);
        model.partitions.stalled.insert(9);
    });
    check_fails(
        2,
        NodeLost,
        "attempt on node 2 timed out after 86400 s",
        |model| {
            model.runs(2);
            model.now_ms += 86_400_000;
        },
    );
    check_fails(0, NoReplica, "partition has no leader", |model| {
        model.nodes.partitions.clear();
    });
    check_fails(
        0,
        NoReplica,
        "no caught-up replica is on a reachable node with free disk space",
        |model| {
            model.nodes.alive.clear();
        },
    );
    check_fails(0, TooOld, "partition has only applied log index 50", |model| {
        model.task().waiters[0].min_index = 51;
    });
}

#[test]
fn task_outwaits_an_election_but_not_a_lost_quorum() {
    let causes = |leaderless_ms, waited_ms: u64| {
        let mut model = model(2).with_task(2, 1).with_task(1, 1);
        model.nodes.partitions.remove(&PartitionId(1));
        model
            .partitions
            .leaderless_ms
            .insert(PartitionId(1), leaderless_ms);
        model.task().started_ms = model.now_ms - waited_ms;
        let plan = model.plan(SnapshotLimits::default());
        assert_eq!(order(&plan), [2], "the other partition goes on");
        plan.fail
            .iter()
            .map(|task| task.failure.cause())
            .collect::<Vec<_>>()
    };
    assert_eq!(causes(9_999, 60_000), []);
    assert_eq!(causes(60_000, 2_999), []);
    assert_eq!(causes(10_000, 3_000), [FailureCause::NoQuorum]);
}

#[test]
fn task_waits_briefly_for_leader_to_apply_index() {
    let mut model = model(1).with_task(1, 1);
    model.task().waiters[0].min_index = 51;
    model.task().since_ms = model.now_ms;
    assert_eq!(model.plan(SnapshotLimits::default()), SnapshotPlan::default());
}

#[test]
fn progressing_attempt_may_run_long() {
    let mut model = model(1).with_task(1, 1);
    model.runs(2);
    model.now_ms += 70 * 60 * 1000;
    assert_eq!(model.plan(SnapshotLimits::default()), SnapshotPlan::default());
}

#[test]
fn unapplied_index_does_not_block_other_jobs() {
    let mut model = model(1).with_task(1, 1);
    let waiter = |min_index| Waiter {
        job: 2,
        min_index,
        failures: 0,
    };
    model.task().waiters.extend([waiter(50), waiter(51)]);
    assert_eq!(model.plan(SnapshotLimits::default()).assign[0].min_index, 50);
}

fn order(plan: &SnapshotPlan) -> Vec<u32> {
    plan.assign.iter().map(|assigned| assigned.partition).collect()
}

#[test]
fn tasks_are_assigned_by_priority() {
    let mut model = model(5)
        .with_task(1, 2)
        .with_task(2, 2)
        .with_task(3, 1)
        .with_task(4, 1)
        .with_task(5, 2);
    for (partition, started_ms) in [(1, 50), (2, 40), (3, 90), (4, 80), (5, 99)] {
        model.taken_by(partition, 2, started_ms);
    }
    let limits = SnapshotLimits::default();
    assert_eq!(order(&model.plan(limits)), vec![4, 3, 2, 1, 5]);
    model.task().started_ms = model.now_ms - limits.starving_ms;
    assert_eq!(order(&model.plan(limits)), vec![5, 4, 3, 2, 1]);
}

#[test]
fn assignments_respect_limits_and_spread_load() {
    let mut model = (1..=9).fold(model(9), |model, partition| model.with_task(partition, 1));
    let planned = |model: &mut Model, cluster, node| {
        model.snapshots.counters.attempts_override = cluster;
        let limits = SnapshotLimits {
            attempts_per_node: node,
            ..SnapshotLimits::default()
        };
        let mut counts = BTreeMap::<u64, usize>::new();
        for assigned in model.plan(limits).assign {
            *counts.entry(assigned.node).or_default() += 1;
        }
        counts.into_iter().collect::<Vec<_>>()
    };
    assert_eq!(planned(&mut model, 100, 100), vec![(2, 5), (3, 4)]);
    assert_eq!(planned(&mut model, 100, 3), vec![(2, 3), (3, 3)]);
    assert_eq!(planned(&mut model, 5, 100), vec![(2, 3), (3, 2)]);
    model.runs(3);
    assert_eq!(
        planned(&mut model, 100, 3),
        vec![(2, 3), (3, 2)],
        "one attempt is in flight"
    );
    assert_eq!(planned(&mut model, 1, 3), vec![]);
    // Node 2 took all previous snapshots, so tasks wait for it until `reuse_wait_ms` has passed.
    (1..=9).for_each(|partition| model.taken_by(partition, 2, 1));
    assert_eq!(planned(&mut model, 100, 3), vec![(2, 3)]);
    model.now_ms += SnapshotLimits::default().reuse_wait_ms;
    assert_eq!(planned(&mut model, 100, 3), vec![(2, 3), (3, 2)]);
}

#[test]
fn set_is_published_until_its_deadline() {
    let mut model = model(1);
    model.snapshots.jobs[1].set_state(JobState::Publishing);
    model.snapshots.jobs[1].taken_ms = model.now_ms;
    let limits = SnapshotLimits::default();
    assert_eq!(model.plan(limits).publish, vec![2]);
    model.now_ms += limits.publish_ms;
    let plan = model.plan(limits);
    assert_eq!((plan.publish.len(), plan.finish[0].job), (0, 2));
    assert_eq!(plan.finish[0].text, "timed out publishing the set after 1800 s");
}
