//! Property test that applies snapshot plans to the real state machine while nodes die, lag, and report late,
//! twice or never, and while the planning leader changes mid-plan. Every job must end, and no limit may be
//! exceeded at any step.

use std::collections::{BTreeMap, BTreeSet};

use machine::command::Body;
use machine::record::meta::{self, AddReplica, Bootstrap, MetaCommand, Node};
use machine::record::snapshot::{
    self as records, AttemptReport, Begin, Change, Command, Failure, Finish, JobRef, JobState, Outcome,
    Report, RequestedPartition, SetLimits, Snapshots, Taken,
};
use proptest::prelude::*;
use types::epoch::CLUSTER_VERSION;
use types::{NodeId, PartitionId, ReplicaId, Slot};

use crate::input::{ObservedCluster, ObservedPartition};
use crate::snapshots::{ObservedSnapshots, SnapshotInput, SnapshotLimits, plan_snapshots};
use crate::testing::Partition;

const PARTITIONS: u32 = 5;
/// The initial cluster-wide limit on attempts in flight.
const MAX_ATTEMPTS: u32 = 4;
const LIMITS: SnapshotLimits = SnapshotLimits {
    attempts_per_node: 2,
    attempt_ms: 20_000,
    publish_ms: 30_000,
    reuse_wait_ms: 2_000,
    behind_ms: 1_000,
    starving_ms: 40_000,
    backoff_ms: 500,
    backoff_max_ms: 8_000,
    retry_ms: 10_000,
};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The node dies.
    Crash(u64),
    Restart(u64),
    /// The node's replica of the partition falls behind.
    Lag(u64, u32),
    CatchUp(u64, u32),
    /// Leadership rotates by this many nodes.
    RotateLeaders(u64),
    /// Starts a job: first partition, number of partitions, minimum log index.
    Begin(u32, u32, u64),
    /// Cancels a job, counting back from the latest.
    Cancel(u64),
    /// Reports success or failure of any attempt so far, counting back from the latest.
    Report(u64, bool),
    /// The leader publishes a set, or fails to.
    Publish(bool),
    AdvanceClock(u64),
    /// The leader plans, and dies after proposing this many commands.
    Plan(usize),
    /// An operator sets the cluster-wide limit on attempts.
    SetLimit(u32),
}

/// How the cluster behaves after the random steps.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Healthy,
    EveryAttemptFails,
    /// No node ever reports.
    NoReports,
    AllAreDead,
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 1u64..4;
    let partition = || 0..=PARTITIONS;
    prop_oneof![
        1 => node().prop_map(Step::Crash),
        2 => node().prop_map(Step::Restart),
        1 => (node(), partition()).prop_map(|(node, id)| Step::Lag(node, id)),
        1 => (node(), partition()).prop_map(|(node, id)| Step::CatchUp(node, id)),
        1 => node().prop_map(Step::RotateLeaders),
        2 => (partition(), 1u32..7, 0u64..14).prop_map(|(id, count, index)| Step::Begin(id, count, index)),
        1 => (0u64..4).prop_map(Step::Cancel),
        6 => (0u64..6, prop::bool::weighted(0.7)).prop_map(|(back, taken)| Step::Report(back, taken)),
        1 => any::<bool>().prop_map(Step::Publish),
        3 => (0u64..9000).prop_map(Step::AdvanceClock),
        6 => (0usize..4).prop_map(Step::Plan),
        1 => (1u32..6).prop_map(Step::SetLimit),
    ]
}

struct World {
    state: Partition,
    clock_ms: u64,
    dead: BTreeSet<u64>,
    lagging: BTreeSet<(u64, u32)>,
    leader_offset: u64,
    /// The partition and node of each attempt, by attempt number.
    attempts: BTreeMap<u64, (u32, u64)>,
}

