//! Converts jobs, schedules and limits to API messages. A job has one entry per partition, built from its
//! finished parts, its pending tasks and the nodes' progress reports.

use std::collections::BTreeMap;

use machine::record::meta::ClusterMap;
use machine::record::snapshot::{
    self as records, Cause, Job, JobState, Part, PartState, Schedule, SnapshotCounters, Task, Waiter,
};
use machine::{View, ViewError};
use proto::peer::SnapshotReport;
use proto::v1;
use types::stored_text::reword;

/// The nodes' progress reports, by attempt number.
pub type Progress = BTreeMap<u64, SnapshotReport>;

/// A job with the records of its partitions.
pub struct JobDetails {
    job: Job,
    parts: Vec<Part>,
    /// The pending tasks of all jobs, not only this one.
    tasks: Vec<Task>,
}

impl JobDetails {
    /// Reads a job. Returns `None` if it does not exist.
    pub fn read(view: &dyn View, id: u64) -> Result<Option<JobDetails>, ViewError> {
        let Some(job) = records::job(view, id)? else {
            return Ok(None);
        };
        let tasks = if job.state().is_terminal() {
            Vec::new()
        } else {
            records::tasks(view)?
        };
        let parts = records::parts(view, id)?;
        Ok(Some(JobDetails { job, parts, tasks }))
    }

    /// Whether an attempt is running for this job, in which case nodes have progress that the records lack.
    pub fn is_running(&self) -> bool {
        self.pending().any(|(task, _)| task.running.is_some())
    }

    /// Whether the job has ended.
    pub fn is_terminal(&self) -> bool {
        self.job.state().is_terminal()
    }

    fn pending(&self) -> impl Iterator<Item = (&Task, &Waiter)> {
        self.tasks.iter().filter_map(|task| {
            let mut waiters = task.waiters.iter();
            Some((task, waiters.find(|waiter| waiter.job == self.job.id)?))
        })
    }

    /// Builds the API message, including the nodes' progress.
    pub fn describe(&self, map: &ClusterMap, progress: &Progress) -> v1::SnapshotJob {
        let finished = self.parts.iter().map(part);
        let unfinished = self
            .pending()
            .map(|(task, waiter)| pending(task, waiter, progress));
        let mut tasks: Vec<v1::SnapshotTask> = finished.chain(unfinished).collect();
        tasks.sort_by_key(|task| task.partition);
        v1::SnapshotJob {
            tasks,
            ..job(&self.job, map)
        }
    }
}

/// Describes a job without its per-partition entries.
pub fn job(job: &Job, map: &ClusterMap) -> v1::SnapshotJob {
    let labels = job.labels.iter();
    // Watchers stop when this is non-zero, so it must be at least 1 whatever the wall clock said.
    let ended_ms = if job.state().is_terminal() {
        job.ended_wall_ms.max(1)
    } else {
        0
    };
    v1::SnapshotJob {
        id: job.id,
        state: state(job.state()).to_owned(),
        cause: cause(job.cause()).to_owned(),
        created_ms: job.started_wall_ms,
        ended_ms,
        labels: labels
            .map(|label| (label.key.clone(), label.value.clone()))
            .collect(),
        tasks: Vec::new(),
        set: match job.state() {
            JobState::Done => job.set,
            JobState::Running | JobState::Publishing | JobState::Failed | JobState::Cancelled => 0,
        },
        namespace: name(map, job.namespace),
        partitions: job.parts,
        partitions_done: job.taken,
        partitions_failed: job.failed,
        bytes_sent: job.sent_bytes,
        bytes_reused: job.reused_bytes,
        error: job.text.clone(),
        partial_set: if job.has_partial_set() { job.set } else { 0 },
    }
}

fn state(state: JobState) -> &'static str {
    match state {
        JobState::Running => "running",
        JobState::Publishing => "publishing",
        JobState::Done => "done",
        JobState::Failed => "failed",
        JobState::Cancelled => "cancelled",
    }
}

fn cause(cause: Cause) -> &'static str {
    match cause {
        Cause::Manual => "manual",
        Cause::Interval => "interval",
        Cause::Entries => "entries",
        Cause::Bytes => "bytes",
    }
}

