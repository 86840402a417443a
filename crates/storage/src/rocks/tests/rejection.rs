//! Tests of rejected operations (foreign log, locked directory, writes after a failure) and of queueing.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use types::{PartitionId, ReplicaId, limits};

use super::super::{FailPoint, Log, Options, Partitions};
use super::{no_fatal, owned, record};
use crate::LogStore;

const R: ReplicaId = ReplicaId(1);
const TIMEOUT: Duration = Duration::from_secs(60);

fn append(log: &dyn LogStore, index: u64) -> io::Result<()> {
    let (sender, receiver) = channel();
    log.append(
        R,
        vec![record(index)],
        Box::new(move |result| sender.send(result).unwrap()),
    );
    receiver.recv_timeout(TIMEOUT).unwrap()
}

#[test]
fn log_of_another_cluster_or_node_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(Log::open(dir.path(), owned(0xaaaa, 1), no_fatal()).unwrap());
    drop(Log::open(dir.path(), owned(0xaaaa, 1), no_fatal()).unwrap());
    for (owner, expected) in [
        (
            owned(0xbbbb, 1),
            "belongs to another cluster (000000000000aaaa); this node is in cluster 000000000000bbbb",
        ),
        (owned(0xaaaa, 2), "belongs to node 1, but this is node 2"),
    ] {
        let error = Log::open(dir.path(), owner, no_fatal()).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        assert!(error.to_string().contains(expected), "{error}");
        assert!(
            error.to_string().contains(&dir.path().display().to_string()),
            "{error}"
        );
    }
    drop(Log::open(dir.path(), Options::default(), no_fatal()).unwrap());
}

#[test]
fn directory_in_use_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = dir.path().join("log");
    let state_dir = dir.path().join("partitions");
    let log = Log::open(&log_dir, owned(1, 1), no_fatal()).unwrap();
    let stores = Partitions::open(&state_dir, Options::default()).unwrap();
    let errors = [
        Log::open(&log_dir, owned(1, 1), no_fatal()).err().unwrap(),
        Partitions::open(&state_dir, Options::default()).err().unwrap(),
    ];
    for error in errors {
        assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
        assert!(error.to_string().contains("is in use"), "{error}");
    }
    drop((log, stores));
    Log::open(&log_dir, owned(1, 1), no_fatal()).unwrap();
    Partitions::open(&state_dir, Options::default()).unwrap();
}

#[test]
fn failed_write_is_fatal_once_and_never_retried() {
    let dir = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let is_broken = broken.clone();
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = writes.clone();
    let probe = move |step: FailPoint| {
        if step == FailPoint::LogBeforeSync {
            counted.fetch_add(1, Ordering::SeqCst);
            if is_broken.load(Ordering::SeqCst) {
                return Err(io::Error::other("EIO"));
            }
        }
        Ok(())
    };
    let options = Options {
        fail_point: Some(Arc::new(probe)),
        ..Options::default()
    };
    let fatals = Arc::new(Mutex::new(Vec::new()));
    let recorded = fatals.clone();
    let log = Log::open(
        dir.path(),
        options,
        Arc::new(move |error| recorded.lock().unwrap().push(error.to_owned())),
    )
    .unwrap();
    append(&*log, 1).unwrap();
    broken.store(true, Ordering::SeqCst);
    append(&*log, 2).unwrap_err();
    broken.store(false, Ordering::SeqCst);
    for index in 3..6 {
        assert!(append(&*log, index).unwrap_err().to_string().contains("EIO"));
    }
    assert_eq!(*fatals.lock().unwrap(), ["EIO"]);
    assert_eq!(writes.load(Ordering::SeqCst), 2, "the write is not retried");
    drop(log);
    let log = Log::open(dir.path(), Options::default(), no_fatal()).unwrap();
    assert_eq!(log.read(R, 0..9, usize::MAX).unwrap(), vec![record(1)]);
}

