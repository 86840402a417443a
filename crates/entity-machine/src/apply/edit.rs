//! An atomic change to several entities. Nothing is written before [`Edit::write`], which also maintains the indexes
//! and the counters.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use types::limits;

use super::Store;
use crate::responses::{Lookup, Stored};
use crate::{Entity, Finished, Message, Overflow, Permit, TERMINATED, UpdateStatus, Wake, keys};
use machine::record::key::{self, Kind};
use machine::record::{decode, encode};
use machine::view::ViewError;

/// The reason that the watchers of a deleted entity get.
pub(super) const DELETED: &str = "deleted";

/// Why an edit was not written.
pub(super) enum Rejection {
    Update(UpdateStatus, String),
    View(ViewError),
}

impl From<ViewError> for Rejection {
    fn from(error: ViewError) -> Rejection {
        Rejection::View(error)
    }
}

pub(super) fn reject<T>(status: UpdateStatus, text: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::Update(status, text.into()))
}

/// An entity in an edit, with what the edit needs to know about its stored record.
struct Staged {
    entity: Entity,
    key: Bytes,
    stored: Option<Bytes>,
    index_keys: Vec<Bytes>,
    before: Sizes,
}

/// What the limits and the counters need to know about an entity as it is stored.
pub(super) struct Sizes {
    pub mailbox: (usize, usize),
    pub timers: (usize, usize),
    pub backlog: u64,
    counted_backlog: u64,
    pending: u64,
    parked: u64,
    overflow: Option<Overflow>,
    running: Option<u64>,
    wake_ms: u64,
    is_cascading: bool,
}

impl Sizes {
    fn of(entity: &Entity) -> Sizes {
        Sizes {
            mailbox: entity.mailbox_size(),
            timers: entity.timers_size(),
            backlog: entity.backlog(),
            counted_backlog: entity.backlog_bytes,
            pending: entity.pending(),
            parked: entity.parked.len() as u64,
            overflow: entity.overflow,
            running: entity.running.as_ref().map(|running| running.id),
            wake_ms: entity.wake_ms,
            is_cascading: entity.cascade.is_some(),
        }
    }
}

impl Staged {
    fn stored_bytes(&self) -> usize {
        self.stored
            .as_ref()
            .map_or(0, |value| self.key.len() + value.len())
    }
}

/// A response or a result in an edit.
struct Remembered {
    what: Stored,
    /// The hash of its request.
    hash: [u8; 16],
    is_chosen: bool,
    response: Bytes,
}

pub(super) struct Edit<'s, 'c, 'v> {
    pub store: &'s mut Store<'c, 'v>,
    staged: BTreeMap<String, Staged>,
    /// Steps and overflowing messages. `None` removes one.
    pub records: BTreeMap<Bytes, Option<Bytes>>,
    responses: Vec<Remembered>,
    /// [`crate::Usage::permits`], if it has changed them.
    pub permits: Option<Vec<Permit>>,
    /// The invocations that it ends.
    pub finished: Vec<Finished>,
    /// The member whose update this is, or 0.
    pub member: u64,
    sequence: u64,
    pub clock_ms: u64,
    /// Size of the records read so far.
    pub read_bytes: u64,
}

impl<'s, 'c, 'v> Edit<'s, 'c, 'v> {
    pub fn new(store: &'s mut Store<'c, 'v>) -> Self {
        Edit {
            staged: BTreeMap::new(),
            records: BTreeMap::new(),
            responses: Vec::new(),
            permits: None,
            finished: Vec::new(),
            member: 0,
            sequence: store.usage.sequence,
            clock_ms: store.clock_ms(),
            read_bytes: 0,
            store,
        }
    }

