//! The commands that the Raft log carries.
//!
//! The same prost messages are the input of `apply` and its persistent form. There is no conversion that
//! could drop a field on some replicas. Tags are never reused and fields are only added
//! (docs/design/state-machine.md).

mod key_ranges;
mod properties;
mod restore;
mod transfer;

use bytes::Bytes;

pub use key_ranges::KeyRanges;
pub use properties::Properties;
pub use restore::{
    Restore, RestoreBegin, RestoreErase, RestoreFill, RestoreImport, RestoreStep, RestoredLease,
};
pub use transfer::{
    RawRecord, TransferBegin, TransferClear, TransferCommand, TransferFill, TransferStep, TransferVerify,
};

/// The [`Batch`] format that this build writes. A node that reads a newer format stops.
pub const BATCH_FORMAT: u32 = 5;

/// One log entry: commands proposed together, applied in order.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Batch {
    /// [`BATCH_FORMAT`], or an earlier one in a stored log; see [`crate::replay`].
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The partition clock as read by the leader, in milliseconds. `apply` never lets it go backwards.
    #[prost(uint64, tag = "2")]
    pub clock_ms: u64,
    /// The cluster's time at the leader, in milliseconds since the Unix epoch. No timeout depends on it.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// Applied in order.
    #[prost(message, repeated, tag = "4")]
    pub commands: Vec<Command>,
}

/// A command, with its sender and its target key space.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// The authenticated caller, or `root` for the cluster's own tasks and for callers without credentials.
    #[prost(string, tag = "1")]
    pub principal: String,
    /// Reserved. Always 0.
    #[prost(uint64, tag = "2")]
    pub auth_revision: u64,
    /// Session id, or 0 for a command outside any session.
    #[prost(uint64, tag = "3")]
    pub client_id: u64,
    /// Sequence number within the session, starting at 1. A retry reuses it.
    #[prost(uint64, tag = "4")]
    pub seq: u64,
    /// Slot of the key space, or [`types::Slot::PARTITION`] for partition-wide commands.
    #[prost(uint32, tag = "5")]
    pub slot: u32,
    /// Namespace id, or 0 for partition-wide commands.
    #[prost(uint32, tag = "6")]
    pub namespace: u32,
    /// If set, the command is rejected if it uses a lease that has other keys than these.
    #[prost(message, optional, boxed, tag = "7")]
    pub writable: Option<Box<KeyRanges>>,
    /// `None` means that this build does not know the command's kind. Applying it stops the node.
    #[prost(
        oneof = "Body",
        tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29"
    )]
    pub body: Option<Body>,
}

/// The kinds of command.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    /// Writes a key.
    #[prost(message, tag = "10")]
    Put(PutRequest),
    /// Deletes a key or a range of keys.
    #[prost(message, tag = "11")]
    DeleteRange(DeleteRangeRequest),
    /// Evaluates the compares, then runs the success or the failure branch.
    #[prost(message, tag = "12")]
    Txn(TxnRequest),
    /// Makes revisions below the given one unreadable immediately. `CompactStep` removes their records.
    #[prost(message, tag = "13")]
    Compact(Compact),
    /// Removes a bounded number of compacted records. The leader repeats it until none remain.
    #[prost(message, tag = "14")]
    CompactStep(CompactStep),
    /// Creates a lease. With id 0 the state machine allocates the id.
    #[prost(message, tag = "15")]
    LeaseGrant(LeaseGrant),
    /// Revokes a lease and deletes its keys.
    #[prost(message, tag = "16")]
    LeaseRevoke(LeaseId),
    /// Renews a lease.
    #[prost(message, tag = "17")]
    LeaseKeepAlive(LeaseId),
    /// Expires a lease that the leader found past its deadline. Ignored if the lease was renewed since.
    #[prost(message, tag = "18")]
    LeaseExpire(LeaseExpire),
    /// Sets a namespace's quota and retention. Creates its metadata record on first use.
    #[prost(message, tag = "19")]
    NamespaceConfigure(NamespaceSettings),
    /// Advances the partition clock and does nothing else.
    #[prost(message, tag = "20")]
    Tick(Tick),
    /// Opens a session for the command's `client_id`.
    #[prost(message, tag = "21")]
    SessionOpen(SessionOpen),
    /// Expires idle sessions.
    #[prost(message, tag = "22")]
    SessionExpire(SessionExpire),
    /// Changes the cluster's metadata. Only for partition 0. It is boxed, or every put would copy its size.
    #[prost(message, tag = "23")]
    Meta(Box<crate::record::meta::MetaCommand>),
    /// One step of restoring a key space from a snapshot.
    #[prost(message, tag = "24")]
    Restore(Restore),
    /// Permanently closes the key space of a namespace that was removed from the cluster map. `CompactStep`
    /// then removes its records.
    #[prost(message, tag = "25")]
    NamespaceDelete(crate::outcome::Empty),
    /// Changes the service stored in this key space. It is an encoded message of the
    /// [service extension](crate::Machine::services).
    #[prost(bytes = "bytes", tag = "26")]
    Service(Bytes),
    /// Changes the entities of the service stored in this key space. It is an encoded message of the
    /// [entity extension](crate::Machine::entities).
    #[prost(bytes = "bytes", tag = "27")]
    Entity(Bytes),
    /// Renews several leases.
    #[prost(message, tag = "28")]
    LeaseRenew(LeaseIds),
    /// One step of a move of slots, for the partition as a whole.
    #[prost(message, tag = "29")]
    Transfer(TransferCommand),
}

