//! The steps of a handler in the test kit. The handler stays in memory, and is rehearsed against its journal before each step.

use super::Store;
use super::clock::{Task, Timer, TimerKey};
use crate::error::{Outcome, to_response};
use crate::keys::Keys;
use crate::rehearsal::rehearse;
use crate::replay::marker;
use crate::steps::{Post, RunOptions, ended, execute, step_of};
use crate::v1::{self, JournalStepKind as Kind};
use crate::{Error, ErrorKind, Invocation, check_call, limits};
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// The tries of a durable handler's step: the default of `max_attempts`.
const STEP_TRIES: u32 = 5;
/// The number of steps after which a handler is rehearsed only when its journal has doubled.
const REHEARSED_STEPS: usize = 64;

pub(crate) struct Run {
    pub(super) store: Arc<Store>,
    task: u64,
    pub(super) invocation: Invocation,
    is_durable: bool,
    pub(super) keys: Keys,
    pub(super) journal: Mutex<Journal>,
    diverged: Notify,
    pub(super) closed: CancellationToken,
}

#[derive(Default)]
pub(super) struct Journal {
    pub steps: Vec<v1::JournalStep>,
    /// The steps that have ended since the last one began.
    returned: Vec<u32>,
    has_seen_error: bool,
    mismatch: Option<String>,
}

impl Journal {
    pub fn push(&mut self, step: v1::JournalStep) -> u32 {
        let number = self.steps.len() as u32;
        let follows = std::mem::take(&mut self.returned);
        self.steps.push(v1::JournalStep {
            number,
            follows,
            last_try: true,
            ..step
        });
        number
    }

    /// Notes that the handler gets the outcome of a step.
    pub fn end(&mut self, number: u32, outcome: &Outcome) {
        self.steps[number as usize].result = Some(to_response(outcome.clone()));
        self.returned.push(number);
        self.has_seen_error |= outcome.is_err();
    }
}

/// Counts a step in one of its task's counters until it is dropped.
pub(super) struct Open<'a>(&'a Run, fn(&mut Task) -> &mut usize);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.touch(|task| *self.1(task) -= 1);
    }
}

/// Removes a timer whose step is abandoned.
struct Scheduled<'a>(&'a Store, TimerKey);

impl Drop for Scheduled<'_> {
    fn drop(&mut self) {
        self.0
            .change(|records| records.clock.end_timer(self.1, Err(ended())));
    }
}

impl Run {
    pub(super) fn new(store: &Arc<Store>, task: u64, invocation: &Invocation) -> Arc<Run> {
        let kind = invocation.entity.split('/').next().unwrap_or_default();
        Arc::new(Run {
            store: store.clone(),
            task,
            is_durable: store.handlers.is_durable(kind, &invocation.method),
            keys: Keys::new(invocation),
            invocation: invocation.clone(),
            journal: Mutex::default(),
            diverged: Notify::new(),
            closed: CancellationToken::new(),
        })
    }

    /// Completes with the reason if a cluster would park the handler.
    pub(super) async fn mismatch(&self) -> String {
        self.diverged.notified().await;
        self.journal.lock().mismatch.clone().unwrap_or_default()
    }

    pub(super) fn touch(&self, change: impl FnOnce(&mut Task)) {
        self.store
            .change(|records| records.clock.touch(self.task, change));
    }

