//! Field-by-field conversions between etcd's messages and the state machine's. Nothing is validated here.

use bytes::Bytes;
use etcd_client::proto::{
    PbCompare, PbDeleteRequest, PbDeleteResponse, PbKeyValue, PbPutRequest, PbPutResponse, PbRangeRequest,
    PbRangeResponse, PbResponseHeader, PbResponseOp, PbTargetUnion, PbTxnOpRequest, PbTxnOpResponse,
    PbTxnRequest, PbTxnRequestOp, PbTxnResponse,
};
use machine::command::{
    Compare, DeleteRangeRequest, KeyValue, Operation, OperationResult, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseOp, TxnRequest,
};
use machine::outcome::{Deleted, Put, TxnResult};

/// Converts a range request.
pub fn range(r: PbRangeRequest) -> RangeRequest {
    RangeRequest {
        key: Bytes::from(r.key),
        range_end: Bytes::from(r.range_end),
        limit: r.limit,
        revision: r.revision,
        sort_order: r.sort_order,
        sort_target: r.sort_target,
        serializable: r.serializable,
        keys_only: r.keys_only,
        count_only: r.count_only,
        min_mod_revision: r.min_mod_revision,
        max_mod_revision: r.max_mod_revision,
        min_create_revision: r.min_create_revision,
        max_create_revision: r.max_create_revision,
    }
}

/// Converts a put request.
pub fn put(r: PbPutRequest) -> PutRequest {
    PutRequest {
        key: Bytes::from(r.key),
        value: Bytes::from(r.value),
        lease: r.lease,
        prev_kv: r.prev_kv,
        ignore_value: r.ignore_value,
        ignore_lease: r.ignore_lease,
    }
}

/// Converts a delete request.
pub fn delete(r: PbDeleteRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: Bytes::from(r.key),
        range_end: Bytes::from(r.range_end),
        prev_kv: r.prev_kv,
    }
}

/// Converts a transaction request, including nested transactions.
pub fn txn(r: PbTxnRequest) -> TxnRequest {
    TxnRequest {
        compare: r.compare.into_iter().map(compare).collect(),
        success: r.success.into_iter().map(request_op).collect(),
        failure: r.failure.into_iter().map(request_op).collect(),
    }
}

/// Converts a comparison. As in etcd, an operand that does not match the target is treated as zero or empty.
pub fn compare(c: PbCompare) -> Compare {
    let (number, value) = match (c.target, c.target_union) {
        (0, Some(PbTargetUnion::Version(n))) => (n, Vec::new()),
        (1, Some(PbTargetUnion::CreateRevision(n))) => (n, Vec::new()),
        (2, Some(PbTargetUnion::ModRevision(n))) => (n, Vec::new()),
        (3, Some(PbTargetUnion::Value(v))) => (0, v),
        (4, Some(PbTargetUnion::Lease(n))) => (n, Vec::new()),
        _ => (0, Vec::new()),
    };
    Compare {
        result: c.result,
        target: c.target,
        key: Bytes::from(c.key),
        number,
        value: Bytes::from(value),
        range_end: Bytes::from(c.range_end),
    }
}

fn request_op(op: PbTxnRequestOp) -> RequestOp {
    let operation = op.request.map(|request| match request {
        PbTxnOpRequest::RequestRange(r) => Operation::Range(range(r)),
        PbTxnOpRequest::RequestPut(r) => Operation::Put(put(r)),
        PbTxnOpRequest::RequestDeleteRange(r) => Operation::DeleteRange(delete(r)),
        PbTxnOpRequest::RequestTxn(r) => Operation::Txn(txn(r)),
    });
    RequestOp { operation }
}

/// Converts a key-value to etcd's API type.
pub fn key_value(kv: KeyValue) -> PbKeyValue {
    PbKeyValue {
        key: kv.key.into(),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value.into(),
        lease: kv.lease,
    }
}

/// Builds the response to a range request.
pub fn range_response(header: PbResponseHeader, r: RangeResponse) -> PbRangeResponse {
    PbRangeResponse {
        header: Some(header),
        kvs: r.kvs.into_iter().map(key_value).collect(),
        more: r.more,
        count: r.count,
    }
}

/// Builds the response to a put request.
pub fn put_response(header: PbResponseHeader, r: Put) -> PbPutResponse {
    PbPutResponse {
        header: Some(header),
        prev_kv: r.prev_kv.map(key_value),
    }
}

/// Builds the response to a delete request.
pub fn delete_response(header: PbResponseHeader, r: Deleted) -> PbDeleteResponse {
    PbDeleteResponse {
        header: Some(header),
        deleted: r.deleted,
        prev_kvs: r.prev_kvs.into_iter().map(key_value).collect(),
    }
}

/// Builds the response to a transaction. As in etcd, the headers of nested responses carry only a revision.
pub fn txn_response(header: PbResponseHeader, r: TxnResult) -> PbTxnResponse {
    PbTxnResponse {
        header: Some(header),
        succeeded: r.succeeded,
        responses: r.responses.into_iter().map(response_op).collect(),
    }
}

fn response_op(op: ResponseOp) -> PbResponseOp {
    let inner = PbResponseHeader {
        revision: op.revision,
        ..PbResponseHeader::default()
    };
    let response = op.result.map(|result| match result {
        OperationResult::Range(r) => PbTxnOpResponse::ResponseRange(range_response(inner, r)),
        OperationResult::Put(r) => PbTxnOpResponse::ResponsePut(put_response(inner, r)),
        OperationResult::Deleted(r) => PbTxnOpResponse::ResponseDeleteRange(delete_response(inner, r)),
        OperationResult::Txn(r) => PbTxnOpResponse::ResponseTxn(txn_response(inner, r)),
    });
    PbResponseOp { response }
}

#[cfg(test)]
mod tests;
