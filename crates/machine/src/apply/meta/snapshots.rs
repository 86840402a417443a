//! The lifecycle of snapshot jobs: start, cancel, publish and delete. `tasks` handles individual partitions
//! and `schedules` handles schedules.
//!
//! These commands must never increment the map's revision, or job progress would wake every watcher of the
//! map.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use std::collections::BTreeMap;

use bytes::Bytes;
use types::limits;

use super::super::{CommandError, Context, refusal, refusal_with_detail};
use super::Edit;
use crate::outcome::{Allocated, CommandResult, Effect, Empty, Refusal, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::meta::{self, Cluster};
use crate::record::snapshot::{
    self as records, Begin, Cause, Change, Command, Finish, Job, JobEvent, JobRef, JobState, Label, Part,
    PartState, RequestedPartition, SetLimits, SnapshotCounters, Waiter,
};
use crate::record::{Space, encode};
use crate::replay::PARTIAL_SETS_SINCE;
use crate::view::ViewError;

mod schedules;
mod tasks;

impl Edit<'_, '_> {
    pub(super) fn snapshots(&mut self, command: &Command) -> Result<CommandResult, CommandError> {
        let mut counters = records::counters(&self.context.overlay)?;
        counters.revision += 1;
        let mut jobs = JobsEdit {
            context: self.context,
            cluster: self.cluster,
            counters,
            changed: false,
        };
        let change = command.change.as_ref();
        let result = match change.expect("unknown commands fail before dispatch") {
            Change::Begin(request) => jobs.begin(request),
            Change::Assign(request) => jobs.assign(request),
            Change::Fail(request) => jobs.fail(request),
            Change::Report(request) => jobs.report(request),
            Change::Cancel(request) => jobs.cancel(request),
            Change::Finish(request) => jobs.finish(request),
            Change::Delete(request) => jobs.delete(request),
            Change::PutSchedule(request) => jobs.put_schedule(request),
            Change::SetLimits(request) => jobs.set_limits(request),
        }?;
        if jobs.changed {
            let counters = encode(&jobs.counters);
            jobs.put(key::single(Space::PARTITION, Kind::Snapshots), counters)?;
            jobs.context.push_effect(Effect::SnapshotsChanged);
        }
        Ok(result)
    }
}

/// One change in progress. There is no rollback, so handlers must finish validating before they write.
struct JobsEdit<'c, 'v> {
    context: &'c mut Context<'v>,
    cluster: &'c Cluster,
    /// The revision is already incremented. It is written back only if `changed` is set.
    counters: SnapshotCounters,
    changed: bool,
}

fn job_key(id: u64) -> Bytes {
    key::number(Space::PARTITION, Kind::SnapshotJob, id)
}

fn part_key(job: u64, partition: u32) -> Bytes {
    key::numbers(Space::PARTITION, Kind::SnapshotPart, job, u64::from(partition))
}

/// Truncates a message to the stored limit, at a character boundary.
fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(limits::SNAPSHOT_TEXT_BYTES)].to_owned()
}

impl JobsEdit<'_, '_> {
    fn put(&mut self, key: Bytes, record: Bytes) -> Result<(), ViewError> {
        self.changed = true;
        self.context.overlay.put(key, record)
    }

    fn remove(&mut self, key: Bytes) -> Result<(), ViewError> {
        self.changed = true;
        self.context.overlay.remove(key)
    }

    fn has_partial_sets(&self) -> bool {
        self.cluster.version >= PARTIAL_SETS_SINCE.0
    }

    fn begin(&mut self, request: &Begin) -> Result<CommandResult, CommandError> {
        check_labels(&request.labels)?;
        let partitions = self.requested_partitions(request)?;
        let schedule = self.schedule_due(request)?;
        let old = self.jobs_to_evict(partitions.len())?;
        // Validation is complete. Nothing below rejects the command.
        for job in old {
            self.drop_job(job)?;
        }
        self.counters.last_job += 1;
        let job = Job {
            id: self.counters.last_job,
            cause: request.cause,
            namespace: request.namespace,
            labels: request.labels.clone(),
            started_ms: self.context.clock_ms(),
            started_wall_ms: self.context.state.wall_ms,
            parts: partitions.len() as u32,
            with_set: request.with_set,
            ..Job::default()
        };
        self.put(job_key(job.id), encode(&job))?;
        for (partition, min_index) in partitions {
            if self.has_partial_sets() && request.without_quorum.contains(&partition) {
                self.skip_partition(job.id, partition)?;
                continue;
            }
            let waiter = Waiter {
                job: job.id,
                min_index,
                failures: 0,
            };
            self.add_waiter(partition, waiter)?;
        }
        if let Some(mut schedule) = schedule {
            schedule.job = job.id;
            self.put_changed_schedule(schedule)?;
        }
        Ok(CommandResult::Allocated(Allocated {
            id: job.id,
            generation: self.counters.revision,
        }))
    }

