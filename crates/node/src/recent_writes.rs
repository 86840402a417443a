//! Tells background work whether clients are writing, so that it can yield to them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::Metrics;

/// Clients count as writing until this long after a write was noticed.
const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// Follows the number of clients' writes that this node has applied, in all partitions.
#[derive(Default)]
pub struct RecentWrites {
    revisions: Option<u64>,
    noticed_at: Option<Instant>,
}

impl RecentWrites {
    /// Whether clients have written since the previous call, or shortly before it.
    pub fn check(&mut self, metrics: &Metrics) -> bool {
        let revisions = metrics.revisions.load(Ordering::Relaxed);
        let before = self.revisions.replace(revisions);
        if before.is_some_and(|before| before != revisions) {
            self.noticed_at = Some(Instant::now());
        }
        self.noticed_at.is_some_and(|at| at.elapsed() < QUIET_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clients_count_as_writing_for_the_quiet_period() {
        let metrics = Metrics::default();
        let mut writes = RecentWrites::default();
        metrics.revisions.fetch_add(1, Ordering::Relaxed);
        assert!(!writes.check(&metrics), "that write can be of any age");
        metrics.revisions.fetch_add(1, Ordering::Relaxed);
        assert!(writes.check(&metrics));
        advance(QUIET_PERIOD / 2).await;
        assert!(writes.check(&metrics));
        advance(QUIET_PERIOD / 2).await;
        assert!(!writes.check(&metrics));
    }
}
