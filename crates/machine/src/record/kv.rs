//! The MVCC records of one key space.
//!
//! Three record families serve three access patterns. Heads serve reads at the current revision. Versions
//! index the history by key, for reads at a past revision. The revision log (not to be confused with the Raft
//! log) orders the history by revision, for watches and compaction.
//!
//! ```text
//! head     user key            -> KvRecord    latest state of each live key
//! version  user key, revision  -> Version     position in the log of some events; see [`versions`](super::versions)
//! log      revision, sub       -> KvRecord    the put or delete event
//! ```
//!
//! `sub` is the sub-revision: the index of an event within its revision. All but small values are stored only in the
//! log, and readers of their heads look them up there.
//!
//! Invariants, checked by `invariant::check`:
//!
//! - A head equals the log record of its key's latest event, which is not a tombstone, except that it may omit
//!   the value.
//! - If [`KvRecord::previous`] is set, it points to the key's preceding event, unless that was compacted.

use bytes::Bytes;
use types::limits;

use super::key::{self, Kind};
use super::ownership::served_spaces;
use super::versions::Version;
use super::{Space, decode, encode};
use crate::command::{KeyValue, NamespaceSettings};
use crate::replay::{LARGE_VALUES_FORMAT, SEPARATE_HISTORY_FORMAT};
use crate::view::{View, ViewError};

/// The metadata of a key space: revisions, usage counters and settings.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Namespace {
    /// Current revision; 1 before the first write.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Reads below this revision are rejected; 0 if nothing was compacted.
    #[prost(int64, tag = "2")]
    pub compact_revision: i64,
    /// Whether records of compacted revisions are still to be removed.
    #[prost(bool, tag = "3")]
    pub compaction_pending: bool,
    /// Revision of the next log record that compaction will examine.
    #[prost(int64, tag = "4")]
    pub cursor_revision: i64,
    /// Sub-revision of that record.
    #[prost(uint32, tag = "5")]
    pub cursor_sub: u32,
    /// Number of live keys.
    #[prost(uint64, tag = "6")]
    pub keys: u64,
    /// Bytes of live keys and values.
    #[prost(uint64, tag = "7")]
    pub live_bytes: u64,
    /// Bytes of all keys and values in the log.
    #[prost(uint64, tag = "8")]
    pub total_bytes: u64,
    /// Number of leases.
    #[prost(uint64, tag = "9")]
    pub leases: u64,
    /// Counter from which lease ids are derived. It only increases.
    #[prost(uint64, tag = "10")]
    pub lease_id_counter: u64,
    /// Quota and retention.
    #[prost(message, optional, tag = "11")]
    pub settings: Option<NamespaceSettings>,
    /// Partition clock at the latest [`Sample`].
    #[prost(uint64, tag = "12")]
    pub sampled_ms: u64,
    /// The restore that is populating or has populated this key space.
    #[prost(message, optional, tag = "13")]
    pub restore: Option<RestoreProgress>,
    /// The namespace was deleted. Requests are rejected and its records are being removed.
    #[prost(bool, tag = "14")]
    pub deleted: bool,
    /// The key space holds a service's records and is read-only for clients.
    #[prost(bool, tag = "15")]
    pub service: bool,
}

/// The progress of a restore, stored in its target key space.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RestoreProgress {
    /// Token of the restore; 0 if it was aborted and its partial data is being removed.
    #[prost(uint64, tag = "1")]
    pub token: u64,
    /// Number of steps applied.
    #[prost(uint64, tag = "2")]
    pub steps: u64,
    /// Partition clock at the last step.
    #[prost(uint64, tag = "3")]
    pub used_ms: u64,
    /// Whether the restore is complete and clients are served.
    #[prost(bool, tag = "4")]
    pub published: bool,
    /// Set if the restore is an import.
    #[prost(message, optional, tag = "5")]
    pub import: Option<crate::command::RestoreImport>,
    /// Whether the restore replaces earlier contents. It cannot be aborted then, only superseded.
    #[prost(bool, tag = "6")]
    pub in_place: bool,
    /// Whether records of those contents remain. They need not be consistent with each other.
    #[prost(bool, tag = "7")]
    pub erasing: bool,
}

impl Namespace {
    pub(crate) fn unused() -> Namespace {
        Namespace {
            revision: 1,
            ..Default::default()
        }
    }