impl World {
    fn new() -> World {
        let mut world = World {
            state: Partition::default(),
            clock_ms: 0,
            dead: BTreeSet::new(),
            lagging: BTreeSet::new(),
            leader_offset: 0,
            attempts: BTreeMap::new(),
        };
        let node = |incarnation| Node {
            incarnation,
            version: CLUSTER_VERSION.0,
            ..Node::default()
        };
        world.change(meta::Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: PARTITIONS,
            node: Some(node(100)),
            version: CLUSTER_VERSION.0,
        }));
        for incarnation in [200, 300] {
            world.change(meta::Change::AdmitNode(node(incarnation)));
        }
        for partition in 1..=PARTITIONS {
            for node in [2, 3] {
                world.change(meta::Change::AddReplica(AddReplica {
                    partition,
                    generation: 0,
                    node,
                    voter: true,
                }));
            }
        }
        world.set_limit(MAX_ATTEMPTS);
        world
    }

    fn set_limit(&mut self, attempts: u32) {
        self.commit(Change::SetLimits(SetLimits { attempts }));
    }

    fn change(&mut self, change: meta::Change) {
        let command = machine::Command {
            slot: u32::from(Slot::PARTITION.0),
            body: Some(Body::Meta(Box::new(MetaCommand { change: Some(change) }))),
            ..machine::Command::default()
        };
        self.state.apply(self.clock_ms, command);
    }

    fn commit(&mut self, change: Change) {
        self.change(meta::Change::Snapshots(Command { change: Some(change) }));
        for task in self.snapshots().tasks {
            if let Some(attempt_in_flight) = task.running {
                self.attempts.insert(
                    attempt_in_flight.attempt,
                    (task.partition, attempt_in_flight.node),
                );
            }
        }
    }

    fn snapshots(&self) -> Snapshots {
        records::read(&self.state.view).expect("readable")
    }

    fn observed(&self, map: &meta::ClusterMap) -> ObservedCluster {
        let mut cluster_view = ObservedCluster {
            alive: (1..=3)
                .filter(|node| !self.dead.contains(node))
                .map(NodeId)
                .collect(),
            ..ObservedCluster::default()
        };
        for partition in &map.partitions {
            let is_alive = |node: &u64| !self.dead.contains(node);
            let mut turns = (0..3).map(|n| 1 + (self.leader_offset + u64::from(partition.id) + n) % 3);
            let Some(leader) = turns.find(is_alive) else {
                continue;
            };
            let is_caught_up = |node: u64| is_alive(&node) && !self.lagging.contains(&(node, partition.id));
            let caught_up = partition
                .replicas
                .iter()
                .filter(|replica| replica.node == leader || is_caught_up(replica.node));
            let group = ObservedPartition {
                leader: Some(NodeId(leader)),
                caught_up: caught_up.map(|replica| ReplicaId(replica.id)).collect(),
                ..ObservedPartition::default()
            };
            cluster_view.partitions.insert(PartitionId(partition.id), group);
        }
        cluster_view
    }

    /// Plans from the records alone, as a new leader would, and proposes the first `commands` commands.
    fn plan(&mut self, commands: usize) {
        let map = meta::read(&self.state.view).expect("readable");
        let snapshots = self.snapshots();
        let nodes = self.observed(&map);
        let partitions = ObservedSnapshots {
            applied: (0..=PARTITIONS).map(|id| (PartitionId(id), 10)).collect(),
            ..ObservedSnapshots::default()
        };
        let input = SnapshotInput {
            map: &map,
            snapshots: &snapshots,
            nodes: &nodes,
            partitions: &partitions,
            now_ms: self.clock_ms,
        };
        let plan = plan_snapshots(input, &LIMITS);
        for assigned in &plan.assign {
            let partition = &map.partitions[assigned.partition as usize];
            let group = &nodes.partitions[&PartitionId(assigned.partition)];
            let task = snapshots
                .tasks
                .iter()
                .find(|task| task.partition == assigned.partition);
            let failed = |node: u64| {
                let failures = task.expect("assigned").failures.iter();
                failures.filter(|failure| failure.node == node).count()
            };
            let eligible = |node: u64| {
                let mut replicas = partition.replicas.iter();
                replicas
                    .any(|replica| replica.node == node && group.caught_up.contains(&ReplicaId(replica.id)))
            };
            let node = assigned.node;
            assert!(eligible(node), "{assigned:?} names an ineligible node");
            let better = (1..=3).find(|other| {
                eligible(*other) && group.leader != Some(NodeId(*other)) && failed(*other) <= failed(node)
            });
            let is_leader = group.leader == Some(NodeId(node));
            assert!(
                !is_leader || better.is_none(),
                "{assigned:?} names the leader, but follower {better:?} is eligible"
            );
        }
        let before = self.in_flight().values().sum::<usize>();
        plan.changes()
            .into_iter()
            .take(commands)
            .for_each(|change| self.commit(change));
        let load = self.in_flight();
        assert!(
            load.values().all(|load| *load <= LIMITS.attempts_per_node),
            "{load:?}"
        );
        // Lowering the limit does not cancel attempts that are already in flight.
        let limit = before.max(self.snapshots().counters.attempts_max());
        assert!(load.values().sum::<usize>() <= limit, "{load:?}, at most {limit}");
    }

    /// Counts the attempts in flight per node.
    fn in_flight(&self) -> BTreeMap<u64, usize> {
        let mut load = BTreeMap::new();
        for attempt_in_flight in self.snapshots().tasks.iter().filter_map(|task| task.running) {
            *load.entry(attempt_in_flight.node).or_default() += 1;
        }
        load
    }

    fn report(&mut self, attempt: u64, taken: bool) {
        let (partition, node) = self.attempts[&attempt];
        let outcome = if taken {
            Outcome::Taken(Taken {
                manifest: "hash".into(),
                index: 10,
                ..Taken::default()
            })
        } else {
            Outcome::Failure(Failure::default())
        };
        let attempts = vec![AttemptReport {
            partition,
            attempt,
            node,
            outcome: Some(outcome),
        }];
        self.commit(Change::Report(Report { attempts }));
    }

    fn publish(&mut self, published: bool) {
        let jobs = self.snapshots().jobs;
        let job = jobs.iter().find(|job| job.state() == JobState::Publishing);
        if let Some(job) = job.filter(|_| published) {
            let job = job.id;
            let manifest = "set".into();
            let text = String::new();
            self.commit(Change::Finish(Finish { job, manifest, text }));
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Crash(node) => {
                self.dead.insert(node);
            }
            Step::Restart(node) => {
                self.dead.remove(&node);
            }
            Step::Lag(node, partition) => {
                self.lagging.insert((node, partition));
            }
            Step::CatchUp(node, partition) => {
                self.lagging.remove(&(node, partition));
            }
            Step::RotateLeaders(offset) => self.leader_offset += offset,
            Step::Begin(first, count, min_index) => {
                let requested = (first..=PARTITIONS)
                    .take(count as usize)
                    .map(|partition| RequestedPartition { partition, min_index });
                self.commit(Change::Begin(Begin {
                    partitions: requested.collect(),
                    with_set: min_index % 2 == 0,
                    ..Begin::default()
                }));
            }
            Step::Cancel(back) => {
                let job = self.snapshots().counters.last_job.saturating_sub(back);
                self.commit(Change::Cancel(JobRef { job }));
            }
            Step::Report(back, taken) => {
                let last = self.attempts.keys().next_back().copied().unwrap_or(0);
                let attempt = last.saturating_sub(back);
                if self.attempts.contains_key(&attempt) {
                    self.report(attempt, taken);
                }
            }
            Step::Publish(published) => self.publish(published),
            Step::AdvanceClock(ms) => self.clock_ms += ms,
            Step::Plan(commands) => self.plan(commands),
            Step::SetLimit(attempts) => self.set_limit(attempts),
        }
    }

    /// Runs until every job has ended, and returns the elapsed milliseconds.
    fn end(&mut self, end: End) -> u64 {
        let start_ms = self.clock_ms;
        self.set_limit(MAX_ATTEMPTS);
        self.lagging.clear();
        self.dead = match end {
            End::AllAreDead => (1..=3).collect(),
            End::Healthy | End::EveryAttemptFails | End::NoReports => BTreeSet::new(),
        };
        while self.snapshots().jobs.iter().any(|job| !job.state().is_terminal()) {
            self.clock_ms += 500;
            assert!(self.clock_ms < start_ms + 1_000_000, "{:?}", self.snapshots());
            self.plan(usize::MAX);
            let tasks = self.snapshots().tasks;
            let running = tasks.iter().filter_map(|task| task.running);
            match end {
                End::Healthy => {
                    running.for_each(|attempt_in_flight| self.report(attempt_in_flight.attempt, true))
                }
                End::EveryAttemptFails => {
                    running.for_each(|attempt_in_flight| self.report(attempt_in_flight.attempt, false))
                }
                End::NoReports | End::AllAreDead => {}
            }
            self.publish(end == End::Healthy);
        }
        self.clock_ms - start_ms
    }
}

proptest! {
    #[test]
    fn every_job_ends_despite_failures(
        steps in prop::collection::vec(step(), 0..60),
        end in prop::sample::select(vec![End::Healthy, End::EveryAttemptFails, End::NoReports, End::AllAreDead]),
    ) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        world.end(end);
    }
}

#[test]
fn job_completes_quickly_without_failures() {
    let mut world = World::new();
    world.commit(Change::Begin(Begin::default()));
    let elapsed_ms = world.end(End::Healthy);
    let job = &world.snapshots().jobs[0];
    assert_eq!((job.state(), job.taken), (JobState::Done, PARTITIONS + 1));
    assert_eq!(elapsed_ms, 1000, "four partitions, then two");
}
