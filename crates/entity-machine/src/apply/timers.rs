//! Keeps periodic work alive when its handler uses up its attempts.
//!
//! A handler that sets its own timer again would never run again if that timer stayed parked, so a parked timer is retried without
//! an operator. A schedule sets its next timer itself, so one of its runs ends as failed, and does not block the next.

use machine::record::encode;
use types::entity::{ENTITY_PARKED_TIMER_MS, SCHEDULED_RUN};

use super::Store;
use super::edit::{Edit, Rejection};
use crate::keys::{self, Index};
use crate::{Entity, ErrorKind, Message, Outcome, Retry, read};

/// Number of entities whose timers one heartbeat retries.
const UNPARKED_PER_HEARTBEAT: usize = 64;

impl Entity {
    /// Removes a pending timer, and leaves a parked one to an operator.
    pub(super) fn cancel_timer(&mut self, timer: &str) {
        self.messages.retain(|message| message.timer != timer);
        for parked in self.parked.iter_mut().filter(|message| message.timer == timer) {
            parked.unpark_ms = 0;
        }
    }
}

impl Edit<'_, '_, '_> {
    /// Sets aside a message or an invocation that has used up its attempts.
    pub(super) fn give_up(&mut self, name: &str, id: u64, error: &str) -> Result<(), Rejection> {
        let has_schedules = self.store.has_schedules;
        let timer = self.entity(name)?.deliverable_mut(id);
        // A timer that keeps ending its members must not be retried.
        let timer = timer.filter(|message| has_schedules && message.is_timer() && message.deaths <= 1);
        let Some(timer) = timer else {
            return self.park(name, id, error);
        };
        if timer.timer.starts_with(SCHEDULED_RUN) {
            let run = self.take_message(name, id)?.unwrap_or_default();
            return self.conclude(name, &run, encode(&Outcome::error(ErrorKind::Failed, error)));
        }
        self.park(name, id, error)?;
        let unpark_ms = self.clock_ms.saturating_add(ENTITY_PARKED_TIMER_MS);
        let mut parked = self.entity(name)?.parked.iter_mut();
        if let Some(timer) = parked.find(|message| message.id == id) {
            timer.unpark_ms = unpark_ms;
        }
        Ok(())
    }
}

impl Store<'_, '_> {
    /// Retries the parked timers whose time has come.
    pub(super) fn unpark_timers(&mut self) -> Result<(), Rejection> {
        if !self.has_schedules || self.usage.parked == 0 {
            return Ok(());
        }
        let clock_ms = self.clock_ms();
        let at = |time_ms| keys::index(self.space, Index::Unpark, time_ms, b"");
        let mut names = Vec::new();
        read::visit(
            &self.context.overlay,
            &at(0),
            &at(clock_ms.saturating_add(1)),
            |key, _| {
                names.push(keys::split_index(key)?.1.to_owned());
                Ok(names.len() < UNPARKED_PER_HEARTBEAT)
            },
        )?;
        let is_due = |message: &Message| (1..=clock_ms).contains(&message.unpark_ms);
        for name in names {
            let mut edit = Edit::new(self);
            edit.retry_parked(&name, is_due, Retry::IfUnchanged)?;
            edit.write()?;
        }
        Ok(())
    }
}
