//! The side of a journal that its entity's task runs: it commits the queued steps, and decides when to drop the handler.

use super::Journal;
use crate::limits::{ENTITY_ACTIONS, ENTITY_JOURNAL_BYTES, ENTITY_JOURNAL_STEPS};
use crate::replay::{REPLAY_TIMEOUT, Replay};
use crate::request::commit_error;
use crate::v1::{self, UpdateStatus};
use crate::{Error, ErrorKind};
use prost::Message;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a handler whose steps all wait may take to begin another, before it is suspended.
const SUSPENSION_DELAY: Duration = Duration::from_millis(50);
/// How often a handler in a long step is checked for having been removed by an operator.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Size of the steps after which a commit takes no more. With a request and one more step, they fit into it.
const COMMIT_BYTES: usize = 512 * 1024;

type Committed = Result<v1::JournalStep, Error>;

/// What a handler runs on.
pub(in crate::member) struct Origin {
    pub entity: String,
    pub epoch: u64,
    pub version: u64,
}

/// Why a handler was dropped.
pub(in crate::member) enum Interruption {
    /// It only waits for these steps.
    Suspended(Vec<u32>),
    /// It has asked for another step than the recorded one.
    Diverged(String),
    /// A step was not committed, or may not have been.
    Uncommitted(v1::UpdateResult),
}

/// How far a run of an invocation has come.
pub(in crate::member) struct Progress {
    /// Names the invocation.
    pub update: v1::InvocationUpdate,
    /// Whether a failure leads to another run even for a call, because giving up would lose or repeat its effects.
    pub must_finish: bool,
    pub has_effects: bool,
    pub has_open_calls: bool,
    /// Describes the first recorded step that the run has not asked for.
    pub expected: Option<String>,
    /// Its name, if it is a patch.
    pub expected_patch: Option<String>,
}

struct Queued {
    step: v1::JournalStep,
    is_new: bool,
    /// `None` for a read or a patch.
    waiter: Option<oneshot::Sender<Committed>>,
}

#[derive(Default)]
pub(super) struct State {
    /// Whether the state that the handler has read is committed, so that others may learn of it.
    pub is_released: bool,
    pub has_seen_error: bool,
    pub renewed_at: Option<Instant>,
    pub replay: Replay,
    /// Whether it has waited for a signal, or takes the new branch of a patch.
    pub uses_signals: bool,
    /// The number of its effects that are being performed or recorded.
    pub executing: usize,
    /// What the handler has published last in this run, and what is stored.
    pub progress: Option<Vec<u8>>,
    stored_progress: Vec<u8>,
    has_stepped: bool,
    is_interrupted: bool,
    origin: Option<Origin>,
    /// 0 until the invocation is open.
    id: u64,
    next_step: u32,
    /// The number of new steps that are queued or being committed.
    uncommitted: u32,
    queue: VecDeque<Queued>,
    /// The steps whose results the handler has got since the last new one was queued, and that no recorded one follows.
    pub returned: Vec<u32>,
    /// The size of all reads so far.
    read_bytes: u64,
    /// Why no further step can be recorded.
    failure: Option<Error>,
    divergence: Option<String>,
    working: usize,
    awaited: BTreeSet<u32>,
    /// When a step last began, ended or was replayed.
    active_at: Option<Instant>,
    /// Whether the handler has been able to react to everything up to then.
    has_caught_up: bool,
}

impl State {
    pub(super) fn new(running: Option<&v1::EntityMessage>) -> State {
        let Some(v1::EntityMessage {
            id,
            invocation: Some(invocation),
            ..
        }) = running
        else {
            return State::default();
        };
        State {
            id: *id,
            next_step: invocation.next_step,
            replay: Replay::new(invocation),
            stored_progress: invocation.progress.clone(),
            ..State::default()
        }
    }

    pub(super) fn link(&self, number: u32, retried: bool) -> v1::StepRef {
        v1::StepRef {
            entity: self
                .origin
                .as_ref()
                .map(|origin| origin.entity.clone())
                .unwrap_or_default(),
            invocation: self.id,
            number,
            retried,
        }
    }

