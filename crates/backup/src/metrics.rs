//! Metrics for this node's snapshot attempts and repository requests, and the cluster-wide age of each
//! partition's latest snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use machine::record::snapshot::{AttemptReport, FailureCause, Outcome};
use node::Core;
use node::metrics::{ByPartition, PerPartition};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use types::PartitionId;

use crate::snapshotter::Snapshotter;

/// Labels of failed attempts.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByCause {
    partition: u32,
    cause: &'static str,
}

/// Labels of failed repository requests.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByFailure {
    cause: &'static str,
}

/// Labels of permits. `kind` is `export`, `upload` or `backup`.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByKind {
    kind: &'static str,
}

/// The counters for backups of services.
#[derive(Default)]
pub struct BackupMetrics {
    pub completed: Counter,
    pub deleted: Counter,
    pub uploaded_bytes: Counter,
    pub downloaded_bytes: Counter,
    pub failures: Counter,
}

impl BackupMetrics {
    fn register(&self, r: &mut Registry) {
        let help = "Number of backups of services whose manifest this node wrote";
        r.register("backups_completed", help, self.completed.clone());
        let help = "Number of backups of services that this node deleted, on request or by retention";
        r.register("backups_deleted", help, self.deleted.clone());
        let help = "Bytes of backups that this node received from agents";
        r.register("backup_uploaded_bytes", help, self.uploaded_bytes.clone());
        let help = "Bytes of backups that this node sent to agents";
        r.register("backup_downloaded_bytes", help, self.downloaded_bytes.clone());
        let help = "Number of failed uploads and downloads of parts of backups on this node";
        r.register("backup_transfer_failures", help, self.failures.clone());
    }
}

/// The metrics of this crate. [`SnapshotMetrics::register`] describes each.
pub struct SnapshotMetrics {
    pub backups: BackupMetrics,
    seconds: Family<ByPartition, Histogram, fn() -> Histogram>,
    waited_ms: Family<ByPartition, Counter>,
    sent_bytes: Family<ByPartition, Counter>,
    reused_bytes: Family<ByPartition, Counter>,
    fetched_bytes: Family<ByPartition, Counter>,
    failures: Family<ByCause, Counter>,
    retried: Family<ByPartition, Counter>,
    waiting: PerPartition,
    in_progress: PerPartition,
    age_seconds: PerPartition,
    permits: Family<ByKind, Gauge>,
    permits_in_use: Family<ByKind, Gauge>,
    permit_waiters: Family<ByKind, Gauge>,
    requests: Counter,
    retries: Counter,
    request_failures: Family<ByFailure, Counter>,
    unhealthy_seconds: Gauge<f64, AtomicU64>,
}

fn histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 2.0, 16))
}

impl Default for SnapshotMetrics {
    fn default() -> SnapshotMetrics {
        SnapshotMetrics {
            backups: BackupMetrics::default(),
            seconds: Family::new_with_constructor(histogram as fn() -> Histogram),
            waited_ms: Family::default(),
            sent_bytes: Family::default(),
            reused_bytes: Family::default(),
            fetched_bytes: Family::default(),
            failures: Family::default(),
            retried: Family::default(),
            waiting: PerPartition::default(),
            in_progress: PerPartition::default(),
            age_seconds: PerPartition::default(),
            permits: Family::default(),
            permits_in_use: Family::default(),
            permit_waiters: Family::default(),
            requests: Counter::default(),
            retries: Counter::default(),
            request_failures: Family::default(),
            unhealthy_seconds: Gauge::default(),
        }
    }
}

fn cause_label(cause: FailureCause) -> &'static str {
    match cause {
        FailureCause::Other => "other",
        FailureCause::NodeLost => "node_lost",
        FailureCause::NoReplica => "no_replica",
        FailureCause::NoQuorum => "no_quorum",
        FailureCause::TooOld => "too_old",
        FailureCause::Repository => "repository",
        FailureCause::Disk => "disk",
        FailureCause::Corrupt => "damaged",
    }
}

impl SnapshotMetrics {
    pub(crate) fn register(&self, r: &mut Registry) {
        self.backups.register(r);
        let help = "Duration of snapshots on this node, from first permit to published manifest, in seconds";
        r.register("snapshot_seconds", help, self.seconds.clone());
        let help = "Time that snapshots on this node waited for permits, in milliseconds";
        r.register("snapshot_permit_wait_ms", help, self.waited_ms.clone());
        let help = "Bytes that this node uploaded to the repository";
        r.register("snapshot_sent_bytes", help, self.sent_bytes.clone());
        let help = "Bytes that this node did not upload because the repository already had them";
        r.register("snapshot_reused_bytes", help, self.reused_bytes.clone());
        let help = "Bytes downloaded from the repository to catch up lagging replicas on this node";
        r.register("snapshot_fetched_bytes", help, self.fetched_bytes.clone());
        let help = "Number of failed snapshot attempts on this node, by cause";
        r.register("snapshot_failures", help, self.failures.clone());
        let help = "Number of snapshot attempts on this node that follow a failed attempt on any node";
        r.register("snapshot_retries", help, self.retried.clone());
        let help = "1 while a snapshot of the partition is assigned to this node and awaits its first permit";
        r.register("snapshot_waiting", help, self.waiting.clone());
        let help = "1 while this node is taking a snapshot of the partition";
        r.register("snapshot_under_way", help, self.in_progress.clone());
        let help = "Seconds since the partition's latest snapshot started on any node; +Inf if there is none";
        r.register("snapshot_age_seconds", help, self.age_seconds.clone());
        let help = "Current number of snapshot permits, which adapts to client load, by kind";
        r.register("snapshot_permits", help, self.permits.clone());
        let help = "Number of snapshot permits in use, by kind";
        r.register("snapshot_permits_in_use", help, self.permits_in_use.clone());
        let help = "Number of tasks waiting for a snapshot permit, by kind";
        r.register("snapshot_permits_wanted", help, self.permit_waiters.clone());
        let help = "Number of requests from this node to the repository";
        r.register("repository_requests", help, self.requests.clone());
        let help = "Number of retries of repository requests";
        r.register("repository_retries", help, self.retries.clone());
        let help = "Number of failed repository requests, by cause";
        r.register("repository_failures", help, self.request_failures.clone());
        let help = "Seconds for which the repository has been unusable from this node; 0 while it is healthy";
        r.register("repository_trouble_seconds", help, self.unhealthy_seconds.clone());
    }

