//! Tests of the record cache.

use super::*;

fn change(key: &'static str, value: Option<&'static str>) -> Change {
    Change {
        key: Bytes::from(key),
        value: value.map(Bytes::from),
    }
}

fn load(value: &'static str) -> impl FnOnce() -> Result<Option<Bytes>, ViewError> {
    move || Ok(Some(Bytes::from(value)))
}

fn absent() -> Result<Option<Bytes>, ViewError> {
    Ok(None)
}

#[test]
fn reflects_only_successful_commits() {
    let cache = RecordCache::new(Arc::new(CacheBudget::new(1 << 20)));
    let read = |key: &str| cache.read(key.as_bytes(), absent).expect("no failure");
    assert_eq!(cache.read(b"a", load("1")), Ok(Some("1".into())));
    assert_eq!(read("a"), Some("1".into()));
    cache
        .commit(&[change("a", Some("2")), change("b", Some("1"))], || Ok(()))
        .expect("written");
    assert_eq!(read("a"), Some("2".into()));
    assert_eq!(read("b"), None, "a commit adds only the records of users' keys");
    let failed = cache.commit(&[change("a", Some("3"))], || Err(io::Error::other("disk")));
    assert!(failed.is_err());
    assert_eq!(read("a"), Some("2".into()), "a failed commit is not cached");
    cache.commit(&[change("a", None)], || Ok(())).expect("written");
    assert_eq!(read("a"), None);
    assert_eq!(cache.budget.used.load(Ordering::Relaxed), 0);
}

#[test]
fn large_records_are_not_cached() {
    assert_eq!(weight(b"key", b"value"), 3 + 5 + OVERHEAD_BYTES);
    let cache = RecordCache::new(Arc::new(CacheBudget::new(1 << 20)));
    let sized = |bytes: usize| Bytes::from(vec![7; bytes]);
    let kept = || cache.records.lock().len();
    cache
        .read(b"a", || Ok(Some(sized(MAX_VALUE_BYTES + 1))))
        .expect("no failure");
    assert_eq!(kept(), 0);
    cache
        .read(b"a", || Ok(Some(sized(MAX_VALUE_BYTES))))
        .expect("no failure");
    assert_eq!(kept(), 1);
    for (bytes, left) in [(MAX_VALUE_BYTES, 1), (MAX_VALUE_BYTES + 1, 0)] {
        let value = Some(sized(bytes));
        let key = Bytes::from_static(b"a");
        cache
            .commit(&[Change { key, value }], || Ok(()))
            .expect("written");
        assert_eq!(kept(), left);
    }
    assert_eq!(cache.budget.used.load(Ordering::Relaxed), 0);
}

#[test]
fn stays_within_the_shared_budget() {
    let budget = Arc::new(CacheBudget::new(10 * weight(b"k00", b"v")));
    let one = RecordCache::new(budget.clone());
    let two = RecordCache::new(budget.clone());
    for n in 0..50 {
        let key = format!("k{n:02}");
        assert_eq!(one.read(key.as_bytes(), load("v")), Ok(Some("v".into())));
    }
    assert_eq!(one.records.lock().len(), 10);
    assert_eq!(two.read(b"k00", load("v")), Ok(Some("v".into())));
    assert_eq!(two.records.lock().len(), 0, "the other cache uses the budget");
    drop(one);
    assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    assert_eq!(two.read(b"k00", load("v")), Ok(Some("v".into())));
    assert_eq!(two.records.lock().len(), 1);
}

#[test]
fn view_uses_the_cache_only_until_the_next_commit() {
    let cache = RecordCache::new(Arc::new(CacheBudget::new(1 << 20)));
    let version = cache.version().expect("not busy");
    assert_eq!(cache.read_at(version, b"a", load("1")), Ok(Some("1".into())));
    assert_eq!(cache.read_at(version, b"a", absent), Ok(Some("1".into())));
    let during_commit = || {
        assert_eq!(cache.version(), None);
        assert_eq!(cache.read_at(version, b"a", absent), Ok(None), "does not wait");
        Ok(())
    };
    let overtaken = || {
        let changes = [change("a", Some("2")), change("b", None)];
        cache.commit(&changes, during_commit).expect("written");
        load("old")()
    };
    assert_eq!(cache.read_at(version, b"b", overtaken), Ok(Some("old".into())));
    assert_eq!(cache.read(b"b", absent), Ok(None), "a stale value is not cached");
    assert_eq!(cache.read_at(version, b"a", load("1")), Ok(Some("1".into())));
    assert_eq!(cache.read(b"a", absent), Ok(Some("2".into())));
}

#[test]
fn views_fill_half_of_the_budget_and_count_a_record_once() {
    let cache = RecordCache::new(Arc::new(CacheBudget::new(10 * weight(b"k", b"v"))));
    for key in 0..50 {
        let concurrent = || cache.read_at(0, &[key], load("v"));
        assert_eq!(cache.read_at(0, &[key], concurrent), Ok(Some("v".into())));
    }
    assert_eq!(cache.records.lock().len(), 5);
}

#[test]
fn created_keys_fill_half_of_the_budget() {
    let space = machine::record::Space {
        slot: types::Slot(1),
        namespace: types::NamespaceId(1),
    };
    let key = |number: u8| machine::record::key::head(space, &[number]);
    let cache = RecordCache::new(Arc::new(CacheBudget::new(10 * weight(&key(0), b"v"))));
    let create = |number| Change {
        key: key(number),
        value: Some("v".into()),
    };
    let changes: Vec<Change> = (0..20).map(create).collect();
    cache.commit(&changes, || Ok(())).expect("written");
    let is_cached = |number: &u8| cache.read(&key(*number), absent) == Ok(Some("v".into()));
    assert!((0..20).filter(is_cached).eq(0..5));
}
