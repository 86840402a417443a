//! Compaction of MVCC history.
//!
//! Removing history takes work proportional to its size, which is too much for one log entry. Compaction
//! therefore has two phases. `Compact` only raises the compact revision, and reads below it fail immediately.
//! The leader then proposes bounded `CompactStep` commands that remove the records. Removal goes through the
//! log because the state hash covers every record.
//!
//! A step scans the revision log from a persistent cursor towards the compact revision. Each event makes the
//! preceding version of its key obsolete. A tombstone is itself obsolete, unless it is exactly at the compact
//! revision, where a watch may still start. The total work is thus proportional to the number of writes, not
//! the number of keys.
//!
//! Invariants:
//!
//! - A step never changes the result of a read, a watch or `HashKV` at or above the compact revision.
//! - When compaction is finished, each key has at most one version at or below the compact revision.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::injected_bug::{self, InjectedBug};
use types::limits;

use super::{CommandError, Context, deletion, range, restore};
use crate::command::Compact;
use crate::outcome::{CommandResult, Effect, Empty, StepResult};
use crate::record::key;
use crate::record::kv::{EventPosition, KvRecord, Namespace};
use crate::record::{Space, decode, encode, versions};
use crate::view::{View, ViewError};

/// Handles `Compact`.
pub(super) fn compact(
    context: &mut Context<'_>,
    space: Space,
    request: &Compact,
) -> Result<CommandResult, CommandError> {
    let mut metadata = context.metadata(space)?.clone();
    if request.revision <= metadata.compact_revision {
        return Err(range::compacted(&metadata).into());
    }
    if request.revision > metadata.revision {
        return Err(range::future(metadata.revision).into());
    }
    metadata.compact(request.revision);
    context.set_metadata(space, metadata);
    context.push_effect(Effect::Compaction {
        namespace: space.namespace.0,
    });
    Ok(CommandResult::Empty(Empty {}))
}

/// Handles `CompactStep`: examines at most `records` events, or fewer if it reaches the byte limit first.
///
/// The same command clears the data of a deleted namespace or an aborted restore.
pub(super) fn step(
    context: &mut Context<'_>,
    space: Space,
    records: usize,
) -> Result<CommandResult, CommandError> {
    let mut metadata = context.metadata(space)?.clone();
    if !metadata.compaction_pending {
        return Ok(CommandResult::Step(StepResult {
            remaining: false,
            removed: 0,
        }));
    }
    if metadata.deleted {
        return deletion::clear(context, space, records);
    }
    if metadata.restoring().is_some_and(|restored| restored.token == 0) {
        return restore::clear(context, space, metadata, records);
    }
    let (batch, mut next) = events(context, space, &metadata, records)?;
    let before_bytes = metadata.total_bytes;
    let mut removed = 0;
    for event in batch {
        // The version that an event makes obsolete may be much larger than the event itself.
        if before_bytes - metadata.total_bytes >= limits::COMPACT_STEP_BYTES {
            next = Some((event.kv.mod_revision, event.sub));
            break;
        }
        if let Some(older) = predecessor(context, space, &event, metadata.cursor_revision)? {
            remove_version(context, space, &mut metadata, &older)?;
            removed += 1;
        }
        let mut is_tombstone = event.delete;
        if injected_bug::is_enabled(InjectedBug::CompactedAlive) && event.kv.version % 4 == 3 {
            is_tombstone = true;
        }
        if is_tombstone && event.kv.mod_revision < metadata.compact_revision {
            remove_version(
                context,
                space,
                &mut metadata,
                &require_log(context, space, event.position())?,
            )?;
            removed += 1;
        }
    }
    metadata.compaction_pending = next.is_some();
    (metadata.cursor_revision, metadata.cursor_sub) = next.unwrap_or((metadata.compact_revision, 0));
    let remaining = metadata.compaction_pending;
    context.set_metadata(space, metadata);
    Ok(CommandResult::Step(StepResult { remaining, removed }))
}

/// The position at which the next step starts; `None` if this step is the last.
type Cursor = Option<(i64, u32)>;

