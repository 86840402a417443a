//! OpenTelemetry spans of snapshot jobs.
//!
//! A job's records have no trace context, and nodes learn of their work only from those records. Each job therefore
//! has a trace of its own, whose ids every node derives from the job's id.

use std::collections::BTreeSet;

use machine::record::snapshot::{Job, JobState};
use node::Core;
use telemetry::{Span, SpanRef};

fn root(core: &Core, job: u64) -> SpanRef {
    SpanRef::derived(&format!("{}/snapshot/{job}", core.cluster_id()))
}

/// Starts a span in the trace of `job`.
pub(crate) fn child(core: &Core, name: &'static str, job: u64) -> Span {
    let mut span = core.tracer().child_of(name, root(core, job));
    span.set_number("holdfast.snapshot.job", job);
    span
}

/// Starts the span of an attempt. It is in the trace of the first job that waits for it, and links to the others.
pub(crate) fn attempt(core: &Core, jobs: &[u64]) -> Span {
    let Some((first, others)) = jobs.split_first() else {
        return Span::default();
    };
    let mut span = child(core, "snapshot.partition", *first);
    others.iter().for_each(|job| span.link(Some(root(core, *job))));
    span
}

/// Links the trace of the current request, if it is sampled, and that of the job it has created, in both directions.
pub(crate) fn link_request(core: &Core, job: u64) {
    let mut created = Span::child("snapshot.created");
    if created.is_recording() {
        created.set_number("holdfast.snapshot.job", job);
        created.link(Some(root(core, job)));
        child(core, "snapshot.requested", job).link(created.id());
    }
}

/// Records the root span of each job that ends while this node leads the meta partition.
#[derive(Default)]
pub(crate) struct JobSpans {
    /// The jobs that had ended at the previous pass. `None` before the first.
    ended: Option<BTreeSet<u64>>,
}

impl JobSpans {
    pub(crate) fn observe(&mut self, core: &Core, jobs: &[Job]) {
        if !core.tracer().is_on() {
            return;
        }
        let ended = jobs.iter().filter(|job| job.state().is_terminal());
        if let Some(before) = self.ended.replace(ended.clone().map(|job| job.id).collect()) {
            ended
                .filter(|job| !before.contains(&job.id))
                .for_each(|job| record(core, job));
        }
    }
}

fn record(core: &Core, job: &Job) {
    let mut span = core.tracer().root("snapshot.job", root(core, job.id));
    span.set_wall_ms(job.started_wall_ms, job.ended_wall_ms);
    span.set_number("holdfast.snapshot.job", job.id);
    span.set_number("holdfast.snapshot.partitions", job.parts);
    span.set_number("holdfast.snapshot.sent_bytes", job.sent_bytes);
    match job.state() {
        JobState::Failed => span.fail("failed"),
        JobState::Cancelled => span.fail("cancelled"),
        JobState::Running | JobState::Publishing | JobState::Done => {}
    }
}
