//! The snapshot scheduler: assigns each partition's snapshot task to a node and fails attempts that are
//! stuck. Every plan starts from the replicated job records, so a new meta leader continues its predecessor's
//! jobs.
//!
//! Tasks that have waited longer than `starving_ms` go first, then those of manual jobs, then those of
//! scheduled jobs. In the last two groups, the partition with the oldest snapshot goes first.
//!
//! A task needs a caught-up replica on a live node with free disk space. Among those, the planner prefers, in
//! order:
//!
//! 1. The node on which the task has failed least often.
//! 2. A follower over the leader.
//! 3. An active node over a draining one.
//! 4. The node that took the previous snapshot, because only it can reuse the uploaded files.
//! 5. The node with the fewest attempts in flight.
//!
//! A task whose partition has no leader waits for an election, and then fails for good, so that the set is published
//! without it and the partition can be recovered.
//!
//! Invariant: assignments never exceed the per-node or cluster-wide limit, and every task ends, either with a
//! snapshot or after too many failures. Checked by the property test in `snapshots/tests/world.rs`.

mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{ClusterMap, NodeState, Partition, Replica};
use machine::record::snapshot::{
    Assign, Cause, Change, Fail, Failure, FailureCause, Finish, JobState, LatestSnapshot, RunningAttempt,
    Snapshots, Task, TaskAssignment, TaskFailure,
};
use types::{NamespaceId, NodeId, PartitionId, ReplicaId};

use crate::input::{ObservedCluster, ObservedPartition};

pub use schedule::due_snapshots;

/// Maximum backoff after a repository error. An attempt retries transient errors itself, so a longer one would
/// only delay the failure of a job whose error is permanent.
const REPOSITORY_BACKOFF_MS: u64 = 200;

/// Time without a leader after which a partition counts as having no quorum. Elections take a fraction of it.
const QUORUM_WAIT_MS: u64 = 10_000;
/// The least that a task waits for such a partition. Observations between jobs are sparse, and may have missed a leader.
const ELECTION_WAIT_MS: u64 = 3_000;

/// Limits and timeouts for scheduling snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotLimits {
    /// Maximum attempts assigned to one node. The node's permits decide how many run concurrently. A lower
    /// value leaves the node idle between plans, and a higher one lets a lost node delay more partitions.
    pub attempts_per_node: usize,
    /// Deadline for an attempt, even if it is making progress. It is long because a node's attempts share its
    /// bandwidth, so a large first snapshot is legitimately slow. Stuck attempts are detected much sooner;
    /// see [`ObservedSnapshots::stalled`].
    pub attempt_ms: u64,
    /// Deadline for publishing a set, after which its job fails.
    pub publish_ms: u64,
    /// How long a task waits for the busy node that took the previous snapshot. A higher value saves uploads,
    /// and a lower one finishes sooner.
    pub reuse_wait_ms: u64,
    /// How long a task waits for the partition's leader to apply the required log index.
    pub behind_ms: u64,
    /// After this wait, a task goes before all newer tasks, whether manual or scheduled.
    pub starving_ms: u64,
    /// Backoff after a task's first failure. It doubles with each further failure.
    pub backoff_ms: u64,
    /// Maximum backoff.
    pub backoff_max_ms: u64,
    /// Delay before a schedule starts another job after a failed one.
    pub retry_ms: u64,
}

impl Default for SnapshotLimits {
    fn default() -> SnapshotLimits {
        SnapshotLimits {
            attempts_per_node: 128,
            attempt_ms: 24 * 60 * 60 * 1000,
            publish_ms: 30 * 60 * 1000,
            reuse_wait_ms: 10 * 1000,
            behind_ms: 1000,
            starving_ms: 5 * 60 * 1000,
            backoff_ms: 1000,
            backoff_max_ms: 60 * 1000,
            retry_ms: 10 * 60 * 1000,
        }
    }
}

