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

mod calls;
mod driver;
mod posts;
mod runs;
mod signals;
mod state;

pub(super) use driver::{Interruption, Origin, Progress};

use super::Runtime;
use super::batch::Job;
use crate::error::{Outcome, from_response, to_response};
use crate::keys::Keys;
use crate::limits::{ENTITY_CONCURRENT_CALLS, retry_delay_ms};
use crate::replay::{REPLAY_TIMEOUT, Replay};
use crate::request::{commit_error, first_response};
use crate::steps::{Post, ended};
use crate::v1::{self, JournalStepKind as Kind, UpdateStatus};
use crate::{Error, ErrorKind, Invocation};
use parking_lot::Mutex;
use prost::Message;
use state::State;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// The longest sleep for which a handler stays in memory.
const SHORT_SLEEP: Duration = Duration::from_secs(1);
/// The delay before a result is committed again.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The request ID of an update that records a result.
const RESULT_ID: &str = "$step";

/// One run of a handler, as its calls and other steps see it.
pub(crate) struct Journal {
    runtime: Arc<Runtime>,
    /// The entity in whose task the handler runs.
    task: Option<Arc<str>>,
    /// False for a read-only call.
    is_recorded: bool,
    is_durable: bool,
    /// See [`Job::is_keyed`].
    is_keyed: bool,
    /// See [`crate::Handlers::blocks_when_parked`].
    blocks_when_parked: bool,
    keys: OnceLock<Keys>,
    /// Whether a failure of the handler may lead to another run for the same request.
    is_retried: bool,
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
    _call_permit: Option<SemaphorePermit<'a>>,
    _run_permit: Option<OwnedSemaphorePermit>,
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

/// Counts an effect as running or as throttled until it is dropped. That time does not count towards the handler's timeout.
struct Counted<'a>(&'a Journal, fn(&mut State) -> &mut usize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.renew_from(Instant::now());
        *self.1(&mut self.0.state.lock()) -= 1;
        self.0.changed.notify_waiters();
    }
}

impl Journal {
    /// Creates the journal of a handler that writes.
    pub(super) fn new(runtime: &Arc<Runtime>, entity: &Arc<str>, job: &Job) -> Arc<Journal> {
        let kind = entity.split_once('/').unwrap_or_default().0;
        let is_durable = runtime.handlers.is_durable(kind, job.method());
        let running = match job {
            Job::Message(message) => Some(message),
            Job::Activate | Job::Call(_) => None,
        };
        Arc::new(Journal {
            is_recorded: true,
            is_keyed: job.is_keyed(),
            blocks_when_parked: runtime.handlers.blocks_when_parked(kind).unwrap_or(true),
            is_durable,
            is_retried: is_durable || !job.is_call() || job.is_retried_by_caller(),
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
            is_keyed: false,
            blocks_when_parked: true,
            keys: OnceLock::new(),
            is_retried: false,
            started: Instant::now(),
            state: Mutex::new(State::new(None)),
            work: Notify::new(),
            changed: Notify::new(),
            calls: Semaphore::new(ENTITY_CONCURRENT_CALLS),
            closed: CancellationToken::new(),
        }
    }

    /// Notes the request, before its handler runs.
    pub(super) fn identify(&self, invocation: &Invocation) {
        self.keys.get_or_init(|| Keys::new(invocation));
    }

    pub(crate) fn keys(&self) -> &Keys {
        self.keys
            .get()
            .expect("a handler that records steps is identified")
    }

    /// See [`Keys::name_messages`].
    pub(super) fn name_messages(&self, actions: &mut [v1::EntityAction]) {
        self.keys().name_messages(actions);
    }

    /// Returns when the handler times out.
    pub(super) fn deadline(&self) -> Instant {
        let state = self.state.lock();
        let start = match state.executing + state.throttled {
            0 => state.renewed_at.unwrap_or(self.started),
            _ => Instant::now(),
        };
        start + self.runtime.handler_timeout
    }

    fn count(&self, counter: fn(&mut State) -> &mut usize) -> Counted<'_> {
        *counter(&mut self.state.lock()) += 1;
        Counted(self, counter)
    }

    /// Restarts the handler's timeout. The calls of a handler that is not durable do not.
    fn renew(&self, step: &v1::JournalStep) {
        if self.is_durable || step.kind() != Kind::JournalCall {
            self.renew_from(Instant::now());
        }
    }

    fn renew_from(&self, start: Instant) {
        let renewed_at = &mut self.state.lock().renewed_at;
        *renewed_at = Some(start).max(*renewed_at);
    }

