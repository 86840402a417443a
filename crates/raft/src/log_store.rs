//! openraft's log storage for one replica, on top of the node's shared [`LogStore`].
//!
//! Invariants: an entry or vote is reported as durable only after the store has synced it, and reads never
//! return a log with a gap.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures::Stream;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use storage::{LogRecord, LogStore};
use tokio::sync::oneshot;
use types::ReplicaId;
use types::injected_bug::{self, InjectedBug};
use types::limits::LOG_READ_BYTES;

use crate::convert;
use crate::disk_latency::DiskLatencyMonitor;
use crate::state_machine::ApplyProgress;
use crate::storage_errors::StorageErrorHandler;
use crate::types::{Entry, LogId, Payload, TypeConfig, Vote};

/// The log of one replica. Clones share it and serve as log readers.
#[derive(Clone)]
pub struct ReplicaLog {
    store: Arc<dyn LogStore>,
    replica: ReplicaId,
    progress: Arc<ApplyProgress>,
    errors: Arc<StorageErrorHandler>,
    disk_monitor: Arc<DiskLatencyMonitor>,
    /// The last vote submitted to the store, synced or not, so that readers stop serving an old leader
    /// immediately.
    vote: Arc<Mutex<Option<Vote>>>,
    /// The last entry that this process has found committed. It is set before the entry is applied.
    committed: Arc<Mutex<Option<LogId>>>,
}

impl ReplicaLog {
    /// Loads the vote and reports the last log index to `progress`. Fails if the vote cannot be decoded.
    pub fn open(
        store: Arc<dyn LogStore>,
        replica: ReplicaId,
        progress: Arc<ApplyProgress>,
        errors: Arc<StorageErrorHandler>,
        disk_monitor: Arc<DiskLatencyMonitor>,
    ) -> io::Result<Self> {
        let state = store.state(replica)?;
        let vote = state
            .vote
            .map(|bytes| convert::vote_from_bytes(&bytes))
            .transpose()?;
        let last = state.last.map(|record| record.index);
        progress.recovery_target(last.or(state.purged.map(|(index, _)| index)).unwrap_or(0));
        Ok(ReplicaLog {
            store,
            replica,
            progress,
            errors,
            disk_monitor,
            vote: Arc::new(Mutex::new(vote)),
            committed: Arc::default(),
        })
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        *self.vote.lock()
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        *self.committed.lock()
    }

