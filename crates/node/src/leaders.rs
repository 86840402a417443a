//! Caches the leader of each partition and notifies waiters of changes.
//!
//! A serving local replica is the authoritative source. Without one, the cache relies on responses from
//! leaders and on the hints in rejections.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;
use tokio::sync::watch;
use types::{NodeId, PartitionId};

/// The last known leader of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leader {
    /// The leader's node, if known.
    pub node: Option<NodeId>,
    /// The highest known term, or 0 if none is known.
    pub term: u64,
    /// Whether the local replica is the leader.
    pub is_local: bool,
}

/// Leaders by partition.
pub struct Leaders {
    known: RwLock<BTreeMap<PartitionId, Leader>>,
    /// The last report of each local replica. Locked only while `known` is.
    reported: RwLock<BTreeMap<PartitionId, Leader>>,
    /// Outlives the other two, which are evicted with the local replica.
    highest_terms: RwLock<BTreeMap<PartitionId, u64>>,
    unreachable: RwLock<BTreeSet<u32>>,
    changes: watch::Sender<u64>,
}

impl Default for Leaders {
    fn default() -> Leaders {
        Leaders {
            known: RwLock::default(),
            reported: RwLock::default(),
            highest_terms: RwLock::default(),
            unreachable: RwLock::default(),
            changes: watch::Sender::new(0),
        }
    }
}

impl Leaders {
    /// The last known leader.
    pub fn get(&self, partition: PartitionId) -> Leader {
        self.known.read().get(&partition).copied().unwrap_or_default()
    }

    /// The highest term that this process has known, or 0. It never falls, not even when a replica comes or goes.
    pub fn highest_term(&self, partition: PartitionId) -> u64 {
        self.highest_terms.read().get(&partition).copied().unwrap_or(0)
    }

    fn record_term(&self, partition: PartitionId, term: u64) {
        let mut terms = self.highest_terms.write();
        let highest = terms.entry(partition).or_default();
        *highest = term.max(*highest);
    }

    /// Number of partitions that each node leads, according to this cache.
    pub fn by_node(&self) -> BTreeMap<NodeId, usize> {
        let mut led = BTreeMap::new();
        for node in self.known.read().values().filter_map(|leader| leader.node) {
            *led.entry(node).or_default() += 1;
        }
        led
    }

    /// Records the leader that the local replica reports.
    pub fn set(&self, partition: PartitionId, leader: Leader) {
        self.record_term(partition, leader.term);
        let mut known = self.known.write();
        known.insert(partition, leader);
        self.reported.write().insert(partition, leader);
        drop(known);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns to the last report of a local replica that now serves. Hints may have replaced it until then, and the
    /// replica reports each change only once.
    pub(crate) fn trust_replica(&self, partition: PartitionId) {
        let mut known = self.known.write();
        let reported = self.reported.read().get(&partition).copied();
        if reported.is_some_and(|leader| known.insert(partition, leader) != Some(leader)) {
            drop(known);
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Records a leader hint from another node. A hint never overrides what the local replica reports.
    pub fn hint(&self, partition: PartitionId, node: Option<NodeId>, has_replica: bool) {
        if !has_replica {
            let mut known = self.known.write();
            let leader = known.entry(partition).or_default();
            // The local replica reports each change only once, so its own leadership would be lost for the
            // rest of the term if a hint overwrote it.
            if !leader.is_local {
                leader.node = node;
            }
        }
    }

    /// Whether the hint was adopted, so that the next attempt goes to the remote node that it names.
    pub fn is_hint_adopted(&self, partition: PartitionId, hint: Option<NodeId>, this_node: NodeId) -> bool {
        hint.is_some_and(|node| node != this_node && self.get(partition).node == Some(node))
    }

    /// Records that another node has responded as the leader of a term. A response from an older term is
    /// ignored.
    pub fn record_response(&self, partition: PartitionId, leader: Leader) {
        self.record_term(partition, leader.term);
        let mut known = self.known.write();
        let before = known.entry(partition).or_default();
        if before.term > leader.term {
            return;
        }
        *before = leader;
        drop(known);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Evicts a partition after its local replica was removed.
    pub fn evict(&self, partition: PartitionId) {
        let mut known = self.known.write();
        known.remove(&partition);
        self.reported.write().remove(&partition);
        drop(known);
        self.changes.send_modify(|count| *count += 1);
    }

    /// The ids of the partitions whose leader this node has not been able to reach for a while.
    pub(crate) fn unreachable(&self) -> Vec<u32> {
        self.unreachable.read().iter().copied().collect()
    }

    pub(crate) fn set_unreachable(&self, partitions: BTreeSet<u32>) {
        *self.unreachable.write() = partitions;
    }

    /// Subscribes to leader changes. Hints do not trigger a notification.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

#[cfg(test)]
mod tests;
