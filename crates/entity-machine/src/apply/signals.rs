//! Signals, and the race between a signal and the timeout of the step that waits for it.
//!
//! A signal is stored with its time of arrival. A wait takes the first with its name that arrived before its deadline, so the
//! outcome does not depend on when a member looks, or on whether one runs. Only a step that the handler is known to await takes
//! one: a step that begins, or one for which the invocation is suspended.

use bytes::Bytes;
use machine::record::encode;
use types::entity::TIMED_OUT;

use super::edit::{Edit, Rejection, reject};
use crate::{
    Action, Entity, ErrorKind, Message, Outcome, Signal, Step, StepKind, StepRef, UpdateStatus, read,
};

/// The addressee of a signal between the end of its request and [`Entity::settle_stray_signals`]. No message has this id.
const RELEASED: u64 = 0;

impl Entity {
    /// Takes the remaining signals from a request that has ended.
    pub(super) fn release_signals(&mut self, id: u64) {
        for signal in self.signals.iter_mut().filter(|signal| signal.message == id) {
            signal.message = RELEASED;
        }
    }

    /// Passes on or drops the signals of requests that are gone. Those in the overflow cannot be seen here.
    ///
    /// Another caller's request gets none, because a second approval of one order must not approve the next.
    pub(super) fn settle_stray_signals(&mut self, name: &str) {
        if self.signals.is_empty() {
            return;
        }
        let mut signals = std::mem::take(&mut self.signals);
        let messages = || self.unfinished().chain(&self.messages);
        let continuation = messages().find(|message| message.sender == name && !message.is_timer());
        signals.retain_mut(|signal| {
            let may_be_in_overflow = self.overflow.is_some() && signal.message != RELEASED;
            if may_be_in_overflow || messages().any(|message| message.id == signal.message) {
                return true;
            }
            match continuation {
                Some(next) if signal.is_passed_on => {
                    signal.message = next.id;
                    true
                }
                Some(_) | None => false,
            }
        });
        self.signals = signals;
    }
}

impl Edit<'_, '_, '_> {
    /// Stores a signal, and continues the invocation if it is suspended for that.
    pub(super) fn signal(&mut self, name: &str, action: &Action) -> Result<(), Rejection> {
        let id = self.addressee(name, &action.request_id)?;
        let arrived_ms = self.clock_ms;
        let entity = self.entity(name)?;
        entity.signals.push(Signal {
            message: id,
            name: action.method.clone(),
            payload: action.payload.clone(),
            arrived_ms,
            is_passed_on: action.is_passed_on,
        });
        let awaited = entity.invocation_mut(id).map(|open| open.awaited.clone());
        self.end_first_wait(name, id, &awaited.unwrap_or_default())
    }

    /// Returns the id of the message with a request id, or for an empty one, of the entity's current or next message.
    pub(super) fn addressee(&mut self, name: &str, request_id: &str) -> Result<u64, Rejection> {
        let entity = self.entity(name)?;
        if request_id.is_empty() {
            let next = entity.messages.iter().find(|message| !message.is_timer());
            return match entity
                .running
                .as_ref()
                .or(entity.blocker())
                .or(next)
                .or(entity.parked.first())
            {
                Some(message) => Ok(message.id),
                None => reject(
                    UpdateStatus::Invalid,
                    format!("{name} has no request that is pending, running or parked"),
                ),
            };
        }
        let is_wanted = |message: &&Message| message.request_id == request_id;
        if let Some(message) = entity.unfinished().chain(&entity.messages).find(is_wanted) {
            return Ok(message.id);
        }
        let entity = entity.clone();
        let store = &self.store;
        let page = read::overflow(
            &store.context.overlay,
            store.space,
            name,
            &entity,
            &[],
            read::OVERFLOW_SCAN,
        )?;
        match page.messages.iter().find(is_wanted) {
            Some(message) => Ok(message.id),
            None => reject(
                UpdateStatus::Invalid,
                format!("{name} has no request {request_id:?} that is pending, running or parked"),
            ),
        }
    }

    /// Ends the first of these steps that is a wait and has an outcome. The handler may then abandon the others.
    pub(super) fn end_first_wait(&mut self, name: &str, id: u64, numbers: &[u32]) -> Result<(), Rejection> {
        for &number in numbers {
            if let Some(step) = self.step(id, number)?
                && let Some(result) = self.outcome_of_wait(name, id, &step)?
            {
                let link = StepRef {
                    entity: name.to_owned(),
                    invocation: id,
                    number,
                    is_retried: false,
                };
                return self.record_result(&link, result);
            }
        }
        Ok(())
    }

    /// Takes the signal for an open wait, or returns its timeout.
    pub(super) fn outcome_of_wait(
        &mut self,
        name: &str,
        id: u64,
        step: &Step,
    ) -> Result<Option<Bytes>, Rejection> {
        if step.kind() != StepKind::Wait || step.result.is_some() {
            return Ok(None);
        }
        let is_over = step.due_ms <= self.clock_ms;
        let signals = &mut self.entity(name)?.signals;
        let is_in_time = |signal: &Signal| {
            signal.message == id && signal.name == step.method && signal.arrived_ms <= step.due_ms
        };
        let outcome = match signals.iter().position(is_in_time) {
            Some(position) => Outcome {
                payload: signals.remove(position).payload,
                ..Outcome::default()
            },
            None if is_over => Outcome::error(ErrorKind::Rejected, TIMED_OUT),
            None => return Ok(None),
        };
        Ok(Some(encode(&outcome)))
    }
}
