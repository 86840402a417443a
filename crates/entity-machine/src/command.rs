//! The commands that change an entity application, and their results. `proto/holdfast/v1/entity_store.proto` documents
//! the fields of a commit, whose enums have the same numbers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Member, Message, NamedEntity, State, Step, StepRef, Supervision};
use machine::command::Body;
use machine::guard::Initiator;
use machine::record::encode;
use types::ClusterVersion;

/// The first version at which all controllers know children, schedules, permits and the longer retention of chosen request ids.
pub const SCHEDULES_VERSION: ClusterVersion = ClusterVersion(16);

/// A change to the entities of a service. It is never proposed in a session.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntityCommand {
    #[prost(oneof = "EntityChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub change: Option<EntityChange>,
    /// Always set, except in the logs of formats 13 and 14, whose commands are applied by the rules of their time.
    #[prost(bool, tag = "15")]
    pub has_signals: bool,
    /// Set from [`SCHEDULES_VERSION`] on. The application's clock then counts outages, and a failing timer does not stay parked.
    #[prost(bool, tag = "14")]
    pub has_schedules: bool,
}

/// The kinds of [`EntityCommand`]. Only a commit, a send and a cancellation have a result other than `Empty`.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum EntityChange {
    /// Adds a member or renews its lease. Fails with `Stale` if the service has no `[entities]` table, and with
    /// `Restoring` during an import.
    #[prost(message, tag = "1")]
    Heartbeat(Heartbeat),
    /// Shortens a member's lease, unless it has attached through another stream.
    #[prost(message, tag = "2")]
    Disconnect(Disconnect),
    /// Changes the owners and removes members. Fails with `Stale` if the plan is outdated.
    #[prost(message, tag = "3")]
    Assign(Assign),
    /// Applies the effects of handlers.
    #[prost(message, tag = "4")]
    Commit(Commit),
    /// An operator's change to one entity.
    #[prost(message, tag = "5")]
    Manage(Manage),
    /// One step of copying entities from a snapshot; see [`super::read::export`]. The service need not exist yet, but
    /// no member may ever have joined.
    #[prost(message, tag = "6")]
    Import(Import),
    /// Stores a caller's one-way message while its entity has no owner. The result is a [`CommitResult`].
    #[prost(message, tag = "7")]
    Send(Box<Update>),
    /// Removes pending messages, or ends an invocation. The result is a [`CancelResult`].
    #[prost(message, tag = "8")]
    Cancel(Cancel),
    /// Records the verdict of a replay check.
    #[prost(message, tag = "9")]
    Replayed(ReplayVerdict),
}

impl EntityChange {
    /// The command for a cluster at `version`.
    pub fn at_version(self, version: ClusterVersion) -> Body {
        Body::Entity(encode(&EntityCommand {
            change: Some(self),
            has_signals: true,
            has_schedules: version >= SCHEDULES_VERSION,
        }))
    }
}

impl From<EntityChange> for Body {
    fn from(change: EntityChange) -> Body {
        change.at_version(types::epoch::CLUSTER_VERSION_OLDEST)
    }
}

/// See [`EntityChange::Replayed`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplayVerdict {
    /// The version of the service whose code was checked.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Empty if it has replayed all journals.
    #[prost(string, tag = "2")]
    pub mismatch: String,
}

/// See [`EntityChange::Heartbeat`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Heartbeat {
    #[prost(message, required, tag = "1")]
    pub member: Member,
    /// Random bytes, which become the application's ticket key if it has none.
    #[prost(bytes = "bytes", tag = "2")]
    pub ticket_key: Bytes,
}

/// See [`EntityChange::Disconnect`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Disconnect {
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    /// The stream that has ended.
    #[prost(fixed64, tag = "2")]
    pub stream: u64,
}

/// See [`EntityChange::Assign`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Assign {
    /// The generation that the plan was computed from.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The owner of each shard, or 0.
    #[prost(fixed64, repeated, tag = "2")]
    pub owners: Vec<u64>,
    /// Members whose leases have expired.
    #[prost(fixed64, repeated, tag = "3")]
    pub expired: Vec<u64>,
}

/// See [`EntityChange::Commit`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Commit {
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    #[prost(message, repeated, tag = "2")]
    pub updates: Vec<Update>,
}