    /// Rejects reads below `revision` from now on. `CompactStep` commands remove the obsolete records later.
    pub(crate) fn compact(&mut self, revision: i64) {
        // Tombstones at the old compact revision were kept and must now be revisited. Rewind the cursor to
        // the start of that revision, even if a step stopped partway through it.
        if self.cursor_revision >= self.compact_revision {
            self.cursor_revision = self.compact_revision;
            self.cursor_sub = 0;
        }
        self.compact_revision = revision;
        self.compaction_pending = true;
    }

    /// Returns the unfinished restore, if any. No client is served while there is one.
    pub fn restoring(&self) -> Option<&RestoreProgress> {
        self.restore.as_ref().filter(|restored| !restored.published)
    }

    /// Whether the settings `desired` from the cluster map must be sent to the partition: they are newer than
    /// the stored ones or, if none are stored, differ from the defaults.
    pub fn is_outdated(&self, desired: &NamespaceSettings) -> bool {
        match &self.settings {
            Some(stored) => stored.generation < desired.generation,
            None => {
                let defaults = NamespaceSettings {
                    generation: desired.generation,
                    ..NamespaceSettings::default()
                };
                *desired != defaults
            }
        }
    }

    /// Whether a put in a batch of `format` stores a value of this length only in the log.
    pub(crate) fn stores_once(&self, format: u32, value_bytes: usize) -> bool {
        if format >= SEPARATE_HISTORY_FORMAT && !self.service {
            value_bytes >= SINGLE_COPY_BYTES
        } else {
            format >= LARGE_VALUES_FORMAT && value_bytes >= LARGE_VALUE_BYTES
        }
    }

    /// The bytes that count against the quota.
    pub fn used_bytes(&self) -> u64 {
        let lease_bytes = self.leases.saturating_mul(limits::LEASE_BYTES);
        lease_bytes.saturating_add(self.total_bytes)
    }

    /// The effective quota.
    pub fn quota_bytes(&self) -> u64 {
        match self.settings.as_ref().map_or(0, |settings| settings.quota_bytes) {
            0 => limits::NAMESPACE_QUOTA_BYTES,
            bytes => bytes,
        }
    }

    /// Revisions that automatic compaction keeps.
    pub fn retain_revisions(&self) -> i64 {
        match self
            .settings
            .as_ref()
            .map_or(0, |settings| settings.retain_revisions)
        {
            0 if self.service => limits::RETAIN_SERVICE_REVISIONS,
            0 => limits::RETAIN_REVISIONS,
            revisions => revisions,
        }
    }

    /// Milliseconds of history that automatic compaction keeps.
    pub fn retain_ms(&self) -> u64 {
        match self.settings.as_ref().map_or(0, |settings| settings.retain_ms) {
            0 => limits::RETAIN_MS,
            ms => ms,
        }
    }

    /// When the next sample for retention by age is due. Every write since the last sample was earlier than this.
    pub(crate) fn next_sample_ms(&self) -> u64 {
        let interval_ms = (self.retain_ms() / (MAX_SAMPLES as u64 / 2)).max(1000);
        self.sampled_ms.saturating_add(interval_ms)
    }
}

/// A key-value as stored in a head record or a log record. For a put, both have the same bytes unless
/// the head omits the value.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KvRecord {
    /// A tombstone has only the key and the mod revision.
    #[prost(message, required, tag = "1")]
    pub kv: KeyValue,
    /// Index of the event within its revision.
    #[prost(uint32, tag = "2")]
    pub sub: u32,
    /// Whether the key was deleted.
    #[prost(bool, tag = "3")]
    pub delete: bool,
    /// Position of the put that this event overwrote or deleted, which may have been compacted since. `None`
    /// for a new key, for a restored key, and for events written in a batch format below
    /// [`crate::replay::LINKED_HISTORY_FORMAT`].
    #[prost(message, optional, tag = "4")]
    pub previous: Option<EventPosition>,
    /// Set in a head whose value is only in its log record.
    #[prost(bool, tag = "5")]
    pub value_omitted: bool,
    /// The length of an omitted value, or 0 in a head that was written before [`SEPARATE_HISTORY_FORMAT`].
    #[prost(uint64, tag = "6")]
    pub omitted_bytes: u64,
    /// Set in a put that has no version record.
    #[prost(bool, tag = "7")]
    pub unindexed: bool,
    /// Set in an event that has a version record if the put before it has none: that put's create revision.
    #[prost(int64, optional, tag = "8")]
    pub gap_created: Option<i64>,
}

