//! Tests that a small request which would exhaust every replica's memory is rejected and changes nothing.

use super::*;

const MIB: usize = 1 << 20;

/// A replica with keys `k00`, `k01` and so on, each with a value of 1 MiB.
fn filled(keys: usize) -> Replica {
    let mut replica = Replica::default();
    let value = "v".repeat(MIB);
    let put = |n| command(SPACE, put(&format!("k{n:02}"), &value, 0));
    replica.batch((0..keys).map(put).collect());
    replica
}

fn all() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..Default::default()
    }
}

fn ranges(count: usize) -> Vec<RequestOp> {
    let range = RequestOp {
        operation: Some(Operation::Range(all())),
    };
    vec![range; count]
}

/// A transaction with a put followed by `count` ranges over all keys.
fn put_and_read_all(key: &str, value: &str, count: usize) -> Body {
    let mut operations = vec![op(put(key, value, 0))];
    operations.extend(ranges(count));
    txn(operations)
}

/// Checks that the command is rejected and leaves no trace for the next command in the same batch.
fn check_refused(replica: &mut Replica, body: Body) {
    let before = namespace_info(replica);
    let replies = replica.batch(vec![command(SPACE, body), command(SPACE, put("k00", "after", 0))]);
    let kinds: Vec<_> = replies
        .iter()
        .flat_map(|reply| &reply.result)
        .map(refusal_of)
        .collect();
    assert_eq!(kinds, [Some(RefusalKind::Invalid), None]);
    let after = namespace_info(replica);
    assert_eq!((after.revision, after.keys), (before.revision + 1, before.keys));
    assert_eq!(replica.outcome.events.len(), 1);
}

#[test]
fn ranges_in_a_write_transaction_share_one_budget() {
    let mut replica = filled(10);
    assert_eq!(replica.refusal(put_and_read_all("k00", "v", 3)), None);
    check_refused(&mut replica, put_and_read_all("x", "v", 30));
    // Values that the transaction itself has put count too.
    let mut empty = filled(1);
    check_refused(&mut empty, put_and_read_all("x", &"v".repeat(MIB), 15));
    // Previous key-values share the same budget.
    let mut operations = ranges(1);
    operations.push(op(Body::DeleteRange(DeleteRangeRequest {
        key: "k01".into(),
        range_end: "l".into(),
        prev_kv: true,
    })));
    operations.extend(ranges(1));
    let mut replica = filled(15);
    check_refused(&mut replica, txn(operations));
}

/// Each command is within its own budget, but together they would exhaust memory.
#[test]
fn batch_has_a_total_budget() {
    let mut replica = filled(10);
    let mut bodies = vec![put_and_read_all("x", "v", 2); 10];
    // A single key-value always fits.
    bodies.push(Body::Put(PutRequest {
        key: "k01".into(),
        prev_kv: true,
        ..Default::default()
    }));
    bodies.push(delete("k02", b""));
    let replies = replica.batch(bodies.into_iter().map(|body| command(SPACE, body)).collect());
    let kinds = replies.iter().flat_map(|reply| &reply.result).map(refusal_of);
    let mut expected = vec![None; 12];
    expected[7..10].fill(Some(RefusalKind::LimitReached));
    assert_eq!(kinds.collect::<Vec<_>>(), expected);
    // The same command succeeds in a later batch.
    assert_eq!(replica.refusal(put_and_read_all("x", "v", 2)), None);
}

#[test]
fn ranges_in_a_read_transaction_share_one_budget() {
    let replica = filled(10);
    let read = |count| {
        replica.query(QueryKind::Txn(TxnRequest {
            success: ranges(count),
            ..Default::default()
        }))
    };
    assert!(matches!(read(4), QueryResult::Txn(_)));
    let QueryResult::Refused(refusal) = read(30) else {
        panic!("300 MiB were read")
    };
    assert_eq!(refusal.kind(), RefusalKind::Invalid);
}