    /// Total size of the entries in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.store.size_bytes(self.replica)
    }

    /// The log id at `index`, if that entry exists.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        // `read` has already reported any error to the storage error handler.
        let entries = self.read(index, index.saturating_add(1), 1).ok()?;
        entries.first().map(|entry| entry.log_id)
    }

    /// The cluster's time in the last entry that has one. Elections and membership changes log none.
    pub(crate) fn last_time_ms(&self) -> Option<u64> {
        let last = self.store.state(self.replica).ok()?.last?.index;
        let entries = (0..=last)
            .rev()
            .map_while(|index| self.read(index, index + 1, 1).ok()?.pop());
        let mut batches = entries.filter_map(|entry| match entry.payload {
            Payload::Normal(data) => Some(data.0),
            _ => None,
        });
        let batch: machine::Batch = convert::decode("batch", batches.next()?).ok()?;
        Some(batch.wall_ms)
    }

    pub(crate) fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let entries = self.read_contiguous(start, end, max_bytes);
        self.errors.check("read the log", entries)
    }

    fn read_contiguous(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let records = self.store.read(self.replica, start..end, max_bytes)?;
        let mut entries: Vec<Entry> = Vec::with_capacity(records.len());
        for record in &records {
            let entry = decode(record)?;
            if let Some(before) = entries.last()
                && before.log_id.index + 1 != record.index
            {
                let text = format!(
                    "gap in the log of replica {} before index {}",
                    self.replica, record.index
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn log_state(&self) -> io::Result<LogState<TypeConfig>> {
        let state = self.store.state(self.replica)?;
        let purged = match state.purged {
            Some((index, id)) => {
                let id = convert::log_id_from_bytes(&id)?;
                if id.index != index {
                    let text = format!("purged log id {id} is stored under index {index}");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
                Some(id)
            }
            None => None,
        };
        let last = state
            .last
            .as_ref()
            .map(decode)
            .transpose()?
            .map(|entry| entry.log_id);
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }
}

fn decode(record: &LogRecord) -> io::Result<Entry> {
    let entry = convert::entry_from_proto(convert::decode("entry", record.data.clone())?)?;
    if entry.log_id.index != record.index {
        let text = format!("entry {} is stored under index {}", entry.log_id, record.index);
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(entry)
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for ReplicaLog {
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let log = self.clone();
        let ready = Vec::new().into_iter();
        futures::stream::unfold(
            (log, start, ready, false),
            move |(log, next, mut ready, failed)| async move {
                if failed {
                    return None;
                }
                if let Some(entry) = ready.next() {
                    return Some((Ok(entry), (log, next, ready, false)));
                }
                match log.read(next, end, LOG_READ_BYTES) {
                    Ok(entries) => {
                        let next = entries.last()?.log_id.index + 1;
                        let mut ready = entries.into_iter();
                        let entry: Entry = ready.next()?;
                        Some((Ok(entry), (log, next, ready, false)))
                    }
                    Err(error) => Some((Err(error), (log, next, ready, true))),
                }
            },
        )
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, LOG_READ_BYTES)
    }
}

/// Starts a log store operation and waits for its durability callback.
pub(crate) async fn wait_durable(start: impl FnOnce(storage::WriteCallback)) -> io::Result<()> {
    let (done, fired) = oneshot::channel();
    start(Box::new(move |result| {
        // The receiver may have been dropped, for example when the group shuts down.
        let _ = done.send(result);
    }));
    fired
        .await
        .map_err(|_| io::Error::other("the log store stopped"))?
}

impl RaftLogStorage<TypeConfig> for ReplicaLog {
    type LogReader = ReplicaLog;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.errors.check("read the log state", self.log_state())
    }

    async fn get_log_reader(&mut self) -> ReplicaLog {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        *self.vote.lock() = Some(*vote);
        let bytes = convert::vote_bytes(vote);
        if injected_bug::is_enabled(InjectedBug::VoteNotSynced) {
            self.store.save_vote(self.replica, bytes, Box::new(drop));
            return Ok(());
        }
        let saved = wait_durable(|done| self.store.save_vote(self.replica, bytes, done)).await;
        self.errors.check("save the vote", saved)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            *self.committed.lock() = Some(committed);
            self.store
                .save_committed(self.replica, convert::log_id_bytes(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let committed = self.store.state(self.replica).and_then(|state| {
            let id = state.committed.map(|bytes| convert::log_id_from_bytes(&bytes));
            Ok(id.transpose()?)
        });
        self.errors.check("read the committed log id", committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let record = |entry: Entry| LogRecord {
            index: entry.log_id.index,
            data: convert::encode(&convert::entry_to_proto(&entry)),
        };
        let records: Vec<LogRecord> = entries.into_iter().map(record).collect();
        if records.is_empty() {
            callback.io_completed(Ok(()));
            return Ok(());
        }
        if injected_bug::is_enabled(InjectedBug::AckBeforeSync) {
            self.store.append(self.replica, records, Box::new(drop));
            callback.io_completed(Ok(()));
            return Ok(());
        }
        let errors = self.errors.clone();
        let pending = self.disk_monitor.begin();
        let done = move |result| {
            drop(pending);
            callback.io_completed(errors.check("append to the log", result));
        };
        self.store.append(self.replica, records, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let last = last.map(|id| id.index);
        if injected_bug::is_enabled(InjectedBug::CutNotPersisted) {
            self.progress.truncated(last.unwrap_or(0));
            return Ok(());
        }
        let truncated = wait_durable(|done| self.store.truncate_after(self.replica, last, done)).await;
        self.errors.check("truncate the log", truncated)?;
        self.progress.truncated(last.unwrap_or(0));
        Ok(())
    }

    async fn purge(&mut self, through: LogId) -> io::Result<()> {
        let id = convert::log_id_bytes(&through);
        let purged = wait_durable(|done| self.store.purge(self.replica, through.index, id, done)).await;
        self.errors.check("purge the log", purged)
    }
}
