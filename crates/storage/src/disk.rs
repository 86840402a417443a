//! A controller's persistent storage: a few small files, the log and the partition stores.
//!
//! There are two implementations: a directory of RocksDB databases, and an in-memory disk that can simulate
//! crashes.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::Arc;

use types::{ClusterId, NodeId, ReplicaId};

use crate::{FatalHandler, LogStore, PartitionStores, WriteCallback};

/// The node that a log belongs to. Recorded when the log is created and checked on every later open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOwner {
    /// Id of the owning cluster.
    pub cluster: ClusterId,
    /// Id of the owning node.
    pub node: NodeId,
}

/// Receives the callbacks of one log batch with their results, in order, and must arrange for them to be
/// called. Runs on the log writer thread and blocks it.
pub type CallbackDispatcher = Arc<dyn Fn(Vec<(WriteCallback, io::Result<()>)>) + Send + Sync>;

/// The open stores of a disk.
#[derive(Clone)]
pub struct Stores {
    /// The log shared by all replicas.
    pub log: Arc<dyn LogStore>,
    /// One state store per replica.
    pub partitions: Arc<dyn PartitionStores>,
}

/// Failure to open a store.
#[derive(Debug, thiserror::Error)]
#[error("cannot open {what}")]
pub struct OpenError {
    /// Name of the store, for the error message.
    pub what: &'static str,
    /// The underlying cause.
    pub source: io::Error,
}

impl OpenError {
    /// The name of the log in [`OpenError::what`].
    pub const LOG: &str = "the log";

    /// Whether the log is damaged as a whole, so that no replica can trust its entries or its vote.
    pub fn is_corrupt_log(&self) -> bool {
        self.what == OpenError::LOG && self.source.kind() == io::ErrorKind::InvalidData
    }
}

/// The disk of one controller.
///
/// Small files are addressed by name and replaced atomically. After a crash a file has either its old or its
/// new content, and always the new content once [`Disk::replace`] has returned.
pub trait Disk: Send + Sync + 'static {
    /// Returns the path that identifies this disk in messages.
    fn path(&self) -> &Path;
    /// Locks the disk until the returned guard is dropped. Fails with `ResourceBusy` if another process holds
    /// the lock.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;
    /// Reads a small file. Returns `None` if it does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Durably creates or replaces a small file.
    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()>;
    /// Durably removes a small file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Lists all top-level names: small files, stores and foreign files. Empty if the disk was never used.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Durably removes the log and all partition stores, even incomplete ones. They must not be open.
    fn remove_stores(&self) -> io::Result<()>;
    /// Lists the replicas that have a state, without reading the log. The stores must not be open.
    fn stored_replicas(self: Arc<Self>) -> io::Result<Vec<ReplicaId>>;
    /// Durably moves the partition stores and then the log out of the way. They must not be open.
    fn set_stores_aside(&self) -> io::Result<()>;
    /// Returns whether any stores were set aside.
    fn has_stores_set_aside(&self) -> bool;
    /// Removes all stores that were set aside.
    fn remove_stores_set_aside(&self) -> io::Result<()>;
    /// Returns whether a log exists.
    fn has_log(&self) -> bool;
    /// Returns whether any store exists, even an incomplete one.
    fn is_used(&self) -> bool;
    /// Opens the log and the partition stores. Rejects a log that has a different owner. Blocks on I/O.
    fn open(
        self: Arc<Self>,
        owner: LogOwner,
        finish: CallbackDispatcher,
        fatal: FatalHandler,
    ) -> Result<Stores, OpenError>;
}
