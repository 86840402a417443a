//! The counters and histograms that the kernel updates. Module `exporter` samples the values that Raft, the
//! stores and the disk guard keep.

mod latency_window;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use types::PartitionId;

pub use self::latency_window::{LatencyTotals, LatencyWindow, percentile};

/// Labels of per-partition metrics.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ByPartition {
    /// The partition's id.
    pub partition: u32,
}

/// Labels of metrics by gRPC status code.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByCode {
    code: String,
}

/// A gauge with one value per partition.
pub type PerPartition = Family<ByPartition, Gauge<f64, AtomicU64>>;

/// The counters that the kernel updates while it serves requests.
pub struct Metrics {
    /// Leadership changes observed by local replicas.
    pub leadership_changes: Counter,
    /// Writes rejected because a partition was overloaded.
    pub refused_busy: Counter,
    /// Client requests received.
    pub requests: Counter,
    /// Those of the client requests that the web console made.
    pub console_requests: Counter,
    /// Local replicas found to be corrupt.
    pub damaged_replicas: Counter,
    /// Consistency checks performed.
    pub consistency_checks: Counter,
    /// Revisions applied by local replicas, whether leaders or not.
    pub revisions: AtomicU64,
    /// The commands that this node has logged as a leader since the balancer's last sample, by hash slot.
    pub slot_writes: Vec<AtomicU64>,
    /// The key spaces that have since rejected such a command for lack of quota, with that quota.
    pub quota_rejections: Mutex<BTreeMap<u32, u64>>,
    /// Recent commit latencies.
    pub recent_commits: LatencyWindow,
    /// The slowest log sync that a reader other than the exporter has seen since the last scrape.
    pub(crate) slowest_sync_us: AtomicU64,
    requests_failed: Family<ByCode, Counter>,
    commit_seconds: Family<ByPartition, Histogram, fn() -> Histogram>,
}

fn commit_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.0002, 2.0, 16))
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            leadership_changes: Counter::default(),
            refused_busy: Counter::default(),
            requests: Counter::default(),
            console_requests: Counter::default(),
            damaged_replicas: Counter::default(),
            consistency_checks: Counter::default(),
            revisions: AtomicU64::default(),
            slot_writes: (0..types::id::SLOTS).map(|_| AtomicU64::default()).collect(),
            quota_rejections: Mutex::default(),
            recent_commits: LatencyWindow::default(),
            requests_failed: Family::default(),
            commit_seconds: Family::new_with_constructor(commit_histogram as fn() -> Histogram),
            slowest_sync_us: AtomicU64::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn register(&self, r: &mut Registry) {
        r.register(
            "leadership_changes",
            "Number of leadership changes observed by this node's replicas",
            self.leadership_changes.clone(),
        );
        r.register(
            "refused_busy",
            "Number of writes rejected because a partition was overloaded",
            self.refused_busy.clone(),
        );
        r.register(
            "requests",
            "Number of client requests received",
            self.requests.clone(),
        );
        r.register(
            "requests_failed",
            "Number of client requests that failed before any response message, by gRPC status code",
            self.requests_failed.clone(),
        );
        r.register(
            "damaged_replicas",
            "Number of replicas on this node that were found to be corrupt",
            self.damaged_replicas.clone(),
        );
        r.register(
            "consistency_checks",
            "Number of state hash comparisons between replicas",
            self.consistency_checks.clone(),
        );
        r.register(
            "commit_seconds",
            "Write latency at the leader, from proposal to applied result, in seconds",
            self.commit_seconds.clone(),
        );
    }

    /// Counts a failed request.
    pub fn record_failure(&self, code: tonic::Code) {
        let code = format!("{code:?}");
        self.requests_failed.get_or_create(&ByCode { code }).inc();
    }

    /// Records the latency of a write that this node committed and applied as leader.
    pub fn record_commit(&self, partition: PartitionId, latency: Duration) {
        // Meta writes are mostly internal, chiefly snapshot bookkeeping, and do not reflect client latency.
        if partition != PartitionId::META {
            self.recent_commits.record(latency);
        }
        self.commit_seconds
            .get_or_create(&ByPartition {
                partition: partition.0,
            })
            .observe(latency.as_secs_f64());
    }

    /// Counts a command that this node logs as the leader, if it belongs to a hash slot.
    pub(crate) fn count_write(&self, slot: u32) {
        if let Some(writes) = self.slot_writes.get(slot as usize) {
            writes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Removes the series of a retired partition.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.commit_seconds.remove(&ByPartition {
            partition: partition.0,
        });
    }

    /// Keeps the slowest log sync for the next scrape, after another reader has reset the log's own value.
    pub fn keep_slowest_sync(&self, us: u64) {
        self.slowest_sync_us.fetch_max(us, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn text(&self) -> String {
        let mut registry = Registry::with_prefix("holdfast");
        let mut text = String::new();
        self.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string accepts any text");
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_counted_per_partition() {
        let metrics = Metrics::default();
        metrics.record_commit(PartitionId(3), Duration::from_millis(2));
        let text = metrics.text();
        assert!(
            text.contains("holdfast_commit_seconds_count{partition=\"3\"} 1"),
            "{text}"
        );
    }
}
