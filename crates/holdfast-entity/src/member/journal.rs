//! The steps of one run of a handler: replays those that are recorded, and records new ones before they are performed.
//!
//! The handler's futures only queue steps. The entity's task [drives](Journal::drive) the commits, so that a step that the
//! handler abandons cannot leave one half done, and concurrent steps share them.
//!
//! ```text
//! step --recorded with a result?--> return it
//!   |  --recorded without one?----> commit again, which fences a deposed owner --> perform --> record the result
//!   '--new: wait until the rest is replayed, or else park --> commit --> perform --> record the result
//! ```
//!
//! - Reads are committed with the next step that writes. Until then nothing depends on them.
//! - Each try of a failed step, and the backoff before it, is a step of its own, so a rerun replays the retries too.
//! - When all of a handler's steps only wait, it is dropped, and later repeated.

mod driver;
mod replay;

pub(super) use driver::{Interruption, Origin, Progress};

use super::Runtime;
use crate::entity::millis;
use crate::error::{Outcome, from_response, to_response};
use crate::limits::{ENTITY_CONCURRENT_CALLS, ENTITY_PAYLOAD_BYTES, retry_delay_ms};
use crate::request::{commit_error, first_response, payload_digest};
use crate::router::{Attempts, check_size};
use crate::v1::{self, EntityCallKind, JournalStepKind as Kind, UpdateStatus};
use crate::{Error, ErrorKind, Router};
use driver::State;
use parking_lot::Mutex;
use prost::Message;
use replay::Replay;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The longest sleep for which a handler stays in memory.
const SHORT_SLEEP: Duration = Duration::from_secs(1);
/// How long a rerun may take to ask for its next recorded step, while a concurrent one that is new waits.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a call is sent again whose callee waits in an invocation.
const RESEND_DELAY: Duration = Duration::from_millis(500);
/// The delay before a result is committed again.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The request ID of an update that records a result.
const RESULT_ID: &str = "$step";

/// One run of a handler, as its calls and other steps see it.
pub(crate) struct Journal {
    runtime: Arc<Runtime>,
    /// The entity in whose task the handler runs.
    task: Option<Arc<str>>,
    /// False for a read-only call, and while the controllers do not know invocations.
    is_recorded: bool,
    is_durable: bool,
    started: Instant,
    state: Mutex<State>,
    /// Wakes the entity's task.
    work: Notify,
    /// Wakes the steps that wait for the state to change.
    changed: Notify,
    calls: Semaphore,
    closed: CancellationToken,
}

/// A step that is recorded.
struct Begun<'a> {
    step: v1::JournalStep,
    /// Whether this run has recorded it.
    is_new: bool,
    _permit: Option<SemaphorePermit<'a>>,
}

/// Counts a step as working, or as only waiting, until it is dropped.
struct Activity<'a> {
    journal: &'a Journal,
    awaited: Option<u32>,
}

impl Drop for Activity<'_> {
    fn drop(&mut self) {
        self.journal.state.lock().leave(self.awaited);
        self.journal.work.notify_one();
    }
}

fn ended() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the calling handler has ended, or will be repeated",
    )
}

impl Journal {
    /// Creates the journal of a handler that writes. `running` is its invocation, if it has one already.
    pub(super) fn new(
        runtime: &Arc<Runtime>,
        entity: &Arc<str>,
        method: &str,
        running: Option<&v1::EntityMessage>,
    ) -> Arc<Journal> {
        let kind = entity.split_once('/').unwrap_or_default().0;
        let is_recorded = runtime.shared.has_journals();
        Arc::new(Journal {
            is_recorded,
            is_durable: is_recorded && runtime.handlers.is_durable(kind, method),
            state: Mutex::new(State::new(running)),
            ..Journal::blank(runtime, Some(entity))
        })
    }

    /// Creates the journal of a handler whose calls are not recorded, and that runs on committed state.
    pub(super) fn unrecorded(runtime: &Arc<Runtime>, task: Option<&Arc<str>>) -> Arc<Journal> {
        let journal = Journal::blank(runtime, task);
        journal.state.lock().is_released = true;
        Arc::new(journal)
    }

