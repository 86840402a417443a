//! Tests that corruption is detected, reported with its location, and isolated from intact data.

use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;

use bytes::Bytes;
use machine::Change;
use types::{PartitionId, ReplicaId};

use super::super::{Log, Options, Partitions, codec};
use super::{Fixture, RocksFixture, files, no_fatal};
use crate::{AppliedPosition, LogRecord, LogStore, PartitionStore, PartitionStores, seal};

const R: ReplicaId = ReplicaId(1);

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x40;
    fs::write(path, bytes).unwrap();
}

fn record(index: u64) -> LogRecord {
    LogRecord {
        index,
        data: Bytes::from(vec![index as u8; 2000]),
    }
}

fn append(log: &dyn LogStore, index: u64) {
    let (sender, receiver) = channel();
    log.append(
        R,
        vec![record(index)],
        Box::new(move |result| sender.send(result).unwrap()),
    );
    receiver.recv().unwrap().unwrap();
}

/// Creates the log of a killed process, with all entries in the write-ahead log. Returns its directory.
fn killed_log(rocks: &mut RocksFixture) -> PathBuf {
    let log = rocks.log().unwrap();
    (1..=100).for_each(|index| append(&*log, index));
    rocks.crash();
    rocks.dir().join("log")
}

fn largest(paths: Vec<PathBuf>) -> PathBuf {
    paths
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap()
}

