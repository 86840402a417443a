//! Runs one handler beside its journal, and decides what its end means for its invocation.

use super::Actor;
use crate::member::Runtime;
use crate::member::batch::{Batch, HandlerResult, Job};
use crate::member::journal::{Interruption, Journal, Origin, Progress};
use crate::replay::Replay;
use crate::steps::wall_ms;
use crate::{ACTIVATE, Effects, Error, HandlerError, Invocation, TypeInfo, schedule, v1};
use futures::FutureExt;
use futures::future::{MaybeDone, maybe_done};
use std::collections::VecDeque;
use std::mem::take;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use tokio::time::{Instant, sleep_until, timeout_at};

/// What has become of a job.
pub(super) enum Ran {
    /// Its handler has returned without opening an invocation.
    Plain(HandlerResult),
    /// It has an invocation, or has tried to open one. The batch before it is committed.
    Journaled(Box<Ending>),
    /// The batch before it was not committed.
    Discarded,
    /// Only another member has its handler, or the patch in its journal.
    Deferred,
}

/// How a run of a journaled handler has ended.
pub(super) enum Ending {
    Returned(HandlerResult, Progress),
    Interrupted(Interruption, v1::InvocationUpdate),
}

pub(in crate::member) fn for_call(call: &v1::EntityCall, blank: Invocation) -> Invocation {
    Invocation {
        method: call.method.clone(),
        payload: call.payload.clone(),
        sender: call.chain.last().cloned().unwrap_or_default(),
        request_id: call.request_id.clone(),
        chain: call.chain.clone(),
        traceparent: call.traceparent.clone(),
        tracestate: call.tracestate.clone(),
        ..blank
    }
}

/// Describes a job's request for the commit that opens its invocation.
fn start_of(job: &Job) -> v1::InvocationStart {
    let mut start = v1::InvocationStart::default();
    match job {
        Job::Activate => ACTIVATE.clone_into(&mut start.call.get_or_insert_default().method),
        Job::Message(message) => start.message = message.id,
        Job::Call(call) => {
            start.call = Some(call.request.clone());
            start.request_digest = call.digest;
            start.suspect = call.is_suspect;
            start.chosen = crate::request::is_chosen(&call.request);
        }
    }
    start
}

/// Whether a failed run ends its invocation. Otherwise it is repeated, and finally parked.
fn failure_is_final(job: &Job, progress: &Progress) -> bool {
    let is_settled = progress.expected.is_none() && !progress.has_open_calls;
    if job.is_call() {
        is_settled && !progress.must_finish
    } else {
        is_settled && job.method() == ACTIVATE && !progress.has_effects
    }
}

impl Actor {
    fn invocation_of(
        &self,
        job: &Job,
        state: Option<&v1::EntityState>,
        journal: &Arc<Journal>,
    ) -> Invocation {
        let blank = self.runtime.invocation(&self.name, state, journal);
        match job {
            Job::Call(call) => for_call(&call.request, blank),
            Job::Message(message) => Invocation {
                method: message.method.clone(),
                payload: message.payload.clone(),
                sender: message.sender.clone(),
                timer: message.timer.clone(),
                request_id: message
                    .invocation
                    .as_ref()
                    .map_or_else(|| job.id().into_owned(), |open| open.handler_id.clone()),
                chain: message
                    .invocation
                    .as_ref()
                    .map(|open| open.chain.clone())
                    .unwrap_or_default(),
                ..blank
            },
            Job::Activate => Invocation {
                method: ACTIVATE.to_owned(),
                request_id: format!("{ACTIVATE}-{}-{}", self.entity.epoch, self.entity.version),
                ..blank
            },
        }
    }

    /// Runs the activation for what it sets up in the process. Its effects must wait until the running invocation has ended,
    /// so they are discarded, it can only read other entities, and it runs again then.
    pub(super) async fn prepare(&self) {
        let journal = Journal::unrecorded(&self.runtime, Some(&self.name));
        let invocation = Invocation {
            is_read_only: true,
            ..self.invocation_of(&Job::Activate, self.entity.state.as_ref(), &journal)
        };
        if let Err(error) = self.runtime.invoke(invocation, &journal).await {
            tracing::debug!(entity = &*self.name, %error, "the activation before a running invocation failed");
        }
        journal.close();
    }