/// Observed state that snapshot planning needs in addition to [`ObservedCluster`]. A missing entry means
/// unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedSnapshots {
    /// The applied index of each partition's leader.
    pub applied: BTreeMap<PartitionId, u64>,
    /// Total bytes ever written to each partition. The value at the time of a snapshot is in
    /// [`machine::record::snapshot::Taken`].
    pub written_bytes: BTreeMap<PartitionId, u64>,
    /// The partitions that hold each namespace's data.
    pub namespace_partitions: BTreeMap<NamespaceId, BTreeSet<PartitionId>>,
    /// Attempts that have made no progress for a long time, or that their reachable node does not know about.
    pub stalled: BTreeSet<u64>,
    /// For how long no leader with a quorum has been seen, for each partition that has none.
    pub leaderless_ms: BTreeMap<PartitionId, u64>,
}

/// Inputs to [`plan_snapshots`] and [`due_snapshots`].
#[derive(Debug, Clone, Copy)]
pub struct SnapshotInput<'a> {
    /// The cluster map.
    pub map: &'a ClusterMap,
    /// Jobs, tasks, schedules and each partition's latest snapshot.
    pub snapshots: &'a Snapshots,
    /// Must cover all nodes: one that has not been polled yet counts as dead.
    pub nodes: &'a ObservedCluster,
    /// Applied indexes, write volumes and stalled attempts.
    pub partitions: &'a ObservedSnapshots,
    /// The meta partition's clock.
    pub now_ms: u64,
}

/// Result of [`plan_snapshots`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SnapshotPlan {
    /// Tasks to assign to nodes.
    pub assign: Vec<TaskAssignment>,
    /// Attempts that are lost, and tasks that no node can run.
    pub fail: Vec<TaskFailure>,
    /// Jobs whose sets the caller must publish, proposing [`Change::Finish`] after each.
    pub publish: Vec<u64>,
    /// Jobs that fail because their set was not published in time.
    pub finish: Vec<Finish>,
}

impl SnapshotPlan {
    /// Converts the plan into the changes to propose. `publish` is left to the caller.
    pub fn changes(self) -> Vec<Change> {
        let mut changes: Vec<Change> = self.finish.into_iter().map(Change::Finish).collect();
        if !self.fail.is_empty() {
            changes.push(Change::Fail(Fail { tasks: self.fail }));
        }
        if !self.assign.is_empty() {
            changes.push(Change::Assign(Assign { tasks: self.assign }));
        }
        changes
    }
}

/// Plans the next steps of all snapshot jobs.
pub fn plan_snapshots(input: SnapshotInput<'_>, limits: &SnapshotLimits) -> SnapshotPlan {
    let mut planner = SnapshotPlanner::new(input, limits);
    for task in &input.snapshots.tasks {
        if let Some(running) = &task.running {
            planner.check_attempt(task, running);
        } else {
            planner.check_quorum(task);
        }
    }
    let max_attempts = input.snapshots.counters.attempts_max();
    for task in planner.waiting() {
        if planner.running >= max_attempts {
            break;
        }
        planner.assign(task);
    }
    planner.publish();
    planner.plan
}

/// Outcome of choosing a node for a task.
enum NodeChoice {
    Node(TaskAssignment),
    /// Retry later: the preferred nodes are at their limit, or the leader is about to apply the index.
    Busy,
    Unassignable(FailureCause, String),
}

struct SnapshotPlanner<'a> {
    input: SnapshotInput<'a>,
    limits: &'a SnapshotLimits,
    latest: BTreeMap<u32, &'a LatestSnapshot>,
    /// Attempts in flight, including those assigned by this plan.
    running: usize,
    /// Attempts in flight per node.
    load: BTreeMap<u64, usize>,
    plan: SnapshotPlan,
}

