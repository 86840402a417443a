//! Value separation: large values are kept in RocksDB's blob files, so that compactions rewrite only their keys.
//!
//! A blob file is deleted once all its values are dead. That is the usual case, because history is compacted in the
//! order in which it was written. The rest needs garbage collection, which moves the live values of the oldest files.
//! RocksDB would move a fixed share of the database in every compaction, whatever there is to gain and however little
//! space is free. Here it runs only while there is much garbage, and on a few files at a time.
//!
//! Invariant: a database gets its first blob file only after [`Blobs::allow`], because older builds reject
//! checkpoints that contain one.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use machine::Change;
use parking_lot::Mutex;
use rocksdb::{Cache, DBCompressionType};

use super::database::{Database, Family};

/// Values of at least this size go to blob files. A smaller one shares a table's block with its neighbors.
const MIN_BLOB_BYTES: usize = 4 << 10;
/// The same for the history's own column family, which is never scanned for a range. A blob has 60 bytes of overhead.
pub(super) const MIN_HISTORY_BLOB_BYTES: u64 = 256;
const BLOB_FILE_BYTES: u64 = 32 << 20;
/// The number of files that one compaction collects. Their size must stay well below the disk reserve.
const COLLECTED_FILES: u64 = 4;
/// Every snapshot flushes a file, however small. Collection merges them once there are this many more than one per
/// [`SMALL_FILE_BYTES`], until half as many are left.
const MAX_SMALL_FILES: u64 = 64;
const SMALL_FILE_BYTES: u64 = 4 << 20;
/// Less garbage than this is never collected.
const MIN_GARBAGE_BYTES: u64 = 1 << 20;
/// The share of garbage at which collection starts. Freeing a byte then costs about one rewritten byte.
const START_PERCENT: u64 = 50;
/// The share at which collection stops.
const STOP_PERCENT: u64 = 40;
/// The share down to which garbage is collected after space was reclaimed from an idle database.
const IDLE_PERCENT: u64 = 12;

/// Whether `name` is the name of a blob file.
pub(super) fn is_blob_file(name: &str) -> bool {
    name.ends_with(".blob")
}

/// Configures a partition's database. `is_enabled` must be set if it has blob files, or else garbage collection would
/// move their values back into tables.
pub(super) fn configure(db: &mut rocksdb::Options, is_enabled: bool, cache: &Cache) {
    db.set_enable_blob_files(is_enabled);
    db.set_min_blob_size(MIN_BLOB_BYTES as u64);
    db.set_blob_file_size(BLOB_FILE_BYTES);
    db.set_blob_compression_type(DBCompressionType::Lz4);
    // While collection is on, RocksDB starts compactions for it even without writes.
    db.set_blob_gc_force_threshold(0.0);
    db.set_blob_cache(cache);
}

/// The most that one compaction of the garbage collection moves.
pub(super) fn collected_bytes(database: &Database) -> u64 {
    let live_bytes = |family: Family<'_>| family.blob_bytes().saturating_sub(family.garbage_bytes());
    database
        .families()
        .map(live_bytes)
        .sum::<u64>()
        .min(COLLECTED_FILES * BLOB_FILE_BYTES)
}

/// The value separation state of one database.
pub(super) struct Blobs {
    is_allowed: AtomicBool,
    is_needed: AtomicBool,
    is_enabled: AtomicBool,
    is_collection_suspended: AtomicBool,
    /// One for each column family.
    collectors: Mutex<[Collector; 2]>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Collector {
    /// While collection is on, the number of blob files that its settings were computed for.
    files: Option<u64>,
    is_idle: bool,
}

impl Collector {
    fn next(self, files: u64, size_bytes: u64, garbage_bytes: u64) -> Collector {
        let percent = match (self.is_idle, self.files) {
            (true, _) => IDLE_PERCENT,
            (false, Some(_)) => STOP_PERCENT,
            (false, None) => START_PERCENT,
        };
        let small_files = if self.files.is_some() {
            MAX_SMALL_FILES / 2
        } else {
            MAX_SMALL_FILES
        };
        let has_garbage = garbage_bytes >= MIN_GARBAGE_BYTES.max(size_bytes / 100 * percent);
        if has_garbage || files > size_bytes / SMALL_FILE_BYTES + small_files {
            Collector {
                files: Some(files),
                ..self
            }
        } else {
            Collector::default()
        }
    }

