//! Merges the results of one entity's consecutive handlers into one update.

use super::cache::Cached;
use super::table::Call;
use crate::error::{Outcome, to_response};
use crate::limits::{ENTITY_ACTIONS, ENTITY_PAYLOAD_BYTES, ENTITY_STATE_BYTES, ENTITY_UPDATE_HANDLERS};
use crate::request::remember;
use crate::router::{check_data_size, check_payload, check_size};
use crate::{
    ACTIVATE, EXPIRE, Effects, Error, ErrorKind, FAILED, HandlerError, TERMINATED, TypeInfo, schedule, v1,
};
use prost::Message;
use std::borrow::Cow;

/// Maximum size of the responses and actions of one update, in bytes. With the state, it fits into one commit.
const EFFECTS_BYTES: usize = 1024 * 1024;

pub(super) type HandlerResult = Result<Effects, HandlerError>;

/// A reason to run a handler whose effects are committed.
pub(super) enum Job {
    Activate,
    /// A message, or the request of the running invocation.
    Message(v1::EntityMessage),
    Call(Call),
}

impl Job {
    /// Identifies the job among those of its entity.
    pub(super) fn id(&self) -> Cow<'_, str> {
        match self {
            Job::Activate => ACTIVATE.into(),
            Job::Message(message) if message.method == ACTIVATE => ACTIVATE.into(),
            Job::Message(v1::EntityMessage {
                invocation: Some(open),
                ..
            }) => open.handler_id.as_str().into(),
            Job::Message(message) if !message.handler_id.is_empty() => message.handler_id.as_str().into(),
            Job::Message(message) => format!("$message-{}", message.id).into(),
            Job::Call(call) => call.request.request_id.as_str().into(),
        }
    }

    pub(super) fn method(&self) -> &str {
        match self {
            Job::Activate => ACTIVATE,
            Job::Message(message) => &message.method,
            Job::Call(call) => &call.request.method,
        }
    }

    /// Whether its outcome goes to a caller, who may have stopped waiting.
    pub(super) fn is_call(&self) -> bool {
        match self {
            Job::Activate => false,
            Job::Message(message) => message.invocation.as_ref().is_some_and(|open| open.is_call),
            Job::Call(_) => true,
        }
    }

    /// Whether the IDs that it derives depend on its content. Work that began without that keeps its IDs.
    pub(super) fn is_keyed(&self) -> bool {
        match self {
            Job::Message(message) => message
                .invocation
                .as_ref()
                .map_or(!message.handler_id.is_empty(), |open| open.keyed),
            Job::Activate | Job::Call(_) => true,
        }
    }

    pub(super) fn is_expiry(&self) -> bool {
        matches!(self, Job::Message(message) if message.method == EXPIRE)
    }

    /// Whether its caller would repeat it after a failure, and with it the steps that it has made.
    pub(super) fn is_retried_by_caller(&self) -> bool {
        match self {
            Job::Activate => false,
            Job::Message(message) => message.invocation.as_ref().is_some_and(|open| open.retried),
            Job::Call(call) => call.request.step.as_ref().is_some_and(|link| link.retried),
        }
    }

    /// Checks a handler's effects, and decides which errors are failures. Only a call has a caller to report the others to.
    pub(super) fn classify(&self, result: HandlerResult, info: &TypeInfo) -> HandlerResult {
        let checked = result.and_then(|mut effects| {
            let response = (!self.is_call()).then(|| std::mem::take(&mut effects.response));
            check_effects(&effects, info).map_err(HandlerError::Invalid)?;
            if matches!(self, Job::Message(message) if !message.request_id.is_empty()) {
                effects.response = response.unwrap_or(effects.response);
            }
            Ok(effects)
        });
        checked.map_err(|error| match (self, error) {
            (_, error) if self.is_call() => error,
            (_, error) if self.method() == ACTIVATE => {
                HandlerError::Failed(format!("the activation failed: {error}"))
            }
            (_, error @ HandlerError::Rejected(_)) => error,
            (Job::Message(message), HandlerError::Unimplemented(text))
                if [FAILED, TERMINATED].contains(&message.method.as_str()) =>
            {
                HandlerError::Rejected(text)
            }
            (_, error) => HandlerError::Failed(error.to_string()),
        })
    }
}

fn effects_bytes(effects: &Effects) -> usize {
    effects.response.len() + effects.actions.iter().map(Message::encoded_len).sum::<usize>()
}

/// The expiry timer takes one of an update's actions.
fn max_actions(info: &TypeInfo) -> usize {
    ENTITY_ACTIONS - usize::from(info.expire_after.is_some())
}

/// Checks the limits that keep a commit within its size. The controllers check the others.
pub(super) fn check_effects(effects: &Effects, info: &TypeInfo) -> Result<(), String> {
    check_data_size("the response", effects.response.len(), ENTITY_PAYLOAD_BYTES)?;
    check_data_size(
        "the state",
        effects.state.as_ref().map_or(0, Vec::len),
        ENTITY_STATE_BYTES,
    )?;
    check_size("the handler's output", effects_bytes(effects), EFFECTS_BYTES)?;
    let count = effects.actions.len();
    let limit = max_actions(info);
    if count > limit {
        return Err(format!(
            "the handler has {count} messages, timers and other actions, but the limit is {limit}"
        ));
    }
    if effects
        .actions
        .iter()
        .filter(|action| !schedule::is_own(action))
        .any(|action| action.method.starts_with('$') || action.timer.starts_with('$'))
    {
        return Err("names of methods and timers that start with $ are reserved".to_owned());
    }
    Ok(())
}

/// A message succeeds whatever its handler returns, but only a result within the limit can be kept.
fn check_result(response: Vec<u8>) -> Outcome {
    check_payload("the handler has succeeded, but its response", response.len())?;
    Ok(response)
}

