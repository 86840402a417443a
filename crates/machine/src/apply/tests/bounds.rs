//! Boundary tests: a request exactly at a limit succeeds, and one above it fails.

use prost::Message;

use super::*;

fn check(replica: &mut Replica, body: Body, refused: Option<RefusalKind>) {
    let label = format!("{body:.200?}");
    assert_eq!(replica.refusal(body), refused, "{label}");
}

fn range(change: fn(&mut RangeRequest)) -> RequestOp {
    let mut request = RangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    change(&mut request);
    RequestOp {
        operation: Some(Operation::Range(request)),
    }
}

#[test]
fn keys_requests_and_leases_may_be_as_large_as_their_limits() {
    let mut replica = Replica::default();
    let key = "k".repeat(limits::KEY_BYTES);
    check(&mut replica, put(&key, "v", 0), None);
    let bytes_of = |value: usize| {
        let body = put("a", &"v".repeat(value), 0);
        let Body::Put(request) = &body else {
            unreachable!("constructed above")
        };
        (request.encoded_len(), body)
    };
    let overhead = bytes_of(limits::REQUEST_BYTES).0 - limits::REQUEST_BYTES;
    let (bytes, body) = bytes_of(limits::REQUEST_BYTES - overhead);
    assert_eq!(bytes, limits::REQUEST_BYTES);
    check(&mut replica, body, None);
    let ttl_s = limits::LEASE_TTL_MAX_S;
    check(&mut replica, Body::LeaseGrant(LeaseGrant { id: 1, ttl_s }), None);
}

#[test]
fn quota_is_inclusive_and_never_blocks_reads_or_deletes() {
    let mut replica = Replica::default();
    let quota = |quota_bytes| {
        Body::NamespaceConfigure(NamespaceSettings {
            quota_bytes,
            ..Default::default()
        })
    };
    check(&mut replica, quota(10), None);
    check(
        &mut replica,
        put("a", "1234567890", 0),
        Some(RefusalKind::NoSpace),
    );
    check(&mut replica, put("a", "123456789", 0), None);
    // The quota can be lowered below the current usage.
    check(&mut replica, quota(5), None);
    check(&mut replica, txn(vec![range(|_| ())]), None);
    check(&mut replica, txn(vec![op(delete("a", b""))]), None);
}

#[test]
fn leases_count_against_the_quota() {
    let mut replica = Replica::default();
    let settings = NamespaceSettings {
        quota_bytes: 3 * limits::LEASE_BYTES,
        ..Default::default()
    };
    check(&mut replica, Body::NamespaceConfigure(settings), None);
    let grant = |id| Body::LeaseGrant(LeaseGrant { id, ttl_s: 60 });
    let full = Some(RefusalKind::NoSpace);
    for id in 1..=3 {
        check(&mut replica, grant(id), None);
    }
    check(&mut replica, grant(4), full);
    check(&mut replica, put("a", "", 0), full);
    check(&mut replica, Body::LeaseRevoke(LeaseId { id: 1 }), None);
    check(&mut replica, put("a", "1", 0), None);
    check(&mut replica, grant(4), full);
    replica.clock_ms = 60_000;
    let body = Body::LeaseExpire(LeaseExpire {
        id: 2,
        generation: 1,
        renewed: None,
    });
    check(&mut replica, body, None);
    check(&mut replica, grant(4), None);
}

#[test]
fn ignore_value_counts_against_the_quota() {
    let mut replica = Replica::default();
    let settings = NamespaceSettings {
        quota_bytes: 12,
        ..Default::default()
    };
    check(&mut replica, Body::NamespaceConfigure(settings), None);
    check(&mut replica, put("a", "1234", 0), None);
    let keep = || {
        Body::Put(PutRequest {
            key: "a".into(),
            ignore_value: true,
            ..Default::default()
        })
    };
    check(&mut replica, keep(), None);
    let full = Some(RefusalKind::NoSpace);
    check(&mut replica, keep(), full);
    check(&mut replica, txn(vec![op(keep())]), full);
}

#[test]
fn nested_transaction_shares_the_operation_limit() {
    let puts = |from: usize, count: usize| -> Vec<RequestOp> {
        let keys = from..from + count;
        keys.map(|key| op(put(&format!("k{key}"), "", 0))).collect()
    };
    let with_nested = |nested: usize| {
        let mut operations = puts(0, 399);
        operations.push(op(txn(puts(1000, nested))));
        txn(operations)
    };
    let mut replica = Replica::default();
    let left = limits::TXN_OPERATIONS - 400;
    check(
        &mut replica,
        with_nested(left + 1),
        Some(RefusalKind::TooManyOperations),
    );
    check(&mut replica, with_nested(left), None);
}

