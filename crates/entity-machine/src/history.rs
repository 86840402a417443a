//! The invocations that have ended last. Successes have a ring of their own, so that they do not displace the failures.

use bytes::Bytes;
use machine::record::key::{self, Kind};
use machine::record::{Space, decode};
use machine::view::{View, ViewError};
use types::entity::ENTITY_HISTORY;

use crate::{Cancellation, Message, Outcome, OutcomeError, Usage, keys, read};

/// Maximum length of an error in the history, in bytes.
const ERROR_BYTES: usize = 256;

/// See `FinishedInvocation` in `entities.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Finished {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(uint64, tag = "2")]
    pub id: u64,
    #[prost(string, tag = "3")]
    pub method: String,
    #[prost(string, tag = "4")]
    pub request_id: String,
    #[prost(message, optional, tag = "5")]
    pub error: Option<OutcomeError>,
    #[prost(bool, tag = "6")]
    pub is_cancelled: bool,
    #[prost(uint32, tag = "7")]
    pub steps: u32,
    #[prost(uint64, tag = "8")]
    pub duration_ms: u64,
    #[prost(uint64, tag = "9")]
    pub ended_wall_ms: u64,
}

impl Finished {
    /// Describes a message that ends now, unless it has made no step.
    pub(crate) fn of(name: &str, message: &Message, response: &Bytes, clock_ms: u64) -> Option<Finished> {
        let open = message.invocation.as_ref().filter(|open| open.next_step > 0)?;
        let error = Outcome::read(response).error.map(|error| OutcomeError {
            kind: error.kind,
            message: error.message[..error.message.floor_char_boundary(ERROR_BYTES)].to_owned(),
            class_info: String::new(),
        });
        Some(Finished {
            entity: name.to_owned(),
            id: message.id,
            method: message.method.clone(),
            request_id: message.request_id.clone(),
            error,
            is_cancelled: open.cancellation() != Cancellation::None,
            steps: open.next_step,
            duration_ms: clock_ms.saturating_sub(open.opened_ms),
            ended_wall_ms: 0,
        })
    }

    /// Counts it, and returns the key of the oldest entry of its ring.
    pub(crate) fn allocate(&self, space: Space, usage: &mut Usage) -> Bytes {
        let is_failure = self.error.is_some();
        let count = if is_failure {
            &mut usage.failed
        } else {
            &mut usage.succeeded
        };
        *count += 1;
        let slot = *count % ENTITY_HISTORY;
        keys::join(
            space,
            Kind::EntityHistory,
            &[&[is_failure.into()], &slot.to_be_bytes()],
        )
    }
}

/// Reads those of the entities with a prefix, the latest first.
pub(crate) fn list(view: &dyn View, space: Space, prefix: &str) -> Result<Vec<Finished>, ViewError> {
    let (from, to) = key::family(space, Kind::EntityHistory);
    let mut found = Vec::new();
    read::visit(view, &from, &to, |_, value| {
        let finished: Finished = decode("a history record", Bytes::copy_from_slice(value))?;
        found.extend(finished.entity.starts_with(prefix).then_some(finished));
        Ok(true)
    })?;
    found.sort_by_key(|finished| std::cmp::Reverse((finished.ended_wall_ms, finished.id)));
    Ok(found)
}
