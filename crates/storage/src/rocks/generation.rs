//! A generation of a replica's state: one open RocksDB database and the views that read it.
//!
//! Installing a checkpoint replaces a replica's database while readers may still be using the old one. Each
//! database is therefore a numbered, reference-counted generation. The store switches to the new generation
//! and retires the old one, which is closed and deleted when its last reader is dropped.
//!
//! Records are stored under their own keys, which are at least two bytes long. The applied position is stored
//! under the one-byte key `0x00`, in the same write batch as the changes it covers. Writes bypass RocksDB's
//! write-ahead log: a crash loses a suffix of the commits, and the Raft log replays it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use machine::record::key;
use machine::view::Visit;
use machine::{Change, View, ViewError};
use parking_lot::{Condvar, Mutex};
use rocksdb::{SnapshotWithThreadMode, WriteBatch};
use types::limits::SHORT_RANGE_RECORDS;

use super::blobs::{self, Blobs};
use super::checkpoint::TableHashes;
use super::database::{APPLIED_KEY, Database, Db};
use super::history::History;
use super::open::ReplicaPaths;
use super::options::{PartitionResources, rocks_error};
use super::reader::{FIRST_KEY, Reader};
use super::record_cache::RecordCache;
use super::value_cache::{Owner, Source};
use super::{files, reclaim};
use crate::image::{self, Image};
use crate::{AppliedPosition, ScratchState, invalid_input, seal};

/// Dropping a generation closes its database and, if it was retired, deletes its directory.
pub(super) struct Generation {
    pub(super) number: u64,
    pub(super) database: Database,
    pub(super) blobs: Blobs,
    pub(super) history: History,
    hashes: Arc<TableHashes>,
    cache: RecordCache,
    value_owner: Owner,
    /// Declared after `database`, so that it is dropped after the database is closed. Closing still writes files.
    cleanup: GenerationCleanup,
}

struct GenerationCleanup {
    dir: PathBuf,
    obsolete: AtomicBool,
    closed: Arc<CloseSignal>,
    /// Holds the data directory lock for as long as this database is open.
    shared: Arc<PartitionResources>,
}

/// Lets a thread wait until a generation's files are closed before it reopens or deletes them.
#[derive(Default)]
pub(super) struct CloseSignal {
    done: Mutex<bool>,
    changed: Condvar,
}

impl CloseSignal {
    /// Returns false if the generation is still open after `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let mut done = self.done.lock();
        self.changed.wait_while_for(&mut done, |done| !*done, timeout);
        *done
    }

    pub(super) fn is_done(&self) -> bool {
        *self.done.lock()
    }
}

impl Generation {
    /// Opens `dir`, which must exist unless `create`.
    pub(super) fn open(
        shared: &Arc<PartitionResources>,
        dir: PathBuf,
        number: u64,
        create: bool,
    ) -> io::Result<Generation> {
        // RocksDB reports an unreadable directory, with a better error.
        let has_blobs =
            files::names(&dir).is_ok_and(|names| names.iter().any(|name| blobs::is_blob_file(name)));
        let options = shared.state_options(create, has_blobs);
        let database = if create {
            Database::create(&dir, &options)
        } else {
            Database::open(&dir, &options, || shared.history_options())
        };
        let database = database.map_err(|error| rocks_error(&dir, "cannot open the state in", &error))?;
        // An unreadable applied position would stop the replica later. Fail now, with the directory in the
        // error.
        database.applied()?;
        let end = GenerationCleanup {
            dir,
            obsolete: AtomicBool::new(false),
            closed: Arc::default(),
            shared: shared.clone(),
        };
        Ok(Generation {
            number,
            database,
            blobs: Blobs::new(has_blobs),
            history: History::default(),
            value_owner: shared.values.new_owner(),
            hashes: Arc::default(),
            cache: RecordCache::new(shared.cache_budget.clone()),
            cleanup: end,
        })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.cleanup.dir
    }

