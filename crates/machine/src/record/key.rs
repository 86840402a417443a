//! Encoding of record keys. Integers are big-endian, so byte order matches numeric order.
//!
//! ```text
//! slot u16 | namespace u32 | kind u8 | family key
//! ```
//!
//! A *family* is all records of one kind in one space, and the *family key* is the part that depends on the
//! kind. A user key is stored raw if it is the last component. Otherwise it is escaped (`00` becomes `00 FF`,
//! and `00 01` terminates it), which preserves order. Kind values are never reused.

use bytes::{BufMut, Bytes};

use super::Space;
use crate::view::ViewError;

/// The kinds of record. Each is documented as "family key: value".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    /// No key: the key space's metadata. This is the lowest kind, so it sorts first in its space.
    Namespace = 0x01,
    /// User key: the latest key-value.
    Head = 0x02,
    /// Escaped user key and mod revision: the position in the revision log.
    Version = 0x03,
    /// Revision and sub-revision: the event.
    Log = 0x04,
    /// Lease id: the lease.
    Lease = 0x05,
    /// Lease id and user key: empty. Attaches the key to the lease.
    Attachment = 0x06,
    /// Deadline and lease id: the lease's generation.
    Deadline = 0x07,
    /// No key: samples of the revision over time.
    Samples = 0x08,
    /// Client id: the session.
    Session = 0x09,
    /// Client id and sequence number: the cached reply.
    SessionReply = 0x0a,
    /// Minute of last use and client id: empty. Indexes sessions for expiry.
    SessionIdle = 0x0b,
    /// No key: the shard owners of an entity application.
    EntityApplication = 0x10,
    /// No key: the application's counters.
    EntityUsage = 0x11,
    /// Member id: the member.
    EntityMember = 0x12,
    /// Name: the entity.
    Entity = 0x13,
    /// Index, time and name: empty.
    EntityIndex = 0x14,
    /// Period and hash of the request: the remembered response.
    EntityResponse = 0x15,
    /// Invocation id and step number: the step.
    EntityStep = 0x16,
    /// Name, due time and id: a message that does not fit into its entity's record.
    EntityOverflow = 0x17,
    /// Ring and slot: an invocation that has ended.
    EntityHistory = 0x18,
    /// No key: the partition's clock and state hash.
    State = 0x40,
    /// Slot and namespace id: empty. Marks the key space of a deleted namespace as closed.
    NamespaceTombstone = 0x41,
    /// No key: the slots that a data partition owns.
    Ownership = 0x42,
    /// No key: the cluster record.
    Cluster = 0x60,
    /// Node id: the node.
    Node = 0x61,
    /// Partition id: the partition.
    Partition = 0x62,
    /// Namespace id: the name and settings.
    NamespaceEntry = 0x63,
    /// No key: the counters for snapshot jobs.
    Snapshots = 0x64,
    /// Job id: the snapshot job.
    SnapshotJob = 0x65,
    /// Job id and partition id: the job's result for that partition.
    SnapshotPart = 0x66,
    /// Partition id: the task that is snapshotting the partition.
    SnapshotTask = 0x67,
    /// Partition id: its latest snapshot.
    SnapshotLatest = 0x68,
    /// Namespace id: its snapshot schedule.
    SnapshotSchedule = 0x69,
    /// No key: the mapping from slots to partitions.
    Slots = 0x6a,
    /// Host id: the host.
    Host = 0x6b,
    /// No key: the revision and size of the access control entries.
    AuthState = 0x6c,
    /// Class, namespace id and name: an access control entry.
    AuthEntry = 0x6d,
    /// No key: the counters of the audit log.
    AuditCounters = 0x6e,
    /// Ring and slot: an audit entry.
    AuditEntry = 0x6f,
    /// Name: the site.
    Site = 0x70,
    /// Name: a cluster policy of the guard.
    GuardPolicy = 0x71,
}

/// Length of the prefix that precedes the family key.
pub const PREFIX_BYTES: usize = 7;
/// Ends an escaped user key.
const TERMINATOR: [u8; 2] = [0, 1];

/// Whether a key belongs to the history, whose records are never updated.
pub fn is_history(key: &[u8]) -> bool {
    key.get(SPACE_BYTES)
        .is_some_and(|kind| HISTORY_KINDS.contains(kind))
}

/// Whether this is the key of a user key's current record.
pub fn is_head(key: &[u8]) -> bool {
    key.get(SPACE_BYTES) == Some(&(Kind::Head as u8))
}

