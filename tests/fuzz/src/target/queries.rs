//! Fuzzes state machine queries, as sent by peers or built from validated client requests. Results must be
//! deterministic and must round-trip.

use machine::Query;
use machine::command::{Compare, Operation, RangeRequest, RequestOp, TxnRequest};
use machine::outcome::Empty;
use machine::query::{HashKvQuery, HistoryQuery, LeaseQuery, QueryKind, QueryResponse};

use super::fixture::{self, SPACE};
use crate::input::{decode, seed};

/// The first byte is reserved. The rest is the query.
pub fn run(bytes: &[u8]) {
    let Some(query) = bytes.split_first().and_then(|(_, rest)| decode::<Query>(rest)) else {
        return;
    };
    let view = fixture::view();
    let result = state_machine::MACHINE.query(view, &query, &Default::default());
    assert_eq!(
        state_machine::MACHINE.query(view, &query, &Default::default()),
        result,
        "not deterministic"
    );
    if let Ok(result) = result {
        let encoded = prost::Message::encode_to_vec(&result);
        assert_eq!(decode::<QueryResponse>(&encoded), Some(result));
    }
}

/// Seeds: each kind of key-value and lease query.
pub fn seeds() -> Vec<Vec<u8>> {
    let range = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        limit: 2,
        sort_order: 2,
        sort_target: 3,
        ..RangeRequest::default()
    };
    let read = RequestOp {
        operation: Some(Operation::Range(range.clone())),
    };
    let txn = TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            range_end: "c".into(),
            number: 1,
            ..Compare::default()
        }],
        success: vec![read.clone()],
        failure: vec![read],
    };
    let kinds = [
        QueryKind::Range(range.clone()),
        QueryKind::Range(RangeRequest {
            revision: 4,
            range_end: vec![0].into(),
            min_mod_revision: 1,
            max_create_revision: 5,
            ..range
        }),
        QueryKind::Lease(LeaseQuery {
            id: 9,
            keys: true,
            renewed_ms: 0,
        }),
        QueryKind::Leases(Empty {}),
        QueryKind::HashKv(HashKvQuery { revision: 4 }),
        QueryKind::Namespace(Empty {}),
        QueryKind::History(HistoryQuery {
            from: 4,
            key: vec![0].into(),
            range_end: vec![0].into(),
            limit_bytes: 100,
            prev_kv: true,
        }),
        QueryKind::Txn(txn),
    ];
    let query = |kind| Query {
        slot: u32::from(SPACE.slot.0),
        namespace: SPACE.namespace.0,
        kind: Some(kind),
        clock_ms: 11_000,
        accepts_encoded: true,
        slot_epoch: 0,
    };
    kinds.into_iter().map(|kind| seed(0, &query(kind))).collect()
}