    /// Returns the partitions of a job, each with the highest minimum log index that applies to it.
    fn requested_partitions(&self, request: &Begin) -> Result<BTreeMap<u32, u64>, CommandError> {
        let existing = meta::partitions(&self.context.overlay)?;
        let existing: BTreeMap<u32, u64> = existing.iter().map(|partition| (partition.id, 0)).collect();
        // Partitions may have been created or retired since the proposer listed them for a set.
        let takes_all = request.partitions.is_empty() || (request.with_set && self.cluster.moves.is_some());
        let mut partitions = if takes_all {
            existing.clone()
        } else {
            BTreeMap::new()
        };
        for RequestedPartition { partition, min_index } in &request.partitions {
            if existing.contains_key(partition) {
                let highest = partitions.entry(*partition).or_insert(0);
                *highest = (*highest).max(*min_index);
            } else if !takes_all {
                let text = format!("there is no partition {partition}");
                return Err(refusal(RefusalKind::NotFound, text).into());
            }
        }
        for floor in self.cluster.moves.iter().flat_map(|moves| &moves.snapshot_floors) {
            if let Some(highest) = partitions.get_mut(&floor.partition) {
                *highest = (*highest).max(floor.index);
            }
        }
        Ok(partitions)
    }

    /// Returns the finished jobs to evict so that a new job with `parts` parts fits. Rejects the new job if
    /// too many are in progress.
    fn jobs_to_evict(&self, parts: usize) -> Result<Vec<u64>, CommandError> {
        let jobs = records::jobs(&self.context.overlay)?;
        let open = jobs.iter().filter(|job| !job.state().is_terminal()).count();
        if open >= limits::SNAPSHOT_JOBS_OPEN {
            let text = format!("{open} snapshot jobs are under way, the limit");
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        let mut count = jobs.len() + 1;
        let mut parts = parts + jobs.iter().map(|job| job.parts as usize).sum::<usize>();
        let mut old = Vec::new();
        for job in jobs.iter().filter(|job| job.state().is_terminal()) {
            if count <= limits::SNAPSHOT_JOBS && parts <= limits::SNAPSHOT_PARTS {
                break;
            }
            count -= 1;
            parts -= job.parts as usize;
            old.push(job.id);
        }
        Ok(old)
    }

    fn drop_job(&mut self, id: u64) -> Result<(), ViewError> {
        for part in records::parts(&self.context.overlay, id)? {
            self.remove(part_key(id, part.partition))?;
        }
        self.remove(job_key(id))
    }

    /// Reads a job. Returns `None` if it was deleted, and rejects an id that was never allocated.
    fn find_job(&self, id: u64) -> Result<Option<Job>, CommandError> {
        if id == 0 || id > self.counters.last_job {
            return Err(refusal(RefusalKind::NotFound, format!("there is no snapshot job {id}")).into());
        }
        Ok(records::job(&self.context.overlay, id)?)
    }

    fn cancel(&mut self, request: &JobRef) -> Result<CommandResult, CommandError> {
        let Some(mut job) = self.find_job(request.job)? else {
            return Err(invalid_state(request.job, "was forgotten").into());
        };
        if job.state() == JobState::Cancelled {
            return Ok(CommandResult::Empty(Empty {}));
        }
        if job.state().after(JobEvent::Cancelled).is_none() {
            return Err(invalid_state(job.id, describe_state(job.state())).into());
        }
        for partition in self.remove_waiter(job.id)? {
            let part = Part {
                partition,
                state: PartState::Cancelled as i32,
                ..Part::default()
            };
            self.put(part_key(job.id, partition), encode(&part))?;
        }
        self.transition(&mut job, JobEvent::Cancelled)?;
        self.put(job_key(job.id), encode(&job))?;
        Ok(CommandResult::Empty(Empty {}))
    }

    fn finish(&mut self, request: &Finish) -> Result<CommandResult, CommandError> {
        if request.manifest.len() > limits::MANIFEST_HASH_BYTES {
            return Err(refusal(RefusalKind::Invalid, "too long a hash of a set's manifest").into());
        }
        let Some(mut job) = self.find_job(request.job)? else {
            return Err(invalid_state(request.job, "was forgotten").into());
        };
        let event = if request.manifest.is_empty() {
            JobEvent::NotPublished
        } else if job.failed > 0 {
            JobEvent::PublishedPartially
        } else {
            JobEvent::Published
        };
        if job.state().after(event).is_none() {
            let is_retry = job.set != 0 && job.manifest == request.manifest && job.state().is_terminal();
            return if is_retry {
                Ok(CommandResult::Empty(Empty {}))
            } else {
                Err(invalid_state(job.id, describe_state(job.state())).into())
            };
        }
        job.manifest.clone_from(&request.manifest);
        if event == JobEvent::NotPublished {
            job.text = truncate_text(&request.text);
        }
        self.transition(&mut job, event)?;
        self.put(job_key(job.id), encode(&job))?;
        Ok(CommandResult::Empty(Empty {}))
    }

    fn delete(&mut self, request: &JobRef) -> Result<CommandResult, CommandError> {
        if let Some(job) = self.find_job(request.job)? {
            if !job.state().is_terminal() {
                return Err(invalid_state(job.id, describe_state(job.state())).into());
            }
            self.drop_job(job.id)?;
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    fn set_limits(&mut self, request: &SetLimits) -> Result<CommandResult, CommandError> {
        if request.attempts as usize > limits::SNAPSHOT_ATTEMPTS {
            let limit = limits::SNAPSHOT_ATTEMPTS;
            let text = format!("{} partitions at once, the limit is {limit}", request.attempts);
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        // Marked as changed even if the limit is the same. That only makes the leader plan again immediately.
        self.counters.attempts_override = request.attempts;
        self.changed = true;
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Applies a state transition and updates the fields that go with the new state. The caller writes the
    /// job.
    ///
    /// The caller must ensure that [`JobState::after`] allows the transition.
    fn transition(&mut self, job: &mut Job, event: JobEvent) -> Result<(), ViewError> {
        let next = job.state().after(event);
        let next = next.ok_or_else(|| {
            let state = job.state();
            ViewError::new(format!(
                "snapshot job {} got event {event:?} in state {state:?}",
                job.id
            ))
        })?;
        job.set_state(next);
        match next {
            JobState::Running => {}
            JobState::Publishing => {
                self.counters.last_set += 1;
                job.set = self.counters.last_set;
                job.taken_ms = self.context.clock_ms();
            }
            JobState::Done | JobState::Failed | JobState::Cancelled => {
                job.ended_ms = self.context.clock_ms();
                job.ended_wall_ms = self.context.state.wall_ms;
                self.record_interval_run(job)?;
            }
        }
        Ok(())
    }

    /// Records a completed or cancelled interval job as its schedule's last run. A failed job does not count
    /// unless it has published a partial set, so the schedule retries.
    fn record_interval_run(&mut self, job: &Job) -> Result<(), ViewError> {
        let has_failed = job.state() == JobState::Failed && !job.has_partial_set();
        if job.cause() != Cause::Interval || has_failed {
            return Ok(());
        }
        let schedule = records::schedule(&self.context.overlay, job.namespace)?;
        if let Some(mut schedule) = schedule.filter(|schedule| schedule.job == job.id) {
            schedule.last_interval_ms = job.started_ms;
            schedule.last_interval_wall_ms = job.started_wall_ms;
            self.put_changed_schedule(schedule)?;
        }
        Ok(())
    }
}

fn check_labels(labels: &[Label]) -> Result<(), Refusal> {
    let too_long = |label: &&Label| label.key.len() + label.value.len() > limits::SNAPSHOT_LABEL_BYTES;
    let text = if labels.len() > limits::SNAPSHOT_LABELS {
        format!(
            "{} labels, the limit is {}",
            labels.len(),
            limits::SNAPSHOT_LABELS
        )
    } else if labels.iter().any(|label| label.key.is_empty()) {
        "a label without a name".into()
    } else if let Some(label) = labels.iter().find(too_long) {
        let limit = limits::SNAPSHOT_LABEL_BYTES;
        format!("label {} is longer than {limit} bytes", truncate_text(&label.key))
    } else {
        return Ok(());
    };
    Err(refusal(RefusalKind::Invalid, text))
}

fn describe_state(state: JobState) -> &'static str {
    match state {
        JobState::Running => "is still being taken",
        JobState::Publishing => "is taken, and its set is being published",
        JobState::Done => "is done",
        JobState::Failed => "has failed",
        JobState::Cancelled => "was cancelled",
    }
}

fn invalid_state(job: u64, reason: &str) -> Refusal {
    refusal_with_detail(
        RefusalKind::Stale,
        format!("snapshot job {job} {reason}"),
        job.min(i64::MAX as u64) as i64,
    )
}

#[cfg(test)]
mod tests;
