//! Collects the keys of the records that a source changes while they are being copied.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use machine::Outcome;
use machine::record::slot_set::SlotSet;
use node::Hooks;
use parking_lot::Mutex;
use types::PartitionId;
use types::limits::MOVE_BACKLOG_BYTES;

/// The changes of all partitions that this node is copying from.
#[derive(Default)]
pub(super) struct ChangedKeys {
    /// By epoch. An attempt that has ended may still be running beside the next.
    sources: Mutex<BTreeMap<u64, Changes>>,
}

struct Changes {
    partition: PartitionId,
    slots: SlotSet,
    /// `None` once a change was missed.
    keys: Option<Vec<Bytes>>,
    size_bytes: usize,
}

/// Collects the changes of one partition until it is dropped.
pub(super) struct Subscription<'a> {
    changes: &'a ChangedKeys,
    epoch: u64,
}

impl ChangedKeys {
    pub(super) fn subscribe(&self, partition: PartitionId, epoch: u64, slots: SlotSet) -> Subscription<'_> {
        let changes = Changes {
            partition,
            slots,
            keys: Some(Vec::new()),
            size_bytes: 0,
        };
        self.sources.lock().insert(epoch, changes);
        Subscription { changes: self, epoch }
    }
}

impl Subscription<'_> {
    /// Returns the keys that have changed since the last call, or `None` if some were missed.
    pub(super) fn take(&self) -> Option<Vec<Bytes>> {
        let mut sources = self.changes.sources.lock();
        let changes = sources.get_mut(&self.epoch)?;
        changes.size_bytes = 0;
        changes.keys.as_mut().map(std::mem::take)
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.changes.sources.lock().remove(&self.epoch);
    }
}

impl Changes {
    fn add(&mut self, outcome: &Outcome) {
        let Some(keys) = &mut self.keys else { return };
        for change in &outcome.changes {
            if self.slots.contains_key(&change.key) {
                self.size_bytes += change.key.len();
                keys.push(change.key.clone());
            }
        }
        if self.size_bytes > MOVE_BACKLOG_BYTES {
            self.keys = None;
        }
    }
}

impl ChangedKeys {
    fn update(&self, partition: PartitionId, update: impl FnMut(&mut Changes)) {
        let mut sources = self.sources.lock();
        sources
            .values_mut()
            .filter(|changes| changes.partition == partition)
            .for_each(update);
    }
}

impl Hooks for ChangedKeys {
    fn applied(&self, partition: PartitionId, outcome: &Arc<Outcome>) {
        self.update(partition, |changes| changes.add(outcome));
    }

    fn replica_reset(&self, partition: PartitionId) {
        self.update(partition, |changes| changes.keys = None);
    }
}
