//! The side of a journal that its entity's task runs: it commits the queued steps, and decides when to drop the handler.

use super::Journal;
use super::state::{Queued, State};
use crate::request::commit_error;
use crate::v1::{self, UpdateStatus};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a handler in a long step is checked for having been removed by an operator.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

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

impl Journal {
    /// Names the invocation, and has what else the handler has to tell the controllers.
    fn update(&self, state: &State) -> v1::InvocationUpdate {
        let is_news =
            |progress: &&Vec<u8>| **progress != state.stored_progress && state.replay.remaining() == 0;
        v1::InvocationUpdate {
            id: state.id,
            next_step: state.next_step,
            progress: state.progress.as_ref().filter(is_news).cloned(),
            blocks: self.blocks_when_parked,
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
                    let mut state = self.state.lock();
                    if !state.flush_before_suspension(self.has_children()) {
                        return Some(Interruption::Suspended(state.awaited.keys().copied().collect()));
                    }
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
            children: true,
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
                    actions: taken
                        .iter()
                        .filter_map(|queued| Some((queued.step.number, queued.action.clone()?)))
                        .collect(),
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
        let has_actions = taken.iter().any(|queued| queued.action.is_some());
        if has_actions {
            let others = result
                .wakes
                .iter()
                .filter(|wake| self.task.as_deref() != Some(&wake.entity));
            others.for_each(|wake| self.runtime.wake_soon(&wake.entity, wake.delay_ms));
        }
        let mut state = self.state.lock();
        match result.status() {
            UpdateStatus::UpdateCommitted => {
                state.id = result.invocation;
                if let Some(progress) = progress {
                    state.stored_progress = progress;
                }
            }
            // The handler has returned without these messages, so its end must not be committed.
            UpdateStatus::UpdateInvalid if self.closed.is_cancelled() && has_actions => return Err(result),
            // That status would tell the caller that its call has had no effect.
            UpdateStatus::UpdateExhausted if state.id != 0 => return Err(v1::UpdateResult::default()),
            UpdateStatus::UpdateInvalid => {
                let error = commit_error(&result);
                state.abandon_queue(taken, &error);
                state.failure = Some(error);
                return Ok(());
            }
            _ => return Err(result),
        }
        for Queued {
            mut step,
            is_new,
            waiter,
            ..
        } in taken
        {
            if let Some(ended) = result.steps.iter().find(|ended| ended.number == step.number) {
                step.result.clone_from(&ended.result);
            }
            if !result.queued.contains(&step.number) {
                step.concurrency = 0;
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
