//! The output of `apply`: changes to commit atomically, one reply per command, watch events and effects.

use bytes::Bytes;

use crate::command::{KeyValue, ResponseOp};
use crate::guard::{Decision, GuardEvent};

/// The position of a batch in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogPosition {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

/// A record to write (`Some`) or remove (`None`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Encoded key, slot and namespace first.
    pub key: Bytes,
    /// Encoded record.
    pub value: Option<Bytes>,
}

/// The type of a watch event, as in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted. The event's `kv` has only the key and the mod revision.
    Delete,
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Put or delete.
    pub kind: EventKind,
    /// The key after the change.
    pub kv: KeyValue,
    /// The key before the change, if it existed.
    pub prev_kv: Option<KeyValue>,
}

/// All events of one revision of one namespace. A watcher receives them atomically.
#[derive(Debug, Clone, PartialEq)]
pub struct Events {
    /// Namespace id.
    pub namespace: u32,
    /// The revision shared by all the events.
    pub revision: i64,
    /// In the order of the operations.
    pub events: Vec<Event>,
    /// Whether the previous key-values were omitted, for their size or for lack of watchers. Watchers must then read
    /// this revision from history.
    pub prev_kvs_omitted: bool,
}

/// A hint that the leader has work to do. Hints may be lost: a new leader derives all of them from the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A namespace has compacted revisions whose records still have to be removed.
    Compaction {
        /// Namespace id.
        namespace: u32,
    },
    /// The partition has learned the outcome of a move. It may have records to remove.
    SlotsChanged,
    /// Nodes, partitions or namespaces changed.
    MetaChanged,
    /// Snapshot jobs, tasks or schedules changed.
    SnapshotsChanged,
    /// Access control entries changed.
    AuthChanged,
    /// A service changed.
    ServiceChanged {
        /// Namespace id of the service's key space.
        namespace: u32,
    },
    /// The guard has something to count or to audit. A new leader does not derive it again, but the service's
    /// events keep everything except permits.
    Guard {
        /// Namespace id of the service's key space.
        namespace: u32,
        /// What one command has caused.
        events: Vec<GuardEvent>,
    },
}

/// The result of applying one batch.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Outcome {
    /// To be committed in order, atomically with the applied log id.
    pub changes: Vec<Change>,
    /// One per command, in order.
    pub replies: Vec<Reply>,
    /// One entry per namespace and revision, in ascending revision order.
    pub events: Vec<Events>,
    /// Hints for the leader, without duplicates.
    pub effects: Vec<Effect>,
}

/// The reply to one command. It is a prost message because sessions store it and nodes forward it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reply {
    /// The namespace's revision after the command.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Always set by `apply`.
    #[prost(oneof = "CommandResult", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub result: Option<CommandResult>,
}

/// The result of a command.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum CommandResult {
    /// Success without a payload, for example of a tick, a compaction or a settings change.
    #[prost(message, tag = "2")]
    Empty(Empty),
    /// The command was rejected and changed nothing.
    #[prost(message, tag = "3")]
    Refused(Refusal),
    /// Result of a put.
    #[prost(message, tag = "4")]
    Put(Put),
    /// Result of a delete.
    #[prost(message, tag = "5")]
    Deleted(Deleted),
    /// Result of a transaction.
    #[prost(message, tag = "6")]
    Txn(TxnResult),
    /// Result of a lease grant or keep-alive.
    #[prost(message, tag = "7")]
    Lease(LeaseResult),
    /// Result of one step of background work.
    #[prost(message, tag = "8")]
    Step(StepResult),
    /// The id that a meta or service command allocated or refers to.
    #[prost(message, tag = "9")]
    Allocated(Allocated),
    /// The guard's decision on an admission.
    #[prost(message, tag = "10")]
    Decision(Decision),
    /// The results of a commit of entities, encoded by the entity extension.
    #[prost(bytes = "bytes", tag = "11")]
    Entities(Bytes),
    /// Result of renewing several leases.
    #[prost(message, tag = "12")]
    Renewed(Renewed),
}

/// An empty message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Empty {}

