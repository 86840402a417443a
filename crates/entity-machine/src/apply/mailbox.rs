//! Mailboxes: their order, their overflow, and the backpressure that bounds them.
//!
//! An entity's record holds its timers and its first messages. The rest overflow into records of their own, so a commit
//! between entities never fails for a full mailbox, which would deadlock. Messages move back as the first are consumed.
//!
//! | An update | Is rejected if it |
//! |---|---|
//! | For a caller | Grows a mailbox beyond its limits, or the application's backlog beyond its budget |
//! | For a message, an activation or another entity's call | Grows the backlog beyond twice the budget, or has too many timers |

use types::entity::{
    ENTITY_BACKLOG_BYTES, ENTITY_MAILBOX_BYTES, ENTITY_MAILBOX_MESSAGES, ENTITY_UPDATE_HANDLERS,
};

use super::Store;
use super::edit::{Edit, Rejection, reject};
use crate::{Entity, Message, Overflow, UpdateStatus, Usage, keys, read};
use machine::record::encode;
use machine::view::ViewError;

/// Number of messages in an entity's record. Each sender rewrites it, and one update consumes half as many.
const RECORD_MESSAGES: usize = 2 * ENTITY_UPDATE_HANDLERS;

impl Entity {
    /// The number of its pending timers, and the size of their payloads.
    pub(super) fn timers_size(&self) -> (usize, usize) {
        size(self.messages.iter().filter(|message| message.is_timer()))
    }

    /// Adds a message to its record, behind all that are due at the same time.
    fn insert(&mut self, message: Message) {
        let position = self
            .messages
            .partition_point(|pending| pending.due_ms <= message.due_ms);
        self.messages.insert(position, message);
    }

    /// Adds a message to its record, before all others.
    pub(super) fn insert_first(&mut self, mut message: Message) {
        message.due_ms = self
            .messages
            .first()
            .map_or(message.due_ms, |first| first.due_ms.min(message.due_ms));
        self.messages.insert(0, message);
    }

    fn count_overflowing(&mut self, message: &Message) {
        let overflow = self.overflow.get_or_insert(Overflow {
            first_due_ms: u64::MAX,
            first_id: u64::MAX,
            ..Overflow::default()
        });
        overflow.count += 1;
        overflow.bytes += message.size();
        if !overflow.precedes(message) {
            overflow.first_due_ms = message.due_ms;
            overflow.first_id = message.id;
        }
    }

    pub(super) fn uncount_overflowing(&mut self, message: &Message) {
        if let Some(overflow) = &mut self.overflow {
            overflow.count -= 1;
            overflow.bytes -= message.size();
        }
        self.overflow.take_if(|overflow| overflow.count == 0);
    }

    /// Whether the parked messages can take one more. If not, it stays where it is and is retried.
    pub(super) fn can_park(&self, message: &Message) -> bool {
        let (count, bytes) = size(self.parked.iter());
        count < ENTITY_MAILBOX_MESSAGES && bytes + message.payload.len() <= ENTITY_MAILBOX_BYTES
    }
}

impl Usage {
    /// The size of the backlog at which callers cannot add to it.
    pub fn backlog_budget(&self) -> u64 {
        match self.max_backlog_bytes {
            0 => ENTITY_BACKLOG_BYTES,
            budget => budget,
        }
    }
}

impl Overflow {
    fn precedes(&self, message: &Message) -> bool {
        (self.first_due_ms, self.first_id) <= (message.due_ms, message.id)
    }
}

fn size<'a>(messages: impl Iterator<Item = &'a Message>) -> (usize, usize) {
    messages.fold((0, 0), |(count, bytes), message| {
        (count + 1, bytes + message.payload.len())
    })
}

/// Whether a size has grown, and is beyond a limit.
fn exceeds(new: (usize, usize), old: (usize, usize), count_limit: usize, bytes_limit: usize) -> bool {
    new.0 > old.0.max(count_limit) || new.1 > old.1.max(bytes_limit)
}