    /// Returns an entity for reading and changing. One without a record is empty.
    pub fn entity(&mut self, name: &str) -> Result<&mut Entity, Rejection> {
        if !self.staged.contains_key(name) {
            if self.read_bytes > limits::WRITE_BUDGET_BYTES {
                let limit = limits::WRITE_BUDGET_BYTES;
                let text = format!("the entities that one commit changes must have at most {limit} bytes");
                return reject(UpdateStatus::Invalid, text);
            }
            let key = key::named(self.store.space, Kind::Entity, name);
            let stored = self.store.context.overlay.read(&key)?;
            let entity: Entity = decode("an entity record", stored.clone().unwrap_or_default())?;
            let staged = Staged {
                index_keys: entity.index_keys(self.store.space, name),
                before: Sizes::of(&entity),
                entity,
                key,
                stored,
            };
            self.read_bytes += staged.stored_bytes() as u64;
            self.staged.insert(name.to_owned(), staged);
        }
        Ok(&mut self.staged.get_mut(name).expect("inserted above").entity)
    }

    /// Like [`Edit::entity`], and gives the entity a new version, which invalidates its owner's copy.
    pub fn revise(&mut self, name: &str) -> Result<&mut Entity, Rejection> {
        let version = self.next_id();
        let entity = self.entity(name)?;
        entity.version = version;
        Ok(entity)
    }

