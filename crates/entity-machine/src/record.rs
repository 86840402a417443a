//! The records of an entity application. Leases are on the partition clock, and other times on the [application's](crate::clock).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{Invocation, Permit, ReplayVerdict, Signal, StepRef};

/// The method of the message that reports a child's failure to its parent.
pub const FAILED: &str = "$failed";
/// The method of the message that reports an entity's termination to its watchers.
pub const TERMINATED: &str = "$terminated";
/// What a message counts in the backlog besides its texts and its payload, in bytes.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = 32;

/// The assignment of shards. The first heartbeat creates it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Application {
    /// Incremented by each assignment.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    #[prost(message, repeated, tag = "2")]
    pub shards: Vec<Shard>,
    /// The key that signs callers' tickets.
    #[prost(bytes = "bytes", tag = "3")]
    pub ticket_key: Bytes,
}

impl Application {
    /// The epoch at which `member` owns an entity's shard, if it does.
    pub fn epoch_of(&self, member: u64, entity: &str) -> Option<u64> {
        let shard = self.shards.get(types::entity::shard(entity, self.shards.len()))?;
        (shard.owner == member && member != 0).then_some(shard.epoch)
    }
}

/// The owner of one shard.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Shard {
    /// A member's id, or 0.
    #[prost(fixed64, tag = "1")]
    pub owner: u64,
    /// Fencing token: the generation that chose this owner.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
}

/// An application's counters.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Usage {
    /// The last version or message id.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(uint64, tag = "2")]
    pub entities: u64,
    /// Size of the entity, response, step, overflow and history records, with their keys.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Pending messages and timers.
    #[prost(uint64, tag = "4")]
    pub messages: u64,
    #[prost(uint64, tag = "5")]
    pub parked: u64,
    /// The newest schema version that was committed for each type.
    #[prost(btree_map = "string, uint32", tag = "6")]
    pub schemas: BTreeMap<String, u32>,
    /// The family key below which all responses have been deleted.
    #[prost(bytes = "vec", tag = "7")]
    pub swept: Vec<u8>,
    /// Number of import steps applied.
    #[prost(uint64, tag = "8")]
    pub import_steps: u64,
    /// Whether an import is in progress, during which no member can join.
    #[prost(bool, tag = "9")]
    pub importing: bool,
    /// Running invocations.
    #[prost(uint64, tag = "10")]
    pub invocations: u64,
    /// The sum of [`Entity::backlog_bytes`].
    #[prost(uint64, tag = "11")]
    pub backlog_bytes: u64,
    /// [`crate::EntityOptions::max_backlog_bytes`] at the last heartbeat, so that a commit need not decode the spec.
    #[prost(uint64, tag = "12")]
    pub max_backlog_bytes: u64,
    /// [`crate::EntityOptions::request_retention_ms`], likewise.
    #[prost(uint64, tag = "13")]
    pub request_retention_ms: u64,
    /// For each retention that is not the default, in periods, the last period under which it has stored a response.
    #[prost(btree_map = "uint64, uint64", tag = "14")]
    pub retentions: BTreeMap<u64, u64>,
    /// When a member last vanished without draining. The messages that were due then are suspects.
    #[prost(uint64, tag = "15")]
    pub died_ms: u64,
    /// Whether it has ever had an invocation, so that its shards belong with members that can run them.
    #[prost(bool, tag = "16")]
    pub has_journals: bool,
    /// Like `has_journals`, for a wait for a signal or a patch.
    #[prost(bool, tag = "17")]
    pub has_signals: bool,
    /// [`crate::EntityOptions::quota_bytes`] at the last heartbeat.
    #[prost(uint64, tag = "18")]
    pub quota_bytes: u64,
    /// The invocations that have succeeded, and the other finished ones. They are the positions in the history's two rings.
    #[prost(uint64, tag = "19")]
    pub succeeded: u64,
    #[prost(uint64, tag = "20")]
    pub failed: u64,
    /// Entities that have yet to pass their stop or their resumption on to all children.
    #[prost(uint64, tag = "21")]
    pub cascades: u64,
    /// The last replay check, if it has failed.
    #[prost(message, optional, tag = "22")]
    pub failed_replay: Option<ReplayVerdict>,
    /// How far the application's clock is ahead of the partition clock.
    #[prost(uint64, tag = "23")]
    pub clock_offset_ms: u64,
    /// The cluster's time at which the application's clock was 0.
    #[prost(sint64, optional, tag = "24")]
    pub clock_origin_ms: Option<i64>,
    /// The steps with a limit on their concurrency that run or wait, in the order of their arrival.
    #[prost(message, repeated, tag = "25")]
    pub permits: Vec<Permit>,
}

