//! Caches the leader of each partition and notifies waiters of changes.
//!
//! A serving local replica is the authoritative source. Without one, the cache relies on responses from
//! leaders and on the hints in rejections.

use std::collections::BTreeMap;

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
    changes: watch::Sender<u64>,
}

impl Default for Leaders {
    fn default() -> Leaders {
        Leaders {
            known: RwLock::default(),
            changes: watch::Sender::new(0),
        }
    }
}

impl Leaders {
    /// The last known leader.
    pub fn get(&self, partition: PartitionId) -> Leader {
        self.known.read().get(&partition).copied().unwrap_or_default()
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
        self.known.write().insert(partition, leader);
        self.changes.send_modify(|count| *count += 1);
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
        self.known.write().remove(&partition);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Subscribes to leader changes. Hints do not trigger a notification.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(3);

    fn leader(node: u64, term: u64) -> Leader {
        Leader {
            node: Some(NodeId(node)),
            term,
            is_local: false,
        }
    }

    #[test]
    fn response_from_an_older_term_is_ignored() {
        let leaders = Leaders::default();
        let changes = leaders.changes();
        leaders.record_response(PARTITION, leader(2, 5));
        assert_eq!(leaders.get(PARTITION), leader(2, 5));
        assert!(changes.has_changed().expect("open"), "waiters must be notified");
        leaders.record_response(PARTITION, leader(1, 4));
        assert_eq!(
            leaders.get(PARTITION),
            leader(2, 5),
            "a late response must be ignored"
        );
        leaders.record_response(PARTITION, leader(3, 6));
        assert_eq!(leaders.get(PARTITION), leader(3, 6));
    }

    #[test]
    fn late_hint_does_not_override_the_local_leader() {
        let leaders = Leaders::default();
        let local = Leader {
            is_local: true,
            ..leader(1, 5)
        };
        leaders.set(PARTITION, local);
        leaders.hint(PARTITION, Some(NodeId(1)), false);
        leaders.hint(PARTITION, None, false);
        assert_eq!(leaders.get(PARTITION), local);
    }

    #[test]
    fn ignored_hint_is_not_followed() {
        let (leaders, this_node, other_node) = (Leaders::default(), NodeId(1), NodeId(2));
        let check = |expected, hint| {
            assert_eq!(
                leaders.is_hint_adopted(PARTITION, hint, this_node),
                expected,
                "{hint:?}"
            )
        };
        leaders.hint(PARTITION, Some(other_node), false);
        check(true, Some(other_node));
        check(false, Some(this_node));
        check(false, None);
        // During a transfer, the local leader hints at the target but is still the cached leader.
        leaders.set(
            PARTITION,
            Leader {
                is_local: true,
                ..leader(1, 5)
            },
        );
        leaders.hint(PARTITION, Some(other_node), false);
        check(false, Some(other_node));
    }

    #[test]
    fn a_hint_changes_the_node_and_keeps_the_term() {
        let leaders = Leaders::default();
        leaders.record_response(PARTITION, leader(2, 5));
        leaders.hint(PARTITION, None, true);
        assert_eq!(
            leaders.get(PARTITION),
            leader(2, 5),
            "the local replica takes precedence over a hint"
        );
        leaders.hint(PARTITION, None, false);
        assert_eq!(
            (leaders.get(PARTITION).node, leaders.get(PARTITION).term),
            (None, 5)
        );
        leaders.hint(PARTITION, Some(NodeId(4)), false);
        assert_eq!(leaders.get(PARTITION), leader(4, 5));
        leaders.record_response(PARTITION, leader(1, 5));
        assert_eq!(
            leaders.get(PARTITION),
            leader(1, 5),
            "a leader's response takes precedence over a hint"
        );
    }
}
