//! Steps that post something to another entity, and requests that begin again.
//!
//! Such a step takes effect in the commit that records it, so it happens exactly once and needs no retry. A *child* is a
//! message that names its parent's step, and stores its outcome there like a callee. The parent waits for that only if it
//! asks for the result, and the child runs on if the parent ends first.

use machine::record::encode;
use types::entity::{ENTITY_DEPTH, ENTITY_MAILBOX_BYTES, ENTITY_MAILBOX_MESSAGES};

use super::edit::{Edit, Rejection, reject};
use super::invocation::conflict;
use crate::{
    Action, ActionKind, Cancellation, ErrorKind, Invocation, Message, Outcome, Step, StepKind, StepRef,
    UpdateStatus, Wait, keys, read,
};

fn link(name: &str, id: u64, step: &Step) -> StepRef {
    StepRef {
        entity: name.to_owned(),
        invocation: id,
        number: step.number,
        is_retried: false,
    }
}

impl Edit<'_, '_, '_> {
    /// Performs the action of a new step of the invocation `id`, if it has one, and returns the step to store.
    pub(super) fn perform(
        &mut self,
        name: &str,
        id: u64,
        mut step: Step,
        action: Option<&Action>,
    ) -> Result<Step, Rejection> {
        let Some(action) = action else {
            return Ok(step);
        };
        let target = &action.target;
        let outcome = match action.kind() {
            ActionKind::Signal => self.signal_from_step(target, action)?,
            ActionKind::Cancel => {
                match self.addressee(target, &action.request_id) {
                    Ok(child) => self.cancel_child(target, child, ENTITY_DEPTH)?,
                    Err(Rejection::Update(..)) => {}
                    Err(error) => return Err(error),
                }
                Outcome::default()
            }
            _ if step.kind() == StepKind::Child => {
                let message = Message {
                    parent_step: Some(link(name, id, &step)),
                    ..action.message(name)
                };
                step.callee = self.post(target, action.delay_ms, message)?;
                return Ok(step);
            }
            _ => {
                self.post(target, action.delay_ms, action.message(name))?;
                Outcome::default()
            }
        };
        step.result = Some(encode(&outcome));
        Ok(step)
    }

    /// The handler gets an error if the signal cannot be stored, as a caller would.
    fn signal_from_step(&mut self, target: &str, action: &Action) -> Result<Outcome, Rejection> {
        let signals = &self.entity(target)?.signals;
        let bytes: usize = signals.iter().map(|signal| signal.payload.len()).sum();
        if signals.len() >= ENTITY_MAILBOX_MESSAGES || bytes + action.payload.len() > ENTITY_MAILBOX_BYTES {
            let limits = format!("{ENTITY_MAILBOX_MESSAGES} signals and {ENTITY_MAILBOX_BYTES} bytes");
            let text = format!("{target} holds at most {limits} that no wait has taken");
            return Ok(Outcome::error(ErrorKind::Exhausted, text));
        }
        match self.signal(target, action) {
            Ok(()) => Ok(Outcome::default()),
            Err(Rejection::Update(UpdateStatus::Invalid, text)) => {
                Ok(Outcome::error(ErrorKind::Invalid, text))
            }
            Err(error) => Err(error),
        }
    }

    /// Notes that a suspended invocation waits for a child, or ends the step if the child waits for it in turn.
    pub(super) fn await_child(&mut self, name: &str, id: u64, step: &mut Step) -> Result<(), Rejection> {
        let waits = &self.invocation(name, id)?.waits;
        if step.result.is_some() || waits.iter().any(|wait| wait.step == step.number) {
            return Ok(());
        }
        let Some(path) = self.find_cycle(name, &step.target)? else {
            self.invocation(name, id)?.waits.push(Wait {
                step: step.number,
                target: step.target.clone(),
                is_child: true,
            });
            return Ok(());
        };
        let result = encode(&Outcome::error(
            ErrorKind::Cycle,
            format!("cycle of calls: {path}"),
        ));
        step.result = Some(result.clone());
        self.record_result(&link(name, id, step), result)
    }

    /// Asks a child to end, or removes it if it has not made a step.
    pub(super) fn cancel_child(&mut self, name: &str, id: u64, depth: usize) -> Result<(), Rejection> {
        if self.entity(name)?.invocation_mut(id).is_some() {
            return self.request_cancellation(name, id, depth);
        }
        match self.take_message(name, id)? {
            Some(message) => self.conclude(name, &message, encode(&Outcome::cancelled())),
            None => Ok(()),
        }
    }

    /// Removes a message or an invocation from wherever it is.
    pub(super) fn take_message(&mut self, name: &str, id: u64) -> Result<Option<Message>, Rejection> {
        let entity = self.entity(name)?;
        let is_wanted = |message: &mut Message| message.id == id;
        let found = (entity.running.take_if(is_wanted))
            .or_else(|| entity.messages.extract_if(.., is_wanted).next())
            .or_else(|| entity.parked.extract_if(.., is_wanted).next());
        if let Some(message) = found {
            // The backoff was for the message that has failed.
            if message.attempts > 0 {
                entity.retry_ms = 0;
            }
            return Ok(Some(message));
        }
        let entity = entity.clone();
        let space = self.store.space;
        let page = read::overflow(
            &self.store.context.overlay,
            space,
            name,
            &entity,
            &[],
            read::OVERFLOW_SCAN,
        )?;
        let Some(message) = page.messages.into_iter().find(|message| message.id == id) else {
            return Ok(None);
        };
        let key = keys::overflow(space, name, message.due_ms, id);
        if self.records.insert(key, None) == Some(None) {
            // An earlier step of this update has removed it.
            return Ok(None);
        }
        self.entity(name)?.uncount_overflowing(&message);
        Ok(Some(message))
    }

    /// Replaces the running invocation with one that has an empty journal, for the same request. It gets a new id, so that the
    /// children and callees that the old one has left behind store nothing in its journal.
    pub(super) fn continue_as_new(&mut self, name: &str, action: &Action) -> Result<(), Rejection> {
        let Some(mut old) = self.entity(name)?.running.take() else {
            return conflict();
        };
        if old.method.starts_with('$') {
            return reject(
                UpdateStatus::Invalid,
                "an activation or a notification cannot continue as new",
            );
        }
        self.remove_journal(&old);
        let open = old.invocation.take().unwrap_or_default();
        let id = self.next_id();
        for link in open.caller.iter().chain(&old.parent_step) {
            if let Some(step) = self.step(link.invocation, link.number)? {
                self.put_step(link.invocation, &Step { callee: id, ..step });
            }
        }
        let clock_ms = self.clock_ms;
        let entity = self.entity(name)?;
        for signal in entity
            .signals
            .iter_mut()
            .filter(|signal| signal.message == old.id)
        {
            signal.message = id;
        }
        let cancellation = match open.cancellation() {
            Cancellation::Requested | Cancellation::Forwarded => Cancellation::Requested,
            Cancellation::None | Cancellation::Delivered => Cancellation::None,
        };
        let invocation = Invocation {
            handler_id: action.handler_id.clone(),
            is_call: open.is_call,
            request_digest: open.request_digest,
            caller: open.caller,
            chain: open.chain,
            is_durable: open.is_durable,
            is_keyed: true,
            is_continued: true,
            has_posts: true,
            state_hash: entity.state_hash(),
            cancellation: cancellation as i32,
            opened_ms: clock_ms,
            progress_ms: clock_ms,
            progress: open.progress,
            ..Invocation::default()
        };
        old.clear_suspicion();
        entity.running = Some(Message {
            id,
            payload: action.payload.clone(),
            handler_id: action.handler_id.clone(),
            due_ms: clock_ms,
            attempts: 0,
            error: String::new(),
            invocation: Some(Box::new(invocation)),
            ..old
        });
        Ok(())
    }
}
