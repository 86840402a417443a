//! The audit log, stored in partition 0.
//!
//! Changes and denials are kept in two ring buffers, so that a flood of denied requests, which anyone can send,
//! never evicts the record of a change.

use bytes::Bytes;
use types::limits;

use super::key::{self, Kind};
use super::{Space, read_all, read_one};
use crate::view::{View, ViewError};

/// One entry. The fields are those of `holdfast.v1.AuditEntry`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuditRecord {
    /// Assigned by `apply`.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub wall_ms: u64,
    #[prost(string, tag = "3")]
    pub principal: String,
    #[prost(string, tag = "4")]
    pub source: String,
    #[prost(uint64, tag = "5")]
    pub node: u64,
    #[prost(string, tag = "6")]
    pub method: String,
    #[prost(string, tag = "7")]
    pub namespace: String,
    #[prost(string, tag = "8")]
    pub target: String,
    #[prost(enumeration = "AuditOutcome", tag = "9")]
    pub outcome: i32,
    #[prost(string, tag = "10")]
    pub message: String,
    #[prost(string, tag = "11")]
    pub request_id: String,
    #[prost(uint64, tag = "12")]
    pub count: u64,
}

/// How an audited request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum AuditOutcome {
    /// The request is in flight, timed out or was cancelled.
    Unknown = 0,
    /// It succeeded.
    Ok = 1,
    /// It was not authenticated or not authorized.
    Denied = 2,
    /// It failed for another reason.
    Failed = 3,
}

/// The number of entries ever appended to each ring. Their sum is the last id.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AuditCounters {
    #[prost(uint64, tag = "1")]
    pub changes: u64,
    #[prost(uint64, tag = "2")]
    pub denials: u64,
}

/// See [`super::meta::Change::Audit`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuditBatch {
    #[prost(message, repeated, tag = "1")]
    pub append: Vec<AuditRecord>,
    #[prost(message, repeated, tag = "2")]
    pub complete: Vec<Completion>,
}

/// The outcome of a change that was recorded before it ran. It is ignored if the entry has been evicted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Completion {
    /// The entry's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// [`AuditCounters::changes`] after the entry was appended.
    #[prost(uint64, tag = "2")]
    pub position: u64,
    #[prost(enumeration = "AuditOutcome", tag = "3")]
    pub outcome: i32,
    #[prost(string, tag = "4")]
    pub message: String,
}

/// Key of the entry at `position` of the ring of denials or of changes.
pub(crate) fn slot(is_denial: bool, position: u64) -> Bytes {
    let slot = position % limits::AUDIT_ENTRIES;
    key::numbers(Space::PARTITION, Kind::AuditEntry, is_denial.into(), slot)
}

pub(crate) fn counters(view: &dyn View) -> Result<AuditCounters, ViewError> {
    Ok(read_one(view, key::single(Space::PARTITION, Kind::AuditCounters))?.unwrap_or_default())
}

/// Reads all retained entries, oldest first.
pub fn read(view: &dyn View) -> Result<Vec<AuditRecord>, ViewError> {
    let mut records: Vec<AuditRecord> = read_all(view, key::family(Space::PARTITION, Kind::AuditEntry))?;
    records.sort_by_key(|record| record.id);
    Ok(records)
}
