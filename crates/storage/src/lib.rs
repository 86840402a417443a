//! Durable storage for the Raft log and the partition state machines.
//!
//! [`LogStore`] and [`PartitionStore`] each have two implementations: [`rocks`] for production, and
//! [`memory`], which models what survives a crash, for simulation. Both must pass the conformance [`suite`].
//!
//! Crash safety depends on this write order:
//!
//! 1. A log append or vote is acknowledged only after it has been synced.
//! 2. State is written without a write-ahead log. The applied log id, the membership and the data form one
//!    atomic batch.
//! 3. The log is purged only up to an applied log id that has been flushed ([`PartitionStore::flush`]).
//!
//! A failed sync is never retried. It is reported once through [`FatalHandler`], which stops the process.

pub mod disk;
mod image;
pub mod lock;
pub mod memory;
pub mod rocks;
mod seal;
pub mod suite;

use std::any::Any;
use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use machine::{Change, View, ViewError};
use types::{PartitionId, ReplicaId};

pub use disk::{CallbackDispatcher, Disk, LogOwner, OpenError, Stores};

/// Called once, when a write is durable or has failed.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Called when the store can no longer guarantee durability (failed sync, corrupt log). In production it
/// stops the process.
pub type FatalHandler = Arc<dyn Fn(&str) + Send + Sync>;

/// An entry in a replica's log. The store does not interpret `data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// Log index. A replica's indexes are contiguous.
    pub index: u64,
    /// Encoded entry.
    pub data: Bytes,
}

/// Bounds and metadata of a replica's log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogState {
    /// First entry that has not been purged.
    pub first: Option<LogRecord>,
    /// Last entry.
    pub last: Option<LogRecord>,
    /// Index and opaque id passed to the latest [`LogStore::purge`].
    pub purged: Option<(u64, Bytes)>,
    /// Vote saved by [`LogStore::save_vote`].
    pub vote: Option<Bytes>,
    /// Committed log id saved by [`LogStore::save_committed`]. May lag behind the latest call.
    pub committed: Option<Bytes>,
}

/// Log counters since startup, for metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogStats {
    /// Number of completed syncs.
    pub syncs: u64,
    /// Total time spent in syncs, in microseconds.
    pub sync_us: u64,
    /// Element `i` is the number of syncs that took at most 2^`i` milliseconds.
    pub syncs_within: [u64; 14],
    /// Duration of the slowest sync since the previous [`LogStore::stats`] call, in microseconds.
    pub slowest_us: u64,
    /// Number of operations (appends, votes and so on) covered by those syncs.
    pub operations: u64,
    /// Bytes appended.
    pub bytes: u64,
}

