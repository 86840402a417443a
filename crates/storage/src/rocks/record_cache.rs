//! LRU cache of the records that `apply` reads repeatedly, such as the latest version of a hot key or the
//! counters of a busy key space. A memtable lookup takes microseconds; a cache hit takes a fraction of one.
//!
//! History is not cached. It is two thirds of the records written, and apply reads it only to remove it.
//!
//! Invariant: a cached value equals the value in the database. Reads fill the cache and commits update it
//! under the same lock.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use lru::LruCache;
use machine::record::key::is_history;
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
}

/// The record cache of one generation.
pub(super) struct RecordCache {
    records: Mutex<LruCache<Bytes, Bytes>>,
    budget: Arc<CacheBudget>,
}

fn weight(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + OVERHEAD_BYTES
}

impl RecordCache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> RecordCache {
        RecordCache {
            records: Mutex::new(LruCache::unbounded()),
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

    /// Calls `write` and, if it succeeds, applies `changes` to the cached records.
    pub(super) fn commit(
        &self,
        changes: &[Change],
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut records = self.records.lock();
        write()?;
        for change in changes.iter().filter(|change| !is_history(&change.key)) {
            let Some(cached) = records.peek_mut(&change.key) else {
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
        records.put(key, value);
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
mod tests {
    use super::*;

    fn change(key: &'static str, value: Option<&'static str>) -> Change {
        Change {
            key: Bytes::from(key),
            value: value.map(Bytes::from),
        }
    }

    fn load(value: &'static str) -> impl FnOnce() -> Result<Option<Bytes>, ViewError> {
        move || Ok(Some(Bytes::from(value)))
    }

    fn absent() -> Result<Option<Bytes>, ViewError> {
        Ok(None)
    }

    #[test]
    fn reflects_only_successful_commits() {
        let cache = RecordCache::new(Arc::new(CacheBudget::new(1 << 20)));
        let read = |key: &str| cache.read(key.as_bytes(), absent).expect("no failure");
        assert_eq!(cache.read(b"a", load("1")), Ok(Some("1".into())));
        assert_eq!(read("a"), Some("1".into()));
        cache
            .commit(&[change("a", Some("2")), change("b", Some("1"))], || Ok(()))
            .expect("written");
        assert_eq!(read("a"), Some("2".into()));
        assert_eq!(read("b"), None, "only reads fill the cache");
        let failed = cache.commit(&[change("a", Some("3"))], || Err(io::Error::other("disk")));
        assert!(failed.is_err());
        assert_eq!(read("a"), Some("2".into()), "a failed commit is not cached");
        cache.commit(&[change("a", None)], || Ok(())).expect("written");
        assert_eq!(read("a"), None);
        assert_eq!(cache.budget.used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn large_records_are_not_cached() {
        assert_eq!(weight(b"key", b"value"), 3 + 5 + OVERHEAD_BYTES);
        let cache = RecordCache::new(Arc::new(CacheBudget::new(1 << 20)));
        let sized = |bytes: usize| Bytes::from(vec![7; bytes]);
        let kept = || cache.records.lock().len();
        cache
            .read(b"a", || Ok(Some(sized(MAX_VALUE_BYTES + 1))))
            .expect("no failure");
        assert_eq!(kept(), 0);
        cache
            .read(b"a", || Ok(Some(sized(MAX_VALUE_BYTES))))
            .expect("no failure");
        assert_eq!(kept(), 1);
        for (bytes, left) in [(MAX_VALUE_BYTES, 1), (MAX_VALUE_BYTES + 1, 0)] {
            let value = Some(sized(bytes));
            let key = Bytes::from_static(b"a");
            cache
                .commit(&[Change { key, value }], || Ok(()))
                .expect("written");
            assert_eq!(kept(), left);
        }
        assert_eq!(cache.budget.used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn stays_within_the_shared_budget() {
        let budget = Arc::new(CacheBudget::new(10 * weight(b"k00", b"v")));
        let (one, two) = (RecordCache::new(budget.clone()), RecordCache::new(budget.clone()));
        for n in 0..50 {
            let key = format!("k{n:02}");
            assert_eq!(one.read(key.as_bytes(), load("v")), Ok(Some("v".into())));
        }
        assert_eq!(one.records.lock().len(), 10);
        assert_eq!(two.read(b"k00", load("v")), Ok(Some("v".into())));
        assert_eq!(two.records.lock().len(), 0, "the other cache uses the budget");
        drop(one);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
        assert_eq!(two.read(b"k00", load("v")), Ok(Some("v".into())));
        assert_eq!(two.records.lock().len(), 1);
    }
}
