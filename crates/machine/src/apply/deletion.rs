//! Deletes the key space of a namespace that was removed from the cluster map.
//!
//! A node with a stale map may still forward commands for the namespace. Its id is never reused, so a
//! permanent tombstone closes the key space and late commands are rejected. Compaction steps remove the data,
//! interleaved with other work.
//!
//! ```text
//! any state --NamespaceDelete--> closed --CompactStep...--> only the tombstone remains
//! ```

use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits;

use super::{CommandError, Context, refusal, session};
use crate::command::Body;
use crate::outcome::{CommandResult, Effect, Empty, Refusal, RefusalKind, StepResult};
use crate::record::Space;
use crate::record::key::{self, Kind};
use crate::record::kv::Namespace;
use crate::view::{View, ViewError};

/// The refusal for any request to a deleted namespace.
pub(crate) fn refused() -> Refusal {
    refusal(RefusalKind::NotFound, "this namespace was deleted")
}

/// Rejects every command for a deleted key space, except those that carry out the deletion.
pub(super) fn check(
    context: &mut Context<'_>,
    space: Space,
    body: &Body,
) -> Result<Option<Refusal>, ViewError> {
    let empties = matches!(body, Body::NamespaceDelete(_) | Body::CompactStep(_));
    let closed = !empties && space.is_key_space() && context.metadata(space)?.deleted;
    Ok(closed.then(refused))
}

/// Handles `NamespaceDelete`. Idempotent.
pub(super) fn delete(context: &mut Context<'_>, space: Space) -> Result<CommandResult, CommandError> {
    let old = context.metadata(space)?.clone();
    if !old.deleted {
        context
            .overlay
            .put(key::namespace_tombstone(space), Bytes::new())?;
        let closed = Namespace {
            deleted: true,
            compaction_pending: true,
            revision: old.revision,
            compact_revision: old.revision,
            ..Namespace::default()
        };
        context.set_metadata(space, closed);
        context.push_effect(Effect::Compaction {
            namespace: space.namespace.0,
        });
    }
    Ok(CommandResult::Empty(Empty {}))
}

/// One cleanup step. Removes keys, history and leases first, then entities, then sessions, and finally the metadata record.
pub(super) fn clear(
    context: &mut Context<'_>,
    space: Space,
    limit: usize,
) -> Result<CommandResult, CommandError> {
    let mut removed = remove_records(context, space, Kind::Head, Kind::Samples, limit)?;
    if removed == 0 {
        removed = remove_records(
            context,
            space,
            Kind::EntityApplication,
            Kind::EntityHistory,
            limit,
        )?;
    }
    if removed == 0 {
        removed = session::expire_idle(context, space, u64::MAX)?.removed;
    }
    if removed == 0 {
        context.remove_metadata(space)?;
    }
    Ok(CommandResult::Step(StepResult {
        remaining: removed > 0,
        removed,
    }))
}

/// Removes up to `limit` records of the kinds from `first` to `last`, or fewer if they are large.
pub(super) fn remove_records(
    context: &Context<'_>,
    space: Space,
    first: Kind,
    last: Kind,
    limit: usize,
) -> Result<u64, ViewError> {
    let (from, _) = key::family(space, first);
    let (_, to) = key::family(space, last);
    let overlay = &context.overlay;
    let mut scanned = Vec::new();
    let mut scanned_bytes = 0;
    overlay.scan(&from, &to, false, &mut |key, value| {
        scanned.push((Bytes::copy_from_slice(key), overlay.hash_of(key, value)));
        scanned_bytes += (key.len() + value.len()) as u64;
        if scanned.len() >= limit || scanned_bytes >= limits::COMPACT_STEP_BYTES {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    let removed = scanned.len() as u64;
    for (key, hash) in scanned {
        overlay.remove_hashed(key, hash)?;
    }
    Ok(removed)
}

#[cfg(test)]
mod tests;