/// A process that hosts entities.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Member {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub address: String,
    /// The schema version of each type in its code.
    #[prost(btree_map = "string, uint32", tag = "4")]
    pub schemas: BTreeMap<String, u32>,
    #[prost(bool, tag = "5")]
    pub draining: bool,
    /// Number of entities in its memory.
    #[prost(uint64, tag = "6")]
    pub active: u64,
    /// Random id of the stream that carried its last heartbeat.
    #[prost(fixed64, tag = "7")]
    pub stream: u64,
    /// End of its lease. `apply` sets it.
    #[prost(uint64, tag = "8")]
    pub deadline_ms: u64,
    /// `None` if its code cannot run invocations.
    #[prost(message, optional, tag = "9")]
    pub handover: Option<Handover>,
    /// The last generation that took a shard from it, if it has a `handover`. `apply` sets it.
    #[prost(uint64, tag = "10")]
    pub lost_generation: u64,
    /// Its handlers, as `TYPE.METHOD`.
    #[prost(string, repeated, tag = "11")]
    pub methods: Vec<String>,
    /// The types, handlers and patches that it was asked for and lacks.
    #[prost(string, repeated, tag = "12")]
    pub missing: Vec<String>,
    /// Whether its code knows signals and patches.
    #[prost(bool, tag = "13")]
    pub has_signals: bool,
    /// The digest of the certificate that it has generated; empty for none.
    #[prost(bytes = "vec", tag = "14")]
    pub fingerprint: Vec<u8>,
}

/// What a member may still be running in shards that it has lost.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Handover {
    /// It starts no handler in a shard that it does not own at this generation.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The hashes of the names of the entities whose handlers have yet to return.
    #[prost(fixed64, repeated, tag = "2")]
    pub finishing: Vec<u64>,
}

/// Everything about one entity. An entity whose record would be empty has none.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entity {
    /// Changes whenever the owner's copy becomes invalid: with the state, `keep_active`, `stopped` and `resume_ms`.
    /// Deletion resets it to 0, and no other value is used twice.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, optional, tag = "2")]
    pub state: Option<State>,
    #[prost(bool, tag = "3")]
    pub keep_active: bool,
    /// Pending timers and the first pending messages, in the order of their delivery.
    #[prost(message, repeated, tag = "4")]
    pub messages: Vec<Message>,
    #[prost(message, repeated, tag = "5")]
    pub parked: Vec<Message>,
    /// No message is delivered before this time, because one has failed.
    #[prost(uint64, tag = "6")]
    pub retry_ms: u64,
    /// Its time in the due index, or 0. A new entry is never in the past, so that scans can skip what they have seen.
    #[prost(uint64, tag = "7")]
    pub wake_ms: u64,
    #[prost(string, tag = "8")]
    pub parent: String,
    /// The policy that its parent has declared.
    #[prost(message, optional, tag = "9")]
    pub supervision: Option<Supervision>,
    /// The policy of its type. Set from its first child until its deletion.
    #[prost(message, optional, tag = "10")]
    pub type_supervision: Option<Supervision>,
    #[prost(string, repeated, tag = "11")]
    pub watchers: Vec<String>,
    /// Why it is stopped. Empty if it is not.
    #[prost(string, tag = "12")]
    pub stopped: String,
    /// End of its restart backoff.
    #[prost(uint64, tag = "13")]
    pub resume_ms: u64,
    /// The times of its restarts in the policy's window.
    #[prost(uint64, repeated, tag = "14")]
    pub restarts_ms: Vec<u64>,
    /// The request of its running invocation. No message is delivered until that has ended or is parked.
    #[prost(message, optional, tag = "15")]
    pub running: Option<Message>,
    #[prost(message, optional, tag = "16")]
    pub overflow: Option<Overflow>,
    /// Its backlog when it was last written, which is its share of [`Usage::backlog_bytes`].
    #[prost(uint64, tag = "17")]
    pub backlog_bytes: u64,
    /// The signals that no step has taken yet, in the order of their arrival.
    #[prost(message, repeated, tag = "18")]
    pub signals: Vec<Signal>,
    /// Whether the index lists it under its parent. An older record gets that with its next change.
    #[prost(bool, tag = "19")]
    pub is_listed_child: bool,
    /// Whether it is stopped only because its parent is.
    #[prost(bool, tag = "20")]
    pub is_stopped_with_parent: bool,
    /// While it passes its stop or its resumption on, the last child that has got it.
    #[prost(string, optional, tag = "21")]
    pub cascade: Option<String>,
}

