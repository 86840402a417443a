//! Records why a local replica is starting an election that bypasses the leader lease: a leadership transfer,
//! or a dead leader. The vote request must state the reason so that voters can check it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::Clock;
use parking_lot::Mutex;
use types::{BootId, NodeId, PartitionId};

use super::ELECTION_REASON_TTL;

/// Why an election may bypass the leader lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionReason {
    /// The leader asked this replica to take over.
    Planned,
    /// The failure detector considers the leader's process dead.
    Dead(NodeId, BootId),
}

/// The latest election reason of each group.
pub struct ElectionReasons {
    clock: Arc<dyn Clock>,
    groups: Mutex<BTreeMap<PartitionId, (ElectionReason, Duration)>>,
}

impl ElectionReasons {
    /// Creates an empty table.
    pub fn new(clock: Arc<dyn Clock>) -> ElectionReasons {
        ElectionReasons {
            clock,
            groups: Mutex::default(),
        }
    }

    /// Records a reason, which expires after a few seconds.
    pub fn set(&self, partition: PartitionId, reason: ElectionReason) {
        self.groups.lock().insert(partition, (reason, self.clock.now()));
    }

    /// The group's reason, unless it has expired.
    pub fn get(&self, partition: PartitionId) -> Option<ElectionReason> {
        let mut groups = self.groups.lock();
        let (reason, since) = *groups.get(&partition)?;
        if self.clock.now().saturating_sub(since) > ELECTION_REASON_TTL {
            groups.remove(&partition);
            return None;
        }
        Some(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::tests::in_memory::FakeClock;

    #[test]
    fn reason_is_per_group_and_expires() {
        let clock = Arc::new(FakeClock::default());
        let reasons = ElectionReasons::new(clock.clone());
        let dead = ElectionReason::Dead(NodeId(2), BootId(5));
        reasons.set(PartitionId(1), ElectionReason::Planned);
        reasons.set(PartitionId(1), dead);
        assert_eq!(reasons.get(PartitionId(1)), Some(dead), "the latest reason wins");
        assert_eq!(reasons.get(PartitionId(2)), None);
        *clock.0.lock() += ELECTION_REASON_TTL;
        assert_eq!(reasons.get(PartitionId(1)), Some(dead));
        *clock.0.lock() += Duration::from_millis(1);
        assert_eq!(reasons.get(PartitionId(1)), None);
    }
}
