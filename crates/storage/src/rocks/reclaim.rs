//! Reclaims the disk space of deleted records.
//!
//! RocksDB drops a deleted record only when it compacts the tables that hold it, and only new writes trigger
//! automatic compactions. An idle database would keep the space indefinitely.

use std::sync::atomic::Ordering;

use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, LIVE_SST_FILES_SIZE};
use rocksdb::{DB, DBWithThreadMode, DEFAULT_COLUMN_FAMILY_NAME, ThreadMode};
use types::limits::{RECLAIM_IDLE_WRITE_BYTES, RECLAIM_LOG_BYTES};

use super::database::Family;
use super::files;
use super::log::LogShared;

/// Upper bound on the stored size of a log entry in addition to its data.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// RocksDB's default is seven levels, filled from the last one up.
const LAST_LEVEL: i32 = 6;

/// Whenever a reader finishes, RocksDB rewrites the tables that have nothing below them and were flushed, moved down
/// or compacted during a read, although they rarely hold garbage. The next snapshot would have to upload them again.
/// This setting prevents that until [`compact_family`] is called.
pub(super) const NO_BOTTOMMOST_REWRITES: &str = "bottommost_file_compaction_delay=4294967295";

/// Returns the total size of the log's live tables.
pub(super) fn size_bytes(db: &DB) -> u64 {
    db.property_int_value(LIVE_SST_FILES_SIZE)
        .ok()
        .flatten()
        .unwrap_or(0)
}

/// Estimates the bytes of deleted keys and values, as the number of tombstones times the average record size,
/// plus the garbage in blob files. Reads the properties of every table, including those that are not open.
pub(super) fn removed_bytes(family: &Family<'_>) -> u64 {
    let properties = family
        .db
        .property_value_cf(&family.handle, AGGREGATED_TABLE_PROPERTIES);
    let properties = properties.ok().flatten().unwrap_or_default();
    let number = |name: &str| -> u64 {
        let mut pairs = properties
            .split("; ")
            .filter_map(|property| property.split_once('='));
        let found = pairs.find(|(key, _)| *key == name);
        found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
    };
    let tombstones = number("# deletions");
    let records = number("# entries").saturating_sub(tombstones);
    let garbage_bytes = family.garbage_bytes();
    let blob_bytes = family.blob_bytes().saturating_sub(garbage_bytes);
    let bytes = number("raw key size") + number("raw value size") + blob_bytes;
    bytes.checked_div(records).unwrap_or(0) * tombstones.min(records) + garbage_bytes
}

/// Flushes and compacts the log.
pub(super) fn compact(db: &DB, should_continue: &dyn Fn() -> bool) {
    if db.flush().is_ok() {
        for key in tables(db, DEFAULT_COLUMN_FAMILY_NAME, should_continue) {
            db.compact_range(Some(&key), Some(&key));
        }
    }
}

/// Compacts a column family of a state, and lets RocksDB drop what it has to keep for concurrent readers once those
/// finish.
pub(super) fn compact_family(family: &Family<'_>, should_continue: &dyn Fn() -> bool) {
    for key in tables(family.db, family.name, should_continue) {
        family.db.compact_range_cf(&family.handle, Some(&key), Some(&key));
    }
    family.set_options(&[("bottommost_file_compaction_delay", "0")]);
}

/// Yields the first key of each table that is still above the last level, while `should_continue` returns true.
/// Compacting one key moves the tables that may hold it into the last level, where deleted records are dropped. That is
/// a small part of a large database, and writes are not blocked. RocksDB reports any error to the next writer.
fn tables<T: ThreadMode>(
    db: &DBWithThreadMode<T>,
    family: &str,
    should_continue: &dyn Fn() -> bool,
) -> impl Iterator<Item = Vec<u8>> {
    let mut last = None;
    std::iter::from_fn(move || {
        let files = should_continue().then(|| db.live_files())?.ok()?.into_iter();
        let above = files.filter(|file| file.column_family_name == family && file.level < LAST_LEVEL);
        last = above.map(|file| file.start_key).filter(|key| *key > last).min()?;
        last.clone()
    })
}

impl LogShared {
    /// Compacts the log if at least half of its table bytes were purged, so that freeing a byte costs at most
    /// one rewritten byte.
    pub(super) fn reclaim(&self, should_continue: &dyn Fn() -> bool) {
        let written = self.counters.bytes.load(Ordering::Relaxed);
        let since = written - self.counters.bytes_at_reclaim.swap(written, Ordering::Relaxed);
        let size_bytes = size_bytes(&self.db);
        if since > RECLAIM_IDLE_WRITE_BYTES || size_bytes < RECLAIM_LOG_BYTES {
            return;
        }
        let mut kept_bytes = 0;
        for mirror in self.replicas.read().values() {
            let mirror = mirror.lock();
            if mirror.check_intact().is_err() {
                // The size of a corrupt replica's log is unknown, and its entries stay until it is removed.
                return;
            }
            kept_bytes += mirror.size_bytes() + (mirror.next() - mirror.first()) * ENTRY_OVERHEAD_BYTES;
        }
        let purged_bytes = size_bytes.saturating_sub(kept_bytes);
        // Treat unknown free space as zero, and leave half of it for other writers.
        let available_bytes = files::free_bytes(&self.dir).unwrap_or(0) / 2;
        if purged_bytes >= RECLAIM_LOG_BYTES.max(size_bytes / 2) && kept_bytes <= available_bytes {
            compact(&self.db, should_continue);
            tracing::info!(purged_bytes, "reclaimed disk space of purged log entries");
        }
    }
}
