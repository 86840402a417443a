//! Keeps a replica in the quorum of a failover across a restart that the planner makes.
//!
//! A restart ends the trust in a member, because it may have cost it writes that it had acknowledged, and only the primary can
//! show that it has them again. Losing the primary during a rolling restart would then block the failover. So the replica is
//! fenced first, which fixes what it has acknowledged. If its next incarnation reports that position, it has lost none of it,
//! and whatever that incarnation acknowledges is in its own log.

use service_machine::group::{Member, MemberEvent, MemberState, RolePhase};
use service_machine::{Instance, InstanceState};

use super::{Fence, confirmed, live, members_after, probed, set_members};
use crate::services::decision::Decision;
use crate::services::{Context, Draft, RoleAction};

/// Whether an instance has to be fenced before it is stopped for a restart.
pub(in crate::services) fn fence_for_restart(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Fence {
    let id = instance.id;
    let replication = &draft.group.replication;
    let roles = context.spec.roles.as_ref();
    let is_possible = roles.is_some_and(|roles| roles.position_survives_restart)
        && replication.phase() == RolePhase::Serving
        && instance.state() == InstanceState::Ready
        && live(context, draft, id).is_some_and(|report| report.hook_error.is_empty());
    let mut replicas = replication.replicas();
    let Some(member) = replicas.find(|member| is_possible && member.instance == id && member.in_sync) else {
        return Fence::Done;
    };
    if member.restart.is_some_and(|restart| restart.position.is_some()) {
        return Fence::Done;
    }
    // An earlier fence in this term must not pass for the one that is requested here.
    let follows = confirmed(context, draft, id, RoleAction::Follow).is_some();
    let begins = member.state() == MemberState::InSync && follows;
    Fence::Awaited(
        begins.then(|| members_after(draft, id, MemberEvent::FenceForRestart(instance.incarnation))),
    )
}

/// Records the position of a member that is fenced for its restart, and returns whether it stays fenced. It does not if the pass
/// that recorded the position has not stopped it.
pub(super) fn follow_restart(context: &Context<'_>, draft: &Draft<'_>, member: Member) -> (Member, bool) {
    let (Some(restart), Some(instance)) = (member.restart, draft.instances.get(&member.instance)) else {
        return (member, false);
    };
    let is_running = matches!(instance.state(), InstanceState::Ready | InstanceState::NotReady);
    let fenced = confirmed(context, draft, instance.id, RoleAction::Fence);
    match (restart.position, fenced) {
        _ if instance.incarnation != restart.incarnation => (member, false),
        // A part of a record does not survive the restart, and was not acknowledged.
        (None, Some(role)) => (member.after(MemberEvent::ConfirmRestart(role.applied())), true),
        (Some(_), _) if is_running => (member.after(MemberEvent::EndRestart), false),
        _ => (member, true),
    }
}

/// Trusts the members that are back with their position. `apply` checks a promotion against the stored record, so the election
/// goes on only once that is committed.
pub(super) fn restore_trust(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let is_serving = draft.group.replication.phase() == RolePhase::Serving;
    let mut members = draft.group.replication.members.clone();
    let mut has_returned = false;
    for member in &mut members {
        let instance = draft.instances.get(&member.instance);
        let incarnation = instance.map_or(0, |instance| instance.incarnation);
        let Some(restart) = member
            .restart
            .filter(|restart| restart.incarnation != incarnation)
        else {
            continue;
        };
        let is_due = incarnation == restart.incarnation + 1 && !member.in_sync;
        let (Some(required), true) = (restart.position, is_due) else {
            *member = member.after(MemberEvent::EndRestart);
            continue;
        };
        if probed(context, draft, member.instance)
            .is_some_and(|role| role.position >= required && !role.broken)
        {
            // While there is a primary, it is ready only once it has caught up.
            let in_sync_at = (!is_serving).then_some(required);
            let next = member.after(MemberEvent::Return {
                incarnation,
                in_sync_at,
            });
            has_returned |= next != *member;
            *member = next;
        }
    }
    let mut decisions = set_members(draft, members);
    decisions.extend(has_returned.then_some(Decision::EndSection));
    decisions
}
