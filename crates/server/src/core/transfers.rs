//! Whole states that are sent, received or fetched go slowly while clients keep this node busy (docs/rfc/0065). Each end of a
//! transfer looks after its own clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use env::Clock;
use parking_lot::Mutex;

use crate::metrics::Metrics;

/// Requests and applied revisions a second, together, from which a node is busy.
const BUSY: u128 = 200;
/// They are counted over so long at least. Clients that stand still for a moment have not gone.
const WINDOW: Duration = Duration::from_secs(2);
/// Of the configured rate, a busy node spares one part in so many.
const SHARE: u64 = 4;
/// But no less: all chunks that may be on their way here must be answered before their senders give up.
const BYTES_PER_SECOND_LEAST: u64 = 4_000_000;

/// Of all transfers of a node together.
pub struct Transfers {
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    pace: raft::Pace,
    last: Mutex<Look>,
}

#[derive(Default)]
struct Look {
    at: Duration,
    served: u64,
    busy: bool,
}

impl Transfers {
    /// `bytes_per_second`: what the node may send while it is not busy.
    pub fn new(clock: Arc<dyn Clock>, metrics: Arc<Metrics>, bytes_per_second: u64) -> Transfers {
        let spared = (bytes_per_second / SHARE).max(BYTES_PER_SECOND_LEAST);
        Transfers {
            pace: raft::Pace::new(clock.clone(), spared),
            clock,
            metrics,
            last: Mutex::default(),
        }
    }

    /// Waits until clients can spare so many bytes.
    pub async fn give_way(&self, bytes: usize) {
        if self.is_busy() {
            self.pace.take(bytes).await;
        }
    }

    /// For how long transfers were held back since the start.
    pub fn given_way(&self) -> Duration {
        self.pace.spent()
    }

    fn is_busy(&self) -> bool {
        let mut last = self.last.lock();
        let at = self.clock.now();
        let since = at.saturating_sub(last.at);
        let served = self.metrics.requests.get() + self.metrics.revisions.load(Ordering::Relaxed);
        // Held against one window, however long ago the last look was: a transfer had better begin slowly.
        let busy = u128::from(served - last.served) * 1000 >= BUSY * WINDOW.as_millis();
        if since >= WINDOW {
            *last = Look { at, served, busy };
        }
        busy || last.busy
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    struct Paused(Instant);

    impl Clock for Paused {
        fn now(&self) -> Duration {
            self.0.elapsed()
        }

        fn wall_ms(&self) -> u64 {
            0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn they_are_slow_as_long_as_clients_ask_or_replicas_apply_much() {
        let metrics = Arc::new(Metrics::default());
        let transfers = Transfers::new(Arc::new(Paused(Instant::now())), metrics.clone(), 40_000_000);
        for (requests, revisions, waits_ms) in
            [(0, 0, 0), (400, 0, 950), (200, 199, 0), (0, 400, 950), (0, 0, 0)]
        {
            metrics.requests.inc_by(requests);
            metrics.revisions.fetch_add(revisions, Ordering::Relaxed);
            advance(WINDOW).await;
            let begun = Instant::now();
            transfers.give_way(10_000_000).await;
            assert_eq!(begun.elapsed().as_millis(), waits_ms, "{requests}, {revisions}");
        }
        assert_eq!(transfers.given_way(), Duration::from_secs(2));
    }
}