/// Converts a handler's error for its caller, with a bounded length.
pub(super) fn to_error(error: HandlerError) -> Error {
    Error::from(error).truncated()
}

/// Handlers that have run and are not committed yet.
#[derive(Default)]
pub(super) struct Batch {
    /// Without the entity's name, epoch and version.
    pub(super) update: v1::EntityUpdate,
    pub(super) jobs: Vec<(Job, Outcome)>,
    bytes: usize,
    renews_expiry: bool,
}

impl Batch {
    /// Returns the state on which the next handler runs.
    pub(super) fn state<'a>(&'a self, entity: &'a Cached) -> Option<&'a v1::EntityState> {
        self.update.state.as_ref().or(entity.state.as_ref())
    }

    /// Returns whether `job` can follow the batch's handlers. A repeated request must meet its first response in the store.
    pub(super) fn admits(&self, job: &Job) -> bool {
        let is_repeated = |id: &str| {
            self.update
                .responses
                .iter()
                .any(|earlier| earlier.request_id == id)
        };
        self.jobs.len() < ENTITY_UPDATE_HANDLERS
            && !self.update.delete
            && self.update.failure.is_none()
            && !matches!(job, Job::Call(call) if is_repeated(&call.request.request_id))
    }

    /// Returns whether `job` is a timer that the batch's handlers have replaced or cancelled.
    pub(super) fn supersedes(&self, job: &Job) -> bool {
        let Job::Message(message) = job else { return false };
        let is_replaced = self
            .update
            .actions
            .iter()
            .any(|action| action.timer == message.timer);
        !message.timer.is_empty() && (is_replaced || (job.is_expiry() && self.renews_expiry))
    }

    /// Returns whether a result can be committed with the batch. A failure is committed alone, so that a new version
    /// after it shows that the supervisor has intervened.
    pub(super) fn fits(&self, result: &HandlerResult, info: &TypeInfo) -> bool {
        self.jobs.is_empty()
            || match result {
                Err(error) => !matches!(error, HandlerError::Failed(_)),
                Ok(effects) => {
                    self.update.actions.len() + effects.actions.len() <= max_actions(info)
                        && self.bytes + effects_bytes(effects) <= EFFECTS_BYTES
                }
            }
    }

    /// Adds a result from [`Job::classify`].
    pub(super) fn add(&mut self, job: Job, result: HandlerResult, entity: &Cached, info: &TypeInfo) {
        let outcome = match result {
            Ok(effects) => check_result(self.merge(&job, effects, entity, info)),
            Err(error) => Err(to_error(error)),
        };
        let failure = outcome
            .as_ref()
            .err()
            .filter(|error| error.kind == ErrorKind::Failed);
        self.update.failure = failure.map(|error| v1::HandlerFailure {
            message: if let Job::Message(message) = &job {
                message.id
            } else {
                0
            },
            error: error.message.clone(),
            ..Default::default()
        });
        match &job {
            Job::Call(call) => {
                let update = &mut self.update;
                update
                    .responses
                    .push(remember(&call.request, call.digest, &outcome));
                update.traceparents.extend(crate::trace::sampled(&call.request));
            }
            Job::Message(message) if failure.is_none() => {
                self.update.consumed.push(message.id);
                if !message.request_id.is_empty() {
                    self.update
                        .results
                        .insert(message.id, to_response(outcome.clone()).encode_to_vec());
                }
            }
            Job::Message(_) | Job::Activate => {}
        }
        self.jobs.push((job, outcome));
    }

    fn merge(&mut self, job: &Job, effects: Effects, entity: &Cached, info: &TypeInfo) -> Vec<u8> {
        self.bytes += effects_bytes(&effects);
        let is_created = effects.state.is_some() && self.state(entity).is_none();
        let update = &mut self.update;
        let by_default = (is_created && info.keep_active).then_some(true);
        update.keep_active = effects.keep_active.or(update.keep_active).or(by_default);
        update.actions.extend(effects.actions);
        update.delete = effects.delete;
        if effects.delete {
            update.state = None;
            update.keep_active = None;
        } else if let Some(data) = effects.state {
            update.state = Some(v1::EntityState {
                schema: info.schema,
                data,
            });
        }
        let is_use = is_created || job.method() != ACTIVATE;
        self.renews_expiry |= is_use && info.expire_after.is_some() && self.state(entity).is_some();
        effects.response
    }

    /// Makes the only job's outcome the end of its invocation.
    pub(super) fn end_invocation(&mut self, mut invocation: v1::InvocationUpdate) {
        let outcome = self
            .jobs
            .last()
            .map_or(Ok(Vec::new()), |(_, outcome)| outcome.clone());
        invocation.response = Some(to_response(outcome).encode_to_vec());
        let update = &mut self.update;
        update.invocation = Some(invocation);
        update.responses.clear();
        update.consumed.clear();
        update.results.clear();
        if let Some(failure) = &mut update.failure {
            failure.message = 0;
        }
    }

    /// Completes the update after the last handler.
    pub(super) fn finish(&mut self, info: &TypeInfo) {
        let update = &mut self.update;
        if let Some(delay) = info.expire_after.filter(|_| self.renews_expiry && !update.delete) {
            update.actions.push(v1::EntityAction {
                method: EXPIRE.to_owned(),
                timer: EXPIRE.to_owned(),
                delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
                ..Default::default()
            });
        }
        let spawns = update
            .actions
            .iter()
            .any(|action| action.kind() == v1::EntityActionKind::ActionSpawn);
        update.supervision = (spawns || update.failure.is_some()).then_some(info.supervision);
    }
}

#[cfg(test)]
mod tests;
