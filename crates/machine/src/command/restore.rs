//! Commands that restore a key space from a snapshot through the Raft log.

use crate::outcome::Empty;
use crate::record::kv::KvRecord;

/// One step of a restore. Steps are numbered, so a repeated step has no effect.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Restore {
    /// Random id chosen by the caller, which distinguishes this restore from any other.
    #[prost(uint64, tag = "1")]
    pub token: u64,
    /// Step number. `Begin` or `Import` is step 0.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// `None` means that this build does not know the step's kind.
    #[prost(oneof = "RestoreStep", tags = "3, 4, 5, 6, 7, 8")]
    pub step: Option<RestoreStep>,
}

/// The kinds of restore step.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RestoreStep {
    /// Reserves an empty key space. Client requests are rejected from then on.
    #[prost(message, tag = "3")]
    Begin(RestoreBegin),
    /// Adds a chunk of leases and keys.
    #[prost(message, tag = "4")]
    Fill(RestoreFill),
    /// Completes the restore and opens the key space to clients.
    #[prost(message, tag = "5")]
    Publish(Empty),
    /// Aborts the restore, regardless of the step number. Compaction steps remove the partial data, and then
    /// clients are served again.
    #[prost(message, tag = "6")]
    Abort(Empty),
    /// Like `Begin`, for a restore that keeps the source's revision and history.
    #[prost(message, tag = "7")]
    Import(RestoreImport),
    /// Closes a key space that is in use, and removes a batch of its records. It has no step number, and is repeated until
    /// its result says that none remain. `Begin` follows.
    #[prost(message, tag = "8")]
    Erase(RestoreErase),
}

/// See [`RestoreStep::Erase`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestoreErase {
    /// Token of the key space's last restore, or 0. If it has another, the refusal's detail is that one.
    #[prost(uint64, tag = "1")]
    pub previous_token: u64,
}

/// See [`RestoreStep::Import`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestoreImport {
    /// Revision of the source.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Compact revision of the source, or 0.
    #[prost(int64, tag = "2")]
    pub compact_revision: i64,
    /// Whether to make the revision jump and compact the history, as other restores do.
    #[prost(bool, tag = "3")]
    pub bump_revision: bool,
}

/// See [`RestoreStep::Begin`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestoreBegin {
    /// Revision of the source key space.
    #[prost(int64, tag = "1")]
    pub revision: i64,
}

/// See [`RestoreStep::Fill`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RestoreFill {
    /// In any order. A lease that already exists gets the new deadline.
    #[prost(message, repeated, tag = "1")]
    pub leases: Vec<RestoredLease>,
    /// The latest version of each key, sorted by key. Their leases must be in this step or an earlier one.
    /// In an import, these are instead the puts and deletes of the history, newest first across all steps.
    #[prost(message, repeated, tag = "2")]
    pub records: Vec<KvRecord>,
}

/// A lease with a relative deadline, independent of any partition clock.
///
/// The `Debug` output of this type appears in a rejection message that sessions can cache, so the type and
/// its fields must keep their names (see [`mod@crate::apply`]).
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestoredLease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Granted time to live, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
    /// Time left, counted from when the step is applied.
    #[prost(uint64, tag = "3")]
    pub remaining_ms: u64,
}