/// Returns the next events at or below the compact revision, with their values stripped.
fn events(
    context: &Context<'_>,
    space: Space,
    metadata: &Namespace,
    limit: usize,
) -> Result<(Vec<KvRecord>, Cursor), ViewError> {
    let from = key::log(space, metadata.cursor_revision, metadata.cursor_sub);
    let to = key::log(space, metadata.compact_revision + 1, 0);
    let mut batch = Vec::new();
    let mut scanned_bytes = 0;
    let mut next = None;
    context.overlay.scan(&from, &to, false, &mut |key, value| {
        if batch.len() == limit || scanned_bytes >= limits::COMPACT_STEP_BYTES {
            next = Some(key::split_log(&key[key::PREFIX_BYTES..]));
            return ControlFlow::Break(());
        }
        let event = decode("a log record", Bytes::copy_from_slice(value)).map(|mut event: KvRecord| {
            scanned_bytes += event.size_bytes();
            event.kv.value = Bytes::new();
            // Copy the key, because the decoded slice would keep the whole record alive.
            event.kv.key = Bytes::copy_from_slice(&event.kv.key);
            event
        });
        batch.push(event);
        ControlFlow::Continue(())
    })?;
    Ok((batch.into_iter().collect::<Result<_, _>>()?, next.transpose()?))
}

/// Returns the version of the event's key that precedes the event, if it still exists. There is at most one,
/// because each earlier event has already removed its own predecessor.
///
/// Only the events at `first_revision`, where the step begins, can have been visited before.
fn predecessor(
    context: &Context<'_>,
    space: Space,
    event: &KvRecord,
    first_revision: i64,
) -> Result<Option<KvRecord>, ViewError> {
    if !event.delete && event.kv.version == 1 {
        // A create is preceded by nothing, or by a tombstone that was already scanned and removed.
        return Ok(None);
    }
    if let Some(position) = event.previous
        && let Some(linked) = read(context, space, position)?.filter(|linked| linked.kv.key == event.kv.key)
    {
        return Ok(Some(linked));
    }
    if let Some(position) = event.previous
        && (event.unindexed || event.gap_created.is_some())
        && event.kv.mod_revision != first_revision
    {
        // The index would not reveal that the record is lost.
        return require_log(context, space, position).map(Some);
    }
    // The event has no back pointer, and thus follows an indexed one, or it is being revisited. Fall back to a reverse
    // scan from the event, which is expensive because it seeks in every SST.
    let found = versions::entry_at(&context.overlay, space, &event.kv.key, event.kv.mod_revision - 1)?;
    found
        .map(|entry| require_log(context, space, entry.position))
        .transpose()
}

/// Reads a log record through the overlay's cache, so that removing it needs no second read.
fn read(context: &Context<'_>, space: Space, position: EventPosition) -> Result<Option<KvRecord>, ViewError> {
    let bytes = context
        .overlay
        .read(&key::log(space, position.revision, position.sub))?;
    bytes.map(|bytes| decode("a log record", bytes)).transpose()
}

/// Reads a log record that must exist.
fn require_log(context: &Context<'_>, space: Space, position: EventPosition) -> Result<KvRecord, ViewError> {
    let missing = || {
        ViewError::new(format!(
            "log record {}/{} of {space:?} is missing",
            position.revision, position.sub
        ))
    };
    read(context, space, position)?.ok_or_else(missing)
}

/// Removes an event's log record, and its version record if it has one.
fn remove_version(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    event: &KvRecord,
) -> Result<(), ViewError> {
    let EventPosition { revision, sub } = event.position();
    if !event.unindexed {
        let version = key::version(space, &event.kv.key, revision);
        context.overlay.remove_known(version, encode(&event.version()))?;
    }
    context.overlay.remove(key::log(space, revision, sub))?;
    let left = metadata.total_bytes.checked_sub(event.size_bytes());
    metadata.total_bytes =
        left.ok_or_else(|| ViewError::new(format!("byte count of {space:?} would underflow")))?;
    Ok(())
}
