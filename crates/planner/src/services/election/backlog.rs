//! The writes that a primary had acknowledged alone when `acks` was raised from 0.
//!
//! A replica that is in sync can still lack them, so the new `acks` proves nothing about them. Until enough replicas have
//! passed a barrier that lies behind all of them, the group is treated as asynchronous:
//!
//! ```text
//! acks rises --> backlog --the primary has applied the version--> barrier --`acks` replicas reach it--> no backlog
//! ```
//!
//! The barrier is kept in the primary's own member record. It starts again after a restart or a change of the primary.
//! Before `acks` falls to 0, the same barrier shows that the primary is still alive.

use service_machine::group::{Member, MemberEvent};
use service_machine::workload::{Election, Roles};
use service_machine::{Instance, Spec};
use types::injected_bug::{self, InjectedBug};

use super::{members_after, set_members};
use crate::services::decision::Decision;
use crate::services::{Context, Draft};

fn is_asynchronous(part: &Spec) -> bool {
    part.roles.as_ref().is_some_and(|roles| roles.acks == 0)
}

/// Records a backlog in the step that gives an asynchronous group a version with `acks`.
pub(super) fn note_raised_acks(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if injected_bug::is_enabled(InjectedBug::BacklogForgotten) {
        return Vec::new();
    }
    let is_raised = context.election() == Some(Election::Holdfast)
        && !is_asynchronous(context.spec)
        && context.part(draft.group.version).is_some_and(is_asynchronous);
    if !is_raised {
        return Vec::new();
    }
    let primary = draft.group.replication.primary;
    set_members(draft, members_after(draft, primary, MemberEvent::BeginBacklog))
}

/// Asks for the backlog's barrier once the primary waits for acknowledgements, and ends the backlog when `is_copied` accepts
/// that position.
pub(super) fn advance(
    context: &Context<'_>,
    draft: &Draft<'_>,
    roles: &Roles,
    primary: Member,
    is_copied: impl Fn(u64) -> bool,
) -> Member {
    let waits_for_replicas = |instance: &Instance| {
        !instance.is_reloading() && !context.part(instance.version).is_none_or(is_asynchronous)
    };
    let is_due = if context.directive.needs_sign_of_life {
        primary.round == 0
    } else {
        primary.has_open_backlog()
            && draft
                .instances
                .get(&primary.instance)
                .is_some_and(waits_for_replicas)
    };
    let has_ended = roles.acks == 0 || primary.target.is_some_and(is_copied);
    if has_ended && !context.directive.needs_sign_of_life {
        primary.after(MemberEvent::EndBacklog)
    } else if is_due {
        primary.after(MemberEvent::AwaitBarrier(draft.group.replication.round + 1))
    } else {
        primary
    }
}