impl<'a> SnapshotPlanner<'a> {
    fn new(input: SnapshotInput<'a>, limits: &'a SnapshotLimits) -> SnapshotPlanner<'a> {
        let mut load = BTreeMap::new();
        let mut running = 0;
        for attempt in input.snapshots.tasks.iter().filter_map(|task| task.running) {
            running += 1;
            *load.entry(attempt.node).or_default() += 1;
        }
        let latest = input.snapshots.latest.iter();
        SnapshotPlanner {
            input,
            limits,
            latest: latest.map(|latest| (latest.partition, latest)).collect(),
            running,
            load,
            plan: SnapshotPlan::default(),
        }
    }

    fn since(&self, then_ms: u64) -> u64 {
        self.input.now_ms.saturating_sub(then_ms)
    }

    /// Fails an attempt that is lost, stalled or past its deadline. A later plan reassigns the task.
    fn check_attempt(&mut self, task: &Task, running: &RunningAttempt) {
        let node = running.node;
        let text = if !self.input.nodes.alive.contains(&NodeId(node)) {
            format!("node {node} is unreachable")
        } else if self.input.partitions.stalled.contains(&running.attempt) {
            format!("attempt on node {node} is making no progress")
        } else if self.since(task.since_ms) >= self.limits.attempt_ms {
            format!(
                "attempt on node {node} timed out after {} s",
                self.limits.attempt_ms / 1000
            )
        } else {
            return;
        };
        self.fail(task, node, FailureCause::NodeLost, text);
    }

    /// For how long a task's partition has had no leader.
    fn leaderless_ms(&self, task: &Task) -> Option<u64> {
        let leaderless_ms = &self.input.partitions.leaderless_ms;
        leaderless_ms.get(&PartitionId(task.partition)).copied()
    }

    /// Fails a waiting task whose partition has no quorum, whatever its backoff and the limits.
    fn check_quorum(&mut self, task: &Task) {
        let is_lost = self.leaderless_ms(task).is_some_and(|ms| ms >= QUORUM_WAIT_MS);
        if is_lost && self.since(task.started_ms) >= ELECTION_WAIT_MS {
            self.fail(task, 0, FailureCause::NoQuorum, "partition has no quorum".into());
        }
    }

    fn fail(&mut self, task: &Task, node: u64, cause: FailureCause, text: String) {
        let cause = cause as i32;
        self.plan.fail.push(TaskFailure {
            partition: task.partition,
            generation: task.generation,
            failure: Failure { node, cause, text },
        });
    }

    /// Returns the unassigned tasks whose backoff has elapsed, most urgent first.
    fn waiting(&self) -> Vec<&'a Task> {
        let jobs = self.input.snapshots.jobs.iter();
        let manual_jobs: BTreeSet<u64> = jobs
            .filter(|job| job.cause() == Cause::Manual)
            .map(|job| job.id)
            .collect();
        let priority = |task: &&Task| {
            let taken_ms = self
                .latest
                .get(&task.partition)
                .map_or(0, |latest| latest.started_ms);
            if self.since(task.started_ms) >= self.limits.starving_ms {
                (0, task.started_ms)
            } else if task
                .waiters
                .iter()
                .any(|waiter| manual_jobs.contains(&waiter.job))
            {
                (1, taken_ms)
            } else {
                (2, taken_ms)
            }
        };
        let tasks = self.input.snapshots.tasks.iter();
        let mut waiting: Vec<&Task> = tasks
            .filter(|task| task.running.is_none() && self.since(task.since_ms) >= self.backoff_ms(task))
            .filter(|task| self.leaderless_ms(task).is_none())
            .collect();
        waiting.sort_by_key(priority);
        waiting
    }

    /// Returns the backoff after a task's last failure. That failure does not count if the node was lost, or
    /// if the snapshot was started for another job and is too old for this one.
    fn backoff_ms(&self, task: &Task) -> u64 {
        let harmless =
            |failure: &Failure| matches!(failure.cause(), FailureCause::NodeLost | FailureCause::TooOld);
        let free = usize::from(task.failures.last().is_some_and(harmless));
        let max_ms = match task.failures.last().map(Failure::cause) {
            Some(FailureCause::Repository) => self.limits.backoff_max_ms.min(REPOSITORY_BACKOFF_MS),
            _ => self.limits.backoff_max_ms,
        };
        match task.failures.len() - free {
            0 => 0,
            failures => (self.limits.backoff_ms << (failures - 1).min(16)).min(max_ms),
        }
    }

    fn assign(&mut self, task: &Task) {
        match self.choose_node(task) {
            NodeChoice::Node(assigned) => {
                self.running += 1;
                *self.load.entry(assigned.node).or_default() += 1;
                self.plan.assign.push(assigned);
            }
            NodeChoice::Busy => {}
            NodeChoice::Unassignable(cause, text) => self.fail(task, 0, cause, text),
        }
    }

    fn choose_node(&self, task: &Task) -> NodeChoice {
        let id = PartitionId(task.partition);
        let partitions = &self.input.map.partitions;
        let position = partitions.binary_search_by_key(&task.partition, |partition| partition.id);
        let partition = position.ok().map(|position| &partitions[position]);
        let group = self.input.nodes.partitions.get(&id);
        let (Some(partition), Some(group)) = (partition, group) else {
            return NodeChoice::Unassignable(FailureCause::NoReplica, "partition has no leader".into());
        };
        // Use the highest required index that is already applied, so that a job waiting for a later index
        // does not delay the others.
        let applied = self.input.partitions.applied.get(&id).copied().unwrap_or(0);
        let mins = task.waiters.iter().map(|waiter| waiter.min_index);
        let Some(min_index) = mins.filter(|min| *min <= applied).max() else {
            if self.since(task.since_ms) < self.limits.behind_ms {
                return NodeChoice::Busy;
            }
            let text = format!("partition has only applied log index {applied}");
            return NodeChoice::Unassignable(FailureCause::TooOld, text);
        };
        let eligible = self.best_nodes(task, partition, group);
        if eligible.is_empty() {
            return NodeChoice::Unassignable(
                FailureCause::NoReplica,
                "no caught-up replica is on a reachable node with free disk space".into(),
            );
        }
        match self.pick_with_capacity(task, &eligible) {
            Some(node) => NodeChoice::Node(TaskAssignment {
                partition: task.partition,
                generation: task.generation,
                node,
                min_index,
            }),
            None => NodeChoice::Busy,
        }
    }

    /// Returns the eligible nodes that rank best on every criterion except file reuse and load.
    fn best_nodes(&self, task: &Task, partition: &Partition, group: &ObservedPartition) -> Vec<u64> {
        let observed = self.input.nodes;
        let eligible = |replica: &&Replica| {
            let node = NodeId(replica.node);
            observed.alive.contains(&node)
                && !observed.full.contains(&node)
                && group.caught_up.contains(&ReplicaId(replica.id))
        };
        let rank = |node: u64| {
            let failures = task
                .failures
                .iter()
                .filter(|failure| failure.node == node)
                .count();
            let mut nodes = self.input.map.nodes.iter();
            let draining = nodes.any(|entry| entry.id == node && entry.state() != NodeState::Active);
            (failures, group.leader == Some(NodeId(node)), draining)
        };
        let eligible: Vec<u64> = partition
            .replicas
            .iter()
            .filter(eligible)
            .map(|replica| replica.node)
            .collect();
        let best = eligible.iter().map(|node| rank(*node)).min();
        eligible
            .into_iter()
            .filter(|node| Some(rank(*node)) == best)
            .collect()
    }

    /// Picks a node below its limit. The one that took the previous snapshot is preferred, and awaited for up
    /// to `reuse_wait_ms`.
    fn pick_with_capacity(&self, task: &Task, eligible: &[u64]) -> Option<u64> {
        let load = |node: &u64| self.load.get(node).copied().unwrap_or(0);
        let last = self.latest.get(&task.partition).map(|latest| latest.node);
        if let Some(last) = last.filter(|last| eligible.contains(last)) {
            if load(&last) < self.limits.attempts_per_node {
                return Some(last);
            }
            if self.since(task.since_ms) < self.limits.reuse_wait_ms {
                return None;
            }
        }
        let free = eligible
            .iter()
            .filter(|node| load(node) < self.limits.attempts_per_node);
        free.min_by_key(|node| (load(node), **node)).copied()
    }

    fn publish(&mut self) {
        let jobs = self.input.snapshots.jobs.iter();
        for job in jobs.filter(|job| job.state() == JobState::Publishing) {
            if self.since(job.taken_ms) < self.limits.publish_ms {
                self.plan.publish.push(job.id);
                continue;
            }
            self.plan.finish.push(Finish {
                job: job.id,
                text: format!(
                    "timed out publishing the set after {} s",
                    self.limits.publish_ms / 1000
                ),
                ..Finish::default()
            });
        }
    }
}
