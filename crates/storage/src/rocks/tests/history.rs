//! Tests of the history's own column family, and of the move into it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use machine::View;
use machine::record::Space;
use machine::record::key::{self, Kind};
use machine::replay::{LARGE_VALUES_FORMAT, SEPARATE_HISTORY_FORMAT};
use types::PartitionId;

use super::*;

const PARTITION: PartitionId = PartitionId(1);
const REPLICA: ReplicaId = ReplicaId(1);
/// Enough for three calls of `maintain`.
const REVISIONS: i64 = 1200;

type Records = BTreeMap<Bytes, Bytes>;

fn space(number: u32) -> Space {
    Space::from_wire(7, number).unwrap()
}

/// One revision in each of two key spaces, which also compacts an earlier one.
fn changes(revision: i64) -> Vec<Change> {
    let user_key = format!("key {}", revision % 7);
    let put = |key, bytes: usize| Change {
        key,
        value: Some(format!("{revision:0bytes$}").into()),
    };
    let in_space = |space| {
        let compacted = Change {
            key: key::log(space, revision / 3 - 1, 0),
            value: None,
        };
        [
            put(key::head(space, user_key.as_bytes()), 10),
            put(key::version(space, user_key.as_bytes(), revision), 2),
            put(key::log(space, revision, 0), 6000),
            put(key::number(space, Kind::Lease, 1), 10),
            compacted,
        ]
    };
    [space(1), space(3)].into_iter().flat_map(in_space).collect()
}