#[test]
fn range_validates_sort_options_and_key() {
    let mut replica = Replica::default();
    let invalid = Some(RefusalKind::Invalid);
    check(
        &mut replica,
        txn(vec![range(|range| range.sort_order = 3)]),
        invalid,
    );
    check(
        &mut replica,
        txn(vec![range(|range| range.sort_target = 5)]),
        invalid,
    );
    let last = |range: &mut RangeRequest| (range.sort_order, range.sort_target) = (2, 4);
    check(&mut replica, txn(vec![range(last)]), None);
    let keyless = |range: &mut RangeRequest| range.key = Bytes::new();
    check(
        &mut replica,
        txn(vec![range(keyless)]),
        Some(RefusalKind::EmptyKey),
    );
    let QueryResult::Refused(refusal) = replica.query(QueryKind::Range(RangeRequest::default())) else {
        panic!("a range without a key was accepted")
    };
    assert_eq!(refusal.kind(), RefusalKind::EmptyKey);
}

/// Writes four keys so that the filter selects `c` and `d`, at the current or a past revision and with any
/// limit.
#[test]
fn range_applies_revision_filters() {
    let check = |order: [&str; 4], change: fn(&mut RangeRequest)| {
        let mut replica = Replica::default();
        for key in order.into_iter().chain(["later"]) {
            replica.put(key, "v");
        }
        for (revision, limit, keys, more) in [
            (0, 0, "cd", false),
            (0, 1, "c", true),
            (0, 2, "cd", false),
            (5, 0, "cd", false),
            (5, 1, "c", true),
            (5, 2, "cd", false),
        ] {
            let mut request = RangeRequest {
                key: "a".into(),
                range_end: "e".into(),
                limit,
                revision,
                ..RangeRequest::default()
            };
            change(&mut request);
            let QueryResult::Range(range) = replica.query(QueryKind::Range(request.clone())) else {
                panic!("{request:?} was rejected")
            };
            let actual: Vec<u8> = range.kvs.iter().flat_map(|kv| kv.key.to_vec()).collect();
            assert_eq!((&actual[..], range.more), (keys.as_bytes(), more), "{request:?}");
        }
    };
    let ascending = ["a", "b", "c", "d"];
    let descending = ["d", "c", "b", "a"];
    check(ascending, |range| range.min_mod_revision = 4);
    check(ascending, |range| range.min_create_revision = 4);
    check(descending, |range| range.max_mod_revision = 3);
    check(descending, |range| range.max_create_revision = 3);
}

/// As in etcd, a negative revision in a standalone range means the current one. In a transaction only -1
/// does, and only before the first compaction.
#[test]
fn negative_revision_in_a_transaction_is_compacted() {
    let mut replica = Replica::default();
    replica.put("a", "1");
    let compacted = Some(RefusalKind::Compacted);
    check(&mut replica, txn(vec![range(|range| range.revision = -1)]), None);
    check(
        &mut replica,
        txn(vec![range(|range| range.revision = -2)]),
        compacted,
    );
    check(&mut replica, Body::Compact(Compact { revision: 2 }), None);
    check(
        &mut replica,
        txn(vec![range(|range| range.revision = -1)]),
        compacted,
    );
    check(&mut replica, txn(vec![range(|_| ())]), None);
}

/// A limited or count-only range over all keys does not scan the whole key space.
#[test]
fn range_over_all_keys_stops_scanning_at_the_limit() {
    let mut replica = Replica::default();
    for key in 0..50 {
        replica.put(&format!("k{key:02}"), "v");
    }
    let all = Bytes::from_static(b"\0");
    let scan = |count_only: bool, limit: i64| {
        let view = CountingView::new(&replica.view);
        let request = RangeRequest {
            key: all.clone(),
            range_end: all.clone(),
            limit,
            count_only,
            ..Default::default()
        };
        let query = Query {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            kind: Some(QueryKind::Range(request)),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        let response = crate::execute_query(&view, &query).expect("memory never fails");
        let Some(QueryResult::Range(range)) = response.result else {
            panic!("{response:?}")
        };
        (range.count, range.kvs.len(), range.more, view.scanned.get())
    };
    assert_eq!(
        scan(true, 0),
        (50, 0, false, 0),
        "the key count is in the metadata"
    );
    // One record past the limit determines `more`, and the next one ends the scan.
    assert_eq!(scan(false, 3), (50, 3, true, 5));
    assert_eq!(scan(false, 0), (50, 50, false, 50));
}

#[test]
#[should_panic(expected = "revisions must not decrease")]
fn decreasing_revision_panics() {
    set_revisions(3, 2);
}

#[test]
#[should_panic(expected = "revisions must not decrease")]
fn decreasing_compact_revision_panics() {
    set_revisions(5, 1);
}

#[test]
#[should_panic(expected = "compacted past the current revision")]
fn compact_revision_past_the_current_one_panics() {
    set_revisions(5, 6);
}

/// Sets the given revisions on a key space that is at revision 4 and compacted at 2.
fn set_revisions(revision: i64, compact_revision: i64) {
    let view = MemView::default();
    let mut context = crate::apply::Context::new(&view).expect("memory never fails");
    let metadata = |revision, compact_revision| record::kv::Namespace {
        revision,
        compact_revision,
        ..Default::default()
    };
    context.set_metadata(SPACE, metadata(4, 2));
    context.set_metadata(SPACE, metadata(revision, compact_revision));
}
