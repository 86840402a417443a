//! Keeps a busy partition's history in a column family of its own.
//!
//! Current records are overwritten, and history is only appended and later deleted. In shared tables, compacting the
//! former rewrites the latter, and postponing that slows ranges. A second family costs memory and a table per flush,
//! so a database gets one only once it has written enough history. What it has by then is moved in the background.
//!
//! ```text
//!            puts of history go to     deletes go to     reads look at
//! at first   default                   default           default
//! moving     history                   both              default, then history
//! moved      history                   history           history
//! ```
//!
//! The progress of a move is not stored. After a restart, it finds what is left in the default family.
//!
//! Invariants:
//!
//! - A record is in at most one family. It moves in one atomic batch, which no commit overlaps.
//! - The family is created only after [`History::allow`], because older builds cannot open the database then.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use machine::Change;
use machine::record::key;
use parking_lot::Mutex;
use rocksdb::{ReadOptions, WriteBatch, WriteOptions};

use super::database::{Database, Family};
use super::files;
use super::options::{L0_COMPACTION_TRIGGER, PartitionResources};
use super::reader::FIRST_KEY;

/// The history that a database must have written since it was opened before it gets the second family.
const MIN_WRITTEN_BYTES: usize = 1 << 20;
/// A batch of the move ends at this size, because commits wait for it.
const MOVE_BATCH_BYTES: usize = 64 << 10;
/// The number of batches that one call of [`History::maintain`] moves.
const MOVE_BATCHES: usize = 64;
/// The move pauses with less free space, because the old copies stay until they are compacted.
const MOVE_MIN_FREE_BYTES: u64 = 512 << 20;
/// The number of level-0 tables at which current records are compacted if that rewrites little else.
const EARLY_COMPACTION_TRIGGER: u64 = 4;

/// Where the history of one open database is.
#[derive(Default)]
pub(super) struct History {
    is_allowed: AtomicBool,
    written_bytes: AtomicUsize,
    is_moved: AtomicBool,
    /// Held from the choice of a record's family until it is written.
    writing: Mutex<()>,
    maintenance: Mutex<Maintenance>,
}

#[derive(Default)]
struct Maintenance {
    /// The default family has no history below this key.
    moved_to: Vec<u8>,
    has_failed: bool,
    /// The number of level-0 tables that `compacts_early` was decided for.
    tables: u64,
    compacts_early: bool,
}

impl History {
    /// Lets [`History::maintain`] add the second family.
    pub(super) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    /// Whether the default family has no history left. Once true, this stays true.
    pub(super) fn is_moved(&self) -> bool {
        self.is_moved.load(Ordering::Acquire)
    }

    /// Adds `changes` to `batch`, each for its family, and writes it.
    pub(super) fn write(
        &self,
        database: &Database,
        changes: &[Change],
        mut batch: WriteBatch,
    ) -> Result<(), rocksdb::Error> {
        let _writing = self.writing.lock();
        let history = database.history();
        let is_moved = self.is_moved();
        for Change { key, value } in changes {
            let is_history = key::is_history(key);
            let Some(history) = history.as_ref().filter(|_| is_history) else {
                match value {
                    Some(value) => batch.put(key, value),
                    None => batch.delete(key),
                }
                if is_history {
                    let bytes = key.len() + value.as_ref().map_or(0, |value| value.len());
                    self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
                }
                continue;
            };
            match value {
                Some(value) => batch.put_cf(&history.handle, key, value),
                None => batch.delete_cf(&history.handle, key),
            }
            if !is_moved {
                batch.delete(key);
            }
        }
        write(database, batch)
    }

    /// Adds the family once it is worthwhile, and moves some history into it. Blocks. After a failure the history stays
    /// readable where it is, and the next write or scrub meets the same fault.
    pub(super) fn maintain(&self, database: &Database, shared: &PartitionResources) {
        let mut state = self.maintenance.lock();
        if self.is_moved() {
            return state.tune_compaction(&database.current());
        }
        let is_worthwhile = self.is_allowed.load(Ordering::Relaxed)
            && self.written_bytes.load(Ordering::Relaxed) >= MIN_WRITTEN_BYTES;
        if state.has_failed || !(is_worthwhile || database.history().is_some()) {
            return;
        }
        if let Err(error) = self.move_some(database, shared, &mut state) {
            state.has_failed = true;
            tracing::warn!(dir = %database.dir.display(), %error, "failed to move the history to its own tables");
        }
    }