    /// Holds back a step's result until the handler has done what it had done when it first got it. A handler that does not
    /// get there gets the result anyway, and its next step shows whether it has changed its course.
    async fn await_turn(&self, number: u32) {
        if !self.state.lock().replay.is_turn_of(number) {
            let _working = self.activity(None);
            self.await_claims(|state| state.replay.is_turn_of(number)).await;
        }
        let mut state = self.state.lock();
        if !state.replay.take_turn(number) {
            state.returned.push(number);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until `condition` holds. Returns false if the handler stops asking for recorded steps before that.
    async fn await_claims(&self, condition: impl Fn(&State) -> bool) -> bool {
        let limit = REPLAY_TIMEOUT.min(self.runtime.handler_timeout / 4);
        while !condition(&self.state.lock()) {
            let remaining = self.state.lock().replay.remaining();
            let advanced = self.wait_until(|state| condition(state) || state.replay.remaining() < remaining);
            if timeout(limit, advanced).await.is_err() {
                return false;
            }
        }
        true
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

    pub(crate) async fn sleep(&self, asked: v1::JournalStep) -> Result<(), Error> {
        self.perform(self.pass_time(asked)).await
    }

    async fn pass_time(&self, asked: v1::JournalStep) -> Result<(), Error> {
        let Begun { step, is_new, .. } = self.begin(asked).await?;
        if let Some(result) = step.result {
            self.await_turn(step.number).await;
            self.state.lock().has_seen_error = true;
            return from_response(result).map(drop);
        }
        let from = if is_new { Instant::now() } else { self.started };
        let end = from.checked_add(Duration::from_millis(step.delay_ms));
        let is_short =
            end.is_some_and(|end| end <= Instant::now() + SHORT_SLEEP.min(self.runtime.handler_timeout / 2));
        let activity = self.activity((!is_short).then_some(step.number));
        match end {
            Some(end) if step.delay_ms > 0 => sleep_until(end).await,
            Some(_) => {}
            None => std::future::pending().await,
        }
        drop(activity);
        self.await_turn(step.number).await;
        self.renew(&step);
        Ok(())
    }

    /// Returns the step for one try of a call or an effect. A handler that has seen an error is presumably compensating,
    /// which a cancellation must not cut short.
    fn next_try(&self, asked: &v1::JournalStep, tries: u32, attempts: Option<u32>) -> v1::JournalStep {
        let default = || {
            if self.is_durable {
                self.runtime.shared.max_attempts()
            } else {
                1
            }
        };
        v1::JournalStep {
            cancelable: self.is_cancellable(),
            last_try: tries + 1 >= attempts.unwrap_or_else(default),
            ..asked.clone()
        }
    }

    /// Notes the outcome of a try. Returns it for the handler, or else waits for the next try.
    async fn settle(&self, begun: Begun<'_>, outcome: Outcome, tries: u32) -> Option<Outcome> {
        let step = begun.step.clone();
        drop(begun);
        self.await_turn(step.number).await;
        self.renew(&step);
        self.state
            .lock()
            .replay
            .note_result(&step, outcome.as_ref().err());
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
            let message = "a read-only call cannot take this step";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let recorded = self.claim(&asked);
        let is_new = recorded.is_none();
        let step = match recorded {
            Some(step) if Replay::has_ended(&step) => {
                return Ok(Begun {
                    step,
                    is_new,
                    _call_permit: None,
                    _run_permit: None,
                });
            }
            Some(step) if asked.concurrency > 0 => v1::JournalStep {
                concurrency: asked.concurrency,
                delay_ms: asked.delay_ms,
                ..step
            },
            Some(step) => step,
            None => {
                self.await_replay(&asked).await;
                asked
            }
        };
        if step.concurrency > 0 {
            return self.begin_with_permit(step, is_new).await;
        }
        let permit = if step.kind() == Kind::JournalCall {
            self.calls.acquire().await.ok()
        } else {
            None
        };
        Ok(Begun {
            step: self.submit(step, is_new, None).await?,
            is_new,
            _call_permit: permit,
            _run_permit: None,
        })
    }

    /// Commits a step, and returns it with the result that the controllers have given it, if any.
    async fn submit(
        &self,
        step: v1::JournalStep,
        is_new: bool,
        action: Option<v1::EntityAction>,
    ) -> Result<v1::JournalStep, Error> {
        let _working = self.activity(None);
        if is_new && Post::sends_outbox(step.kind()) && self.has_children() {
            self.state.lock().send_outbox()?;
        }
        let committed = self.state.lock().queue(step, is_new, action)?;
        self.work.notify_one();
        // Without an answer the handler is about to be dropped, and must not see an error.
        let Ok(step) = committed.await else {
            return std::future::pending().await;
        };
        step.inspect(|step| self.renew(step))
    }

    /// Holds back a new step until the handler has asked for all recorded ones. If it does not, it has changed its course.
    async fn await_replay(&self, asked: &v1::JournalStep) {
        let _working = self.activity(None);
        if !self.await_claims(|state| state.replay.remaining() == 0).await {
            self.state.lock().diverge(asked);
            self.work.notify_one();
            std::future::pending::<()>().await;
        }
    }

    /// Stores a step's outcome unless it has one, and returns the one that counts. Returns `None` if a callee will store it.
    async fn record(&self, number: u32, outcome: Outcome) -> Option<Outcome> {
        let outcome = outcome.map_err(Error::truncated);
        let link = self.state.lock().link(number, false);
        let update = v1::EntityUpdate {
            entity: link.entity.clone(),
            responses: vec![v1::RememberedResponse {
                request_id: RESULT_ID.to_owned(),
                response: to_response(outcome.clone()).encode_to_vec(),
                step: Some(link),
                chosen: false,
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
            self.renew_from(Instant::now());
        }
    }
}