/// A compare reads keys one at a time and stops at the first that fails.
#[test]
fn range_compare_short_circuits() {
    let mut replica = Replica::default();
    replica.batch(
        (0..50)
            .map(|n| command(SPACE, put(&format!("k{n:02}"), "v", 0)))
            .collect(),
    );
    let scan = |number: i64| {
        let view = CountingView::new(&replica.view);
        let compare = Compare {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            number,
            ..Default::default()
        };
        let request = TxnRequest {
            compare: vec![compare],
            ..Default::default()
        };
        let query = Query {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            kind: Some(QueryKind::Txn(request)),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        let response = crate::execute_query(&view, &query).expect("memory never fails");
        let Some(QueryResult::Txn(result)) = response.result else {
            panic!("{response:?}")
        };
        (result.succeeded, view.scanned.get())
    };
    assert_eq!(scan(1), (true, 50), "all are at version 1");
    assert_eq!(scan(2), (false, 1));
}

#[test]
fn ignore_value_counts_against_the_budget() {
    let mut replica = filled(30);
    let keep = |n: usize| {
        op(Body::Put(PutRequest {
            key: format!("k{n:02}").into(),
            ignore_value: true,
            ..Default::default()
        }))
    };
    assert_eq!(replica.refusal(txn((0..20).map(keep).collect())), None);
    check_refused(&mut replica, txn((0..30).map(keep).collect()));
}

/// 2,000 keys of 16 KiB, which cost as much to delete as about 200,000 short keys.
fn many(lease: i64) -> Replica {
    let mut replica = Replica::default();
    replica.execute(Body::LeaseGrant(LeaseGrant { id: 4, ttl_s: 60 }));
    let put = |n| {
        let key = format!("{n:04}{}", "k".repeat(limits::KEY_BYTES - 4));
        command(SPACE, put(&key, "", lease))
    };
    replica.batch((0..2000).map(put).collect());
    replica
}

#[test]
fn delete_is_limited_in_key_count() {
    let mut replica = many(0);
    assert_eq!(replica.refusal(delete("0", b"\0")), Some(RefusalKind::Invalid));
    assert_eq!(namespace_info(&replica).keys, 2000);
    let halves = || vec![op(delete("0", b"1")), op(delete("1", b"2"))];
    assert_eq!(replica.refusal(txn(halves())), Some(RefusalKind::Invalid));
    assert_eq!(namespace_info(&replica).keys, 2000);
    assert_eq!(replica.refusal(delete("0", b"1")), None);
    assert_eq!(replica.refusal(txn(halves())), None);
    assert_eq!(namespace_info(&replica).keys, 0);
}

#[test]
fn large_lease_expires_in_steps_and_cannot_be_renewed() {
    for revoked in [true, false] {
        let mut replica = many(4);
        let revision = namespace_info(&replica).revision;
        let expire = Body::LeaseExpire(LeaseExpire {
            id: 4,
            generation: 1,
            renewed: None,
        });
        let first = if revoked {
            Body::LeaseRevoke(LeaseId { id: 4 })
        } else {
            replica.clock_ms = 60_000;
            expire.clone()
        };
        let remains = |result: &CommandResult| matches!(result, CommandResult::Step(step) if step.remaining);
        assert_eq!(remains(&replica.execute(first)), !revoked);
        let left = namespace_info(&replica);
        assert!((1..1000).contains(&left.keys), "{left:?}");
        assert_eq!((left.leases, left.revision), (1, revision + 1));
        let renewed = replica.refusal(Body::LeaseKeepAlive(LeaseId { id: 4 }));
        assert_eq!(renewed, Some(RefusalKind::LeaseNotFound));
        // The leader finds the lease overdue, whatever its original deadline was.
        let due = record::lease::expired(&replica.view, replica.clock_ms, 9).expect("memory never fails");
        assert_eq!((due.len(), due[0].generation), (1, 1));
        assert!(!remains(&replica.execute(expire)));
        let none = namespace_info(&replica);
        assert_eq!((none.leases, none.keys, none.revision), (0, 0, revision + 2));
    }
}
