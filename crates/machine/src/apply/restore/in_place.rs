//! Empties a key space that is in use, so that a restore can fill it again under the same id.
//!
//! ```text
//! any state --Erase--> closed, erasing --Erase...--> closed, empty --Begin, Fill..., Publish--> open
//! ```
//!
//! Invariants:
//!
//! - Only `Publish` opens the key space again. Clients would take an empty one for the deletion of all their objects, so an
//!   interrupted restore leaves it closed until another supersedes it.
//! - The revision never decreases.
//! - A delayed `Erase` removes nothing that a restore has written: it must name the restore that it follows.

use types::limits;

use super::super::{CommandError, Context, check_not_service, deletion, refusal, refusal_with_detail};
use crate::command::RestoreErase;
use crate::outcome::{CommandResult, Refusal, RefusalKind, StepResult};
use crate::record::Space;
use crate::record::key::Kind;
use crate::record::kv::{Namespace, RestoreProgress};

/// The refusal for a client's request.
pub(super) fn refused(restore: &RestoreProgress) -> Refusal {
    refusal_with_detail(
        RefusalKind::Restoring,
        "namespace is being restored in place; if that was interrupted, run `holdfast restore --in-place` again",
        restore.token as i64,
    )
}

/// Handles `Erase`.
pub(super) fn erase(
    context: &mut Context<'_>,
    space: Space,
    old: Namespace,
    token: u64,
    request: &RestoreErase,
) -> Result<CommandResult, CommandError> {
    check_not_service(&old)?;
    let last = old.restore.unwrap_or_default();
    if token == 0 {
        return Err(refusal(RefusalKind::Invalid, "a restore needs a token").into());
    }
    if token == last.token && !last.erasing {
        return Ok(CommandResult::Step(StepResult::default()));
    }
    if token != last.token && request.previous_token != last.token {
        let text = "restore was superseded by another restore";
        return Err(refusal_with_detail(RefusalKind::Stale, text, last.token as i64).into());
    }
    let removed = deletion::remove_records(
        context,
        space,
        Kind::Head,
        Kind::Samples,
        limits::COMPACT_STEP_RECORDS,
    )?;
    let progress = RestoreProgress {
        token,
        used_ms: context.clock_ms(),
        in_place: true,
        erasing: removed > 0,
        ..RestoreProgress::default()
    };
    let closed = Namespace {
        revision: old.revision,
        compact_revision: old.revision,
        cursor_revision: old.revision,
        lease_id_counter: old.lease_id_counter,
        settings: old.settings,
        restore: Some(progress),
        ..Namespace::default()
    };
    context.set_metadata(space, closed);
    Ok(CommandResult::Step(StepResult {
        remaining: removed > 0,
        removed,
    }))
}