impl Edit<'_, '_, '_> {
    /// Adds a message behind all that are due at the same time, and returns its new id. A timer replaces its predecessor.
    pub(super) fn post(&mut self, name: &str, delay_ms: u64, mut message: Message) -> Result<u64, Rejection> {
        let id = self.next_id();
        message.id = id;
        message.due_ms = self.clock_ms.saturating_add(delay_ms);
        if self.store.has_signals && message.handler_id.is_empty() {
            // After a restore the id alone would be used again.
            message.handler_id = format!("$message-{}-{}", message.id, self.store.context.state.wall_ms);
        }
        self.enqueue(name, message)?;
        Ok(id)
    }

    /// Like [`Edit::post`], for a message that has its id and its due time.
    pub(super) fn enqueue(&mut self, name: &str, message: Message) -> Result<(), Rejection> {
        let space = self.store.space;
        let entity = self.entity(name)?;
        if message.is_timer() {
            entity.messages.retain(|pending| pending.timer != message.timer);
        } else if entity
            .overflow
            .is_some_and(|overflow| overflow.precedes(&message))
        {
            entity.count_overflowing(&message);
            let key = keys::overflow(space, name, message.due_ms, message.id);
            self.records.insert(key, Some(encode(&message)));
            return Ok(());
        }
        entity.insert(message);
        Ok(())
    }

    /// Rejects the edit if it makes a mailbox grow beyond the limits, or beyond twice those with `has_headroom`.
    pub(super) fn check_mailboxes(&self, has_headroom: bool) -> Result<(), Rejection> {
        let factor = if has_headroom { 2 } else { 1 };
        for (name, entity, before) in self.changes() {
            if exceeds(
                entity.mailbox_size(),
                before.mailbox,
                factor * ENTITY_MAILBOX_MESSAGES,
                factor * ENTITY_MAILBOX_BYTES,
            ) {
                let limits = format!("{ENTITY_MAILBOX_MESSAGES} messages and {ENTITY_MAILBOX_BYTES} bytes");
                let text =
                    format!("the mailbox of {name} is full: it holds at most {limits}, parked ones included");
                return reject(UpdateStatus::Exhausted, text);
            }
        }
        Ok(())
    }

    /// Applies the table in the module's documentation.
    pub(super) fn check_backlog(&self, is_for_caller: bool) -> Result<(), Rejection> {
        if is_for_caller {
            self.check_mailboxes(false)?;
        }
        let mut old = 0;
        let mut new = 0;
        for (name, entity, before) in self.changes() {
            old += before.backlog;
            new += entity.backlog();
            let limit = 2 * ENTITY_MAILBOX_MESSAGES;
            if exceeds(
                entity.timers_size(),
                before.timers,
                limit,
                2 * ENTITY_MAILBOX_BYTES,
            ) {
                return reject(
                    UpdateStatus::Exhausted,
                    format!(
                        "{name} can have at most {limit} timers, with {} bytes",
                        2 * ENTITY_MAILBOX_BYTES
                    ),
                );
            }
        }
        let usage = &self.store.usage;
        let budget = usage.backlog_budget();
        let limit = if is_for_caller {
            budget
        } else {
            budget.saturating_mul(2)
        };
        if new > old && usage.backlog_bytes >= limit {
            let used = usage.backlog_bytes;
            let text =
                format!("the application's backlog has {used} bytes, and entities.max_backlog is {budget}");
            return reject(UpdateStatus::Exhausted, text);
        }
        Ok(())
    }
}

impl Store<'_, '_> {
    /// Moves messages between an entity's record and its overflow, until the record has the first and no more.
    pub(super) fn balance_mailbox(&mut self, name: &str, entity: &mut Entity) -> Result<(), ViewError> {
        let fits = |count: usize, bytes: usize| {
            count <= 1 || (count <= RECORD_MESSAGES && bytes <= ENTITY_MAILBOX_BYTES)
        };
        let (mut count, mut bytes) = size(entity.messages.iter().filter(|message| !message.is_timer()));
        while !fits(count, bytes)
            && let Some(last) = entity.messages.iter().rposition(|message| !message.is_timer())
        {
            let message = entity.messages.remove(last);
            count -= 1;
            bytes -= message.payload.len();
            entity.count_overflowing(&message);
            self.replace_record(
                keys::overflow(self.space, name, message.due_ms, message.id),
                Some(encode(&message)),
            )?;
        }
        // Refilling only from half spares the senders a scan.
        if count > RECORD_MESSAGES / 2 || bytes > ENTITY_MAILBOX_BYTES / 2 {
            return Ok(());
        }
        let page = read::overflow(
            &self.context.overlay,
            self.space,
            name,
            entity,
            &[],
            RECORD_MESSAGES - count,
        )?;
        for message in page.messages {
            count += 1;
            bytes += message.payload.len();
            if !fits(count, bytes) {
                break;
            }
            self.replace_record(keys::overflow(self.space, name, message.due_ms, message.id), None)?;
            entity.uncount_overflowing(&message);
            if let Some(overflow) = &mut entity.overflow {
                overflow.first_due_ms = message.due_ms;
                overflow.first_id = message.id + 1;
            }
            entity.insert(message);
        }
        Ok(())
    }
}
