//! How far a replica has applied its log, shared between the state machine and the rest of the replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::reclaim::SpaceUsage;
use crate::types::{LeaderId, LogId};

/// The last applied entry, and whether the replica has stopped.
#[derive(Debug, Clone, Copy, Default)]
struct ApplyPosition {
    index: u64,
    /// Term and leader of that entry.
    leader: (u64, u64),
    stopped: bool,
}

/// The replica has stopped and will apply no more entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStopped;

/// Apply progress, shared with the rest of the replica.
pub struct ApplyProgress {
    position: watch::Sender<ApplyPosition>,
    /// The last log index at startup, lowered if the log is truncated later.
    recovery_target: AtomicU64,
    monotonic: Arc<dyn env::Clock>,
    clock: Mutex<AppliedClock>,
    /// When the entry that is being applied off the runtime was started, on the monotonic clock.
    slow_apply_since_ms: Mutex<Option<u64>>,
    serving: AtomicBool,
    apply_ns: AtomicU64,
    /// Space accounting for [`crate::reclaim`]. `None` means that it must be read from the store.
    pub(crate) space_usage: Mutex<Option<SpaceUsage>>,
}

/// The partition clock as of the last applied entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppliedClock {
    /// The clock value.
    pub clock_ms: u64,
    /// When that value was applied locally, on this process's monotonic clock.
    pub at_ms: u64,
}

impl ApplyProgress {
    /// Creates the progress of a replica that has applied nothing.
    pub fn new(monotonic: Arc<dyn env::Clock>) -> Arc<Self> {
        Arc::new(ApplyProgress {
            position: watch::Sender::default(),
            recovery_target: AtomicU64::new(0),
            monotonic,
            clock: Mutex::default(),
            slow_apply_since_ms: Mutex::default(),
            serving: AtomicBool::new(false),
            apply_ns: AtomicU64::new(0),
            space_usage: Mutex::default(),
        })
    }

    /// Index of the last applied entry, or 0.
    pub fn applied_index(&self) -> u64 {
        self.position.borrow().index
    }

    /// Waits until the entry at `index` is applied.
    pub async fn applied(&self, index: u64) -> Result<(), ReplicaStopped> {
        self.wait(|applied| applied >= index).await
    }

    async fn wait(&self, enough: impl Fn(u64) -> bool) -> Result<(), ReplicaStopped> {
        let mut position = self.position.subscribe();
        let last = position
            .wait_for(|position| position.stopped || enough(position.index))
            .await;
        // The channel cannot be closed, because `self` owns the sender.
        last.ok()
            .filter(|last| enough(last.index))
            .map(drop)
            .ok_or(ReplicaStopped)
    }

    /// Whether the last applied entry came from this leader.
    pub(crate) fn last_is_from(&self, leader: LeaderId) -> bool {
        self.position.borrow().leader == (leader.term, leader.node_id)
    }

    pub(crate) fn advance(&self, id: &LogId) {
        let by = (id.leader_id.term, id.leader_id.node_id);
        self.position
            .send_modify(|position| (position.index, position.leader) = (id.index, by));
    }

    /// Marks the replica as stopped and wakes all waiters.
    pub fn stop(&self) {
        self.position.send_modify(|position| position.stopped = true);
    }

    /// Whether the replica has stopped.
    pub fn is_stopped(&self) -> bool {
        self.position.borrow().stopped
    }

    /// Records the last log index at startup. No earlier process can have applied anything beyond it.
    pub fn recovery_target(&self, last: u64) {
        self.recovery_target.store(last, Ordering::Release);
    }

    /// Records that the entries after `last` were truncated, and therefore were never committed.
    pub fn truncated(&self, last: u64) {
        self.recovery_target.fetch_min(last, Ordering::AcqRel);
        self.position.send_modify(|_| {});
    }

    /// Waits until everything that an earlier process may have applied is reapplied. This then stays true.
    pub async fn recovered(&self) -> Result<(), ReplicaStopped> {
        self.wait(|applied| applied >= self.recovery_target.load(Ordering::Acquire))
            .await
    }

    /// The partition clock as of the last applied entry.
    pub fn clock(&self) -> AppliedClock {
        *self.clock.lock()
    }

    /// Marks the group as started. Checkpoints are created on request only from then on.
    pub fn serve(&self) {
        self.serving.store(true, Ordering::Release);
    }

    pub(super) fn is_serving(&self) -> bool {
        self.serving.load(Ordering::Acquire)
    }

    /// The time on this process's monotonic clock.
    pub(super) fn now_ms(&self) -> u64 {
        self.monotonic.now_ms()
    }

    /// Awaits the application of an entry, and adds its duration to [`ApplyProgress::apply_time`].
    pub(super) async fn timed<T>(&self, apply: impl Future<Output = T>) -> T {
        let started = self.monotonic.now();
        let result = apply.await;
        let elapsed = self.monotonic.now().saturating_sub(started);
        self.apply_ns
            .fetch_add(elapsed.as_nanos() as u64, Ordering::Relaxed);
        result
    }

    pub(crate) fn apply_time(&self) -> Duration {
        Duration::from_nanos(self.apply_ns.load(Ordering::Relaxed))
    }

    /// Records that an expensive entry is being applied, or is done.
    pub(super) fn set_slow_apply(&self, running: bool) {
        *self.slow_apply_since_ms.lock() = running.then(|| self.now_ms());
    }

    /// For how long the current entry has delayed those behind it.
    pub(crate) fn stalled_ms(&self) -> u64 {
        let since_ms = *self.slow_apply_since_ms.lock();
        since_ms.map_or(0, |since_ms| self.now_ms().saturating_sub(since_ms))
    }

    pub(crate) fn advance_clock(&self, clock_ms: u64) {
        let mut clock = self.clock.lock();
        if clock_ms > clock.clock_ms {
            let at_ms = self.monotonic.now_ms();
            *clock = AppliedClock { clock_ms, at_ms };
        }
    }
}