    fn update(&mut self, family: &Family<'_>, is_idle: bool, is_suspended: bool) {
        self.is_idle |= is_idle;
        let files = family.number("rocksdb.num-blob-files");
        let next = if is_suspended {
            Collector::default()
        } else {
            self.next(files, family.blob_bytes(), family.garbage_bytes())
        };
        if next.files != self.files {
            // RocksDB rounds the number of files down.
            let cutoff = ((COLLECTED_FILES as f64 + 0.5) / files.max(1) as f64).min(1.0);
            family.set_options(&[
                (
                    "enable_blob_garbage_collection",
                    &next.files.is_some().to_string(),
                ),
                ("blob_garbage_collection_age_cutoff", &cutoff.to_string()),
            ]);
        }
        *self = next;
    }
}

impl Blobs {
    /// `is_enabled` is what was passed to [`configure`].
    pub(super) fn new(is_enabled: bool) -> Blobs {
        Blobs {
            is_allowed: AtomicBool::new(false),
            is_needed: AtomicBool::new(is_enabled),
            is_enabled: AtomicBool::new(is_enabled),
            is_collection_suspended: AtomicBool::new(false),
            collectors: Mutex::default(),
        }
    }

    /// Lets later commits create blob files.
    pub(super) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    /// Notes whether `changes` contain a large value.
    pub(super) fn observe(&self, changes: &[Change]) {
        let is_large = |value: &Bytes| value.len() >= MIN_BLOB_BYTES;
        let mut values = changes.iter().filter_map(|change| change.value.as_ref());
        if self.is_allowed.load(Ordering::Relaxed) && values.any(is_large) {
            self.is_needed.store(true, Ordering::Relaxed);
        }
    }

    /// Runs `work` with the garbage collection off, so that its compactions move no values.
    pub(super) fn without_collection<T>(&self, database: &Database, work: impl FnOnce() -> T) -> T {
        self.is_collection_suspended.store(true, Ordering::Relaxed);
        self.maintain(database, false);
        let result = work();
        self.is_collection_suspended.store(false, Ordering::Relaxed);
        result
    }

    /// Enables blob files, and starts or stops garbage collection. `is_idle` lowers its threshold until that is
    /// reached. Changing an option syncs a file, so a commit must not do it, and most partitions never need it.
    pub(super) fn maintain(&self, database: &Database, is_idle: bool) {
        let [current, history] = &mut *self.collectors.lock();
        let is_suspended = self.is_collection_suspended.load(Ordering::Relaxed);
        if let Some(family) = database.history() {
            history.update(&family, is_idle, is_suspended);
        }
        if self.is_needed.load(Ordering::Relaxed) {
            let family = database.current();
            if !self.is_enabled.swap(true, Ordering::Relaxed) {
                family.set_options(&[("enable_blob_files", "true")]);
            }
            current.update(&family, is_idle, is_suspended);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collection_starts_and_stops_at_different_thresholds() {
        let after = |collector: Collector, percent: u64| collector.next(9, 100 << 20, percent << 20);
        let off = Collector::default();
        assert_eq!(after(off, 45), off);
        let on = after(off, 55);
        assert_eq!(on.files, Some(9));
        assert_eq!((after(on, 45), after(on, 35)), (on, off));
        let idle = after(Collector { is_idle: true, ..off }, 20);
        assert_eq!((idle.files, after(idle, 10)), (Some(9), off));
        assert_eq!(off.next(1, 4096, 4096), off, "too little to be worth it");
    }

    #[test]
    fn many_small_files_are_merged_without_any_garbage() {
        let after = |collector: Collector, files: u64| collector.next(files, 40 << 20, 0);
        let off = Collector::default();
        assert_eq!(after(off, 74), off);
        let on = after(off, 75);
        assert_eq!((after(on, 43).files, after(on, 42)), (Some(43), off));
    }
}
