//! Reads the records of a [`Database`] as one ordered map, whichever column family holds them.
//!
//! History only ever moves from the default family to its own, atomically. A reader that may find it in either looks
//! at the default family first, so even without a snapshot it cannot miss a record that is being moved.

use std::io;
use std::ops::ControlFlow;

use bytes::Bytes;
use machine::record::key::{self, HistoryOverlap};
use machine::view::Visit;
use machine::{View, ViewError};
use rocksdb::{DBRawIteratorWithThreadMode, ReadOptions, ReadTier, SnapshotWithThreadMode};

use super::database::{Database, Db, Family};
use super::throttle::Throttle;
use crate::view_error;

/// The lowest key of a record.
pub(super) const FIRST_KEY: &[u8] = &[0, 0];
/// Per-table readahead for full scans.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// Number of overwritten and deleted records in a row at which a bounded scan fails.
const MAX_SKIPPED_RECORDS: u64 = 128;

/// A view of a database.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub(super) database: &'a Database,
    pub(super) snapshot: Option<&'a SnapshotWithThreadMode<'a, Db>>,
    /// Whether the default family was free of history before the snapshot was taken.
    pub(super) is_history_moved: bool,
    /// Whether scans of everything read ahead.
    pub(super) is_bulk: bool,
    /// Whether scans fail instead of reading an uncached block or skipping many records.
    pub(super) is_bounded: bool,
}

