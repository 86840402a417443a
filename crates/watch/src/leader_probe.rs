//! Probes the leader of a watched key space, for streams that must end when there is none. The cached leader
//! id cannot be used for this, with or without a local replica, because it stays the same after the leader
//! dies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use node::KeySpace;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::source::WatchSource;

/// Interval between probes while at least one stream requires a leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Records when the partition's leader last served a linearizable read.
#[derive(Debug, Default)]
pub struct LeaderProbe {
    subscribers: AtomicUsize,
    last_response_at: Mutex<Option<Instant>>,
}

impl LeaderProbe {
    /// Registers a stream that requires a leader.
    pub fn subscribe(&self) {
        self.subscribers.fetch_add(1, Ordering::Relaxed);
    }

    /// Unregisters such a stream.
    pub fn unsubscribe(&self) {
        self.subscribers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the time of the last successful probe, if there was one.
    pub fn last_response_at(&self) -> Option<Instant> {
        *self.last_response_at.lock()
    }

    /// Probes the leader whenever there are subscribers. Never returns.
    pub async fn run(&self, source: &Arc<dyn WatchSource>, space: &KeySpace) {
        loop {
            let has_subscribers = self.subscribers.load(Ordering::Relaxed) > 0;
            if has_subscribers && source.revision(space).await.is_ok() {
                *self.last_response_at.lock() = Some(Instant::now());
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}
