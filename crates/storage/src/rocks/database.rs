//! The RocksDB database of a replica's state, and its column families.
//!
//! ```text
//! default   the applied position and all current records; also the history, until it has been moved
//! history   versions and the revision log, with their values in blob files
//! ```
//!
//! A database starts with the default family alone. [`super::history`] adds the other.
//!
//! Invariant: the families are always flushed together, so the applied position describes both after a crash.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{
    BoundColumnFamily, ColumnFamilyDescriptor, DBWithThreadMode, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions,
    MultiThreaded, Options,
};

use super::options::rocks_error;
use crate::{AppliedPosition, seal};

/// The key of the applied position. It sorts before all records.
pub(super) const APPLIED_KEY: &[u8] = &[0];
const HISTORY_FAMILY: &str = "history";

/// A database whose column families can change while it is shared.
pub(super) type Db = DBWithThreadMode<MultiThreaded>;

/// An open database.
pub(super) struct Database {
    pub(super) db: Db,
    pub(super) dir: PathBuf,
    has_history: AtomicBool,
    /// Shared by flushes, so that none misses a family that is added while it starts.
    families_lock: RwLock<()>,
}

impl Database {
    /// Creates a database with the default family.
    pub(super) fn create(dir: &Path, options: &Options) -> Result<Database, rocksdb::Error> {
        let default = ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, options.clone());
        Ok(Database::new(
            Db::open_cf_descriptors(options, dir, [default])?,
            dir,
        ))
    }

    /// Opens an existing database. `history` is called if it has that family.
    pub(super) fn open(
        dir: &Path,
        options: &Options,
        history: impl FnOnce() -> Options,
    ) -> Result<Database, rocksdb::Error> {
        let families = descriptors(dir, options, history)?;
        Ok(Database::new(
            Db::open_cf_descriptors(options, dir, families)?,
            dir,
        ))
    }

    /// Opens a database without changing any of its files.
    pub(super) fn open_read_only(dir: &Path, options: &Options) -> Result<Database, rocksdb::Error> {
        let families = descriptors(dir, options, || options.clone())?;
        let db = Db::open_cf_descriptors_read_only(options, dir, families, false)?;
        Ok(Database::new(db, dir))
    }

    fn new(db: Db, dir: &Path) -> Database {
        let has_history = db.cf_handle(HISTORY_FAMILY).is_some();
        Database {
            db,
            dir: dir.to_owned(),
            has_history: AtomicBool::new(has_history),
            families_lock: RwLock::default(),
        }
    }

    fn family(&self, name: &'static str) -> Family<'_> {
        let handle = self.db.cf_handle(name).expect("a family is never dropped");
        Family {
            db: &self.db,
            name,
            handle,
        }
    }

    /// The default family.
    pub(super) fn current(&self) -> Family<'_> {
        self.family(DEFAULT_COLUMN_FAMILY_NAME)
    }

    /// The history family, if there is one.
    pub(super) fn history(&self) -> Option<Family<'_>> {
        let has_history = self.has_history.load(Ordering::Acquire);
        has_history.then(|| self.family(HISTORY_FAMILY))
    }

    pub(super) fn families(&self) -> impl Iterator<Item = Family<'_>> {
        [self.current()].into_iter().chain(self.history())
    }

    /// Adds the history family, durably.
    pub(super) fn add_history(&self, options: &Options) -> Result<(), rocksdb::Error> {
        let _no_flush = self.families_lock.write();
        self.db.create_cf(HISTORY_FAMILY, options)?;
        self.has_history.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        let _families = self.families_lock.read();
        let handles: Vec<_> = self.families().map(|family| family.handle).collect();
        self.db
            .flush_cfs_opt(&Vec::from_iter(&handles), &FlushOptions::default())
            .map_err(|error| rocks_error(&self.dir, "cannot flush the state in", &error))
    }

    /// The total size of all live tables and blob files.
    pub(super) fn size_bytes(&self) -> u64 {
        let size_bytes =
            |family: Family<'_>| family.number(LIVE_SST_FILES_SIZE.as_str()) + family.blob_bytes();
        self.families().map(size_bytes).sum()
    }

    /// Reads the applied position.
    pub(super) fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        let value = self
            .db
            .get_pinned(APPLIED_KEY)
            .map_err(|error| self.read_error(&error))?;
        value.map(|value| self.parse_applied(&value)).transpose()
    }

    pub(super) fn parse_applied(&self, value: &[u8]) -> io::Result<AppliedPosition> {
        seal::parse_applied(&format!("the applied position in {}", self.dir.display()), value)
    }

    pub(super) fn read_error(&self, error: &rocksdb::Error) -> io::Error {
        rocks_error(&self.dir, "cannot read the state in", error)
    }
}

fn descriptors(
    dir: &Path,
    options: &Options,
    history: impl FnOnce() -> Options,
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    let mut families = vec![ColumnFamilyDescriptor::new(
        DEFAULT_COLUMN_FAMILY_NAME,
        options.clone(),
    )];
    if Db::list_cf(options, dir)?
        .iter()
        .any(|name| name == HISTORY_FAMILY)
    {
        families.push(ColumnFamilyDescriptor::new(HISTORY_FAMILY, history()));
    }
    Ok(families)
}

/// One column family of a [`Database`].
pub(super) struct Family<'a> {
    pub(super) db: &'a Db,
    pub(super) name: &'static str,
    pub(super) handle: Arc<BoundColumnFamily<'a>>,
}

impl Family<'_> {
    /// The value of a numeric property, or 0 if RocksDB does not know it.
    pub(super) fn number(&self, property: &str) -> u64 {
        let value = self.db.property_int_value_cf(&self.handle, property);
        value.ok().flatten().unwrap_or(0)
    }

    /// The total size of the blob files, including their garbage.
    pub(super) fn blob_bytes(&self) -> u64 {
        self.number("rocksdb.live-blob-file-size")
    }

    /// The size of the values in blob files that compactions have found to be dead.
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.number("rocksdb.live-blob-file-garbage-size")
    }

    /// Changes options. A failure is only logged: the database works with either setting, and a failing disk stops the
    /// next flush.
    pub(super) fn set_options(&self, options: &[(&str, &str)]) {
        if let Err(error) = self.db.set_options_cf(&self.handle, options) {
            tracing::warn!(dir = %self.db.path().display(), ?options, %error, "failed to change RocksDB's options");
        }
    }
}