/// A key with its value and revisions. Wire-compatible with etcd's `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Revision at which the key was last created.
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    /// Revision of the last write.
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    /// Number of writes since the key was last created; 0 in a tombstone.
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    /// Attached lease, or 0.
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// Mirrors etcd's `RangeRequest`. The enum fields use etcd's numeric values.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Empty selects only `key`. `"\0"` selects all keys from `key` on, which is every key if `key` is
    /// `"\0"`.
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub limit: i64,
    /// 0 reads the current revision.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// 0 none, 1 ascending, 2 descending.
    #[prost(int32, tag = "5")]
    pub sort_order: i32,
    /// 0 key, 1 version, 2 create, 3 mod, 4 value.
    #[prost(int32, tag = "6")]
    pub sort_target: i32,
    #[prost(bool, tag = "7")]
    pub serializable: bool,
    #[prost(bool, tag = "8")]
    pub keys_only: bool,
    #[prost(bool, tag = "9")]
    pub count_only: bool,
    #[prost(int64, tag = "10")]
    pub min_mod_revision: i64,
    #[prost(int64, tag = "11")]
    pub max_mod_revision: i64,
    #[prost(int64, tag = "12")]
    pub min_create_revision: i64,
    #[prost(int64, tag = "13")]
    pub max_create_revision: i64,
}

/// Mirrors etcd's `RangeResponse`, without the header.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub more: bool,
    #[prost(int64, tag = "4")]
    pub count: i64,
}

/// Mirrors etcd's `PutRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(int64, tag = "3")]
    pub lease: i64,
    #[prost(bool, tag = "4")]
    pub prev_kv: bool,
    #[prost(bool, tag = "5")]
    pub ignore_value: bool,
    #[prost(bool, tag = "6")]
    pub ignore_lease: bool,
}

/// Mirrors etcd's `DeleteRangeRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteRangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(bool, tag = "3")]
    pub prev_kv: bool,
}

/// Mirrors etcd's `Compare`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Compare {
    /// 0 equal, 1 greater, 2 less, 3 not equal.
    #[prost(int32, tag = "1")]
    pub result: i32,
    /// 0 version, 1 create, 2 mod, 3 value, 4 lease.
    #[prost(int32, tag = "2")]
    pub target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    /// The operand when the target is version, create, mod or lease.
    #[prost(int64, tag = "4")]
    pub number: i64,
    /// The operand when the target is value.
    #[prost(bytes = "bytes", tag = "7")]
    pub value: Bytes,
    #[prost(bytes = "bytes", tag = "64")]
    pub range_end: Bytes,
}

/// Mirrors etcd's `TxnRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<RequestOp>,
}

/// One operation of a transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RequestOp {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4")]
    pub operation: Option<Operation>,
}

/// The kinds of operation in a transaction.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeRequest),
    #[prost(message, tag = "4")]
    Txn(TxnRequest),
}

/// The response to one operation of a transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResponseOp {
    /// The revision that etcd puts in the header of this operation's response.
    #[prost(int64, tag = "15")]
    pub revision: i64,
    #[prost(oneof = "OperationResult", tags = "1, 2, 3, 4")]
    pub result: Option<OperationResult>,
}

/// The result of one operation of a transaction.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum OperationResult {
    #[prost(message, tag = "1")]
    Range(RangeResponse),
    #[prost(message, tag = "2")]
    Put(crate::outcome::Put),
    #[prost(message, tag = "3")]
    Deleted(crate::outcome::Deleted),
    #[prost(message, tag = "4")]
    Txn(crate::outcome::TxnResult),
}

/// See [`Body::Compact`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Compact {
    #[prost(int64, tag = "1")]
    pub revision: i64,
}

/// See [`Body::CompactStep`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct CompactStep {
    /// Maximum number of records to examine. 0 selects the largest allowed step.
    #[prost(uint32, tag = "1")]
    pub records: u32,
}

/// See [`Body::LeaseGrant`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseGrant {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
}

/// Identifies a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseId {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// Identifies several leases. An id may be repeated.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseIds {
    #[prost(sfixed64, repeated, tag = "1")]
    pub ids: Vec<i64>,
    /// Whether a renewal [covers](crate::record::lease::Lease::covered) its lease.
    #[prost(bool, tag = "2")]
    pub covered: bool,
}

/// Expires a lease if it is past its deadline and still at this generation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseExpire {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// Lets a covered lease end before its cover. Builds without covered leases ignore it.
    #[prost(message, optional, tag = "3")]
    pub renewed: Option<LastRenewal>,
}

/// What a leader knows about the renewals of a lease that were not logged.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LastRenewal {
    /// The leader's term. In any other, the rest may be outdated.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// No such renewal is later than this, on the partition clock.
    #[prost(uint64, tag = "2")]
    pub renewed_ms: u64,
    /// When the leader looked, on the partition clock.
    #[prost(uint64, tag = "3")]
    pub observed_ms: u64,
}

/// The settings of a namespace that its partition enforces. Zero selects the default in `types::limits`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct NamespaceSettings {
    #[prost(uint64, tag = "1")]
    pub quota_bytes: u64,
    /// Revisions kept by automatic compaction.
    #[prost(int64, tag = "2")]
    pub retain_revisions: i64,
    /// Milliseconds of history kept by automatic compaction.
    #[prost(uint64, tag = "3")]
    pub retain_ms: u64,
    /// Generation of the cluster map record that these settings were copied from. A partition ignores
    /// settings older than the ones it has.
    #[prost(uint64, tag = "4")]
    pub generation: u64,
}

/// See [`Body::Tick`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Tick {}

/// See [`Body::SessionOpen`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SessionOpen {}

/// Expires sessions last used before the given time on the partition clock.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SessionExpire {
    #[prost(uint64, tag = "1")]
    pub idle_since_ms: u64,
}
