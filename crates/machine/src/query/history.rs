//! Reads events from the revision log, for watchers that start in the past or have fallen behind.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use types::limits;

use super::{History, HistoryEvent, HistoryIndex, HistoryQuery, index};
use crate::apply::budget::kv_cost_bytes;
use crate::apply::{CommandError, range};
use crate::command::KeyValue;
use crate::record::key::{self, UserRange};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::versions::record_at;
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

/// Log bytes that one query may scan, so that a narrow range over a long history cannot monopolize a thread.
const SCAN_BYTES: usize = 4 * 1024 * 1024;

/// Returns complete revisions starting at `request.from`, until the limit is exceeded or the log ends.
///
/// Previous key-values count against the limit. If those of a single revision are too large for any response,
/// the revision is returned without them.
pub(super) fn read_history(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    request: &HistoryQuery,
    indexes: &[Arc<HistoryIndex>],
) -> Result<History, CommandError> {
    let first = request.from.max(1);
    if first < metadata.compact_revision {
        return Err(range::compacted(metadata).into());
    }
    let key_range = UserRange::new(&request.key, &request.range_end);
    let limit_bytes = request.limit_bytes;
    let (found, through) =
        match index::lookup(view, space, metadata, indexes, first, &key_range, limit_bytes)? {
            Some(found) => found,
            None => scan(view, space, metadata, first, &key_range, limit_bytes)?,
        };
    let mut response = History {
        events: Vec::with_capacity(found.len()),
        through,
    };
    if !request.prev_kv {
        response
            .events
            .extend(found.into_iter().map(|record| event(record, None)));
        return Ok(response);
    }
    let mut response_bytes = 0;
    for revision in found.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
        let full = response_bytes > request.limit_bytes;
        response_bytes += revision
            .iter()
            .map(|record| kv_cost_bytes(&record.kv))
            .sum::<u64>();
        let left_bytes = limits::WRITE_BUDGET_BYTES.saturating_sub(response_bytes);
        let previous = if full {
            None
        } else {
            previous(view, space, metadata, revision, left_bytes)?
        };
        if previous.is_none() && !response.events.is_empty() {
            // Leave this revision for the next response, where it may fit with its previous key-values.
            response.through = revision[0].kv.mod_revision - 1;
            break;
        }
        let (previous, previous_bytes) = previous.unwrap_or_default();
        response_bytes += previous_bytes;
        let previous = previous.into_iter().chain(std::iter::repeat(None));
        let events = revision.iter().cloned().zip(previous);
        response
            .events
            .extend(events.map(|(record, previous)| event(record, previous)));
    }
    Ok(response)
}

fn event(record: KvRecord, prev_kv: Option<KeyValue>) -> HistoryEvent {
    HistoryEvent {
        delete: record.delete,
        kv: Some(record.kv),
        prev_kv,
    }
}

/// Returns the previous key-value of each event in a revision, or `None` if together they exceed
/// `left_bytes`.
fn previous(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    revision: &[KvRecord],
    left_bytes: u64,
) -> Result<Option<PrevKvs>, ViewError> {
    let mut prev_kvs = Vec::with_capacity(revision.len());
    let mut bytes = 0;
    for event in revision {
        let record = before(view, space, metadata, event)?.map(|record| record.kv);
        bytes += record.as_ref().map_or(0, kv_cost_bytes);
        if bytes > left_bytes {
            return Ok(None);
        }
        prev_kvs.push(record);
    }
    Ok(Some((prev_kvs, bytes)))
}

/// One previous key-value per event, and their total size.
type PrevKvs = (Vec<Option<KeyValue>>, u64);

/// Returns the events in the key range, and the last revision that was scanned completely.
fn scan(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    first: i64,
    key_range: &UserRange,
    limit_bytes: u64,
) -> Result<(Vec<KvRecord>, i64), ViewError> {
    let limit = usize::try_from(limit_bytes).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    let mut found_bytes = 0;
    let mut scanned_bytes = 0;
    let mut through = metadata.revision;
    let mut failure = None;
    // Revision of the last record scanned. Limits take effect only at a revision boundary.
    let mut last = first;
    let mut visit = |key: &[u8], value: &[u8]| -> Result<ControlFlow<()>, ViewError> {
        let (revision, _) = key::split_log(&key[key::PREFIX_BYTES..])?;
        if revision != last && (found_bytes > limit || scanned_bytes > SCAN_BYTES) {
            through = revision - 1;
            return Ok(ControlFlow::Break(()));
        }
        last = revision;
        scanned_bytes += key.len() + value.len();
        let record: KvRecord = decode("a log record", Bytes::copy_from_slice(value))?;
        if key_range.contains(&record.kv.key) {
            found_bytes += value.len();
            found.push(record);
        }
        Ok(ControlFlow::Continue(()))
    };
    let from = key::log(space, first, 0);
    let to = key::log(space, metadata.revision + 1, 0);
    view.scan(&from, &to, false, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failure = Some(error);
            ControlFlow::Break(())
        })
    })?;
    match failure {
        Some(error) => Err(error),
        None => Ok((found, through)),
    }
}

/// Returns the key's state before `event`. At the compact revision there is none, because it was compacted.
fn before(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    event: &KvRecord,
) -> Result<Option<KvRecord>, ViewError> {
    let created = !event.delete && event.kv.version == 1;
    if created || event.kv.mod_revision <= metadata.compact_revision {
        return Ok(None);
    }
    if let Some(previous) = event.previous
        && let Some(linked) = kv::log(view, space, previous.revision, previous.sub)?
    {
        return Ok(Some(linked));
    }
    record_at(view, space, &event.kv.key, event.kv.mod_revision - 1)
}
