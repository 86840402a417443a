//! The times of this node's recent attempts, and its permits, for `Statistics.GetSnapshotActivity`.

use proto::peer::{NodeReport, PermitReport};
use repository::Permits;

use super::Snapshotter;

/// Number of ended attempts that a node remembers: about four jobs with the most partitions, on a single node.
const MAX_ENDED_ATTEMPTS: usize = 4096;

impl Snapshotter {
    /// Removes a running attempt and remembers its times. Returns how long it waited for permits, in milliseconds.
    pub(super) fn end_attempt(&self, number: u64, failed: bool) -> u64 {
        let mut running = self.attempts.lock();
        let Some(tracker) = running.remove(&number) else {
            return 0;
        };
        tracker.mark_ended(failed);
        let mut ended = self.ended_attempts.lock();
        if ended.len() == MAX_ENDED_ATTEMPTS {
            ended.pop_front();
        }
        ended.push_back(tracker.clone());
        tracker.waited_ms()
    }

    /// Adds the permits, and the attempts on behalf of `job`, to a status report.
    pub(crate) fn report_activity(&self, job: u64, report: &mut NodeReport) {
        let usage = |permits: &Permits| {
            let stats = permits.stats();
            Some(PermitReport {
                limit: stats.limit as u32,
                in_use: stats.in_use as u32,
                waiting: stats.waiting as u32,
            })
        };
        report.export_permits = usage(&self.scheduler.export);
        report.upload_permits = usage(&self.scheduler.upload);
        let running = self.attempts.lock();
        let ended = self.ended_attempts.lock();
        let trackers = ended.iter().chain(running.values());
        report.snapshot_timeline = trackers.filter_map(|tracker| tracker.times(job)).collect();
    }
}