impl<'a> Reader<'a> {
    /// A reader that assumes nothing about the database.
    pub(super) fn new(database: &'a Database) -> Reader<'a> {
        Reader {
            database,
            snapshot: None,
            is_history_moved: false,
            is_bulk: false,
            is_bounded: false,
        }
    }

    /// A reader of a database that is open read-only.
    pub(super) fn read_only(database: &'a Database) -> Reader<'a> {
        Reader {
            is_bulk: true,
            ..Reader::new(database)
        }
    }

    /// Reads every block to verify its checksum. Throttled.
    pub(super) fn verify(database: &Database) -> io::Result<()> {
        let mut throttle = Throttle::new();
        Reader::read_only(database).scan_all(&mut |key, value| {
            throttle.consume((key.len() + value.len()) as u64);
            ControlFlow::Continue(())
        })
    }

    /// Visits the applied position and all records.
    pub(super) fn scan_all(&self, visit: Visit<'_>) -> io::Result<()> {
        let options = || {
            let mut options = self.options();
            options.fill_cache(false);
            options
        };
        let mut current = Cursor::new(self.database.db.raw_iterator_opt(options()), false);
        let history = self.database.history();
        let history = history.map(|family| family.db.raw_iterator_cf_opt(&family.handle, options()));
        let merged = merge(
            &mut current,
            history.map(|history| Cursor::new(history, false)),
            None,
            visit,
        );
        merged.map(drop).map_err(|error| self.database.read_error(&error))
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = self.snapshot {
            options.set_snapshot(snapshot);
        }
        if self.is_bulk {
            options.set_readahead_size(READ_AHEAD_BYTES);
        }
        options
    }

    /// A cursor on the history family or, without one, on the default family.
    fn cursor(&self, family: Option<&Family<'a>>, from: &[u8], to: &[u8], reverse: bool) -> Cursor<'a> {
        let mut options = self.options();
        options.set_iterate_range(from.to_vec()..to.to_vec());
        options.set_total_order_seek(true);
        if self.is_bounded {
            options.set_read_tier(ReadTier::BlockCache);
            options.set_max_skippable_internal_keys(MAX_SKIPPED_RECORDS);
        }
        let db = &self.database.db;
        let iterator = match family {
            Some(family) => db.raw_iterator_cf_opt(&family.handle, options),
            None => db.raw_iterator_opt(options),
        };
        Cursor::new(iterator, reverse)
    }

    fn read(&self, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        let db = &self.database.db;
        let options = self.options();
        let is_history = key::is_history(key);
        let mut value = None;
        if !(is_history && self.is_history_moved) {
            value = db.get_pinned_opt(key, &options)?;
        }
        if is_history
            && value.is_none()
            && let Some(history) = self.database.history()
        {
            value = db.get_pinned_cf_opt(&history.handle, key, &options)?;
        }
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn read_range(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Scanned {
        let overlap = key::history_overlap(from, to);
        if overlap == HistoryOverlap::All && self.is_history_moved {
            let mut history = self.cursor(self.database.history().as_ref(), from, to, reverse);
            return merge(&mut history, None, None, visit);
        }
        let mut current = self.cursor(None, from, to, reverse);
        let history = (overlap != HistoryOverlap::None).then(|| self.database.history());
        let Some(history) = history.flatten() else {
            return merge(&mut current, None, None, visit);
        };
        let history = |from, to| Some(self.cursor(Some(&history), from, to, reverse));
        // Many scans over several key spaces want only their first record. A seek in the history beyond it could
        // have to step over everything that was compacted.
        let first = current
            .iterator
            .key()
            .filter(|_| overlap == HistoryOverlap::Some && !reverse);
        let Some(after_first) = first.map(|key| [key, &[0]].concat()) else {
            return merge(&mut current, history(from, to), None, visit);
        };
        let flow = merge(
            &mut current,
            history(from, &after_first),
            Some(&after_first),
            visit,
        )?;
        if flow.is_break() || after_first.as_slice() >= to {
            return Ok(flow);
        }
        merge(&mut current, history(&after_first, to), None, visit)
    }

    fn failed(&self, error: &rocksdb::Error) -> ViewError {
        view_error(self.database.read_error(error))
    }
}

impl View for Reader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if key.len() < FIRST_KEY.len() {
            return Ok(None);
        }
        self.read(key).map_err(|error| self.failed(&error))
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        let reader = Reader {
            // Only a scan from before the first slot is likely to read everything.
            is_bulk: self.is_bulk && from.is_empty(),
            ..*self
        };
        let from = from.max(FIRST_KEY);
        if from >= to {
            return Ok(());
        }
        let scanned = reader.read_range(from, to, reverse, visit);
        scanned.map(drop).map_err(|error| self.failed(&error))
    }
}

/// Whether the visitor wants more records.
type Scanned = Result<ControlFlow<()>, rocksdb::Error>;

/// A key and its value.
type Record<'a> = (&'a [u8], &'a [u8]);

/// An iterator that moves in one direction.
struct Cursor<'a> {
    iterator: DBRawIteratorWithThreadMode<'a, Db>,
    reverse: bool,
}

impl<'a> Cursor<'a> {
    fn new(mut iterator: DBRawIteratorWithThreadMode<'a, Db>, reverse: bool) -> Cursor<'a> {
        if reverse {
            iterator.seek_to_last();
        } else {
            iterator.seek_to_first();
        }
        Cursor { iterator, reverse }
    }

    fn peek(&self) -> Result<Option<Record<'_>>, rocksdb::Error> {
        match self.iterator.item() {
            None => self.iterator.status().map(|()| None),
            item => Ok(item),
        }
    }

    fn advance(&mut self) {
        if self.reverse {
            self.iterator.prev();
        } else {
            self.iterator.next();
        }
    }
}

/// Visits the records of both cursors in order, those of `first` only below `end`. If both have a key, `second` wins.
fn merge(
    first: &mut Cursor<'_>,
    mut second: Option<Cursor<'_>>,
    end: Option<&[u8]>,
    visit: Visit<'_>,
) -> Scanned {
    use std::cmp::Ordering::{Greater, Less};
    loop {
        let left = first.peek()?.filter(|(key, _)| end.is_none_or(|end| *key < end));
        let right = second.as_ref().map(Cursor::peek).transpose()?.flatten();
        let (order, (key, value)) = match (left, right) {
            (None, None) => return Ok(ControlFlow::Continue(())),
            (Some(left), None) => (Less, left),
            (None, Some(right)) => (Greater, right),
            (Some(left), Some(right)) => {
                let order = if first.reverse {
                    right.0.cmp(left.0)
                } else {
                    left.0.cmp(right.0)
                };
                (order, if order == Less { left } else { right })
            }
        };
        if visit(key, value).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        if order != Greater {
            first.advance();
        }
        if let Some(second) = second.as_mut().filter(|_| order != Less) {
            second.advance();
        }
    }
}
