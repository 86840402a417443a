//! Query properties that the model test does not cover: limits on how much is read, and the sensitivity of
//! hashes.

mod scaling;

use bytes::Bytes;
use types::limits;

use crate::command::{Body, Compact, CompactStep};
use crate::query::*;
use crate::record::{encode, kv};
use crate::testing::{Replica, SPACE, command, put};

fn history(replica: &Replica, from: i64, key: &'static str, limit_bytes: u64) -> (Vec<i64>, i64) {
    let result = replica.query(QueryKind::History(HistoryQuery {
        from,
        key: key.into(),
        range_end: Bytes::new(),
        limit_bytes,
        prev_kv: false,
    }));
    let QueryResult::History(history) = result else {
        panic!("expected history, got {result:?}")
    };
    let events = history.events.iter().flat_map(|event| &event.kv);
    (events.map(|kv| kv.mod_revision).collect(), history.through)
}

#[test]
fn history_stops_after_the_revision_that_exceeds_the_limit() {
    let mut replica = Replica::default();
    for _ in 0..4 {
        replica.put("a", "a value longer than the key of its record");
    }
    let first = kv::require_log(&replica.view, SPACE, 2, 0).expect("memory never fails");
    let bytes = encode(&first).len() as u64;
    assert_eq!(history(&replica, 1, "a", bytes - 1), (vec![2], 2));
    assert_eq!(history(&replica, 1, "a", bytes), (vec![2, 3], 3));
    assert_eq!(history(&replica, 3, "a", 1), (vec![3], 3));
    assert_eq!(history(&replica, 1, "a", 1 << 20), (vec![2, 3, 4, 5], 5));
}

/// A narrow watch over a large history gets periodic responses, so that it can report progress.
#[test]
fn history_scan_is_bounded_without_matches() {
    let mut replica = Replica::default();
    let value = "v".repeat(1024 * 1024);
    assert!(value.len() < limits::REQUEST_BYTES);
    for _ in 0..6 {
        replica.put("large", &value);
    }
    replica.put("a", "v");
    assert_eq!(
        history(&replica, 1, "a", 1000),
        (vec![], 5),
        "four 1 MiB values scanned"
    );
    assert_eq!(history(&replica, 6, "a", 1000), (vec![8], 8));
}

fn with_previous(replica: &Replica, from: i64) -> History {
    let all = Bytes::from_static(b"\0");
    match replica.query(QueryKind::History(HistoryQuery {
        from,
        key: all.clone(),
        range_end: all,
        limit_bytes: 1 << 20,
        prev_kv: true,
    })) {
        QueryResult::History(history) => history,
        other => panic!("expected history, got {other:?}"),
    }
}

/// A tombstone is small, but its previous value may be large.
#[test]
fn prev_kvs_count_against_the_history_limit() {
    let mut replica = Replica::default();
    let value = "v".repeat(600 << 10);
    let mut body = |body| replica.reply(command(SPACE, body)).revision;
    for n in 0..30 {
        body(put(&format!("k{n:02}"), &value, 0));
    }
    let delete = |key: &str, range_end: &str| {
        Body::DeleteRange(crate::command::DeleteRangeRequest {
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
            prev_kv: false,
        })
    };
    let first = body(delete("k00", ""));
    for n in 1..6 {
        body(delete(&format!("k{n:02}"), ""));
    }
    let rest = body(delete("k", "l"));
    let result = with_previous(&replica, first);
    assert_eq!((result.events.len(), result.through), (2, first + 1));
    // A revision is returned complete, even beyond the limit, if it fits in a response.
    let result = with_previous(&replica, rest);
    assert_eq!((result.events.len(), result.through), (24, rest));
    assert!(result.events.iter().all(|event| event.prev_kv.is_some()));
}

#[test]
fn history_omits_oversized_prev_kvs() {
    let mut replica = Replica::default();
    let value = "v".repeat(1 << 20);
    let puts = (0..40).map(|n| command(SPACE, put(&format!("k{n:02}"), &value, 0)));
    replica.batch(puts.collect());
    let first = replica.put("a", "1") + 1;
    replica.put("a", "2");
    let all = Bytes::from_static(b"\0");
    replica.execute(Body::DeleteRange(crate::command::DeleteRangeRequest {
        key: all.clone(),
        range_end: all,
        prev_kv: false,
    }));
    let result = with_previous(&replica, first);
    assert_eq!((result.events.len(), result.through), (1, first));
    assert!(result.events[0].prev_kv.is_some());
    let result = with_previous(&replica, first + 1);
    assert_eq!((result.events.len(), result.through), (41, first + 1));
    assert!(
        result
            .events
            .iter()
            .all(|event| event.delete && event.prev_kv.is_none())
    );
}

