//! Lease records, their attached keys and the deadline index. Deadlines are on the partition clock; see
//! `apply::lease` for how leases expire.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::injected_bug::{self, InjectedBug};

use super::key::{self, Kind};
use super::{Space, decode};
use crate::view::{View, ViewError};

/// The part of a cover that no renewal uses. A new leader's clock can be this far ahead of one that had stopped.
const COVER_MARGIN_MS: u64 = 1000;

/// A lease.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Lease {
    /// Lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Granted time to live, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl_s: i64,
    /// When the lease expires according to its grant or its last logged renewal, on the partition clock.
    #[prost(uint64, tag = "3")]
    pub deadline_ms: u64,
    /// Incremented by `LeaseKeepAlive`, which invalidates any expiry proposed before it.
    #[prost(uint64, tag = "4")]
    pub generation: u64,
    /// The earlier deadline under which the lease is still indexed, if a renewal left its index entry in place.
    #[prost(uint64, optional, tag = "5")]
    pub stale_index_ms: Option<u64>,
    /// Whether leaders may renew the lease from memory, for half a TTL after its last logged renewal.
    #[prost(bool, tag = "6")]
    pub covered: bool,
}

impl Lease {
    /// The time of the lease's entry in the deadline index. It is never after the deadline.
    pub fn index_ms(&self) -> u64 {
        self.stale_index_ms.unwrap_or(self.deadline_ms)
    }

    /// The granted time to live in milliseconds.
    pub fn ttl_ms(&self) -> u64 {
        self.ttl_s.unsigned_abs().saturating_mul(1000)
    }

    /// The time by which the lease ends unless another renewal is logged, whatever any leader has acknowledged.
    pub fn cover_ms(&self) -> u64 {
        if !self.covered {
            return self.deadline_ms;
        }
        self.deadline_ms
            .saturating_add(self.ttl_ms() / 2 + COVER_MARGIN_MS)
    }

    /// Whether a renewal at `clock_ms` lies within the cover, and so need not be logged.
    pub fn covers_renewal(&self, clock_ms: u64) -> bool {
        self.covered && clock_ms.saturating_add(self.ttl_ms() / 2) < self.deadline_ms
    }

    /// When the lease ends if no renewal from memory is later than `renewed_ms`.
    pub fn end_ms(&self, renewed_ms: u64) -> u64 {
        let end_ms = renewed_ms.saturating_add(self.ttl_ms());
        if injected_bug::is_enabled(InjectedBug::LeaseOutlivesCover) && self.covered {
            return end_ms.max(self.deadline_ms);
        }
        end_ms.clamp(self.deadline_ms, self.cover_ms())
    }
}

/// Value of the deadline index.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Deadline {
    /// [`Lease::generation`].
    #[prost(uint64, tag = "1")]
    pub generation: u64,
}

/// An entry of the deadline index. [`expired`] returns those whose deadline has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadlineEntry {
    /// The lease's key space.
    pub space: Space,
    /// Lease id.
    pub id: i64,
    /// The generation to pass in `LeaseExpire`.
    pub generation: u64,
    /// [`Lease::index_ms`], on the partition clock.
    pub deadline_ms: u64,
}

/// Reads a lease by id.
pub fn read(view: &dyn View, space: Space, id: i64) -> Result<Option<Lease>, ViewError> {
    view.get(&key::lease(space, id))?
        .map(|bytes| decode("a lease", bytes))
        .transpose()
}

/// Returns the keys attached to a lease, in key order.
pub fn keys(view: &dyn View, space: Space, id: i64) -> Result<Vec<Bytes>, ViewError> {
    first_keys(view, space, id, usize::MAX)
}

/// Returns the first `limit` keys attached to a lease.
pub(crate) fn first_keys(
    view: &dyn View,
    space: Space,
    id: i64,
    limit: usize,
) -> Result<Vec<Bytes>, ViewError> {
    let (from, to) = key::attachments(space, id);
    let mut keys = Vec::new();
    view.scan(&from, &to, false, &mut |key, _| {
        keys.push(Bytes::copy_from_slice(&key[key::PREFIX_BYTES + 8..]));
        if keys.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(keys)
}

/// Returns all leases of a key space.
pub fn all(view: &dyn View, space: Space) -> Result<Vec<Lease>, ViewError> {
    super::read_all(view, key::family(space, Kind::Lease))
}

/// Returns the ids of all leases in a key space, earliest logged deadline first.
pub fn ids(view: &dyn View, space: Space) -> Result<Vec<i64>, ViewError> {
    let mut leases = all(view, space)?;
    leases.sort_unstable_by_key(|lease| (lease.deadline_ms, lease.id));
    Ok(leases.into_iter().map(|lease| lease.id).collect())
}

/// Returns up to `limit` index entries at or before `clock_ms`, earliest first within each key space. They include
/// all overdue leases, and those whose stale entry has to be moved.
pub fn expired(view: &dyn View, clock_ms: u64, limit: usize) -> Result<Vec<DeadlineEntry>, ViewError> {
    let mut due = Vec::new();
    for (space, clock_ms) in super::ownership::served_spaces(view, clock_ms)? {
        if due.len() >= limit {
            break;
        }
        let before = due.len();
        let to = key::number(space, Kind::Deadline, clock_ms.saturating_add(1));
        deadlines(view, space, &to, limit, &mut due)?;
        if due.len() > before {
            // Leases do not expire during a restore. Those of a deleted namespace are removed with it.
            let metadata = super::kv::namespace(view, space)?;
            if metadata.restoring().is_some() || metadata.deleted {
                due.truncate(before);
            }
        }
    }
    Ok(due)
}

/// Returns the lowest indexed deadline in the partition. While there is one, the leader must keep advancing
/// the clock through the log.
pub fn next_deadline(view: &dyn View) -> Result<Option<u64>, ViewError> {
    let mut first: Option<u64> = None;
    for space in super::state::namespaces_in(view)? {
        let mut entries = Vec::new();
        deadlines(
            view,
            space,
            &key::family(space, Kind::Deadline).1,
            1,
            &mut entries,
        )?;
        if let Some(next) = entries.first() {
            first = Some(first.map_or(next.deadline_ms, |first| first.min(next.deadline_ms)));
        }
    }
    Ok(first)
}

/// Appends the deadline index entries before `to`, until `into` has `limit` entries.
fn deadlines(
    view: &dyn View,
    space: Space,
    to: &[u8],
    limit: usize,
    into: &mut Vec<DeadlineEntry>,
) -> Result<(), ViewError> {
    let (from, _) = key::family(space, Kind::Deadline);
    let mut failure = None;
    view.scan(&from, to, false, &mut |key, value| {
        match deadline(space, key, value) {
            Ok(due) => into.push(due),
            Err(error) => failure = Some(error),
        }
        if failure.is_some() || into.len() >= limit {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    failure.map_or(Ok(()), Err)
}

/// Decodes one entry of the deadline index.
pub(crate) fn deadline(space: Space, key: &[u8], value: &[u8]) -> Result<DeadlineEntry, ViewError> {
    let family_key = &key[key::PREFIX_BYTES..];
    let entry: Deadline = decode("a deadline", Bytes::copy_from_slice(value))?;
    Ok(DeadlineEntry {
        space,
        id: key::lease_id(key::number_at(family_key, 8)?),
        generation: entry.generation,
        deadline_ms: key::number_at(family_key, 0)?,
    })
}