/// The Raft log shared by all replicas on a node. Pending writes share one batch and one sync (group commit).
///
/// A replica's operations take effect in call order. Entries are readable as soon as `append` returns.
pub trait LogStore: Send + Sync + 'static {
    /// Appends entries with contiguous, ascending indexes. They are durable when `done` is called.
    fn append(&self, replica: ReplicaId, records: Vec<LogRecord>, done: WriteCallback);
    /// Saves the vote. It is durable when `done` is called.
    fn save_vote(&self, replica: ReplicaId, vote: Bytes, done: WriteCallback);
    /// Saves the committed log id as part of the next batch. Does not trigger a sync.
    fn save_committed(&self, replica: ReplicaId, committed: Bytes);
    /// Removes the entries after `last`, or all entries for `None`. Durable when `done` is called.
    fn truncate_after(&self, replica: ReplicaId, last: Option<u64>, done: WriteCallback);
    /// Removes the entries up to and including `through`, and records `id` as the last purged log id.
    fn purge(&self, replica: ReplicaId, through: u64, id: Bytes, done: WriteCallback);
    /// Removes a replica's entries and metadata.
    fn remove(&self, replica: ReplicaId, done: WriteCallback);
    /// Reads the entries in `range`, in order, up to `max_bytes`. Returns at least one entry if any exists.
    fn read(&self, replica: ReplicaId, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<LogRecord>>;
    /// Returns the current bounds and metadata of a replica's log.
    fn state(&self, replica: ReplicaId) -> io::Result<LogState>;
    /// Lists the replicas that have entries or metadata in this log.
    fn replicas(&self) -> io::Result<Vec<ReplicaId>>;
    /// Returns the size of a replica's unpurged entries. This is an estimate after a restart.
    fn size_bytes(&self, replica: ReplicaId) -> u64;
    /// Frees the disk space of purged entries if there are many and the append rate is low. Call it once a
    /// second. Blocks while files are compacted, and stops early once `should_continue` returns false.
    fn reclaim(&self, _should_continue: &dyn Fn() -> bool) {}
    /// Returns the counters since startup.
    fn stats(&self) -> LogStats;
    /// A number that grows with each synced write. If it is lower after a restart, the log has lost writes.
    fn sequence(&self) -> u64 {
        0
    }
    /// Whether a damaged last write was dropped, at this start or an earlier one. It may have been acknowledged.
    fn has_lost_tail(&self) -> bool {
        false
    }
    /// Ends [`LogStore::has_lost_tail`], once every replica has what its peers have.
    fn forget_lost_tail(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The last applied log id and membership, committed atomically with the data. Opaque to the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppliedPosition {
    /// Encoded log id.
    pub log_id: Bytes,
    /// Encoded stored membership.
    pub membership: Bytes,
}

/// One file of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointFile {
    /// File name, without a directory.
    pub name: String,
    /// File size.
    pub size_bytes: u64,
}

/// An immutable copy of one partition's state. Its files are deleted on drop.
pub trait Checkpoint: Send + Sync {
    /// Returns the applied position stored in the checkpoint.
    fn applied(&self) -> AppliedPosition;
    /// Returns a view of the records stored in the checkpoint.
    fn view(&self) -> Box<dyn View + Send + '_>;
    /// Recomputes the state machine's hash from all records. This also verifies the checkpoint, so
    /// [`Checkpoint::list`] can skip verification. Blocks.
    fn compute_state_hash(&self) -> Result<u128, ViewError> {
        machine::record::state::recompute(&*self.view())
    }
    /// Lists the files, sorted by name. The first call blocks while it reads and verifies the entire
    /// checkpoint. Fails with `InvalidData` if the source state is corrupt.
    fn list(&self) -> io::Result<Vec<CheckpointFile>>;
    /// Returns the checksum of a listed file that never changes, if it is known without reading the file.
    fn checksum(&self, _name: &str) -> Option<u64> {
        None
    }
    /// Like [`Checkpoint::list`], but logs an error and returns no files on failure. For tests and for copies
    /// within a node, which the receiver verifies.
    fn files(&self) -> Vec<CheckpointFile> {
        self.list().unwrap_or_else(|error| {
            tracing::error!(%error, "failed to list checkpoint files");
            Vec::new()
        })
    }
    /// Reads up to `len` bytes of a file, starting at `offset`. Returns no bytes at the end of the file.
    fn read(&self, name: &str, offset: u64, len: usize) -> io::Result<Bytes>;
}

/// A checkpoint being received. Its files are deleted on drop unless it was installed.
pub trait IncomingCheckpoint: Send {
    /// Appends to a file. `name` must not contain a path separator.
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Opens and verifies the received checkpoint and returns its applied position. Rejects corrupt or
    /// incomplete data.
    fn finish(&mut self) -> io::Result<AppliedPosition>;
    /// Like [`IncomingCheckpoint::finish`], but skips reading every record. For callers that read all records
    /// next, or that have matched the file hashes against a verified checkpoint.
    fn open(&mut self) -> io::Result<AppliedPosition> {
        self.finish()
    }
    /// Returns a view of the received records. Fails until the checkpoint is finished.
    fn view(&self) -> io::Result<Box<dyn View + Send + '_>>;
    /// Opens the received records for changes, without installing them. They are empty if nothing was received.
    fn into_scratch(self: Box<Self>) -> io::Result<Box<dyn ScratchState>>;
    /// Lets the store that created this value downcast it in [`PartitionStore::install`].
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send>;
}

/// Records that belong to no replica. Their files are deleted on drop, or at the next start.
pub trait ScratchState: View + Send {
    /// Applies changes, which need not be durable.
    fn commit(&mut self, changes: &[Change]) -> io::Result<()>;
}

/// A point-in-time view of a partition's state.
pub trait PointView: View + Send + Sync {}
impl<T: View + Send + Sync> PointView for T {}

/// The state machine storage of one replica.
pub trait PartitionStore: Send + Sync + 'static {
    /// Returns a view in which each read sees the latest commit.
    fn latest(&self) -> Box<dyn View + Send + '_>;
    /// Returns a point-in-time view that later commits do not affect.
    fn point(&self) -> Arc<dyn PointView>;
    /// Commits the changes and the applied position in one atomic batch.
    fn commit(&self, changes: &[Change], applied: &AppliedPosition) -> io::Result<()>;
    /// Returns the applied position of the latest commit, or `None` if there has been no commit.
    fn applied(&self) -> io::Result<Option<AppliedPosition>>;
    /// Makes everything committed before the call durable.
    fn flush(&self) -> io::Result<()>;
    /// Flushes, then creates a checkpoint.
    fn checkpoint(&self) -> io::Result<Arc<dyn Checkpoint>>;
    /// Creates a checkpoint for a snapshot. A state of at most `small_bytes` may instead be copied into a
    /// single in-memory file, without any flush or disk write.
    fn capture(&self, _small_bytes: u64) -> io::Result<Arc<dyn Checkpoint>> {
        self.checkpoint()
    }
    /// Saves a copy of the state for operators to inspect, and returns its path. The store never touches the
    /// copy again. Returns `None` if this partition already has one, or if the store is not persistent.
    fn quarantine(&self) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }
    /// Atomically replaces the state with a finished [`IncomingCheckpoint`], as a new generation. Existing
    /// point-in-time views stay readable.
    fn install(&self, incoming: Box<dyn IncomingCheckpoint>) -> io::Result<()>;
    /// Starts receiving a checkpoint. The current state is unaffected.
    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>>;
    /// Lets the store use the layouts that every build with this batch format can open. Must be called again after an
    /// installation.
    fn allow_format(&self, _batch_format: u32) {}
    /// Moves some history to its own tables, enables blob files once they are needed, and starts or stops their garbage
    /// collection. Must be called about once a second. Blocks.
    fn maintain(&self) {}
    /// Approximate bytes on disk.
    fn size_bytes(&self) -> u64;
    /// Estimates the bytes of deleted keys and values that still occupy files. Zero for a store that frees
    /// them immediately.
    fn removed_bytes(&self) -> u64 {
        0
    }
    /// Frees the disk space of deleted records that no reader still needs. Blocks while files are compacted,
    /// and stops early once `should_continue` returns false. Commits are not blocked. Returns false if the disk had too
    /// little free space to finish.
    fn reclaim(&self, _should_continue: &dyn Fn() -> bool) -> bool {
        true
    }
}

