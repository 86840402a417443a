//! What is remembered about a request: where its response is stored, for how long, and how it is looked up.
//!
//! A response is stored under a period, and the sweep deletes it when the next period has ended, which needs no index. With
//! a retention of `n` periods, the responses of `n` consecutive periods share one far enough ahead. A lookup reads that and
//! the one before it, for each retention that still has responses.

use bytes::Bytes;
use prost::Message as _;
use types::entity::{CANCELLED, ENTITY_CHOSEN_RETENTION_MS, ENTITY_RESPONSE_RETENTION_MS};

use crate::{Entity, Message, Response, Usage, keys, read};
use machine::record::{Space, encode};
use machine::view::{View, ViewError};

/// The end of a request or a step. It matches `OwnerResponse` tag for tag, which is what members store.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Outcome {
    #[prost(bytes = "bytes", tag = "1")]
    pub payload: Bytes,
    #[prost(message, optional, tag = "2")]
    pub error: Option<OutcomeError>,
    #[prost(fixed64, tag = "3")]
    pub request_digest: u64,
    /// Whether the request has not ended after all. Such an outcome is never stored.
    #[prost(bool, tag = "4")]
    pub is_running: bool,
    /// Whether it is parked, likewise.
    #[prost(bool, tag = "7")]
    pub is_parked: bool,
}

/// Why a request did not succeed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OutcomeError {
    /// An `EntityErrorKind`, of which [`ErrorKind`] has only some.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub message: String,
    #[prost(string, tag = "3")]
    pub class_info: String,
}

/// The errors that the state machine itself reports, numbered as in the public API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    Unavailable = 0,
    Rejected = 2,
    Failed = 3,
    Invalid = 5,
    Exhausted = 7,
    Cycle = 8,
}

/// How far a request is, numbered as in the public API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum RequestState {
    Pending = 0,
    Running = 1,
    Parked = 2,
    Done = 3,
}

impl Outcome {
    /// Decodes what a member has stored. Anything else counts as an empty response.
    pub fn read(bytes: &Bytes) -> Outcome {
        Outcome::decode(bytes.clone()).unwrap_or_default()
    }

    pub(crate) fn error(kind: ErrorKind, message: impl Into<String>) -> Outcome {
        Outcome {
            error: Some(OutcomeError {
                kind: kind as i32,
                message: message.into(),
                class_info: String::new(),
            }),
            ..Outcome::default()
        }
    }

    pub(crate) fn cancelled() -> Outcome {
        Outcome::error(ErrorKind::Rejected, CANCELLED)
    }

    pub(crate) fn is_failure(&self) -> bool {
        self.error
            .as_ref()
            .is_some_and(|error| error.kind != ErrorKind::Rejected as i32)
    }

    /// Describes a request that has not ended.
    pub(crate) fn unfinished(message: &Message, state: RequestState) -> Outcome {
        let word = match state {
            RequestState::Pending => "waits in the mailbox",
            RequestState::Parked => "is parked",
            RequestState::Running | RequestState::Done => "is still running",
        };
        let text = match message.error.as_str() {
            "" => format!("the request {word}"),
            error => format!("the request {word} after a failure: {error}"),
        };
        Outcome {
            request_digest: message.invocation.as_ref().map_or(0, |open| open.request_digest),
            is_running: true,
            is_parked: state == RequestState::Parked,
            ..Outcome::error(ErrorKind::Unavailable, text)
        }
    }
}

/// What is remembered for the retention.
#[derive(Clone, Copy)]
pub(crate) enum Stored {
    /// The response to a call, or the acknowledgement of a one-way message.
    Response,
    /// What the handler of a one-way message has returned.
    Result,
    /// That the entity was deleted. It has no request id.
    Deletion,
}

impl Usage {
    /// Returns the period under which to store a response now, and notes that lookups must include it.
    pub(crate) fn storage_period(&mut self, clock_ms: u64, is_chosen: bool) -> u64 {
        let retention_ms = match self.request_retention_ms {
            0 if is_chosen => ENTITY_CHOSEN_RETENTION_MS,
            configured => configured,
        };
        let retention = retention_ms.div_ceil(ENTITY_RESPONSE_RETENTION_MS).max(1);
        let period = shared_period(clock_ms, retention);
        if retention > 1 {
            self.retentions.insert(retention, period);
        }
        period
    }

