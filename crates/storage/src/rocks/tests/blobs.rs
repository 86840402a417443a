//! Tests of value separation.

use machine::replay::LARGE_VALUES_FORMAT;
use types::PartitionId;

use super::space::{disk_usage, value};
use super::*;

const VALUES: u64 = 160;

fn key(n: u64) -> Bytes {
    Bytes::from(format!("key {n:03}"))
}

fn open(root: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(root, Options::default()).unwrap();
    stores.open(PartitionId(1), ReplicaId(1)).unwrap()
}

fn commit(store: &dyn PartitionStore, n: u64, value: Option<Bytes>) {
    let changes = [Change { key: key(n), value }];
    store.commit(&changes, &AppliedPosition::default()).unwrap();
    store.maintain();
}

/// Writes the values into ten blob files.
fn filled(root: &Path) -> Arc<dyn PartitionStore> {
    let store = open(root);
    store.allow_format(LARGE_VALUES_FORMAT);
    for n in 0..VALUES {
        commit(&*store, n, Some(value(n)));
        if n % 16 == 15 {
            store.flush().unwrap();
        }
    }
    store
}

fn blob_files(checkpoint: &dyn Checkpoint) -> usize {
    let files = checkpoint.list().unwrap();
    files.iter().filter(|file| file.name.ends_with(".blob")).count()
}

#[test]
fn blob_files_are_created_only_once_they_are_allowed() {
    let root = tempfile::tempdir().unwrap();
    let store = open(root.path());
    commit(&*store, 0, Some(value(0)));
    assert_eq!(blob_files(&*store.checkpoint().unwrap()), 0);
    store.allow_format(LARGE_VALUES_FORMAT);
    commit(&*store, 1, Some(Bytes::from_static(b"small")));
    assert_eq!(blob_files(&*store.checkpoint().unwrap()), 0);
    commit(&*store, 2, Some(value(2)));
    assert_eq!(blob_files(&*store.checkpoint().unwrap()), 1);
    drop(store);
    let store = open(root.path());
    for n in [0, 2] {
        assert_eq!(store.latest().get(&key(n)).unwrap(), Some(value(n)));
    }
}

#[test]
fn blob_files_are_transferred_with_a_checkpoint() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let source = filled(from.path());
    let target = open(to.path());
    let checkpoint = source.checkpoint().unwrap();
    let mut incoming = target.receive().unwrap();
    for file in checkpoint.list().unwrap() {
        let has_checksum = checkpoint.checksum(&file.name).is_some();
        assert_eq!(has_checksum, file.name.contains('.'), "{}", file.name);
        let data = checkpoint.read(&file.name, 0, usize::MAX).unwrap();
        incoming.write(&file.name, 0, &data).unwrap();
    }
    incoming.finish().unwrap();
    target.install(incoming).unwrap();
    for n in 0..VALUES {
        assert_eq!(target.latest().get(&key(n)).unwrap(), Some(value(n)), "{n}");
    }
    assert!(target.size_bytes() > VALUES * value(0).len() as u64);
}

#[test]
fn corrupt_blob_is_reported_and_never_sent() {
    let root = tempfile::tempdir().unwrap();
    let store = filled(root.path());
    let mut dirs = vec![root.path().to_owned()];
    while let Some(path) = dirs.pop() {
        if path.is_dir() {
            dirs.extend(files(&path, ""));
        } else if path.extension().is_some_and(|extension| extension == "blob") {
            let mut content = fs::read(&path).unwrap();
            content[1000] ^= 1;
            fs::write(&path, content).unwrap();
        }
    }
    assert!(store.latest().get(&key(0)).unwrap_err().is_corruption());
    let error = store.checkpoint().unwrap().list().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

/// The oldest files have no garbage, and every other file keeps one live value.
#[test]
fn garbage_behind_live_files_is_collected() {
    let root = tempfile::tempdir().unwrap();
    let store = filled(root.path());
    let is_kept = |n: &u64| *n < 64 || n.is_multiple_of(16);
    (0..VALUES)
        .filter(|n| !is_kept(n))
        .for_each(|n| commit(&*store, n, None));
    store.flush().unwrap();
    drop(store);

    let store = open(root.path());
    let live_bytes = (0..VALUES).filter(is_kept).count() * value(0).len();
    assert!(store.removed_bytes() > live_bytes as u64);
    store.reclaim(&|| true);
    wait_for("the directory shrinks", || {
        store.maintain();
        disk_usage(root.path()) < live_bytes as u64 * 6 / 5
    });
    for n in 0..VALUES {
        let expected = is_kept(&n).then(|| value(n));
        assert_eq!(store.latest().get(&key(n)).unwrap(), expected, "{n}");
    }
}
