//! Whether a host's reports show anything that its removal would lose.

use service_machine::policy::KUBERNETES_DRIVER;

use super::{Hosts, RECONNECT_GRACE};

/// What a host has, according to its reports to this controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occupancy {
    /// Neither an instance nor a data directory.
    Empty,
    /// An instance or a data directory, even an orphan's. A host that stands for a Kubernetes cluster is always in use.
    InUse,
    /// It has reported nothing, but its reports may be missing or stale.
    Unknown,
}

impl Hosts {
    /// Returns what a host has. No message marks the end of the reports that follow a hello, so a new connection is
    /// given [`RECONNECT_GRACE`] to deliver them.
    pub fn occupancy(&self, host: u64) -> Occupancy {
        let hosts = self.known.lock();
        let Some(state) = hosts.get(&host) else {
            return Occupancy::Unknown;
        };
        let mut reports = state.reports.values().map(|report| &report.content);
        let is_used = reports.any(|report| !report.instances.is_empty() || !report.directories.is_empty());
        let is_current = state.silent_since.is_none() && state.connected_at.elapsed() >= RECONNECT_GRACE;
        let mut orphans = state
            .connection
            .iter()
            .flat_map(|connection| connection.orphans());
        let has_orphan = orphans.any(|orphan| orphan.running > 0 || orphan.directories > 0);
        if is_used || has_orphan || state.hello.drivers == [KUBERNETES_DRIVER] {
            Occupancy::InUse
        } else if is_current {
            Occupancy::Empty
        } else {
            Occupancy::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::v1;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn host_is_empty_only_while_its_reports_are_current() {
        let hosts = Hosts::default();
        assert_eq!(hosts.occupancy(1), Occupancy::Unknown);
        let connection = hosts.connect(1, v1::HostHello::default());
        assert_eq!(hosts.occupancy(1), Occupancy::Unknown);
        tokio::time::advance(RECONNECT_GRACE).await;
        assert_eq!(hosts.occupancy(1), Occupancy::Empty);
        let mut report = v1::HostFacts {
            space: 7,
            directories: vec![v1::DirectoryStatus::default()],
            ..v1::HostFacts::default()
        };
        hosts.record_report(1, report.clone());
        assert_eq!(hosts.occupancy(1), Occupancy::InUse);
        report.directories.clear();
        report.erased.push(0);
        hosts.record_report(1, report);
        assert_eq!(hosts.occupancy(1), Occupancy::Empty);
        hosts.disconnect(1, &connection);
        assert_eq!(hosts.occupancy(1), Occupancy::Unknown);
    }
}