#[test]
fn corruption_inside_the_write_ahead_log_is_rejected() {
    for tenth in [1, 5, 9] {
        let mut rocks = RocksFixture::new();
        let dir = killed_log(&mut rocks);
        let wal = largest(files(&dir, ".log"));
        flip(
            &wal,
            usize::try_from(fs::metadata(&wal).unwrap().len()).unwrap() * tenth / 10,
        );
        let error = Log::open(&dir, Options::default(), no_fatal())
            .err()
            .expect("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert!(error.to_string().contains(&dir.display().to_string()), "{error}");
    }
}

#[test]
fn truncated_write_ahead_log_loses_only_the_last_write() {
    let mut rocks = RocksFixture::new();
    let dir = killed_log(&mut rocks);
    let wal = largest(files(&dir, ".log"));
    let size = fs::metadata(&wal).unwrap().len();
    fs::File::options()
        .write(true)
        .open(&wal)
        .unwrap()
        .set_len(size - 100)
        .unwrap();
    let log = Log::open(&dir, Options::default(), no_fatal()).unwrap();
    assert_eq!(
        log.read(R, 0..999, usize::MAX).unwrap(),
        (1..100).map(record).collect::<Vec<_>>()
    );
    append(&*log, 100);
}

/// Size of the last write in [`torn_log`]. It spans three blocks of the write-ahead log.
const LAST_BYTES: usize = 64 << 10;

/// Like [`killed_log`], then appends a large entry of `filling` bytes and `following` more entries. Returns
/// the write-ahead log and the offset of the large entry's record.
fn torn_log(rocks: &mut RocksFixture, flushed: bool, filling: u8, following: u64) -> (PathBuf, usize) {
    let mut log = rocks.log().unwrap();
    (1..=100).for_each(|index| append(&*log, index));
    if flushed {
        drop(log);
        log = rocks.log().unwrap();
    }
    let wal = largest(files(&rocks.dir().join("log"), ".log"));
    let begin = usize::try_from(fs::metadata(&wal).unwrap().len()).unwrap();
    super::append_filled(&*log, 101, LAST_BYTES, filling);
    (0..following).for_each(|index| append(&*log, 102 + index));
    rocks.crash();
    (rocks.dir().join("log").join(wal.file_name().unwrap()), begin)
}

fn change(path: &Path, change: impl Fn(&mut [u8])) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn missing_page_loses_only_the_last_write() {
    for flushed in [false, true] {
        for page in (0..=LAST_BYTES / 4096).step_by(if flushed { 8 } else { 1 }) {
            let mut rocks = RocksFixture::new();
            let (wal, begin) = torn_log(&mut rocks, flushed, 7, 0);
            let from = (begin / 4096 + page) * 4096;
            change(&wal, |bytes| {
                let to = bytes.len().min(from + 4096);
                bytes[from.max(begin)..to].fill(0);
            });
            // An empty file, as left by a recovery that a second power failure interrupted.
            fs::write(wal.with_file_name("999999.log"), []).unwrap();
            let intact: Vec<LogRecord> = (1..=100).map(record).collect();
            let log = rocks
                .log()
                .unwrap_or_else(|error| panic!("page {page} from {begin}: {error}"));
            assert_eq!(log.read(R, 0..999, usize::MAX).unwrap(), intact, "page {page}");
            append(&*log, 101);
            rocks.crash();
            let log = rocks.log().unwrap();
            assert_eq!(log.read(R, 101..999, usize::MAX).unwrap(), [record(101)]);
        }
    }
}

#[test]
fn corruption_other_than_a_torn_write_is_rejected() {
    let zero = |bytes: &mut [u8], at: usize| bytes[at / 4096 * 4096..][..4096].fill(0);
    let block = |at: usize| at / 32_768 * 32_768;
    type Corruption<'a> = (&'a str, (u8, u64), &'a dyn Fn(&mut [u8], usize));
    let corruptions: [Corruption<'_>; 8] = [
        ("a byte of the last write", (7, 0), &|bytes, begin| {
            bytes[begin + 40_000] ^= 0x40
        }),
        ("a byte next to genuine zeros", (0, 0), &|bytes, begin| {
            bytes[begin + 40] ^= 1
        }),
        ("its checksum, next to zeros", (0, 0), &|bytes, begin| {
            bytes[begin + 1] ^= 1
        }),
        ("its kind, next to zeros", (0, 0), &|bytes, begin| {
            bytes[begin + 6] ^= 2
        }),
        ("a page and a byte elsewhere", (7, 0), &|bytes, begin| {
            zero(bytes, begin + 60_000);
            bytes[begin + 100] ^= 1;
        }),
        ("a page before it", (7, 0), &|bytes, begin| {
            zero(bytes, begin - 50_000)
        }),
        (
            "a page of it, followed by intact writes",
            (7, 5),
            &|bytes, begin| {
                zero(bytes, begin + 40_000);
            },
        ),
        (
            "its last header, followed by intact writes",
            (7, 2),
            &|bytes, begin| {
                zero(bytes, block(begin + LAST_BYTES));
            },
        ),
    ];
    for (name, (filling, following), damage) in corruptions {
        let mut rocks = RocksFixture::new();
        let (wal, begin) = torn_log(&mut rocks, false, filling, following);
        change(&wal, |bytes| damage(bytes, begin));
        let before = fs::read(&wal).unwrap();
        let error = rocks
            .log()
            .err()
            .unwrap_or_else(|| panic!("{name}: must be rejected"));
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{name}: {error}");
        assert!(
            fs::read(&wal).unwrap() == before,
            "{name}: the file must be unchanged"
        );
    }
}

#[test]
fn corrupt_entry_error_names_the_table() {
    let mut rocks = RocksFixture::new();
    let dir = killed_log(&mut rocks);
    // Opening flushes the write-ahead log, so after closing the entries are in a table.
    drop(Log::open(&dir, Options::default(), no_fatal()).unwrap());
    let table = largest(files(&dir, ".sst"));
    flip(
        &table,
        usize::try_from(fs::metadata(&table).unwrap().len()).unwrap() / 2,
    );
    let log = Log::open(&dir, Options::default(), no_fatal()).unwrap();
    let error = log.read(R, 1..101, usize::MAX).expect_err("one entry is corrupt");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    let text = error.to_string();
    let name = table.file_name().unwrap().to_string_lossy().into_owned();
    assert!(
        text.contains("of replica 1") && text.contains("entry ") && text.contains(&name),
        "{text}"
    );
    assert_eq!(
        log.read(R, 1..10, usize::MAX).unwrap().len(),
        9,
        "the other entries are intact"
    );
}

/// Creates a log with two replicas and corrupts the given record of the first, so that it fails its checksum.
fn log_with_corrupt_record(rocks: &mut RocksFixture, kind: u8, index: u64) -> PathBuf {
    let other = ReplicaId(2);
    let log = rocks.log().unwrap();
    for replica in [R, other] {
        let (sender, receiver) = channel();
        let callback = |sender: &std::sync::mpsc::Sender<io::Result<()>>| -> crate::WriteCallback {
            let sender = sender.clone();
            Box::new(move |result| sender.send(result).unwrap())
        };
        log.append(replica, (1..=20).map(record).collect(), callback(&sender));
        log.save_vote(replica, Bytes::from_static(b"vote"), callback(&sender));
        log.purge(replica, 5, Bytes::from_static(b"id"), callback(&sender));
        log.save_committed(replica, Bytes::from_static(b"committed"));
        log.append(replica, vec![record(21)], callback(&sender));
        (0..4).for_each(|_| receiver.recv().unwrap().unwrap());
    }
    drop(log);
    let dir = rocks.dir().join("log");
    let db = rocksdb::DB::open(&rocksdb::Options::default(), &dir).unwrap();
    let key = codec::key(R, kind, index);
    let mut value = db.get(key).unwrap().expect("the record exists");
    *value.last_mut().unwrap() ^= 1;
    db.put(key, value).unwrap();
    dir
}

#[test]
fn corrupt_record_affects_only_its_replica() {
    let records = [
        (codec::MARK, codec::VOTE, "the vote"),
        (codec::MARK, codec::COMMITTED, "the committed id"),
        (codec::MARK, codec::PURGED, "the purge mark"),
        (codec::ENTRY, 6, "entry 6"),
        (codec::ENTRY, 21, "entry 21"),
    ];
    for (kind, index, name) in records {
        let mut rocks = RocksFixture::new();
        let dir = log_with_corrupt_record(&mut rocks, kind, index);
        let open = || Log::open(&dir, Options::default(), no_fatal()).unwrap();
        let log = open();
        assert_eq!(log.replicas().unwrap(), vec![R, ReplicaId(2)], "{name}");
        let errors = [
            log.state(R).expect_err("corrupt"),
            log.read(R, 0..99, usize::MAX).expect_err("corrupt"),
        ];
        for error in errors {
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{name}: {error}");
            let text = error.to_string();
            assert!(text.contains(name) && text.contains("of replica 1"), "{text}");
        }
        let (sender, receiver) = channel();
        let vote = Bytes::from_static(b"another vote");
        let vote_sender = sender.clone();
        log.save_vote(R, vote, Box::new(move |result| vote_sender.send(result).unwrap()));
        let refused = receiver
            .recv()
            .unwrap()
            .expect_err("a corrupt replica cannot vote");
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{name}: {refused}");
        assert_eq!(log.read(ReplicaId(2), 0..99, usize::MAX).unwrap().len(), 16);
        log.remove(R, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap().unwrap();
        assert_eq!(log.state(R).unwrap(), crate::LogState::default());
        drop(log);
        assert_eq!(
            open().replicas().unwrap(),
            vec![ReplicaId(2)],
            "{name}: the removal is durable"
        );
    }
}

#[test]
fn missing_first_entry_is_corruption() {
    let mut rocks = RocksFixture::new();
    let log = rocks.log().unwrap();
    (1..=9).for_each(|index| append(&*log, index));
    let (sender, receiver) = channel();
    let done = Box::new(move |result| sender.send(result).unwrap());
    log.purge(R, 5, Bytes::from_static(b"id"), done);
    receiver.recv().unwrap().unwrap();
    drop(log);
    let dir = rocks.dir().join("log");
    let db = rocksdb::DB::open(&rocksdb::Options::default(), &dir).unwrap();
    db.delete(codec::key(R, codec::ENTRY, 6)).unwrap();
    drop(db);
    let error = rocks.log().unwrap().state(R).expect_err("corrupt");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert!(
        error.to_string().contains("entry 6 of replica 1 is missing"),
        "{error}"
    );
}

#[test]
fn foreign_database_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    let db = rocksdb::DB::open(&options, dir.path()).unwrap();
    db.put(b"key", b"value").unwrap();
    drop(db);
    let error = Log::open(dir.path(), Options::default(), no_fatal())
        .err()
        .expect("refused");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert!(error.to_string().contains("no owner"), "{error}");
}

/// Creates two closed partitions with one table each.
fn two_partitions(rocks: &mut RocksFixture) -> PathBuf {
    let stores = rocks.stores().unwrap();
    for partition in [1, 2] {
        let store = stores.open(PartitionId(partition), R).unwrap();
        let changes: Vec<Change> = (0..2000)
            .map(|n: u32| Change {
                key: Bytes::from(format!("key-{n:05}")),
                value: Some(Bytes::from(format!("{:x}", n.wrapping_mul(0x9e37_79b9)))),
            })
            .collect();
        let applied = AppliedPosition {
            log_id: Bytes::from_static(b"1"),
            membership: Bytes::new(),
        };
        store.commit(&changes, &applied).unwrap();
        store.flush().unwrap();
    }
    rocks.dir().join("partitions")
}

fn count(store: &dyn PartitionStore) -> Result<usize, String> {
    let mut found = 0;
    let scan = store.latest().scan(b"key", b"kez", false, &mut |_, _| {
        found += 1;
        ControlFlow::Continue(())
    });
    scan.map(|()| found).map_err(|error| error.to_string())
}

fn check_other(stores: &dyn PartitionStores) {
    assert_eq!(count(&*stores.open(PartitionId(2), R).unwrap()), Ok(2000));
}

#[test]
fn corrupt_block_is_not_served_and_other_partitions_work() {
    let mut rocks = RocksFixture::new();
    let root = two_partitions(&mut rocks);
    let dir = root.join("1/1-1");
    let table = largest(files(&dir, ".sst"));
    flip(
        &table,
        usize::try_from(fs::metadata(&table).unwrap().len()).unwrap() / 3,
    );
    let stores = rocks.stores().unwrap();
    let store = stores.open(PartitionId(1), R).unwrap();
    let error = count(&*store).expect_err("corrupt");
    assert!(error.contains(&dir.display().to_string()), "{error}");
    check_other(&*stores);
    drop(store);
    stores.remove(PartitionId(1), R).unwrap();
    assert_eq!(count(&*stores.open(PartitionId(1), R).unwrap()), Ok(0));
}

#[test]
fn corrupt_table_is_detected_before_it_is_sent() {
    let mut rocks = RocksFixture::new();
    let root = two_partitions(&mut rocks);
    let dir = root.join("1/1-1");
    let stores = rocks.stores().unwrap();
    let store = stores.open(PartitionId(1), R).unwrap();
    // Warm the block cache and the table hash cache.
    assert_eq!(count(&*store), Ok(2000));
    assert!(!store.checkpoint().unwrap().list().unwrap().is_empty());
    let checkpoint = store.checkpoint().unwrap();
    let table = largest(files(&dir, ".sst"));
    flip(
        &table,
        usize::try_from(fs::metadata(&table).unwrap().len()).unwrap() / 3,
    );
    for _ in 0..2 {
        let error = checkpoint.list().expect_err("corrupt");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        let name = table.file_name().unwrap().to_string_lossy().into_owned();
        assert!(error.to_string().contains(&name), "{error}");
    }
    checkpoint
        .read("CURRENT", 0, 9)
        .expect_err("no file of a corrupt checkpoint is sent");
}

#[test]
fn corruption_at_open_names_the_directory_and_spares_other_partitions() {
    let missing = |path: &Path| fs::remove_file(path).unwrap();
    let truncate = |path: &Path| fs::write(path, &fs::read(path).unwrap()[..10]).unwrap();
    let flipped = |path: &Path| {
        let size = usize::try_from(fs::metadata(path).unwrap().len()).unwrap();
        flip(path, size - 5);
    };
    type Corruption<'a> = (&'a str, &'a dyn Fn(&Path));
    let corruptions: [Corruption<'_>; 7] = [
        (".sst", &missing),
        (".sst", &truncate),
        (".sst", &flipped),
        ("CURRENT", &missing),
        ("CURRENT", &truncate),
        ("MANIFEST", &missing),
        ("MANIFEST", &flipped),
    ];
    for (number, (kind, damage)) in corruptions.into_iter().enumerate() {
        let mut rocks = RocksFixture::new();
        let root = two_partitions(&mut rocks);
        let dir = root.join("1/1-1");
        let found = files(&dir, "")
            .into_iter()
            .find(|path| path.to_string_lossy().contains(kind))
            .unwrap();
        damage(&found);
        let stores = Partitions::open(&root, Options::default()).unwrap();
        let error = stores
            .open(PartitionId(1), R)
            .err()
            .unwrap_or_else(|| panic!("case {number}: {kind} must be rejected"));
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "case {number}: {error}");
        assert!(
            error.to_string().contains(&dir.display().to_string()),
            "case {number}: {error}"
        );
        check_other(&*stores);
        stores.remove(PartitionId(1), R).unwrap();
        assert_eq!(count(&*stores.open(PartitionId(1), R).unwrap()), Ok(0));
    }
}

