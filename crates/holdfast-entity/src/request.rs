//! What the controllers remember about a request, and how a retry is distinguished from a reuse of its ID.

use crate::error::{Outcome, from_response, to_response};
use crate::v1::{self, UpdateStatus};
use crate::{Error, ErrorKind};
use prost::Message;
use serde_json::Value;

/// Hashes a payload. JSON texts that differ only in spacing or in the order of keys have the same hash, because each SDK
/// and each process encodes in its own way.
pub(crate) fn payload_digest(payload: &[u8]) -> u64 {
    match serde_json::from_slice::<Value>(if payload.is_empty() { b"null" } else { payload }) {
        Ok(mut value) => {
            value.sort_all_objects();
            hash(value.to_string().as_bytes())
        }
        Err(_) => hash(payload),
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let hash = blake3::hash(bytes);
    u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}

/// Identifies what a caller asks for. A handler's call has 0, because its argument may differ when the handler is repeated.
pub(crate) fn digest(call: &v1::EntityCall) -> u64 {
    if !call.chain.is_empty() {
        return 0;
    }
    let mut text = format!("{} {} {}", call.kind, call.method, payload_digest(&call.payload));
    if call.kind() == v1::EntityCallKind::CallSignal {
        text = format!("{text} {}", call.signaled_request_id);
    }
    hash(text.as_bytes())
}

/// Returns the request of a call as the controllers look it up.
pub(crate) fn identify(call: &v1::EntityCall) -> v1::RememberedResponse {
    v1::RememberedResponse {
        request_id: call.request_id.clone(),
        response: Vec::new(),
        step: call.step.clone(),
        chosen: is_chosen(call),
    }
}

/// Whether the call's request ID is its caller's own, which may be repeated much later.
pub(crate) fn is_chosen(call: &v1::EntityCall) -> bool {
    !call.generated_id && call.step.is_none()
}

pub(crate) fn remember(
    call: &v1::EntityCall,
    request_digest: u64,
    outcome: &Outcome,
) -> v1::RememberedResponse {
    let response = v1::OwnerResponse {
        request_digest,
        ..to_response(outcome.clone())
    };
    v1::RememberedResponse {
        response: response.encode_to_vec(),
        ..identify(call)
    }
}

/// Returns the answer to a request whose ID already has the response `stored`.
pub(crate) fn repeat(stored: &[u8], request_digest: u64) -> v1::OwnerResponse {
    let error = match v1::OwnerResponse::decode(stored) {
        Ok(first) if request_digest == 0 || [0, request_digest].contains(&first.request_digest) => {
            return first;
        }
        Ok(_) => Error::new(
            ErrorKind::Invalid,
            "the request ID was already used for another method, argument or kind of call",
        ),
        Err(error) => Error::new(
            ErrorKind::Unavailable,
            format!("cannot decode the stored response: {error}"),
        ),
    };
    to_response(Err(error))
}

/// Returns the answer to a request for which an earlier commit has stored one.
pub(crate) fn first_response(
    result: &v1::UpdateResult,
    request_id: &str,
    request_digest: u64,
) -> Option<v1::OwnerResponse> {
    let first = result
        .duplicates
        .iter()
        .find(|first| first.request_id == request_id)?;
    Some(repeat(&first.response, request_digest))
}

/// Returns why an update was not committed.
pub(crate) fn commit_error(result: &v1::UpdateResult) -> Error {
    let kind = match result.status() {
        UpdateStatus::UpdateNotOwner => ErrorKind::NotOwner,
        UpdateStatus::UpdateInvalid => ErrorKind::Invalid,
        UpdateStatus::UpdateExhausted => ErrorKind::Exhausted,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, result.message.as_str())
}

/// Returns the update that stores a caller's one-way message or signal, without an epoch. A controller commits it itself while the
/// entity has no owner.
pub fn message_update(call: &v1::EntityCall) -> v1::EntityUpdate {
    let (kind, request_id) = match call.kind() {
        v1::EntityCallKind::CallSignal => (v1::EntityActionKind::ActionSignal, &call.signaled_request_id),
        _ => (v1::EntityActionKind::ActionSend, &call.request_id),
    };
    v1::EntityUpdate {
        entity: call.entity.clone(),
        responses: vec![remember(call, digest(call), &Ok(Vec::new()))],
        actions: vec![v1::EntityAction {
            method: call.method.clone(),
            payload: call.payload.clone(),
            delay_ms: call.delay_ms,
            kind: kind.into(),
            request_id: request_id.clone(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Interprets the result of a [`message_update`].
///
/// # Errors
///
/// As for [`Router::call`](crate::Router::call).
pub fn message_outcome(call: &v1::EntityCall, result: v1::UpdateResult) -> Result<(), Error> {
    if result.status() == UpdateStatus::UpdateCommitted {
        return Ok(());
    }
    let first = first_response(&result, &call.request_id, digest(call));
    first
        .map_or_else(|| Err(commit_error(&result)), from_response)
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(method: &str, payload: &str) -> v1::EntityCall {
        v1::EntityCall {
            method: method.into(),
            payload: payload.into(),
            ..Default::default()
        }
    }

    #[test]
    fn only_the_same_request_gets_the_first_response() {
        let first = call("pay", r#"{"to": "bob", "amount": 1}"#);
        let stored = remember(&first, digest(&first), &Ok(b"paid".into())).response;
        let answer = |call| from_response(repeat(&stored, digest(&call))).map_err(|error| error.kind);
        assert_eq!(
            answer(call("pay", r#"{"amount":1,"to":"bob"}"#)),
            Ok(b"paid".into())
        );
        assert_eq!(
            answer(call("pay", r#"{"amount":2,"to":"bob"}"#)),
            Err(ErrorKind::Invalid)
        );
        assert_eq!(
            answer(call("refund", r#"{"amount":1,"to":"bob"}"#)),
            Err(ErrorKind::Invalid)
        );
        assert_eq!(digest(&call("get", "")), digest(&call("get", "null")));
    }
}
