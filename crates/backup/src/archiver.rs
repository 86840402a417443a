//! Archives the committed Raft logs to the repository. See `docs/design/log-archive.md`.
//!
//! Every node polls the others for how far each log is archived, and keeps its own replicas' entries from there on. A
//! partition's leader uploads at each interval (`upload`). A follower steps in if no upload has succeeded for several,
//! since the leader may lack the entries or the repository. The meta leader marks all idle partitions with one request
//! (`idle`), and sees to it that there is a set which the archive continues (`base`).
//!
//! Invariants:
//!
//! - No write waits for the archive. A backlog that exceeds its bound is purged, which leaves a gap.
//! - Only committed entries are uploaded, so segments may overlap, and no node needs to exclude another.
//! - An archive that another history of the cluster has written is never continued (`continuity`).

mod base;
mod continuity;
mod idle;
mod status;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use node::{Core, Hooks, Registry};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use proto::peer::{ArchivedLog, NodeReport, StatusAsk};
use raft::LogHold;
use repository::Permits;
use repository::log_archive::SegmentId;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use types::epoch::CLUSTER_VERSION_OLDEST;
use types::{NodeId, PartitionId};

pub(crate) use self::status::{cluster_notices, cluster_problems};
use self::upload::Uploader;
use crate::config::SnapshotsConfig;
use crate::snapshotter::{FORK_ADVICE, Snapshotter};
pub(crate) use base::has_schedule;

/// Number of intervals without an upload after which a follower uploads.
const FOLLOWER_DELAY: u32 = 3;
/// Number of intervals for which a partition without slots is kept while the end of its log is not archived.
const RETIREMENT_DELAY: u32 = 60;
/// How long a node that is about to stop tries to archive its logs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a log is not archived.
const FORKED: &str = "it holds another history of this cluster, as after a return to a disk image";

/// One node's share of the archive.
pub(crate) struct Archiver {
    core: Weak<Core>,
    snapshotter: Arc<Snapshotter>,
    interval: Duration,
    backlog_bytes: u64,
    /// Keeps the archive, which is first in the queue, to half of the upload permits.
    share: Permits,
    /// Has every partition of the map, whether this node has a replica of it or not.
    progress: Mutex<BTreeMap<PartitionId, Progress>>,
    /// Number of gaps and steps back in time that this node has archived.
    breaks: AtomicU64,
    /// The same for all nodes, at the last poll.
    cluster_breaks: AtomicU64,
    /// Whether this node stands in for a meta leader that does not archive.
    stands_in: AtomicBool,
    /// What `base` has last found.
    base: Mutex<base::State>,
    /// Set by `idle` while this node marks partitions, of which it need not have replicas.
    writes_marks: AtomicBool,
    /// When some node was last seen with the archive off.
    partly_off_at: Mutex<Option<Instant>>,
    metrics: Metrics,
}

/// How far one log is archived, as far as this node knows.
#[derive(Clone, Copy)]
struct Progress {
    index: Option<u64>,
    /// When a segment or a mark was last uploaded.
    advanced_at: Option<Instant>,
    /// When the archive last had every committed entry.
    complete_at: Option<Instant>,
    /// When this node began to track the log.
    tracked_at: Instant,
    /// The last segment, if this node has found that to be from another history.
    forked_at: Option<SegmentId>,
}

#[derive(Default)]
struct Metrics {
    lag_seconds: Gauge<f64, AtomicU64>,
    gaps: Counter,
    sent_bytes: Counter,
}

impl Default for Progress {
    fn default() -> Progress {
        Progress {
            index: None,
            advanced_at: None,
            complete_at: None,
            tracked_at: Instant::now(),
            forked_at: None,
        }
    }
}

impl Progress {
    fn stalled(&self) -> Duration {
        self.advanced_at.unwrap_or(self.tracked_at).elapsed()
    }

    fn lag(&self) -> Duration {
        self.complete_at.unwrap_or(self.tracked_at).elapsed()
    }

    fn merge(&mut self, report: &ArchivedLog) {
        let instant = |age_ms: Option<u64>| Instant::now().checked_sub(Duration::from_millis(age_ms?));
        self.index = self.index.max(Some(report.index));
        self.advanced_at = self.advanced_at.max(instant(report.advanced_age_ms));
        self.complete_at = self.complete_at.max(instant(report.complete_age_ms));
    }

    fn report(&self, partition: PartitionId) -> Option<ArchivedLog> {
        // Rounding up keeps an age from shrinking each time that it is relayed.
        let age_ms = |at: Instant| at.elapsed().as_millis() as u64 + 1;
        Some(ArchivedLog {
            partition: partition.0,
            index: self.index?,
            advanced_age_ms: self.advanced_at.map(age_ms),
            complete_age_ms: self.complete_at.map(age_ms),
        })
    }
}