fn expected(revision: i64) -> Records {
    let mut records = Records::new();
    for Change { key, value } in (3..=revision).flat_map(changes) {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    records
}

fn applied(store: &dyn PartitionStore) -> i64 {
    let applied = store.applied().unwrap();
    applied.map_or(2, |applied| {
        str::from_utf8(&applied.log_id).unwrap().parse().unwrap()
    })
}

fn write(store: &dyn PartitionStore, count: i64) {
    for revision in (applied(store) + 1..).take(count as usize) {
        let position = AppliedPosition {
            log_id: revision.to_string().into(),
            ..AppliedPosition::default()
        };
        store.commit(&changes(revision), &position).unwrap();
    }
}

/// Checks lookups, and scans in both directions between the boundaries of families and key spaces.
fn check(view: &dyn View, revision: i64) {
    let expected = expected(revision);
    for Change { key, .. } in (3..=revision + 1).step_by(37).flat_map(changes) {
        assert_eq!(view.get(&key).unwrap().as_ref(), expected.get(&key), "{key:?}");
    }
    let bounds = [
        Bytes::new(),
        key::single(space(1), Kind::Head),
        key::single(space(1), Kind::Version),
        key::log(space(1), revision / 2, 0),
        key::single(space(1), Kind::Lease),
        key::space(space(2)).0,
        key::single(space(3), Kind::Log),
        Bytes::from_static(&[0xff; 8]),
    ];
    for (at, from) in bounds.iter().enumerate() {
        for (to, reverse) in bounds[at..].iter().flat_map(|to| [(to, false), (to, true)]) {
            let mut left = expected.range(from.clone()..to.clone());
            let mut next = || if reverse { left.next_back() } else { left.next() };
            let scanned = view.scan(from, to, reverse, &mut |key, value| {
                assert!(
                    next().is_some_and(|record| record.0 == key && record.1 == value),
                    "{key:?}"
                );
                ControlFlow::Continue(())
            });
            assert_eq!((scanned, next()), (Ok(()), None), "{from:?} to {to:?}");
        }
    }
}

/// The format of a checkpoint, which says whether it has the second family.
fn format(checkpoint: &dyn Checkpoint) -> char {
    let contents = checkpoint.read("CONTENTS", 0, usize::MAX).unwrap();
    let contents = String::from_utf8_lossy(&contents);
    contents
        .split_once("holdfast-checkpoint ")
        .unwrap()
        .1
        .chars()
        .next()
        .unwrap()
}

#[test]
fn history_is_separated_only_if_that_is_allowed_and_worthwhile() {
    for (batch_format, revisions, expected) in [
        (LARGE_VALUES_FORMAT, 200, '1'),
        (SEPARATE_HISTORY_FORMAT, 20, '1'),
        (SEPARATE_HISTORY_FORMAT, 200, '2'),
    ] {
        let store = RocksFixture::new();
        let stores = Partitions::open(&store.dir(), Options::default()).unwrap();
        let store = stores.open(PARTITION, REPLICA).unwrap();
        store.allow_format(batch_format);
        write(&*store, revisions);
        store.maintain();
        assert_eq!(format(&*store.checkpoint().unwrap()), expected);
    }
}

#[test]
fn every_view_is_complete_during_the_move() {
    let mut fixture = RocksFixture::new();
    let stores = fixture.stores().unwrap();
    let store = stores.open(PARTITION, REPLICA).unwrap();
    let target = stores.open(PARTITION, ReplicaId(2)).unwrap();
    store.allow_format(SEPARATE_HISTORY_FORMAT);
    write(&*store, REVISIONS);
    let mut views = Vec::new();
    for step in 0..5 {
        views.push((store.point(), applied(&*store)));
        store.maintain();
        write(&*store, 30);
        let revision = applied(&*store);
        check(&*store.latest(), revision);
        if step % 4 == 0 {
            let image = store.capture(u64::MAX).unwrap();
            check(&*image.view(), revision);
            let checkpoint = store.checkpoint().unwrap();
            check(&*checkpoint.view(), revision);
            let mut incoming = target.receive().unwrap();
            for file in checkpoint.list().unwrap() {
                let data = checkpoint.read(&file.name, 0, usize::MAX).unwrap();
                incoming.write(&file.name, 0, &data).unwrap();
            }
            incoming.open().unwrap();
            target.install(incoming).unwrap();
            check(&*target.latest(), revision);
        }
    }
    views
        .iter()
        .for_each(|(view, revision)| check(&**view, *revision));
}

#[test]
fn a_crash_during_the_move_loses_only_unflushed_commits() {
    let mut fixture = RocksFixture::new();
    let mut store = fixture.stores().unwrap().open(PARTITION, REPLICA).unwrap();
    store.allow_format(SEPARATE_HISTORY_FORMAT);
    write(&*store, REVISIONS);
    store.flush().unwrap();
    for step in 0..8 {
        let mut flushed = applied(&*store);
        store.maintain();
        write(&*store, 30);
        if step % 2 == 1 {
            store.flush().unwrap();
            flushed = applied(&*store);
            write(&*store, 5);
        }
        fixture.crash();
        store = fixture.stores().unwrap().open(PARTITION, REPLICA).unwrap();
        assert_eq!(applied(&*store), flushed);
        check(&*store.latest(), flushed);
    }
    drop(store);

    let dir = fixture.dir().join("partitions/1");
    let dir = files(&dir, "").into_iter().find(|path| path.is_dir()).unwrap();
    let default_family = rocksdb::DB::open_for_read_only(&rocksdb::Options::default(), dir, false).unwrap();
    let mut records = default_family.iterator(rocksdb::IteratorMode::Start);
    assert!(
        records.all(|record| !key::is_history(&record.unwrap().0)),
        "the move must have finished"
    );
}

#[test]
fn commits_during_the_move_are_kept() {
    let mut fixture = RocksFixture::new();
    let store = fixture.stores().unwrap().open(PARTITION, REPLICA).unwrap();
    store.allow_format(SEPARATE_HISTORY_FORMAT);
    write(&*store, REVISIONS);
    thread::scope(|scope| {
        let moving = scope.spawn(|| (0..8).for_each(|_| store.maintain()));
        while !moving.is_finished() && applied(&*store) < 3 * REVISIONS {
            write(&*store, 3);
        }
    });
    check(&*store.latest(), applied(&*store));
}

#[test]
fn space_of_compacted_history_is_reclaimed() {
    let mut fixture = RocksFixture::new();
    let store = fixture.stores().unwrap().open(PARTITION, REPLICA).unwrap();
    store.allow_format(SEPARATE_HISTORY_FORMAT);
    let commit = |value: &dyn Fn(u64) -> Option<Bytes>| {
        for n in 0..100 {
            let change = Change {
                key: key::log(space(1), n as i64, 0),
                value: value(n),
            };
            store.commit(&[change], &AppliedPosition::default()).unwrap();
            store.maintain();
        }
        store.flush().unwrap();
    };
    commit(&|n| Some(space::value(n)));
    let full_bytes = store.size_bytes();
    assert!(full_bytes >= 100 * space::value(0).len() as u64);
    commit(&|_| None);
    assert!(store.removed_bytes() > full_bytes / 2);
    store.reclaim(&|| true);
    assert!(
        store.size_bytes() < full_bytes / 100,
        "{} bytes",
        store.size_bytes()
    );
}
