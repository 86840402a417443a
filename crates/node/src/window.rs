//! An AIMD-style limit on in-flight forwarded writes, per partition.
//!
//! Rejecting a forwarded write still costs the leader CPU time, and the leader does not advertise its
//! capacity. Each forwarding node therefore keeps a congestion window and rejects writes beyond it locally.
//! Excess load is shed at the ingress node, and the nodes share the leader's capacity.
//!
//! - Increase: after a full window of accepted writes, the limit grows by one plus a sixteenth, provided that
//!   at least half of it is in use.
//! - Decrease: when the leader rejects a write as overloaded, the limit shrinks by an eighth, at most once
//!   per [`DECREASE_INTERVAL`] and not below [`MIN_WINDOW`].
//!
//! The limit never exceeds `limits.partition_queue`. Other errors leave it unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use types::PartitionId;

/// Initial limit. It keeps a burst from reaching the leader before its capacity is known.
const INITIAL_WINDOW: usize = 1024;
/// The limit never shrinks below this.
const MIN_WINDOW: usize = 16;
/// Rejections within this interval count as one, because they belong to writes that were sent together.
const DECREASE_INTERVAL: Duration = Duration::from_millis(20);

/// The forwarding windows of all partitions.
pub struct ForwardWindows {
    max_limit: usize,
    windows: RwLock<BTreeMap<PartitionId, Arc<Mutex<Window>>>>,
}

struct Window {
    in_flight: usize,
    limit: usize,
    /// Writes that the leader has accepted since the limit last changed.
    accepted: usize,
    last_decrease: Option<Instant>,
}

/// The slot of one forwarded write. Dropping it releases the slot.
pub struct ForwardPermit(Arc<Mutex<Window>>);

impl Drop for ForwardPermit {
    fn drop(&mut self) {
        self.0.lock().in_flight -= 1;
    }
}

impl ForwardPermit {
    /// Records that the leader accepted the write.
    pub fn accepted(&self) {
        self.0.lock().accepted();
    }

    /// Records that the leader rejected the write as overloaded.
    pub fn rejected(&self) {
        self.0.lock().rejected(Instant::now());
    }
}

impl Window {
    fn accepted(&mut self) {
        self.accepted += 1;
        // A mostly unused window is no evidence that the leader could handle more.
        if self.accepted >= self.limit && 2 * self.in_flight >= self.limit {
            self.accepted = 0;
            self.limit += 1 + self.limit / 16;
        }
    }

    fn rejected(&mut self, now: Instant) {
        let is_recent = |decreased_at| now.saturating_duration_since(decreased_at) < DECREASE_INTERVAL;
        if !self.last_decrease.is_some_and(is_recent) {
            self.last_decrease = Some(now);
            self.accepted = 0;
            self.limit = (self.limit * 7 / 8).max(MIN_WINDOW);
        }
    }
}

impl ForwardWindows {
    /// Creates windows whose limits never exceed `max_limit`.
    pub fn new(max_limit: usize) -> ForwardWindows {
        ForwardWindows {
            max_limit,
            windows: RwLock::default(),
        }
    }

    /// Reserves a slot for one forwarded write. Returns `None` if the window is full.
    pub fn try_acquire(&self, partition: PartitionId) -> Option<ForwardPermit> {
        let known = self.windows.read().get(&partition).cloned();
        let window = known.unwrap_or_else(|| {
            let new_window = || {
                Arc::new(Mutex::new(Window {
                    in_flight: 0,
                    limit: INITIAL_WINDOW,
                    accepted: 0,
                    last_decrease: None,
                }))
            };
            self.windows
                .write()
                .entry(partition)
                .or_insert_with(new_window)
                .clone()
        });
        let mut state = window.lock();
        state.limit = state.limit.min(self.max_limit);
        if state.in_flight >= state.limit {
            return None;
        }
        state.in_flight += 1;
        drop(state);
        Some(ForwardPermit(window))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(3);

    /// Acquires all free slots.
    fn fill(windows: &ForwardWindows) -> Vec<ForwardPermit> {
        std::iter::from_fn(|| windows.try_acquire(PARTITION)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn window_shrinks_once_per_burst_of_rejections() {
        let windows = ForwardWindows::new(800);
        let writes = fill(&windows);
        assert_eq!(writes.len(), 800);
        writes.iter().for_each(ForwardPermit::rejected);
        drop(writes);
        let writes = fill(&windows);
        assert_eq!(writes.len(), 700);
        tokio::time::advance(DECREASE_INTERVAL).await;
        writes[0].rejected();
        drop(writes);
        assert_eq!(fill(&windows).len(), 612);
        assert_eq!(
            std::iter::from_fn(|| windows.try_acquire(PartitionId(4)))
                .take(701)
                .count(),
            701
        );
    }

    #[tokio::test(start_paused = true)]
    async fn window_grows_only_while_used_and_up_to_the_maximum() {
        let windows = ForwardWindows::new(100);
        for _ in 0..40 {
            let writes = fill(&windows);
            writes[0].rejected();
            tokio::time::advance(DECREASE_INTERVAL).await;
        }
        assert_eq!(fill(&windows).len(), MIN_WINDOW);
        // Sequential writes do not use the window, so it must not grow.
        for _ in 0..1000 {
            windows.try_acquire(PARTITION).expect("a free slot").accepted();
        }
        assert_eq!(fill(&windows).len(), MIN_WINDOW);
        for _ in 0..100 {
            fill(&windows).iter().for_each(ForwardPermit::accepted);
        }
        assert_eq!(fill(&windows).len(), 100);
    }
}
