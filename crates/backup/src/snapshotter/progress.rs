//! Progress of one snapshot attempt, for job watchers, stall detection, metrics and logs.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use proto::peer::SnapshotReport;
use snapshot::{Progress, Stage};
use tracing::Span;
use types::PartitionId;

/// Counters that a running attempt updates.
#[derive(Debug, Default)]
pub(super) struct AttemptProgress {
    partition: PartitionId,
    /// Whether the attempt has acquired its first permit.
    started: AtomicBool,
    size_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    reused_bytes: AtomicU64,
    waited_ms: AtomicU64,
    /// Milliseconds spent in each [`Stage`].
    stage_ms: [AtomicU64; 4],
}

impl AttemptProgress {
    pub(super) fn new(partition: PartitionId) -> AttemptProgress {
        AttemptProgress {
            partition,
            ..AttemptProgress::default()
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Records that the first permit was acquired. Later waits count as part of the work.
    pub(super) fn mark_started(&self) {
        self.started.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }

    pub(super) fn record(&self, progress: Progress) {
        let (counter, amount) = match progress {
            Progress::Waited(ms) => (&self.waited_ms, ms),
            Progress::Read(bytes) => (&self.size_bytes, bytes),
            Progress::Reused(bytes) => (&self.reused_bytes, bytes),
            Progress::Sent(bytes) => (&self.sent_bytes, bytes),
            Progress::StageEnded(stage, ms) => (&self.stage_ms[stage as usize], ms),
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