/// The kinds of the history, which are adjacent.
const HISTORY_KINDS: std::ops::Range<u8> = Kind::Version as u8..Kind::Log as u8 + 1;
/// Length of the part of a key that names its space.
const SPACE_BYTES: usize = PREFIX_BYTES - 1;
/// Length of a key of the revision log.
pub const LOG_KEY_BYTES: usize = PREFIX_BYTES + 12;

/// How much of a range of keys can be history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryOverlap {
    /// No key in the range is history.
    None,
    /// The range may have keys of both sorts.
    Some,
    /// Every key in the range is history.
    All,
}

/// Classifies the range from `from`, inclusive, to `to`, exclusive.
pub fn history_overlap(from: &[u8], to: &[u8]) -> HistoryOverlap {
    let (Some((space, from)), Some((end_space, to))) = (
        from.split_at_checked(SPACE_BYTES),
        to.split_at_checked(SPACE_BYTES),
    ) else {
        return HistoryOverlap::Some;
    };
    let first: &[u8] = &[HISTORY_KINDS.start];
    let end: &[u8] = &[HISTORY_KINDS.end];
    if space != end_space {
        HistoryOverlap::Some
    } else if to <= first || from >= end {
        HistoryOverlap::None
    } else if from >= first && to <= end {
        HistoryOverlap::All
    } else {
        HistoryOverlap::Some
    }
}

/// For a key that is not history, returns a greater one with no history between the two. Returns `None` if none follows.
pub fn next_history(key: &[u8]) -> Option<Vec<u8>> {
    let mut space = [0; 8];
    let length = key.len().min(SPACE_BYTES);
    space[2..2 + length].copy_from_slice(&key[..length]);
    let is_past = key
        .get(SPACE_BYTES)
        .is_some_and(|kind| *kind >= HISTORY_KINDS.end);
    let next = u64::from_be_bytes(space) + u64::from(is_past);
    (next >> 48 == 0).then(|| [&next.to_be_bytes()[2..], &[HISTORY_KINDS.start]].concat())
}

/// Returns the revision and the sub-revision if `key` belongs to the revision log.
pub fn log_position(key: &[u8]) -> Option<(i64, u32)> {
    let is_log = key.len() == LOG_KEY_BYTES && key[SPACE_BYTES] == Kind::Log as u8;
    is_log.then(|| split_log(&key[PREFIX_BYTES..]).ok())?
}

/// Returns the key prefix for `kind`, with capacity for `more` bytes.
pub fn start(space: Space, kind: Kind, more: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(PREFIX_BYTES + more);
    key.extend_from_slice(&space.slot.0.to_be_bytes());
    key.extend_from_slice(&space.namespace.0.to_be_bytes());
    key.push(kind as u8);
    key
}

/// A key with an empty family key.
pub fn single(space: Space, kind: Kind) -> Bytes {
    start(space, kind, 0).into()
}

/// A key whose family key is one number.
pub fn number(space: Space, kind: Kind, number: u64) -> Bytes {
    let mut key = start(space, kind, 8);
    key.extend_from_slice(&number.to_be_bytes());
    key.into()
}

/// A key whose family key is a name.
pub fn named(space: Space, kind: Kind, name: &str) -> Bytes {
    let mut key = start(space, kind, name.len());
    key.extend_from_slice(name.as_bytes());
    key.into()
}

/// A key whose family key is two numbers.
pub fn numbers(space: Space, kind: Kind, first: u64, second: u64) -> Bytes {
    let mut key = start(space, kind, 16);
    key.extend_from_slice(&first.to_be_bytes());
    key.extend_from_slice(&second.to_be_bytes());
    key.into()
}

/// Key of the tombstone for a deleted namespace. It is stored with the partition's own records, so scans over
/// key spaces do not visit it. The slot comes first so that the tombstone can move with its slot.
pub fn namespace_tombstone(space: Space) -> Bytes {
    let slot = u64::from(space.slot.0);
    let namespace = u64::from(space.namespace.0);
    numbers(Space::PARTITION, Kind::NamespaceTombstone, slot, namespace)
}

/// All records of a family: `from` inclusive, `to` exclusive.
pub fn family(space: Space, kind: Kind) -> (Bytes, Bytes) {
    let from = start(space, kind, 0);
    let mut to = from.clone();
    to[PREFIX_BYTES - 1] += 1;
    (from.into(), to.into())
}

