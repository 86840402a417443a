//! Read-only queries and their responses. They are prost messages so that any node can forward them.

use bytes::Bytes;

use crate::command::{KeyValue, RangeRequest, RangeResponse};
use crate::outcome::Refusal;

mod count;
mod execute;
mod hash;
mod history;
mod index;

pub use count::RangeCount;
pub use execute::{QueryOptions, execute_query};
pub use index::HistoryIndex;

/// A read-only request to one key space.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Query {
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    #[prost(uint32, tag = "2")]
    pub namespace: u32,
    #[prost(oneof = "QueryKind", tags = "3, 4, 5, 6, 7, 8, 9, 11")]
    pub kind: Option<QueryKind>,
    /// The partition clock as read by the leader. Between batches it is ahead of the applied clock.
    #[prost(uint64, tag = "10")]
    pub clock_ms: u64,
    /// Whether a range may be answered with [`QueryResult::EncodedRange`].
    #[prost(bool, tag = "12")]
    pub accepts_encoded: bool,
    /// The slot's epoch in the sender's map. A replica that has not seen the slot arrive refuses the query.
    #[prost(uint64, tag = "13")]
    pub slot_epoch: u64,
}

/// The kinds of query.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum QueryKind {
    /// A range of keys.
    #[prost(message, tag = "3")]
    Range(RangeRequest),
    /// One lease: its granted and remaining TTL, and optionally its keys.
    #[prost(message, tag = "4")]
    Lease(LeaseQuery),
    /// The ids of all leases.
    #[prost(message, tag = "5")]
    Leases(crate::outcome::Empty),
    /// A hash of the key history up to a revision (0 for the current one).
    #[prost(message, tag = "6")]
    HashKv(HashKvQuery),
    /// Revision, compact revision, counts, bytes, settings.
    #[prost(message, tag = "7")]
    Namespace(crate::outcome::Empty),
    /// Historical events from a given revision on, for watchers. Bounded by `limit_bytes`.
    #[prost(message, tag = "8")]
    History(HistoryQuery),
    /// A read-only transaction. A transaction that writes is rejected as `Invalid`.
    #[prost(message, tag = "9")]
    Txn(crate::command::TxnRequest),
    /// The entities of a service. It is an encoded message of the entity extension, and so is the result.
    #[prost(bytes = "bytes", tag = "11")]
    Entity(Bytes),
}

/// See [`QueryKind::Lease`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseQuery {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(bool, tag = "2")]
    pub keys: bool,
    /// Set by the leader, as [`crate::command::LastRenewal::renewed_ms`].
    #[prost(uint64, tag = "3")]
    pub renewed_ms: u64,
}

/// See [`QueryKind::HashKv`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct HashKvQuery {
    #[prost(int64, tag = "1")]
    pub revision: i64,
}

/// See [`QueryKind::History`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct HistoryQuery {
    /// First revision to return.
    #[prost(int64, tag = "1")]
    pub from: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
    /// Soft limit: the response ends after the revision that exceeds it.
    #[prost(uint64, tag = "4")]
    pub limit_bytes: u64,
    #[prost(bool, tag = "5")]
    pub prev_kv: bool,
}

/// The result of a query, with the namespace's revision at the time of the read.
#[derive(Clone, PartialEq, prost::Message)]
pub struct QueryResponse {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(oneof = "QueryResult", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub result: Option<QueryResult>,
}

/// Result of a read-only query.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum QueryResult {
    #[prost(message, tag = "2")]
    Refused(Refusal),
    #[prost(message, tag = "3")]
    Range(RangeResponse),
    #[prost(message, tag = "4")]
    Lease(LeaseInfo),
    #[prost(message, tag = "5")]
    Leases(LeaseList),
    #[prost(message, tag = "6")]
    HashKv(HashKv),
    #[prost(message, tag = "7")]
    Namespace(NamespaceInfo),
    #[prost(message, tag = "8")]
    History(History),
    #[prost(message, tag = "9")]
    Txn(crate::outcome::TxnResult),
    #[prost(bytes = "bytes", tag = "10")]
    Entity(Bytes),
    #[prost(message, tag = "11")]
    EncodedRange(EncodedRange),
}

/// A [`RangeResponse`] whose key-values are not decoded. Both have the same encoding.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EncodedRange {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub kvs: Vec<Bytes>,
    #[prost(bool, tag = "3")]
    pub more: bool,
    #[prost(int64, tag = "4")]
    pub count: i64,
}

/// A lease. `remaining_ms` is relative to the later of the applied clock and [`Query::clock_ms`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseInfo {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Granted TTL in seconds. If the lease does not exist, this is 0 and `remaining_ms` is -1000.
    #[prost(int64, tag = "2")]
    pub granted_s: i64,
    #[prost(int64, tag = "3")]
    pub remaining_ms: i64,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub keys: Vec<Bytes>,
}

/// Lease ids, ordered by deadline.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaseList {
    #[prost(int64, repeated, tag = "1")]
    pub ids: Vec<i64>,
}

/// Hash of the history that a compaction would keep at `compact_revision`, up to `hash_revision`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HashKv {
    #[prost(uint32, tag = "1")]
    pub hash: u32,
    #[prost(int64, tag = "2")]
    pub compact_revision: i64,
    #[prost(int64, tag = "3")]
    pub hash_revision: i64,
}

/// A namespace's revisions, usage and settings.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NamespaceInfo {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(int64, tag = "2")]
    pub compact_revision: i64,
    /// Whether compacted records are still to be removed.
    #[prost(bool, tag = "3")]
    pub compaction_pending: bool,
    #[prost(uint64, tag = "4")]
    pub keys: u64,
    /// Bytes of live keys and values.
    #[prost(uint64, tag = "5")]
    pub live_bytes: u64,
    /// Bytes of all keys and values, including history. This counts against the quota.
    #[prost(uint64, tag = "6")]
    pub total_bytes: u64,
    #[prost(uint64, tag = "7")]
    pub leases: u64,
    #[prost(message, optional, tag = "8")]
    pub settings: Option<crate::command::NamespaceSettings>,
}

/// Historical events in ascending order. A revision is never split across responses.
#[derive(Clone, PartialEq, prost::Message)]
pub struct History {
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<HistoryEvent>,
    /// The last revision that the response covers, whether or not it had matching events.
    #[prost(int64, tag = "2")]
    pub through: i64,
}

/// One historical event.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HistoryEvent {
    #[prost(bool, tag = "1")]
    pub delete: bool,
    #[prost(message, optional, tag = "2")]
    pub kv: Option<KeyValue>,
    #[prost(message, optional, tag = "3")]
    pub prev_kv: Option<KeyValue>,
}

#[cfg(test)]
mod tests;
