//! LRU cache of the records that are read repeatedly, such as the latest version of a hot key or the
//! counters of a busy key space. A memtable lookup takes microseconds; a cache hit takes a fraction of one.
//!
//! History is not cached. It is two thirds of the records written, and apply reads it only to remove it.
//!
//! Invariant: a cached value is that of the latest commit. Reads fill the cache and commits update it under the same
//! lock. A point-in-time view uses the cache until the next commit, and never waits for the lock, which a large commit
//! holds for long.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use lru::LruCache;
use machine::record::key::{is_head, is_history};
use machine::{Change, ViewError};
use parking_lot::Mutex;

/// Larger values are not cached.
const MAX_VALUE_BYTES: usize = 4 << 10;
/// Approximate memory used per record in addition to its key and value.
const OVERHEAD_BYTES: usize = 160;

/// Memory limit shared by the caches of all partitions on a node.
pub(super) struct CacheBudget {
    bytes: usize,
    used: AtomicUsize,
}

impl CacheBudget {
    pub(super) fn new(bytes: usize) -> CacheBudget {
        CacheBudget {
            bytes,
            used: AtomicUsize::new(0),
        }
    }

    fn is_exhausted(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.bytes
    }

    fn is_half_used(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.bytes / 2
    }
}

/// The record cache of one generation.
pub(super) struct RecordCache {
    records: Mutex<LruCache<Bytes, Bytes>>,
    /// The number of commits. It is accessed only while `records` is locked.
    version: AtomicU64,
    budget: Arc<CacheBudget>,
}

fn weight(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + OVERHEAD_BYTES
}

impl RecordCache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> RecordCache {
        RecordCache {
            records: Mutex::new(LruCache::unbounded()),
            version: AtomicU64::new(0),
            budget,
        }
    }

    /// Returns the cached value, or calls `load` on a miss.
    pub(super) fn read(
        &self,
        key: &[u8],
        load: impl FnOnce() -> Result<Option<Bytes>, ViewError>,
    ) -> Result<Option<Bytes>, ViewError> {
        if is_history(key) {
            return load();
        }
        let mut records = self.records.lock();
        if let Some(value) = records.get(key) {
            return Ok(Some(value.clone()));
        }
        let loaded = load()?;
        if let Some(value) = &loaded {
            self.insert(&mut records, Bytes::copy_from_slice(key), value.clone());
        }
        Ok(loaded)
    }

    /// Identifies the latest commit. Returns `None` if another one may be in progress.
    pub(super) fn version(&self) -> Option<u64> {
        let _records = self.records.try_lock()?;
        Some(self.version.load(Ordering::Relaxed))
    }

    /// Reads for a view that was created after [`RecordCache::version`] returned `version`. Such reads leave half of the
    /// budget to apply.
    pub(super) fn read_at(
        &self,
        version: u64,
        key: &[u8],
        load: impl FnOnce() -> Result<Option<Bytes>, ViewError>,
    ) -> Result<Option<Bytes>, ViewError> {
        if is_history(key) {
            return load();
        }
        let current = || {
            let records = self.records.try_lock();
            records.filter(|_| self.version.load(Ordering::Relaxed) == version)
        };
        if let Some(value) = current().and_then(|mut records| records.get(key).cloned()) {
            return Ok(Some(value));
        }
        let loaded = load()?;
        if let Some(value) = &loaded
            && !self.budget.is_half_used()
            && let Some(mut records) = current()
        {
            self.insert(&mut records, Bytes::copy_from_slice(key), value.clone());
        }
        Ok(loaded)
    }

    /// Calls `write` and, if it succeeds, applies `changes` to the cached records. A new key is usually read or
    /// written again soon, so it is added while half of the budget is free.
    pub(super) fn commit(
        &self,
        changes: &[Change],
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut records = self.records.lock();
        self.version.fetch_add(1, Ordering::Relaxed);
        write()?;
        for change in changes.iter().filter(|change| !is_history(&change.key)) {
            let Some(cached) = records.peek_mut(&change.key) else {
                if let Some(value) = &change.value
                    && is_head(&change.key)
                    && !self.budget.is_half_used()
                {
                    self.insert(&mut records, change.key.clone(), value.clone());
                }
                continue;
            };
            match &change.value {
                Some(value) if value.len() <= MAX_VALUE_BYTES => {
                    self.budget.used.fetch_add(value.len(), Ordering::Relaxed);
                    self.budget.used.fetch_sub(cached.len(), Ordering::Relaxed);
                    *cached = value.clone();
                }
                Some(_) | None => self.release(records.pop_entry(&change.key)),
            }
        }
        Ok(())
    }

    fn insert(&self, records: &mut LruCache<Bytes, Bytes>, key: Bytes, value: Bytes) {
        if value.len() > MAX_VALUE_BYTES {
            return;
        }
        while self.budget.is_exhausted() {
            match records.pop_lru() {
                Some(oldest) => self.release(Some(oldest)),
                // Other partitions are using the entire budget.
                None => return,
            }
        }
        self.budget
            .used
            .fetch_add(weight(&key, &value), Ordering::Relaxed);
        // Another reader may have loaded the same record.
        self.release(records.push(key, value));
    }

    fn release(&self, record: Option<(Bytes, Bytes)>) {
        if let Some((key, value)) = record {
            self.budget
                .used
                .fetch_sub(weight(&key, &value), Ordering::Relaxed);
        }
    }
}

impl Drop for RecordCache {
    fn drop(&mut self) {
        let mut records = self.records.lock();
        while let Some(oldest) = records.pop_lru() {
            self.release(Some(oldest));
        }
    }
}

#[cfg(test)]
mod tests;