/// The effects of consecutive handlers of one entity, applied atomically.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Update {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// `None` for a caller's one-way message.
    #[prost(uint64, optional, tag = "3")]
    pub version: Option<u64>,
    #[prost(message, repeated, tag = "4")]
    pub responses: Vec<Response>,
    #[prost(uint64, repeated, tag = "5")]
    pub consumed: Vec<u64>,
    #[prost(message, optional, tag = "6")]
    pub state: Option<State>,
    #[prost(bool, optional, tag = "7")]
    pub keep_active: Option<bool>,
    #[prost(message, repeated, tag = "8")]
    pub actions: Vec<Action>,
    #[prost(bool, tag = "9")]
    pub delete: bool,
    #[prost(message, optional, tag = "10")]
    pub failure: Option<Failure>,
    /// The policy of the entity's type.
    #[prost(message, optional, tag = "11")]
    pub supervision: Option<Supervision>,
    #[prost(message, optional, boxed, tag = "13")]
    pub invocation: Option<Box<InvocationUpdate>>,
    #[prost(btree_map = "uint64, bytes", tag = "14")]
    pub results: BTreeMap<u64, Vec<u8>>,
    #[prost(uint64, repeated, tag = "15")]
    pub started: Vec<u64>,
}

/// Opens, advances, suspends or ends an invocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InvocationUpdate {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, optional, tag = "2")]
    pub start: Option<InvocationStart>,
    #[prost(uint32, tag = "3")]
    pub next_step: u32,
    #[prost(message, repeated, tag = "4")]
    pub steps: Vec<Step>,
    #[prost(uint32, repeated, tag = "5")]
    pub awaited: Vec<u32>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub response: Option<Bytes>,
    #[prost(string, tag = "7")]
    pub park: String,
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub progress: Option<Bytes>,
    #[prost(bool, tag = "9")]
    pub blocks: bool,
    #[prost(btree_map = "uint32, message", tag = "10")]
    pub actions: BTreeMap<u32, Action>,
}

/// The request of a new invocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InvocationStart {
    /// A message in the mailbox, or 0.
    #[prost(uint64, tag = "1")]
    pub message: u64,
    /// For a call, its request id and its caller's step.
    #[prost(message, optional, tag = "2")]
    pub request: Option<Response>,
    #[prost(string, tag = "3")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "4")]
    pub payload: Bytes,
    #[prost(string, repeated, tag = "5")]
    pub chain: Vec<String>,
    #[prost(fixed64, tag = "6")]
    pub request_digest: u64,
    #[prost(string, tag = "7")]
    pub handler_id: String,
    #[prost(bool, tag = "8")]
    pub is_durable: bool,
    #[prost(bool, tag = "9")]
    pub is_keyed: bool,
    #[prost(bool, tag = "10")]
    pub is_suspect: bool,
}

/// The response to a request id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    #[prost(string, tag = "1")]
    pub request_id: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub response: Bytes,
    /// The step in whose journal it is stored instead.
    #[prost(message, optional, tag = "3")]
    pub step: Option<StepRef>,
    #[prost(bool, tag = "4")]
    pub is_chosen: bool,
}

/// An effect of a handler besides its state and its response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Action {
    #[prost(enumeration = "ActionKind", tag = "1")]
    pub kind: i32,
    /// Empty for the entity itself.
    #[prost(string, tag = "2")]
    pub target: String,
    #[prost(string, tag = "3")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "4")]
    pub payload: Bytes,
    #[prost(uint64, tag = "5")]
    pub delay_ms: u64,
    #[prost(string, tag = "6")]
    pub timer: String,
    #[prost(message, optional, tag = "7")]
    pub supervision: Option<Supervision>,
    #[prost(string, tag = "8")]
    pub request_id: String,
    #[prost(string, tag = "9")]
    pub handler_id: String,
    /// See [`crate::Signal::is_passed_on`]. It is set only once all controllers know it.
    #[prost(bool, tag = "10")]
    pub is_passed_on: bool,
}

/// The kinds of [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ActionKind {
    Send = 0,
    CancelTimer = 1,
    Spawn = 2,
    Watch = 3,
    Unwatch = 4,
    Stop = 5,
    Resume = 6,
    Signal = 7,
    Continue = 8,
    Cancel = 9,
}

/// The failure of a handler.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Failure {
    /// The message that it was processing, or 0.
    #[prost(uint64, tag = "1")]
    pub message: u64,
    #[prost(string, tag = "2")]
    pub error: String,
    #[prost(uint32, tag = "3")]
    pub max_attempts: u32,
    #[prost(string, tag = "4")]
    pub handler_id: String,
    #[prost(bool, tag = "5")]
    pub blocks: bool,
}

