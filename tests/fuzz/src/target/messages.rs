//! Fuzzes client requests of the etcd and Holdfast APIs. Each must fail validation, or become a command that
//! applies cleanly or a query that succeeds.

use etcd::{check, convert};
use etcd_client::proto::{
    PbCompactionRequest, PbCompare, PbDeleteRequest, PbLeaseGrantRequest, PbPutRequest, PbRangeRequest,
    PbTargetUnion, PbTxnOpRequest, PbTxnRequest, PbTxnRequestOp, PbWatchRequest,
};
use machine::command::{Body, Compact, LeaseGrant};
use machine::outcome::CommandResult;
use machine::query::QueryKind;
use machine::{Command, Query};
use prost::Message;
use proto::v1;

use super::fixture::{self, SPACE};
use crate::input::{decode, seed};

/// The first byte selects the message type. The rest is the message.
pub fn run(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };
    match selector % 10 {
        0 => range(rest),
        1 => put(rest),
        2 => delete(rest),
        3 => txn(rest),
        4 => {
            let request: Option<PbCompactionRequest> = decode(rest);
            write(request.map(|request| {
                Body::Compact(Compact {
                    revision: request.revision,
                })
            }));
        }
        5 => {
            let request: Option<PbLeaseGrantRequest> = decode(rest);
            write(request.map(|request| {
                Body::LeaseGrant(LeaseGrant {
                    id: request.id,
                    ttl_s: request.ttl,
                })
            }));
        }
        6 => drop(decode::<PbWatchRequest>(rest)),
        _ => native(selector / 10, rest),
    }
}

fn write(body: Option<Body>) {
    let Some(body) = body else { return };
    let batch = fixture::batch(vec![fixture::command(body)]);
    let decoded = machine::Batch::decode(batch.encode_to_vec().as_slice());
    assert_eq!(decoded.as_ref(), Ok(&batch), "the batch does not round-trip");
    let mut view = fixture::view().clone();
    let outcome = fixture::apply(&mut view, fixture::INDEX + 1, &batch);
    let outcome = outcome.expect("apply a validated request");
    assert!(outcome.replies.iter().all(|reply| reply.result.is_some()));
    let rejected = |done: &Option<CommandResult>| matches!(done, Some(CommandResult::Refused(_)));
    if outcome.replies.iter().all(|reply| rejected(&reply.result)) {
        assert!(outcome.events.is_empty(), "a rejected command produced events");
    }
    fixture::assert_invariants(&view);
}

fn run_query(kind: QueryKind) {
    let query = Query {
        slot: u32::from(SPACE.slot.0),
        namespace: SPACE.namespace.0,
        kind: Some(kind),
        clock_ms: 0,
        accepts_encoded: false,
        slot_epoch: 0,
    };
    let result = machine::execute_query(fixture::view(), &query).expect("run a validated query");
    assert!(result.result.is_some());
}

fn range(bytes: &[u8]) {
    let Some(request) = decode::<PbRangeRequest>(bytes) else {
        return;
    };
    if check::size(&request).and(check::range(&request)).is_ok() {
        run_query(QueryKind::Range(convert::range(request)));
    }
}

fn put(bytes: &[u8]) {
    let request = decode::<PbPutRequest>(bytes);
    let checked = request.filter(|request| check::size(request).and(check::put(request)).is_ok());
    write(checked.map(|request| Body::Put(convert::put(request))));
}

fn delete(bytes: &[u8]) {
    let request = decode::<PbDeleteRequest>(bytes);
    let checked = request.filter(|request| check::size(request).and(check::delete(request)).is_ok());
    write(checked.map(|request| Body::DeleteRange(convert::delete(request))));
}