/// The messages that follow those in an entity's record. Each has a record of its own.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Overflow {
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// The sum of their sizes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// None is before this due time and id. A scan starts here, so that it crosses no deleted records.
    #[prost(uint64, tag = "3")]
    pub first_due_ms: u64,
    #[prost(uint64, tag = "4")]
    pub first_id: u64,
}

impl Entity {
    /// The time at which its invocation may continue, or else its first message may be delivered.
    pub fn due_ms(&self) -> Option<u64> {
        let due_ms = match &self.running {
            Some(running) if running.invocation.as_ref().is_some_and(|open| open.is_waiting) => return None,
            Some(running) => running.due_ms,
            None if self.blocker().is_some() => return None,
            None => self.messages.first()?.due_ms.max(self.retry_ms),
        };
        self.stopped.is_empty().then_some(due_ms.max(self.resume_ms))
    }

    /// The parked message behind which everything else waits.
    pub(crate) fn blocker(&self) -> Option<&Message> {
        self.parked.iter().find(|message| message.blocks)
    }

    /// The number of its pending messages and timers.
    pub fn pending(&self) -> u64 {
        self.messages.len() as u64 + self.overflow.map_or(0, |overflow| overflow.count)
    }

    /// The number of its pending and parked messages and of its signals, and the size of their payloads.
    pub(crate) fn mailbox_size(&self) -> (usize, usize) {
        let all = self.messages.iter().chain(&self.parked);
        let signals = self.signals.iter().map(|signal| signal.payload.len());
        let bytes: usize = all.map(|message| message.payload.len()).chain(signals).sum();
        let overflow_bytes = self.overflow.map_or(0, |overflow| overflow.bytes as usize);
        (
            self.pending() as usize + self.parked.len() + self.signals.len(),
            bytes + overflow_bytes,
        )
    }

    /// The size of the work that it has yet to do. Timers are part of a steady state, and do not count.
    pub(crate) fn backlog(&self) -> u64 {
        let pending = self.messages.iter().filter(|message| !message.is_timer());
        let bytes: u64 = pending.chain(self.unfinished()).map(Message::size).sum();
        let signal_bytes: u64 = self.signals.iter().map(Signal::size).sum();
        bytes + signal_bytes + self.overflow.map_or(0, |overflow| overflow.bytes)
    }

    /// Its running invocation and its parked messages, which are the ones that can have a journal.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = &Message> {
        self.running.iter().chain(&self.parked)
    }

    /// Its running or parked invocation with this id.
    pub(crate) fn invocation_mut(&mut self, id: u64) -> Option<&mut Invocation> {
        let mut unfinished = self.running.iter_mut().chain(&mut self.parked);
        unfinished
            .find(|message| message.id == id)?
            .invocation
            .as_deref_mut()
    }

    /// Identifies its state, which unlike its version does not change when it is stopped or restarted.
    pub(crate) fn state_hash(&self) -> u64 {
        let hash = |state: &State| xxhash_rust::xxh3::xxh3_64_with_seed(&state.data, state.schema.into());
        self.state.as_ref().map_or(0, hash)
    }

    /// Converts its times from one clock to another. Past times become the present.
    pub(crate) fn rebase(&mut self, from_ms: u64, to_ms: u64) {
        for time_ms in [&mut self.retry_ms, &mut self.resume_ms] {
            *time_ms = rebase(*time_ms, from_ms, to_ms);
        }
        let invocations = self
            .parked
            .iter_mut()
            .filter(|message| message.invocation.is_some());
        for message in self
            .messages
            .iter_mut()
            .chain(&mut self.running)
            .chain(invocations)
        {
            message.rebase(from_ms, to_ms);
        }
        for timer in self.parked.iter_mut().filter(|message| message.unpark_ms != 0) {
            timer.unpark_ms = to_ms.max(1);
        }
        self.restarts_ms.clear();
        self.signals.iter_mut().for_each(|signal| signal.arrived_ms = 0);
    }
}