    /// Runs a handler. The batch before it is committed once that outlasts `ends_at` or makes a step.
    pub(super) async fn run_job(
        &mut self,
        job: &Job,
        batch: &mut Batch,
        ends_at: Instant,
        info: &TypeInfo,
    ) -> Ran {
        let runtime = self.runtime.clone();
        let journal = Journal::new(&runtime, &self.name, job);
        if let Some((_, error)) = self.rejected.as_ref().filter(|(id, _)| *id == job.id()) {
            let result = Err(error.clone());
            return match journal.progress() {
                Some(progress) => Ran::Journaled(Box::new(Ending::Returned(
                    result,
                    Progress {
                        expected: None,
                        ..progress
                    },
                ))),
                None => Ran::Plain(result),
            };
        }
        if job.is_expiry() && !info.name.is_empty() {
            let delete = info.expire_after.is_some();
            return Ran::Plain(Ok(Effects {
                delete,
                ..Effects::default()
            }));
        }
        if let Job::Message(message) = job
            && message.method == schedule::TICK
        {
            return Ran::Plain(schedule::tick(&message.payload, wall_ms()));
        }
        let invocation = self.invocation_of(job, batch.state(&self.entity), &journal);
        journal.identify(&invocation);
        if matches!(job, Job::Call(call) if call.is_suspect) {
            // As an invocation, it fails for good if it keeps ending its members.
            if !Box::pin(self.commit(take(batch), info)).await {
                return Ran::Discarded;
            }
            journal.release(self.origin());
            if let Err(result) = Box::pin(journal.open(start_of(job))).await {
                return self.judge(job, &journal, None, Some(Interruption::Uncommitted(result)));
            }
        }
        let ran = {
            let mut handler = pin!(maybe_done(runtime.invoke(invocation, &journal)));
            let is_committed = batch.jobs.is_empty() || {
                let is_due = tokio::select! {
                    biased;
                    () = &mut handler => false,
                    () = journal.first_step() => true,
                    () = sleep_until(ends_at) => true,
                };
                !is_due || Box::pin(beside(self.commit(take(batch), info), &mut handler)).await
            };
            let mut interruption = None;
            if !is_committed {
                // A handler that makes no step is left to end, because it may be in a thread.
                tokio::select! {
                    biased;
                    () = &mut handler => {}
                    () = journal.first_step() => journal.interrupt(),
                }
            } else if batch.jobs.is_empty() {
                journal.release(self.origin());
                interruption = drive(&journal, job, handler.as_mut()).await;
            }
            let mut result = handler.take_output().filter(|_| is_committed);
            if let Some(Ok(effects)) = &mut result {
                journal.name_messages(&mut effects.actions);
            }
            self.judge(job, &journal, result, interruption)
        };
        journal.close();
        ran
    }

    fn origin(&self) -> Origin {
        Origin {
            entity: self.name.to_string(),
            epoch: self.entity.epoch,
            version: self.entity.version,
        }
    }

    fn judge(
        &self,
        job: &Job,
        journal: &Journal,
        result: Option<HandlerResult>,
        interruption: Option<Interruption>,
    ) -> Ran {
        let progress = journal.progress();
        let has_ended = matches!(interruption, None | Some(Interruption::Diverged(_)));
        let patch = progress
            .as_ref()
            .and_then(|progress| progress.expected_patch.as_ref());
        if has_ended && patch.is_some_and(|patch| self.runtime.defers_patch(patch)) {
            return Ran::Deferred;
        }
        if let Some(interruption) = interruption {
            let update = progress.map(|progress| progress.update).unwrap_or_default();
            return Ran::Journaled(Box::new(Ending::Interrupted(interruption, update)));
        }
        match (result, progress) {
            (None, _) => Ran::Discarded,
            (Some(Err(HandlerError::Unimplemented(_))), _)
                if self.runtime.defers_to_other_code(&self.name, job.method()) =>
            {
                Ran::Deferred
            }
            (Some(result), None) => Ran::Plain(result),
            (Some(result), Some(progress)) => Ran::Journaled(Box::new(Ending::Returned(result, progress))),
        }
    }

    /// Commits what the end of a run means for its invocation. `jobs` are those behind it.
    pub(super) async fn conclude(
        &mut self,
        job: Job,
        ending: Ending,
        jobs: &mut VecDeque<Job>,
        info: &TypeInfo,
    ) {
        let mut batch = Batch::default();
        let update = match ending {
            Ending::Interrupted(Interruption::Uncommitted(result), _) => {
                return self.recover(vec![(job, Ok(Vec::new()))], &result);
            }
            Ending::Interrupted(Interruption::Diverged(park), update) => {
                v1::InvocationUpdate { park, ..update }
            }
            Ending::Interrupted(Interruption::Suspended(awaited), update) => {
                self.runtime.metrics.suspensions.inc();
                v1::InvocationUpdate { awaited, ..update }
            }
            Ending::Returned(result, progress) => {
                match (classify(&job, result, &progress, info), &progress.expected) {
                    (Err(HandlerError::Failed(error)), _) if !failure_is_final(&job, &progress) => {
                        tracing::warn!(entity = &*self.name, error, "a handler failed");
                        batch.update.failure = Some(v1::HandlerFailure {
                            message: progress.update.id,
                            error,
                            ..Default::default()
                        });
                        progress.update
                    }
                    (result, Some(expected)) => {
                        let error = result.err().map(|error| Error::from(error).without_class());
                        v1::InvocationUpdate {
                            park: Replay::early_end(error, expected),
                            ..progress.update
                        }
                    }
                    (result, None) => return self.end(job, result, progress.update, jobs, info).await,
                }
            }
        };
        if !update.park.is_empty() {
            tracing::warn!(
                entity = &*self.name,
                reason = update.park,
                "parking an invocation"
            );
        }
        let is_suspended = !update.awaited.is_empty();
        batch.update.invocation = Some(update);
        if let Some(failure) = &mut batch.update.failure {
            failure.error.truncate(
                failure
                    .error
                    .floor_char_boundary(crate::limits::ENTITY_ERROR_BYTES),
            );
            self.complete_failure(failure, &job, info);
        }
        let is_committed = self.commit(batch, info).await;
        self.entity.is_usable = false;
        self.rejected.take_if(|(id, _)| *id == job.id());
        if !is_committed {
            self.wake_after(super::RETRY_DELAY);
        } else if is_suspended {
            self.leave_memory();
        }
        // The next load tells a caller how far its request is.
        if let Job::Call(mut call) = job {
            call.is_new = false;
            self.work.calls.push_front(call);
        }
    }

