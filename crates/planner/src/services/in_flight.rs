//! Counts in-flight starts or stops per service and per host, to enforce the concurrency limits.

use std::collections::BTreeMap;

use service_machine::Instance;

use super::{HostView, ObservedHost};

/// Counts of either in-flight starts or in-flight stops.
pub(super) struct InFlightCounts {
    /// The count for this service.
    pub(super) in_service: usize,
    /// This service's count by host, before this pass.
    recorded: BTreeMap<u64, usize>,
    /// What this pass has added, by host.
    planned: BTreeMap<u64, usize>,
    /// Extracts a host's own count, for all services.
    reported: fn(&ObservedHost) -> usize,
}

impl InFlightCounts {
    pub(super) fn new<'a>(
        instances: impl Iterator<Item = &'a Instance>,
        reported: fn(&ObservedHost) -> usize,
    ) -> InFlightCounts {
        let mut recorded = BTreeMap::new();
        for instance in instances {
            *recorded.entry(instance.host).or_default() += 1;
        }
        InFlightCounts {
            in_service: recorded.values().sum(),
            recorded,
            planned: BTreeMap::new(),
            reported,
        }
    }

    /// Counts one more instance of this service on `host`.
    pub(super) fn add(&mut self, host: u64) {
        self.in_service += 1;
        *self.planned.entry(host).or_default() += 1;
    }

    /// The count for all services. The host's own can lag behind this service's records, so the larger of the two is used.
    pub(super) fn on_host(&self, hosts: &HostView, host: u64) -> usize {
        let count = |counts: &BTreeMap<u64, usize>| counts.get(&host).copied().unwrap_or(0);
        let reported = hosts.get(&host).map_or(0, self.reported);
        count(&self.recorded).max(reported) + count(&self.planned)
    }
}
