//! Tracing spans for snapshot jobs. Every log line about a job carries the job id, on every node. An
//! attempt's lines also carry the partition, and its last line has the time spent in each stage.

use tracing::field::Empty;
use tracing::{Span, info_span};

/// Returns the span for events that concern a whole job.
pub(crate) fn job_span(job: u64) -> Span {
    info_span!("snapshot", job = %job)
}

/// Returns the span of one attempt. [`super::progress::AttemptProgress::record_span`] fills in the times.
pub(super) fn attempt_span(jobs: &[u64], partition: u32, attempt: u64) -> Span {
    let jobs: Vec<String> = jobs.iter().map(u64::to_string).collect();
    info_span!(
        "snapshot",
        job = jobs.join(","),
        partition,
        attempt,
        waiting_ms = Empty,
        freezing_ms = Empty,
        hashing_ms = Empty,
        sending_ms = Empty,
        publishing_ms = Empty,
    )
}
