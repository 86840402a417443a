//! In-memory small files, and the [`Disk`] implementation of [`MemoryDisk`].

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use types::ReplicaId;

use super::disk::MemoryDisk;
use super::log::LogDisk;
use crate::disk::{CallbackDispatcher, Disk, LogOwner, OpenError, Stores};
use crate::{FatalHandler, corrupt, invalid_input};

/// File contents by name. As [`Disk`] requires, replacement is atomic and durable.
#[derive(Clone, Default)]
pub(super) struct Files {
    contents: BTreeMap<String, Vec<u8>>,
    locked: Weak<()>,
    pub(super) owner: Option<LogOwner>,
}

impl Files {
    /// Releases the lock, as the OS does when a process exits.
    pub(super) fn unlock(&mut self) {
        self.locked = Weak::new();
    }
}

impl Disk for MemoryDisk {
    fn path(&self) -> &Path {
        Path::new("memory")
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.with_any_boot(|disk| {
            if disk.files.locked.strong_count() > 0 {
                return Err(io::Error::from(io::ErrorKind::ResourceBusy));
            }
            let lock = Arc::new(());
            disk.files.locked = Arc::downgrade(&lock);
            Ok(Box::new(lock) as Box<dyn Any + Send + Sync>)
        })
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.with_any_boot(|disk| disk.files.contents.get(name).cloned()))
    }

    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.with_any_boot(|disk| match disk.sync_error() {
            Some(error) => Err(io::Error::other(error)),
            None => {
                disk.files.contents.insert(name.to_owned(), content.to_vec());
                Ok(())
            }
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with_any_boot(|disk| match disk.sync_error() {
            Some(error) => Err(io::Error::other(error)),
            None => {
                disk.files.contents.remove(name);
                Ok(())
            }
        })
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.with_any_boot(|disk| {
            let stores = disk.files.owner.map(|_| "log".to_owned());
            Ok(disk.files.contents.keys().cloned().chain(stores).collect())
        })
    }

    fn remove_stores(&self) -> io::Result<()> {
        self.with_any_boot(|disk| match disk.sync_error() {
            Some(error) => Err(io::Error::other(error)),
            None => {
                disk.files.owner = None;
                disk.log = LogDisk::default();
                disk.states.clear();
                Ok(())
            }
        })
    }

    fn stored_replicas(self: Arc<Self>) -> io::Result<Vec<ReplicaId>> {
        Ok(self.with_any_boot(|disk| disk.states.keys().map(|(_, replica)| *replica).collect()))
    }

    /// No operator can look at this disk, so nothing is kept.
    fn set_stores_aside(&self) -> io::Result<()> {
        self.remove_stores()
    }

    fn has_stores_set_aside(&self) -> bool {
        false
    }

    fn remove_stores_set_aside(&self) -> io::Result<()> {
        Ok(())
    }

    fn has_log(&self) -> bool {
        self.with_any_boot(|disk| disk.files.owner.is_some())
    }

    fn is_used(&self) -> bool {
        self.has_log()
    }

    /// Ignores `_finish`: the in-memory log runs callbacks directly on the thread that syncs.
    fn open(
        self: Arc<Self>,
        owner: LogOwner,
        _finish: CallbackDispatcher,
        fatal: FatalHandler,
    ) -> Result<Stores, OpenError> {
        let found = self.with_any_boot(|disk| *disk.files.owner.get_or_insert(owner));
        if found != owner {
            return Err(OpenError {
                what: OpenError::LOG,
                source: invalid_input(format!(
                    "it belongs to node {} of cluster {}",
                    found.node, found.cluster
                )),
            });
        }
        if self.with_any_boot(|disk| disk.log.is_corrupt) {
            return Err(OpenError {
                what: OpenError::LOG,
                source: corrupt("in-memory log: a synced write fails its checksum"),
            });
        }
        Ok(Stores {
            log: self.log(fatal),
            partitions: self.stores(),
        })
    }
}
