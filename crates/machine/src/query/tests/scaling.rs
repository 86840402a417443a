//! Cached counts and history indexes change how much a query reads, and never its result.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;

use crate::command::{
    Body, DeleteRangeRequest, Operation, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use crate::outcome::RefusalKind;
use crate::query::{HistoryIndex, HistoryQuery, Query, QueryKind, QueryOptions, QueryResult, RangeCount};
use crate::testing::{Replica, SPACE, command, put};
use crate::view::{View, ViewError, Visit};

const KEYS: usize = 3000;
const PAGE: i64 = 50;

struct CountingView<'a>(&'a dyn View, &'a Cell<usize>);

impl View for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.1.set(self.1.get() + 1);
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0.scan(from, to, reverse, &mut |key, value| {
            self.1.set(self.1.get() + 1);
            visit(key, value)
        })
    }
}

fn run(replica: &Replica, kind: QueryKind, options: &QueryOptions, reads: &Cell<usize>) -> QueryResult {
    let query = Query {
        slot: u32::from(SPACE.slot.0),
        namespace: SPACE.namespace.0,
        kind: Some(kind),
        clock_ms: 0,
        accepts_encoded: false,
        slot_epoch: 0,
    };
    let response = crate::Machine::CORE.query(&CountingView(&replica.view, reads), &query, options);
    response.unwrap().result.unwrap()
}

fn key(n: usize) -> String {
    format!("k{n:05}")
}

fn filled() -> Replica {
    let mut replica = Replica::default();
    replica.batch((0..KEYS).map(|n| command(SPACE, put(&key(n), "v", 0))).collect());
    replica
}

/// Pages through all keys, with writes between the pages. Returns the number of records read.
fn list(revision: i64, descending: bool) -> usize {
    let mut replica = filled();
    let mut options = QueryOptions::default();
    let reads = Cell::new(0);
    let mut request = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        limit: PAGE,
        revision,
        sort_order: if descending { 2 } else { 0 },
        ..RangeRequest::default()
    };
    for page in 0.. {
        let kind = QueryKind::Range(request.clone());
        let result = run(&replica, kind.clone(), &options, &reads);
        assert_eq!(result, replica.query(kind), "page {page}");
        let QueryResult::Range(RangeResponse {
            kvs,
            more: true,
            count,
        }) = result
        else {
            break;
        };
        let QueryResult::Namespace(info) = replica.query(QueryKind::Namespace(Default::default())) else {
            unreachable!()
        };
        options
            .counts
            .push(RangeCount::new(&request, info.revision, count));
        let last = kvs.last().unwrap().key.clone();
        if descending {
            request.range_end = last
        } else {
            request.key = [&last[..], b"\0"].concat().into()
        }
        if page % 8 == 0 {
            let delete = Body::DeleteRange(DeleteRangeRequest {
                key: key(page * 97 % KEYS).into(),
                range_end: key(page * 97 % KEYS + 3).into(),
                prev_kv: false,
            });
            let create = put(&format!("{}x", key(page * 131 % KEYS)), "new", 0);
            let update = put(&key(KEYS / 2), "changed", 0);
            replica.batch([delete, create, update].map(|body| command(SPACE, body)).into());
        }
    }
    reads.get()
}

#[test]
fn paged_listing_is_linear_and_counts_exactly() {
    for (revision, descending) in [(0, false), (0, true), (KEYS as i64, false), (KEYS as i64, true)] {
        let reads = list(revision, descending);
        assert!(
            reads < 5 * KEYS,
            "{reads} reads at revision {revision}, descending: {descending}"
        );
    }
}

#[test]
fn indexed_history_reads_only_matching_events() {
    let mut replica = filled();
    replica.batch(
        (0..KEYS)
            .step_by(7)
            .map(|n| command(SPACE, put(&key(n), "again", 0)))
            .collect(),
    );
    let index = |revisions| {
        Arc::new(
            HistoryIndex::build(&replica.view, SPACE, revisions)
                .unwrap()
                .unwrap(),
        )
    };
    let first = index(1..=1000);
    let second = index(1001..=i64::MAX);
    for (from, start, end, max_reads) in [
        (1, key(14), String::new(), 10),
        (20, key(10), key(30), 50),
        (1500, key(0), key(100), 50),
        (1, "none".into(), String::new(), 2),
        (900, "k".into(), "l".into(), 2 * KEYS),
    ] {
        let options = QueryOptions {
            indexes: [&first, &second]
                .into_iter()
                .filter(|index| *index.revisions.end() >= from)
                .cloned()
                .collect(),
            ..QueryOptions::default()
        };
        let kind = QueryKind::History(HistoryQuery {
            from,
            key: start.into(),
            range_end: end.into(),
            limit_bytes: 1 << 20,
            prev_kv: true,
        });
        let reads = Cell::new(0);
        assert_eq!(
            run(&replica, kind.clone(), &options, &reads),
            replica.query(kind.clone())
        );
        assert!(reads.get() <= max_reads, "{} reads for {kind:?}", reads.get());
    }
}

#[test]
fn sorted_range_is_charged_only_for_its_limit() {
    let mut replica = Replica::default();
    let value = "v".repeat(1 << 20);
    replica.batch((0..30).map(|n| command(SPACE, put(&key(n), &value, 0))).collect());
    let options = QueryOptions {
        limit_bytes: 4 << 20,
        ..QueryOptions::default()
    };
    let range = |sort_target| RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        limit: 1,
        sort_order: 2,
        sort_target,
        ..RangeRequest::default()
    };
    for (sort_target, expected) in [(0, 29), (1, 0), (2, 29), (3, 29), (4, 0)] {
        let result = run(
            &replica,
            QueryKind::Range(range(sort_target)),
            &options,
            &Cell::new(0),
        );
        let QueryResult::Range(found) = result else {
            panic!("target {sort_target}: {result:?}")
        };
        let keys: Vec<_> = found.kvs.iter().map(|kv| &kv.key).collect();
        assert_eq!(
            (keys, found.more, found.count),
            (vec![&key(expected).into()], true, 30)
        );
    }

    // Replicas of a release refuse this transaction, so the log decides when that changes.
    let txn = Body::Txn(TxnRequest {
        success: vec![RequestOp {
            operation: Some(Operation::Range(range(2))),
        }],
        ..TxnRequest::default()
    });
    assert_eq!(replica.refusal(txn.clone()), None);
    let mut older = Replica {
        format: Some(2),
        ..Replica::default()
    };
    older.batch((0..30).map(|n| command(SPACE, put(&key(n), &value, 0))).collect());
    assert_eq!(older.refusal(txn), Some(RefusalKind::Invalid));
}
