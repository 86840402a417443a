//! Groups that elect their own primary, such as those of Sentinel or Redis Cluster. The planner believes the
//! claim with the highest epoch, and requests switchovers through a hook.

use service_machine::group::{RolePhase, Stage};
use service_machine::workload::{Election, PRIMARY, REPLICA, hook};
use service_machine::{Instance, InstanceState};

use super::switchover::{CATCH_UP_TIMEOUT_MS, SWITCHOVER_RETRY_MS};
use super::{RoleEvent, members, probed, set_members, switchover};
use crate::services::decision::{Decision, GroupField};
use crate::services::{Context, Draft};

pub(super) fn observe_election(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let mut decisions = set_members(draft, Vec::new());
    if draft.group.stage() == Stage::Bootstrapping {
        return decisions;
    }
    let replication = &draft.group.replication;
    let has_primary = matches!(replication.phase(), RolePhase::Serving | RolePhase::Demoting);
    let claim = |instance: &Instance| {
        let role = probed(context, draft, instance.id)
            .filter(|role| role.role == PRIMARY && instance.has_completed(hook::MEMBER_JOIN))?;
        let is_incumbent = instance.id == replication.primary;
        let epoch = if is_incumbent {
            role.epoch.max(replication.epoch)
        } else {
            role.epoch
        };
        (epoch >= replication.epoch).then_some((
            epoch,
            is_incumbent,
            std::cmp::Reverse(instance.ordinal),
            instance.id,
        ))
    };
    let event = match draft.instances.values().filter_map(claim).max() {
        Some((epoch, is_incumbent, _, id)) => {
            decisions.push(Decision::Group(GroupField::Epoch(epoch)));
            if is_incumbent {
                (!has_primary).then_some(RoleEvent::Enter(RolePhase::Serving))
            } else {
                Some(RoleEvent::Believe(id))
            }
        }
        None => {
            let is_serving = replication.phase() == RolePhase::Serving;
            (is_serving && has_resigned(context, draft, replication.primary))
                .then_some(RoleEvent::Enter(RolePhase::Vacant))
        }
    };
    decisions.extend(event.map(Decision::Role));
    decisions
}

/// Gives up a switchover that has produced no other claim in time.
pub(super) fn time_switchover(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    if context.election() != Some(Election::Instances) || replication.phase() != RolePhase::Demoting {
        return Vec::new();
    }
    let has_failed = match replication.waiting_since_ms {
        0 => draft.has_elapsed(replication.since_ms, switchover::demotion_timeout_ms(context)),
        since_ms => draft.has_elapsed(since_ms, CATCH_UP_TIMEOUT_MS),
    };
    if !has_failed {
        return Vec::new();
    }
    let retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
    vec![
        Decision::Role(RoleEvent::GiveUpSwitchover),
        Decision::Group(GroupField::RetryAt(retry_ms)),
    ]
}

/// Whether the primary is known to have lost its role. An unreachable one keeps it until another claims it.
fn has_resigned(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    let has_stopped = draft
        .instances
        .get(&id)
        .is_none_or(|instance| instance.is_backing_off() || members::has_stopped(context, instance));
    has_stopped || probed(context, draft, id).is_some_and(|role| role.role != PRIMARY)
}

pub(super) fn observed_role_gate(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Option<&'static str> {
    let replication = &draft.group.replication;
    match probed(context, draft, instance.id) {
        Some(role) if role.role == REPLICA => (!role.linked).then_some("not connected to the primary"),
        Some(role) if role.role == PRIMARY => (replication.primary != instance.id)
            .then_some("claims to be primary, but another instance has a newer claim"),
        None if instance.state() == InstanceState::Ready => None,
        _ => Some("waiting for a role"),
    }
}