    pub(super) fn is_working(&self) -> bool {
        self.working > 0
    }

    fn note_activity(&mut self) {
        self.active_at = Some(Instant::now());
        self.has_caught_up = false;
    }

    pub(super) fn claim(&mut self, asked: &v1::JournalStep, is_durable: bool) -> Option<v1::JournalStep> {
        self.note_activity();
        self.replay.claim(asked, is_durable)
    }

    pub(super) fn enter(&mut self, awaited: Option<u32>) {
        self.note_activity();
        self.working += usize::from(awaited.is_none());
        self.awaited.extend(awaited);
    }

    pub(super) fn leave(&mut self, awaited: Option<u32>) {
        self.note_activity();
        match awaited {
            Some(number) => drop(self.awaited.remove(&number)),
            None => self.working -= 1,
        }
    }

    /// Gives a new step its number, and its place among the results.
    fn number(&mut self, step: &mut v1::JournalStep) {
        step.number = self.next_step + self.uncommitted;
        step.follows = std::mem::take(&mut self.returned);
        self.uncommitted += 1;
    }

    pub(super) fn add_read(&mut self, mut step: v1::JournalStep) {
        self.read_bytes += step.encoded_len() as u64;
        if self.read_bytes > ENTITY_JOURNAL_BYTES || self.queue.len() >= ENTITY_JOURNAL_STEPS as usize {
            let message = format!(
                "a handler that makes a step can have read at most {ENTITY_JOURNAL_STEPS} times and {ENTITY_JOURNAL_BYTES} bytes"
            );
            self.failure
                .get_or_insert(Error::new(ErrorKind::Invalid, message));
        } else {
            self.number(&mut step);
            self.returned.push(step.number);
            self.queue.push_back(Queued {
                step,
                is_new: true,
                waiter: None,
            });
        }
    }

    pub(super) fn add_marker(&mut self, mut step: v1::JournalStep) {
        self.number(&mut step);
        self.queue.push_back(Queued {
            step,
            is_new: true,
            waiter: None,
        });
    }

    /// Queues a step for the next commit.
    pub(super) fn queue(
        &mut self,
        mut step: v1::JournalStep,
        is_new: bool,
    ) -> Result<oneshot::Receiver<Committed>, Error> {
        self.failure.clone().map_or(Ok(()), Err)?;
        if is_new {
            self.number(&mut step);
        }
        let (waiter, committed) = oneshot::channel();
        self.queue.push_back(Queued {
            step,
            is_new,
            waiter: Some(waiter),
        });
        Ok(committed)
    }

    pub(super) fn diverge(&mut self, asked: &v1::JournalStep) {
        self.divergence.get_or_insert(self.replay.mismatch(asked));
    }

    /// Takes the steps for one commit, if any is waited for.
    fn take_steps(&mut self) -> Vec<Queued> {
        if self.queue.iter().all(|queued| queued.waiter.is_none()) {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut taken = Vec::new();
        while let Some(queued) = self
            .queue
            .pop_front_if(|_| taken.len() < ENTITY_ACTIONS && bytes < COMMIT_BYTES)
        {
            bytes += queued.step.encoded_len();
            taken.push(queued);
        }
        taken
    }

    /// Returns when to suspend the handler if nothing happens until then.
    fn suspension_time(&self) -> Option<Instant> {
        let delay = if self.replay.remaining() == 0 {
            SUSPENSION_DELAY
        } else {
            REPLAY_TIMEOUT
        };
        let is_idle = self.working == 0 && !self.awaited.is_empty();
        self.active_at
            .filter(|_| is_idle)
            .map(|active_at| active_at + delay)
    }
}

impl Journal {
    /// Names the invocation, and has what else the handler has to tell the controllers.
    fn update(&self, state: &State) -> v1::InvocationUpdate {
        let is_news =
            |progress: &&Vec<u8>| **progress != state.stored_progress && state.replay.remaining() == 0;
        v1::InvocationUpdate {
            id: state.id,
            next_step: state.next_step,
            progress: state.progress.as_ref().filter(is_news).cloned(),
            blocks: self
                .blocks_when_parked
                .unwrap_or(self.is_durable && state.uses_signals),
            ..Default::default()
        }
    }

