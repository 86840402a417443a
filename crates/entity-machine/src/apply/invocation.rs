//! Invocations and their journals.
//!
//! A handler that changes other entities, or the world, cannot simply be run again. Its first such step makes its request the
//! entity's *running invocation*, and each step is recorded before it is performed. A rerun gets the recorded results.
//!
//! ```text
//!            first step                      response
//! request --------------> running (due) ------------------> ended: the journal is deleted
//!                          |  ^     |  ^
//!                  awaited |  |     |  | an operator's retry
//!                          v  |     v  |
//!                        suspended  parked (too many failures, or a rerun that differs)
//! ```
//!
//! - While an invocation runs, nothing else changes its entity's state, so each run starts from the same one.
//! - A step gets one result. A callee stores it in the commit that applies the call, or has opened an invocation that will.
//! - No call is recorded that would close a cycle of waits.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use types::entity::{ENTITY_DEPTH, ENTITY_JOURNAL_BYTES, ENTITY_JOURNAL_STEPS};
use types::injected_bug::{self, InjectedBug};

use super::edit::{Edit, Rejection, reject};
use crate::responses::Stored;
use crate::{
    Action, Cancellation, Entity, ErrorKind, Finished, Invocation, InvocationStart, InvocationUpdate,
    Message, Outcome, Retry, Step, StepKind, StepRef, UpdateResult, UpdateStatus, Wait, keys, read,
};
use machine::record::{decode, encode};

/// How long an invocation is suspended for a call that its callee has not stored. It then sends the call again.
const RESEND_MS: u64 = 2000;
/// Number of entities after which the search for a cycle gives up.
const CYCLE_SEARCH_ENTITIES: usize = 1024;
/// Number of awaited signals whose names are stored for display.
const SHOWN_SIGNALS: usize = 8;
/// The error of a parked invocation that needs the operator's consent.
pub(super) const STATE_CHANGED: &str = "the entity's state has changed since the invocation began";

pub(super) fn conflict<T>() -> Result<T, Rejection> {
    reject(UpdateStatus::Conflict, "the entity's invocation has changed")
}

impl Entity {
    /// Lets the first parked invocation run that an operator has retried, unless another runs.
    pub(super) fn continue_parked(&mut self, clock_ms: u64) {
        let is_retried = |message: &Message| {
            message
                .invocation
                .as_ref()
                .is_some_and(|open| open.retry() != Retry::No)
        };
        while self.running.is_none()
            && let Some(position) = self.parked.iter().position(is_retried)
        {
            let state_hash = self.state_hash();
            let message = &mut self.parked[position];
            let open = message.invocation.get_or_insert_default();
            let may_run = open.retry() == Retry::Forced || open.state_hash == state_hash;
            open.set_retry(Retry::No);
            if may_run {
                open.state_hash = state_hash;
                open.progress_ms = clock_ms;
                message.due_ms = clock_ms;
                self.running = Some(self.parked.remove(position));
            } else {
                STATE_CHANGED.clone_into(&mut message.error);
            }
        }
    }

    /// Makes its running invocation due.
    fn wake_invocation(&mut self, clock_ms: u64) {
        if let Some(running) = &mut self.running
            && let Some(open) = &mut running.invocation
        {
            open.stop_waiting();
            open.progress_ms = clock_ms;
            running.due_ms = running.due_ms.min(clock_ms);
        }
    }
}