/// The partition stores of all replicas on a node.
pub trait PartitionStores: Send + Sync + 'static {
    /// Opens or creates a replica's store. A replica can have only one open store at a time.
    fn open(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<Arc<dyn PartitionStore>>;
    /// Starts receiving the initial checkpoint of a replica that has no state yet.
    fn receive(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<Box<dyn IncomingCheckpoint>> {
        self.open(partition, replica)?.receive()
    }
    /// Creates a replica from a finished checkpoint obtained from [`PartitionStores::receive`]. A crash
    /// during this call leaves the replica's state corrupt, so use it only on a node that has never started.
    fn bootstrap(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        incoming: Box<dyn IncomingCheckpoint>,
    ) -> io::Result<Arc<dyn PartitionStore>> {
        let store = self.open(partition, replica)?;
        store.install(incoming)?;
        Ok(store)
    }
    /// Removes a replica's state. Its store must not be open.
    fn remove(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<()>;
    /// Lists the replicas that have state on this node.
    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>>;
    /// Returns the free space on the disk that holds the state.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// Returns how many file descriptors a node with `replicas` replicas may need: those of the RocksDB stores,
/// plus the same number for connections.
pub fn max_open_files(replicas: usize) -> u64 {
    2 * (rocks::LOG_FILES + rocks::STATE_FILES * replicas) as u64
}

/// Returns the directory that holds the partitions' RocksDB databases.
pub fn partitions_path(data_dir: &Path) -> std::path::PathBuf {
    data_dir.join("partitions")
}

/// Converts an I/O error. Every [`ViewError`] of this crate is created here.
pub(crate) fn view_error(error: io::Error) -> ViewError {
    match error.kind() {
        io::ErrorKind::InvalidData => ViewError::corrupt(error.to_string()),
        _ => ViewError::io(error.to_string()),
    }
}

/// Returns an `InvalidData` error: the data is corrupt or belongs to another cluster.
pub(crate) fn corrupt(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// Returns an `Unsupported` error: the data is intact but was written by another version of Holdfast. Such
/// data is never deleted.
pub(crate) fn unsupported_format(what: impl Display, found: impl Display, known: impl Display) -> io::Error {
    let text = format!("{what} has format {found}, this build reads {known}");
    io::Error::new(io::ErrorKind::Unsupported, text)
}

/// Returns an `InvalidInput` error: the caller violated the API contract.
pub(crate) fn invalid_input(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text.into())
}
