//! The index of the history by key, and the reads at a past revision that use it.
//!
//! An index entry per put would be a third of the records that it writes, and the only one of the history that is not
//! appended in order. Most puts therefore have none. A read finds them by following [`KvRecord::previous`] back from the
//! key's first indexed event after the revision, or from its head if there is none:
//!
//! ```text
//! log      create <- put <- ... <- 16th put <- put <- delete      create <- put
//! index                            16th put           delete                 ^ head
//! ```
//!
//! Either of those has the revision at which the key was created, so keys are listed and counted without the log.
//!
//! Invariants, checked by `invariant::check`:
//!
//! - An event has an entry unless it is marked as unindexed. Every delete has one.
//! - The event after an unindexed put links to it. If that event has an entry, the entry records the gap.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;

use super::key::{self, UserRange};
use super::kv::{self, EventPosition, KvRecord, LARGE_VALUE_BYTES};
use super::{Space, decode};
use crate::command::KeyValue;
use crate::view::{View, ViewError};

/// Every put whose version is a multiple of this is indexed, which bounds the links that a read follows.
const INDEX_INTERVAL: i64 = 16;
/// Keys whose entries a range reads at a time.
const KEYS_PER_SCAN: usize = 256;

/// An index entry that, with the revision in its key, points to a log record.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Version {
    /// Index of the event within its revision.
    #[prost(uint32, tag = "1")]
    pub sub: u32,
    /// Whether the version is a tombstone.
    #[prost(bool, tag = "2")]
    pub delete: bool,
    /// See [`KvRecord::gap_created`].
    #[prost(int64, optional, tag = "3")]
    pub gap_created: Option<i64>,
}

/// Whether a put is indexed. Large values are, because following a link reads the value too.
pub(crate) fn is_indexed(put: &KeyValue) -> bool {
    put.version % INDEX_INTERVAL == 0 || put.value.len() >= LARGE_VALUE_BYTES
}

/// A decoded index entry.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub position: EventPosition,
    version: Version,
}

/// Returns the escaped user key and the entry.
fn decode_entry<'k>(record_key: &'k [u8], value: &[u8]) -> Result<(&'k [u8], Entry), ViewError> {
    let (escaped, revision) = key::split_version(&record_key[key::PREFIX_BYTES..])?;
    let version: Version = decode("a version record", Bytes::copy_from_slice(value))?;
    let position = EventPosition {
        revision,
        sub: version.sub,
    };
    Ok((escaped, Entry { position, version }))
}

fn first_entry(view: &dyn View, from: &[u8], to: &[u8], reverse: bool) -> Result<Option<Entry>, ViewError> {
    let mut found = None;
    view.scan(from, to, reverse, &mut |key, value| {
        found = Some(decode_entry(key, value).map(|(_, entry)| entry));
        ControlFlow::Break(())
    })?;
    found.transpose()
}

/// Returns the key's latest entry at or below `revision`.
pub(crate) fn entry_at(
    view: &dyn View,
    space: Space,
    user_key: &[u8],
    revision: i64,
) -> Result<Option<Entry>, ViewError> {
    let from = key::version(space, user_key, 0);
    let to = key::version(space, user_key, revision.saturating_add(1));
    first_entry(view, &from, &to, true)
}

/// Returns the key's first entry above `revision`.
pub(crate) fn entry_after(
    view: &dyn View,
    space: Space,
    user_key: &[u8],
    revision: i64,
) -> Result<Option<Entry>, ViewError> {
    let from = key::version(space, user_key, revision.saturating_add(1));
    let to = key::version(space, user_key, i64::MAX);
    first_entry(view, &from, &to, false)
}

/// The part of a head that tells whether its key existed at a revision.
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    kv: Created,
}

#[derive(Message)]
struct Created {
    #[prost(int64, tag = "2")]
    create_revision: i64,
}

/// A record of a key that existed at some revision: the put that was current then, or a later event that leads to it.
pub(crate) enum Source<'h> {
    Head(&'h [u8]),
    Event(EventPosition),
}

impl<'h> Source<'h> {
    /// Returns `None` if the key did not exist at `revision`.
    fn new(entries: Neighbors, head: Option<&'h [u8]>, revision: i64) -> Result<Option<Self>, ViewError> {
        if let Some(next) = entries.next {
            let start = match next.version.gap_created {
                Some(created) => (created <= revision).then_some(next),
                None => entries.current.filter(|entry| !entry.version.delete),
            };
            return Ok(start.map(|entry| Source::Event(entry.position)));
        }
        let Some(head) = head else {
            return Ok(None);
        };
        let Head { kv } = Head::decode(head)
            .map_err(|error| ViewError::new(format!("cannot decode a head record: {error}")))?;
        Ok((kv.create_revision <= revision).then_some(Source::Head(head)))
    }

    /// Reads the put that was current at `revision`. If that is the head, it may omit its value.
    pub fn read(&self, view: &dyn View, space: Space, revision: i64) -> Result<KvRecord, ViewError> {
        let event = |position: EventPosition| kv::require_log(view, space, position.revision, position.sub);
        let mut record: KvRecord = match self {
            Source::Head(head) => decode("a head record", Bytes::copy_from_slice(head))?,
            Source::Event(position) => event(*position)?,
        };
        while record.kv.mod_revision > revision {
            let Some(previous) = record.previous else {
                let position = record.position();
                return Err(ViewError::new(format!(
                    "log record {position:?} of {space:?} has no link to the put before it"
                )));
            };
            record = event(previous)?;
        }
        Ok(record)
    }
}

