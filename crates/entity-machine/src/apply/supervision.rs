//! Supervision: decides what a handler's failure means for its message, its entity and that entity's ancestors.

use types::entity::{
    ENTITY_DEPTH, ENTITY_ERROR_BYTES, ENTITY_MAILBOX_MESSAGES, ENTITY_RETRY_MAX_MS, retry_delay_ms,
};

use super::edit::{Edit, Rejection, reject};
use crate::{Entity, FAILED, Failure, Message, Strategy, Supervision, UpdateStatus, read};

/// The delays before the retries of a message in logs without overflowing mailboxes. They double with each attempt.
const MIN_RETRY_DELAY_MS: u64 = 100;
const MAX_RETRY_DELAY_MS: u64 = 10_000;

/// Doubles `min_ms` for each of the `earlier` failures.
fn backoff_ms(min_ms: u64, max_ms: u64, earlier: usize) -> u64 {
    min_ms
        .saturating_mul(1 << earlier.min(32))
        .min(max_ms.max(min_ms))
}

impl Edit<'_, '_, '_> {
    /// The entity's parent, unless that was deleted.
    fn supervisor(&mut self, name: &str) -> Result<Option<String>, Rejection> {
        let parent = self.entity(name)?.parent.clone();
        let exists = !parent.is_empty() && self.entity(&parent)?.type_supervision.is_some();
        Ok(exists.then_some(parent))
    }

    pub(super) fn adopt(&mut self, parent: &str, child: &str, policy: Supervision) -> Result<(), Rejection> {
        if let Some(other) = self.supervisor(child)?.filter(|other| other != parent) {
            return reject(
                UpdateStatus::Invalid,
                format!("{child} is already a child of {other}"),
            );
        }
        let mut ancestor = parent.to_owned();
        for _ in 1..ENTITY_DEPTH {
            ancestor = self.entity(&ancestor)?.parent.clone();
            if ancestor == child {
                return reject(
                    UpdateStatus::Invalid,
                    format!("{child} is an ancestor of {parent}"),
                );
            }
            if ancestor.is_empty() {
                let entity = self.entity(child)?;
                entity.parent = parent.to_owned();
                entity.supervision = Some(policy);
                return Ok(());
            }
        }
        let text = format!("a supervision tree can have at most {ENTITY_DEPTH} levels");
        reject(UpdateStatus::Invalid, text)
    }

    /// Applies a failure. For supervision, only a message's first counts. Returns whether it was escalated past the root.
    pub(super) fn fail(
        &mut self,
        name: &str,
        failure: &Failure,
        type_policy: Supervision,
    ) -> Result<bool, Rejection> {
        let error = &failure.error[..failure.error.floor_char_boundary(ENTITY_ERROR_BYTES)];
        let message = self.entity(name)?.deliverable_mut(failure.message);
        let is_repeated = message.is_some_and(|message| message.attempts > 0);
        self.count_attempt(name, failure, error)?;
        if is_repeated && self.store.has_signals {
            return Ok(false);
        }
        // The entities that share the outcome: the failed one, and each ancestor that it is escalated to.
        let mut path = Vec::new();
        let mut current = name.to_owned();
        let mut policy = type_policy;
        loop {
            path.push(current.clone());
            // Adopting a tree can make another deeper than the limit. It then ends here.
            let Some(parent) = self.supervisor(&current)?.filter(|_| path.len() < ENTITY_DEPTH) else {
                break;
            };
            self.report(&parent, &current, error)?;
            policy = self.entity(&current)?.supervision.unwrap_or_default();
            if policy.strategy() != Strategy::Escalate {
                break;
            }
            policy = self.entity(&parent)?.type_supervision.unwrap_or_default();
            current = parent;
        }
        let reason = match policy.strategy() {
            Strategy::Resume => return Ok(false),
            Strategy::Escalate => return Ok(true),
            Strategy::Stop => format!("stopped after a failure of {name}: {error}"),
            Strategy::Restart => match self.count_restart(&current, &policy)? {
                None => format!("stopped at the restart limit after a failure of {name}: {error}"),
                Some(resume_ms) => {
                    for entity in &path {
                        self.revise(entity)?.resume_ms = resume_ms;
                    }
                    return Ok(false);
                }
            },
        };
        path.iter().try_for_each(|entity| self.stop(entity, &reason))?;
        Ok(false)
    }

    /// Delays a message or an invocation after it has failed, or parks it.
    fn count_attempt(&mut self, name: &str, failure: &Failure, error: &str) -> Result<(), Rejection> {
        let id = failure.message;
        if self
            .entity(name)?
            .running
            .as_ref()
            .is_some_and(|running| running.id == id)
        {
            self.rewind(name, id)?;
        }
        let clock_ms = self.clock_ms;
        let member = self.member;
        let has_overflow = self.store.has_overflow();
        let entity = self.entity(name)?;
        let Some(message) = entity.deliverable_mut(id) else {
            return Ok(());
        };
        let delay_ms = if has_overflow {
            retry_delay_ms(message.attempts)
        } else {
            backoff_ms(MIN_RETRY_DELAY_MS, MAX_RETRY_DELAY_MS, message.attempts as usize)
        };
        // A member reports the failure of a message that another has started only if that keeps killing members.
        if message.started_by == member {
            message.clear_suspicion();
        }
        message.attempts = message.attempts.saturating_add(1);
        message.handler_id.clone_from(&failure.handler_id);
        message.blocks |= failure.blocks;
        error.clone_into(&mut message.error);
        if message.attempts >= failure.max_attempts {
            return self.give_up(name, id, error);
        }
        entity.delay(id, clock_ms.saturating_add(delay_ms));
        Ok(())
    }

    /// Sets a message or the running invocation aside. If too many are parked, it only waits for its next attempt.
    pub(super) fn park(&mut self, name: &str, id: u64, error: &str) -> Result<(), Rejection> {
        let clock_ms = self.clock_ms;
        let has_overflow = self.store.has_overflow();
        let entity = self.entity(name)?;
        let Some(message) = entity.deliverable_mut(id) else {
            return Ok(());
        };
        error[..error.floor_char_boundary(ENTITY_ERROR_BYTES)].clone_into(&mut message.error);
        let mut message = message.clone();
        if has_overflow && !entity.can_park(&message) {
            entity.delay(id, clock_ms.saturating_add(ENTITY_RETRY_MAX_MS));
            return Ok(());
        }
        entity.running.take_if(|running| running.id == id);
        entity.messages.retain(|pending| pending.id != id);
        if message.deaths > 1 {
            message.attempts = message.attempts.saturating_add(message.deaths);
        }
        message.clear_suspicion();
        if let Some(open) = &mut message.invocation {
            open.waits.clear();
            open.stop_waiting();
        }
        entity.parked.push(message);
        Ok(())
    }

    /// Records a restart and returns the end of its backoff, or `None` if the policy allows no further one.
    fn count_restart(&mut self, name: &str, policy: &Supervision) -> Result<Option<u64>, Rejection> {
        let clock_ms = self.clock_ms;
        let restarts = &mut self.entity(name)?.restarts_ms;
        restarts.retain(|at_ms| at_ms.saturating_add(policy.window_ms) > clock_ms);
        if restarts.len() >= policy.max_restarts as usize {
            return Ok(None);
        }
        let delay_ms = backoff_ms(policy.min_backoff_ms, policy.max_backoff_ms, restarts.len());
        restarts.push(clock_ms);
        Ok(Some(clock_ms.saturating_add(delay_ms)))
    }

    fn report(&mut self, parent: &str, child: &str, error: &str) -> Result<(), Rejection> {
        let is_report = |message: &Message| message.method == FAILED && message.sender == child;
        let entity = self.entity(parent)?;
        let mut is_redundant = false;
        if entity.pending() >= ENTITY_MAILBOX_MESSAGES as u64 {
            let entity = entity.clone();
            let store = &self.store;
            let page = read::overflow(
                &store.context.overlay,
                store.space,
                parent,
                &entity,
                &[],
                read::OVERFLOW_SCAN,
            )?;
            // No limit rejects a failure, so only this bounds its reports.
            let is_at_limit = store.usage.backlog_bytes >= store.usage.backlog_budget().saturating_mul(2);
            is_redundant = is_at_limit || entity.messages.iter().chain(&page.messages).any(is_report);
        }
        if is_redundant {
            Ok(())
        } else {
            self.notify(parent, FAILED, child, error)
        }
    }
}

impl Entity {
    /// Returns its running invocation or its pending message with this id.
    pub(super) fn deliverable_mut(&mut self, id: u64) -> Option<&mut Message> {
        self.running
            .iter_mut()
            .chain(&mut self.messages)
            .find(|message| message.id == id)
    }

    fn delay(&mut self, id: u64, until_ms: u64) {
        match &mut self.running {
            Some(running) if running.id == id => running.due_ms = until_ms,
            Some(_) | None => self.retry_ms = until_ms,
        }
    }
}
