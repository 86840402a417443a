//! Tracing spans for snapshot jobs. Every log line about a job carries the job id, on every node. An
//! attempt's lines also carry the partition, and its last line has the time spent in each stage.

use machine::record::snapshot::Task;
use tracing::field::Empty;
use tracing::{Span, info_span};

/// Returns the span for events that concern a whole job.
pub(crate) fn job_span(job: u64) -> Span {
    info_span!("snapshot", job = %job)
}

/// Returns the comma-separated ids of the jobs waiting for `task`, for the span's `job` field.
pub(super) fn job_ids(task: &Task) -> String {
    let jobs: Vec<String> = task.waiters.iter().map(|waiter| waiter.job.to_string()).collect();
    jobs.join(",")
}

/// Returns the span of one attempt. [`super::progress::AttemptProgress::record_span`] fills in the times.
pub(super) fn attempt_span(jobs: &str, partition: u32, attempt: u64) -> Span {
    info_span!(
        "snapshot",
        job = jobs,
        partition,
        attempt,
        waiting_ms = Empty,
        freezing_ms = Empty,
        hashing_ms = Empty,
        sending_ms = Empty,
        publishing_ms = Empty,
    )
}
