//! What can happen to a [`MemoryDisk`] between two processes: damage to its log, and the return of an earlier copy.
//!
//! Except for taking a copy, these need a disk that has crashed, and that no process has opened since.

use std::collections::BTreeMap;

use types::{PartitionId, ReplicaId};

use super::disk::MemoryDisk;
use super::files::Files;
use super::log::LogDisk;
use super::state::StateDisk;

/// The durable contents of a disk at one instant.
pub struct DiskCopy {
    log: LogDisk,
    states: BTreeMap<(PartitionId, ReplicaId), StateDisk>,
    files: Files,
}

impl MemoryDisk {
    /// The most writes that [`MemoryDisk::lose_tail`] can undo.
    pub const MAX_LOST_WRITES: usize = 8;

    /// Damages the log's last synced writes so that they look torn. The log drops them, and knows that it has.
    pub fn lose_tail(&self, writes: usize) {
        self.with_any_boot(|disk| disk.log.lose_tail(writes));
    }

    /// Damages the log so that it cannot be opened.
    pub fn corrupt_log(&self) {
        self.with_any_boot(|disk| disk.log.is_corrupt = true);
    }

    /// Deletes the log, and nothing else.
    pub fn remove_log(&self) {
        self.with_any_boot(|disk| {
            disk.log = LogDisk::default();
            disk.files.owner = None;
        });
    }

    /// Takes a copy, as a snapshot of a volume does. A process may be running.
    pub fn copy(&self) -> DiskCopy {
        self.with_any_boot(|disk| DiskCopy {
            log: disk.log.copy(),
            states: disk
                .states
                .iter()
                .map(|(id, state)| (*id, state.copy()))
                .collect(),
            files: disk.files.clone(),
        })
    }

    /// Replaces the contents with an earlier copy.
    pub fn return_to(&self, copy: DiskCopy) {
        self.with_any_boot(|disk| {
            disk.log = copy.log;
            disk.states = copy.states;
            disk.files = copy.files;
            disk.files.unlock();
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::{ClusterId, NodeId};

    use super::*;
    use crate::{Disk, LogOwner, LogRecord, LogStore, OpenError};

    const REPLICA: ReplicaId = ReplicaId(1);

    /// Opens the log after a power loss.
    fn reopen(disk: &Arc<MemoryDisk>) -> Result<Arc<dyn LogStore>, OpenError> {
        disk.crash(&mut |_| 0);
        let owner = LogOwner {
            cluster: ClusterId(1),
            node: NodeId(1),
        };
        let opened = disk
            .clone()
            .open(owner, Arc::new(|_| ()), Arc::new(|text| panic!("{text}")));
        opened.map(|stores| stores.log)
    }

    fn append(log: &dyn LogStore, indexes: std::ops::RangeInclusive<u64>) {
        for index in indexes {
            let data = "entry".into();
            log.append(REPLICA, vec![LogRecord { index, data }], Box::new(Result::unwrap));
        }
    }

    /// The last index, the sequence number, and whether the log knows of a loss.
    fn end(log: &dyn LogStore) -> (u64, u64, bool) {
        let last = log.state(REPLICA).unwrap().last.unwrap();
        (last.index, log.sequence(), log.has_lost_tail())
    }

    #[test]
    fn lost_tail_is_known_and_an_earlier_copy_is_not() {
        let disk = MemoryDisk::new();
        let log = reopen(&disk).unwrap();
        append(&*log, 1..=5);
        let copy = disk.copy();
        append(&*log, 6..=20);
        disk.lose_tail(3);
        assert_eq!(end(&*reopen(&disk).unwrap()), (17, 17, true));
        disk.return_to(copy);
        assert_eq!(end(&*reopen(&disk).unwrap()), (5, 5, false));
    }

    #[test]
    fn corrupt_log_does_not_open_and_a_removed_one_is_gone() {
        let disk = MemoryDisk::new();
        reopen(&disk).unwrap();
        disk.corrupt_log();
        assert!(reopen(&disk).is_err_and(|error| error.is_corrupt_log()));
        disk.remove_log();
        assert!(!disk.has_log());
    }
}
