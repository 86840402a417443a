//! Tests of space reclamation. They measure directory sizes instead of trusting RocksDB's statistics.

use std::collections::BTreeSet;

use machine::View;
use types::PartitionId;

use super::*;
use crate::lock::DirLock;
use crate::rocks::generation::Generation;
use crate::rocks::options::PartitionResources;
use crate::rocks::reclaim::{Bounds, compact, compact_family, size_bytes};

const VALUES: u64 = 320;
const VALUE_BYTES: usize = 128 << 10;
/// Total size of the values, which are incompressible.
const ALL_BYTES: u64 = VALUES * VALUE_BYTES as u64;

pub(super) fn value(n: u64) -> Bytes {
    let mut state = n + 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    (0..VALUE_BYTES).map(|_| next()).collect()
}

fn key(n: u64) -> Bytes {
    Bytes::from(format!("key {n:03}"))
}

fn open(root: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(root, Options::default()).unwrap();
    stores.open(PartitionId(1), ReplicaId(1)).unwrap()
}

/// Writes all records or, if `written` is false, deletes all but the first. Uses one commit per record.
fn commit(store: &dyn PartitionStore, written: bool) {
    for n in 0..VALUES {
        let change = Change {
            key: key(n),
            value: (written || n == 0).then(|| value(n)),
        };
        let applied = AppliedPosition {
            log_id: Bytes::from(n.to_string()),
            ..AppliedPosition::default()
        };
        store.commit(&[change], &applied).unwrap();
    }
}

/// Returns the total size of the files under `dir`.
pub(super) fn disk_usage(dir: &Path) -> u64 {
    let below = files(dir, "").into_iter();
    below
        .map(|path| {
            if path.is_dir() {
                disk_usage(&path)
            } else {
                // RocksDB may delete a file at any time.
                fs::metadata(path).map_or(0, |found| found.len())
            }
        })
        .sum()
}

#[test]
fn deleted_records_use_space_until_reclaimed() {
    let root = tempfile::tempdir().unwrap();
    let store = open(root.path());
    commit(&*store, true);
    store.flush().unwrap();
    commit(&*store, false);
    store.flush().unwrap();
    drop(store);
    let before = disk_usage(root.path());
    assert!(
        before > ALL_BYTES / 2,
        "{before} bytes: RocksDB reclaimed the space on its own"
    );

    // After reopening, the estimate comes from the tables alone.
    let store = open(root.path());
    let removed = store.removed_bytes();
    let expected_range = ALL_BYTES * 9 / 10..=ALL_BYTES * 11 / 10;
    assert!(
        expected_range.contains(&removed),
        "{removed} of {ALL_BYTES} bytes"
    );
    store.reclaim(&|| false);
    let after = disk_usage(root.path());
    assert!(
        after > before / 2,
        "{after} bytes: reclaim ran despite being cancelled"
    );
    store.reclaim(&|| true);
    wait_for("the directory shrinks", || disk_usage(root.path()) < 1 << 20);
    assert_eq!(store.removed_bytes(), 0);
    assert_eq!(store.latest().get(&key(0)).unwrap(), Some(value(0)));
    assert_eq!(store.latest().get(&key(1)).unwrap(), None);
    assert_eq!(store.applied().unwrap().unwrap().log_id, (VALUES - 1).to_string());
}

/// In production, a replica almost always has readers while it is compacted.
#[test]
fn space_pinned_by_readers_is_freed_when_they_finish() {
    let root = tempfile::tempdir().unwrap();
    let store = open(root.path());
    commit(&*store, true);
    let point = store.point();
    let checkpoint = store.checkpoint().unwrap();
    commit(&*store, false);
    store.reclaim(&|| true);
    let read = |view: &dyn View| {
        for n in 0..VALUES {
            assert_eq!(view.get(&key(n)).unwrap(), Some(value(n)), "{n}");
        }
    };
    read(&*point);
    read(&*checkpoint.view());
    drop((point, checkpoint));
    // When a snapshot is released, RocksDB checks what it can drop. In production that happens every second.
    commit(&*store, false);
    drop(store.point());
    wait_for("the directory shrinks", || disk_usage(root.path()) < 1 << 20);
}

/// Snapshots are incremental only as long as the tables stay the same.
#[test]
fn reading_does_not_rewrite_the_first_table() {
    let root = tempfile::tempdir().unwrap();
    let lock = DirLock::acquire(root.path()).unwrap();
    let shared = Arc::new(PartitionResources::new(Options::default(), lock).unwrap());
    let generation = Generation::open(&shared, root.path().join("state"), 1, true).unwrap();
    let db = &generation.database.db;
    let tables = || Vec::from_iter(db.live_files().unwrap().into_iter().map(|file| file.name));
    db.put(key(0), value(0)).unwrap();
    db.flush().unwrap();
    let flushed = tables();
    db.put(key(1), value(1)).unwrap();
    let tables_after_a_read = || {
        drop(db.snapshot());
        db.wait_for_compact(&rocksdb::WaitForCompactOptions::default())
            .unwrap();
        tables()
    };
    assert_eq!(tables_after_a_read(), flushed);
    let cancelled = Bounds {
        should_continue: &|| false,
        free_bytes: &|| 0,
    };
    compact_family(&generation.database.current(), &cancelled);
    assert_ne!(tables_after_a_read(), flushed, "RocksDB's default rewrites it");
}