fn txn(bytes: &[u8]) {
    let Some(request) = decode::<PbTxnRequest>(bytes) else {
        return;
    };
    if check::size(&request).and(check::txn(&request)).is_err() {
        return;
    }
    let reads_only = check::is_read_only(&request);
    assert!(
        reads_only || !check::is_serializable(&request),
        "a writing transaction counts as serializable"
    );
    if reads_only {
        run_query(QueryKind::Txn(convert::txn(request)));
    } else {
        write(Some(Body::Txn(convert::txn(request))));
    }
}

/// Only decodes Holdfast's own requests, because each of them results in a command or a read of the cluster
/// map.
fn native(selector: u8, bytes: &[u8]) {
    match selector % 8 {
        0 => drop(decode::<v1::ListPartitionsRequest>(bytes)),
        1 => drop(decode::<v1::TransferLeaderRequest>(bytes)),
        2 => drop(decode::<v1::BalanceRequest>(bytes)),
        3 => drop(decode::<v1::AddReplicaRequest>(bytes)),
        4 => drop(decode::<v1::MoveReplicaRequest>(bytes)),
        5 => drop(decode::<v1::PutNamespaceRequest>(bytes)),
        6 => drop(decode::<v1::CheckConsistencyRequest>(bytes)),
        _ => drop(decode::<Command>(bytes).map(|command| state_machine::MACHINE.properties(&command))),
    }
}

fn op(request: PbTxnOpRequest) -> PbTxnRequestOp {
    PbTxnRequestOp {
        request: Some(request),
    }
}

/// Builds a read-only transaction, and one with a comparison, a put, a delete and a nested transaction.
fn transactions(
    range: &PbRangeRequest,
    put: &PbPutRequest,
    delete: &PbDeleteRequest,
) -> (PbTxnRequest, PbTxnRequest) {
    let compare = PbCompare {
        target: 2,
        key: b"a".to_vec(),
        target_union: Some(PbTargetUnion::ModRevision(4)),
        ..PbCompare::default()
    };
    let reading = PbTxnRequest {
        success: vec![op(PbTxnOpRequest::RequestRange(range.clone()))],
        ..PbTxnRequest::default()
    };
    let writing = PbTxnRequest {
        compare: vec![compare],
        success: vec![
            op(PbTxnOpRequest::RequestPut(put.clone())),
            op(PbTxnOpRequest::RequestTxn(reading.clone())),
        ],
        failure: vec![op(PbTxnOpRequest::RequestDeleteRange(delete.clone()))],
    };
    (reading, writing)
}

/// Seeds: the main message types, with several kinds of transaction.
pub fn seeds() -> Vec<Vec<u8>> {
    let range = PbRangeRequest {
        key: b"a".to_vec(),
        range_end: b"z".to_vec(),
        sort_order: 1,
        sort_target: 4,
        ..PbRangeRequest::default()
    };
    let put = PbPutRequest {
        key: b"a".to_vec(),
        value: b"v".to_vec(),
        lease: 9,
        prev_kv: true,
        ..PbPutRequest::default()
    };
    let ignoring = PbPutRequest {
        key: b"b".to_vec(),
        ignore_value: true,
        ignore_lease: true,
        ..PbPutRequest::default()
    };
    let delete = PbDeleteRequest {
        key: b"b".to_vec(),
        range_end: vec![0],
        prev_kv: true,
    };
    let (reading, writing) = transactions(&range, &put, &delete);
    let session = Some(v1::Session { client_id: 7, seq: 1 });
    vec![
        seed(0, &range),
        seed(1, &put),
        seed(1, &ignoring),
        seed(2, &delete),
        seed(3, &reading),
        seed(3, &writing),
        seed(
            4,
            &PbCompactionRequest {
                revision: 4,
                physical: true,
            },
        ),
        seed(5, &PbLeaseGrantRequest { id: 12, ttl: 30 }),
        seed(
            57,
            &v1::PutNamespaceRequest {
                name: "n".into(),
                quota_bytes: 1 << 20,
                session,
                ..v1::PutNamespaceRequest::default()
            },
        ),
        seed(77, &fixture::command(fixture::put("a", "1", 0))),
    ]
}