    /// Returns an id for a message or an invocation.
    pub fn next_id(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Reads a record other than an entity, with the edit's changes.
    pub fn record(&mut self, key: &Bytes) -> Result<Option<Bytes>, ViewError> {
        if let Some(value) = self.records.get(key) {
            return Ok(value.clone());
        }
        let value = self.store.context.overlay.read(key)?;
        self.read_bytes += value.as_ref().map_or(0, Bytes::len) as u64;
        Ok(value)
    }

    /// Stores a response or a result for the application's retention.
    pub fn remember(&mut self, name: &str, what: Stored, request_id: &str, is_chosen: bool, response: Bytes) {
        self.responses.push(Remembered {
            what,
            hash: keys::request_hash(name, what, request_id),
            is_chosen,
            response,
        });
    }

    /// Stores what another key space has remembered, for a whole retention.
    pub fn restore_response(&mut self, hash: [u8; 16], response: Bytes) {
        // Unlike a new response, it may replace an older one.
        self.responses.push(Remembered {
            what: Stored::Result,
            hash,
            is_chosen: false,
            response,
        });
    }

    /// Returns what is remembered about an entity. It does not see the edit's steps and responses.
    pub fn lookup<'a>(&'a mut self, name: &'a str) -> Result<Lookup<'a>, Rejection> {
        self.entity(name)?;
        Ok(Lookup {
            view: &self.store.context.overlay,
            space: self.store.space,
            usage: &self.store.usage,
            clock_ms: self.store.context.clock_ms(),
            name,
            entity: &self.staged[name].entity,
        })
    }

    /// Returns the entities that the edit has read, as they are now and as they are stored.
    pub fn changes(&self) -> impl Iterator<Item = (&str, &Entity, &Sizes)> {
        self.staged
            .iter()
            .map(|(name, staged)| (name.as_str(), &staged.entity, &staged.before))
    }

    /// Sends a notification about an entity.
    pub fn notify(&mut self, name: &str, method: &str, about: &str, reason: &str) -> Result<(), Rejection> {
        let message = Message {
            method: method.to_owned(),
            payload: Bytes::copy_from_slice(reason.as_bytes()),
            sender: about.to_owned(),
            ..Message::default()
        };
        self.post(name, 0, message).map(drop)
    }

    fn notify_watchers(&mut self, name: &str, reason: &str) -> Result<(), Rejection> {
        let watchers = std::mem::take(&mut self.entity(name)?.watchers);
        watchers
            .iter()
            .try_for_each(|watcher| self.notify(watcher, TERMINATED, name, reason))
    }

    /// Deletes everything of an entity except the messages that were sent to it.
    pub fn delete(&mut self, name: &str) -> Result<(), Rejection> {
        self.notify_watchers(name, DELETED)?;
        if self.store.has_signals {
            self.remember(name, Stored::Deletion, "", false, Bytes::new());
        }
        let entity = self.entity(name)?;
        let mut old = std::mem::take(entity);
        old.messages.retain(|message| message.timer.is_empty());
        old.parked
            .retain(|message| message.timer.is_empty() || message.invocation.is_some());
        entity.messages = old.messages;
        entity.parked = old.parked;
        entity.overflow = old.overflow;
        entity.signals = old.signals;
        entity.wake_ms = old.wake_ms;
        Ok(())
    }

    pub fn stop(&mut self, name: &str, reason: &str) -> Result<(), Rejection> {
        if self.entity(name)?.stopped.is_empty() {
            reason.clone_into(&mut self.revise(name)?.stopped);
            self.notify_watchers(name, reason)?;
            self.begin_cascade(name)?;
        }
        Ok(())
    }

    pub fn resume(&mut self, name: &str) -> Result<(), Rejection> {
        if !self.entity(name)?.stopped.is_empty() {
            let entity = self.revise(name)?;
            entity.stopped.clear();
            entity.restarts_ms.clear();
            entity.resume_ms = 0;
            entity.is_stopped_with_parent = false;
            self.begin_cascade(name)?;
        }
        Ok(())
    }

    /// Rejects the edit if the application has used up its quota and the edit makes its entities larger.
    pub fn check_quota(&self) -> Result<(), Rejection> {
        let used = self.store.usage.bytes;
        let quota = match self.store.usage.quota_bytes {
            0 => self.store.quota_bytes,
            own => own,
        };
        if used < quota {
            return Ok(());
        }
        let overflow_bytes =
            |overflow: Option<Overflow>| overflow.map_or(0, |overflow| overflow.bytes as usize);
        let stored = |staged: &Staged| {
            staged.stored.as_ref().map_or(0, Bytes::len) + overflow_bytes(staged.before.overflow)
        };
        let changed = |staged: &Staged| staged.entity.encoded_len() + overflow_bytes(staged.entity.overflow);
        if self.staged.values().map(changed).sum::<usize>() > self.staged.values().map(stored).sum() {
            let text = format!(
                "quota exceeded: the service's entities use {used} of {quota} bytes; raise entities.quota"
            );
            return reject(UpdateStatus::Exhausted, text);
        }
        Ok(())
    }

    /// Writes the records that have changed, and returns the entities that have something to deliver.
    pub fn write(mut self) -> Result<Vec<Wake>, ViewError> {
        self.store.usage.sequence = self.sequence;
        for (key, value) in std::mem::take(&mut self.records) {
            self.store.replace_record(key, value)?;
        }
        if let Some(permits) = self.permits.take() {
            self.store.usage.permits = permits;
        }
        for Remembered {
            what,
            hash,
            is_chosen,
            response,
        } in std::mem::take(&mut self.responses)
        {
            let period = self
                .store
                .usage
                .storage_period(self.store.context.clock_ms(), is_chosen);
            let key = keys::response(self.store.space, period, &hash);
            match what {
                // It was looked up before its handler's effects were accepted.
                Stored::Response => {
                    self.store.usage.bytes += (key.len() + response.len()) as u64;
                    self.store.context.overlay.insert(key, response)?;
                }
                Stored::Result | Stored::Deletion => self.store.replace_record(key, Some(response))?,
            }
        }
        for mut finished in std::mem::take(&mut self.finished) {
            finished.ended_wall_ms = self.store.context.state.wall_ms;
            let key = finished.allocate(self.store.space, &mut self.store.usage);
            self.store.replace_record(key, Some(encode(&finished)))?;
        }
        let mut wakes = Vec::new();
        for (name, staged) in std::mem::take(&mut self.staged) {
            let due_ms = self.write_entity(&name, staged)?;
            wakes.extend(due_ms.map(|due_ms| Wake {
                entity: name,
                delay_ms: due_ms.saturating_sub(self.clock_ms),
            }));
        }
        Ok(wakes)
    }

    /// Returns when the entity is due, if it has changed and its owner may not know that.
    fn write_entity(&mut self, name: &str, mut staged: Staged) -> Result<Option<u64>, ViewError> {
        let entity = &mut staged.entity;
        entity.is_listed_child |= self.store.has_signals && !entity.parent.is_empty();
        // An import adds the overflow later.
        if !self.store.usage.importing {
            entity.settle_stray_signals(name);
        }
        if self.store.has_overflow() {
            self.store.balance_mailbox(name, entity)?;
            entity.backlog_bytes = entity.backlog();
        }
        entity.continue_parked(self.clock_ms);
        let due_ms = schedule(entity, self.clock_ms);
        let value = Some(encode(entity)).filter(|value| !value.is_empty());
        if value == staged.stored {
            return Ok(None);
        }
        let overlay = &self.store.context.overlay;
        let entity = &staged.entity;
        let index_keys = entity.index_keys(self.store.space, name);
        for key in staged.index_keys.iter().filter(|key| !index_keys.contains(key)) {
            overlay.remove_known(key.clone(), Bytes::new())?;
        }
        for key in index_keys
            .into_iter()
            .filter(|key| !staged.index_keys.contains(key))
        {
            overlay.insert(key, Bytes::new())?;
        }
        let usage = &mut self.store.usage;
        let before = &staged.before;
        let replace = |total: &mut u64, old: u64, new: u64| *total = *total - old + new;
        let bytes = value.as_ref().map_or(0, |value| staged.key.len() + value.len());
        replace(&mut usage.bytes, staged.stored_bytes() as u64, bytes as u64);
        replace(
            &mut usage.entities,
            staged.stored.is_some().into(),
            value.is_some().into(),
        );
        replace(&mut usage.messages, before.pending, entity.pending());
        replace(&mut usage.parked, before.parked, entity.parked.len() as u64);
        replace(
            &mut usage.invocations,
            before.running.is_some().into(),
            entity.running.is_some().into(),
        );
        replace(
            &mut usage.backlog_bytes,
            before.counted_backlog,
            entity.backlog_bytes,
        );
        replace(
            &mut usage.cascades,
            before.is_cascading.into(),
            entity.cascade.is_some().into(),
        );
        let running = entity.running.as_ref().map(|running| running.id);
        let was_due = (1..=self.clock_ms).contains(&before.wake_ms) && before.wake_ms == entity.wake_ms;
        let is_known = running.is_some() && running == before.running && was_due;
        match value {
            Some(value) => overlay.put(staged.key, value)?,
            None => overlay.remove(staged.key)?,
        }
        Ok(due_ms.filter(|_| !is_known))
    }
}

impl Store<'_, '_> {
    /// Writes or removes a record other than an entity, and counts its size.
    pub(super) fn replace_record(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), ViewError> {
        let overlay = &self.context.overlay;
        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, |value| (key.len() + value.len()) as u64);
        let old = overlay.read(&key)?;
        self.usage.bytes = self.usage.bytes - size(&old) + size(&value);
        match (value, old) {
            (Some(value), old) => overlay.replace(key, old.as_deref(), value),
            (None, Some(old)) => overlay.remove_known(key, old),
            (None, None) => Ok(()),
        }
    }
}

/// Clears the delays that have passed, and updates the entity's time in the due index. Returns when it is due.
fn schedule(entity: &mut Entity, clock_ms: u64) -> Option<u64> {
    if entity.retry_ms <= clock_ms || entity.messages.is_empty() {
        entity.retry_ms = 0;
    }
    if entity.resume_ms <= clock_ms {
        entity.resume_ms = 0;
    }
    let due_ms = entity.due_ms();
    entity.wake_ms = match due_ms {
        None => 0,
        Some(due_ms) if due_ms <= clock_ms && (1..=clock_ms).contains(&entity.wake_ms) => entity.wake_ms,
        Some(due_ms) => due_ms.max(clock_ms).max(1),
    };
    due_ms
}