/// The result of a [`Commit`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommitResult {
    /// One per update.
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<UpdateResult>,
}

/// The result of an [`Update`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct UpdateResult {
    #[prost(enumeration = "UpdateStatus", tag = "1")]
    pub status: i32,
    #[prost(string, tag = "2")]
    pub message: String,
    #[prost(uint64, tag = "3")]
    pub version: u64,
    #[prost(message, repeated, tag = "4")]
    pub duplicates: Vec<Response>,
    #[prost(message, repeated, tag = "5")]
    pub wakes: Vec<Wake>,
    #[prost(bool, tag = "6")]
    pub escalated: bool,
    #[prost(uint64, tag = "7")]
    pub invocation: u64,
    #[prost(message, repeated, tag = "8")]
    pub steps: Vec<Step>,
    #[prost(uint32, repeated, tag = "9")]
    pub queued: Vec<u32>,
}

/// Whether an [`Update`] was applied, and why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum UpdateStatus {
    Unspecified = 0,
    Committed = 1,
    NotOwner = 2,
    Conflict = 3,
    Duplicate = 4,
    Invalid = 5,
    Exhausted = 6,
    Deferred = 7,
}

/// An entity that needs to be activated.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Wake {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(uint64, tag = "2")]
    pub delay_ms: u64,
}

/// See [`EntityChange::Manage`]. Fails with `NotFound` if the entity has no record or no such parked message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manage {
    #[prost(enumeration = "ManageKind", tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub entity: String,
    /// A parked message, or 0 for all.
    #[prost(uint64, tag = "3")]
    pub message: u64,
    /// Whether a parked invocation continues although the entity's state has changed.
    #[prost(bool, tag = "4")]
    pub force: bool,
    /// If set, the guard checks a deletion.
    #[prost(message, optional, tag = "5")]
    pub initiator: Option<Initiator>,
}

/// See [`EntityChange::Cancel`]. It selects by `message` or by `request_id`, or else all pending messages with `method`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cancel {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(uint64, tag = "2")]
    pub message: u64,
    #[prost(string, tag = "3")]
    pub request_id: String,
    /// Empty for any.
    #[prost(string, tag = "4")]
    pub method: String,
    /// Whether an invocation is removed, rather than asked to end.
    #[prost(bool, tag = "5")]
    pub force: bool,
    /// [`CancelResult::next`] of the previous command.
    #[prost(bytes = "bytes", tag = "6")]
    pub from: Bytes,
}

/// The result of a [`Cancel`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct CancelResult {
    #[prost(uint64, tag = "1")]
    pub removed: u64,
    /// Whether an invocation was asked to end.
    #[prost(bool, tag = "2")]
    pub is_requested: bool,
    /// Where the search through the overflow continues. Empty at its end.
    #[prost(bytes = "bytes", tag = "3")]
    pub next: Bytes,
    /// Whether it may be compensating, so that the request waits for a step that allows it.
    #[prost(bool, tag = "4")]
    pub is_deferred: bool,
}

/// The kinds of [`Manage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ManageKind {
    Resume = 0,
    Delete = 1,
    RetryParked = 2,
    DropParked = 3,
}

/// See [`EntityChange::Import`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Import {
    /// Counts from 0. A repeated step has no effect.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Their times are relative to the snapshot.
    #[prost(message, repeated, tag = "2")]
    pub entities: Vec<NamedEntity>,
    /// [`super::Usage::sequence`] of the source.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// [`super::Usage::schemas`] of the source.
    #[prost(btree_map = "string, uint32", tag = "4")]
    pub schemas: BTreeMap<String, u32>,
    /// Whether this is the last step.
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// Responses, steps and overflowing messages, which follow all entities.
    #[prost(message, repeated, tag = "6")]
    pub records: Vec<ImportedRecord>,
    /// With responses, the longest retention among those of the source.
    #[prost(uint64, tag = "7")]
    pub request_retention_ms: u64,
}

/// A response, a step or an overflowing message in an [`Import`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ImportedRecord {
    /// Its key in the source, from the kind on.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(message, optional, tag = "2")]
    pub step: Option<Step>,
    #[prost(message, optional, tag = "3")]
    pub message: Option<Message>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub response: Option<Bytes>,
}