    /// Commits a handler's outcome as the end of its invocation.
    async fn end(
        &mut self,
        job: Job,
        result: HandlerResult,
        update: v1::InvocationUpdate,
        jobs: &mut VecDeque<Job>,
        info: &TypeInfo,
    ) {
        let mut batch = Batch::default();
        self.log(&job, &result);
        // A failed activation fails in place of the job that needed it, as it does without an invocation.
        if let Some(next) = jobs.pop_front_if(|_| matches!(job, Job::Activate) && result.is_err()) {
            batch.add(next, result, &self.entity, info);
            batch.update.invocation = Some(v1::InvocationUpdate {
                response: Some(Vec::new()),
                ..update
            });
        } else {
            batch.add(job, result, &self.entity, info);
            batch.end_invocation(update);
        }
        if !self.commit(batch, info).await {
            self.wake_after(super::RETRY_DELAY);
        }
    }
}

/// Like [`Job::classify`]. A handler that must finish is not given up for a fault in its code.
fn classify(job: &Job, result: HandlerResult, progress: &Progress, info: &TypeInfo) -> HandlerResult {
    match job.classify(result, info) {
        Err(HandlerError::Invalid(error)) if progress.must_finish => Err(HandlerError::Failed(error)),
        result => result,
    }
}

/// Awaits `main`, and polls `other` concurrently.
pub(super) async fn beside<T>(main: impl Future<Output = T>, other: impl Future<Output = ()>) -> T {
    let other = async {
        other.await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = main => result,
        never = other => never,
    }
}

/// Drives the journal until the handler has returned, or else returns why it must be dropped.
async fn drive(
    journal: &Journal,
    job: &Job,
    mut handler: Pin<&mut MaybeDone<impl Future<Output = HandlerResult>>>,
) -> Option<Interruption> {
    tokio::select! {
        biased;
        () = &mut handler => return None,
        () = journal.first_step() => {}
    }
    let close = async {
        handler.as_mut().await;
        if matches!(handler.output_mut(), Some(Err(HandlerError::Failed(_)))) {
            journal.finish_effects().await;
        }
        // A commit in flight must end, so that the invocation's position is known.
        journal.close();
    };
    let interruption = Box::pin(beside(journal.drive(|| start_of(job)), close)).await;
    interruption.inspect(|_| journal.interrupt())
}

impl Runtime {
    /// Returns the input of a handler, without its request.
    pub(in crate::member) fn invocation(
        &self,
        entity: &str,
        state: Option<&v1::EntityState>,
        journal: &Arc<Journal>,
    ) -> Invocation {
        Invocation {
            entity: entity.to_owned(),
            state: state.cloned(),
            method: String::new(),
            payload: Vec::new(),
            sender: String::new(),
            timer: String::new(),
            request_id: String::new(),
            chain: Vec::new(),
            traceparent: String::new(),
            tracestate: String::new(),
            deadline: journal.deadline(),
            is_read_only: false,
            router: Some(self.shared.router.for_handler(journal.clone())),
        }
    }

    /// Runs a handler, and turns a panic or a timeout into a failure.
    pub(in crate::member) async fn invoke(&self, invocation: Invocation, journal: &Journal) -> HandlerResult {
        let info = self.type_of(&invocation.entity)?;
        let started = Instant::now();
        let mut handler =
            pin!(AssertUnwindSafe(async { self.handlers.invoke(invocation).await }).catch_unwind());
        let result = loop {
            let message = match timeout_at(journal.deadline(), &mut handler).await {
                Ok(Ok(result)) => break result,
                Ok(Err(panic)) => {
                    let text = panic.downcast_ref::<String>().map(String::as_str);
                    let text = text.or(panic.downcast_ref::<&str>().copied());
                    format!("the handler panicked: {}", text.unwrap_or("no message"))
                }
                Err(_) if journal.deadline() > Instant::now() => continue,
                Err(_) => format!("the handler timed out after {:?}", self.handler_timeout),
            };
            break Err(HandlerError::Failed(message));
        };
        self.metrics.observe(&info.name, &result, started.elapsed());
        result
    }
}
