//! A [`Window`] of in-flight forwarded writes, per partition.
//!
//! Rejecting a forwarded write still costs the leader CPU time, and the leader does not advertise its
//! capacity. Each forwarding node therefore keeps a congestion window and rejects writes beyond it locally.
//! Excess load is shed at the ingress node, and the nodes share the leader's capacity.
//!
//! The limit never exceeds `limits.partition_queue`. Other errors leave it unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use proto::Window;
use tokio::time::Instant;
use types::PartitionId;

/// Initial limit. It keeps a burst from reaching the leader before its capacity is known.
const INITIAL_WINDOW: usize = 1024;

/// The forwarding windows of all partitions.
pub struct ForwardWindows {
    max_limit: usize,
    windows: RwLock<BTreeMap<PartitionId, Arc<Mutex<Window>>>>,
}

/// The slot of one forwarded write. Dropping it releases the slot.
pub struct ForwardPermit(Arc<Mutex<Window>>);

impl Drop for ForwardPermit {
    fn drop(&mut self) {
        self.0.lock().release();
    }
}

impl ForwardPermit {
    /// Records that the leader accepted the write.
    pub fn accepted(&self) {
        self.0.lock().accepted();
    }

    /// Records that the leader rejected the write as overloaded.
    pub fn rejected(&self) {
        self.0.lock().rejected(Instant::now().into_std());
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
            let new_window = || Arc::new(Mutex::new(Window::new(INITIAL_WINDOW)));
            self.windows
                .write()
                .entry(partition)
                .or_insert_with(new_window)
                .clone()
        });
        let mut state = window.lock();
        let limit = state.limit().min(self.max_limit);
        state.set_limit(limit);
        state.try_acquire().then(|| ForwardPermit(window.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const DECREASE_INTERVAL: Duration = Duration::from_millis(20);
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
        assert_eq!(fill(&windows).len(), Window::MIN_LIMIT);
        // Sequential writes do not use the window, so it must not grow.
        for _ in 0..1000 {
            windows.try_acquire(PARTITION).expect("a free slot").accepted();
        }
        assert_eq!(fill(&windows).len(), Window::MIN_LIMIT);
        for _ in 0..100 {
            fill(&windows).iter().for_each(ForwardPermit::accepted);
        }
        assert_eq!(fill(&windows).len(), 100);
    }
}
