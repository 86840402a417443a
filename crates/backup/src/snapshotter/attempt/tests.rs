//! Tests of freezing and verification, and of aborting on low disk space.

use std::path::Path;

use futures::FutureExt;
use machine::record::Space;
use machine::record::key::{self, Kind};
use prost::Message;
use storage::PartitionStore;
use storage::rocks::{Options, Partitions};
use types::ReplicaId;

use super::*;
use crate::snapshotter::verify_for_restore;

/// Creates a small state with a record that its state hash does not cover.
fn corrupt_store(dir: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(dir, Options::default()).unwrap();
    let store = stores.open(PartitionId(1), ReplicaId(1)).unwrap();
    let log_id = proto::peer::LogId {
        index: 3,
        ..Default::default()
    };
    let applied = storage::AppliedPosition {
        log_id: log_id.encode_to_vec().into(),
        ..Default::default()
    };
    let stray = machine::Change {
        key: key::number(Space::PARTITION, Kind::SnapshotJob, 1),
        value: Some(Bytes::from_static(b"stray")),
    };
    store.commit(&[stray], &applied).unwrap();
    store
}

#[test]
fn restore_trusts_the_hash_that_was_verified_before_publishing() {
    let dir = tempfile::tempdir().unwrap();
    let store = corrupt_store(dir.path());
    let frozen = store.checkpoint().unwrap();
    verify_checkpoint(&*frozen).unwrap_err();
    let digest = state::read(&*frozen.view()).unwrap().digest();
    let mut incoming = store.receive().unwrap();
    for file in frozen.list().unwrap() {
        let data = frozen.read(&file.name, 0, usize::MAX).unwrap();
        incoming.write(&file.name, 0, &data).unwrap();
    }
    let manifest = Manifest {
        index: 3,
        log_id: frozen.applied().log_id,
        state_hash: Bytes::copy_from_slice(&digest.to_be_bytes()),
        ..Manifest::default()
    };
    verify_for_restore(&mut *incoming, &manifest).unwrap();
}

#[tokio::test]
async fn low_disk_triggers_only_below_threshold() {
    let guard = DiskGuard::new(100);
    for (free_bytes, ended) in [(500, None), (499, Some(499))] {
        guard.measure(free_bytes);
        assert_eq!(wait_for_low_disk(&guard, 500).now_or_never(), ended);
    }
}