    /// Returns the cache of this generation's table hashes.
    pub(super) fn hashes(&self) -> Arc<TableHashes> {
        self.hashes.clone()
    }

    pub(super) fn closed(&self) -> Arc<CloseSignal> {
        self.cleanup.closed.clone()
    }

    /// Marks the directory for deletion when the last reader is dropped.
    pub(super) fn retire(&self) {
        self.cleanup.obsolete.store(true, Ordering::Release);
    }

    /// Cleans up after a failed switch: retires this generation unless the marker already points to it.
    pub(super) fn retire_unless_current(&self, paths: &ReplicaPaths) {
        if !matches!(paths.read_marker(), Ok(Some(number)) if number == self.number) {
            self.retire();
        }
    }

    pub(super) fn commit(&self, changes: &[Change], applied: &AppliedPosition) -> io::Result<()> {
        let bytes: usize = changes
            .iter()
            .map(|c| c.key.len() + c.value.as_ref().map_or(0, Bytes::len) + 16)
            .sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes + 256);
        if changes.iter().any(|change| change.key.len() < FIRST_KEY.len()) {
            return Err(invalid_input("record key must be at least 2 bytes long"));
        }
        batch.put(APPLIED_KEY, seal::encode_applied(applied));
        self.blobs.observe(changes);
        let write = || {
            let written = self.history.write(&self.database, changes, batch);
            written.map_err(|error| rocks_error(self.dir(), "cannot write the state in", &error))
        };
        self.cache.commit(changes, write)?;
        for change in changes {
            if let Some(value) = &change.value {
                self.cleanup
                    .shared
                    .values
                    .insert(self.value_owner, &change.key, value, Source::Write);
            }
        }
        Ok(())
    }

    /// Copies the state into memory, or returns `None` if it exceeds `max_bytes`.
    pub(super) fn image(&self, max_bytes: u64) -> io::Result<Option<Image>> {
        let snapshot = self.database.db.snapshot();
        let reader = Reader {
            snapshot: Some(&snapshot),
            ..Reader::new(&self.database)
        };
        let mut records = BTreeMap::new();
        let mut size_bytes = image::RECORD_OVERHEAD_BYTES;
        reader.scan_all(&mut |key, value| {
            size_bytes += key.len() + value.len() + image::RECORD_OVERHEAD_BYTES;
            if size_bytes as u64 > max_bytes {
                return ControlFlow::Break(());
            }
            records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        })?;
        if size_bytes as u64 > max_bytes {
            return Ok(None);
        }
        let applied = records
            .remove(APPLIED_KEY)
            .map(|value| self.database.parse_applied(&value));
        let applied = applied.transpose()?;
        let records = records.into_iter().collect();
        Ok(Some(Image { applied, records }))
    }

    /// Does the background work that [`crate::PartitionStore::maintain`] describes.
    pub(super) fn maintain(&self) {
        self.history.maintain(&self.database, &self.cleanup.shared);
        self.blobs.maintain(&self.database, false);
    }

    /// Frees the space of deleted records. Returns false if there is too little space to do all of that.
    pub(super) fn reclaim(&self, bounds: &reclaim::Bounds<'_>) -> bool {
        let families = || self.database.families();
        let unflushed_bytes: u64 = families()
            .map(|family| family.number("rocksdb.cur-size-all-mem-tables"))
            .sum();
        if unflushed_bytes > (bounds.free_bytes)() / 2 || self.database.flush().is_err() {
            return false;
        }
        let mut is_complete = true;
        for family in families() {
            if !reclaim::compact_family(&family, bounds) {
                let compact = || reclaim::compact_family_in_small_steps(&family, bounds);
                is_complete &= self.blobs.without_collection(&self.database, compact);
            }
        }
        let may_collect = blobs::collected_bytes(&self.database) <= (bounds.free_bytes)() / 4 * 3;
        self.blobs.maintain(&self.database, may_collect);
        is_complete && may_collect
    }

    /// A view in which each read sees the latest commit.
    fn reader(&self) -> Reader<'_> {
        Reader {
            is_history_moved: self.history.is_moved(),
            ..Reader::new(&self.database)
        }
    }

    fn get_event(&self, reader: Reader<'_>, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let values = &self.cleanup.shared.values;
        if let Some(record) = values.get(self.value_owner, key) {
            return Ok(Some(record));
        }
        let record = reader.get(key)?;
        Ok(record.inspect(|record| values.insert(self.value_owner, key, record, Source::Read)))
    }
}

