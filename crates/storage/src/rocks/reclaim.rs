//! Reclaims the disk space of deleted records.
//!
//! RocksDB drops a deleted record only when it compacts the tables that hold it, and only new writes trigger
//! automatic compactions. An idle database would keep the space indefinitely.
//!
//! Each step moves one table down to the last level, and needs space for what it rewrites. A step that does not fit is
//! skipped. A table of tombstones may overlap the whole database, so [`compact_family_in_small_steps`] first has RocksDB
//! cut it where the tables below it end. No step then needs more than a few tables, however large the database is.

use std::sync::atomic::Ordering;

use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, LIVE_SST_FILES_SIZE};
use rocksdb::{DB, DBWithThreadMode, DEFAULT_COLUMN_FAMILY_NAME, LiveFile, ThreadMode};
use types::limits::{RECLAIM_IDLE_WRITE_BYTES, RECLAIM_LOG_BYTES};

use super::database::Family;
use super::files;
use super::log::LogShared;
use super::options::STATE_LEVEL_BASE_BYTES;

/// Upper bound on the stored size of a log entry in addition to its data.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// RocksDB's default is seven levels, filled from the last one up.
const LAST_LEVEL: i32 = 6;

/// Whenever a reader finishes, RocksDB rewrites the tables that have nothing below them and were flushed, moved down
/// or compacted during a read, although they rarely hold garbage. The next snapshot would have to upload them again.
/// This setting prevents that until [`compact_family`] is called.
pub(super) const NO_BOTTOMMOST_REWRITES: &str = "bottommost_file_compaction_delay=4294967295";

/// RocksDB's default limit of one compaction: 25 tables of 64 MiB.
const MAX_COMPACTION_BYTES: u64 = 25 * (64 << 20);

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

/// What bounds the compaction of a state.
pub(super) struct Bounds<'a> {
    pub(super) should_continue: &'a dyn Fn() -> bool,
    pub(super) free_bytes: &'a dyn Fn() -> u64,
}

/// Compacts a column family of a state, and lets RocksDB drop what it has to keep for concurrent readers once those
/// finish. Returns false if a table was skipped for lack of space.
pub(super) fn compact_family(family: &Family<'_>, bounds: &Bounds<'_>) -> bool {
    // The other half is for concurrent writes and compactions.
    let fits = |key: &[u8]| reachable_bytes(&live_tables(family), key) <= (bounds.free_bytes)() / 2;
    let (_, skipped) = compact_tables(family, bounds, fits);
    if skipped == 0 {
        family.set_options(&[("bottommost_file_compaction_delay", "0")]);
    }
    skipped == 0
}

/// Compacts what [`compact_family`] has skipped, and returns whether it could. The garbage collection of blob files must be off.
pub(super) fn compact_family_in_small_steps(family: &Family<'_>, bounds: &Bounds<'_>) -> bool {
    let configure = |is_manual: bool, base_bytes: u64, compaction_bytes: u64| {
        family.set_options(&[
            ("disable_auto_compactions", &is_manual.to_string()),
            ("max_bytes_for_level_base", &base_bytes.to_string()),
            ("max_compaction_bytes", &compaction_bytes.to_string()),
        ]);
    };
    // Level 0 is then compacted into an empty level, and every output ends where a table below it does.
    configure(true, 1 << 10, 1);
    let fits = |key: &[u8]| {
        let base_level = family.number("rocksdb.base-level") as i32;
        small_step_bytes(&live_tables(family), key, base_level) <= (bounds.free_bytes)() / 4 * 3
    };
    // The space that one pass frees may be enough for the steps that it has skipped.
    let is_complete = loop {
        let (compacted, skipped) = compact_tables(family, bounds, fits);
        if compacted == 0 || skipped == 0 {
            break skipped == 0;
        }
    };
    configure(false, STATE_LEVEL_BASE_BYTES, MAX_COMPACTION_BYTES);
    is_complete
}

/// Makes one pass over the tables, and returns how many it has compacted and how many it has skipped.
fn compact_tables(family: &Family<'_>, bounds: &Bounds<'_>, fits: impl Fn(&[u8]) -> bool) -> (usize, usize) {
    let (mut compacted, mut skipped) = (0, 0);
    for key in tables(family.db, family.name, bounds.should_continue) {
        if !fits(&key) {
            skipped += 1;
            continue;
        }
        family.db.compact_range_cf(&family.handle, Some(&key), Some(&key));
        // A compaction that has failed, such as on a corrupt table, would be repeated for ever.
        let tables = live_tables(family);
        let is_left = |table: &LiveFile| table.level < LAST_LEVEL && table.start_key.as_ref() == Some(&key);
        compacted += usize::from(!tables.iter().any(is_left));
    }
    (compacted, skipped)
}

fn live_tables(family: &Family<'_>) -> Vec<LiveFile> {
    let mut tables = family.db.live_files().unwrap_or_default();
    tables.retain(|table| table.column_family_name == family.name);
    tables
}

/// The keys from `first` to `last`, and the size of the tables that have widened them.
#[derive(Clone, Copy)]
struct Span<'a> {
    first: &'a [u8],
    last: &'a [u8],
    bytes: u64,
}

impl<'a> Span<'a> {
    fn of(key: &'a [u8]) -> Span<'a> {
        Span {
            first: key,
            last: key,
            bytes: 0,
        }
    }

    /// Adds the tables of `level` that overlap the span. Those of level 0 overlap each other, so they all count.
    fn widen(self, tables: &'a [LiveFile], level: i32) -> Span<'a> {
        let mut wider = self;
        for table in tables.iter().filter(|table| table.level == level) {
            let first = table.start_key.as_deref().unwrap_or_default();
            let last = table.end_key.as_deref().unwrap_or_default();
            if level == 0 || (first <= self.last && self.first <= last) {
                wider.first = wider.first.min(first);
                wider.last = wider.last.max(last);
                wider.bytes += table.size as u64;
            }
        }
        wider
    }
}

/// The most that a compaction of `key` can rewrite.
fn reachable_bytes(tables: &[LiveFile], key: &[u8]) -> u64 {
    (0..=LAST_LEVEL)
        .fold(Span::of(key), |span, level| span.widen(tables, level))
        .bytes
}

/// The same for [`compact_family_in_small_steps`]: the first merge is known, and each later one has a piece of its
/// output and one table.
fn small_step_bytes(tables: &[LiveFile], key: &[u8], base_level: i32) -> u64 {
    let at = |level| Span::of(key).widen(tables, level);
    let top = (0..LAST_LEVEL).find(|level| at(*level).bytes > 0).unwrap_or(0);
    let next = if top == 0 { base_level } else { top + 1 };
    let first_bytes = at(top).widen(tables, next).bytes;
    let below = tables.iter().filter(|table| table.level > next);
    let largest_bytes = below.map(|table| table.size as u64).max().unwrap_or(0);
    first_bytes.max(largest_bytes + first_bytes.min(largest_bytes))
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
