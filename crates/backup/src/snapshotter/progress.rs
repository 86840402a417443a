//! Progress of one snapshot attempt, for job watchers, stall detection, metrics and logs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use proto::peer::{AttemptTimes, SnapshotReport};
use repository::{Progress, Stage};
use tokio::time::Instant;
use tracing::Span;
use types::PartitionId;

/// Counters that a running attempt updates.
#[derive(Debug)]
pub(super) struct AttemptProgress {
    partition: PartitionId,
    assigned: Instant,
    times: Mutex<AttemptTimes>,
    /// The jobs that have waited for the attempt.
    jobs: Mutex<Vec<u64>>,
    size_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    reused_bytes: AtomicU64,
    waited_ms: AtomicU64,
    /// Milliseconds spent in each [`Stage`].
    stage_ms: [AtomicU64; 4],
}

impl AttemptProgress {
    pub(super) fn new(partition: PartitionId, wall_ms: u64) -> AttemptProgress {
        AttemptProgress {
            partition,
            assigned: Instant::now(),
            times: Mutex::new(AttemptTimes {
                partition: partition.0,
                // The later times are derived from this one, and 0 means that a stage has not been reached.
                assigned_wall_ms: wall_ms.max(1),
                ..AttemptTimes::default()
            }),
            jobs: Mutex::default(),
            size_bytes: AtomicU64::default(),
            sent_bytes: AtomicU64::default(),
            reused_bytes: AtomicU64::default(),
            waited_ms: AtomicU64::default(),
            stage_ms: Default::default(),
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Records that the first permit was acquired. Later waits count as part of the work.
    pub(super) fn mark_started(&self) {
        self.stamp(|times| &mut times.export_wall_ms);
    }

    pub(super) fn mark_ended(&self, failed: bool) {
        self.times.lock().failed = failed;
        self.stamp(|times| &mut times.ended_wall_ms);
    }

    /// Sets one of the times to the present. They stay in order even if the wall clock is changed.
    fn stamp(&self, select: impl FnOnce(&mut AttemptTimes) -> &mut u64) {
        let mut times = self.times.lock();
        let now_ms = times.assigned_wall_ms + self.assigned.elapsed().as_millis() as u64;
        *select(&mut times) = now_ms;
    }

    pub(super) fn add_jobs(&self, waiting: &[u64]) {
        let mut jobs = self.jobs.lock();
        jobs.extend(waiting);
        jobs.sort_unstable();
        jobs.dedup();
    }

    /// Returns the attempt's times if `job` has waited for it.
    pub(super) fn times(&self, job: u64) -> Option<AttemptTimes> {
        let is_shared = self.jobs.lock().contains(&job);
        is_shared.then(|| AttemptTimes {
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            ..*self.times.lock()
        })
    }

    pub(super) fn has_started(&self) -> bool {
        self.times.lock().export_wall_ms != 0
    }

    pub(super) fn record(&self, progress: Progress) {
        if matches!(progress, Progress::StageEnded(Stage::Hashing, _)) {
            self.stamp(|times| &mut times.upload_wall_ms);
        }
        let (counter, amount) = match progress {
            Progress::Waited(ms) => (&self.waited_ms, ms),
            Progress::Read(bytes) => (&self.size_bytes, bytes),
            Progress::Reused(bytes) => (&self.reused_bytes, bytes),
            Progress::Sent(bytes) => (&self.sent_bytes, bytes),
            Progress::StageEnded(stage, ms) => {
                telemetry::Span::child(span_name(stage)).backdate(Duration::from_millis(ms));
                (&self.stage_ms[stage as usize], ms)
            }
        };
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    /// Time spent waiting for permits.
    pub(super) fn waited_ms(&self) -> u64 {
        self.waited_ms.load(Ordering::Relaxed)
    }

    /// Records the time spent in each stage in the current span.
    pub(super) fn record_span(&self) {
        let took = |stage: Stage| self.stage_ms[stage as usize].load(Ordering::Relaxed);
        let span = Span::current();
        span.record("waiting_ms", self.waited_ms());
        span.record("freezing_ms", took(Stage::Freezing));
        span.record("hashing_ms", took(Stage::Hashing));
        span.record("sending_ms", took(Stage::Uploading));
        span.record("publishing_ms", took(Stage::Publishing));
    }

    pub(super) fn report(&self, attempt: u64) -> SnapshotReport {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SnapshotReport {
            attempt,
            partition: self.partition.0,
            size_bytes: read(&self.size_bytes),
            sent_bytes: read(&self.sent_bytes),
            reused_bytes: read(&self.reused_bytes),
        }
    }
}

fn span_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Freezing => "snapshot.freeze",
        Stage::Hashing => "snapshot.export",
        Stage::Uploading => "snapshot.upload",
        Stage::Publishing => "snapshot.publish",
    }
}