/// Opens a log whose syncs block until the returned sender sends or is dropped. Also returns a counter of
/// started syncs.
fn held_log(
    dir: &std::path::Path,
) -> (
    Arc<dyn LogStore>,
    std::sync::mpsc::SyncSender<()>,
    Arc<AtomicUsize>,
) {
    let (release, held) = sync_channel::<()>(0);
    let held = Mutex::new(held);
    let started = Arc::new(AtomicUsize::new(0));
    let counted = started.clone();
    let probe = move |step: FailPoint| {
        if step == FailPoint::LogBeforeSync {
            counted.fetch_add(1, Ordering::SeqCst);
            held.lock().unwrap().recv().unwrap_or_default();
        }
        Ok(())
    };
    let options = Options {
        fail_point: Some(Arc::new(probe)),
        ..Options::default()
    };
    (Log::open(dir, options, no_fatal()).unwrap(), release, started)
}

#[test]
fn queued_operations_share_one_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (log, release, started) = held_log(dir.path());
    let (sender, receiver) = channel();
    let vote = |replica: u64| {
        let sender = sender.clone();
        log.save_vote(
            ReplicaId(replica),
            Bytes::new(),
            Box::new(move |_| sender.send(replica).unwrap()),
        );
    };
    vote(0);
    while started.load(Ordering::SeqCst) == 0 {
        std::thread::yield_now();
    }
    (1..=64).for_each(vote);
    drop(release);
    let acknowledged: Vec<u64> = (0..=64)
        .map(|_| receiver.recv_timeout(TIMEOUT).unwrap())
        .collect();
    assert_eq!(acknowledged, (0..=64).collect::<Vec<_>>());
    let stats = log.stats();
    assert_eq!((stats.syncs, stats.operations), (2, 65));
}

#[test]
fn full_queue_blocks_callers() {
    let dir = tempfile::tempdir().unwrap();
    let (log, release, started) = held_log(dir.path());
    let pushed = Arc::new(AtomicUsize::new(0));
    let counted = pushed.clone();
    let pusher_log = log.clone();
    let held = started.clone();
    let (sender, receiver) = channel();
    let all = limits::LOG_QUEUE_OPERATIONS + 1000;
    let pusher = std::thread::Builder::new()
        .name("pusher".into())
        .spawn(move || {
            for number in 0..all {
                let sender = sender.clone();
                pusher_log.save_vote(R, Bytes::new(), Box::new(move |_| sender.send(number).unwrap()));
                counted.fetch_add(1, Ordering::SeqCst);
                // The writer drains the queue, so wait until it is blocked with only the first operation.
                while held.load(Ordering::SeqCst) == 0 {
                    std::thread::yield_now();
                }
            }
        })
        .unwrap();
    while pushed.load(Ordering::SeqCst) < limits::LOG_QUEUE_OPERATIONS {
        std::thread::yield_now();
    }
    // The remaining operations fill the queue, and the last ones block.
    assert_eq!(started.load(Ordering::SeqCst), 1);
    assert!(pushed.load(Ordering::SeqCst) < all);
    drop(release);
    pusher.join().unwrap();
    for number in 0..all {
        assert_eq!(receiver.recv_timeout(TIMEOUT).unwrap(), number);
    }
}

#[test]
fn interrupted_first_open_and_removal_are_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let partition = dir.path().join("5");
    std::fs::create_dir_all(partition.join("1-1")).unwrap();
    std::fs::create_dir_all(partition.join("2-1")).unwrap();
    std::fs::create_dir_all(partition.join("2-4.incoming")).unwrap();
    std::fs::create_dir_all(partition.join("2-5.checkpoint")).unwrap();
    std::fs::write(partition.join("2.removed"), []).unwrap();
    let stores = Partitions::open(dir.path(), Options::default()).unwrap();
    let names: Vec<_> = super::files(&partition, "");
    assert_eq!(names, [partition.join("1-1")]);
    stores.open(PartitionId(5), R).unwrap();
}

/// The last reader closes the database, which takes a moment.
#[test]
fn closing_replica_is_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let stores = Partitions::open(dir.path(), Options::default()).unwrap();
    for round in 0..60 {
        let store = stores.open(PartitionId(1), R).unwrap();
        let point = store.point();
        drop(store);
        std::thread::scope(|threads| {
            threads.spawn(move || drop(point));
            // Vary the delay to reopen before, during and after the close.
            (0..round * 300).for_each(|_| std::hint::spin_loop());
            let again = stores.open(PartitionId(1), R);
            again.unwrap_or_else(|error| panic!("round {round}: {error}"));
        });
    }
}
