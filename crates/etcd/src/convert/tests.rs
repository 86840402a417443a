//! Tests that the conversions preserve every field.

use super::*;
use prost::Message;

#[test]
fn requests_keep_every_field_on_the_wire() {
    let request = PbRangeRequest {
        key: b"k".to_vec(),
        range_end: b"z".to_vec(),
        limit: 3,
        revision: 4,
        sort_order: 1,
        sort_target: 2,
        serializable: true,
        keys_only: true,
        count_only: true,
        min_mod_revision: 5,
        max_mod_revision: 6,
        min_create_revision: 7,
        max_create_revision: 8,
    };
    assert_eq!(request.encode_to_vec(), range(request.clone()).encode_to_vec());
    let request = PbPutRequest {
        key: b"k".to_vec(),
        value: b"v".to_vec(),
        lease: 9,
        prev_kv: true,
        ignore_value: true,
        ignore_lease: true,
    };
    assert_eq!(request.encode_to_vec(), put(request.clone()).encode_to_vec());
    let request = PbDeleteRequest {
        key: b"k".to_vec(),
        range_end: b"z".to_vec(),
        prev_kv: true,
    };
    assert_eq!(request.encode_to_vec(), delete(request.clone()).encode_to_vec());
}

#[test]
fn mismatched_compare_operand_is_zero() {
    let mut comparison = PbCompare {
        target: 1,
        key: b"k".to_vec(),
        ..PbCompare::default()
    };
    comparison.target_union = Some(PbTargetUnion::Version(5));
    assert_eq!(compare(comparison.clone()).number, 0);
    comparison.target = 0;
    assert_eq!(compare(comparison.clone()).number, 5);
    comparison.target = 3;
    comparison.target_union = Some(PbTargetUnion::Value(b"v".to_vec()));
    assert_eq!(compare(comparison).value, Bytes::from_static(b"v"));
}

#[test]
fn nested_responses_keep_order_and_structure() {
    let kv = KeyValue {
        key: "k".into(),
        value: "v".into(),
        mod_revision: 2,
        ..KeyValue::default()
    };
    let inner = TxnResult {
        succeeded: true,
        responses: vec![ResponseOp {
            revision: 8,
            result: Some(OperationResult::Put(Put {
                prev_kv: Some(kv.clone()),
            })),
        }],
    };
    let outer = TxnResult {
        succeeded: false,
        responses: vec![
            ResponseOp {
                revision: 9,
                result: Some(OperationResult::Range(RangeResponse {
                    kvs: vec![kv],
                    more: true,
                    count: 7,
                })),
            },
            ResponseOp {
                revision: 9,
                result: Some(OperationResult::Txn(inner)),
            },
        ],
    };
    let header = PbResponseHeader {
        revision: 9,
        cluster_id: 1,
        ..PbResponseHeader::default()
    };
    let response = txn_response(header, outer);
    assert_eq!(response.responses.len(), 2);
    let Some(PbTxnOpResponse::ResponseRange(range)) = &response.responses[0].response else {
        panic!()
    };
    assert_eq!((range.count, range.more, range.kvs.len()), (7, true, 1));
    assert_eq!(range.header.map(|h| (h.revision, h.cluster_id)), Some((9, 0)));
    let Some(PbTxnOpResponse::ResponseTxn(nested)) = &response.responses[1].response else {
        panic!()
    };
    assert!(nested.succeeded && nested.responses.len() == 1);
}
