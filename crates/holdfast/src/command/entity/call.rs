//! `holdfast entity call`, `signal` and `result`.

use super::{SERVICE_HINT, Target, payload};
use crate::args::duration;
use crate::command::Session;
use crate::command::service::display::missing;
use crate::command::service::show::with_service_hint;
use crate::failure::{Failure, Result};
use crate::output::{json, one_line};
use holdfast_client::v1::{EntityCallKind, EntityErrorKind};
use holdfast_client::{ErrorKind, v1};
use serde_json::json;
use std::io::Read;
use std::time::Duration;
use types::entity::{ENTITY_PAYLOAD_BYTES, check_identifier};

/// Exceeds the default timeout of a handler, so that a slow one is answered.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(35);
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity result shop order/7 place-7
  holdfast entity result shop order/7 place-7 --wait

It fails with the request's error, and also if the request has not ended. JSON has its `state` and its `progress` in either case.")]
pub struct ResultArgs {
    #[command(flatten)]
    target: Target,
    /// The request ID of the call or the message
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    request_id: String,
    /// Wait until the request has ended or is parked
    #[arg(long)]
    wait: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity call bank account/ann deposit 100
  holdfast entity call bank account/ann deposit 100 --request-id pay-7   safe to retry
  holdfast entity call bank account/ann balance --read
  holdfast entity call bank account/ann deposit 5 --send --delay 1h      runs in an hour
  holdfast entity call bank account/ann transfer - < transfer.json

The call goes through a controller, and is retried while the entity's owner changes. Its default --timeout is 35s.")]
pub struct Args {
    #[command(flatten)]
    target: Target,
    /// Name of the handler
    #[arg(value_parser = method_name)]
    method: String,
    /// The handler's argument, up to 256 KiB, which the SDKs read as JSON; `-` reads it from standard input [default: null]
    #[arg(allow_negative_numbers = true)]
    payload: Option<String>,
    /// Run a handler that changes nothing, on the latest committed state
    #[arg(long, group = "kind")]
    read: bool,
    /// Like --read, but on the state in the owner's memory, which may be stale
    #[arg(long, group = "kind")]
    stale: bool,
    /// Commit a one-way message, and do not wait for its handler
    #[arg(long, group = "kind")]
    send: bool,
    /// With --send, deliver the message after this time, such as 30s
    #[arg(long, requires = "send", conflicts_with_all = ["read", "stale"], value_parser = duration)]
    delay: Option<Duration>,
    /// Calls with the same ID take effect once and get the same response, for `entities.request_retention` [default: random]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    request_id: Option<String>,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity signal shop order/7 approval true
  holdfast entity signal shop order/7 approval true --request-id place-7 --signal-id approve-7   safe to retry

It succeeds once the signal is stored, and fails if the request has ended. A signal that arrives early is kept.")]
pub struct SignalArgs {
    #[command(flatten)]
    target: Target,
    /// The name that the handler waits for
    #[arg(value_parser = method_name)]
    name: String,
    /// The value, up to 256 KiB, which the SDKs read as JSON; `-` reads it from standard input [default: null]
    #[arg(allow_negative_numbers = true)]
    payload: Option<String>,
    /// The request ID of the call or the message that gets the signal [default: the entity's current or next one]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    request_id: Option<String>,
    /// Signals with the same ID take effect once, for `entities.request_retention` [default: random]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    signal_id: Option<String>,
}

impl Args {
    fn kind(&self) -> EntityCallKind {
        match self {
            Args { read: true, .. } => EntityCallKind::CallRead,
            Args { stale: true, .. } => EntityCallKind::CallStale,
            Args { send: true, .. } => EntityCallKind::CallSend,
            Args { .. } => EntityCallKind::CallDurable,
        }
    }
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let Target { service, entity } = &args.target;
    let request_id = args.request_id.clone().unwrap_or_else(random_id);
    let call = v1::EntityCall {
        entity: entity.clone(),
        method: args.method.clone(),
        payload: read_payload(args.payload.as_deref())?,
        kind: args.kind().into(),
        request_id: request_id.clone(),
        delay_ms: u64::try_from(args.delay.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
        ..Default::default()
    };
    let response = session.call(session.cluster.call_entity(service, call)).await;
    let response =
        response.map_err(|error| failure(error, &args.target, &format!("--request-id {request_id}")))?;
    let mut shown = json!({"entity": entity, "request_id": request_id});
    if args.send {
        shown["done"] = "sent".into();
        return session.output.done(&shown, format!("message sent to {entity}"));
    }
    payload::set(&mut shown, "response", &response);
    payload::show(&session.output, &shown, |_| payload::text(&response))
}

/// `holdfast entity signal`.
pub async fn signal(session: &Session, args: SignalArgs) -> Result {
    let Target { service, entity } = &args.target;
    let signal_id = args.signal_id.unwrap_or_else(random_id);
    let call = v1::EntityCall {
        entity: entity.clone(),
        method: args.name.clone(),
        payload: read_payload(args.payload.as_deref())?,
        kind: EntityCallKind::CallSignal.into(),
        request_id: signal_id.clone(),
        signaled_request_id: args.request_id.unwrap_or_default(),
        ..Default::default()
    };
    let stored = session.call(session.cluster.call_entity(service, call)).await;
    stored.map_err(|error| failure(error, &args.target, &format!("--signal-id {signal_id}")))?;
    let shown = json!({"entity": entity, "signal_id": signal_id, "done": "signaled"});
    session
        .output
        .done(&shown, format!("signal {} sent to {entity}", args.name))
}

fn random_id() -> String {
    let random = env::Env::production().rng;
    format!("{:016x}{:016x}", random.next_u64(), random.next_u64())
}

/// `holdfast entity result`.
pub async fn result(session: &Session, args: ResultArgs) -> Result {
    use v1::RequestState::{RequestDone, RequestParked, RequestPending, RequestRunning};
    let Target { service, entity } = &args.target;
    let request_id = &args.request_id;
    let result = loop {
        let call = session
            .call(session.cluster.entity_result(service, entity, request_id))
            .await;
        let hint = format!(
            "a call is stored once its handler has made a step or has returned; see: holdfast entity get {service} {entity}"
        );
        match with_service_hint(session, service, call, hint).await? {
            result if args.wait && matches!(result.state(), RequestPending | RequestRunning) => {
                tokio::time::sleep(RESULT_POLL_INTERVAL).await
            }
            result => break result,
        }
    };
    let mut shown = json!({"entity": entity, "request_id": request_id, "state": json(&result)["state"]});
    payload::set(&mut shown, "progress", &result.progress);
    let Some(error) = &result.error else {
        payload::set(&mut shown, "response", &result.payload);
        return payload::show(&session.output, &shown, |_| payload::text(&result.payload));
    };
    if session.output.is_json() {
        shown["error"] = json(error);
        payload::show(&session.output, &shown, |_| String::new())?;
    }
    let mut message = format!("{entity}: {}", one_line(&error.message));
    if !result.progress.is_empty() {
        message += &format!("; its progress is {}", payload::text(&result.progress));
    }
    Err(match result.state() {
        RequestDone => Failure::failed(message),
        RequestParked => Failure::failed(message).with_hint(format!(
            "see its journal with: holdfast entity get {service} {entity}"
        )),
        RequestPending | RequestRunning => Failure::unavailable(message).with_hint("wait for it with --wait"),
    })
}

fn read_payload(argument: Option<&str>) -> Result<Vec<u8>> {
    if argument != Some("-") {
        return Ok(argument.unwrap_or_default().into());
    }
    let mut bytes = Vec::new();
    let mut input = std::io::stdin().take(ENTITY_PAYLOAD_BYTES as u64 + 1);
    let read = input.read_to_end(&mut bytes);
    match read.map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))? {
        0..=ENTITY_PAYLOAD_BYTES => Ok(bytes),
        _ => Err(Failure::usage(format!(
            "the payload exceeds the limit of {ENTITY_PAYLOAD_BYTES} bytes"
        ))),
    }
}

/// `same_id` is the option that makes a retry safe.
fn failure(error: holdfast_client::Error, target: &Target, same_id: &str) -> Failure {
    use EntityErrorKind::*;
    let Target { service, entity } = target;
    let retry = format!(
        "the call may have taken effect; check `holdfast entity shards {service}`, and retry with {same_id}"
    );
    let kind = match (error.entity_kind(), error.kind) {
        (Some(kind), _) => kind,
        (None, ErrorKind::Unknown) => return Failure::from(error).with_hint(retry),
        (None, _) => return missing(error, SERVICE_HINT),
    };
    let message = format!("{entity}: {}", one_line(&error.message));
    let hint = match kind {
        ErrorUnavailable | ErrorNotOwner => return Failure::unavailable(message).with_hint(retry),
        ErrorExhausted => {
            return Failure::unavailable(message).with_hint(format!("retry later with {same_id}"));
        }
        ErrorDenied => return Failure::from(error),
        ErrorRejected | ErrorCycle => "nothing was changed".to_owned(),
        ErrorFailed => format!("the state is unchanged; see: holdfast service logs {service}"),
        ErrorStopped => format!("resume it with: holdfast entity resume {service} {entity}"),
        ErrorInvalid => ErrorKind::Invalid.advice().to_owned(),
        ErrorUnimplemented => {
            format!("check the type and the method; `holdfast entity shards {service}` lists the types")
        }
        ErrorSchema => "deploy the version that has written this state, or a newer one".to_owned(),
    };
    Failure::failed(message).with_hint(hint)
}

pub fn method_name(text: &str) -> std::result::Result<String, String> {
    check_identifier("a method", text).map(|()| text.to_owned())
}
