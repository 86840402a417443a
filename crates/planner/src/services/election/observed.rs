//! Groups that elect their own primary, such as those of Sentinel or Redis Cluster. The planner believes the
//! claim with the highest epoch, and requests switchovers through a hook.

use std::collections::BTreeMap;

use service_machine::group::{RolePhase, Stage};
use service_machine::workload::{PRIMARY, REPLICA, hook};
use service_machine::{Instance, InstanceState};

use super::switchover::{CATCH_UP_TIMEOUT_MS, SWITCHOVER_RETRY_MS};
use super::{begin_term, enter, members, probed, record_change, switchover};
use crate::services::{Context, Draft};

pub(super) fn observe_election(context: &Context<'_>, draft: &mut Draft<'_>) {
    draft.group.replication.members.clear();
    if draft.group.stage() == Stage::Bootstrapping {
        return;
    }
    let replication = draft.group.replication.clone();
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
    match draft.instances.values().filter_map(claim).max() {
        Some((epoch, is_incumbent, _, id)) => {
            draft.group.replication.epoch = epoch;
            if !is_incumbent {
                believe(context, draft, id);
            } else if !has_primary {
                enter(context, draft, RolePhase::Serving);
            }
        }
        None if replication.phase() == RolePhase::Serving
            && has_resigned(context, draft, replication.primary) =>
        {
            enter(context, draft, RolePhase::Vacant)
        }
        None => {}
    }
    let replication = draft.group.replication.clone();
    if replication.phase() == RolePhase::Demoting {
        let has_failed = match replication.waiting_since_ms {
            0 => draft.has_elapsed(replication.since_ms, switchover::demotion_timeout_ms(context)),
            since_ms => draft.has_elapsed(since_ms, CATCH_UP_TIMEOUT_MS),
        };
        if has_failed {
            record_change(
                context,
                draft,
                replication.primary,
                BTreeMap::new(),
                "switchover failed: no other instance became primary",
            );
            draft.group.replication.retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
            enter(context, draft, RolePhase::Serving);
        }
    }
}

/// Whether the primary is known to have lost its role. An unreachable one keeps it until another claims it.
fn has_resigned(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    let has_stopped = draft
        .instances
        .get(&id)
        .is_none_or(|instance| instance.is_backing_off() || members::has_stopped(context, instance));
    has_stopped || probed(context, draft, id).is_some_and(|role| role.role != PRIMARY)
}

fn believe(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    if draft.group.replication.phase() != RolePhase::Demoting {
        begin_term(context, draft, RolePhase::Serving, "elected by the instances");
    }
    let position = |instance: &Instance| Some((instance.id, probed(context, draft, instance.id)?.position));
    let positions = draft.instances.values().filter_map(position).collect();
    record_change(
        context,
        draft,
        id,
        positions,
        &draft.group.replication.reason.clone(),
    );
    draft.group.replication.primary = id;
    enter(context, draft, RolePhase::Serving);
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