/// Registers the metrics and, if the archive is on, its tasks.
pub(crate) fn register(
    registry: &mut Registry<'_>,
    settings: &SnapshotsConfig,
    snapshotter: Option<&Arc<Snapshotter>>,
) {
    let metrics = Metrics::default();
    registry.metrics().register(
        "log_archive_lag_seconds",
        "Seconds since the log archive last had every committed entry of every partition; 0 if the archive is off",
        metrics.lag_seconds.clone(),
    );
    registry.metrics().register(
        "log_archive_gaps",
        "Number of gaps that this node has recorded, because entries were purged before they could be archived",
        metrics.gaps.clone(),
    );
    registry.metrics().register(
        "log_archive_sent_bytes",
        "Bytes of the Raft logs that this node uploaded to the repository",
        metrics.sent_bytes.clone(),
    );
    let Some(snapshotter) = snapshotter.filter(|_| settings.archives()) else {
        return;
    };
    let archiver = Arc::new(Archiver {
        core: Arc::downgrade(registry.core),
        snapshotter: snapshotter.clone(),
        interval: Duration::from_millis(settings.archive_interval_ms),
        backlog_bytes: settings.archive_backlog_bytes,
        share: Permits::new(1),
        progress: Mutex::default(),
        breaks: AtomicU64::default(),
        cluster_breaks: AtomicU64::default(),
        stands_in: AtomicBool::default(),
        base: Mutex::default(),
        writes_marks: AtomicBool::default(),
        partly_off_at: Mutex::default(),
        metrics,
    });
    snapshotter.archiver.get_or_init(|| Arc::downgrade(&archiver));
    registry.hooks(archiver.clone());
    registry.task(poll(registry.core.clone(), archiver.clone()));
    registry.task(upload_logs(registry.core.clone(), archiver.clone()));
    registry.task(idle::run(registry.core.clone(), archiver.clone()));
    registry.task(base::run(registry.core.clone(), archiver));
}

/// Never returns.
async fn poll(core: Arc<Core>, archiver: Arc<Archiver>) {
    loop {
        archiver.refresh(&core).await;
        sleep(archiver.interval).await;
    }
}

/// Starts the uploads that are due, at most one per partition. Never returns.
async fn upload_logs(core: Arc<Core>, archiver: Arc<Archiver>) {
    let mut running: BTreeMap<PartitionId, AbortOnDropHandle<Uploader>> = BTreeMap::new();
    let mut idle: BTreeMap<PartitionId, Uploader> = BTreeMap::new();
    loop {
        sleep(archiver.tick()).await;
        let permits = archiver.snapshotter.scheduler().upload.stats().limit;
        archiver.share.resize((permits / 2).max(1));
        let finished: Vec<_> = running.extract_if(.., |_, task| task.is_finished()).collect();
        for (partition, task) in finished {
            idle.extend(task.await.ok().map(|uploader| (partition, uploader)));
        }
        idle.retain(|partition, _| core.replica(*partition).is_some());
        for replica in core.raft().replicas() {
            let partition = replica.partition();
            if running.contains_key(&partition) || !archiver.is_due(&core, &replica) {
                continue;
            }
            let uploader = idle.remove(&partition).unwrap_or_default();
            let upload = uploader.run(core.clone(), archiver.clone(), replica);
            running.insert(partition, AbortOnDropHandle::new(tokio::spawn(upload)));
        }
    }
}

impl Snapshotter {
    /// Archives the logs of all local replicas until now. A node does this before it stops, while there is still a
    /// quorum, so that a cluster that was shut down cleanly can be restored to its end.
    pub async fn flush_archive(&self, core: &Arc<Core>) {
        let Some(archiver) = self.archiver.get().and_then(Weak::upgrade) else {
            return;
        };
        if core.map().version() < CLUSTER_VERSION_OLDEST {
            return;
        }
        let replicas = core
            .raft()
            .replicas()
            .into_iter()
            .filter(|replica| !replica.is_quarantined());
        let uploads =
            replicas.map(|replica| Uploader::default().run(core.clone(), archiver.clone(), replica));
        let uploads = futures::future::join_all(uploads.collect::<Vec<_>>());
        if tokio::time::timeout(FLUSH_TIMEOUT, uploads).await.is_err() {
            tracing::warn!("stopping before the end of the log is archived");
        }
    }
}

impl Archiver {
    /// Whether this node leads the meta partition, or stands in for the leader.
    fn is_coordinator(&self, core: &Core) -> bool {
        core.leads(PartitionId::META) || self.stands_in.load(Ordering::Relaxed)
    }

    /// Learns how far the other nodes have archived each log.
    async fn refresh(&self, core: &Core) {
        let request = StatusAsk {
            partitions: vec![PartitionId::META.0],
            archived: true,
            ..StatusAsk::default()
        };
        let reports = core.collect_detailed_reports(&request).await;
        self.merge(core, &reports);
    }

    /// How often the loops look for work that is due.
    fn tick(&self) -> Duration {
        (self.interval / 5).min(Duration::from_secs(1))
    }

    fn progress_of(&self, partition: PartitionId) -> Progress {
        *self.progress.lock().entry(partition).or_default()
    }

    fn update(&self, partition: PartitionId, update: impl FnOnce(&mut Progress)) {
        update(self.progress.lock().entry(partition).or_default());
    }

