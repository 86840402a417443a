//! The lifecycle of per-partition snapshot tasks: requested, assigned, failed, completed.
//!
//! Invariant: a partition has at most one task at a time, and each waiting job gets exactly one result for it
//! (`invariant::snapshots`).
//!
//! Do not reword the refusal messages or the failure texts. Sessions cache the former and tasks store
//! the latter (see [`mod@crate::apply`]).

use types::limits;

use super::super::super::{CommandError, refusal};
use super::{JobsEdit, job_key, part_key, truncate_text};
use crate::outcome::{CommandResult, Empty, Refusal, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::meta::{self, NodeState};
use crate::record::snapshot::{
    self as records, Assign, AttemptReport, Fail, Failure, FailureCause, Job, JobEvent, LatestSnapshot,
    Outcome, Part, PartState, Report, RunningAttempt, Taken, Task, TaskAssignment, Waiter,
};
use crate::record::{Space, encode};
use crate::view::ViewError;

fn task_key(partition: u32) -> bytes::Bytes {
    key::number(Space::PARTITION, Kind::SnapshotTask, u64::from(partition))
}

impl JobsEdit<'_, '_> {
    /// Adds a job to a partition's task, creating the task if necessary.
    pub(super) fn add_waiter(&mut self, partition: u32, waiter: Waiter) -> Result<(), ViewError> {
        let existing = records::task(&self.context.overlay, partition)?;
        let mut task = existing.unwrap_or_else(|| Task {
            partition,
            generation: self.counters.revision,
            started_ms: self.context.clock_ms(),
            since_ms: self.context.clock_ms(),
            first_attempt: self.counters.last_attempt + 1,
            ..Task::default()
        });
        task.waiters.push(waiter);
        self.put(task_key(partition), encode(&task))
    }

    /// Fails a job's partition that has no quorum, without a task.
    pub(super) fn skip_partition(&mut self, job: u64, partition: u32) -> Result<(), ViewError> {
        let failure = Failure {
            node: 0,
            cause: FailureCause::NoQuorum as i32,
            text: "partition has no quorum".to_owned(),
        };
        let part = Part {
            partition,
            state: PartState::Failed as i32,
            failure: Some(failure),
            ..Part::default()
        };
        self.finish_part(job, &part)
    }

    /// Removes a job from all tasks and returns the partitions that it was still waiting for.
    pub(super) fn remove_waiter(&mut self, job: u64) -> Result<Vec<u32>, ViewError> {
        let mut left = Vec::new();
        for mut task in records::tasks(&self.context.overlay)? {
            let before = task.waiters.len();
            task.waiters.retain(|waiter| waiter.job != job);
            if task.waiters.len() < before {
                left.push(task.partition);
                self.put_task(&task)?;
            }
        }
        Ok(left)
    }

    /// Writes a task, or deletes it if no job is waiting for it.
    fn put_task(&mut self, task: &Task) -> Result<(), ViewError> {
        if task.waiters.is_empty() {
            self.remove(task_key(task.partition))
        } else {
            self.put(task_key(task.partition), encode(task))
        }
    }

    pub(super) fn assign(&mut self, request: &Assign) -> Result<CommandResult, CommandError> {
        let tasks = records::tasks(&self.context.overlay)?;
        let mut in_flight = tasks.iter().filter(|task| task.running.is_some()).count();
        for assigned in &request.tasks {
            // Enforced here too, because the plan may predate a lower limit or race with another leader's
            // plan.
            if in_flight >= self.counters.attempts_max() {
                break;
            }
            let Some(mut task) = self.assignable(assigned)? else {
                continue;
            };
            in_flight += 1;
            self.counters.last_attempt += 1;
            task.generation = self.counters.revision;
            task.since_ms = self.context.clock_ms();
            task.running = Some(RunningAttempt {
                attempt: self.counters.last_attempt,
                node: assigned.node,
                min_index: assigned.min_index,
            });
            self.put_task(&task)?;
        }
        self.reject_if_unchanged()
    }

    /// Returns the task if it is waiting, is at the planned generation, and the node holds a replica.
    fn assignable(&self, assigned: &TaskAssignment) -> Result<Option<Task>, ViewError> {
        let overlay = &self.context.overlay;
        let task = records::task(overlay, assigned.partition)?
            .filter(|task| task.generation == assigned.generation && task.running.is_none());
        if task.is_none() {
            return Ok(None);
        }
        let node = meta::node(overlay, assigned.node)?;
        let partition = meta::partition(overlay, assigned.partition)?;
        let is_member = node.is_some_and(|node| node.state() != NodeState::Removed);
        let holds = partition.is_some_and(|partition| {
            let mut replicas = partition.replicas.iter();
            replicas.any(|replica| replica.node == assigned.node)
        });
        Ok(task.filter(|_| is_member && holds))
    }

    pub(super) fn fail(&mut self, request: &Fail) -> Result<CommandResult, CommandError> {
        for failed in &request.tasks {
            let task = records::task(&self.context.overlay, failed.partition)?;
            if let Some(task) = task.filter(|task| task.generation == failed.generation) {
                self.record_failure(task, failed.failure.clone())?;
            }
        }
        self.reject_if_unchanged()
    }

    fn reject_if_unchanged(&self) -> Result<CommandResult, CommandError> {
        if self.changed {
            Ok(CommandResult::Empty(Empty {}))
        } else {
            let text = "no snapshot task is any more as it was when this was planned";
            Err(refusal(RefusalKind::Stale, text).into())
        }
    }

    /// Records a failure and returns the task to waiting. The partition fails for jobs that reach the failure
    /// limit, and for all jobs if it has no quorum.
    fn record_failure(&mut self, mut task: Task, failure: Failure) -> Result<(), ViewError> {
        let failure = Failure {
            text: truncate_text(&failure.text),
            ..failure
        };
        task.running = None;
        task.generation = self.counters.revision;
        task.since_ms = self.context.clock_ms();
        if task.failures.len() >= limits::SNAPSHOT_FAILURES {
            task.failures.remove(0);
        }
        task.failures.push(failure.clone());
        task.waiters.iter_mut().for_each(|waiter| waiter.failures += 1);
        let is_final = self.has_partial_sets() && failure.cause() == FailureCause::NoQuorum;
        let at_limit =
            |waiter: &mut Waiter| is_final || waiter.failures as usize >= limits::SNAPSHOT_FAILURES;
        let exhausted: Vec<Waiter> = task.waiters.extract_if(.., at_limit).collect();
        self.put_task(&task)?;
        for waiter in exhausted {
            let part = Part {
                partition: task.partition,
                state: PartState::Failed as i32,
                node: failure.node,
                failure: Some(failure.clone()),
                failures: waiter.failures,
                ..Part::default()
            };
            self.finish_part(waiter.job, &part)?;
        }
        Ok(())
    }

    pub(super) fn report(&mut self, request: &Report) -> Result<CommandResult, CommandError> {
        request
            .attempts
            .iter()
            .try_for_each(|reported| self.check(reported))?;
        for reported in &request.attempts {
            match &reported.outcome {
                Some(Outcome::Taken(taken)) => self.record_snapshot(reported, taken)?,
                Some(Outcome::Failure(failure)) => {
                    let task = records::task(&self.context.overlay, reported.partition)?;
                    let is_this = |task: &Task| {
                        task.running
                            .is_some_and(|current| current.attempt == reported.attempt)
                    };
                    if let Some(task) = task.filter(is_this) {
                        let node = reported.node;
                        self.record_failure(
                            task,
                            Failure {
                                node,
                                ..failure.clone()
                            },
                        )?;
                    }
                }
                None => {}
            }
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Rejects a report that no node of this cluster could have produced.
    fn check(&self, report: &AttemptReport) -> Result<(), Refusal> {
        let manifest = match &report.outcome {
            Some(Outcome::Taken(taken)) => (1..=limits::MANIFEST_HASH_BYTES).contains(&taken.manifest.len()),
            Some(Outcome::Failure(_)) => true,
            None => false,
        };
        let valid = report.partition <= self.cluster.partitions
            && (1..=self.counters.last_attempt).contains(&report.attempt)
            && manifest;
        if valid {
            return Ok(());
        }
        let text = format!(
            "a report of attempt {} at partition {} makes no sense",
            report.attempt, report.partition
        );
        Err(refusal(RefusalKind::Invalid, text))
    }

    /// Records a completed snapshot. Any attempt of the current task counts, even one that was considered
    /// failed.
    fn record_snapshot(&mut self, report: &AttemptReport, taken: &Taken) -> Result<(), ViewError> {
        // The report of a cancelled job can arrive after its partition was retired.
        if meta::partition(&self.context.overlay, report.partition)?.is_some() {
            self.update_latest(report, taken)?;
        }
        let task = records::task(&self.context.overlay, report.partition)?;
        let Some(mut task) = task.filter(|task| report.attempt >= task.first_attempt) else {
            return Ok(());
        };
        let new_enough = |waiter: &mut Waiter| waiter.min_index <= taken.index;
        let served: Vec<Waiter> = task.waiters.extract_if(.., new_enough).collect();
        let running = task
            .running
            .is_some_and(|current| current.attempt == report.attempt);
        if running && !task.waiters.is_empty() {
            let cause = FailureCause::TooOld as i32;
            let text = format!("it was taken at log index {}", taken.index);
            let node = report.node;
            self.record_failure(task, Failure { node, cause, text })?;
        } else if !served.is_empty() {
            self.put_task(&task)?;
        }
        for waiter in served {
            let part = Part {
                partition: report.partition,
                state: PartState::Taken as i32,
                node: report.node,
                attempt: report.attempt,
                taken: Some(taken.clone()),
                failure: None,
                failures: waiter.failures,
            };
            self.finish_part(waiter.job, &part)?;
        }
        Ok(())
    }

    /// Updates the partition's latest snapshot. The one with the later state wins, in whatever order they are
    /// reported.
    fn update_latest(&mut self, report: &AttemptReport, taken: &Taken) -> Result<(), ViewError> {
        let existing = records::latest_of(&self.context.overlay, report.partition)?;
        let restore_epoch = self.cluster.restore_epoch;
        let rank = (restore_epoch, taken.index, report.attempt);
        if existing
            .is_some_and(|existing| (existing.restore_epoch, existing.taken.index, existing.attempt) >= rank)
        {
            return Ok(());
        }
        let latest = LatestSnapshot {
            partition: report.partition,
            node: report.node,
            attempt: report.attempt,
            restore_epoch,
            started_ms: self.context.clock_ms().saturating_sub(taken.duration_ms),
            started_wall_ms: self.context.state.wall_ms.saturating_sub(taken.duration_ms),
            taken: taken.clone(),
        };
        let key = key::number(
            Space::PARTITION,
            Kind::SnapshotLatest,
            u64::from(report.partition),
        );
        self.put(key, encode(&latest))
    }

    /// Records a job's result for one partition. The last result advances the job's state.
    fn finish_part(&mut self, id: u64, part: &Part) -> Result<(), ViewError> {
        let job = records::job(&self.context.overlay, id)?;
        let mut job = job.ok_or_else(|| {
            let partition = part.partition;
            ViewError::new(format!(
                "the snapshot task of partition {partition} refers to missing job {id}"
            ))
        })?;
        self.put(part_key(id, part.partition), encode(part))?;
        match part.state() {
            PartState::Cancelled => {}
            PartState::Taken => job.taken += 1,
            PartState::Failed => job.failed += 1,
        }
        if let Some(taken) = &part.taken {
            job.sent_bytes = job.sent_bytes.saturating_add(taken.sent_bytes);
            job.reused_bytes = job.reused_bytes.saturating_add(taken.reused_bytes);
        }
        let has_ended = job.taken + job.failed == job.parts;
        if job.taken == job.parts || (has_ended && self.allows_partial_set(&job)?) {
            let with_set = job.with_set;
            self.transition(&mut job, JobEvent::AllTaken { with_set })?;
        } else if has_ended {
            self.transition(&mut job, JobEvent::SomeFailed)?;
        }
        self.put(job_key(id), encode(&job))
    }

    /// Whether a job lacks only data partitions without a quorum. Any other failure is retried as a whole.
    fn allows_partial_set(&self, job: &Job) -> Result<bool, ViewError> {
        if !job.with_set || !self.has_partial_sets() {
            return Ok(false);
        }
        let is_allowed = |part: &Part| {
            let failure = part.failure.as_ref();
            failure.is_none_or(|failure| part.partition != 0 && failure.cause() == FailureCause::NoQuorum)
        };
        Ok(records::parts(&self.context.overlay, job.id)?
            .iter()
            .all(is_allowed))
    }
}