/// From [`SEPARATE_HISTORY_FORMAT`] on, a client's put stores a value of at least this size only in the log.
pub const SINGLE_COPY_BYTES: usize = 128;
/// The same from [`LARGE_VALUES_FORMAT`] on, and for the records of services, which are mostly read by scans.
pub const LARGE_VALUE_BYTES: usize = 4 << 10;

/// The position of an event in the revision log.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EventPosition {
    /// The event's revision.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Index of the event within its revision.
    #[prost(uint32, tag = "2")]
    pub sub: u32,
}

impl KvRecord {
    /// The position of this event in the revision log.
    pub fn position(&self) -> EventPosition {
        EventPosition {
            revision: self.kv.mod_revision,
            sub: self.sub,
        }
    }

    /// The [`KvRecord::gap_created`] of an indexed event that follows this put.
    pub(crate) fn gap(&self) -> Option<i64> {
        self.unindexed.then_some(self.kv.create_revision)
    }

    /// Whether the record is indexed and refers to no other, as those of a restore or an import must.
    pub(crate) fn is_self_contained(&self) -> bool {
        self.previous.is_none()
            && !self.unindexed
            && self.gap_created.is_none()
            && !self.value_omitted
            && self.omitted_bytes == 0
    }

    /// Makes this the key's only event, which is indexed.
    pub(crate) fn unlink(&mut self) {
        self.previous = None;
        self.unindexed = false;
        self.gap_created = None;
    }

    /// The head that refers to this event for its value, as a batch of `format` writes it.
    pub(crate) fn without_value(&self, format: u32) -> KvRecord {
        let mut head = self.clone();
        head.kv.value = Bytes::new();
        head.value_omitted = true;
        if format >= SEPARATE_HISTORY_FORMAT {
            head.omitted_bytes = self.kv.value.len() as u64;
        }
        head
    }

    /// Whether [`KvRecord::size_bytes`] is right without the omitted value.
    pub(crate) fn has_size(&self) -> bool {
        !self.value_omitted || self.omitted_bytes != 0
    }

    /// The version record for this event.
    pub(crate) fn version(&self) -> Version {
        Version {
            sub: self.sub,
            delete: self.delete,
            gap_created: self.gap_created,
        }
    }

    /// Bytes that count against the quota.
    pub fn size_bytes(&self) -> u64 {
        (self.kv.key.len() + self.kv.value.len()) as u64 + self.omitted_bytes
    }
}

/// Samples of the revision over time, oldest first, for retention by age.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Samples {
    /// At most [`MAX_SAMPLES`].
    #[prost(message, repeated, tag = "1")]
    pub samples: Vec<Sample>,
}

/// The revision of a key space at one point in time.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Sample {
    /// Partition clock.
    #[prost(uint64, tag = "1")]
    pub clock_ms: u64,
    /// The revision at that time.
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// Maximum number of samples per key space. They are spaced so that half of them span the retention period.
pub const MAX_SAMPLES: usize = 128;

/// Reads a key space's metadata. A key space without a record gets the initial metadata.
pub fn namespace(view: &dyn View, space: Space) -> Result<Namespace, ViewError> {
    match view.get(&key::single(space, Kind::Namespace))? {
        Some(bytes) => decode("a namespace record", bytes),
        None => without_record(view, space),
    }
}

/// The metadata of a key space that has no record, because it was never written or was deleted.
pub(crate) fn without_record(view: &dyn View, space: Space) -> Result<Namespace, ViewError> {
    Ok(Namespace {
        deleted: is_deleted(view, space)?,
        ..Namespace::unused()
    })
}

/// Whether the namespace was deleted.
pub(crate) fn is_deleted(view: &dyn View, space: Space) -> Result<bool, ViewError> {
    Ok(view.get(&key::namespace_tombstone(space))?.is_some())
}

/// Reads the latest state of a live key.
pub fn head(view: &dyn View, space: Space, user_key: &[u8]) -> Result<Option<KvRecord>, ViewError> {
    view.get(&key::head(space, user_key))?
        .map(|bytes| resolve(view, space, decode("a head record", bytes)?))
        .transpose()
}

