//! Cache of the revision log's records that hold the current values of keys, shared by all partitions of a node.
//!
//! Reading such a value from RocksDB takes a table lookup and a blob read, which a range would pay for each key. These
//! records never change, so unlike [`super::record_cache`], this cache serves every view and needs no invalidation.
//! It must not be asked whether a record exists.
//!
//! The table is flat. Consecutive revisions take consecutive slots, and eviction sweeps in the same direction, so the
//! oldest records go first without a list to maintain.
//!
//! With one slot per record, two current values that share it would evict each other at every read, and one miss moves
//! a whole range to a blocking thread. A record that a read has missed may therefore take a second, scattered slot.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use machine::record::key::{self, LOG_KEY_BYTES};
use machine::record::kv::{LARGE_VALUE_BYTES, SINGLE_COPY_BYTES};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SHARDS: usize = 8;
/// Approximate memory used per record in addition to its value.
const OVERHEAD_BYTES: usize = 128;

type LogKey = [u8; LOG_KEY_BYTES];

pub(super) struct ValueCache {
    shards: [Mutex<Shard>; SHARDS],
    shard_bytes: usize,
    next_owner: AtomicU64,
}

/// Distinguishes the records of one database from those of all others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner(u64);

/// Why a record is inserted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// It was just written.
    Write,
    /// A read did not find it in the cache.
    Read,
}

#[derive(Default)]
struct Shard {
    /// Empty until the first insertion.
    slots: Vec<Option<Box<Entry>>>,
    used_bytes: usize,
    /// The next slot to evict.
    hand: usize,
    /// Counts the reads that found their slot taken. It seeds the choice between the two slots.
    conflicts: u64,
}

struct Entry {
    owner: Owner,
    key: LogKey,
    record: Bytes,
}

impl ValueCache {
    pub(super) fn new(bytes: usize) -> ValueCache {
        ValueCache {
            shards: Default::default(),
            shard_bytes: bytes / SHARDS,
            next_owner: AtomicU64::new(0),
        }
    }

    pub(super) fn new_owner(&self) -> Owner {
        Owner(self.next_owner.fetch_add(1, Ordering::Relaxed))
    }

    /// The number of slots in a shard, which suffices for the smallest records.
    fn slots(&self) -> usize {
        self.shard_bytes / (SINGLE_COPY_BYTES + OVERHEAD_BYTES) + 1
    }

    /// Returns the shard and the first slot of a key, if it is one of the revision log.
    fn locate(&self, owner: Owner, key: &[u8]) -> Option<(&Mutex<Shard>, usize)> {
        let (revision, sub) = key::log_position(key)?;
        let start = xxh3_64_with_seed(&key[..key::PREFIX_BYTES], owner.0 << 32 | u64::from(sub));
        let position = start.wrapping_add_signed(revision) as usize;
        Some((&self.shards[position % SHARDS], position / SHARDS % self.slots()))
    }

    /// Returns a key's other slot in the same shard.
    fn scattered_slot(&self, owner: Owner, key: &[u8]) -> usize {
        xxh3_64_with_seed(key, owner.0) as usize % self.slots()
    }

    pub(super) fn get(&self, owner: Owner, key: &[u8]) -> Option<Bytes> {
        let (shard, first_slot) = self.locate(owner, key)?;
        let shard = shard.lock();
        let find = |slot: usize| {
            let entry = shard.slots.get(slot)?.as_ref()?;
            (entry.owner == owner && entry.key == key).then(|| entry.record.clone())
        };
        find(first_slot).or_else(|| find(self.scattered_slot(owner, key)))
    }

