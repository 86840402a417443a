//! Finds the hosts that concern a service, and what they have reported since its last pass, without visiting the others.

use std::collections::{BTreeMap, BTreeSet};

use planner::services::{HostReport, ReportChanges};

/// What has happened on the hosts since a service's previous pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostChanges {
    /// How their reports have changed.
    pub reported: ReportChanges,
    /// The hosts that have connected, or have begun to report on the service, and so may lack its assignment.
    pub arrived: BTreeSet<u64>,
}

/// Services are identified by key space id.
#[derive(Default)]
pub(super) struct ReportIndex {
    /// Pairs of a service and a host that reports on it.
    reporting: BTreeSet<(u32, u64)>,
    /// Those whose report has a retained directory.
    retaining: BTreeSet<(u32, u64)>,
    /// The hosts that have fallen silent or have been heard again, and whose entry in the roster does not show that yet.
    pub(super) silence_changes: BTreeSet<u64>,
    /// For the services that track changes. Each set is bounded by the service's instances or by the hosts.
    pub(super) changes: BTreeMap<u32, HostChanges>,
}

impl ReportIndex {
    /// Records that a host's report on a service has been replaced, added or dropped.
    pub(super) fn replace(
        &mut self,
        service: u32,
        host: u64,
        old: Option<&HostReport>,
        new: Option<&HostReport>,
    ) {
        let set = |pairs: &mut BTreeSet<(u32, u64)>, is_member: bool| {
            if is_member {
                pairs.insert((service, host))
            } else {
                pairs.remove(&(service, host))
            };
        };
        let mut directories = new.iter().flat_map(|report| report.directories.values());
        set(
            &mut self.retaining,
            directories.any(|directory| directory.retained),
        );
        set(&mut self.reporting, new.is_some());
        if let Some(changes) = self.changes.get_mut(&service) {
            let empty = HostReport::default();
            changes
                .reported
                .compare(host, old.unwrap_or(&empty), new.unwrap_or(&empty));
            changes.arrived.extend(old.is_none().then_some(host));
        }
    }

    pub(super) fn connect(&mut self, host: u64) {
        for changes in self.changes.values_mut() {
            changes.arrived.insert(host);
        }
    }

    pub(super) fn reporting(&self, service: u32) -> impl Iterator<Item = u64> {
        hosts_of(&self.reporting, service)
    }

    pub(super) fn retaining(&self, service: u32) -> impl Iterator<Item = u64> {
        hosts_of(&self.retaining, service)
    }
}

fn hosts_of(pairs: &BTreeSet<(u32, u64)>, service: u32) -> impl Iterator<Item = u64> {
    pairs
        .range((service, 0)..=(service, u64::MAX))
        .map(|(_, host)| *host)
}
