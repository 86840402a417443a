//! Small states are copied into memory: which ones, and at which position.

use types::PartitionId;

use super::*;
use crate::image::FILE;

fn open(dir: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(dir, Options::default()).unwrap();
    stores.open(PartitionId(1), ReplicaId(1)).unwrap()
}

/// Writes its own position under one key.
fn advance(store: &dyn PartitionStore, index: u64) {
    let log_id = Bytes::from(index.to_string());
    let (key, value) = (Bytes::from_static(b"at"), Some(log_id.clone()));
    let applied = Applied {
        log_id,
        ..Applied::default()
    };
    store.commit(&[Change { key, value }], &applied).unwrap();
}

#[test]
fn what_has_room_is_copied_without_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    advance(&*store, 1);
    let files = store.capture(1000).unwrap().files();
    assert_eq!(
        (files.len(), &files[0].name[..], store.size_bytes()),
        (1, FILE, 0)
    );
    let files = store.capture(files[0].size_bytes - 1).unwrap().files();
    assert!(files.iter().any(|file| file.name.ends_with(".sst")), "{files:?}");
}

#[test]
fn position_and_records_belong_together_while_commits_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    advance(&*store, 0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..50_000).for_each(|index| advance(&*store, index)));
        while !writer.is_finished() {
            let frozen = store.capture(1000).unwrap();
            assert_eq!(frozen.view().get(b"at").unwrap(), Some(frozen.applied().log_id));
        }
    });
}

#[test]
fn an_image_comes_alone() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    advance(&*store, 1);
    let image = store.capture(1000).unwrap().read(FILE, 0, 1000).unwrap();
    let mut incoming = store.receive().unwrap();
    incoming.write(FILE, 0, &image).unwrap();
    incoming.write("000001.sst", 0, b"table").unwrap();
    assert_eq!(incoming.finish().unwrap_err().kind(), io::ErrorKind::InvalidData);
}