/// The tombstones overlap every table, and the live records are several times the free space.
#[test]
fn a_large_state_is_reclaimed_within_little_free_space() {
    const FREE_BYTES: u64 = 5 << 20;
    let root = tempfile::tempdir().unwrap();
    let lock = DirLock::acquire(root.path()).unwrap();
    let shared = Arc::new(PartitionResources::new(Options::default(), lock).unwrap());
    let generation = Generation::open(&shared, root.path().join("state"), 1, true).unwrap();
    let db = &generation.database.db;
    generation
        .database
        .current()
        .set_options(&[("target_file_size_base", "1000000")]);
    let values: Vec<Bytes> = (0..VALUES).map(value).collect();
    let records = || {
        (0_u64..)
            .map(u64::reverse_bits)
            .zip(values.iter().flat_map(|value| value.chunks(1 << 10)))
    };
    records().for_each(|(key, record)| db.put(key.to_be_bytes(), record).unwrap());
    db.compact_range(None::<&[u8]>, None::<&[u8]>);
    let deleted = records().count() / 2;
    records()
        .take(deleted)
        .for_each(|(key, _)| db.delete(key.to_be_bytes()).unwrap());
    db.flush().unwrap();

    let before = disk_usage(root.path());
    let reclaim_within = |capacity: u64| {
        let free_bytes = &|| capacity.saturating_sub(disk_usage(root.path()));
        generation.reclaim(&Bounds {
            should_continue: &|| true,
            free_bytes,
        })
    };
    assert!(!reclaim_within(before + (1 << 20)), "no step fits");
    assert!(disk_usage(root.path()) > before * 9 / 10);
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let (is_complete, peak) = std::thread::scope(|scope| {
        let samples = scope.spawn(|| {
            let running = std::iter::from_fn(|| {
                (!is_done.load(std::sync::atomic::Ordering::Relaxed)).then(|| disk_usage(root.path()))
            });
            running.max().unwrap_or(0)
        });
        let is_complete = reclaim_within(before + FREE_BYTES);
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        (is_complete, samples.join().unwrap())
    });
    assert!(
        is_complete && peak <= before + FREE_BYTES,
        "{is_complete}: {peak} bytes after {before}"
    );
    wait_for("the directory shrinks", || {
        disk_usage(root.path()) < before * 6 / 10
    });
    for (n, (key, record)) in records().enumerate() {
        assert_eq!(
            db.get(key.to_be_bytes()).unwrap().as_deref(),
            (n >= deleted).then_some(record)
        );
    }
}

/// A large database has many tables, and most deleted records are in the deeper levels.
#[test]
fn space_is_reclaimed_from_every_level() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(64 << 10);
    options.set_target_file_size_base(64 << 10);
    options.set_max_bytes_for_level_base(256 << 10);
    let db = rocksdb::DB::open(&options, dir.path()).unwrap();
    let records: Vec<Bytes> = (0..64).map(value).collect();
    for (n, record) in records.iter().flat_map(|value| value.chunks(1 << 10)).enumerate() {
        // Write out of key order, or RocksDB would move each table down without rewriting it.
        db.put((n as u64).reverse_bits().to_be_bytes(), record).unwrap();
    }
    db.flush().unwrap();
    db.wait_for_compact(&rocksdb::WaitForCompactOptions::default())
        .unwrap();
    let levels: BTreeSet<i32> = db.live_files().unwrap().iter().map(|file| file.level).collect();
    assert!(levels.len() > 1, "only {levels:?}");
    db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    for n in 0..(64 * VALUE_BYTES as u64) >> 10 {
        db.delete(n.reverse_bits().to_be_bytes()).unwrap();
    }
    compact(&db, &|| true);
    assert_eq!(size_bytes(&db), 0);
}

#[test]
fn purged_log_uses_space_until_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        log_buffer_bytes: 1 << 20,
        ..Options::default()
    };
    let log = Log::open(dir.path(), options, no_fatal()).unwrap();
    (1..=100).for_each(|index| append(&*log, index, 1 << 20));
    let (sender, durable) = channel();
    let done = Box::new(move |result| sender.send(result).unwrap());
    log.purge(ReplicaId(1), 99, Bytes::from_static(b"99"), done);
    durable.recv().unwrap().unwrap();
    log.reclaim(&|| true);
    let before = disk_usage(dir.path());
    assert!(
        before > 64 << 20,
        "{before} bytes: reclaim must be skipped after heavy writes"
    );
    log.reclaim(&|| true);
    wait_for("the directory shrinks", || disk_usage(dir.path()) < 8 << 20);
    let kept = log.read(ReplicaId(1), 0..101, usize::MAX).unwrap();
    assert_eq!(kept.iter().map(|record| record.index).collect::<Vec<_>>(), [100]);
}