/// Returns the state of a key at `revision`, if the key existed then. The revision must not be compacted.
pub fn record_at(
    view: &dyn View,
    space: Space,
    user_key: &[u8],
    revision: i64,
) -> Result<Option<KvRecord>, ViewError> {
    let head = view.get(&key::head(space, user_key))?;
    if let Some(head) = &head {
        let head: KvRecord = decode("a head record", head.clone())?;
        if head.kv.mod_revision <= revision {
            return kv::resolve(view, space, head).map(Some);
        }
    }
    let next = entry_after(view, space, user_key, revision)?;
    let current = if next.is_some_and(|next| next.version.gap_created.is_none()) {
        entry_at(view, space, user_key, revision)?
    } else {
        None
    };
    let source = Source::new(Neighbors { current, next }, head.as_deref(), revision)?;
    source
        .map(|source| source.read(view, space, revision))
        .transpose()
}

/// A key's entries on both sides of a revision.
#[derive(Clone, Copy, Default)]
struct Neighbors {
    /// The latest at or below the revision.
    current: Option<Entry>,
    /// The first above it.
    next: Option<Entry>,
}

impl Neighbors {
    fn add(&mut self, entry: Entry, revision: i64) {
        let at = entry.position.revision;
        if at > revision {
            if self.next.is_none_or(|next| at < next.position.revision) {
                self.next = Some(entry);
            }
        } else if self.current.is_none_or(|current| at > current.position.revision) {
            self.current = Some(entry);
        }
    }
}

/// Yields the indexed keys of a range in order. A view scans through a callback, so the index is read in pieces in order
/// to be merged with a scan of the heads.
struct IndexCursor<'v> {
    view: &'v dyn View,
    revision: i64,
    reverse: bool,
    /// The bounds of the entries that have not been read yet.
    unread: Option<(Bytes, Bytes)>,
    keys: VecDeque<(Bytes, Neighbors)>,
}

impl IndexCursor<'_> {
    /// Takes the next key unless it comes after `limit`, and tells whether it comes before that or equals it.
    fn take_until(&mut self, limit: Option<&[u8]>) -> Result<Option<(Ordering, Neighbors)>, ViewError> {
        if self.keys.is_empty() {
            self.refill()?;
        }
        let Some((key, entries)) = self.keys.front() else {
            return Ok(None);
        };
        let order = match limit {
            Some(limit) if self.reverse => limit.cmp(&key[..]),
            Some(limit) => key[..].cmp(limit),
            None => Ordering::Less,
        };
        if order.is_gt() {
            return Ok(None);
        }
        let entries = *entries;
        self.keys.pop_front();
        Ok(Some((order, entries)))
    }

    fn refill(&mut self) -> Result<(), ViewError> {
        let Some((from, to)) = self.unread.take() else {
            return Ok(());
        };
        let view = self.view;
        let reverse = self.reverse;
        let mut last_key = Vec::new();
        try_scan(view, &from, &to, reverse, &mut |record_key, value| {
            let (escaped, entry) = decode_entry(record_key, value)?;
            if escaped != last_key {
                if self.keys.len() == KEYS_PER_SCAN {
                    self.unread = Some(if reverse {
                        (from.clone(), Bytes::from([record_key, &[0u8][..]].concat()))
                    } else {
                        (Bytes::copy_from_slice(record_key), to.clone())
                    });
                    return Ok(ControlFlow::Break(()));
                }
                escaped.clone_into(&mut last_key);
                self.keys
                    .push_back((key::unescape(escaped)?, Neighbors::default()));
            }
            if let Some((_, entries)) = self.keys.back_mut() {
                entries.add(entry, self.revision);
            }
            Ok::<_, ViewError>(ControlFlow::Continue(()))
        })
        .map(drop)
    }
}

/// Whether to continue a scan, or the error that ends it.
type Flow<E> = Result<ControlFlow<()>, E>;

/// A scan whose visitor can fail. Returns the visitor's last result.
fn try_scan<E: From<ViewError>>(
    view: &dyn View,
    from: &[u8],
    to: &[u8],
    reverse: bool,
    visit: &mut impl FnMut(&[u8], &[u8]) -> Flow<E>,
) -> Flow<E> {
    let mut last = Ok(ControlFlow::Continue(()));
    view.scan(from, to, reverse, &mut |key, value| {
        last = visit(key, value);
        *last.as_ref().unwrap_or(&ControlFlow::Break(()))
    })?;
    last
}

/// Visits the keys of a range that existed at `revision`, which must not be compacted.
pub(crate) fn each_live_key<E: From<ViewError>>(
    view: &dyn View,
    space: Space,
    range: &UserRange,
    revision: i64,
    reverse: bool,
    mut visit: impl FnMut(Source<'_>) -> Flow<E>,
) -> Result<(), E> {
    let mut index = IndexCursor {
        view,
        revision,
        reverse,
        unread: Some(range.versions(space)),
        keys: VecDeque::new(),
    };
    let mut visit_if_live = |entries: Neighbors, head: Option<&[u8]>| -> Flow<E> {
        match Source::new(entries, head, revision)? {
            Some(source) => visit(source),
            None => Ok(ControlFlow::Continue(())),
        }
    };
    let (from, to) = range.heads(space);
    let mut flow = try_scan::<E>(view, &from, &to, reverse, &mut |head_key, head| {
        while let Some((order, entries)) = index.take_until(Some(&head_key[key::PREFIX_BYTES..]))? {
            if order.is_eq() {
                return visit_if_live(entries, Some(head));
            }
            if visit_if_live(entries, None)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        visit_if_live(Neighbors::default(), Some(head))
    })?;
    while flow.is_continue()
        && let Some((_, entries)) = index.take_until(None)?
    {
        flow = visit_if_live(entries, None)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
