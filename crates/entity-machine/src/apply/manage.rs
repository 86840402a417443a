//! An operator's changes to one entity: resuming and deleting it, retrying or dropping what is parked, and cancelling.

use types::entity::ENTITY_DEPTH;

use super::edit::{Edit, Rejection};
use super::invocation::STATE_CHANGED;
use super::{Store, validation};
use crate::{
    Cancel, CancelResult, Cancellation, Entity, ErrorKind, Manage, ManageKind, Message, Outcome, Retry, keys,
    read,
};
use machine::apply::{CommandError, refusal, refusal_with_detail};
use machine::guard::{GuardEvent, GuardEventKind, Initiator, action};
use machine::outcome::{Effect, RefusalKind};
use machine::record::encode;

/// The outcome of a request that an operator has removed after its handler had run.
/// A calling handler gets a rejection, because it would send a failed call again and so repeat its steps.
fn dropped(message: &Message) -> Outcome {
    let is_step = message
        .invocation
        .as_ref()
        .is_some_and(|open| open.caller.is_some());
    let kind = if is_step {
        ErrorKind::Rejected
    } else {
        ErrorKind::Failed
    };
    Outcome::error(
        kind,
        "an operator has dropped the request; the steps that it had made stay in effect",
    )
}

impl Store<'_, '_> {
    pub(super) fn manage(&mut self, manage: &Manage) -> Result<(), CommandError> {
        let name = &manage.entity;
        let not_found = |text| refusal(RefusalKind::NotFound, text);
        types::entity::split(name).map_err(|text| refusal(RefusalKind::Invalid, text))?;
        let kind = ManageKind::try_from(manage.kind);
        let kind = kind.map_err(|_| refusal(RefusalKind::Invalid, "unknown change of an entity"))?;
        let entity = read::entity(&self.context.overlay, self.space, name)?;
        let entity = entity.ok_or_else(|| not_found(format!("entity {name} not found")))?;
        let is_selected = |message: &Message| manage.message == 0 || manage.message == message.id;
        let needs_message = matches!(kind, ManageKind::RetryParked | ManageKind::DropParked);
        if needs_message && !entity.parked.iter().any(is_selected) {
            return Err(not_found(format!("entity {name} has no such parked message")).into());
        }
        match kind {
            ManageKind::Delete => self.check_deletion(name, &entity, manage.initiator.as_ref())?,
            ManageKind::RetryParked if !manage.force => check_unchanged(&entity, is_selected)?,
            ManageKind::RetryParked | ManageKind::DropParked | ManageKind::Resume => {}
        }
        let mut edit = Edit::new(self);
        match kind {
            ManageKind::Resume => edit.resume(name)?,
            ManageKind::Delete => edit.delete(name)?,
            ManageKind::RetryParked => {
                let retry = if manage.force {
                    Retry::Forced
                } else {
                    Retry::IfUnchanged
                };
                edit.retry_parked(name, is_selected, retry)?;
            }
            ManageKind::DropParked => {
                let parked = &mut edit.entity(name)?.parked;
                for message in parked
                    .extract_if(.., |message| is_selected(message))
                    .collect::<Vec<_>>()
                {
                    edit.conclude(name, &message, encode(&dropped(&message)))?;
                }
            }
        }
        if !edit.store.has_overflow() {
            edit.check_mailboxes(true)?;
        }
        edit.write()?;
        Ok(())
    }

