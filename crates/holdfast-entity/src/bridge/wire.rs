//! The bridge's messages. Payloads and state are JSON text inside strings, so the bridge never parses them.

use crate::error::with_class;
use crate::steps::RunOptions;
use crate::{Effects, Error, ErrorKind, HandlerError, Schedule, TypeInfo, schedule, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// The part of a program's line that is read first, so that an error in the rest concerns only one request.
#[derive(Deserialize)]
pub struct Envelope {
    pub op: Op,
    pub id: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// [`Host`]. In a cluster, the reply comes when the member has stopped.
    Host,
    /// Makes the member give up its shards and stop. It has no reply.
    Drain,
    /// [`Call`].
    Call,
    /// [`Done`], with the ID of an [`Output::Invoke`]. It has no reply.
    Done,
    /// [`Step`]: an effect outside Holdfast. Before the reply, an [`Output::Execute`] asks for each try.
    Run,
    /// [`Done`] with only a response or an error, and the ID of an [`Output::Execute`]. It has no reply.
    Executed,
    /// [`Step`].
    Sleep,
    /// [`Step`]: returns the value of the signal `name`, or the result of the `child` with that request ID.
    Wait,
    /// [`Post`]: a signal or a cancellation, or the start of a child, which returns its request ID.
    Post,
    /// Ends the [`Op::Wait`] with this ID, so that it takes no signal. It has no reply.
    Abandon,
    /// [`Note`], with the ID of an [`Output::Invoke`]. It has no reply.
    Note,
    /// With the ID of an [`Output::Ping`]. It has no reply.
    Pong,
    /// [`Request`]: returns its result.
    Result,
    /// [`Request`]: returns its progress.
    Progress,
    /// [`Request`].
    CancelRequest,
    /// [`Kit`]: moves the test kit's clock.
    Advance,
    /// [`Kit`]: returns an entity's state in the test kit.
    GetState,
    /// [`Kit`]: replaces it.
    SetState,
}

#[derive(Deserialize)]
pub struct Host {
    pub types: Vec<Type>,
    /// The handlers, as `TYPE.METHOD`.
    #[serde(default)]
    pub methods: Vec<String>,
    /// Those that are durable.
    #[serde(default)]
    pub durable: BTreeSet<String>,
    /// The choice of the types that have made one.
    #[serde(default)]
    pub blocks_when_parked: BTreeMap<String, bool>,
    /// Keeps the test kit from replaying handlers.
    #[serde(default)]
    pub no_replay: bool,
    /// Uses a [`TestKit`](crate::TestKit) instead of the cluster.
    #[serde(default)]
    pub test: bool,
    pub handler_timeout_ms: Option<u64>,
    /// The pipe for a [`Pulse`](super::pulse::Pulse).
    pub pulse: Option<PathBuf>,
    /// Whether it knows [`Output::Ping`].
    #[serde(default)]
    pub answers_pings: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Type {
    name: String,
    schema: u32,
    supervision: Policy,
    singleton: bool,
    keep_active: bool,
    expire_after_ms: Option<u64>,
    has_activate: bool,
}

impl From<Type> for TypeInfo {
    fn from(info: Type) -> TypeInfo {
        TypeInfo {
            name: info.name,
            schema: info.schema,
            supervision: info.supervision.into(),
            singleton: info.singleton,
            keep_active: info.keep_active,
            expire_after: info.expire_after_ms.map(Duration::from_millis),
            has_activate: info.has_activate,
        }
    }
}

/// A [`v1::Supervision`]. Here and below, enums have their protobuf numbers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Policy {
    strategy: i32,
    max_restarts: u32,
    window_ms: u64,
    min_backoff_ms: u64,
    max_backoff_ms: u64,
}

impl From<Policy> for v1::Supervision {
    fn from(policy: Policy) -> v1::Supervision {
        v1::Supervision {
            strategy: policy.strategy,
            max_restarts: policy.max_restarts,
            window_ms: policy.window_ms,
            min_backoff_ms: policy.min_backoff_ms,
            max_backoff_ms: policy.max_backoff_ms,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Call {
    entity: String,
    method: String,
    payload: String,
    kind: i32,
    request_id: String,
    signaled_request_id: String,
    delay_ms: u64,
    traceparent: String,
    tracestate: String,
    pub timeout_ms: Option<u64>,
    /// For a handler's call, the ID of its invocation and the number of its earlier calls.
    pub parent: Option<(u64, u32)>,
    /// For a handler's call, another application than its own.
    pub application: Option<String>,
}

impl From<Call> for v1::EntityCall {
    fn from(call: Call) -> v1::EntityCall {
        v1::EntityCall {
            entity: call.entity,
            method: call.method,
            payload: call.payload.into_bytes(),
            kind: call.kind,
            request_id: call.request_id,
            delay_ms: call.delay_ms,
            chain: Vec::new(),
            traceparent: call.traceparent,
            tracestate: call.tracestate,
            step: None,
            generated_id: false,
            signaled_request_id: call.signaled_request_id,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The ID of the handler's invocation.
    pub parent: u64,
    pub name: String,
    /// Tells a `run` from others with its name.
    pub arguments: String,
    pub time_ms: u64,
    pub child: bool,
    attempts: Option<u32>,
    timeout_ms: Option<u64>,
    concurrency: Option<u32>,
    times_itself: bool,
}

#[derive(Deserialize)]
pub struct Post {
    /// The ID of the handler's invocation.
    pub parent: u64,
    pub action: Action,
}

impl Step {
    pub fn options(&self) -> RunOptions {
        RunOptions {
            attempts: self.attempts,
            timeout: self.timeout_ms.map(Duration::from_millis),
            concurrency: self.concurrency,
            times_itself: self.times_itself,
        }
    }
}

/// What a handler tells its journal without waiting.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Note {
    /// A patch whose new branch it takes.
    pub patch: Option<String>,
    pub deprecated: bool,
    pub progress: Option<String>,
    pub allow_cancel: bool,
    /// Messages for the outbox.
    pub messages: Vec<Action>,
    /// The key and the time of a new reading of the clock.
    pub now: Option<(String, u64)>,
}

#[derive(Deserialize)]
pub struct Request {
    pub entity: String,
    pub request_id: String,
    /// How long to wait for a result. Without it, an unfinished request is an error.
    pub timeout_ms: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Done {
    error: Option<Fault>,
    response: String,
    state: Option<String>,
    delete: bool,
    keep_active: Option<bool>,
    actions: Vec<Action>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Action {
    kind: i32,
    target: String,
    method: String,
    payload: String,
    delay_ms: u64,
    timer: String,
    supervision: Option<Policy>,
    request_id: String,
    /// With this, `timer` names the schedule to set.
    schedule: Option<Schedule>,
    /// With this, `timer` names the schedule to cancel.
    cancels_schedule: bool,
}

impl From<Action> for v1::EntityAction {
    fn from(action: Action) -> v1::EntityAction {
        v1::EntityAction {
            kind: action.kind,
            target: action.target,
            method: action.method,
            payload: action.payload.into_bytes(),
            delay_ms: action.delay_ms,
            timer: action.timer,
            supervision: action.supervision.map(Into::into),
            request_id: action.request_id,
            ..Default::default()
        }
    }
}

impl Done {
    pub fn into_result(self) -> Result<Effects, HandlerError> {
        if let Some(Fault {
            kind,
            message,
            class_info,
        }) = self.error
        {
            let message = with_class(v1::EntityError {
                kind,
                message,
                class_info,
            })
            .message;
            return Err(match v1::EntityErrorKind::try_from(kind).map(ErrorKind::from) {
                Ok(ErrorKind::Rejected) => HandlerError::Rejected(message),
                Ok(ErrorKind::Unimplemented) => HandlerError::Unimplemented(message),
                Ok(ErrorKind::Invalid) => HandlerError::Invalid(message),
                _ => HandlerError::Failed(message),
            });
        }
        let mut actions = Vec::with_capacity(self.actions.len());
        for mut action in self.actions {
            match action.schedule.take() {
                Some(schedule) => {
                    let set = schedule.set(&action.timer, &action.method, action.payload.as_bytes());
                    actions.push(set.map_err(|error| HandlerError::Invalid(error.message))?);
                }
                None if action.cancels_schedule => actions.extend(schedule::cancel(&action.timer)),
                None => actions.push(action.into()),
            }
        }
        Ok(Effects {
            response: self.response.into_bytes(),
            state: self.state.map(String::into_bytes),
            delete: self.delete,
            keep_active: self.keep_active,
            actions,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Kit {
    pub time_ms: u64,
    pub entity: String,
    pub schema: u32,
    pub state: String,
}

/// A [`v1::EntityError`].
#[derive(Serialize, Deserialize)]
pub struct Fault {
    kind: i32,
    message: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    class_info: String,
}

/// A line for the program.
#[derive(Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Output<'a> {
    /// The result of the program's request `id`.
    Reply {
        id: u64,
        payload: &'a str,
        error: Option<Fault>,
    },
    /// Runs a handler. The program responds with [`Op::Done`].
    Invoke {
        id: u64,
        entity: &'a str,
        schema: u32,
        state: Option<&'a str>,
        method: &'a str,
        payload: &'a str,
        sender: &'a str,
        request_id: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        traceparent: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        tracestate: &'a str,
        read_only: bool,
        /// Until [`Output::Live`], the only patches whose new branch it may take.
        #[serde(skip_serializing_if = "Option::is_none")]
        patches: Option<&'a [String]>,
        /// The recorded readings of the clock, by their keys.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        times: BTreeMap<String, u64>,
        /// The time on a test kit's clock.
        #[serde(skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    /// The invocation `id` has asked for all of its recorded steps.
    Live { id: u64 },
    /// The test kit's clock has moved during a step of the invocation `id`.
    Clock { id: u64, now_ms: u64 },
    /// Runs the function of the step `id`, which has this idempotency key. The program responds with [`Op::Executed`].
    Execute { id: u64, key: String, timeout_ms: u64 },
    /// The program responds with [`Op::Pong`] once its handlers have reacted to all earlier lines.
    Ping { id: u64 },
    /// The invocation's result is no longer needed. That is `quiet` unless it has timed out.
    Cancel { id: u64, quiet: bool },
}

impl Output<'_> {
    pub fn reply(id: u64, outcome: Result<Vec<u8>, Error>) -> Vec<u8> {
        let not_text = |_| Error::new(ErrorKind::Invalid, "the response is not UTF-8");
        let (payload, error) = match outcome.and_then(|bytes| String::from_utf8(bytes).map_err(not_text)) {
            Ok(payload) => (payload, None),
            Err(error) => {
                let v1::EntityError {
                    kind,
                    message,
                    class_info,
                } = error.into();
                (
                    String::new(),
                    Some(Fault {
                        kind,
                        message,
                        class_info,
                    }),
                )
            }
        };
        let payload = &payload;
        Output::Reply { id, payload, error }.line()
    }

    pub fn line(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("strings and numbers can be serialized");
        line.push(b'\n');
        line
    }
}
