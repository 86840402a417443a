//! Classifies storage errors. openraft stops the group on any storage error and cannot tell them apart.
//!
//! Corruption is recorded, and the replica is later replaced under a new id. Any other error (full disk, too
//! many open files, I/O failure) says nothing about the stored data and may hit all replicas of a partition
//! at the same time. It therefore stops the process, which restarts with its data intact.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use machine::view::Visit;
use machine::{View, ViewError};
use storage::PointView;
use types::{PartitionId, ReplicaId};

use crate::listener::ApplyListener;

/// Handles the storage errors of one replica.
pub struct StorageErrorHandler {
    partition: PartitionId,
    replica: ReplicaId,
    listener: Arc<dyn ApplyListener>,
    corruption: OnceLock<String>,
    quarantined: AtomicBool,
    fork: OnceLock<String>,
}

impl StorageErrorHandler {
    /// The replica whose errors are handled.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Creates a handler with no recorded corruption.
    pub fn new(
        partition: PartitionId,
        replica: ReplicaId,
        listener: Arc<dyn ApplyListener>,
    ) -> Arc<StorageErrorHandler> {
        Arc::new(StorageErrorHandler {
            partition,
            replica,
            listener,
            corruption: OnceLock::new(),
            quarantined: AtomicBool::new(false),
            fork: OnceLock::new(),
        })
    }

    /// Records corruption or reports a fatal error, and returns `result` unchanged. Every storage result that
    /// openraft receives passes through here.
    pub fn check<T>(&self, operation: &str, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                self.record_corruption(|| format!("failed to {operation}: {error}"));
            } else {
                let text = format!("failed to {operation} on replica {}: {error}", self.replica);
                self.listener.fatal(self.partition, &text);
            }
        })
    }

    /// Marks the replica for replacement.
    pub(crate) fn record_corruption(&self, text: impl FnOnce() -> String) {
        self.corruption.get_or_init(text);
    }

    /// Marks the replica for replacement because its state, although readable, may be wrong.
    pub fn quarantine(&self, reason: String) {
        self.quarantined.store(true, Ordering::Relaxed);
        self.record_corruption(|| reason);
    }

    /// Takes the replica out of service without marking it for replacement; see [`crate::fork`].
    pub(crate) fn record_fork(&self, description: String) {
        self.quarantined.store(true, Ordering::Relaxed);
        if self.fork.set(description).is_ok() {
            self.listener.forked(self.partition);
        }
    }

    pub(crate) fn fork(&self) -> Option<&str> {
        self.fork.get().map(String::as_str)
    }

    /// Whether the replica has been quarantined.
    pub fn is_quarantined(&self) -> bool {
        self.quarantined.load(Ordering::Relaxed)
    }

    /// Describes the first corruption that was detected, if any.
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.get().map(String::as_str)
    }
}

/// A state view for client reads. It handles read errors like the storage errors that openraft encounters.
pub(crate) struct CheckedView {
    pub(crate) view: Arc<dyn PointView>,
    pub(crate) errors: Arc<StorageErrorHandler>,
}

impl CheckedView {
    fn check<T>(&self, read: Result<T, ViewError>) -> Result<T, ViewError> {
        read.inspect_err(|error| {
            if error.is_corruption() {
                self.errors.record_corruption(|| error.to_string());
            } else if error.is_io() {
                let text = format!(
                    "failed to read the state of replica {}: {error}",
                    self.errors.replica
                );
                self.errors.listener.fatal(self.errors.partition, &text);
            }
        })
    }
}

impl View for CheckedView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.check(self.view.get(key))
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.check(self.view.get_live_event(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.check(self.view.scan(from, to, reverse, visit))
    }

    fn bounded(&self) -> Option<Box<dyn View + '_>> {
        self.view.bounded()
    }
}
