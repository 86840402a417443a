//! What was removed is off the disk once it is reclaimed. Directories are measured, not what RocksDB says of them.

use std::collections::BTreeSet;

use machine::View;
use types::PartitionId;

use super::*;
use crate::rocks::reclaim::{compact, size_bytes};

const VALUES: u64 = 320;
const VALUE_BYTES: usize = 128 << 10;
/// All of them, which do not compress.
const ALL_BYTES: u64 = VALUES * VALUE_BYTES as u64;

fn value(n: u64) -> Bytes {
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

/// A commit for each record: all are written, or all but the first are removed.
fn commit(store: &dyn PartitionStore, written: bool) {
    for n in 0..VALUES {
        let change = Change {
            key: key(n),
            value: (written || n == 0).then(|| value(n)),
        };
        let applied = Applied {
            log_id: Bytes::from(n.to_string()),
            ..Applied::default()
        };
        store.commit(&[change], &applied).unwrap();
    }
}

/// Bytes of all files below `dir`.
fn taken(dir: &Path) -> u64 {
    let below = files(dir, "").into_iter();
    below
        .map(|path| match path.is_dir() {
            true => taken(&path),
            // RocksDB removes files at any time.
            false => fs::metadata(path).map_or(0, |found| found.len()),
        })
        .sum()
}

#[test]
fn what_is_removed_takes_space_until_it_is_reclaimed() {
    let root = tempfile::tempdir().unwrap();
    let store = open(root.path());
    commit(&*store, true);
    store.flush().unwrap();
    commit(&*store, false);
    store.flush().unwrap();
    drop(store);
    let before = taken(root.path());
    assert!(
        before > ALL_BYTES / 2,
        "{before} bytes: RocksDB does it by itself"
    );

    // Another process finds out from the files.
    let store = open(root.path());
    let removed = store.removed_bytes();
    let about = ALL_BYTES * 9 / 10..=ALL_BYTES * 11 / 10;
    assert!(about.contains(&removed), "{removed} of {ALL_BYTES} bytes");
    store.reclaim(&|| false);
    let after = taken(root.path());
    assert!(after > before / 2, "{after} bytes: who stops waits for it");
    store.reclaim(&|| true);
    wait_for("the directory shrinks", || taken(root.path()) < 1 << 20);
    assert_eq!(store.removed_bytes(), 0);
    assert_eq!(store.latest().get(&key(0)).unwrap(), Some(value(0)));
    assert_eq!(store.latest().get(&key(1)).unwrap(), None);
    assert_eq!(store.applied().unwrap().unwrap().log_id, (VALUES - 1).to_string());
}

/// Somebody nearly always reads when a replica's files are compacted.
#[test]
fn what_is_read_meanwhile_goes_when_it_is_read() {
    let root = tempfile::tempdir().unwrap();
    let store = open(root.path());
    commit(&*store, true);
    let (point, checkpoint) = (store.point(), store.checkpoint().unwrap());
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
    // As happens each second: whenever a reader ends, RocksDB looks for what it may drop by now.
    commit(&*store, false);
    drop(store.point());
    wait_for("the directory shrinks", || taken(root.path()) < 1 << 20);
}

/// In a large database there are many files, and most of what is removed lies deep.
#[test]
fn each_level_gives_back_what_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(64 << 10);
    options.set_target_file_size_base(64 << 10);
    options.set_max_bytes_for_level_base(256 << 10);
    let db = rocksdb::DB::open(&options, dir.path()).unwrap();
    let records: Vec<Bytes> = (0..64).map(value).collect();
    for (n, record) in records.iter().flat_map(|value| value.chunks(1 << 10)).enumerate() {
        // Not in their order, or each file would go down as it is.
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
fn a_purged_log_takes_space_until_it_is_reclaimed() {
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
    let before = taken(dir.path());
    assert!(
        before > 64 << 20,
        "{before} bytes: much was written, and RocksDB is left to itself"
    );
    log.reclaim(&|| true);
    wait_for("the directory shrinks", || taken(dir.path()) < 8 << 20);
    let kept = log.read(ReplicaId(1), 0..101, usize::MAX).unwrap();
    assert_eq!(kept.iter().map(|record| record.index).collect::<Vec<_>>(), [100]);
}
