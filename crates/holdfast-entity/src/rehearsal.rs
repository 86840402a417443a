//! Runs a handler against a recorded journal without performing anything, to find out whether a member would park it.
//!
//! Recorded steps return their results, in the recorded order. Any other step never returns. The rehearsal has passed once the
//! handler has asked for all recorded steps.

use crate::error::{Outcome, from_response};
use crate::keys::Keys;
use crate::replay::{Branch, REPLAY_TIMEOUT, Replay};
use crate::steps::{CURRENT, Steps, ended};
use crate::v1::{self, JournalStepKind as Kind};
use crate::{Error, HandlerError, Handlers, Invocation};
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

pub(crate) struct Rehearsal {
    is_durable: bool,
    /// Whether the handler only sets up its process, for which it must run until its first step.
    is_activation: bool,
    /// Set if the request IDs of its calls derive from it.
    keys: Option<Keys>,
    state: Mutex<State>,
    changed: Notify,
    closed: CancellationToken,
}

struct State {
    replay: Replay,
    /// The first step that the handler has asked for and that is not recorded.
    unrecorded: Option<v1::JournalStep>,
    /// Whether it waits for a recorded step that has not ended.
    is_waiting: bool,
    /// The children that it has started, by request ID.
    children: BTreeMap<String, v1::JournalStep>,
}

/// Returns why a member would park the invocation.
pub(crate) async fn rehearse(
    handlers: &dyn Handlers,
    invocation: Invocation,
    recorded: &v1::InvocationInfo,
) -> Result<(), String> {
    let kind = invocation.entity.split('/').next().unwrap_or_default();
    let rehearsal = Arc::new(Rehearsal {
        is_durable: handlers.is_durable(kind, &invocation.method),
        is_activation: invocation.is_read_only,
        keys: recorded.keyed.then(|| Keys::new(&invocation)),
        state: Mutex::new(State {
            replay: Replay::new(recorded),
            unrecorded: None,
            is_waiting: false,
            children: BTreeMap::new(),
        }),
        changed: Notify::new(),
        closed: CancellationToken::new(),
    });
    let _close = rehearsal.closed.clone().drop_guard();
    let deadline = invocation.deadline;
    let handler = CURRENT.scope(Steps::Rehearsal(rehearsal.clone()), handlers.invoke(invocation));
    let error = tokio::select! {
        biased;
        result = AssertUnwindSafe(handler).catch_unwind() => {
            result.map_or_else(|_| Some(HandlerError::Failed("the handler panicked".to_owned())), Result::err)
        }
        verdict = rehearsal.verdict(deadline) => return verdict,
    };
    let expected = rehearsal.state.lock().replay.expected();
    expected.map_or(Ok(()), |expected| Err(Replay::early_end(error, &expected)))
}

impl Rehearsal {
    /// Completes when the handler has asked for all recorded steps, or has stopped asking.
    async fn verdict(&self, deadline: Instant) -> Result<(), String> {
        loop {
            let changed = self.changed.notified();
            let until = match &*self.state.lock() {
                // What it would do with the answer to a new read is unknown.
                State {
                    unrecorded: Some(step),
                    ..
                } if step.kind() == Kind::JournalRead => return Ok(()),
                State { replay, .. } if replay.remaining() == 0 && !self.is_activation => return Ok(()),
                State {
                    unrecorded: None,
                    is_waiting: false,
                    ..
                } => deadline,
                State { .. } => Instant::now() + 2 * REPLAY_TIMEOUT,
            };
            if timeout_at(until, changed).await.is_ok() {
                continue;
            }
            let state = self.state.lock();
            return match (&state.unrecorded, state.replay.expected()) {
                (Some(asked), Some(_)) => Err(state.replay.mismatch(asked)),
                (None, Some(expected)) if state.replay.expects_changed_message() => Err(expected),
                (None, Some(expected)) if !state.is_waiting => {
                    Err(format!("the handler timed out, while {expected}"))
                }
                _ => Ok(()),
            };
        }
    }

    /// Returns what the handler has got for a step, after any retries.
    pub(crate) async fn step(&self, mut asked: v1::JournalStep) -> Outcome {
        if let Some(keys) = self.keys.as_ref().filter(|_| asked.kind() == Kind::JournalCall) {
            asked.request_id = keys.derive(&asked.request_id);
        }
        let tries = async {
            loop {
                let step = self.recorded(&asked).await;
                let outcome = step.result.clone().map_or(Ok(Vec::new()), from_response);
                let is_retried =
                    matches!(step.kind(), Kind::JournalCall | Kind::JournalRun) && !step.last_try;
                if !is_retried || !outcome.as_ref().is_err_and(Error::is_transient) {
                    return outcome;
                }
                let backoff = v1::JournalStep {
                    kind: Kind::JournalBackoff.into(),
                    ..step
                };
                if let Some(cancelled) = self.recorded(&backoff).await.result {
                    return from_response(cancelled);
                }
            }
        };
        self.closed
            .run_until_cancelled(tries)
            .await
            .unwrap_or_else(|| Err(ended()))
    }

    pub(crate) async fn start_child(&self, asked: v1::JournalStep) -> Result<String, Error> {
        let step = self
            .closed
            .run_until_cancelled(self.require(&asked))
            .await
            .ok_or_else(ended)?;
        let request_id = step.request_id.clone();
        self.state.lock().children.insert(request_id.clone(), step);
        Ok(request_id)
    }

    pub(crate) async fn child_result(&self, request_id: &str) -> Option<Outcome> {
        let step = self.state.lock().children.get(request_id).cloned()?;
        let step = self.closed.run_until_cancelled(self.in_turn(step)).await;
        Some(
            step.and_then(|step| step.result)
                .map_or_else(|| Err(ended()), from_response),
        )
    }

    /// Takes a recorded step that the handler does not wait for.
    pub(crate) fn claim(&self, asked: &v1::JournalStep) -> Option<v1::JournalStep> {
        self.change(|state| state.replay.claim(asked, true))
    }

    pub(crate) fn claim_message(&self, asked: &v1::JournalStep) {
        self.change(|state| state.replay.claim_message(asked));
    }

    pub(crate) fn times(&self) -> BTreeMap<String, u64> {
        self.state.lock().replay.times()
    }

    /// Returns the recorded step in its turn, if there is one and it has ended.
    async fn recorded(&self, asked: &v1::JournalStep) -> v1::JournalStep {
        self.in_turn(self.require(asked).await).await
    }

    /// Returns the recorded step, if there is one.
    async fn require(&self, asked: &v1::JournalStep) -> v1::JournalStep {
        if let Some(step) = self.change(|state| state.replay.claim(asked, self.is_durable)) {
            return step;
        }
        self.change(|state| {
            state.unrecorded.get_or_insert_with(|| asked.clone());
        });
        pending().await
    }

    /// Returns a step in its turn, if it has ended.
    async fn in_turn(&self, step: v1::JournalStep) -> v1::JournalStep {
        if !Replay::has_ended(&step) {
            self.change(|state| state.is_waiting = true);
            return pending().await;
        }
        loop {
            let changed = self.changed.notified();
            if self.state.lock().replay.is_turn_of(step.number)
                || timeout(REPLAY_TIMEOUT, changed).await.is_err()
            {
                break;
            }
        }
        self.change(|state| state.replay.take_turn(step.number));
        step
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }

    pub(crate) fn patched(&self, name: &str) -> bool {
        self.change(|state| state.replay.branch(name)) != Branch::Old
    }

    pub(crate) fn marked_patches(&self) -> Option<Vec<String>> {
        self.state.lock().replay.marked_patches()
    }
}