    /// The longest retention that is set or that a stored response has; 0 for the shortest.
    pub(crate) fn longest_retention_ms(&self) -> u64 {
        let periods = self.retentions.keys().max().copied().unwrap_or(0);
        self.request_retention_ms
            .max(periods * ENTITY_RESPONSE_RETENTION_MS)
    }
}

fn shared_period(clock_ms: u64, retention: u64) -> u64 {
    (keys::period(clock_ms) / retention + 2) * retention - 2
}

/// Looks up the requests of one entity.
pub(crate) struct Lookup<'a> {
    pub view: &'a dyn View,
    pub space: Space,
    pub usage: &'a Usage,
    /// The partition clock, so that an outage does not use up the time in which a caller can retry.
    pub clock_ms: u64,
    pub name: &'a str,
    pub entity: &'a Entity,
}

impl Lookup<'_> {
    /// Returns the answer to a request that must not run again, as an encoded [`Outcome`].
    pub fn first_response(&self, request: &Response) -> Result<Option<Bytes>, ViewError> {
        let Some(link) = &request.step else {
            let is_same = |message: &Message| {
                message.request_id == request.request_id
                    && message.invocation.as_ref().is_some_and(|open| open.is_call)
            };
            return match self.unfinished(is_same) {
                Some((_, outcome)) => Ok(Some(encode(&outcome))),
                None => self.stored(Stored::Response, &request.request_id),
            };
        };
        let step = read::step(self.view, self.space, link.invocation, link.number)?;
        let step = step.filter(|step| step.target == self.name || link.entity == self.name);
        let outcome = match step {
            None => Outcome::error(ErrorKind::Invalid, "the calling handler has ended"),
            Some(step) if step.result.is_some() || step.callee == 0 => return Ok(step.result),
            Some(step) => match self.unfinished(|message| message.id == step.callee) {
                Some((_, outcome)) => outcome,
                None => Outcome::unfinished(&Message::default(), RequestState::Running),
            },
        };
        Ok(Some(encode(&outcome)))
    }

    /// Returns how far a caller's request is, unless it is unknown.
    pub fn progress(&self, request_id: &str) -> Result<Option<(RequestState, Outcome)>, ViewError> {
        let is_same = |message: &Message| message.request_id == request_id;
        if let Some(found) = self.unfinished(is_same) {
            return Ok(Some(found));
        }
        let pending = |message| {
            Some((
                RequestState::Pending,
                Outcome::unfinished(message, RequestState::Pending),
            ))
        };
        if let Some(message) = self.entity.messages.iter().find(|message| is_same(message)) {
            return Ok(pending(message));
        }
        let done = |bytes: Bytes| (RequestState::Done, Outcome::read(&bytes));
        if let Some(result) = self.stored(Stored::Result, request_id)? {
            return Ok(Some(done(result)));
        }
        // A message in the overflow has only its acknowledgement.
        let page = read::overflow(
            self.view,
            self.space,
            self.name,
            self.entity,
            &[],
            read::OVERFLOW_SCAN,
        )?;
        if let Some(message) = page.messages.iter().find(|message| is_same(message)) {
            return Ok(pending(message));
        }
        Ok(self.stored(Stored::Response, request_id)?.map(done))
    }

    /// Whether the entity was deleted within the retention.
    pub fn was_deleted(&self) -> Result<bool, ViewError> {
        Ok(self.stored(Stored::Deletion, "")?.is_some())
    }

    fn unfinished(&self, is_wanted: impl Fn(&Message) -> bool) -> Option<(RequestState, Outcome)> {
        let running = self
            .entity
            .running
            .iter()
            .map(|message| (message, RequestState::Running));
        let parked = self
            .entity
            .parked
            .iter()
            .map(|message| (message, RequestState::Parked));
        let (message, state) = running.chain(parked).find(|(message, _)| is_wanted(message))?;
        Some((state, Outcome::unfinished(message, state)))
    }

    fn stored(&self, what: Stored, request_id: &str) -> Result<Option<Bytes>, ViewError> {
        let hash = keys::request_hash(self.name, what, request_id);
        for &retention in [1].iter().chain(self.usage.retentions.keys()) {
            let current = shared_period(self.clock_ms, retention);
            for period in current.checked_sub(retention).into_iter().chain([current]) {
                if let Some(found) = self.view.get(&keys::response(self.space, period, &hash))? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }
}