    /// Keeps a record of the revision log, unless it is too small to be a value's only copy, or large.
    pub(super) fn insert(&self, owner: Owner, key: &[u8], record: &Bytes, source: Source) {
        if !(SINGLE_COPY_BYTES..LARGE_VALUE_BYTES).contains(&record.len()) {
            return;
        }
        let (Some((shard, mut slot)), Ok(key)) = (self.locate(owner, key), LogKey::try_from(key)) else {
            return;
        };
        let record = record.clone();
        let mut shard = shard.lock();
        shard.slots.resize_with(self.slots(), || None);
        if source == Source::Read && shard.slots[slot].is_some() {
            // A random choice soon finds an arrangement that holds all competing records. A fixed rule can cycle.
            shard.conflicts += 1;
            if xxh3_64_with_seed(&key, shard.conflicts).is_multiple_of(2) {
                slot = self.scattered_slot(owner, &key);
            }
        }
        shard.replace(slot, Some(Box::new(Entry { owner, key, record })));
        while shard.used_bytes > self.shard_bytes {
            let hand = shard.hand;
            shard.hand = (hand + 1) % shard.slots.len();
            shard.replace(hand, None);
        }
    }
}

impl Shard {
    fn replace(&mut self, slot: usize, entry: Option<Box<Entry>>) {
        let weight = |entry: &Option<Box<Entry>>| {
            entry
                .as_ref()
                .map_or(0, |entry| entry.record.len() + OVERHEAD_BYTES)
        };
        self.used_bytes += weight(&entry);
        self.used_bytes -= weight(&std::mem::replace(&mut self.slots[slot], entry));
    }
}

#[cfg(test)]
mod tests {
    use machine::record::Space;

    use super::*;

    fn log_key(revision: i64) -> Bytes {
        key::log(Space::PARTITION, revision, 0)
    }

    fn record(revision: i64) -> Bytes {
        format!("{revision:0896}").into()
    }

    #[test]
    fn keeps_the_newest_records_within_its_budget() {
        let cache = ValueCache::new(1 << 20);
        let owner = cache.new_owner();
        for revision in 0..20_000 {
            cache.insert(owner, &log_key(revision), &record(revision), Source::Write);
        }
        let is_cached = |revision: &i64| {
            let cached = cache.get(owner, &log_key(*revision));
            cached
                .inspect(|cached| assert_eq!(*cached, record(*revision)))
                .is_some()
        };
        assert!((0..20_000).filter(is_cached).eq(20_000 - 1024..20_000));
    }

    #[test]
    fn values_that_fit_stop_evicting_each_other() {
        let cache = ValueCache::new(4 << 20);
        let owner = cache.new_owner();
        let small: Bytes = vec![0; 300].into();
        let all =
            (0..4000).flat_map(|revision| (0..8).map(move |sub| key::log(Space::PARTITION, revision, sub)));
        let all: Vec<Bytes> = all.collect();
        for key in &all {
            cache.insert(owner, key, &small, Source::Write);
        }
        // These are the current values. They need a quarter of the cache, which overwritten ones have filled.
        let current = || {
            all.iter()
                .filter(|key| xxh3_64_with_seed(key, 7).is_multiple_of(13))
        };
        let count_misses = || {
            let missed = current().filter(|key| cache.get(owner, key).is_none());
            missed
                .inspect(|key| cache.insert(owner, key, &small, Source::Read))
                .count()
        };
        let misses: Vec<usize> = std::iter::repeat_with(count_misses).take(30).collect();
        assert!(misses[0] > 1000, "{misses:?}");
        assert_eq!(misses.last(), Some(&0), "{misses:?}");
    }

    #[test]
    fn records_of_other_databases_and_kinds_are_not_found() {
        let cache = ValueCache::new(SHARDS << 10);
        let owner = cache.new_owner();
        let head = key::head(Space::PARTITION, &[0; LOG_KEY_BYTES - key::PREFIX_BYTES]);
        for key in [&log_key(1), &head] {
            cache.insert(owner, key, &record(1), Source::Write);
        }
        assert_eq!(cache.get(owner, &log_key(1)), Some(record(1)));
        assert_eq!(cache.get(owner, &head), None);
        assert!((0..1000).all(|_| cache.get(cache.new_owner(), &log_key(1)).is_none()));
    }
}