#[test]
fn corrupt_or_missing_marker_is_rejected() {
    for lost in [false, true] {
        let mut rocks = RocksFixture::new();
        let root = two_partitions(&mut rocks);
        let marker = root.join("1/1.current");
        if lost {
            fs::remove_file(&marker).unwrap();
        } else {
            flip(&marker, 10);
        }
        let stores = Partitions::open(&root, Options::default()).unwrap();
        let error = stores.open(PartitionId(1), R).err().expect("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
        assert!(error.to_string().contains("1.current"), "{error}");
        check_other(&*stores);
        assert!(stores.list().unwrap().contains(&(PartitionId(1), R)));
    }
}

/// Increments the format version, which is the first payload byte of a sealed file.
fn raise_format(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let mut content = seal::unseal(&bytes).unwrap().to_vec();
    content[0] += 1;
    fs::write(path, seal::sealed(&content)).unwrap();
}

#[test]
fn marker_with_unknown_format_is_rejected_without_cleanup() {
    let mut rocks = RocksFixture::new();
    let root = two_partitions(&mut rocks);
    let marker = root.join("1/1.current");
    raise_format(&marker);
    // Only a build that knows the format may remove crash leftovers.
    let left = root.join("1/1-2.incoming");
    fs::create_dir(&left).unwrap();
    let error = Partitions::open(&root, Options::default())
        .err()
        .expect("refused");
    assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");
    let text = format!("{} has format 2, this build reads 1", marker.display());
    assert_eq!(error.to_string(), text);
    assert!(left.exists() && root.join("1/1-1").exists());
}

#[test]
fn log_with_unknown_format_is_rejected() {
    for (key, what) in [
        (codec::OWNER_KEY, "its owner record"),
        (codec::key(R, codec::MARK, codec::VOTE), "the vote of replica 1"),
        (codec::key(R, codec::ENTRY, 100), "entry 100 of replica 1"),
    ] {
        let mut rocks = RocksFixture::new();
        let dir = killed_log(&mut rocks);
        drop(Log::open(&dir, Options::default(), no_fatal()).unwrap());
        let db = rocksdb::DB::open_default(&dir).unwrap();
        let mut value = db
            .get(key)
            .unwrap()
            .unwrap_or_else(|| codec::encode_mark(&key, b"vote"));
        value[0] += 1;
        db.put(key, value).unwrap();
        drop(db);
        let error = Log::open(&dir, Options::default(), no_fatal())
            .err()
            .expect("refused");
        let text = format!("{what} has format 2, this build reads 1");
        assert!(error.to_string().contains(&text), "{error}");
        assert!(error.to_string().contains(&dir.display().to_string()), "{error}");
    }
}

#[test]
fn checkpoint_with_unknown_format_is_rejected() {
    let mut rocks = RocksFixture::new();
    two_partitions(&mut rocks);
    let stores = rocks.stores().unwrap();
    let store = stores.open(PartitionId(1), R).unwrap();
    let checkpoint = store.checkpoint().unwrap();
    let mut incoming = store.receive().unwrap();
    for file in checkpoint.files() {
        let mut data = checkpoint.read(&file.name, 0, usize::MAX).unwrap().to_vec();
        if file.name == "CONTENTS" {
            let text = String::from_utf8(seal::unseal(&data).unwrap().to_vec()).unwrap();
            data = seal::sealed(text.replacen("checkpoint 1", "checkpoint 3", 1).as_bytes());
        }
        incoming.write(&file.name, 0, &data).unwrap();
    }
    let error = incoming.finish().expect_err("refused");
    assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");
    assert_eq!(error.to_string(), "checkpoint has format 3, this build reads 2");
}
