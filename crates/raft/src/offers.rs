//! Offers repository snapshots to lagging replicas. The replica downloads the snapshot itself, so the leader
//! does not have to create and send a checkpoint. Only the [`RequestHandler`] knows how to reach the
//! repository.
//!
//! Invariant: a snapshot is offered only if the local log continues from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use types::PartitionId;

use crate::listener::RequestHandler;
use crate::log_store::ReplicaLog;
use crate::types::{Snapshot, SnapshotData, SnapshotMeta, StoredMembership};

/// A snapshot that is available in the repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The name under which another node can fetch it.
    pub name: String,
    /// Term of the last entry that it includes.
    pub term: u64,
    /// Index of that entry.
    pub index: u64,
    /// Total size of its files.
    pub size_bytes: u64,
}

/// Selects the repository snapshot that one group offers.
pub struct SnapshotOffers {
    partition: PartitionId,
    handler: Arc<dyn RequestHandler>,
    log: ReplicaLog,
    /// The last snapshot that a replica failed to fetch. A local checkpoint is sent in its place.
    failed: Mutex<Option<String>>,
    /// The highest index scheduled for purging. openraft does not replicate from before it, even if the
    /// entries still exist.
    purge_floor: AtomicU64,
}

/// A snapshot that is being offered to a replica.
pub struct ActiveOffer {
    /// The offered snapshot.
    pub offer: SnapshotOffer,
    offers: Arc<SnapshotOffers>,
}

impl ActiveOffer {
    /// Records that the fetch failed, so that this snapshot is not offered again.
    pub fn mark_failed(&self) {
        *self.offers.failed.lock() = Some(self.offer.name.clone());
    }
}

impl SnapshotOffers {
    /// Creates the offers of the group that owns `log`.
    pub fn new(
        partition: PartitionId,
        handler: Arc<dyn RequestHandler>,
        log: ReplicaLog,
    ) -> Arc<SnapshotOffers> {
        Arc::new(SnapshotOffers {
            partition,
            handler,
            log,
            failed: Mutex::default(),
            purge_floor: AtomicU64::new(0),
        })
    }

    /// Records that the log is about to be purged up to `through`.
    pub fn purge_floor(&self, through: u64) {
        self.purge_floor.fetch_max(through, Ordering::AcqRel);
    }

    /// The newest repository snapshot, if the local log continues from it and is no larger than it. Blocks.
    pub fn current(self: &Arc<Self>) -> Option<Snapshot> {
        let offer = self.handler.offer(self.partition)?;
        let failed = self.failed.lock().as_ref() == Some(&offer.name);
        let is_purged = offer.index <= self.purge_floor.load(Ordering::Acquire);
        if failed || is_purged || self.log.size_bytes() > offer.size_bytes {
            return None;
        }
        let log_id = self.log.id_at(offer.index)?;
        if log_id.leader_id.term != offer.term {
            return None;
        }
        let offers = self.clone();
        Some(Snapshot {
            meta: SnapshotMeta {
                last_log_id: Some(log_id),
                // Unused: the receiver reads the membership from the snapshot itself.
                last_membership: StoredMembership::default(),
            },
            snapshot: SnapshotData::Repository(ActiveOffer { offer, offers }),
        })
    }
}

#[cfg(test)]
mod tests;