/// The lowest key of a space, and the lowest key of the next space (`None` for the last space).
pub fn space(space: Space) -> (Bytes, Option<Bytes>) {
    let mut from = Vec::with_capacity(PREFIX_BYTES);
    from.extend_from_slice(&space.slot.0.to_be_bytes());
    from.extend_from_slice(&space.namespace.0.to_be_bytes());
    let joined = (u64::from(space.slot.0) << 32 | u64::from(space.namespace.0)) + 1;
    let next = (joined >> 48 == 0).then(|| Bytes::copy_from_slice(&joined.to_be_bytes()[2..]));
    (from.into(), next)
}

/// Splits a key into its space, kind and family key.
pub fn split(key: &[u8]) -> Result<(Space, u8, &[u8]), ViewError> {
    if key.len() < PREFIX_BYTES {
        return Err(ViewError::new(format!("key {key:02x?} is too short")));
    }
    let slot = types::Slot(u16::from_be_bytes([key[0], key[1]]));
    let namespace = types::NamespaceId(u32::from_be_bytes([key[2], key[3], key[4], key[5]]));
    Ok((Space::new(slot, namespace), key[6], &key[PREFIX_BYTES..]))
}

/// Decodes the `u64` at `offset` in a family key.
pub fn number_at(family_key: &[u8], offset: usize) -> Result<u64, ViewError> {
    let bytes = family_key
        .get(offset..offset + 8)
        .and_then(|bytes| bytes.try_into().ok());
    bytes
        .map(u64::from_be_bytes)
        .ok_or_else(|| ViewError::new(format!("family key {family_key:02x?} is too short")))
}

/// Key of the head record of a user key.
pub fn head(space: Space, user_key: &[u8]) -> Bytes {
    let mut key = start(space, Kind::Head, user_key.len());
    key.extend_from_slice(user_key);
    key.into()
}

/// Key of one version of a user key. Revision 0 gives a lower bound for all its versions.
pub fn version(space: Space, user_key: &[u8], revision: i64) -> Bytes {
    let mut key = version_start(space, user_key);
    key.extend_from_slice(&(revision.max(0) as u64).to_be_bytes());
    key.into()
}

fn version_start(space: Space, user_key: &[u8]) -> Vec<u8> {
    let mut key = start(space, Kind::Version, user_key.len() + TERMINATOR.len() + 8);
    escape(user_key, &mut key);
    key
}

/// Key of one event in the revision log.
pub fn log(space: Space, revision: i64, sub: u32) -> Bytes {
    Bytes::copy_from_slice(&log_array(space, revision, sub))
}

/// [`log`] without an allocation.
pub(crate) fn log_array(space: Space, revision: i64, sub: u32) -> [u8; LOG_KEY_BYTES] {
    let mut key = [0; LOG_KEY_BYTES];
    let mut rest = &mut key[..];
    rest.put_u16(space.slot.0);
    rest.put_u32(space.namespace.0);
    rest.put_u8(Kind::Log as u8);
    rest.put_i64(revision.max(0));
    rest.put_u32(sub);
    key
}

/// Decodes the revision and sub-revision of a log key.
pub fn split_log(family_key: &[u8]) -> Result<(i64, u32), ViewError> {
    let revision = number_at(family_key, 0)?;
    let sub = family_key
        .get(8..12)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes);
    sub.map(|sub| (revision as i64, sub))
        .ok_or_else(|| ViewError::new(format!("log key {family_key:02x?} is too short")))
}

/// Splits a version key into the escaped user key, including its terminator, and the revision.
pub fn split_version(family_key: &[u8]) -> Result<(&[u8], i64), ViewError> {
    let at = family_key.len().checked_sub(8);
    let at = at.ok_or_else(|| ViewError::new(format!("version key {family_key:02x?} is too short")))?;
    Ok((&family_key[..at], number_at(family_key, at)? as i64))
}

/// Flips the sign bit so that negative lease ids sort correctly as unsigned bytes.
fn lease_number(id: i64) -> u64 {
    (id as u64) ^ (1 << 63)
}

/// Decodes a lease id from its order-preserving form.
pub fn lease_id(number: u64) -> i64 {
    (number ^ (1 << 63)) as i64
}

/// Key of a lease.
pub fn lease(space: Space, id: i64) -> Bytes {
    number(space, Kind::Lease, lease_number(id))
}

