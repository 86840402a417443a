//! Group commit for the log.
//!
//! A sync costs far more than the bytes it covers, and a node hosts many Raft groups. All replicas therefore
//! enqueue their operations for one writer thread. It drains the queue, writes one batch with one sync, and
//! passes the callbacks to the [`crate::CallbackDispatcher`]. Operations that arrive during a sync form the
//! next batch, so batches grow with load and no timer is needed.
//!
//! ```text
//! caller   wait for capacity -> update the mirror -> enqueue         (entries are readable from here on)
//! writer   drain the queue -> write and sync -> mark entries as written -> callbacks
//! ```
//!
//! Invariants:
//!
//! - Operations are written, and their callbacks dispatched, in queue order.
//! - A callback reports success only after its batch is synced.
//! - Each batch is synced before the next starts. Torn-write detection in `tail` relies on this.
//! - The queue is bounded in bytes and in operations. A full queue blocks callers.
//! - A failed write is never retried. It is fatal, and all queued and later operations fail.

use std::collections::BTreeMap;
use std::io;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rocksdb::{WriteBatch, WriteOptions};
use types::{ReplicaId, limits};

use super::codec;
use super::log::LogShared;
use super::mirror::LogMirror;
use super::options::{FailPoint, rocks_error};
use crate::{LogRecord, WriteCallback};

/// A mutation of one replica's log.
pub(super) enum LogOp {
    /// `offset` is the byte offset of the first record in the replica's log.
    Append {
        records: Vec<LogRecord>,
        offset: u64,
    },
    Vote(Bytes),
    /// Removes `from..to`.
    Truncate {
        from: u64,
        to: u64,
    },
    /// Removes `from..=through`.
    Purge {
        from: u64,
        through: u64,
        id: Bytes,
    },
    Remove,
}

pub(super) struct QueuedOp {
    pub(super) replica: ReplicaId,
    pub(super) mirror: Arc<Mutex<LogMirror>>,
    /// The mirror's epoch after the operation was applied to it.
    pub(super) epoch: u64,
    pub(super) op: LogOp,
    pub(super) done: WriteCallback,
}

impl QueuedOp {
    fn size_bytes(&self) -> usize {
        match &self.op {
            LogOp::Append { records, .. } => records.iter().map(|record| record.data.len() + 64).sum(),
            LogOp::Vote(_) | LogOp::Truncate { .. } | LogOp::Purge { .. } | LogOp::Remove => 64,
        }
    }
}

/// The operations of one group commit.
#[derive(Default)]
pub(super) struct CommitGroup {
    ops: Vec<QueuedOp>,
    committed: BTreeMap<ReplicaId, Bytes>,
}

#[derive(Default)]
struct QueueState {
    work: CommitGroup,
    bytes: usize,
    closing: bool,
    failed: Option<String>,
}

/// Operations waiting for the writer. To keep it bounded, call [`WriteQueue::wait_for_capacity`] before
/// [`WriteQueue::push`].
#[derive(Default)]
pub(super) struct WriteQueue {
    state: Mutex<QueueState>,
    not_empty: Condvar,
    not_full: Condvar,
}

impl WriteQueue {
    pub(super) fn wait_for_capacity(&self) {
        let full = |state: &mut QueueState| {
            let ops = state.work.ops.len();
            let full = state.bytes >= limits::LOG_QUEUE_BYTES || ops >= limits::LOG_QUEUE_OPERATIONS;
            full && state.failed.is_none()
        };
        self.not_full.wait_while(&mut self.state.lock(), full);
    }

    /// Enqueues an operation, or returns its callback with an error if the log has failed.
    pub(super) fn push(&self, queued: QueuedOp) -> Result<(), (WriteCallback, io::Error)> {
        let mut state = self.state.lock();
        if let Some(failed) = &state.failed {
            return Err((queued.done, io::Error::other(failed.clone())));
        }
        if matches!(queued.op, LogOp::Remove) {
            state.work.committed.remove(&queued.replica);
        }
        state.bytes += queued.size_bytes();
        state.work.ops.push(queued);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Adds a committed log id to the next batch, without waiting for capacity or waking the writer.
    pub(super) fn push_committed(&self, replica: ReplicaId, committed: Bytes) {
        self.state.lock().work.committed.insert(replica, committed);
    }

    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.not_empty.notify_one();
    }

    /// Waits for operations and drains the queue. Returns `None` once it is closed and empty.
    fn take(&self) -> Option<CommitGroup> {
        let mut state = self.state.lock();
        while state.work.ops.is_empty() && !state.closing {
            self.not_empty.wait(&mut state);
        }
        let work = mem::take(&mut state.work);
        state.bytes = 0;
        self.not_full.notify_all();
        (!work.ops.is_empty() || !work.committed.is_empty()).then_some(work)
    }