    pub(super) fn open(&self, counter: fn(&mut Task) -> &mut usize) -> Open<'_> {
        self.touch(|task| *counter(task) += 1);
        Open(self, counter)
    }

    /// Records a step around `perform`, which does not run if the step is cancelled.
    pub(super) async fn step(
        &self,
        asked: v1::JournalStep,
        perform: impl Future<Output = Outcome>,
    ) -> Outcome {
        let is_timed = matches!(asked.kind(), Kind::JournalSleep | Kind::JournalWait);
        let step = async {
            let working = self.open(|task| &mut task.working);
            if Post::sends_outbox(asked.kind()) {
                self.send_outbox()?;
            }
            let is_signal = asked.kind() == Kind::JournalSend;
            // A sleep without any delay would count as ended.
            let number = self.journal.lock().push(v1::JournalStep { delay_ms: 1, ..asked });
            // A cluster repeats any other handler only after a crash.
            if self.is_durable || is_timed {
                self.rehearse().await;
            }
            let is_cancellable = is_timed || !(is_signal || self.journal.lock().has_seen_error);
            let mut is_cancelled = false;
            self.touch(|task| is_cancelled = is_cancellable && std::mem::take(&mut task.is_cancelling));
            drop(working);
            let outcome = if is_cancelled {
                Err(Error::new(ErrorKind::Rejected, limits::CANCELLED))
            } else {
                perform.await
            };
            self.journal.lock().end(number, &outcome);
            outcome
        };
        self.closed
            .run_until_cancelled(step)
            .await
            .unwrap_or_else(|| Err(ended()))
    }

    /// Does not return if the handler would take another course when it is repeated.
    pub(super) async fn rehearse(&self) {
        let count = self.journal.lock().steps.len();
        if !self.store.records.lock().replays || (count > REHEARSED_STEPS && !count.is_power_of_two()) {
            return;
        }
        let recorded = v1::InvocationInfo {
            journal: self.journal.lock().steps.clone(),
            ..Default::default()
        };
        if let Err(mismatch) = rehearse(&*self.store.handlers, self.invocation.clone(), &recorded).await {
            self.park(mismatch).await;
        }
    }

    /// Ends the run as one that a cluster would park. Does not return.
    pub(super) async fn park(&self, reason: String) {
        self.journal.lock().mismatch.get_or_insert(reason);
        self.diverged.notify_one();
        std::future::pending::<()>().await;
    }

    async fn retry<F: Future<Output = Outcome>>(
        &self,
        attempts: Option<u32>,
        mut action: impl FnMut() -> F,
    ) -> Outcome {
        for _ in 1..attempts.unwrap_or(if self.is_durable { STEP_TRIES } else { 1 }) {
            let outcome = action().await;
            if !outcome.as_ref().is_err_and(Error::is_transient) {
                return outcome;
            }
        }
        action().await
    }

    pub(crate) async fn call(&self, mut call: v1::EntityCall) -> Outcome {
        check_call(&call)?;
        let mut asked = step_of(&call);
        call.request_id = self.keys.derive(&call.request_id);
        let perform = async {
            let _waiting = self.open(|task| &mut task.waiting);
            self.retry(None, || {
                self.store.call(call.clone(), self.invocation.deadline).boxed()
            })
            .await
        };
        if asked.kind() == Kind::JournalCall {
            return self.step(asked, perform).await;
        }
        let outcome = perform.await;
        asked.result = Some(to_response(outcome.clone()));
        let mut journal = self.journal.lock();
        let number = journal.push(asked);
        journal.returned.push(number);
        outcome
    }

    pub(crate) async fn effect<F: Future<Output = Outcome>>(
        &self,
        asked: v1::JournalStep,
        options: RunOptions,
        mut action: impl FnMut(String, Duration) -> F,
    ) -> Outcome {
        let key = self.keys.for_effect(&asked, true);
        let limit = options.timeout.unwrap_or(super::MESSAGE_TIMEOUT);
        let name = asked.method.clone();
        let perform = async {
            let _working = self.open(|task| &mut task.working);
            let _permit = match options.concurrency {
                Some(concurrency) => Some(self.store.permits.acquire(&name, concurrency).await),
                None => None,
            };
            self.retry(options.attempts, || {
                execute(action(key.clone(), limit), limit, options)
            })
            .await
        };
        self.step(asked, perform).await
    }

    pub(crate) async fn wait(&self, asked: v1::JournalStep) -> Outcome {
        let signal = (asked.kind() == Kind::JournalWait).then(|| asked.method.clone());
        let delay_ms = asked.delay_ms;
        let perform = async {
            let is_sleep = signal.is_none();
            let (done, outcome) = oneshot::channel();
            let timer = Timer {
                task: self.task,
                signal,
                done,
            };
            let key = self.store.change(|records| records.schedule(timer, delay_ms));
            let _scheduled = Scheduled(&self.store, key);
            tokio::select! {
                biased;
                outcome = outcome => outcome.unwrap_or_else(|_| Err(ended())),
                never = self.store.skip_sleeps(), if is_sleep => match never {},
            }
        };
        self.step(asked, perform).await
    }

    pub(crate) fn mark(&self, patch: &str, is_deprecated: bool) {
        let step = marker(patch, is_deprecated);
        let mut journal = self.journal.lock();
        let is_marker = |step: &&v1::JournalStep| {
            matches!(step.kind(), Kind::JournalPatch | Kind::JournalDeprecatedPatch)
        };
        if journal
            .steps
            .iter()
            .filter(is_marker)
            .all(|earlier| earlier.method != patch)
        {
            journal.push(step);
        }
    }

    /// The time on the kit's clock, in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.store
            .started_ms
            .saturating_add(self.store.records.lock().clock.now_ms)
    }

    pub(crate) fn observe(&self, reading: v1::JournalStep) {
        self.journal.lock().push(reading);
    }

    /// The kit has one application, whose entities also stand for those of others.
    pub(crate) async fn call_application(&self, asked: v1::JournalStep, mut call: v1::EntityCall) -> Outcome {
        call.request_id = self.keys.for_post(&asked);
        let perform = async {
            let _waiting = self.open(|task| &mut task.waiting);
            self.store.call(call, self.invocation.deadline).boxed().await
        };
        self.step(asked, perform).await
    }

    pub(crate) fn set_progress(&self, progress: Vec<u8>) {
        self.touch(|task| task.progress = progress);
    }

    pub(crate) fn allow_cancel(&self) {
        self.journal.lock().has_seen_error = false;
    }
}
