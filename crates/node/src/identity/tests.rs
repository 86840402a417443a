//! Tests of the identity files: round trips, corruption, format versions, locking and restores.

use types::{ClusterId, Incarnation, NodeId, ReplicaId};

use super::file::Record;
use super::{DataDir, FirstStart, Identity, IdentityError};

const IDENTITY: Identity = Identity {
    cluster: ClusterId(0xabc),
    node: NodeId(2),
    incarnation: Incarnation(0x77),
};

fn first_start() -> FirstStart {
    FirstStart::Join {
        replica: ReplicaId(9),
        peers: vec![(NodeId(1), "127.0.0.1:2380".into())],
    }
}

fn created() -> (tempfile::TempDir, DataDir) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let data = DataDir::lock(dir.path()).expect("locked");
    assert!(data.identity().expect("readable").is_none());
    data.create(&IDENTITY, &first_start()).expect("written");
    (dir, data)
}

#[test]
fn identity_round_trips_and_cannot_be_overwritten() {
    let (dir, data) = created();
    assert_eq!(data.identity().expect("readable"), Some(IDENTITY));
    assert_eq!(data.first_start().expect("readable"), Some(first_start()));
    assert!(matches!(
        data.create(&IDENTITY, &first_start()),
        Err(IdentityError::Exists { .. })
    ));
    data.finish_first_start().expect("removed");
    assert_eq!(data.first_start().expect("readable"), None);
    drop(data);
    let data = DataDir::lock(dir.path()).expect("lock was released");
    assert_eq!(
        (
            data.increment_boots().expect("counted"),
            data.increment_boots().expect("counted")
        ),
        (1, 2)
    );
}

#[test]
fn second_process_is_refused() {
    let (dir, _data) = created();
    let error = DataDir::lock(dir.path()).expect_err("locked").to_string();
    assert!(error.contains("in use by another process"), "{error}");
}

#[test]
fn every_flipped_byte_is_found() {
    let (dir, data) = created();
    let path = dir.path().join("identity");
    let good = std::fs::read(&path).expect("readable");
    for at in 0..good.len() - 1 {
        let mut bad = good.clone();
        bad[at] ^= 1;
        std::fs::write(&path, bad).expect("written");
        assert!(data.identity().is_err(), "byte {at}");
    }
    for len in 0..good.len() - 1 {
        std::fs::write(&path, &good[..len]).expect("written");
        assert!(data.identity().is_err(), "truncated to {len} bytes");
    }
}

#[test]
fn a_start_repairs_any_one_damaged_file() {
    const WALL_MS: u64 = 1_800_000_000_000;
    let (dir, data) = created();
    std::fs::create_dir(dir.path().join("log")).expect("created");
    let mut boots = data.begin_boot(&IDENTITY, WALL_MS).expect("started");
    assert_eq!(boots, 1);
    for name in [
        "identity",
        "identity-copy",
        "boots",
        "stopped",
        "peers",
        "gone",
        "log-made",
    ] {
        data.record_clean_stop(7).expect("written");
        data.store_peers(&[(NodeId(3), "h:1".into())]).expect("written");
        data.add_tombstone(ReplicaId(4)).expect("written");
        data.mark_log_created().expect("written");
        let path = dir.path().join(name);
        let good = std::fs::read(&path).expect("readable");
        let flipped = (0..good.len()).map(|at| {
            let mut bad = good.clone();
            bad[at] ^= 2;
            Some(bad)
        });
        for damaged in flipped.chain([Some(Vec::new()), None]) {
            std::fs::write(&path, &good).expect("written");
            match &damaged {
                Some(bytes) => std::fs::write(&path, bytes).expect("written"),
                None => std::fs::remove_file(&path).expect("removed"),
            }
            assert_eq!(data.identity().expect("readable"), Some(IDENTITY));
            // At least a second passes between two starts.
            let next = data.begin_boot(&IDENTITY, WALL_MS.max(boots * 1000));
            assert!(*next.as_ref().expect("started") > boots, "{name}: {damaged:?}");
            boots = next.expect("started");
            data.read(name).expect("intact or absent");
        }
    }
}

#[test]
fn unsupported_format_and_missing_identity_are_reported() {
    let (dir, data) = created();
    let path = dir.path().join("identity");
    let body = "holdfast identity 7\n";
    let checksum = xxhash_rust::xxh3::xxh3_64(body.as_bytes());
    std::fs::write(&path, format!("{body}checksum {checksum:016x}\n")).expect("written");
    assert!(matches!(
        data.identity(),
        Err(IdentityError::Version { found: 7, .. })
    ));
    std::fs::remove_file(&path).expect("removed");
    std::fs::create_dir(dir.path().join("log")).expect("created");
    assert!(matches!(data.identity(), Err(IdentityError::MissingIdentity(_))));
}