/// Returns a head record with its value.
pub fn resolve(view: &dyn View, space: Space, head: KvRecord) -> Result<KvRecord, ViewError> {
    if !head.value_omitted {
        return Ok(head);
    }
    decode(
        "a log record",
        live_event(view, space, head.kv.mod_revision, head.sub)?,
    )
}

/// Reads the log record that a head refers to.
pub(crate) fn live_event(view: &dyn View, space: Space, revision: i64, sub: u32) -> Result<Bytes, ViewError> {
    let event = view.get_live_event(&key::log_array(space, revision, sub))?;
    event.ok_or_else(|| missing_log(space, revision, sub))
}

/// Decodes a head record that a scan has found, with its value.
pub(crate) fn decode_head(view: &dyn View, space: Space, record: &[u8]) -> Result<KvRecord, ViewError> {
    resolve(
        view,
        space,
        decode("a head record", Bytes::copy_from_slice(record))?,
    )
}

/// Reads a record of the revision log.
pub fn log(view: &dyn View, space: Space, revision: i64, sub: u32) -> Result<Option<KvRecord>, ViewError> {
    view.get(&key::log(space, revision, sub))?
        .map(|bytes| decode("a log record", bytes))
        .transpose()
}

/// Reads a log record that a version points to. A missing record is an error.
pub fn require_log(view: &dyn View, space: Space, revision: i64, sub: u32) -> Result<KvRecord, ViewError> {
    log(view, space, revision, sub)?.ok_or_else(|| missing_log(space, revision, sub))
}

fn missing_log(space: Space, revision: i64, sub: u32) -> ViewError {
    ViewError::new(format!(
        "log record {revision}/{sub} of namespace {} is missing",
        space.namespace
    ))
}

/// Reads a key space's revision samples.
pub fn samples(view: &dyn View, space: Space) -> Result<Samples, ViewError> {
    match view.get(&key::single(space, Kind::Samples))? {
        Some(bytes) => decode("a samples record", bytes),
        None => Ok(Samples::default()),
    }
}

pub(crate) fn encode_samples(samples: &Samples) -> Bytes {
    encode(samples)
}

/// Returns the key spaces with compacted records left to remove. The leader proposes a step for each.
pub fn compaction_pending(view: &dyn View) -> Result<Vec<Space>, ViewError> {
    let mut pending = Vec::new();
    for (space, _) in served_spaces(view, 0)? {
        if namespace(view, space)?.compaction_pending {
            pending.push(space);
        }
    }
    Ok(pending)
}

/// Returns the key spaces that exceed their retention, each with the revision to compact to.
pub fn auto_compaction_targets(view: &dyn View, clock_ms: u64) -> Result<Vec<(Space, i64)>, ViewError> {
    let mut targets = Vec::new();
    for (space, clock_ms) in served_spaces(view, clock_ms)? {
        let metadata = namespace(view, space)?;
        let retain = metadata.retain_revisions();
        let mut target = 0;
        // Allow 10% of slack, so that a steady writer is not compacted on every check.
        if metadata.revision - metadata.compact_revision > retain.saturating_add(retain / 10) {
            target = metadata.revision - retain;
        }
        if metadata.sampled_ms != 0 {
            let before = clock_ms.saturating_sub(metadata.retain_ms());
            let samples = samples(view, space)?.samples;
            let aged = samples.iter().rev().find(|sample| sample.clock_ms <= before);
            target = target.max(aged.map_or(0, |sample| sample.revision));
            // Only a write takes a sample, and a key space at its quota accepts none.
            if metadata.next_sample_ms() <= before {
                target = metadata.revision;
            }
        }
        if target > metadata.compact_revision && target <= metadata.revision {
            targets.push((space, target));
        }
    }
    Ok(targets)
}

/// Returns the key spaces whose restore has timed out, each with its token. The leader aborts these restores.
pub fn abandoned_restores(view: &dyn View, clock_ms: u64) -> Result<Vec<(Space, u64)>, ViewError> {
    let mut timed_out = Vec::new();
    for (space, clock_ms) in served_spaces(view, clock_ms)? {
        let metadata = namespace(view, space)?;
        let restoring = metadata
            .restoring()
            .filter(|restored| restored.token != 0 && !restored.in_place);
        if let Some(restored) = restoring
            && restored.used_ms.saturating_add(limits::RESTORE_IDLE_TIMEOUT_MS) <= clock_ms
        {
            timed_out.push((space, restored.token));
        }
    }
    Ok(timed_out)
}
