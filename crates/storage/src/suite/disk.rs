//! Conformance cases for [`Disk`]. The `disk` argument returns the same disk on every call.

use std::io;
use std::sync::Arc;

use types::{ClusterId, NodeId, PartitionId, ReplicaId};

use crate::{AppliedPosition, Disk, LogOwner, OpenError, Stores};

const OWNER: LogOwner = LogOwner {
    cluster: ClusterId(7),
    node: NodeId(1),
};

pub fn files(disk: &dyn Fn() -> Arc<dyn Disk>) {
    let _lock = disk().lock().expect("the disk is unlocked");
    assert_eq!(disk().read("name").expect("read"), None);
    disk().remove("name").expect("removing a missing file succeeds");
    for content in ["first", "", "a longer one"] {
        disk().replace("name", content.as_bytes()).expect("replaced");
        let read = disk().read("name").expect("read");
        assert_eq!(read.as_deref(), Some(content.as_bytes()));
    }
    disk().replace("other", b"other").expect("replaced");
    disk().remove("name").expect("removed");
    assert_eq!(disk().read("name").expect("read"), None);
    assert_eq!(
        disk().read("other").expect("read").as_deref(),
        Some(&b"other"[..])
    );
    assert!(!disk().is_used(), "small files do not count as stores");
}

pub fn lock(disk: &dyn Fn() -> Arc<dyn Disk>) {
    let held = disk().lock().expect("the disk is unlocked");
    let second = disk().lock().expect_err("refused");
    assert_eq!(second.kind(), io::ErrorKind::ResourceBusy);
    drop(held);
    disk().lock().expect("the lock was released");
}

fn open(disk: Arc<dyn Disk>, owner: LogOwner) -> Result<Stores, OpenError> {
    let finish = Arc::new(|batch: Vec<(crate::WriteCallback, io::Result<()>)>| {
        batch.into_iter().for_each(|(done, result)| done(result));
    });
    disk.open(owner, finish, Arc::new(|text| panic!("{text}")))
}

pub fn removal(disk: &dyn Fn() -> Arc<dyn Disk>) {
    let _lock = disk().lock().expect("the disk is unlocked");
    disk().remove_stores().expect("removing missing stores succeeds");
    disk().replace("name", b"content").expect("replaced");
    let partition = PartitionId(3);
    let replica = ReplicaId(9);
    let stores = open(disk(), OWNER).expect("a new disk accepts any owner");
    super::durable(|done| stores.log.save_vote(replica, "vote".into(), done));
    let state = stores.partitions.open(partition, replica).expect("opened");
    state.commit(&[], &AppliedPosition::default()).expect("committed");
    drop((state, stores));
    disk().remove_stores().expect("removed");
    assert!(!disk().is_used() && !disk().has_log());
    let names = disk().names().expect("listed");
    assert!(
        names.iter().all(|name| name == "name" || name == "LOCK"),
        "{names:?}"
    );
    let other = LogOwner {
        cluster: ClusterId(8),
        ..OWNER
    };
    let stores = open(disk(), other).expect("an emptied disk accepts any owner");
    let states = stores.partitions.list();
    let logs = stores.log.replicas();
    assert!(states.expect("listed").is_empty() && logs.expect("listed").is_empty());
}

pub fn owner(disk: &dyn Fn() -> Arc<dyn Disk>) {
    let _lock = disk().lock().expect("the disk is unlocked");
    let open = |owner| open(disk(), owner);
    assert!(!disk().has_log() && !disk().is_used());
    drop(open(OWNER).expect("a new disk accepts any owner"));
    assert!(disk().has_log() && disk().is_used());
    drop(open(OWNER).expect("the owner can reopen it"));
    let other_owner = LogOwner {
        node: NodeId(2),
        ..OWNER
    };
    let error = open(other_owner).err().expect("refused");
    assert_eq!(error.source.kind(), io::ErrorKind::InvalidInput, "{error}");
}