/// Describes a partition that the job has finished.
fn part(part: &Part) -> v1::SnapshotTask {
    let taken = part.taken.clone().unwrap_or_default();
    let state = match part.state() {
        PartState::Cancelled => "cancelled",
        PartState::Taken => "done",
        PartState::Failed => "failed",
    };
    v1::SnapshotTask {
        partition: part.partition,
        state: state.to_owned(),
        node: part.node,
        attempts: part.failures + u32::from(part.taken.is_some()),
        log_index: taken.index,
        term: taken.term,
        bytes_total: taken.size_bytes,
        bytes_sent: taken.sent_bytes,
        bytes_reused: taken.reused_bytes,
        ms: taken.duration_ms,
        error: part
            .failure
            .as_ref()
            .map_or_else(String::new, |f| reword(&f.text).into_owned()),
        joined: 0,
    }
}

/// Describes a partition that the job is waiting for.
fn pending(task: &Task, waiter: &Waiter, progress: &Progress) -> v1::SnapshotTask {
    let running = task.running;
    let known = running.and_then(|running| progress.get(&running.attempt));
    let known = known.copied().unwrap_or_default();
    let failure = task.failures.last().filter(|_| waiter.failures > 0);
    let first = task.waiters.first().map_or(0, |first| first.job);
    v1::SnapshotTask {
        partition: task.partition,
        state: if running.is_some() { "running" } else { "waiting" }.to_owned(),
        node: running.map_or(0, |running| running.node),
        attempts: waiter.failures + u32::from(running.is_some()),
        bytes_total: known.size_bytes,
        bytes_sent: known.sent_bytes,
        bytes_reused: known.reused_bytes,
        error: failure.map_or_else(String::new, |failure| reword(&failure.text).into_owned()),
        joined: if first == waiter.job { 0 } else { first },
        ..v1::SnapshotTask::default()
    }
}

/// Returns a namespace's name. It is empty for the whole cluster and for a deleted namespace.
fn name(map: &ClusterMap, namespace: u32) -> String {
    let found = map.namespaces.iter().find(|known| known.id == namespace);
    found.map_or_else(String::new, |known| known.name.clone())
}

/// Describes a schedule.
pub fn schedule(schedule: &Schedule, map: &ClusterMap) -> v1::SnapshotSchedule {
    let settings = &schedule.settings;
    v1::SnapshotSchedule {
        namespace: name(map, schedule.namespace),
        interval_ms: settings.interval_ms,
        entries: settings.entries,
        bytes: settings.bytes,
        keep_last: settings.keep_last,
        keep_ms: settings.keep_ms,
        window_from_minute: settings.from_minute,
        window_until_minute: settings.until_minute,
        paused: settings.paused,
        last_job: schedule.job,
    }
}

/// Describes the cluster-wide limit on concurrent attempts.
pub fn limits(counters: &SnapshotCounters) -> v1::SnapshotLimits {
    v1::SnapshotLimits {
        at_once: counters.attempts_max() as u32,
    }
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::{RunningAttempt, Taken};

    use super::*;

    #[test]
    fn job_has_one_entry_per_partition() {
        let task = |partition, jobs: &[u64], running| Task {
            partition,
            waiters: jobs
                .iter()
                .map(|job| Waiter {
                    job: *job,
                    ..Waiter::default()
                })
                .collect(),
            running,
            ..Task::default()
        };
        let running = RunningAttempt {
            attempt: 7,
            node: 3,
            min_index: 0,
        };
        let done = Part {
            partition: 4,
            state: PartState::Taken as i32,
            taken: Some(Taken {
                index: 90,
                ..Taken::default()
            }),
            ..Part::default()
        };
        let details = JobDetails {
            job: Job {
                id: 2,
                parts: 3,
                ..Job::default()
            },
            parts: vec![done],
            tasks: vec![
                task(1, &[1, 2], Some(running)),
                task(2, &[1], None),
                task(3, &[2], None),
            ],
        };
        let report = SnapshotReport {
            attempt: 7,
            sent_bytes: 55,
            ..SnapshotReport::default()
        };
        let described = details.describe(&ClusterMap::default(), &Progress::from([(7, report)]));
        let lines: Vec<_> = described
            .tasks
            .iter()
            .map(|task| (task.partition, task.state.as_str(), task.bytes_sent, task.joined))
            .collect();
        assert_eq!(
            lines,
            [(1, "running", 55, 1), (3, "waiting", 0, 0), (4, "done", 0, 0)]
        );
        assert_eq!((described.ended_ms, described.state.as_str()), (0, "running"));
    }
}