    /// Rejects all further operations and returns those still queued.
    fn fail(&self, error: &str) -> CommitGroup {
        let mut state = self.state.lock();
        state.failed = Some(error.to_owned());
        self.not_full.notify_all();
        mem::take(&mut state.work)
    }
}

/// Main loop of the writer thread.
pub(super) fn run(shared: &LogShared) {
    let mut scratch = Vec::new();
    while let Some(work) = shared.queue.take() {
        let batch = batch(&work, &mut scratch);
        match write(shared, batch) {
            Ok(elapsed) => finish(shared, work, elapsed),
            Err(error) => return fail(shared, work, &error),
        }
    }
}

fn batch(work: &CommitGroup, scratch: &mut Vec<u8>) -> WriteBatch {
    let bytes: usize = work.ops.iter().map(QueuedOp::size_bytes).sum();
    let mut batch = WriteBatch::with_capacity_bytes(bytes + 64 * work.committed.len());
    for QueuedOp { replica, op, .. } in &work.ops {
        let entry = |index| codec::key(*replica, codec::ENTRY, index);
        match op {
            LogOp::Append { records, offset } => {
                let mut offset = *offset;
                for record in records {
                    let key = entry(record.index);
                    codec::encode_entry(scratch, &key, offset, &record.data);
                    batch.put(key, &scratch[..]);
                    offset += record.data.len() as u64;
                }
            }
            LogOp::Vote(vote) => put_mark(&mut batch, *replica, codec::VOTE, vote),
            LogOp::Truncate { from, to } => batch.delete_range(entry(*from), entry(*to)),
            LogOp::Purge { from, through, id } => {
                batch.delete_range(entry(*from), entry(through + 1));
                put_mark(
                    &mut batch,
                    *replica,
                    codec::PURGED,
                    &codec::encode_purged(*through, id),
                );
            }
            LogOp::Remove => {
                let end = codec::key(*replica, codec::ENTRY + 1, 0);
                batch.delete_range(codec::key(*replica, codec::MARK, 0), end);
            }
        }
    }
    for (replica, committed) in &work.committed {
        put_mark(&mut batch, *replica, codec::COMMITTED, committed);
    }
    batch
}

fn put_mark(batch: &mut WriteBatch, replica: ReplicaId, mark_id: u64, payload: &[u8]) {
    let key = codec::key(replica, codec::MARK, mark_id);
    batch.put(key, codec::encode_mark(&key, payload));
}

#[expect(clippy::disallowed_methods, reason = "sync latency is used only for metrics")]
fn write(shared: &LogShared, batch: WriteBatch) -> io::Result<Duration> {
    shared.options.fail_point(FailPoint::LogBeforeSync)?;
    let begin = std::time::Instant::now();
    if !batch.is_empty() {
        let mut options = WriteOptions::new();
        options.set_sync(true);
        shared
            .db
            .write_opt(batch, &options)
            .map_err(|error| rocks_error(&shared.dir, "cannot write the log", &error))?;
    }
    let elapsed = begin.elapsed();
    shared.options.fail_point(FailPoint::LogAfterSync)?;
    Ok(elapsed)
}

fn finish(shared: &LogShared, work: CommitGroup, elapsed: Duration) {
    let bytes: usize = work.ops.iter().map(QueuedOp::size_bytes).sum();
    shared
        .counters
        .record_sync(elapsed, work.ops.len() as u64, bytes as u64);
    let budget = shared.cache_budget();
    for queued in &work.ops {
        let next = match &queued.op {
            LogOp::Append { records, .. } => records.last().map(|record| record.index + 1),
            LogOp::Truncate { from, .. } => Some(*from),
            LogOp::Remove => {
                shared.evict_removed(queued.replica, &queued.mirror);
                None
            }
            LogOp::Purge { .. } | LogOp::Vote(_) => None,
        };
        if let Some(next) = next {
            let mut mirror = queued.mirror.lock();
            mirror.mark_written(queued.epoch, next);
            mirror.evict(budget);
        }
    }
    let finished = work.ops.into_iter().map(|queued| (queued.done, Ok(())));
    shared.options.dispatch(finished.collect());
}

fn fail(shared: &LogShared, work: CommitGroup, error: &io::Error) {
    let text = error.to_string();
    tracing::error!(error = %text, "log write failed; rejecting all further writes");
    let queued_later = shared.queue.fail(&text);
    (shared.fatal)(&text);
    let failed = work.ops.into_iter().chain(queued_later.ops);
    let failed = failed.map(|queued| (queued.done, Err(io::Error::new(error.kind(), text.clone()))));
    shared.options.dispatch(failed.collect());
}
