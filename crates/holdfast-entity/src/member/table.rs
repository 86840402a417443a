//! All entities in a member's memory. An entity is either idle, in the cache, or busy, with a queue and a task that
//! holds its copy. One lock covers both, so an entity never has two tasks.

use super::actor::Actor;
use super::cache::{Cache, Cached};
use super::{Runtime, not_owner};
use crate::error::{Outcome, to_response};
use crate::limits::ENTITY_UPDATE_HANDLERS;
use crate::{Error, ErrorKind, v1};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Maximum number of calls that wait for one entity.
const QUEUE_CALLS: usize = 1024;
/// Maximum size of their payloads, in bytes.
const QUEUE_BYTES: usize = 16 << 20;

/// A call that waits for its outcome.
pub(super) struct Call {
    pub(super) request: v1::EntityCall,
    /// Whether its request ID cannot have a response yet.
    pub(super) is_new: bool,
    /// Whether an earlier attempt may have ended its member.
    pub(super) is_suspect: bool,
    /// Tells it from another request with the same ID, or is 0.
    pub(super) digest: u64,
    pub(super) reply: oneshot::Sender<v1::OwnerResponse>,
}

impl Call {
    pub(super) fn respond(self, outcome: Outcome) {
        self.respond_with(to_response(outcome));
    }

    pub(super) fn respond_with(self, response: v1::OwnerResponse) {
        // The caller may have given up.
        let _ = self.reply.send(response);
    }
}

/// What an entity has to do.
#[derive(Default)]
pub(super) struct Work {
    pub(super) reads: Vec<Call>,
    pub(super) calls: VecDeque<Call>,
    /// Whether to check its mailbox.
    pub(super) is_woken: bool,
    /// In the table, whether its current handler has made a step. Reads then do not wait for it.
    is_in_step: bool,
}

impl Work {
    fn push(&mut self, call: Call) -> Result<(), Error> {
        let is_full = |work: &Work| {
            let payloads = work
                .reads
                .iter()
                .chain(&work.calls)
                .map(|call| call.request.payload.len());
            work.reads.len() + work.calls.len() >= QUEUE_CALLS || payloads.sum::<usize>() >= QUEUE_BYTES
        };
        if is_full(self) {
            self.drop_abandoned();
            if is_full(self) {
                let entity = call.request.entity;
                let mebibytes = QUEUE_BYTES >> 20;
                let message = format!(
                    "the queue of {entity} is full; the limit is {QUEUE_CALLS} calls or {mebibytes} MiB"
                );
                return Err(Error::new(ErrorKind::Exhausted, message));
            }
        }
        match call.request.kind() {
            v1::EntityCallKind::CallDurable => self.calls.push_back(call),
            _ => self.reads.push(call),
        }
        Ok(())
    }

    fn drop_abandoned(&mut self) {
        self.reads.retain(|call| !call.reply.is_closed());
        self.calls.retain(|call| !call.reply.is_closed());
    }

    /// Moves all reads and the calls for one update from `queue`, after those that are left here.
    fn refill(&mut self, queue: &mut Work) {
        self.drop_abandoned();
        self.is_woken |= std::mem::take(&mut queue.is_woken);
        if self.reads.len() < QUEUE_CALLS {
            self.reads.append(&mut queue.reads);
        }
        let count = ENTITY_UPDATE_HANDLERS.saturating_sub(self.calls.len());
        self.calls
            .extend(queue.calls.drain(..count.min(queue.calls.len())));
    }

    pub(super) fn has_callers(&self) -> bool {
        !self.reads.is_empty() || !self.calls.is_empty()
    }

    pub(super) fn fail(&mut self, error: &Error) {
        self.reads
            .drain(..)
            .chain(self.calls.drain(..))
            .for_each(|call| call.respond(Err(error.clone())));
    }
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) cache: Cache,
    busy: BTreeMap<Arc<str>, (Work, AbortHandle)>,
}

impl Table {
    pub(super) fn active(&self) -> usize {
        self.cache.count() + self.busy.len()
    }

    pub(super) fn busy(&self) -> usize {
        self.busy.len()
    }

    /// The entities that still have a task although their shards have moved.
    pub(super) fn lost_and_busy(&self) -> impl Iterator<Item = &str> {
        self.busy
            .keys()
            .map(|name| &**name)
            .filter(|name| self.cache.epoch(name).is_none())
    }

    /// Gives up all shards, so that no task starts any more, and returns the running ones.
    pub(super) fn close(&mut self) -> Vec<AbortHandle> {
        self.cache = Cache::default();
        std::mem::take(&mut self.busy)
            .into_values()
            .map(|(_, task)| task)
            .collect()
    }

    /// Adds an entity's queued work to `work`. If it has none, makes the entity idle and returns false.
    pub(super) fn next_work(
        &mut self,
        name: &Arc<str>,
        work: &mut Work,
        entity: &mut Cached,
        is_pinned: bool,
    ) -> bool {
        let Some((queue, _)) = self.busy.get_mut(name) else {
            return false;
        };
        work.refill(queue);
        if work.has_callers() || work.is_woken {
            return true;
        }
        self.busy.remove(name);
        self.cache
            .put(name.clone(), std::mem::take(entity), is_pinned, Instant::now());
        false
    }
}

impl Runtime {
    /// Notes whether an entity's current handler has made a step. It may be waiting for a handler that reads this entity.
    pub(super) fn set_in_step(self: &Arc<Self>, name: &str, is_in_step: bool) {
        if let Some((queue, _)) = self.shared.table.lock().busy.get_mut(name) {
            queue.is_in_step = is_in_step;
            for call in queue.reads.extract_if(.., |_| is_in_step) {
                tokio::spawn(self.clone().read_aside(call));
            }
        }
    }

    /// Queues a call of an entity, or else a check of its mailbox, and starts the entity's task if it is idle.
    pub(super) fn dispatch(self: &Arc<Self>, name: Arc<str>, call: Option<Call>) -> Result<(), Error> {
        let mut table = self.shared.table.lock();
        table.cache.epoch(&name).ok_or_else(not_owner)?;
        let add = |work: &mut Work| match call {
            Some(call) if work.is_in_step && call.request.kind() != v1::EntityCallKind::CallDurable => {
                tokio::spawn(self.clone().read_aside(call));
                Ok(())
            }
            Some(call) => work.push(call),
            None => {
                work.is_woken = true;
                Ok(())
            }
        };
        if let Some((queue, _)) = table.busy.get_mut(&name) {
            return add(queue);
        }
        let mut work = Work::default();
        add(&mut work)?;
        let entity = table.cache.take(&name).unwrap_or_default();
        let task = tokio::spawn(Actor::new(self.clone(), name.clone(), entity, work).run());
        table.busy.insert(name, (Work::default(), task.abort_handle()));
        Ok(())
    }
}
