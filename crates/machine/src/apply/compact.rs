//! Compaction: at once for readers, in bounded steps for the records.
//!
//! A step walks the log from the last compaction's revision towards the new one. Each event it meets makes the
//! older versions of its key superfluous; a deletion also itself, unless it is at the compact revision, where a
//! watcher may still begin. So the work depends on what was written, not on how many keys there are.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits;
use types::planted::{self, Planted};

use super::{Context, Stop, deletion, range, restore};
use crate::command::Compact;
use crate::outcome::{Done, Effect, Empty, StepDone};
use crate::record::key;
use crate::record::kv::{self, Namespace, Pair, Place, Version};
use crate::record::{Space, decode, encode};
use crate::view::{View, ViewError};

/// The command.
pub(super) fn compact(context: &mut Context<'_>, space: Space, request: &Compact) -> Result<Done, Stop> {
    let mut numbers = context.numbers(space)?.clone();
    if request.revision <= numbers.compact_revision {
        return Err(range::compacted(&numbers).into());
    }
    if request.revision > numbers.revision {
        return Err(range::future(numbers.revision).into());
    }
    numbers.compact(request.revision);
    context.set_numbers(space, numbers);
    context.push_effect(Effect::Compaction {
        namespace: space.namespace.0,
    });
    Ok(Done::Empty(Empty {}))
}

/// The command: looks at no more than `records` events, and stops earlier once it has read many bytes.
pub(super) fn step(context: &mut Context<'_>, space: Space, records: usize) -> Result<Done, Stop> {
    let mut numbers = context.numbers(space)?.clone();
    if !numbers.compaction_pending {
        return Ok(Done::Step(StepDone {
            remaining: false,
            removed: 0,
        }));
    }
    if numbers.deleted {
        return deletion::clear(context, space, records);
    }
    if numbers.restoring().is_some_and(|restored| restored.token == 0) {
        return restore::clear(context, space, numbers, records);
    }
    let (met, mut next) = events(context, space, &numbers, records)?;
    let before_bytes = numbers.total_bytes;
    let mut removed = 0;
    for event in met {
        // What an event makes superfluous may be much larger than the event.
        if before_bytes - numbers.total_bytes >= limits::COMPACT_STEP_BYTES {
            next = Some((event.kv.mod_revision, event.sub));
            break;
        }
        if let Some(older) = predecessor(context, space, &event)? {
            forget(context, space, &mut numbers, &older)?;
            removed += 1;
        }
        let taken = planted::is(Planted::CompactedAlive) && event.kv.version % 4 == 3;
        if (event.delete || taken) && event.kv.mod_revision < numbers.compact_revision {
            forget(
                context,
                space,
                &mut numbers,
                &logged(context, space, event.place())?,
            )?;
            removed += 1;
        }
    }
    numbers.compaction_pending = next.is_some();
    (numbers.cursor_revision, numbers.cursor_sub) = next.unwrap_or((numbers.compact_revision, 0));
    let remaining = numbers.compaction_pending;
    context.set_numbers(space, numbers);
    Ok(Done::Step(StepDone { remaining, removed }))
}

/// Where the next step begins; `None` if this one was the last.
type Cursor = Option<(i64, u32)>;

/// The next events at or below the compact revision, without their values.
fn events(
    context: &Context<'_>,
    space: Space,
    numbers: &Namespace,
    limit: usize,
) -> Result<(Vec<Pair>, Cursor), ViewError> {
    let from = key::log(space, numbers.cursor_revision, numbers.cursor_sub);
    let to = key::log(space, numbers.compact_revision + 1, 0);
    let mut met = Vec::new();
    let mut met_bytes = 0;
    let mut next = None;
    context.overlay.scan(&from, &to, false, &mut |key, value| {
        if met.len() == limit || met_bytes >= limits::COMPACT_STEP_BYTES {
            next = Some(key::split_log(&key[key::PREFIX_BYTES..]));
            return ControlFlow::Break(());
        }
        let event = decode("a log record", Bytes::copy_from_slice(value)).map(|mut event: Pair| {
            met_bytes += event.size_bytes();
            event.kv.value = Bytes::new();
            // A copy: the key as decoded would keep the whole record.
            event.kv.key = Bytes::copy_from_slice(&event.kv.key);
            event
        });
        met.push(event);
        ControlFlow::Continue(())
    })?;
    Ok((met.into_iter().collect::<Result<_, _>>()?, next.transpose()?))
}

/// The change of the event's key before the event, if that is still there. There is at most one: each event met earlier removed
/// its own predecessor.
fn predecessor(context: &Context<'_>, space: Space, event: &Pair) -> Result<Option<Pair>, ViewError> {
    if !event.delete && event.kv.version == 1 {
        // A creation follows nothing, or a deletion that was met before it and, being below it, removed.
        return Ok(None);
    }
    if let Some(place) = event.previous
        && let Some(named) = read(context, space, place)?.filter(|named| named.kv.key == event.kv.key)
    {
        return Ok(Some(named));
    }
    // It names none, or is met again. From the event downwards, past which lie only records already removed: a seek in every table.
    let found = kv::version_at(&context.overlay, space, &event.kv.key, event.kv.mod_revision - 1)?;
    let logged = |(revision, Version { sub, .. })| logged(context, space, Place { revision, sub });
    found.map(logged).transpose()
}

/// A record of the log, which the overlay keeps: removing it takes no second read.
fn read(context: &Context<'_>, space: Space, place: Place) -> Result<Option<Pair>, ViewError> {
    let bytes = context
        .overlay
        .read(&key::log(space, place.revision, place.sub))?;
    bytes.map(|bytes| decode("a log record", bytes)).transpose()
}

/// The same of one that must be there.
fn logged(context: &Context<'_>, space: Space, place: Place) -> Result<Pair, ViewError> {
    let missing = || {
        ViewError::new(format!(
            "log record {}/{} of {space:?} is missing",
            place.revision, place.sub
        ))
    };
    read(context, space, place)?.ok_or_else(missing)
}

/// Removes a change: its version, and its record in the log.
fn forget(
    context: &Context<'_>,
    space: Space,
    numbers: &mut Namespace,
    pair: &Pair,
) -> Result<(), ViewError> {
    let Place { revision, sub } = pair.place();
    let version = key::version(space, &pair.kv.key, revision);
    context.overlay.remove_known(version, encode(&pair.version()))?;
    context.overlay.remove(key::log(space, revision, sub))?;
    let left = numbers.total_bytes.checked_sub(pair.size_bytes());
    numbers.total_bytes =
        left.ok_or_else(|| ViewError::new(format!("bytes of {space:?} were miscounted")))?;
    Ok(())
}