    fn check_deletion(
        &mut self,
        name: &str,
        entity: &Entity,
        initiator: Option<&Initiator>,
    ) -> Result<(), CommandError> {
        if let Some(running) = &entity.running {
            let text = format!(
                "{name} is running invocation {}; wait until it has ended, or cancel it",
                running.id
            );
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        let Some(initiator) = initiator else {
            return Ok(());
        };
        let context = &mut self.context;
        let gate = service_machine::read::gate(
            &context.overlay,
            self.space,
            context.clock_ms(),
            context.state.wall_ms,
        )?;
        let verdict = gate.unwrap_or_default().request(action::DELETE, initiator);
        if let Some(denial) = verdict.denial {
            let retry_ms = denial.retry_ms().unwrap_or(0) as i64;
            return Err(refusal_with_detail(RefusalKind::Stale, denial.message(), retry_ms).into());
        }
        let waived = verdict.waived.iter().map(|violation| GuardEvent {
            kind: if violation.exemption.is_some() {
                GuardEventKind::Override
            } else {
                GuardEventKind::AuditOnly
            },
            subject: violation.subject.clone(),
            action: action::DELETE,
            instance: 0,
            text: format!("entity {name}: {}", violation.message()),
        });
        let events: Vec<GuardEvent> = waived.collect();
        if !events.is_empty() {
            context.effects.push(Effect::Guard {
                namespace: self.space.namespace.0,
                events,
            });
        }
        Ok(())
    }

    pub(super) fn cancel(&mut self, cancel: &Cancel) -> Result<CancelResult, CommandError> {
        let name = &cancel.entity;
        validation::cancel(cancel).map_err(|text| refusal(RefusalKind::Invalid, text))?;
        let is_purge = cancel.message == 0 && cancel.request_id.is_empty();
        let is_selected = |message: &Message| {
            if is_purge {
                !message.is_timer() && (cancel.method.is_empty() || cancel.method == message.method)
            } else if cancel.message == 0 {
                message.request_id == cancel.request_id
            } else {
                message.id == cancel.message
            }
        };
        let mut edit = Edit::new(self);
        let mut result = CancelResult::default();
        let entity = edit.entity(name)?;
        let mut removed: Vec<Message> = entity
            .messages
            .extract_if(.., |message| is_selected(message))
            .collect();
        let unfinished = entity
            .unfinished()
            .find(|message| !is_purge && is_selected(message));
        match unfinished.map(|message| (message.id, message.invocation.is_some())) {
            Some((id, true)) if !cancel.force => {
                result.is_requested = true;
                edit.request_cancellation(name, id, ENTITY_DEPTH)?;
                let open = edit.invocation(name, id)?;
                result.is_deferred = open.is_shielded && open.cancellation() == Cancellation::Requested;
            }
            Some((id, is_invocation)) => {
                // Its callees can still compensate.
                if is_invocation {
                    edit.request_cancellation(name, id, ENTITY_DEPTH)?;
                }
                let entity = edit.entity(name)?;
                removed.extend(entity.running.take_if(|running| running.id == id));
                removed.extend(entity.parked.extract_if(.., |message| message.id == id));
            }
            None if is_purge || removed.is_empty() => {
                let entity = entity.clone();
                let space = edit.store.space;
                let page = read::overflow(
                    &edit.store.context.overlay,
                    space,
                    name,
                    &entity,
                    &cancel.from,
                    read::OVERFLOW_SCAN,
                )?;
                for message in page.messages.into_iter().filter(|message| is_selected(message)) {
                    edit.entity(name)?.uncount_overflowing(&message);
                    edit.records
                        .insert(keys::overflow(space, name, message.due_ms, message.id), None);
                    removed.push(message);
                }
                result.next = page
                    .next
                    .filter(|_| is_purge || removed.is_empty())
                    .unwrap_or_default();
            }
            None => {}
        }
        for message in &removed {
            let outcome = if message.invocation.is_some() {
                dropped(message)
            } else {
                Outcome::cancelled()
            };
            edit.conclude(name, message, encode(&outcome))?;
            // The backoff was for the message that has failed.
            if message.attempts > 0 {
                edit.entity(name)?.retry_ms = 0;
            }
        }
        edit.write()?;
        result.removed = removed.len() as u64;
        Ok(result)
    }
}

/// Fails if a selected invocation would run on another state than its earlier steps did.
fn check_unchanged(entity: &Entity, is_selected: impl Fn(&Message) -> bool) -> Result<(), CommandError> {
    let state_hash = entity.state_hash();
    let is_outdated = |message: &&Message| {
        message
            .invocation
            .as_ref()
            .is_some_and(|open| open.state_hash != state_hash)
    };
    match entity
        .parked
        .iter()
        .filter(is_outdated)
        .find(|message| is_selected(message))
    {
        Some(message) => {
            let text = format!(
                "cannot retry invocation {}: {STATE_CHANGED}; force it to run on the current state, or drop it",
                message.id
            );
            Err(refusal(RefusalKind::Stale, text).into())
        }
        None => Ok(()),
    }
}

impl Edit<'_, '_, '_> {
    /// Returns parked messages to the mailbox. A timer that may have a successor becomes a message, so that it does not replace that.
    pub(super) fn retry_parked(
        &mut self,
        name: &str,
        is_selected: impl Fn(&Message) -> bool,
        retry: Retry,
    ) -> Result<(), Rejection> {
        let clock_ms = self.clock_ms;
        for mut message in std::mem::take(&mut self.entity(name)?.parked) {
            let is_retried = is_selected(&message);
            if is_retried {
                message.attempts = 0;
                message.error.clear();
                if std::mem::take(&mut message.unpark_ms) == 0 {
                    message.timer.clear();
                }
                message.clear_suspicion();
            }
            let id = message.id;
            if !is_retried {
                self.entity(name)?.parked.push(message);
            } else if message.invocation.is_some() {
                self.entity(name)?.parked.push(message);
                self.retry_invocation(name, id, retry)?;
            } else if message.blocks {
                self.entity(name)?.insert_first(message);
            } else if self.store.has_overflow() {
                // The id is its handler's idempotency key.
                self.enqueue(
                    name,
                    Message {
                        due_ms: clock_ms,
                        ..message
                    },
                )?;
            } else {
                self.post(name, 0, message)?;
            }
        }
        Ok(())
    }
}
