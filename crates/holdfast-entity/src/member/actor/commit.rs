//! The last step of an entity's round: commits its batch, and acts on the result.

use super::{Actor, RETRY_DELAY};
use crate::error::Outcome;
use crate::member::batch::{Batch, Job};
use crate::request::first_response;
use crate::v1::{self, UpdateStatus};
use crate::{ACTIVATE, Error, ErrorKind, HandlerError, TypeInfo};

impl Actor {
    /// Commits a batch, and responds to its calls or queues them again. Returns whether it was committed.
    pub(super) async fn commit(&mut self, mut batch: Batch, info: &TypeInfo) -> bool {
        batch.finish(info);
        let Batch { mut update, jobs, .. } = batch;
        let activates = matches!(jobs.first(), Some((job, Ok(_))) if job.method() == ACTIVATE);
        if update == v1::EntityUpdate::default() {
            self.entity.is_activated |= activates;
            return true;
        }
        update.entity = self.name.to_string();
        update.epoch = self.entity.epoch;
        update.version = Some(self.entity.version);
        if let Some((failure, (job, _))) = update.failure.as_mut().zip(jobs.last()) {
            self.complete_failure(failure, job, info);
        }
        let is_announcement = !update.started.is_empty();
        let state = update.state.clone();
        let keep_active = update.keep_active;
        let is_deleted = update.delete;
        let continues = update
            .actions
            .iter()
            .any(|action| action.kind() == v1::EntityActionKind::ActionContinue);
        let failure = update.failure.clone();
        let result = self.runtime.shared.store.try_commit(update).await;
        if result.status() != UpdateStatus::UpdateCommitted {
            self.recover(jobs, &result);
            return false;
        }
        if is_announcement {
            return true;
        }
        let entity = &mut self.entity;
        if let Some(failure) = failure {
            entity.is_usable = false;
            self.after_failure(&failure, result.escalated, info);
        } else if is_deleted {
            entity.version = result.version;
            entity.state = None;
            entity.keep_active = false;
            entity.is_activated = false;
        } else {
            entity.version = result.version;
            entity.state = state.or(entity.state.take());
            entity.keep_active = keep_active.unwrap_or(entity.keep_active);
            entity.is_activated |= activates;
        }
        self.entity.is_usable &= !continues;
        self.runtime.wake_all(&result);
        for (job, outcome) in jobs {
            self.rejected.take_if(|(id, _)| *id == job.id() || id == ACTIVATE);
            match job {
                // The next load finds its request still running.
                Job::Call(mut call) if continues => {
                    call.is_new = false;
                    self.work.calls.push_front(call);
                }
                Job::Call(call) => call.respond(outcome),
                Job::Message(_) | Job::Activate => {}
            }
        }
        true
    }

    /// Adds what the controllers need to retry or park a job.
    pub(super) fn complete_failure(&self, failure: &mut v1::HandlerFailure, job: &Job, info: &TypeInfo) {
        let runtime = &self.runtime;
        failure.max_attempts = self.max_attempts_of(job);
        failure.blocks = runtime.handlers.blocks_when_parked(&info.name).unwrap_or(true);
        if let Job::Message(message) = job
            && job.is_keyed()
        {
            failure.handler_id.clone_from(&message.handler_id);
        }
    }

    fn after_failure(&self, failure: &v1::HandlerFailure, is_escalated: bool, info: &TypeInfo) {
        if self.is_pinned(info) {
            self.wake_after(RETRY_DELAY);
        }
        if is_escalated {
            let message = format!(
                "a failure of {} was escalated past the root: {}",
                self.name, failure.error
            );
            let _ = self
                .runtime
                .escalation
                .set(Error::new(ErrorKind::Failed, message));
            self.runtime.draining.cancel();
        }
    }

    /// Decides what becomes of the jobs of an update that was not committed, or whose outcome is unknown.
    pub(super) fn recover(&mut self, jobs: Vec<(Job, Outcome)>, result: &v1::UpdateResult) {
        self.entity.is_usable = false;
        let first = jobs
            .first()
            .map(|(job, _)| job.id().into_owned())
            .unwrap_or_default();
        let was_rejected = self
            .rejected
            .take_if(|(id, _)| *id == first || id == ACTIVATE)
            .is_some();
        let error = |kind| Some(Error::new(kind, result.message.as_str()));
        let error = match result.status() {
            UpdateStatus::UpdateConflict | UpdateStatus::UpdateDuplicate => None,
            UpdateStatus::UpdateInvalid | UpdateStatus::UpdateExhausted if jobs.len() > 1 => {
                self.single_rounds = jobs.len();
                None
            }
            UpdateStatus::UpdateInvalid if !was_rejected => {
                self.rejected = Some((first, HandlerError::Invalid(result.message.clone())));
                self.single_rounds += 1;
                None
            }
            UpdateStatus::UpdateInvalid => error(ErrorKind::Invalid),
            UpdateStatus::UpdateExhausted => error(ErrorKind::Exhausted),
            UpdateStatus::UpdateNotOwner => {
                self.depose();
                error(ErrorKind::NotOwner)
            }
            _ => error(ErrorKind::Unavailable),
        };
        if let ([(Job::Activate, _)], Some(error)) = (jobs.as_slice(), &error) {
            // No call can run without it.
            self.work.fail(error);
            self.work.is_woken = false;
        }
        for (job, _) in jobs.into_iter().rev() {
            match (job, &error) {
                (Job::Call(mut call), _) => match (
                    first_response(result, &call.request.request_id, call.digest),
                    &error,
                ) {
                    (Some(first), _) => call.respond_with(first),
                    (None, Some(error)) => call.respond(Err(error.clone())),
                    (None, None) => {
                        // It may have opened an invocation.
                        call.is_new = false;
                        self.work.calls.push_front(call);
                    }
                },
                (job, None) => self.requeue(job),
                (_, Some(_)) => self.wake_after(RETRY_DELAY),
            }
        }
    }
}