    fn merge(&self, core: &Core, reports: &BTreeMap<NodeId, NodeReport>) {
        for log in reports.values().flat_map(|report| &report.archived) {
            self.update(PartitionId(log.partition), |progress| progress.merge(log));
        }
        let breaks = reports.values().map(|report| report.archive_breaks).sum();
        self.cluster_breaks.store(breaks, Ordering::Relaxed);
        let leader = cluster::observed(reports)
            .partitions
            .get(&PartitionId::META)
            .and_then(|group| group.leader);
        let is_needed = leader
            .and_then(|leader| reports.get(&leader))
            .is_some_and(|report| !report.archives);
        let first = reports.iter().find(|(_, report)| report.archives);
        let is_first = first.is_some_and(|(node, _)| *node == core.node_id());
        self.stands_in.store(is_needed && is_first, Ordering::Relaxed);
        if reports.values().any(status::is_off) {
            *self.partly_off_at.lock() = Some(Instant::now());
        }
        let map = core.map();
        self.progress
            .lock()
            .retain(|partition, _| !map.is_retired(*partition));
    }

    fn is_due(&self, core: &Core, replica: &raft::Replica) -> bool {
        if replica.is_quarantined() {
            return false;
        }
        let partition = replica.partition();
        let progress = self.progress_of(partition);
        // A partition without slots is retired within seconds.
        let is_leaving = partition != PartitionId::META && !core.map().has_slots(partition.0);
        let is_idle = progress.index >= Some(replica.applied_index());
        if is_idle && !is_leaving {
            return false;
        }
        if !replica.is_leader() {
            return progress.stalled() >= FOLLOWER_DELAY * self.interval;
        }
        // The loop may come to this partition up to a fifth of the interval later.
        is_leaving || progress.complete_at.is_none() || progress.lag() >= self.interval * 4 / 5
    }

    /// The partitions whose logs a restore to the present would need, each with the lag of its archive.
    fn lags(&self, core: &Core) -> Vec<(PartitionId, Duration)> {
        let needed: BTreeSet<PartitionId> = crate::restore::owners(&core.map());
        needed
            .into_iter()
            .map(|id| (id, self.progress_of(id).lag()))
            .collect()
    }

    fn lag(&self, core: &Core) -> Duration {
        self.lags(core)
            .into_iter()
            .map(|(_, lag)| lag)
            .max()
            .unwrap_or_default()
    }
}

impl Hooks for Archiver {
    fn log_hold(&self, partition: PartitionId) -> Option<LogHold> {
        let core = self.core.upgrade()?;
        let has_space = core.disk_guard().free_bytes() > self.snapshotter.scheduler().min_free_bytes();
        has_space.then(|| LogHold {
            after: self.progress_of(partition).index.unwrap_or(0),
            max_bytes: self.backlog_bytes,
        })
    }

    fn delays_retirement(&self, partition: PartitionId, empty_for: Duration) -> bool {
        // The margin covers the delay of the report, which makes the lag look shorter.
        let complete_at = self.progress_of(partition).complete_at;
        let is_archived = complete_at.is_some_and(|at| at.elapsed() + Duration::from_secs(1) < empty_for);
        !is_archived && empty_for < RETIREMENT_DELAY * self.interval
    }

    fn report(&self, report: &mut NodeReport) {
        report.archive_breaks = self.breaks.load(Ordering::Relaxed);
        let base = *self.base.lock();
        report.archive_lacks_set = base == base::State::Broken;
        report.archive_awaits_set = base == base::State::Starting;
        let is_forked = |progress: &Progress| {
            let has_stopped = progress.index.is_none() || progress.lag() >= self.reported_lag();
            progress.forked_at.is_some() && has_stopped
        };
        report.archive_forked = self.progress.lock().values().any(is_forked);
        if report.repository_trouble.is_empty() && report.archive_forked {
            report.repository_trouble = format!("the log archive has stopped: {FORKED}; {FORK_ADVICE}");
        }
    }

    fn report_details(&self, request: &StatusAsk, report: &mut NodeReport) {
        if let Some(core) = self.core.upgrade().filter(|_| request.archived) {
            let replicas = core.raft().replicas();
            let mut partitions: BTreeSet<PartitionId> =
                replicas.iter().map(raft::Replica::partition).collect();
            if self.writes_marks.load(Ordering::Relaxed) {
                partitions.extend(crate::restore::owners(&core.map()));
            }
            let logs = partitions
                .into_iter()
                .filter_map(|id| self.progress_of(id).report(id));
            report.archived = logs.collect();
        }
    }

    fn problems(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let core = self.core.upgrade();
        core.and_then(|core| self.lag_problem(&core, reports))
            .into_iter()
            .collect()
    }

    fn notices(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let core = self.core.upgrade();
        core.and_then(|core| self.lag_notice(&core, reports))
            .into_iter()
            .collect()
    }

    fn sample_metrics(&self) {
        if let Some(core) = self.core.upgrade() {
            self.metrics.lag_seconds.set(self.lag(&core).as_secs_f64());
        }
    }
}
