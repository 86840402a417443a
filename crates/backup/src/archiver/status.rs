//! What `holdfast status` says about the log archive.
//!
//! The archive is turned on one controller at a time, and a rolling restart waits for a healthy status after each. What
//! is only not archived yet is therefore a notice. It is a problem if the archive falls behind or breaks, or does not start.

use std::collections::BTreeMap;
use std::time::Duration;

use node::Core;
use proto::peer::NodeReport;
use types::{NodeId, PartitionId};

use super::Archiver;
use super::upload::GAP_DELAY;

/// Number of intervals of lag from which it is reported, and the least such lag.
const REPORTED_LAG: u32 = 6;
const MIN_REPORTED_LAG: Duration = Duration::from_secs(10);

type Reports = BTreeMap<NodeId, NodeReport>;

/// Whether a node has the archive off.
pub(super) fn is_off(report: &NodeReport) -> bool {
    !report.archives && !report.starting
}

/// The problems that every node reports, whether it archives or not.
pub(crate) fn cluster_problems(reports: &Reports) -> Option<String> {
    let text =
        "the log archive continues no snapshot set; the present can be restored once a new set is complete";
    reports
        .values()
        .any(|report| report.archive_lacks_set)
        .then(|| text.to_owned())
}

/// The notices that every node reports, whether it archives or not.
pub(crate) fn cluster_notices(reports: &Reports) -> Vec<String> {
    let mut notices = Vec::new();
    let others = reports.iter().filter(|(_, report)| is_off(report));
    let others: Vec<String> = others.map(|(node, _)| node.to_string()).collect();
    if !others.is_empty() && reports.values().any(|report| report.archives) {
        let nodes = others.join(", ");
        notices.push(format!(
            "the log archive can have gaps, because snapshots.archive is off on node {nodes}"
        ));
    }
    if reports.values().any(|report| report.archive_awaits_set) {
        notices
            .push("the log archive waits for its first snapshot set; no time can be restored yet".to_owned());
    }
    notices
}

impl Archiver {
    pub(super) fn lag_problem(&self, core: &Core, reports: &Reports) -> Option<String> {
        let mut lags = self.reported_lags(core);
        lags.retain(|(partition, _)| !self.is_starting(core, reports, *partition));
        let (partition, lag) = lags.iter().max_by_key(|(_, lag)| *lag)?;
        Some(format!(
            "the log archive is behind in {} partitions, by {} s in partition {partition}",
            lags.len(),
            lag.as_secs()
        ))
    }

    pub(super) fn lag_notice(&self, core: &Core, reports: &Reports) -> Option<String> {
        let mut lags = self.reported_lags(core);
        lags.retain(|(partition, _)| self.is_starting(core, reports, *partition));
        (!lags.is_empty()).then(|| format!("the log archive does not include {} partitions yet", lags.len()))
    }

    pub(super) fn reported_lag(&self) -> Duration {
        MIN_REPORTED_LAG.max(REPORTED_LAG * self.interval)
    }

    fn reported_lags(&self, core: &Core) -> Vec<(PartitionId, Duration)> {
        let mut lags = self.lags(core);
        lags.retain(|(_, lag)| *lag >= self.reported_lag());
        lags
    }

    /// Whether a partition's replicas all have the archive off, or have not had the time for a first upload.
    fn is_starting(&self, core: &Core, reports: &Reports, partition: PartitionId) -> bool {
        let map = core.map();
        let mut replicas = map
            .partition(partition)
            .into_iter()
            .flat_map(|found| &found.replicas);
        if replicas.all(|replica| {
            reports
                .get(&NodeId(replica.node))
                .is_some_and(|report| !report.archives)
        }) {
            return true;
        }
        let progress = self.progress_of(partition);
        let since = self
            .partly_off_at
            .lock()
            .map_or(progress.tracked_at, |at| at.max(progress.tracked_at));
        // A follower that lacks the start of the log waits longest.
        progress.complete_at.is_none()
            && since.elapsed() < self.reported_lag() + 2 * GAP_DELAY * self.interval
    }
}