    /// Lets reads pass the handler, and asks the entity's task to commit what the handler has read.
    pub(super) fn announce_step(&self) {
        let is_first = !std::mem::replace(&mut self.state.lock().has_stepped, true);
        if is_first && !self.closed.is_cancelled() {
            self.task
                .iter()
                .for_each(|name| self.runtime.set_in_step(name, true));
            self.changed.notify_waiters();
        }
    }

    /// Completes when the handler has asked for its first step.
    pub(in crate::member) async fn first_step(&self) {
        self.wait_until(|state| state.has_stepped).await;
    }

    /// Lets steps begin, because the state that the handler has read is committed.
    pub(in crate::member) fn release(&self, origin: Origin) {
        let mut state = self.state.lock();
        state.origin = Some(origin);
        state.is_released = true;
        drop(state);
        self.changed.notify_waiters();
    }

    /// Notes that the handler is about to be dropped through no fault of its own.
    pub(in crate::member) fn interrupt(&self) {
        self.state.lock().is_interrupted = true;
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.state.lock().is_interrupted
    }

    /// Lets no further step begin, and waits until the running effects are recorded. In a bridged program they outlive a handler that
    /// has failed, and its next attempt would repeat them.
    pub(in crate::member) async fn finish_effects(&self) {
        self.state.lock().failure.get_or_insert_with(crate::steps::ended);
        self.wait_until(|state| state.executing == 0).await;
    }

    /// Ends the steps of a handler that has returned or was dropped.
    pub(in crate::member) fn close(&self) {
        self.closed.cancel();
        if self.state.lock().has_stepped {
            self.task
                .iter()
                .for_each(|name| self.runtime.set_in_step(name, false));
            self.work.notify_one();
        }
    }

    /// Returns how far the invocation has come, or `None` if the handler has none.
    pub(in crate::member) fn progress(&self) -> Option<Progress> {
        let state = self.state.lock();
        (state.id != 0).then(|| Progress {
            update: self.update(&state),
            must_finish: self.is_retried && state.replay.has_effects(),
            has_effects: state.replay.has_effects(),
            has_open_calls: state.replay.has_open_calls(),
            expected: state.replay.expected(),
            expected_patch: state.replay.expected_patch(),
        })
    }

    /// Commits steps until the journal is closed, or else returns why the handler must be dropped. `start` describes the
    /// request for the commit that opens the invocation.
    pub(in crate::member) async fn drive(
        &self,
        start: impl Fn() -> v1::InvocationStart,
    ) -> Option<Interruption> {
        while !self.closed.is_cancelled() {
            if let Some(reason) = self.state.lock().divergence.take() {
                return Some(Interruption::Diverged(reason));
            }
            let steps = self.state.lock().take_steps();
            if !steps.is_empty() {
                if let Err(result) = self.commit(steps, &start).await {
                    // Dropping the handler would cut short the effects of its other branches, which would then be repeated.
                    let recorded = self.wait_until(|state| state.executing == 0);
                    self.closed.run_until_cancelled(recorded).await;
                    return Some(Interruption::Uncommitted(result));
                }
                continue;
            }
            let suspension_time = self.state.lock().suspension_time();
            let has_caught_up = self.state.lock().has_caught_up;
            match suspension_time {
                Some(_) if !has_caught_up => self.let_handler_catch_up().await,
                Some(time) if time <= Instant::now() => {
                    return Some(Interruption::Suspended(
                        self.state.lock().awaited.iter().copied().collect(),
                    ));
                }
                Some(time) => drop(timeout_at(time, self.work.notified()).await),
                None => {
                    if timeout(REMOVAL_CHECK_INTERVAL, self.work.notified())
                        .await
                        .is_err()
                        && self.is_removed().await
                    {
                        let status = UpdateStatus::UpdateConflict.into();
                        return Some(Interruption::Uncommitted(v1::UpdateResult {
                            status,
                            ..Default::default()
                        }));
                    }
                }
            }
        }
        None
    }