    /// Counts an attempt that follows a failed one.
    pub fn retried(&self, partition: PartitionId) {
        let partition = partition.0;
        self.retried.get_or_create(&ByPartition { partition }).inc();
    }

    /// Records the outcome of an attempt on this node.
    pub fn record_attempt(&self, report: &AttemptReport, waited_ms: u64) {
        let partition = report.partition;
        let label = ByPartition { partition };
        self.waited_ms.get_or_create(&label).inc_by(waited_ms);
        match &report.outcome {
            Some(Outcome::Taken(taken)) => {
                let seconds = taken.duration_ms as f64 / 1e3;
                self.seconds.get_or_create(&label).observe(seconds);
                self.sent_bytes.get_or_create(&label).inc_by(taken.sent_bytes);
                self.reused_bytes.get_or_create(&label).inc_by(taken.reused_bytes);
            }
            Some(Outcome::Failure(failure)) => {
                let cause = cause_label(failure.cause());
                self.failures.get_or_create(&ByCause { partition, cause }).inc();
            }
            None => {}
        }
    }

    /// Records that a local replica downloaded its state from the repository.
    pub fn record_fetch(&self, partition: PartitionId, bytes: u64) {
        let partition = partition.0;
        let label = ByPartition { partition };
        self.fetched_bytes.get_or_create(&label).inc_by(bytes);
    }

    /// Updates the metrics whose values are kept elsewhere: in the scheduler, the repository or the meta
    /// replica.
    pub(crate) fn sample(&self, core: &Core, snapshotter: &Snapshotter) {
        self.sample_partitions(core, snapshotter);
        let permits = [
            ("export", &snapshotter.scheduler().export),
            ("upload", &snapshotter.scheduler().upload),
            ("backup", &snapshotter.scheduler().backup),
        ];
        for (kind, permits) in permits {
            let label = ByKind { kind };
            let stats = permits.stats();
            self.permits.get_or_create(&label).set(stats.limit as i64);
            self.permits_in_use.get_or_create(&label).set(stats.in_use as i64);
            self.permit_waiters
                .get_or_create(&label)
                .set(stats.waiting as i64);
        }
        let counts = snapshotter.counts();
        self.requests.inner().store(counts.requests, Ordering::Relaxed);
        self.retries.inner().store(counts.retries, Ordering::Relaxed);
        for (cause, count) in counts.failures {
            let counter = self.request_failures.get_or_create(&ByFailure { cause });
            counter.inner().store(count, Ordering::Relaxed);
        }
        let failure = snapshotter.last_failure();
        let seconds = failure.map_or(0.0, |failure| failure.since.elapsed().as_secs_f64());
        self.unhealthy_seconds.set(seconds);
    }

    fn sample_partitions(&self, core: &Core, snapshotter: &Snapshotter) {
        self.waiting.clear();
        self.in_progress.clear();
        for (partition, is_waiting) in snapshotter.active_attempts() {
            let gauge = if is_waiting {
                &self.waiting
            } else {
                &self.in_progress
            };
            let partition = partition.0;
            gauge.get_or_create(&ByPartition { partition }).set(1.0);
        }
        let Ok(Some(latest)) = core.read_meta(machine::record::snapshot::latest) else {
            return;
        };
        let begun_ms: BTreeMap<u32, u64> = latest
            .iter()
            .map(|latest| (latest.partition, latest.started_wall_ms))
            .collect();
        let now_ms = core.raft().time_ms();
        for partition in core.map().partitions.iter().map(|partition| partition.id) {
            let begun_ms = begun_ms.get(&partition);
            let age = begun_ms.map_or(f64::INFINITY, |begun_ms| {
                now_ms.saturating_sub(*begun_ms) as f64 / 1e3
            });
            self.age_seconds
                .get_or_create(&ByPartition { partition })
                .set(age);
        }
    }
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::{Failure, Taken};

    use super::*;
    use prometheus_client::encoding::text::encode;

    #[test]
    fn finished_attempts_are_counted() {
        let snapshots = SnapshotMetrics::default();
        let mut registry = Registry::default();
        snapshots.register(&mut registry);
        let taken = Taken {
            sent_bytes: 5,
            ..Taken::default()
        };
        let failure = Failure {
            cause: FailureCause::Repository as i32,
            ..Failure::default()
        };
        for outcome in [Outcome::Taken(taken), Outcome::Failure(failure)] {
            let report = AttemptReport {
                partition: 3,
                outcome: Some(outcome),
                ..AttemptReport::default()
            };
            snapshots.record_attempt(&report, 20);
        }
        snapshots.retried(PartitionId(3));
        let mut text = String::new();
        encode(&mut text, &registry).expect("encodes");
        for line in [
            "snapshot_sent_bytes_total{partition=\"3\"} 5",
            "snapshot_permit_wait_ms_total{partition=\"3\"} 40",
            "snapshot_retries_total{partition=\"3\"} 1",
            "snapshot_failures_total{partition=\"3\",cause=\"repository\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