impl Edit<'_, '_, '_> {
    pub(super) fn step(&mut self, invocation: u64, number: u32) -> Result<Option<Step>, Rejection> {
        let value = self.record(&keys::step(self.store.space, invocation, number))?;
        Ok(value.map(|value| decode("a step record", value)).transpose()?)
    }

    pub(super) fn put_step(&mut self, invocation: u64, step: &Step) {
        self.records.insert(
            keys::step(self.store.space, invocation, step.number),
            Some(encode(step)),
        );
    }

    pub(super) fn remove_step(&mut self, invocation: u64, number: u32) {
        self.records
            .insert(keys::step(self.store.space, invocation, number), None);
    }

    pub(super) fn remove_journal(&mut self, message: &Message) {
        let steps = message.invocation.as_ref().map_or(0, |open| open.next_step);
        (0..steps).for_each(|number| self.remove_step(message.id, number));
        self.release_permits(|permit| permit.invocation == message.id);
    }

    /// Returns an entity's running or parked invocation.
    pub(super) fn invocation(&mut self, name: &str, id: u64) -> Result<&mut Invocation, Rejection> {
        self.entity(name)?.invocation_mut(id).map_or_else(conflict, Ok)
    }

    fn running(&mut self, name: &str) -> Result<&mut Message, Rejection> {
        self.entity(name)?.running.as_mut().map_or_else(conflict, Ok)
    }

    /// Applies the part of an update that concerns its entity's invocation, except for its end.
    pub(super) fn advance(
        &mut self,
        name: &str,
        update: &InvocationUpdate,
        result: &mut UpdateResult,
    ) -> Result<(), Rejection> {
        let id = match &update.start {
            Some(start) => self.open(name, start)?,
            None => update.id,
        };
        if self.running(name)?.id != id || self.invocation(name, id)?.next_step != update.next_step {
            return conflict();
        }
        result.invocation = id;
        self.running(name)?.blocks |= update.blocks;
        if let Some(progress) = &update.progress {
            self.invocation(name, id)?.progress = progress.clone();
        }
        if !self.invocation(name, id)?.awaited.is_empty() {
            let clock_ms = self.clock_ms;
            self.entity(name)?.wake_invocation(clock_ms);
        }
        // Whatever has ended its members, it has got past that.
        if update.steps.iter().any(|step| step.number >= update.next_step) {
            self.running(name)?.clear_suspicion();
        }
        for asked in &update.steps {
            let step = self.begin_step(name, id, asked, update.actions.get(&asked.number))?;
            match step {
                Some(step) if step.result.is_some() => result.steps.push(step),
                Some(_) if asked.concurrency > 0 && !self.take_permit(id, asked) => {
                    result.queued.push(asked.number)
                }
                Some(_) | None => {}
            }
        }
        if !update.awaited.is_empty() {
            self.suspend(name, id, &update.awaited)?;
        }
        if !update.park.is_empty() {
            self.park(name, id, &update.park)?;
        }
        Ok(())
    }

    fn open(&mut self, name: &str, start: &InvocationStart) -> Result<u64, Rejection> {
        let clock_ms = self.clock_ms;
        let request = start.request.clone().unwrap_or_default();
        let mut message = if start.message == 0 {
            Message {
                id: self.next_id(),
                method: start.method.clone(),
                payload: start.payload.clone(),
                sender: start.chain.last().cloned().unwrap_or_default(),
                request_id: if request.step.is_none() {
                    request.request_id
                } else {
                    String::new()
                },
                is_chosen: request.is_chosen,
                due_ms: clock_ms,
                ..Message::default()
            }
        } else {
            let messages = &mut self.entity(name)?.messages;
            let Some(position) = messages.iter().position(|message| message.id == start.message) else {
                return conflict();
            };
            messages.remove(position)
        };
        let id = message.id;
        if start.is_suspect {
            message.deaths = 1;
            message.started_by = self.member;
            message.started_ms = clock_ms.max(self.store.usage.died_ms + 1);
        }
        if let Some(link) = &request.step
            && let Some(step) = self.step(link.invocation, link.number)?
        {
            self.put_step(link.invocation, &Step { callee: id, ..step });
        }
        let entity = self.entity(name)?;
        message.invocation = Some(Box::new(Invocation {
            handler_id: start.handler_id.clone(),
            is_call: start.request.is_some(),
            request_digest: start.request_digest,
            caller: request.step,
            chain: start.chain.clone(),
            is_durable: start.is_durable,
            is_keyed: start.is_keyed,
            state_hash: entity.state_hash(),
            opened_ms: clock_ms,
            progress_ms: clock_ms,
            ..Invocation::default()
        }));
        entity.running.replace(message).map_or(Ok(id), |_| conflict())
    }

    /// Numbers a new step. The first one beyond the journal's limit fails, and those after it have a reserve to compensate.
    fn new_step(&mut self, name: &str, id: u64, asked: &Step) -> Result<Step, Rejection> {
        let clock_ms = self.clock_ms;
        let has_signals = self.store.has_signals;
        let open = self.invocation(name, id)?;
        let is_beyond = |factor: u32| {
            open.next_step >= factor * ENTITY_JOURNAL_STEPS
                || open.journal_bytes >= u64::from(factor) * ENTITY_JOURNAL_BYTES
        };
        let too_long = || {
            format!(
                "a handler can have at most {ENTITY_JOURNAL_STEPS} steps, with {ENTITY_JOURNAL_BYTES} bytes"
            )
        };
        let is_exhausted = match open.full_at {
            _ if !has_signals => is_beyond(1),
            Some(_) => is_beyond(2),
            None => open.next_step >= 2 * ENTITY_JOURNAL_STEPS,
        };
        if is_exhausted {
            return reject(UpdateStatus::Invalid, too_long());
        }
        let mut step = Step {
            callee: 0,
            concurrency: 0,
            ..asked.clone()
        };
        step.due_ms = if step.is_timed() {
            clock_ms.saturating_add(asked.due_ms)
        } else {
            0
        };
        let can_fail = !step.kind().is_observation() && !step.kind().has_action();
        if is_beyond(1) && open.full_at.is_none() && can_fail {
            open.full_at = Some(step.number);
            // Concurrent steps can overshoot the limit by any amount, which must not use up the reserve.
            open.journal_bytes = open.journal_bytes.min(ENTITY_JOURNAL_BYTES);
            step.result = Some(encode(&Outcome::error(ErrorKind::Invalid, too_long())));
        } else if step.is_cancellable
            && !step.kind().has_action()
            && open.cancellation() == Cancellation::Requested
        {
            open.set_cancellation(Cancellation::Delivered);
            step.result = Some(encode(&Outcome::cancelled()));
        }
        open.next_step += 1;
        open.journal_bytes += asked.encoded_len() as u64;
        open.progress_ms = clock_ms;
        open.has_signals |= step.kind().needs_signals();
        open.has_posts |= step.kind().has_action();
        if has_signals && can_fail {
            open.is_shielded = !step.is_cancellable;
        }
        Ok(step)
    }

    /// Records a new step, or the wait of one that is performed again. Returns it, unless it began with its result.
    fn begin_step(
        &mut self,
        name: &str,
        id: u64,
        asked: &Step,
        action: Option<&Action>,
    ) -> Result<Option<Step>, Rejection> {
        let mut step = match asked.number.cmp(&self.invocation(name, id)?.next_step) {
            Ordering::Less => self.step(id, asked.number)?.map_or_else(conflict, Ok)?,
            Ordering::Equal => {
                let step = self.new_step(name, id, asked)?;
                self.perform(name, id, step, action)?
            }
            Ordering::Greater => return conflict(),
        };
        if let Some(result) = self.outcome_of_wait(name, id, &step)? {
            self.invocation(name, id)?.journal_bytes += result.len() as u64;
            step.result = Some(result);
        }
        if step.kind() == StepKind::Call && step.result.is_none() {
            let cycle = if step.callee == 0 {
                self.find_cycle(name, &step.target)?
            } else {
                None
            };
            let waits = &mut self.invocation(name, id)?.waits;
            waits.retain(|wait| wait.step != step.number);
            match cycle {
                Some(path) => {
                    step.result = Some(encode(&Outcome::error(
                        ErrorKind::Cycle,
                        format!("cycle of calls: {path}"),
                    )))
                }
                None => waits.push(Wait {
                    step: step.number,
                    target: step.target.clone(),
                    is_child: false,
                }),
            }
        }
        self.put_step(id, &step);
        Ok(Some(step).filter(|step| !step.kind().is_observation()))
    }

    /// Returns the path on which `target` waits for `name`, if there is one.
    pub(super) fn find_cycle(&mut self, name: &str, target: &str) -> Result<Option<String>, Rejection> {
        let mut seen = BTreeSet::new();
        let mut paths = vec![vec![name.to_owned(), target.to_owned()]];
        while let Some(path) = paths.pop() {
            let last = &path[path.len() - 1];
            if last == name {
                let shown = &path[path.len().saturating_sub(ENTITY_DEPTH)..];
                return Ok(Some(shown.join(" -> ")));
            }
            if seen.len() >= CYCLE_SEARCH_ENTITIES || !seen.insert(last.clone()) {
                continue;
            }
            let entity =
                read::entity(&self.store.context.overlay, self.store.space, last)?.unwrap_or_default();
            self.read_bytes += entity.encoded_len() as u64;
            let waits = entity
                .running
                .and_then(|running| running.invocation)
                .map(|open| open.waits);
            for wait in waits.unwrap_or_default() {
                paths.push([&path[..], &[wait.target]].concat());
            }
        }
        Ok(None)
    }

    /// Stores the result of a step that has none, and continues its invocation if that awaits it.
    pub(super) fn record_result(&mut self, link: &StepRef, result: Bytes) -> Result<(), Rejection> {
        let clock_ms = self.clock_ms;
        let step = self.step(link.invocation, link.number)?;
        let Some(mut step) = step.filter(|step| step.result.is_none()) else {
            return Ok(());
        };
        self.release_permits(|permit| (permit.invocation, permit.step) == (link.invocation, link.number));
        let entity = self.entity(&link.entity)?;
        let Some(open) = entity.invocation_mut(link.invocation) else {
            return reject(
                UpdateStatus::Invalid,
                format!("{} has no such invocation", link.entity),
            );
        };
        let was_awaited = open.waits.extract_if(.., |wait| wait.step == link.number).count() > 0;
        let is_left_behind = step.kind() == StepKind::Child && !was_awaited;
        if open.full_at.is_none_or(|full_at| link.number > full_at) {
            open.journal_bytes += result.len() as u64;
        }
        open.progress_ms = open.progress_ms.max(clock_ms);
        if open.cancellation() == Cancellation::Forwarded && step.callee != 0 && !is_left_behind {
            if Outcome::read(&result).error.is_some() {
                open.set_cancellation(Cancellation::Delivered);
            } else if open.waits.is_empty() {
                open.set_cancellation(Cancellation::Requested);
            }
        }
        if open.awaited.contains(&link.number) {
            entity.wake_invocation(clock_ms);
        }
        step.is_unstorable = self.store.has_signals
            && step.kind() == StepKind::Run
            && Outcome::read(&result)
                .error
                .is_some_and(|error| error.kind == ErrorKind::Invalid as i32);
        step.result = Some(result);
        self.put_step(link.invocation, &step);
        Ok(())
    }

    /// Stores a callee's response in its caller's journal.
    pub(super) fn respond_to_step(
        &mut self,
        name: &str,
        link: &StepRef,
        response: Bytes,
    ) -> Result<(), Rejection> {
        if injected_bug::is_enabled(InjectedBug::EntityStepUnrecorded) && link.entity != name {
            return Ok(());
        }
        self.record_result(link, response)
    }

    fn suspend(&mut self, name: &str, id: u64, awaited: &[u32]) -> Result<(), Rejection> {
        let clock_ms = self.clock_ms;
        let mut due_ms = u64::MAX;
        let mut needs_resend = false;
        let mut signals = BTreeSet::new();
        if self.invocation(name, id)?.has_signals {
            self.end_first_wait(name, id, awaited)?;
        }
        for &number in awaited {
            let mut step = self.step(id, number)?;
            if let Some(child) = step.as_mut().filter(|step| step.kind() == StepKind::Child) {
                self.await_child(name, id, child)?;
            }
            let wait = step
                .as_ref()
                .filter(|step| step.kind() == StepKind::Wait && step.result.is_none());
            signals.extend(wait.map(|step| step.method.clone()));
            match step {
                Some(step) if step.result.is_none() && step.is_timed() => due_ms = due_ms.min(step.due_ms),
                Some(step) if step.result.is_none() => needs_resend |= step.callee == 0,
                Some(_) | None => due_ms = clock_ms,
            }
        }
        let running = self.running(name)?;
        running.clear_suspicion();
        running.due_ms = if needs_resend {
            due_ms.min(clock_ms.saturating_add(RESEND_MS))
        } else {
            due_ms
        };
        let is_waiting = running.due_ms == u64::MAX;
        let open = self.invocation(name, id)?;
        open.awaited = awaited.to_vec();
        open.awaited_signals = signals.into_iter().take(SHOWN_SIGNALS).collect();
        open.is_waiting = is_waiting;
        if !needs_resend && !is_waiting {
            open.progress_ms = due_ms;
        }
        self.deliver_cancellation(name, id, ENTITY_DEPTH)
    }

    /// Delivers the outcome of a message or an invocation that will not run again, and deletes its journal.
    pub(super) fn conclude(
        &mut self,
        name: &str,
        message: &Message,
        response: Bytes,
    ) -> Result<(), Rejection> {
        if self.store.has_signals {
            self.finished
                .extend(Finished::of(name, message, &response, self.clock_ms));
            self.entity(name)?.release_signals(message.id);
        }
        let open = message.invocation.as_deref();
        self.remove_journal(message);
        if let Some(link) = &message.parent_step {
            self.record_result(link, response.clone())?;
        }
        match open {
            Some(Invocation {
                caller: Some(link), ..
            }) => return self.respond_to_step(name, link, response),
            _ if message.request_id.is_empty() => {}
            Some(open) if open.is_call => {
                let mut outcome = Outcome::read(&response);
                outcome.request_digest = open.request_digest;
                if !self.store.has_signals {
                    // Older controllers drop these fields.
                    outcome.is_parked = false;
                    outcome
                        .error
                        .iter_mut()
                        .for_each(|error| error.class_info.clear());
                }
                self.remember(
                    name,
                    Stored::Response,
                    &message.request_id,
                    message.is_chosen,
                    encode(&outcome),
                );
            }
            Some(_) | None => self.remember(
                name,
                Stored::Result,
                &message.request_id,
                message.is_chosen,
                response,
            ),
        }
        Ok(())
    }
}