impl Drop for GenerationCleanup {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire)
            && let Err(error) = files::remove_dir(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to remove old generation");
        }
        *self.closed.done.lock() = true;
        self.closed.changed.notify_all();
    }
}

impl View for Generation {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.cache.read(key, || self.reader().get(key))
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.get_event(self.reader(), key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.reader().scan(from, to, reverse, visit)
    }
}

impl ScratchState for Generation {
    fn commit(&mut self, changes: &[Change]) -> io::Result<()> {
        Generation::commit(self, changes, &AppliedPosition::default())
    }
}

/// A point-in-time view of a generation, backed by a RocksDB snapshot.
pub(super) struct PointInTimeView {
    /// Borrows from `generation`. Declared first, so that it is dropped first.
    snapshot: Snapshot<'static>,
    generation: Arc<Generation>,
    /// The version of the record cache from before the snapshot was taken, unless the cache was busy.
    cache_version: Option<u64>,
    is_history_moved: bool,
}

type Snapshot<'a> = SnapshotWithThreadMode<'a, Db>;

impl PointInTimeView {
    pub(super) fn new(generation: Arc<Generation>) -> PointInTimeView {
        let cache_version = generation.cache.version();
        let is_history_moved = generation.history.is_moved();
        let snapshot = generation.database.db.snapshot();
        #[expect(unsafe_code, reason = "the snapshot borrows from a sibling field")]
        // SAFETY: only the lifetime changes. The snapshot borrows the `DB` inside `generation`, which the
        // `Arc` keeps alive at a fixed address. Fields are dropped in declaration order, so the snapshot is
        // dropped first, and it never leaves this struct.
        let snapshot = unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(snapshot) };
        PointInTimeView {
            snapshot,
            generation,
            cache_version,
            is_history_moved,
        }
    }

    fn reader(&self) -> Reader<'_> {
        Reader {
            snapshot: Some(&self.snapshot),
            is_history_moved: self.is_history_moved,
            ..Reader::new(&self.generation.database)
        }
    }
}

impl View for PointInTimeView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let load = || self.reader().get(key);
        match self.cache_version {
            Some(version) => self.generation.cache.read_at(version, key, load),
            None => load(),
        }
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.generation.get_event(self.reader(), key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.reader().scan(from, to, reverse, visit)
    }

    fn bounded(&self) -> Option<Box<dyn View + '_>> {
        Some(Box::new(BoundedView {
            view: self,
            scanned: Cell::new(0),
        }))
    }
}

/// See [`View::bounded`]. Only the lookup of a record outside the history may read the disk, as a get does.
struct BoundedView<'a> {
    view: &'a PointInTimeView,
    scanned: Cell<usize>,
}

fn would_block() -> ViewError {
    ViewError::new("the read is long, or needs records that are not cached")
}

impl View for BoundedView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if key::is_history(key) {
            return Err(would_block());
        }
        self.view.get(key)
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let generation = &self.view.generation;
        let cached = generation.cleanup.shared.values.get(generation.value_owner, key);
        cached.map(Some).ok_or_else(would_block)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        let reader = Reader {
            is_bounded: true,
            ..self.view.reader()
        };
        let is_too_long = || self.scanned.get() > SHORT_RANGE_RECORDS;
        reader.scan(from, to, reverse, &mut |key, value| {
            self.scanned.set(self.scanned.get() + 1);
            if is_too_long() {
                return ControlFlow::Break(());
            }
            visit(key, value)
        })?;
        if is_too_long() {
            return Err(would_block());
        }
        Ok(())
    }
}
