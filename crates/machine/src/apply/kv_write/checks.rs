//! The checks that reject a put or a delete before it writes anything.
//!
//! Do not reword the refusal messages that start with `etcdserver:`: etcd clients match on them.

use types::limits;

use crate::apply::{CommandError, Context, refusal, refusal_with_detail};
use crate::command::{DeleteRangeRequest, PutRequest};
use crate::outcome::{Refusal, RefusalKind};
use crate::record::kv::{self, Namespace};
use crate::record::{Space, key};
use crate::view::{View, ViewError};

/// Stateless validation of a put.
pub(in crate::apply) fn check_put(request: &PutRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(refusal(RefusalKind::EmptyKey, "etcdserver: key is not provided"));
    }
    if request.key.len() > limits::KEY_BYTES {
        let text = format!(
            "key must be at most {} bytes, got {}",
            limits::KEY_BYTES,
            request.key.len()
        );
        return Err(refusal(RefusalKind::Invalid, text));
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(refusal(RefusalKind::Invalid, "etcdserver: value is provided"));
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(refusal(RefusalKind::Invalid, "etcdserver: lease is provided"));
    }
    Ok(())
}

/// Stateless validation of a delete.
pub(in crate::apply) fn check_delete(request: &DeleteRangeRequest) -> Result<(), Refusal> {
    if request.key.is_empty() {
        return Err(refusal(RefusalKind::EmptyKey, "etcdserver: key is not provided"));
    }
    Ok(())
}

/// Rejects a request that is too large for a log entry.
pub(in crate::apply) fn check_size(encoded_bytes: usize) -> Result<(), Refusal> {
    if encoded_bytes > limits::REQUEST_BYTES {
        return Err(refusal(RefusalKind::Invalid, "etcdserver: request is too large"));
    }
    Ok(())
}

/// Rejects a write that would exceed the namespace's quota.
pub fn check_quota(metadata: &Namespace, more_bytes: u64) -> Result<(), Refusal> {
    let quota = metadata.quota_bytes();
    let used = metadata.used_bytes();
    if more_bytes > 0 && used.saturating_add(more_bytes) > quota {
        let text =
            format!("namespace quota exceeded: {used} of {quota} bytes used, {more_bytes} more needed");
        return Err(refusal_with_detail(
            RefusalKind::NoSpace,
            text,
            quota.min(i64::MAX as u64) as i64,
        ));
    }
    Ok(())
}

/// Rejects a reference to a lease that does not exist.
pub(in crate::apply) fn check_lease(
    context: &Context<'_>,
    space: Space,
    id: i64,
) -> Result<(), CommandError> {
    if id != 0 && context.overlay.read(&key::lease(space, id))?.is_none() {
        return Err(refusal(
            RefusalKind::LeaseNotFound,
            "etcdserver: requested lease not found",
        )
        .into());
    }
    Ok(())
}

/// Rejects `ignore_value` and `ignore_lease` for a key that does not exist.
pub(in crate::apply) fn check_key_exists(
    context: &Context<'_>,
    space: Space,
    request: &PutRequest,
) -> Result<(), CommandError> {
    let keeps = request.ignore_value || request.ignore_lease;
    if keeps && context.overlay.get(&key::head(space, &request.key))?.is_none() {
        return Err(refusal(RefusalKind::KeyNotFound, "etcdserver: key not found").into());
    }
    Ok(())
}

/// Bytes that a put adds to the history. With `ignore_value`, the existing value is stored again.
pub(in crate::apply) fn put_bytes(
    context: &Context<'_>,
    space: Space,
    request: &PutRequest,
) -> Result<u64, ViewError> {
    let existing_bytes = if request.ignore_value {
        kv::head(&context.overlay, space, &request.key)?.map_or(0, |record| record.kv.value.len())
    } else {
        0
    };
    Ok((request.key.len() + request.value.len() + existing_bytes) as u64)
}
