//! Feeds client load and repository backpressure to the snapshot permits once per second. Sampling continues
//! between snapshots, so that the latency baseline is known and an idle node starts with all its permits.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use node::Core;
use repository::LoadSample;
use storage::LogStats;

use super::Snapshotter;

/// Interval between load samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Samples the load periodically. Never returns.
pub(crate) async fn sample_load(core: Arc<Core>, snapshotter: Arc<Snapshotter>) {
    let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut before = core.log_stats();
    let mut requests_before = snapshotter.counts();
    let mut revisions_before = core.metrics().revisions.load(Ordering::Relaxed);
    loop {
        ticker.tick().await;
        let now = core.log_stats();
        let requests = snapshotter.counts();
        let revisions = core.metrics().revisions.load(Ordering::Relaxed);
        snapshotter.scheduler.observe(&LoadSample {
            writes: revisions - revisions_before,
            commit_us: core.metrics().recent_commits.take(),
            sync_us: mean_sync_us(&before, &now),
            free_bytes: core.disk_guard().free_bytes(),
            busy: snapshotter.scheduler.is_busy(),
            overloaded: requests.overloaded_since(&requests_before),
        });
        before = now;
        requests_before = requests;
        revisions_before = revisions;
    }
}

/// Returns the mean fsync latency between two samples in microseconds, or `None` if there was no fsync.
fn mean_sync_us(before: &LogStats, now: &LogStats) -> Option<u64> {
    (now.sync_us - before.sync_us).checked_div(now.syncs - before.syncs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_sync_latency_is_none_without_syncs() {
        let stats = |syncs, sync_us| LogStats {
            syncs,
            sync_us,
            ..LogStats::default()
        };
        assert_eq!(mean_sync_us(&stats(3, 90), &stats(3, 90)), None);
        assert_eq!(mean_sync_us(&stats(3, 90), &stats(5, 190)), Some(50));
    }
}