/// Converts a time from one clock to another. A past time becomes the present.
pub(crate) fn rebase(time_ms: u64, from_ms: u64, to_ms: u64) -> u64 {
    time_ms.saturating_sub(from_ms).saturating_add(to_ms)
}

/// The serialized state of an entity.
#[derive(Clone, PartialEq, prost::Message)]
pub struct State {
    #[prost(uint32, tag = "1")]
    pub schema: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

/// A one-way message, a timer, a notification, or the request of an invocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub payload: Bytes,
    /// The entity that sent it or that it is about. Empty for a caller.
    #[prost(string, tag = "4")]
    pub sender: String,
    /// Name of the timer. Empty for a message.
    #[prost(string, tag = "5")]
    pub timer: String,
    #[prost(uint64, tag = "6")]
    pub due_ms: u64,
    /// Number of failures of its handler.
    #[prost(uint32, tag = "7")]
    pub attempts: u32,
    /// The last of them.
    #[prost(string, tag = "8")]
    pub error: String,
    /// The request id under which its result is remembered, if any.
    #[prost(string, tag = "9")]
    pub request_id: String,
    /// The member that has announced to run it and has not reported a result, or 0.
    #[prost(fixed64, tag = "10")]
    pub started_by: u64,
    #[prost(uint64, tag = "11")]
    pub started_ms: u64,
    /// Number of members that had died by then, while it may have been running.
    #[prost(uint32, tag = "12")]
    pub deaths: u32,
    #[prost(message, optional, boxed, tag = "13")]
    pub invocation: Option<Box<Invocation>>,
    /// The request id that its handler sees. If it is empty, that is derived from `id`, which a restore can repeat.
    #[prost(string, tag = "14")]
    pub handler_id: String,
    /// Whether its entity runs nothing else while it is parked.
    #[prost(bool, tag = "15")]
    pub blocks: bool,
    /// Whether its caller has chosen `request_id`.
    #[prost(bool, tag = "16")]
    pub is_chosen: bool,
    /// For a child workflow, the step that gets its outcome.
    #[prost(message, optional, tag = "17")]
    pub parent_step: Option<StepRef>,
    /// For a parked timer, when it is retried without an operator. 0 for never.
    #[prost(uint64, tag = "18")]
    pub unpark_ms: u64,
}

impl Message {
    pub(crate) fn is_timer(&self) -> bool {
        !self.timer.is_empty()
    }

    /// What it counts in the backlog. Its attempts do not change that.
    pub(crate) fn size(&self) -> u64 {
        (MESSAGE_OVERHEAD_BYTES + self.method.len() + self.payload.len() + self.sender.len()) as u64
    }

    /// If `member` must announce its run, returns the number of deaths that it has seen by then.
    ///
    /// What a dead member was running is unknown, so every message that was due is suspected of the first death. Later
    /// ones count only against the messages that were announced and have no result.
    pub fn suspicion(&self, member: u64, died_ms: u64) -> Option<u32> {
        match self.started_by {
            0 => (died_ms != 0 && self.due_ms <= died_ms).then_some(1),
            starter if starter == member => None,
            _ => Some(self.deaths + u32::from(self.started_ms <= died_ms)),
        }
    }

    pub(crate) fn clear_suspicion(&mut self) {
        self.started_by = 0;
        self.started_ms = 0;
        self.deaths = 0;
    }

    pub(crate) fn rebase(&mut self, from_ms: u64, to_ms: u64) {
        self.due_ms = rebase(self.due_ms, from_ms, to_ms);
        self.clear_suspicion();
        if let Some(invocation) = &mut self.invocation {
            invocation.opened_ms = to_ms;
            invocation.progress_ms = self.due_ms;
        }
    }
}

/// What happens when a handler fails.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Supervision {
    #[prost(enumeration = "Strategy", tag = "1")]
    pub strategy: i32,
    #[prost(uint32, tag = "2")]
    pub max_restarts: u32,
    #[prost(uint64, tag = "3")]
    pub window_ms: u64,
    #[prost(uint64, tag = "4")]
    pub min_backoff_ms: u64,
    #[prost(uint64, tag = "5")]
    pub max_backoff_ms: u64,
}

/// The strategies of a [`Supervision`], numbered as in the public API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Strategy {
    Resume = 0,
    Restart = 1,
    Stop = 2,
    Escalate = 3,
}