#[test]
fn range_at_a_past_revision_returns_the_keys_live_then() {
    let mut replica = Replica::default();
    let all = Bytes::from_static(b"\0");
    for key in ["a", "b", "c"] {
        replica.put(key, "v");
    }
    for key in ["c", "a"] {
        let request = crate::command::DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        replica.execute(Body::DeleteRange(request));
    }
    replica.put("c", "w");
    let expected = ["a", "ab", "abc", "ab", "b", "bc"];
    for (revision, expected) in (2..).zip(expected) {
        let result = replica.query(QueryKind::Range(RangeRequest {
            key: all.clone(),
            range_end: all.clone(),
            revision,
            ..Default::default()
        }));
        let QueryResult::Range(range) = result else {
            panic!("expected a range, got {result:?}")
        };
        let keys: Vec<_> = range.kvs.iter().map(|kv| kv.key.clone()).collect();
        assert_eq!(keys.concat(), expected.as_bytes(), "at {revision}");
    }
}

fn hash(replica: &Replica, revision: i64) -> HashKv {
    match replica.query(QueryKind::HashKv(HashKvQuery { revision })) {
        QueryResult::HashKv(hash) => hash,
        other => panic!("expected a hash, got {other:?}"),
    }
}

#[test]
fn hash_kv_distinguishes_histories_up_to_its_revision() {
    let mut replica = Replica::default();
    let mut hashes = Vec::new();
    for value in ["1", "2", "3"] {
        let revision = replica.put("a", value);
        let result = hash(&replica, 0);
        assert_eq!((result.compact_revision, result.hash_revision), (0, revision));
        assert!(!hashes.contains(&result.hash), "{result:?} is among {hashes:?}");
        hashes.push(result.hash);
    }
    for (revision, expected) in (2..).zip(&hashes) {
        assert_eq!(hash(&replica, revision).hash, *expected, "at {revision}");
    }
    let mut other = Replica::default();
    other.put("a", "2");
    assert_ne!(
        hash(&other, 0).hash,
        hashes[0],
        "same keys and revisions, different values"
    );
    // The hash covers what compaction retains, whether or not the rest has been removed yet.
    replica.execute(Body::Compact(Compact { revision: 4 }));
    let pending = hash(&replica, 0);
    assert_ne!(pending.hash, hashes[2]);
    replica.execute(Body::CompactStep(CompactStep { records: 100 }));
    assert_eq!(hash(&replica, 0), pending);
}

#[test]
fn lease_query_returns_keys_on_request() {
    let mut replica = Replica::default();
    replica.execute(Body::LeaseGrant(crate::command::LeaseGrant { id: 4, ttl_s: 60 }));
    // Longer than the prefix that precedes it in the attachment's key.
    let key = "a key of some length";
    replica.reply(command(SPACE, put(key, "v", 4)));
    for (keys, expected) in [(true, vec![Bytes::from(key)]), (false, vec![])] {
        let result = replica.query(QueryKind::Lease(LeaseQuery {
            id: 4,
            keys,
            renewed_ms: 0,
        }));
        let expected = LeaseInfo {
            id: 4,
            granted_s: 60,
            remaining_ms: 60_000,
            keys: expected,
        };
        assert_eq!(result, QueryResult::Lease(expected));
    }
}

#[test]
fn range_queries_count_as_scans() {
    let range = |end: &'static [u8], limit| {
        QueryKind::Range(RangeRequest {
            range_end: Bytes::from_static(end),
            limit,
            ..RangeRequest::default()
        })
    };
    for (kind, expected) in [
        (range(b"", 0), false),
        (range(b"z", 0), true),
        (range(b"z", 10), true),
        (QueryKind::Namespace(crate::outcome::Empty {}), false),
    ] {
        let query = Query {
            kind: Some(kind),
            ..Query::default()
        };
        assert_eq!(crate::Machine::CORE.is_scan(&query), expected, "{query:?}");
    }
}
