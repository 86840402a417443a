//! Tests of the RocksDB stores: conformance, corruption, rejected operations and process crashes.

mod blobs;
mod bounded;
mod compaction_throttle;
mod corruption;
mod crash;
mod history;
mod image;
mod rejection;
mod space;
mod tail;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use machine::Change;
use tempfile::TempDir;
use testkit::Wait;
use types::ReplicaId;

use super::{DirDisk, FailPoint, Log, Options, Partitions};
use crate::suite::{self, Fixture};
use crate::{AppliedPosition, Checkpoint, IncomingCheckpoint, LogOwner, PartitionStore};
use crate::{FatalHandler, LogRecord, LogStore, PartitionStores};

/// Simulates a crash by copying the files while they are still open, so the copy lacks whatever was only in
/// process memory.
struct RocksFixture {
    root: TempDir,
    boot: u32,
}

impl RocksFixture {
    fn new() -> RocksFixture {
        RocksFixture {
            root: tempfile::tempdir().unwrap(),
            boot: 0,
        }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join(self.boot.to_string())
    }
}

impl Fixture for RocksFixture {
    fn log(&mut self) -> io::Result<Arc<dyn LogStore>> {
        Log::open(&self.dir().join("log"), Options::default(), no_fatal())
    }

    fn stores(&mut self) -> io::Result<Arc<dyn PartitionStores>> {
        Partitions::open(&self.dir().join("partitions"), Options::default())
    }

    fn crash(&mut self) {
        let from = self.dir();
        self.boot += 1;
        // A copy that overlaps a background flush or compaction can pair a manifest with the wrong tables,
        // which no crash does.
        loop {
            let before = file_sizes(&from);
            copy_tree(&from, &self.dir());
            if file_sizes(&from) == before {
                return;
            }
            fs::remove_dir_all(self.dir()).unwrap();
        }
    }
}

#[test]
fn disk_conforms() {
    for (name, case) in suite::DISK_CASES {
        println!("{name}");
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("not there yet");
        case(&|| Arc::new(DirDisk::new(&path, Options::default())));
    }
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &to);
        } else {
            match fs::copy(entry.path(), to) {
                // RocksDB deletes obsolete files in the background after a flush.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
    }
}

/// Lists the files under `dir` recursively, with their sizes. A file that was just deleted has no size.
fn file_sizes(dir: &Path) -> Vec<(PathBuf, Option<u64>)> {
    let mut sizes = Vec::new();
    for path in files(dir, "") {
        if path.is_dir() {
            sizes.extend(file_sizes(&path));
        } else {
            let size = fs::metadata(&path).ok().map(|metadata| metadata.len());
            sizes.push((path, size));
        }
    }
    sizes
}

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let wait = Wait::up_to(Duration::from_secs(60)).every(Duration::from_millis(100));
    wait.block_until(what, condition);
}

fn no_fatal() -> FatalHandler {
    Arc::new(|error| panic!("fatal: {error}"))
}

fn record(index: u64) -> LogRecord {
    LogRecord {
        index,
        data: Bytes::from(format!("entry {index}")),
    }
}

fn owned(cluster: u64, node: u64) -> Options {
    let owner = LogOwner {
        cluster: types::ClusterId(cluster),
        node: types::NodeId(node),
    };
    Options {
        owner: Some(owner),
        ..Options::default()
    }
}

/// Lists the files in `dir` whose names end with `suffix`, sorted.
fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    found.retain(|path| path.to_string_lossy().ends_with(suffix));
    found.sort();
    found
}

#[test]
fn conforms() {
    suite::run(|| Box::new(RocksFixture::new()));
}

/// Appends one record of `bytes` zeros, and waits until it is durable.
fn append(log: &dyn LogStore, index: u64, bytes: usize) {
    append_filled(log, index, bytes, 0);
}

fn append_filled(log: &dyn LogStore, index: u64, bytes: usize, filling: u8) {
    let record = LogRecord {
        index,
        data: Bytes::from(vec![filling; bytes]),
    };
    let (sender, durable) = channel();
    let done = Box::new(move |result| sender.send(result).unwrap());
    log.append(ReplicaId(1), vec![record], done);
    durable.recv().unwrap().unwrap();
}

/// Once a write-ahead log is full, RocksDB can write to its manifest on every sync. See `Options::log`.
#[test]
fn sync_does_not_write_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        log_buffer_bytes: 1 << 20,
        ..Options::default()
    };
    let log = Log::open(dir.path(), options, no_fatal()).unwrap();
    let mut index = 0;
    while files(dir.path(), ".log").len() < 2 {
        index += 1;
        assert!(index < 1000, "no memtable was ever full");
        append(&*log, index, 64 << 10);
    }
    let manifests = || -> u64 {
        let named = |path: &PathBuf| path.to_string_lossy().contains("MANIFEST");
        let manifests = files(dir.path(), "").into_iter().filter(named);
        manifests.map(|path| fs::metadata(path).unwrap().len()).sum()
    };
    let before = manifests();
    (1..=50).for_each(|n| append(&*log, index + n, 10));
    // One manifest record for the full write-ahead log is allowed.
    let grown = manifests() - before;
    assert!(grown < 200, "50 syncs wrote {grown} bytes to the manifest");
}

/// Counts the directories in `dir`.
fn dirs(dir: &Path) -> usize {
    files(dir, "").iter().filter(|path| path.is_dir()).count()
}

/// Counts the files under `dir`, recursively.
fn count(dir: &Path) -> usize {
    let below = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    below
        .map(|path| if path.is_dir() { count(&path) } else { 1 })
        .sum()
}

