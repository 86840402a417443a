//! Fuzzes the metadata files of a data directory. They must be read back as written or be rejected, and an
//! existing identity file must never be overwritten.

use std::sync::Arc;

use node::identity::{DataDir, FirstStart, Identity};
use storage::Disk;
use storage::memory::MemoryDisk;
use types::{ClusterId, Incarnation, NodeId, ReplicaId};
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{Input, part};

/// File names, in the order in which their contents appear in the input.
const NAMES: [&str; 7] = [
    "identity", "boots", "first", "joining", "gone", "peers", "log-made",
];

/// The first byte decides whether valid checksums are appended. The length-prefixed files follow.
pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let sealed = !input.byte().is_multiple_of(4);
    let disk = MemoryDisk::new();
    for name in NAMES {
        let mut content = input.part().to_vec();
        if sealed && !content.is_empty() {
            if content.last() != Some(&b'\n') {
                content.push(b'\n');
            }
            let checksum = xxh3_64(&content);
            content.extend_from_slice(format!("checksum {checksum:016x}\n").as_bytes());
        }
        if !content.is_empty() {
            disk.replace(name, &content).expect("in-memory disk");
        }
    }
    let before = disk.read("identity").expect("in-memory disk");
    let dir = DataDir::lock_disk(disk.clone()).expect("lock the data directory");
    read(&dir);
    if let Ok(boots) = dir.increment_boots() {
        assert!(boots > 0 && dir.increment_boots().is_ok_and(|next| next == boots + 1) || boots == u64::MAX);
    }
    if dir.add_tombstone(ReplicaId(5)).is_ok() {
        let tombstones = dir.tombstones().expect("just written");
        assert!(tombstones.contains(&ReplicaId(5)));
    }
    let identity = Identity {
        cluster: ClusterId(1),
        node: NodeId(2),
        incarnation: Incarnation(3),
    };
    let created = dir.create(
        &identity,
        &FirstStart::Bootstrap(node::identity::Partitioning::fixed(4)),
    );
    if before.is_some() {
        assert!(created.is_err(), "an identity was changed");
        assert_eq!(disk.read("identity").expect("in-memory disk"), before);
    } else {
        assert_eq!(dir.identity().expect("just written"), Some(identity));
    }
}

fn read(dir: &DataDir) {
    for failure in [
        dir.identity().err(),
        dir.first_start().err(),
        dir.join_incarnation(Incarnation(9)).err(),
        dir.tombstones().err(),
        dir.initial_peers().err(),
        dir.check_log().err(),
    ] {
        assert!(failure.is_none_or(|error| !error.to_string().is_empty()));
    }
}

/// Seeds: the files of a joining node and of a cluster's first node.
pub fn seeds() -> Vec<Vec<u8>> {
    let build_disk = |first: &FirstStart| {
        let disk = MemoryDisk::new();
        let dir = DataDir::lock_disk(disk.clone()).expect("lock the data directory");
        let identity = Identity {
            cluster: ClusterId(0xc1),
            node: NodeId(2),
            incarnation: Incarnation(0xb),
        };
        let peers = [(NodeId(1), "a:2380".to_owned()), (NodeId(3), "c:2380".to_owned())];
        let written = dir
            .create(&identity, first)
            .and_then(|()| dir.increment_boots())
            .and_then(|_| dir.join_incarnation(identity.incarnation))
            .and_then(|_| dir.add_tombstone(ReplicaId(4)))
            .and_then(|()| dir.store_peers(&peers))
            .and_then(|()| dir.mark_log_created());
        written.expect("in-memory disk");
        disk
    };
    let files = |disk: Arc<MemoryDisk>, sealed: u8| {
        let mut seed = vec![sealed];
        for name in NAMES {
            let content = disk.read(name).expect("in-memory disk").unwrap_or_default();
            let text = String::from_utf8(content).expect("valid UTF-8");
            let body = text.rsplit_once("checksum ").map_or("", |(body, _)| body);
            let content = if sealed == 0 { text.as_str() } else { body };
            seed.extend(part(content.as_bytes()));
        }
        seed
    };
    let joins = FirstStart::Join {
        replica: ReplicaId(6),
        peers: vec![(NodeId(1), "a:2380".into())],
    };
    vec![
        files(
            build_disk(&FirstStart::Bootstrap(node::identity::Partitioning::fixed(16))),
            1,
        ),
        files(build_disk(&joins), 1),
        files(build_disk(&joins), 0),
        files(MemoryDisk::new(), 1),
    ]
}