    fn blank(runtime: &Arc<Runtime>, task: Option<&Arc<str>>) -> Journal {
        Journal {
            runtime: runtime.clone(),
            task: task.cloned(),
            is_recorded: false,
            is_durable: false,
            started: Instant::now(),
            state: Mutex::new(State::new(None)),
            work: Notify::new(),
            changed: Notify::new(),
            calls: Semaphore::new(ENTITY_CONCURRENT_CALLS),
            closed: CancellationToken::new(),
        }
    }

    /// Returns when the handler times out.
    pub(super) fn deadline(&self) -> Instant {
        self.state.lock().renewed_at.unwrap_or(self.started) + self.runtime.handler_timeout
    }

    /// Restarts the handler's timeout. The calls of a handler that is not durable do not.
    fn renew(&self, step: &v1::JournalStep) {
        if self.is_durable || step.kind() != Kind::JournalCall {
            self.state.lock().renewed_at = Some(Instant::now());
        }
    }

    /// Waits until `condition` holds for the state.
    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }

    fn activity(&self, awaited: Option<u32>) -> Activity<'_> {
        self.state.lock().enter(awaited);
        self.work.notify_one();
        Activity {
            journal: self,
            awaited,
        }
    }

    /// Runs a step once the state that the handler has read is committed, unless the handler ends first.
    async fn perform<T>(&self, step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let perform = async {
            self.announce_step();
            self.wait_until(|state| state.is_released).await;
            step.await
        };
        tokio::select! {
            biased;
            () = self.closed.cancelled() => Err(ended()),
            result = perform => result,
        }
    }

    /// Makes a valid call for the handler.
    pub(crate) async fn call(&self, router: &Router, mut call: v1::EntityCall, deadline: Instant) -> Outcome {
        let is_step = call.step.take().is_some() && self.is_recorded;
        match call.kind() {
            EntityCallKind::CallDurable if is_step => self.perform(self.write(router, call, deadline)).await,
            EntityCallKind::CallRead | EntityCallKind::CallStale if is_step => {
                self.perform(self.read(router, call, deadline)).await
            }
            // A program may keep the router beyond its handler.
            _ if self.state.lock().is_released => {
                self.announce_step();
                router.send(call, deadline, &mut Attempts::default()).await
            }
            _ => {
                self.perform(router.send(call, deadline, &mut Attempts::default()))
                    .await
            }
        }
    }

    /// Moves a deadline that the handler has chosen by as much as its own has moved.
    fn extend(&self, deadline: Instant) -> Instant {
        deadline + (self.deadline() - (self.started + self.runtime.handler_timeout))
    }

    async fn read(&self, router: &Router, call: v1::EntityCall, deadline: Instant) -> Outcome {
        let mut step = step_of(Kind::JournalRead, &call);
        if let Some(result) = self.claim(&step).and_then(|recorded| recorded.result) {
            return from_response(result);
        }
        let _working = self.activity(None);
        let outcome = router
            .send(call, self.extend(deadline), &mut Attempts::default())
            .await;
        let outcome = outcome.map_err(Error::truncated);
        step.result = Some(to_response(outcome.clone()));
        self.state.lock().add_read(step);
        outcome
    }

    async fn write(&self, router: &Router, call: v1::EntityCall, deadline: Instant) -> Outcome {
        let mut asked = step_of(Kind::JournalCall, &call);
        if self.is_durable {
            asked.request_id = self.state.lock().request_id_for(&asked);
        }
        let mut tries = 0;
        loop {
            let mut begun = self.begin(self.next_try(&asked, tries)).await?;
            let outcome = match begun.step.result.take() {
                Some(result) => from_response(result),
                None => self.deliver(router, &call, &begun, deadline).await?,
            };
            if let Some(outcome) = self.settle(begun, outcome, tries).await {
                return outcome;
            }
            tries += 1;
        }
    }

    /// Sends a recorded call until the journal has its result. Fails only at a deadline before the handler's own.
    async fn deliver(
        &self,
        router: &Router,
        call: &v1::EntityCall,
        begun: &Begun<'_>,
        deadline: Instant,
    ) -> Result<Outcome, Error> {
        let number = begun.step.number;
        let call = v1::EntityCall {
            request_id: begun.step.request_id.clone(),
            step: Some(self.state.lock().link(number)),
            ..call.clone()
        };
        let mut is_new = begun.is_new;
        loop {
            let working = self.activity(None);
            let mut attempts = Attempts::default();
            attempts.is_new = std::mem::take(&mut is_new);
            attempts.detaches = self.is_durable;
            let until = if self.is_durable {
                Instant::now() + self.runtime.handler_timeout / 3
            } else {
                self.extend(deadline)
            };
            match router.send(call.clone(), until, &mut attempts).await {
                Ok(response) if attempts.is_journaled => return Ok(Ok(response)),
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    if !self.is_durable && until <= Instant::now() && until < self.deadline() {
                        return Err(error);
                    }
                }
                outcome => {
                    if let Some(recorded) = self.record(number, outcome).await {
                        return Ok(recorded);
                    }
                }
            }
            self.renew(&begun.step);
            drop(working);
            let _waiting = self.activity(self.is_durable.then_some(number));
            sleep(RESEND_DELAY).await;
        }
    }

    /// Performs an effect outside Holdfast, unless its result is recorded.
    pub(crate) async fn run<F: Future<Output = Outcome>>(
        &self,
        name: &str,
        mut action: impl FnMut() -> F,
    ) -> Outcome {
        let asked = v1::JournalStep {
            kind: Kind::JournalRun.into(),
            method: name.to_owned(),
            ..Default::default()
        };
        let run = async {
            let mut tries = 0;
            loop {
                let mut begun = self.begin(self.next_try(&asked, tries)).await?;
                let outcome = match begun.step.result.take() {
                    Some(result) => from_response(result),
                    None => {
                        let _working = self.activity(None);
                        let outcome = action().await.and_then(check_result);
                        self.record(begun.step.number, outcome).await.ok_or_else(ended)?
                    }
                };
                if let Some(outcome) = self.settle(begun, outcome, tries).await {
                    return outcome;
                }
                tries += 1;
            }
        };
        self.perform(run).await
    }

    pub(crate) async fn sleep(&self, time: Duration) -> Result<(), Error> {
        let asked = v1::JournalStep {
            kind: Kind::JournalSleep.into(),
            digest: millis(time),
            delay_ms: millis(time),
            cancelable: true,
            ..Default::default()
        };
        self.perform(self.pass_time(asked)).await
    }

    async fn pass_time(&self, asked: v1::JournalStep) -> Result<(), Error> {
        let Begun { step, is_new, .. } = self.begin(asked).await?;
        if let Some(result) = step.result {
            self.state.lock().has_seen_error = true;
            return from_response(result).map(drop);
        }
        let from = if is_new { Instant::now() } else { self.started };
        let end = from.checked_add(Duration::from_millis(step.delay_ms));
        let is_short =
            end.is_some_and(|end| end <= Instant::now() + SHORT_SLEEP.min(self.runtime.handler_timeout / 2));
        let _activity = self.activity((!is_short).then_some(step.number));
        match end {
            Some(end) if step.delay_ms > 0 => sleep_until(end).await,
            Some(_) => {}
            None => std::future::pending().await,
        }
        self.renew(&step);
        Ok(())
    }

    /// Returns the step for one try of a call or an effect. A handler that has seen an error is presumably compensating,
    /// which a cancellation must not cut short.
    fn next_try(&self, asked: &v1::JournalStep, tries: u32) -> v1::JournalStep {
        v1::JournalStep {
            cancelable: !self.state.lock().has_seen_error,
            last_try: !self.is_durable || tries + 1 >= self.runtime.shared.max_attempts(),
            ..asked.clone()
        }
    }

    /// Notes the outcome of a try. Returns it for the handler, or else waits for the next try.
    async fn settle(&self, begun: Begun<'_>, outcome: Outcome, tries: u32) -> Option<Outcome> {
        let step = begun.step.clone();
        drop(begun);
        self.renew(&step);
        self.state
            .lock()
            .replay
            .note_result(step.number, outcome.as_ref().err());
        if step.last_try || !outcome.as_ref().is_err_and(Error::is_transient) {
            self.state.lock().has_seen_error |= outcome.is_err();
            return Some(outcome);
        }
        let backoff = v1::JournalStep {
            kind: Kind::JournalBackoff.into(),
            delay_ms: retry_delay_ms(tries),
            ..step
        };
        self.pass_time(backoff).await.err().map(Err)
    }

    fn claim(&self, asked: &v1::JournalStep) -> Option<v1::JournalStep> {
        let claimed = self.state.lock().claim(asked, self.is_durable)?;
        self.changed.notify_waiters();
        Some(claimed)
    }

    /// Returns the recorded step that matches `asked`, or records that. Unless it has ended, the owner is confirmed.
    async fn begin(&self, asked: v1::JournalStep) -> Result<Begun<'_>, Error> {
        if !self.is_recorded {
            let message = "this step needs cluster version 14; upgrade all controllers";
            return Err(Error::new(ErrorKind::Unimplemented, message));
        }
        let recorded = self.claim(&asked);
        let is_new = recorded.is_none();
        let step = match recorded {
            Some(step) if Replay::has_ended(&step) => {
                return Ok(Begun {
                    step,
                    is_new,
                    _permit: None,
                });
            }
            Some(step) => step,
            None => {
                self.await_replay(&asked).await;
                asked
            }
        };
        let permit = if step.kind() == Kind::JournalCall {
            self.calls.acquire().await.ok()
        } else {
            None
        };
        let _working = self.activity(None);
        let committed = self.state.lock().queue(step, is_new)?;
        self.work.notify_one();
        // Without an answer the handler is about to be dropped, and must not see an error.
        let Ok(step) = committed.await else {
            return std::future::pending().await;
        };
        let step = step?;
        self.renew(&step);
        Ok(Begun {
            step,
            is_new,
            _permit: permit,
        })
    }

    /// Holds back a new step until the handler has asked for all recorded ones. If it does not, it has changed its course.
    async fn await_replay(&self, asked: &v1::JournalStep) {
        let _working = self.activity(None);
        loop {
            let remaining = self.state.lock().replay.remaining();
            if remaining == 0 {
                return;
            }
            let advanced = self.wait_until(|state| state.replay.remaining() < remaining);
            if tokio::time::timeout(REPLAY_TIMEOUT.min(self.runtime.handler_timeout / 2), advanced)
                .await
                .is_err()
            {
                self.state.lock().diverge(asked);
                self.work.notify_one();
                return std::future::pending().await;
            }
        }
    }

    /// Stores a step's outcome unless it has one, and returns the one that counts. Returns `None` if a callee will store it.
    async fn record(&self, number: u32, outcome: Outcome) -> Option<Outcome> {
        let outcome = outcome.map_err(Error::truncated);
        let link = self.state.lock().link(number);
        let update = v1::EntityUpdate {
            entity: link.entity.clone(),
            responses: vec![v1::RememberedResponse {
                request_id: RESULT_ID.to_owned(),
                response: to_response(outcome.clone()).encode_to_vec(),
                step: Some(link),
            }],
            ..Default::default()
        };
        loop {
            let result = self.runtime.shared.store.try_commit(update.clone()).await;
            match (result.status(), first_response(&result, RESULT_ID, 0)) {
                (UpdateStatus::UpdateCommitted, _) => return Some(outcome),
                (_, Some(first)) => return (!first.running).then(|| from_response(first)),
                (UpdateStatus::UpdateInvalid, None) => return Some(Err(commit_error(&result))),
                (_, None) => sleep(RECORD_RETRY_DELAY).await,
            }
            // An outage of the controllers is no failure of the handler, and would make it repeat the effect.
            self.state.lock().renewed_at = Some(Instant::now());
        }
    }
}

fn step_of(kind: Kind, call: &v1::EntityCall) -> v1::JournalStep {
    v1::JournalStep {
        kind: kind.into(),
        target: call.entity.clone(),
        method: call.method.clone(),
        digest: payload_digest(&call.payload),
        request_id: call.request_id.clone(),
        ..Default::default()
    }
}

fn check_result(result: Vec<u8>) -> Outcome {
    let checked = check_size("the step's result", result.len(), ENTITY_PAYLOAD_BYTES);
    checked.map_or_else(
        |message| Err(Error::new(ErrorKind::Invalid, message)),
        |()| Ok(result),
    )
}
