//! Validates requests before they reach the log, in the same order as etcd. Limits come from `types::limits`.

mod encoded;

use std::borrow::Cow;

use etcd_client::proto::{
    PbDeleteRequest, PbPutRequest, PbRangeRequest, PbTxnOpRequest, PbTxnRequest, PbTxnRequestOp,
};
use machine::WriteSet;
use node::status;
use prost::Message;
use tonic::Status;
use types::limits;

pub use self::encoded::decode_txn;

type CheckResult = Result<(), Status>;

/// Checks the encoded size of a request.
pub fn size(request: &impl Message) -> CheckResult {
    size_of_encoded(request.encoded_len())
}

fn size_of_encoded(size_bytes: usize) -> CheckResult {
    if size_bytes > limits::REQUEST_BYTES {
        let detail = format!(
            "the request is {size_bytes} bytes; the limit is {} bytes",
            limits::REQUEST_BYTES
        );
        return Err(status::TOO_LARGE.status(&detail));
    }
    Ok(())
}

fn key(key: &[u8], range_end: &[u8]) -> CheckResult {
    if key.is_empty() {
        return Err(status::EMPTY_KEY.into());
    }
    let size_bytes = key.len().max(range_end.len());
    if size_bytes > limits::KEY_BYTES {
        let detail = format!(
            "the key is {size_bytes} bytes; the limit is {} bytes",
            limits::KEY_BYTES
        );
        return Err(status::TOO_LARGE.status(&detail));
    }
    Ok(())
}

/// Validates a range request.
pub fn range(r: &PbRangeRequest) -> CheckResult {
    key(&r.key, &r.range_end)?;
    let sortable = (0..=2).contains(&r.sort_order) && (0..=4).contains(&r.sort_target);
    if sortable {
        Ok(())
    } else {
        Err(status::INVALID_SORT.into())
    }
}

/// Validates a put request.
pub fn put(r: &PbPutRequest) -> CheckResult {
    key(&r.key, &[])?;
    if r.ignore_value && !r.value.is_empty() {
        return Err(status::VALUE_PROVIDED.into());
    }
    if r.ignore_lease && r.lease != 0 {
        return Err(status::LEASE_PROVIDED.into());
    }
    Ok(())
}

/// Validates a delete request.
pub fn delete(r: &PbDeleteRequest) -> CheckResult {
    key(&r.key, &r.range_end)
}

/// Validates a transaction: first the operation counts and keys at every nesting level, then duplicate
/// writes.
pub fn txn(r: &PbTxnRequest) -> CheckResult {
    operations(r, limits::TXN_OPERATIONS, limits::TXN_DEPTH)?;
    writes(&r.success)?;
    writes(&r.failure)?;
    Ok(())
}

/// Checks one level of a transaction, whose longest list has `count` items, against what the levels above have left.
fn shape(count: usize, allowed: usize, depth: usize) -> CheckResult {
    if count > allowed {
        return Err(status::TOO_MANY_OPS.into());
    }
    if depth == 0 {
        let detail = format!(
            "transactions can be nested at most {} levels deep",
            limits::TXN_DEPTH
        );
        return Err(status::TOO_MANY_OPS.status(&detail));
    }
    Ok(())
}

fn operations(r: &PbTxnRequest, allowed: usize, depth: usize) -> CheckResult {
    let count = r.compare.len().max(r.success.len()).max(r.failure.len());
    shape(count, allowed, depth)?;
    for compare in &r.compare {
        key(&compare.key, &compare.range_end)?;
    }
    r.success
        .iter()
        .chain(&r.failure)
        .try_for_each(|op| operation(op, allowed - count, depth - 1))
}

fn operation(op: &PbTxnRequestOp, allowed: usize, depth: usize) -> CheckResult {
    match &op.request {
        Some(PbTxnOpRequest::RequestRange(r)) => range(r),
        Some(PbTxnOpRequest::RequestPut(r)) => put(r),
        Some(PbTxnOpRequest::RequestDeleteRange(r)) => delete(r),
        Some(PbTxnOpRequest::RequestTxn(r)) => operations(r, allowed, depth),
        None => Err(status::KEY_NOT_FOUND.into()),
    }
}

/// Whether no branch of a transaction contains a write.
pub fn is_read_only(r: &PbTxnRequest) -> bool {
    r.success.iter().chain(&r.failure).all(|op| match &op.request {
        Some(PbTxnOpRequest::RequestRange(_)) => true,
        Some(PbTxnOpRequest::RequestTxn(r)) => is_read_only(r),
        Some(PbTxnOpRequest::RequestPut(_) | PbTxnOpRequest::RequestDeleteRange(_)) | None => false,
    })
}

/// Whether a read-only transaction may be served from stale state, which requires that all its ranges are
/// serializable. A transaction with only comparisons has not opted in, so it is linearizable here, although
/// etcd serves it from the local member.
pub fn is_serializable(r: &PbTxnRequest) -> bool {
    let mut operations = r.success.iter().chain(&r.failure).peekable();
    operations.peek().is_some()
        && operations.all(|op| match &op.request {
            Some(PbTxnOpRequest::RequestRange(r)) => r.serializable,
            Some(PbTxnOpRequest::RequestTxn(r)) => is_serializable(r),
            Some(PbTxnOpRequest::RequestPut(_) | PbTxnOpRequest::RequestDeleteRange(_)) | None => false,
        })
}

/// Collects the keys and ranges that one branch writes. Fails if a key is put twice, or is both put and
/// deleted. The two branches of a nested transaction are mutually exclusive and may put the same key.
fn writes(ops: &[PbTxnRequestOp]) -> Result<WriteSet<Cow<'_, [u8]>>, Status> {
    let mut all = WriteSet::default();
    for op in ops {
        if let Some(PbTxnOpRequest::RequestDeleteRange(r)) = &op.request {
            let end = range_end(&r.key, &r.range_end);
            all.delete(Cow::from(&r.key), end.map(Cow::from));
        }
    }
    for op in ops {
        if let Some(PbTxnOpRequest::RequestTxn(r)) = &op.request {
            let mut nested = writes(&r.success)?;
            nested.merge(writes(&r.failure)?);
            if all.conflicts_with_puts_of(&nested) {
                return Err(status::DUPLICATE_KEY.into());
            }
            all.merge(nested);
        }
    }
    for op in ops {
        if let Some(PbTxnOpRequest::RequestPut(r)) = &op.request
            && !all.put(Cow::from(&r.key))
        {
            return Err(status::DUPLICATE_KEY.into());
        }
    }
    Ok(all)
}

/// Returns the exclusive end of a request's key range, or `None` if the range is unbounded.
pub fn range_end(key: &[u8], range_end: &[u8]) -> Option<Vec<u8>> {
    match range_end {
        [] => {
            let mut end = key.to_vec();
            end.push(0);
            Some(end)
        }
        [0] => None,
        end => Some(end.to_vec()),
    }
}

#[cfg(test)]
mod tests;