/// The reason a command or query was rejected.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Refusal {
    /// A [`RefusalKind`].
    #[prost(enumeration = "RefusalKind", tag = "1")]
    pub kind: i32,
    /// Human-readable message. For the etcd kinds, the server sends etcd's own message instead.
    ///
    /// For a command in a session, this string is cached in replicated state (see [`mod@crate::apply`]).
    #[prost(string, tag = "2")]
    pub text: String,
    /// A value whose meaning depends on `kind`, such as the compact revision or a session's last sequence
    /// number.
    #[prost(int64, tag = "3")]
    pub detail: i64,
}

/// The kinds of rejection. The server maps each to a gRPC status code and message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RefusalKind {
    /// Never sent.
    Unspecified = 0,
    /// etcd `ErrCompacted`; `detail` is the compact revision.
    Compacted = 1,
    /// etcd `ErrFutureRev`.
    FutureRevision = 2,
    /// etcd `ErrLeaseNotFound`.
    LeaseNotFound = 3,
    /// etcd `ErrLeaseExist`.
    LeaseExists = 4,
    /// etcd `ErrLeaseTTLTooLarge`.
    LeaseTtlTooLarge = 5,
    /// etcd `ErrKeyNotFound` (ignore_value / ignore_lease on a missing key).
    KeyNotFound = 6,
    /// etcd `ErrEmptyKey`.
    EmptyKey = 7,
    /// etcd `ErrDuplicateKey`.
    DuplicateKey = 8,
    /// etcd `ErrTooManyOps`.
    TooManyOperations = 9,
    /// etcd `ErrNoSpace`: the namespace's byte quota.
    NoSpace = 10,
    /// etcd `ErrValueProvided` / `ErrLeaseProvided`, malformed ranges and the like.
    Invalid = 11,
    /// The session is unknown or has expired.
    SessionExpired = 12,
    /// A limit was reached; `text` says which.
    LimitReached = 13,
    /// The object to be created already exists.
    AlreadyExists = 14,
    /// The node, partition, namespace, replica or other object does not exist.
    NotFound = 15,
    /// The precondition (generation, epoch, state) does not hold; `detail` is the current value.
    Stale = 16,
    /// The key space is being restored from a snapshot; `detail` is the restore's token.
    Restoring = 17,
    /// The state transition is not allowed.
    IllegalTransition = 18,
    /// The caller is not the service's current owner; `detail` is the current owner epoch.
    StaleEpoch = 19,
    /// etcd `ErrPermissionDenied`.
    PermissionDenied = 20,
    /// The partition does not serve the slot, or not yet. Nodes retry where the cluster map says.
    Moved = 21,
}

/// Reply to a put.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Put {
    /// The previous key-value, if `prev_kv` was requested and the key existed.
    #[prost(message, optional, tag = "1")]
    pub prev_kv: Option<KeyValue>,
}

/// Reply to a delete.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Deleted {
    /// Number of keys deleted.
    #[prost(int64, tag = "1")]
    pub deleted: i64,
    /// The previous key-values, if requested.
    #[prost(message, repeated, tag = "2")]
    pub prev_kvs: Vec<KeyValue>,
}

/// Reply to a transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TxnResult {
    /// Whether all compares were true.
    #[prost(bool, tag = "1")]
    pub succeeded: bool,
    /// One per operation of the branch taken.
    #[prost(message, repeated, tag = "2")]
    pub responses: Vec<ResponseOp>,
}

/// Reply to lease commands.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseResult {
    /// Lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Granted time to live in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
}

/// Reply to a renewal of several leases.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewed {
    /// The time to live of each lease in seconds, in the order of the request; 0 if it is unknown or overdue.
    #[prost(int64, repeated, tag = "1")]
    pub ttls_s: Vec<i64>,
}

/// Reply to a step of background work.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StepResult {
    /// Whether another step is needed.
    #[prost(bool, tag = "1")]
    pub remaining: bool,
    /// Records removed by this step.
    #[prost(uint64, tag = "2")]
    pub removed: u64,
}

/// Reply to a command that allocates or looks up an id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Allocated {
    /// The id, for example of a new node, namespace or replica.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Generation of the record that contains the id.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
}
