//! What is frozen while a cluster is being upgraded, and when an attempt is given up.

use std::path::Path;

use futures::FutureExt;
use machine::record::Space;
use machine::record::key::{self, Kind};
use prost::Message;
use storage::rocks::{Options, Partitions};
use types::ReplicaId;

use super::*;
use crate::snapshots::recognise;

const INLINE_BYTES: u64 = 1 << 16;

/// A small state, with a record that its hash knows nothing of.
fn differing(dir: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(dir, Options::default()).unwrap();
    let store = stores.open(PartitionId(1), ReplicaId(1)).unwrap();
    let log_id = proto::peer::LogId {
        index: 3,
        ..Default::default()
    };
    let applied = storage::Applied {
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
fn a_copy_is_a_database_as_long_as_some_node_knows_no_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = differing(dir.path());
    for (version, is_database) in [(5, true), (6, false)] {
        let files = copy(&*store, version, INLINE_BYTES).unwrap().list().unwrap();
        assert_eq!(files.iter().any(|file| file.name == "CURRENT"), is_database);
    }
}

#[test]
fn records_that_nobody_summed_before_they_were_published_are_summed_when_they_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let store = differing(dir.path());
    let frozen = store.checkpoint().unwrap();
    let refused = check_frozen(&*frozen).unwrap_err().to_string();
    let digest = state::read(&*frozen.view()).unwrap().digest();
    for (cluster_version, expected) in [(5, Err(refused)), (6, Ok(()))] {
        let mut incoming = store.receive().unwrap();
        for file in frozen.list().unwrap() {
            let data = frozen.read(&file.name, 0, usize::MAX).unwrap();
            incoming.write(&file.name, 0, &data).unwrap();
        }
        let manifest = Manifest {
            index: 3,
            log_id: frozen.applied().log_id,
            state_hash: Bytes::copy_from_slice(&digest.to_be_bytes()),
            cluster_version,
            ..Manifest::default()
        };
        let found = recognise(&mut *incoming, &manifest);
        assert_eq!(found.map_err(|error| error.to_string()), expected);
    }
}

#[tokio::test]
async fn it_ends_when_the_disk_is_short_of_room_and_not_before() {
    let guard = Guard::new(100);
    for (free_bytes, ended) in [(500, None), (499, Some(499))] {
        guard.measure(free_bytes);
        assert_eq!(short_of_room(&guard, 500).now_or_never(), ended);
    }
}