    /// Starts the delay before a suspension only once the handler has seen all its results. A busy program may be about to act on one,
    /// and if it were suspended for its other steps, nothing would wake it until one of those ends.
    async fn let_handler_catch_up(&self) {
        let active_at = self.state.lock().active_at;
        tokio::select! {
            biased;
            () = self.runtime.handlers.wait_until_idle() => {}
            () = self.work.notified() => return,
        }
        let mut state = self.state.lock();
        if state.active_at == active_at {
            state.note_activity();
            state.has_caught_up = true;
        }
    }

    /// Opens the invocation without a step.
    pub(in crate::member) async fn open(&self, start: v1::InvocationStart) -> Result<(), v1::UpdateResult> {
        self.commit(Vec::new(), || start.clone()).await
    }

    /// Whether the invocation is known to be gone. A deposed owner does not know, and finishes its step.
    async fn is_removed(&self) -> bool {
        let request = |origin: &Origin| v1::LoadEntity {
            entity: origin.entity.clone(),
            version: origin.version,
            journals: true,
            signals: true,
            ..Default::default()
        };
        let id = self.state.lock().id;
        let Some(request) = self.state.lock().origin.as_ref().filter(|_| id != 0).map(request) else {
            return false;
        };
        let loaded = self
            .closed
            .run_until_cancelled(self.runtime.shared.store.load(request))
            .await;
        matches!(loaded, Some(Ok(loaded)) if loaded.epoch != 0 && loaded.running.as_ref().is_none_or(|running| running.id != id))
    }

    async fn commit(
        &self,
        taken: Vec<Queued>,
        start: impl Fn() -> v1::InvocationStart,
    ) -> Result<(), v1::UpdateResult> {
        let update = {
            let state = self.state.lock();
            let origin = state
                .origin
                .as_ref()
                .expect("no step is queued before the release");
            let start = (state.id == 0).then(|| v1::InvocationStart {
                handler_id: self.keys().request_id().to_owned(),
                durable: self.is_durable,
                keyed: self.is_keyed,
                ..start()
            });
            v1::EntityUpdate {
                entity: origin.entity.clone(),
                epoch: origin.epoch,
                version: Some(origin.version),
                invocation: Some(v1::InvocationUpdate {
                    start,
                    steps: taken.iter().map(|queued| queued.step.clone()).collect(),
                    ..self.update(&state)
                }),
                ..Default::default()
            }
        };
        let progress = update
            .invocation
            .as_ref()
            .and_then(|update| update.progress.clone());
        let result = self.runtime.shared.store.try_commit(update).await;
        let mut state = self.state.lock();
        match result.status() {
            UpdateStatus::UpdateCommitted => {
                state.id = result.invocation;
                if let Some(progress) = progress {
                    state.stored_progress = progress;
                }
            }
            UpdateStatus::UpdateInvalid => {
                let error = commit_error(&result);
                state.failure = Some(error.clone());
                let waiters = taken
                    .into_iter()
                    .chain(state.queue.drain(..))
                    .filter_map(|queued| queued.waiter);
                waiters.for_each(|waiter| drop(waiter.send(Err(error.clone()))));
                return Ok(());
            }
            _ => return Err(result),
        }
        for Queued {
            mut step,
            is_new,
            waiter,
        } in taken
        {
            if let Some(ended) = result.steps.iter().find(|ended| ended.number == step.number) {
                step.result.clone_from(&ended.result);
            }
            state.next_step += u32::from(is_new);
            state.uncommitted -= u32::from(is_new);
            state.replay.note_step(&step);
            self.runtime.metrics.steps.inc_by(is_new.into());
            waiter
                .into_iter()
                .for_each(|waiter| drop(waiter.send(Ok(step.clone()))));
        }
        Ok(())
    }
}