/// Key of a lease's entry in the deadline index.
pub fn deadline(space: Space, deadline_ms: u64, id: i64) -> Bytes {
    numbers(space, Kind::Deadline, deadline_ms, lease_number(id))
}

/// Key of the record that attaches a user key to a lease.
pub fn attachment(space: Space, id: i64, user_key: &[u8]) -> Bytes {
    let mut key = start(space, Kind::Attachment, 8 + user_key.len());
    key.extend_from_slice(&lease_number(id).to_be_bytes());
    key.extend_from_slice(user_key);
    key.into()
}

/// Key range of all attachments of a lease.
pub fn attachments(space: Space, id: i64) -> (Bytes, Bytes) {
    let from = attachment(space, id, b"");
    let to = match lease_number(id).checked_add(1) {
        Some(next) => number(space, Kind::Attachment, next),
        None => family(space, Kind::Attachment).1,
    };
    (from, to)
}

/// Appends the escaped form of a user key.
pub fn escape(user_key: &[u8], out: &mut Vec<u8>) {
    for part in user_key.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.ends_with(&[0]) {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&TERMINATOR);
}

/// Undoes [`escape`].
pub fn unescape(escaped: &[u8]) -> Result<Bytes, ViewError> {
    let corrupt = || ViewError::new(format!("escaped key {escaped:02x?} is corrupt"));
    let mut out = Vec::with_capacity(escaped.len());
    let mut rest = escaped;
    loop {
        match rest {
            [0, 1] => return Ok(out.into()),
            [0, 0xff, tail @ ..] => {
                out.push(0);
                rest = tail;
            }
            [byte, tail @ ..] if *byte != 0 => {
                out.push(*byte);
                rest = tail;
            }
            _ => return Err(corrupt()),
        }
    }
}

/// A range of user keys, decoded from etcd's `key` and `range_end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserRange {
    /// Empty `range_end`.
    One(Bytes),
    /// `key <= k < range_end`.
    Until(Bytes, Bytes),
    /// `range_end` is one zero byte.
    From(Bytes),
}

impl UserRange {
    /// Interprets a request's `key` and `range_end`.
    pub fn new(key: &Bytes, range_end: &Bytes) -> UserRange {
        match range_end.as_ref() {
            [] => UserRange::One(key.clone()),
            [0] => UserRange::From(key.clone()),
            _ => UserRange::Until(key.clone(), range_end.clone()),
        }
    }

    /// Whether the range covers every possible key.
    pub fn is_all(&self) -> bool {
        matches!(self, UserRange::From(key) if key.as_ref() <= [0].as_slice())
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            UserRange::One(one) => one.as_ref() == key,
            UserRange::Until(from, to) => from.as_ref() <= key && key < to.as_ref(),
            UserRange::From(from) => from.as_ref() <= key,
        }
    }

    /// The inclusive start of the range, and its exclusive end unless it is unbounded.
    pub fn bounds(&self) -> (Bytes, Option<Bytes>) {
        match self {
            UserRange::One(key) => {
                let mut next = Vec::with_capacity(key.len() + 1);
                next.extend_from_slice(key);
                next.push(0);
                (key.clone(), Some(next.into()))
            }
            UserRange::Until(from, to) => (from.clone(), Some(to.clone())),
            UserRange::From(from) => (from.clone(), None),
        }
    }

    /// The corresponding range of head record keys.
    pub fn heads(&self, space: Space) -> (Bytes, Bytes) {
        match self {
            UserRange::One(key) => {
                let mut to = head(space, key).to_vec();
                to.push(0);
                (head(space, key), to.into())
            }
            UserRange::Until(from, to) => (head(space, from), head(space, to)),
            UserRange::From(from) => (head(space, from), family(space, Kind::Head).1),
        }
    }

    /// The corresponding range of version record keys.
    pub fn versions(&self, space: Space) -> (Bytes, Bytes) {
        match self {
            UserRange::One(key) => {
                let from = version_start(space, key);
                let mut to = from.clone();
                *to.last_mut().expect("the terminator was just appended") += 1;
                (from.into(), to.into())
            }
            UserRange::Until(from, to) => {
                (version_start(space, from).into(), version_start(space, to).into())
            }
            UserRange::From(from) => (version_start(space, from).into(), family(space, Kind::Version).1),
        }
    }
}

#[cfg(test)]
mod tests;
