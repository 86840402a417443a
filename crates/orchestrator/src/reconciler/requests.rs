//! Collects requests to reconcile services. Adding one never waits for the reconciler, and duplicates are
//! merged.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;
use types::PartitionId;

/// The requests that the reconciler has not taken yet.
#[derive(Default)]
pub struct ReconcileRequests {
    pending: Mutex<PendingRequests>,
    notify: Notify,
}

/// A deduplicated batch of requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PendingRequests {
    /// Individual services, by key space id.
    pub(super) services: BTreeSet<u32>,
    /// Services whose pass may wait, by key space id.
    pub(super) routine: BTreeSet<u32>,
    /// Partitions whose services are all requested.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// Whether all services in partitions that this node leads are requested.
    pub(super) all: bool,
}

impl ReconcileRequests {
    fn update(&self, change: impl FnOnce(&mut PendingRequests)) {
        change(&mut self.pending.lock());
        self.notify.notify_one();
    }

    /// Requests a pass over one service, after a change to its records or a status report.
    pub fn add_service(&self, number: u32) {
        self.update(|pending| {
            pending.services.insert(number);
        });
    }

    /// Requests a pass over one service that is not urgent, so that many such requests share one pass.
    pub fn add_routine(&self, number: u32) {
        self.update(|pending| {
            pending.routine.insert(number);
        });
    }

    /// Requests a pass over all services of a partition, after this node became its leader.
    pub fn add_partition(&self, partition: PartitionId) {
        self.update(|pending| {
            pending.partitions.insert(partition);
        });
    }

    /// Requests a pass over all services, after a change that can affect any of them.
    pub fn add_all(&self) {
        self.update(|pending| pending.all = true);
    }

    pub(super) async fn wait(&self) {
        self.notify.notified().await;
    }

    pub(super) fn take(&self) -> PendingRequests {
        std::mem::take(&mut self.pending.lock())
    }
}
