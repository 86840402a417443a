//! Reads a replica's entries: the committed ones for the log archive, and the last ones for a recovery.

use std::io;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use proto::peer;

use super::Replica;
use crate::convert::log_id_to_proto;
use crate::types::Payload;

/// A committed entry that holds commands.
#[derive(Debug, Clone)]
pub struct CommittedBatch {
    /// The entry's id.
    pub id: peer::LogId,
    /// The encoded [`machine::Batch`].
    pub batch: Bytes,
}

/// Consecutive committed entries.
#[derive(Debug, Clone)]
pub struct CommittedLog {
    /// Those that hold commands.
    pub batches: Vec<CommittedBatch>,
    /// The index of the last entry of any kind.
    pub last: u64,
}

/// The end of a log, whether it is committed or not.
#[derive(Debug, Clone)]
pub struct LogTail {
    /// The entries that hold commands.
    pub batches: Vec<CommittedBatch>,
    /// The id of the replica's last entry of any kind, even if that is not in the tail.
    pub last: Option<peer::LogId>,
}

impl Replica {
    /// Reads all entries after index `after`, which must have been applied. Blocks.
    pub fn read_tail(&self, after: u64) -> io::Result<LogTail> {
        let group = self.group();
        let last = group.raft.data_metrics().borrow_watched().last_log;
        let end = last.map_or(0, |last| last.index + 1);
        let mut next = after + 1;
        let mut batches = Vec::new();
        while next < end {
            let read = self.read_committed(next - 1, end - 1, usize::MAX)?;
            let read = read.ok_or_else(|| io::Error::other(format!("the log has no entry {next}")))?;
            next = read.last + 1;
            batches.extend(read.batches);
        }
        Ok(LogTail {
            batches,
            last: last.as_ref().map(log_id_to_proto),
        })
    }

    /// Reads the entries after `after` up to `last`, which must have been applied, or until `max_bytes` are reached.
    /// Returns `None` if the log lacks the first of them. Blocks.
    pub fn read_committed(
        &self,
        after: u64,
        last: u64,
        max_bytes: usize,
    ) -> io::Result<Option<CommittedLog>> {
        let log = &self.group().log;
        // Just after a snapshot was installed, the log may still end with entries that were never committed.
        if last > after && log.id_at(last).is_none() {
            return Ok(None);
        }
        let mut found = CommittedLog {
            batches: Vec::new(),
            last: after,
        };
        let entries = log.read(after + 1, last + 1, max_bytes)?;
        if last > after
            && entries
                .first()
                .is_none_or(|first| first.log_id.index != after + 1)
        {
            return Ok(None);
        }
        for entry in entries {
            found.last = entry.log_id.index;
            if let Payload::Normal(data) = entry.payload {
                found.batches.push(CommittedBatch {
                    id: log_id_to_proto(&entry.log_id),
                    batch: data.0,
                });
            }
        }
        Ok(Some(found))
    }
}