    fn move_some(
        &self,
        database: &Database,
        shared: &PartitionResources,
        state: &mut Maintenance,
    ) -> Result<(), rocksdb::Error> {
        if database.history().is_none() {
            database.add_history(&shared.history_options())?;
            // Wait for a commit that has chosen the default family.
            drop(self.writing.lock());
        }
        let history = database.history().expect("the family was just added");
        for _ in 0..MOVE_BATCHES {
            let keys = next_keys(database, &state.moved_to)?;
            let Some(last) = keys.last() else {
                self.is_moved.store(true, Ordering::Release);
                break;
            };
            if files::free_bytes(&database.dir).unwrap_or(0) < MOVE_MIN_FREE_BYTES {
                break;
            }
            let _writing = self.writing.lock();
            let mut batch = WriteBatch::default();
            for key in &keys {
                // A commit may have deleted the record since it was found.
                if let Some(value) = database.db.get_pinned(key)? {
                    batch.put_cf(&history.handle, key, value);
                    batch.delete(key);
                }
            }
            write(database, batch)?;
            state.moved_to = [last, &[0][..]].concat();
        }
        Ok(())
    }
}

fn write(database: &Database, batch: WriteBatch) -> Result<(), rocksdb::Error> {
    let mut options = WriteOptions::new();
    options.disable_wal(true);
    database.db.write_opt(batch, &options)
}

/// Returns the keys of the next batch of history in the default family.
fn next_keys(database: &Database, from: &[u8]) -> Result<Vec<Vec<u8>>, rocksdb::Error> {
    let mut records = database.db.raw_iterator_opt(ReadOptions::default());
    let mut keys = Vec::new();
    let mut bytes = 0;
    records.seek(from.max(FIRST_KEY));
    while let Some((key, value)) = records.item().filter(|_| bytes < MOVE_BATCH_BYTES) {
        if key::is_history(key) {
            bytes += key.len() + value.len();
            keys.push(key.to_vec());
            records.next();
        } else if let Some(next) = key::next_history(key) {
            records.seek(next);
        } else {
            break;
        }
    }
    records.status().map(|()| keys)
}

impl Maintenance {
    /// A range merges every level-0 table, so few are best. But a compaction rewrites all other tables, and the next
    /// snapshot uploads them. It is therefore early only while the new tables are at least as large as the rest.
    fn tune_compaction(&mut self, current: &Family<'_>) {
        let tables = current.number("rocksdb.num-files-at-level0");
        if std::mem::replace(&mut self.tables, tables) == tables || tables < EARLY_COMPACTION_TRIGGER - 1 {
            return;
        }
        let mut files = current.db.live_files().unwrap_or_default();
        files.retain(|file| file.column_family_name == current.name);
        let total_bytes: u64 = files.iter().map(|file| file.size as u64).sum();
        let level_0 = files.iter().filter(|file| file.level == 0);
        let mut sizes: Vec<u64> = level_0.map(|file| file.size as u64).collect();
        sizes.sort_unstable();
        let typical_bytes = sizes.get(sizes.len() / 2).copied().unwrap_or(0);
        let old_bytes = total_bytes.saturating_sub(typical_bytes * tables);
        let is_cheap = typical_bytes * EARLY_COMPACTION_TRIGGER >= old_bytes;
        if std::mem::replace(&mut self.compacts_early, is_cheap) != is_cheap {
            let trigger = if is_cheap {
                EARLY_COMPACTION_TRIGGER
            } else {
                L0_COMPACTION_TRIGGER as u64
            };
            current.set_options(&[("level0_file_num_compaction_trigger", &trigger.to_string())]);
        }
    }
}
