//! Crash safety for restoring into a data directory.
//!
//! A marker file is created first and removed last. While it exists, no controller starts from the directory,
//! and the next restore starts from scratch.

use std::io;

use storage::Disk;

use super::file::Record;
use super::{DataDir, Identity, IdentityError};

/// Name of the marker file.
const MARKER: &str = "restoring";
/// The small files that a restore writes, other than the marker.
const RESTORED_FILES: [&str; 2] = ["identity", "log-made"];
/// The directories of the stores.
const STORES: [&str; 2] = ["log", "partitions"];
/// Entries that an unused directory may contain.
const IGNORED_ENTRIES: [&str; 2] = ["LOCK", "lost+found"];

/// Whether `name` is one of `files`, or a temporary file. Up to format 15, those are named `FILE.new`.
fn is_one_of(files: &[&str], name: &str) -> bool {
    files.contains(&name.strip_suffix(".new").unwrap_or(name)) || holdfast_file::is_temporary(name)
}

impl DataDir {
    /// Fails unless the directory is unused or holds only an interrupted restore. Does not modify it.
    pub fn check_empty(disk: &dyn Disk) -> Result<(), IdentityError> {
        let names = disk.names().map_err(|source| IdentityError::Io {
            operation: "list",
            path: disk.path().to_owned(),
            source,
        })?;
        let interrupted = names.iter().any(|name| name == MARKER);
        let is_leftover = |name: &str| is_one_of(&RESTORED_FILES, name) || STORES.contains(&name);
        let is_allowed = |name: &str| {
            IGNORED_ENTRIES.contains(&name)
                || is_one_of(&[MARKER], name)
                || (interrupted && is_leftover(name))
        };
        match names.into_iter().find(|name| !is_allowed(name)) {
            Some(name) => Err(IdentityError::NotEmpty {
                path: disk.path().to_owned(),
                name,
            }),
            None => Ok(()),
        }
    }

    pub(super) fn is_restoring(&self) -> Result<bool, IdentityError> {
        let marker = self.disk.read(MARKER).map_err(self.io_error("read", MARKER))?;
        Ok(marker.is_some())
    }

    /// Marks the directory as being restored, and deletes the leftovers of an earlier attempt.
    pub fn begin_restore(&self) -> Result<(), IdentityError> {
        DataDir::check_empty(&*self.disk)?;
        self.write(MARKER, &Record::new(MARKER))?;
        self.clear()
    }

    /// Writes the identity and removes the marker. The stores must be complete and closed.
    pub fn finish_restore(&self, identity: &Identity) -> Result<(), IdentityError> {
        self.mark_log_created()?;
        self.write_identity(super::IDENTITY, identity)?;
        self.disk.remove(MARKER).map_err(self.io_error("remove", MARKER))
    }

    /// Deletes everything that the restore wrote. The stores must be closed.
    pub fn abandon_restore(&self) -> Result<(), IdentityError> {
        self.clear()?;
        for name in [MARKER, "LOCK"] {
            self.disk.remove(name).map_err(self.io_error("remove", name))?;
        }
        Ok(())
    }

    fn clear(&self) -> Result<(), IdentityError> {
        let disk = &self.disk;
        disk.remove_stores().map_err(self.io_error("remove", "log"))?;
        let names = disk.names().map_err(self.io_error("list", ""))?;
        for name in names.iter().filter(|name| is_one_of(&RESTORED_FILES, name)) {
            disk.remove(name).map_err(self.io_error("remove", name))?;
        }
        Ok(())
    }

    fn io_error(&self, operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> IdentityError {
        let path = self.path().join(name);
        move |source| IdentityError::Io {
            operation,
            path,
            source,
        }
    }
}
