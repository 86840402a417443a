//! Tests of the view that fails instead of blocking.

use std::ops::ControlFlow;

use machine::record::Space;
use machine::record::key::{self, Kind};
use machine::{View, ViewError};
use types::PartitionId;
use types::limits::SHORT_RANGE_RECORDS;

use super::*;

fn space() -> Space {
    Space::from_wire(7, 1).unwrap()
}

fn open(dir: &Path) -> Arc<dyn PartitionStore> {
    let stores = Partitions::open(dir, Options::default()).unwrap();
    stores.open(PartitionId(1), ReplicaId(1)).unwrap()
}

fn commit(store: &dyn PartitionStore, changes: &[Change]) {
    store.commit(changes, &AppliedPosition::default()).unwrap();
}

/// Writes or deletes the heads of the keys with these numbers.
fn write(store: &dyn PartitionStore, numbers: impl Iterator<Item = usize>, value: Option<&'static str>) {
    let change = |number: usize| Change {
        key: key::head(space(), &number.to_be_bytes()),
        value: value.map(Bytes::from),
    };
    commit(store, &numbers.map(change).collect::<Vec<_>>());
}

fn count(view: &dyn View) -> Result<usize, ViewError> {
    let (from, to) = key::family(space(), Kind::Head);
    let mut count = 0;
    view.scan(&from, &to, false, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

fn count_bounded(store: &dyn PartitionStore) -> Option<usize> {
    count(&*store.point().bounded().unwrap()).ok()
}

#[test]
fn long_scan_fails() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    write(&*store, 0..SHORT_RANGE_RECORDS, Some("value"));
    assert_eq!(count_bounded(&*store), Some(SHORT_RANGE_RECORDS));
    write(&*store, 0..=SHORT_RANGE_RECORDS, Some("value"));
    assert_eq!(count_bounded(&*store), None);
}

#[test]
fn scan_skips_overwritten_records_but_not_many_deleted_ones() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    (0..1000).for_each(|_| write(&*store, [0, 2000].into_iter(), Some("value")));
    assert_eq!(count_bounded(&*store), Some(2));
    write(&*store, 1..1000, None);
    assert_eq!(count_bounded(&*store), None);
    assert_eq!(count(&*store.point()), Ok(2));
}

#[test]
fn uncached_records_are_not_read_and_not_taken_for_missing() {
    let dir = tempfile::tempdir().unwrap();
    let event = key::log(space(), 2, 0);
    let value = Some(Bytes::from(vec![1; 300]));
    {
        let store = open(dir.path());
        // Several blocks, because opening the store caches the first.
        write(&*store, 0..200, Some("x".repeat(500).leak()));
        let key = event.clone();
        let value = value.clone();
        commit(&*store, &[Change { key, value }]);
        store.flush().unwrap();
    }
    let store = open(dir.path());
    let view = store.point();
    let bounded = view.bounded().unwrap();
    assert!(count(&*bounded).is_err());
    assert!(bounded.get_live_event(&event).is_err());
    assert!(bounded.get(&event).is_err());

    assert_eq!(count(&*view), Ok(200));
    assert_eq!(view.get_live_event(&event).unwrap(), value);
    assert_eq!(count(&*bounded), Ok(200));
    assert_eq!(bounded.get_live_event(&event).unwrap(), value);
}
