//! Throttles state transfers (sending, receiving and fetching) while this node is busy with clients. Each end
//! of a transfer throttles independently to protect its own clients. See `docs/design/replication.md`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use env::Clock;
use parking_lot::Mutex;

use crate::metrics::Metrics;

/// Combined rate of requests and applied revisions, per second, at which a node counts as busy.
const BUSY_OPS_PER_SECOND: u128 = 200;
/// Minimum interval over which load is measured, so that a brief pause does not lift the throttle.
const LOAD_WINDOW: Duration = Duration::from_secs(2);
/// Divisor of the configured transfer rate while the node is busy.
const BUSY_RATE_DIVISOR: u64 = 4;
/// Lower bound of the throttled rate. All chunks in flight to this node must be acknowledged before their
/// senders time out.
const MIN_BYTES_PER_SECOND: u64 = 4_000_000;

/// The load-dependent rate limit shared by all of a node's state transfers.
pub struct TransferThrottle {
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    limiter: raft::ByteRateLimiter,
    last: Mutex<LoadSample>,
}

#[derive(Default)]
struct LoadSample {
    at: Duration,
    served: u64,
    busy: bool,
}

impl TransferThrottle {
    /// Creates a throttle. `bytes_per_second` is the node's configured transfer rate when it is not busy.
    pub fn new(clock: Arc<dyn Clock>, metrics: Arc<Metrics>, bytes_per_second: u64) -> TransferThrottle {
        let busy_rate = (bytes_per_second / BUSY_RATE_DIVISOR).max(MIN_BYTES_PER_SECOND);
        TransferThrottle {
            limiter: raft::ByteRateLimiter::new(clock.clone(), busy_rate),
            clock,
            metrics,
            last: Mutex::default(),
        }
    }

    /// Waits until `bytes` may be transferred. Returns immediately if the node is not busy.
    pub async fn throttle(&self, bytes: usize) {
        if self.is_busy() {
            self.limiter.acquire(bytes).await;
        }
    }

    /// Total time for which transfers have been throttled since the node started.
    pub fn throttled_time(&self) -> Duration {
        self.limiter.spent()
    }

    fn is_busy(&self) -> bool {
        let mut last = self.last.lock();
        let at = self.clock.now();
        let since = at.saturating_sub(last.at);
        let served = self.metrics.requests.get() + self.metrics.revisions.load(Ordering::Relaxed);
        // Compare against one window's threshold, however old the last sample is. This errs towards starting
        // a transfer slowly.
        let busy = u128::from(served - last.served) * 1000 >= BUSY_OPS_PER_SECOND * LOAD_WINDOW.as_millis();
        if since >= LOAD_WINDOW {
            *last = LoadSample { at, served, busy };
        }
        busy || last.busy
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    struct PausedClock(Instant);

    impl Clock for PausedClock {
        fn now(&self) -> Duration {
            self.0.elapsed()
        }

        fn wall_ms(&self) -> u64 {
            0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_are_throttled_while_the_node_is_busy() {
        let metrics = Arc::new(Metrics::default());
        let transfers =
            TransferThrottle::new(Arc::new(PausedClock(Instant::now())), metrics.clone(), 40_000_000);
        for (requests, revisions, waits_ms) in
            [(0, 0, 0), (400, 0, 950), (200, 199, 0), (0, 400, 950), (0, 0, 0)]
        {
            metrics.requests.inc_by(requests);
            metrics.revisions.fetch_add(revisions, Ordering::Relaxed);
            advance(LOAD_WINDOW).await;
            let started = Instant::now();
            transfers.throttle(10_000_000).await;
            assert_eq!(started.elapsed().as_millis(), waits_ms, "{requests}, {revisions}");
        }
        assert_eq!(transfers.throttled_time(), Duration::from_secs(2));
    }
}