#[test]
fn join_retries_use_the_same_incarnation() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let data = DataDir::lock(dir.path()).expect("locked");
    assert_eq!(
        data.join_incarnation(Incarnation(5)).expect("written"),
        Incarnation(5)
    );
    assert_eq!(
        data.join_incarnation(Incarnation(6)).expect("read"),
        Incarnation(5)
    );
}

#[test]
fn missing_log_is_detected() {
    let (dir, data) = created();
    data.check_log().expect("no log was created yet");
    std::fs::create_dir(dir.path().join("log")).expect("created");
    std::fs::write(dir.path().join("log/CURRENT"), "x").expect("written");
    data.mark_log_created().expect("recorded");
    data.check_log().expect("the log exists");
    std::fs::remove_dir_all(dir.path().join("log")).expect("removed");
    assert!(matches!(data.check_log(), Err(IdentityError::LogMissing(_))));
    data.finish_first_start().expect("removed");
    std::fs::remove_file(dir.path().join("log-made")).expect("removed");
    assert!(matches!(data.check_log(), Err(IdentityError::LogMissing(_))));
}

#[test]
fn removed_replicas_and_peers_are_persisted() {
    let (_dir, data) = created();
    data.add_tombstone(ReplicaId(4)).expect("written");
    data.add_tombstone(ReplicaId(4)).expect("written");
    data.add_tombstone(ReplicaId(9)).expect("written");
    assert_eq!(
        data.tombstones().expect("readable"),
        vec![ReplicaId(4), ReplicaId(9)]
    );
    data.store_peers(&[(NodeId(3), "h:1".into())]).expect("written");
    assert_eq!(
        data.stored_peers().expect("readable"),
        vec![(NodeId(3), "h:1".into())]
    );
}

#[test]
fn invalid_content_with_valid_checksum_is_corruption() {
    let (dir, data) = created();
    let write = |file: &str, kind: &str, line: &str| {
        let mut record = Record::new(kind);
        let (key, value) = line.split_once(' ').expect("a key and a value");
        record.set(key, value);
        record.write(&*data.disk, file).expect("written");
    };
    write("boots", "boots", &format!("boots {}", u64::MAX));
    assert!(matches!(
        data.increment_boots(),
        Err(IdentityError::Corrupt { .. })
    ));
    write("first", "first", &format!("found {}", 1_u64 << 40));
    assert!(matches!(data.first_start(), Err(IdentityError::Corrupt { .. })));
    write("gone", "gone", "replica nine");
    assert!(matches!(data.tombstones(), Err(IdentityError::Corrupt { .. })));
    // A valid file under the wrong name, as after a mistaken copy.
    std::fs::copy(dir.path().join("identity"), dir.path().join("joining")).expect("copied");
    assert!(matches!(
        data.join_incarnation(Incarnation(1)),
        Err(IdentityError::Corrupt { .. })
    ));
}

#[test]
fn directory_is_unusable_until_restore_finishes() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path();
    let log = dir.path().join("log");
    let data = DataDir::lock(path).expect("locked");
    data.begin_restore().expect("empty");
    std::fs::create_dir(&log).expect("created");
    let temporary = ["identity.new", ".holdfast-a1B2c3.tmp"].map(|name| path.join(name));
    for file in &temporary {
        std::fs::write(file, "truncated").expect("written");
    }
    for _ in 0..2 {
        assert!(matches!(
            data.identity(),
            Err(IdentityError::IncompleteRestore(_))
        ));
        let created = data.create(&IDENTITY, &first_start());
        assert!(matches!(created, Err(IdentityError::IncompleteRestore(_))));
        data.begin_restore().expect("the restore starts from scratch");
        assert!(!log.exists() && !temporary.iter().any(|file| file.exists()));
        std::fs::create_dir(&log).expect("created");
    }
    data.finish_restore(&IDENTITY).expect("written");
    assert_eq!(data.identity().expect("readable"), Some(IDENTITY));
    assert_eq!(
        data.first_start().expect("readable"),
        None,
        "an ordinary start follows"
    );
    let error = data
        .begin_restore()
        .expect_err("the directory belongs to a node")
        .to_string();
    assert!(error.ends_with("it contains identity"), "{error}");
}

#[test]
fn failed_restore_cleans_up_and_keeps_foreign_files() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let names = || std::fs::read_dir(dir.path()).expect("readable").count();
    let data = DataDir::lock(dir.path()).expect("locked");
    data.begin_restore().expect("empty");
    std::fs::create_dir(dir.path().join("partitions")).expect("created");
    data.abandon_restore().expect("removed");
    assert_eq!(names(), 0);
    std::fs::write(dir.path().join("letters"), "x").expect("written");
    let error = data.begin_restore().expect_err("the directory is not empty");
    assert!(matches!(error, IdentityError::NotEmpty { .. }), "{error}");
    assert_eq!(names(), 1);
}