/// Opens a store and flushes one record to it.
fn filled_store(stores: &dyn PartitionStores) -> Arc<dyn PartitionStore> {
    let store = stores.open(types::PartitionId(1), ReplicaId(1)).unwrap();
    let applied = AppliedPosition {
        log_id: Bytes::from_static(b"1"),
        ..AppliedPosition::default()
    };
    let key = Bytes::from_static(b"key");
    let value = Some(key.clone());
    store.commit(&[Change { key, value }], &applied).unwrap();
    store.flush().unwrap();
    store
}

/// Transfers `checkpoint` to `store` as another node would, without finishing it.
fn transfer(store: &dyn PartitionStore, checkpoint: &dyn Checkpoint) -> Box<dyn IncomingCheckpoint> {
    let mut incoming = store.receive().unwrap();
    for file in checkpoint.files() {
        let data = checkpoint.read(&file.name, 0, usize::MAX).unwrap();
        incoming.write(&file.name, 0, &data).unwrap();
    }
    incoming
}

/// Leaked outgoing or incoming checkpoints would fill the disk.
#[test]
fn checkpoints_are_deleted_on_drop() {
    let mut rocks = RocksFixture::new();
    let stores = rocks.stores().unwrap();
    let store = filled_store(&*stores);
    let before = count(&rocks.dir());
    let checkpoint = store.checkpoint().unwrap();
    let incoming = transfer(&*store, &*checkpoint);
    assert!(count(&rocks.dir()) >= before + 2 * checkpoint.files().len());
    drop((checkpoint, incoming));
    assert_eq!(count(&rocks.dir()), before);
}

#[test]
fn removal_keeps_generations_that_have_readers() {
    let root = tempfile::tempdir().unwrap();
    let partition = types::PartitionId(1);
    let replica = ReplicaId(1);
    let stores = Partitions::open(root.path(), Options::default()).unwrap();
    let store = filled_store(&*stores);
    let point = store.point();
    let mut incoming = transfer(&*store, &*store.checkpoint().unwrap());
    incoming.finish().unwrap();
    store.install(incoming).unwrap();
    drop(store);
    let generations = || dirs(&root.path().join("1"));
    for _ in 0..2 {
        stores.remove(partition, replica).unwrap();
        assert_eq!(generations(), 1, "the generation with a reader remains");
        assert_eq!(point.get(b"key").unwrap().unwrap(), "key");
        assert!(stores.open(partition, replica).is_err(), "being removed");
    }
    drop(point);
    stores.remove(partition, replica).unwrap();
    assert_eq!(count(root.path()), 1, "only the lock file remains");
    drop(stores.open(partition, replica).unwrap());
}

#[test]
fn failed_install_keeps_the_marked_generation() {
    for (step, left) in [(FailPoint::BeforeMarker, 1), (FailPoint::AfterMarker, 2)] {
        let root = tempfile::tempdir().unwrap();
        let probe = move |now: FailPoint| {
            if now == step {
                Err(io::Error::other("injected disk failure"))
            } else {
                Ok(())
            }
        };
        let options = Options {
            fail_point: Some(Arc::new(probe)),
            ..Options::default()
        };
        let stores = Partitions::open(root.path(), options).unwrap();
        let store = filled_store(&*stores);
        let mut incoming = transfer(&*store, &*store.checkpoint().unwrap());
        incoming.finish().unwrap();
        let generations = || dirs(&root.path().join("1"));
        assert_eq!(generations(), 2, "the state and the checkpoint");
        assert!(store.install(incoming).is_err());
        assert_eq!(generations(), left, "{step:?}");
    }
}

#[test]
fn file_limit_grows_with_replicas() {
    let log = crate::max_open_files(0);
    assert!(log >= 2 * super::LOG_FILES as u64);
    assert_eq!(crate::max_open_files(10) - log, 20 * super::STATE_FILES as u64);
}

/// Only the first replica of each partition is kept, in a sibling of the partitions directory.
#[test]
fn one_copy_per_partition_is_quarantined() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("partitions");
    let stores = Partitions::open(&path, Options::default()).unwrap();
    let first = filled_store(&*stores);
    let quarantined = first.quarantine().unwrap().expect("the first copy is kept");
    assert_eq!(quarantined, root.path().join("quarantine/1-1"));
    assert_eq!(first.quarantine().unwrap(), None);
    let partition = types::PartitionId(11);
    let other = stores.open(partition, ReplicaId(3)).unwrap();
    other.commit(&[], &AppliedPosition::default()).unwrap();
    assert!(
        other.quarantine().unwrap().is_some(),
        "each partition gets a copy"
    );
    drop((first, other));
    stores.remove(types::PartitionId(1), ReplicaId(1)).unwrap();
    drop(stores);
    drop(Partitions::open(&path, Options::default()).unwrap());
    assert!(
        !files(&quarantined, ".sst").is_empty(),
        "the quarantined copy remains"
    );
}

#[test]
fn callback_may_drop_the_last_log_handle() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), Options::default(), no_fatal()).unwrap();
    let (sender, closed) = channel();
    let (last, handle) = channel::<Arc<dyn LogStore>>();
    let done = Box::new(move |result: io::Result<()>| {
        drop(handle.recv().unwrap());
        sender.send(result).unwrap();
    });
    log.append(ReplicaId(1), vec![record(1)], done);
    last.send(log).unwrap();
    let outcome = closed.recv_timeout(std::time::Duration::from_secs(60));
    outcome.expect("the writer must not join itself").unwrap();
    // Wait until the writer has closed the database: a process that exits during the close aborts.
    wait_for("the log can be opened again", || {
        Log::open(dir.path(), Options::default(), no_fatal()).is_ok()
    });
}
