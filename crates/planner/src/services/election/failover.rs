//! Unplanned changes of primary: when the primary has failed, and who succeeds it.

use std::collections::BTreeMap;

use service_machine::group::{Member, RolePhase};
use service_machine::workload::{REPLICA, Roles, hook};
use service_machine::{Cause, InstanceIntent, InstanceState, instance_name};

use super::switchover::SWITCHOVER_RETRY_MS;
use super::{RoleEvent, confirmed, live, members, probed, resumption};
use crate::reason::Reason;
use crate::services::decision::{Decision, Field, GroupField};
use crate::services::{Context, Draft, ProcessStatus, RoleAction};

/// Whether the primary has to be replaced, and the group's fields of the same names that keep watch on it.
pub(super) struct Diagnosis {
    /// Why it has to be replaced.
    pub(super) failure: Option<&'static str>,
    pub(super) checks_primary: bool,
    pub(super) waiting_since_ms: u64,
    pub(super) retry_ms: u64,
}

impl Diagnosis {
    fn failed(self, reason: &'static str) -> Diagnosis {
        Diagnosis {
            failure: Some(reason),
            ..self
        }
    }
}

pub(super) fn diagnose(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles) -> Diagnosis {
    let replication = &draft.group.replication;
    let mut diagnosis = Diagnosis {
        failure: None,
        checks_primary: replication.checks_primary,
        waiting_since_ms: replication.waiting_since_ms,
        retry_ms: replication.retry_ms,
    };
    let instance = draft.instances.get(&replication.primary);
    let Some(instance) = instance.filter(|instance| {
        instance.incarnation == replication.incarnation && !members::has_stopped(context, instance)
    }) else {
        if instance.is_some_and(|instance| instance.cause() == Cause::Requested) {
            return diagnosis.failed("the primary was stopped as planned");
        }
        return diagnosis.failed("the primary's process ended");
    };
    if context.is_in_maintenance() && replication.phase() == RolePhase::Serving {
        diagnosis.checks_primary = false;
        diagnosis.waiting_since_ms = 0;
        return diagnosis;
    }
    let is_available = |member: &&Member| {
        member.trusted != 0 && probed(context, draft, member.instance).is_some_and(|role| !role.stale)
    };
    let available: Vec<Member> = replication.replicas().filter(is_available).copied().collect();
    let is_linked = |member: &Member| {
        probed(context, draft, member.instance).is_some_and(|role| role.role == REPLICA && role.linked)
    };
    let can_replace =
        available.len() >= replication.quorum(roles.acks) && available.iter().any(|member| member.in_sync);
    let is_isolated = !replication.replicas().any(is_linked);
    let host = context.input.hosts.get(&instance.host);
    let role = live(context, draft, instance.id).and_then(|report| report.role.as_ref());
    let is_stale = role.is_some_and(|role| role.stale);
    let is_silent = is_stale || host.is_none_or(|host| host.has_been_silent_for(roles.failover_after_ms));
    let is_overdue = is_silent || host.is_some_and(|host| host.silent_ms > 0);
    // An agent that is being upgraded leaves its instances running, as the replicas can testify.
    let is_agent_restart =
        host.is_some_and(|host| host.agent_exited) && !is_isolated && instance.state() != InstanceState::Lost;
    let is_lost = instance.state() == InstanceState::Lost;
    let can_check = replication.phase() == RolePhase::Serving;
    let mut witnesses = available.iter().filter(|member| can_check && is_linked(member));
    let may_be_serving = witnesses.any(|member| may_reach_primary(context, draft, member.instance));
    let has_witness = replication
        .replicas()
        .any(|member| probed(context, draft, member.instance).is_some());
    let follows = available
        .iter()
        .all(|member| confirmed(context, draft, member.instance, RoleAction::Follow).is_some());
    diagnosis.checks_primary = can_check && is_overdue;
    if can_replace && is_silent && !is_agent_restart && !may_be_serving {
        return diagnosis.failed("the primary's host stopped responding");
    }
    if can_replace && role.is_some_and(|role| role.unresponsive) && replication.phase() != RolePhase::Demoting
    {
        return diagnosis.failed("the primary stopped responding to its role probe");
    }
    // Waiting any longer would keep an operator from forcing a failover.
    if host.is_none() || (is_lost && is_silent && is_isolated && has_witness) {
        return diagnosis.failed("the primary's host is lost");
    }
    match replication.phase() {
        RolePhase::Serving => {}
        RolePhase::Promoting if can_replace && is_promotion_overdue(context, draft, roles) => {
            diagnosis.retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
            return diagnosis.failed("the chosen primary did not confirm its promotion");
        }
        _ => return diagnosis,
    }
    let since_ms = match (
        can_replace && is_isolated && follows,
        replication.waiting_since_ms,
    ) {
        (false, _) => 0,
        (true, 0) => context.input.now_ms.max(1),
        (true, since_ms) => since_ms,
    };
    diagnosis.waiting_since_ms = since_ms;
    let is_overdue = since_ms != 0 && draft.has_elapsed(since_ms, 3 * roles.failover_after_ms);
    diagnosis.failure = is_overdue.then_some("no replica could reach the primary");
    diagnosis
}

/// Whether a replica's agent can connect to the primary, or has yet to try. A link alone is no evidence, because it outlasts
/// a power failure by the database's own timeout.
fn may_reach_primary(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    context.input.hosts.contains_key(&draft.instances[&id].host)
        && probed(context, draft, id).is_some_and(|role| role.reaches_primary != Some(false))
}

/// Gives a chosen primary the time for one attempt of its `promote` hook, and for the probe that confirms it.
fn is_promotion_overdue(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles) -> bool {
    let hook_ms = context
        .spec
        .hooks
        .get(hook::PROMOTE)
        .map_or(0, |hook| hook.timeout_ms);
    let limit_ms = hook_ms.saturating_add(roles.failover_after_ms);
    draft.has_elapsed(draft.group.replication.since_ms, limit_ms)
}

/// The positions of the trusted members that have confirmed their fence.
fn fenced_positions(context: &Context<'_>, draft: &Draft<'_>) -> BTreeMap<u64, u64> {
    let trusted = draft
        .group
        .replication
        .members
        .iter()
        .filter(|member| member.trusted != 0);
    let position = |member: &Member| {
        Some((
            member.instance,
            confirmed(context, draft, member.instance, RoleAction::Fence)?.position,
        ))
    };
    trusted.filter_map(position).collect()
}

/// Promotes the instance that an operator forces, once that has confirmed its fence.
fn force(context: &Context<'_>, draft: &Draft<'_>, to: u64) -> Option<Vec<Decision>> {
    let role = confirmed(context, draft, to, RoleAction::Fence)?;
    let mut positions = fenced_positions(context, draft);
    positions.insert(to, role.position);
    let mut decisions = Vec::new();
    // After an upgrade whose primary is lost, a member with the old data is all that is left.
    if (1..draft.group.data_version).contains(&role.data_version) && to != draft.group.replication.primary {
        decisions.push(Decision::Group(GroupField::DataVersion(role.data_version, 0)));
        decisions.push(Decision::Group(GroupField::Upgrade(None)));
    }
    decisions.push(Decision::Role(RoleEvent::Choose(
        to,
        positions,
        "; forced by an operator",
    )));
    decisions.push(Decision::Set(
        to,
        Field::CompletedHook(hook::MEMBER_JOIN.to_owned()),
    ));
    Some(decisions)
}

pub(super) fn finish_failover(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles) -> Vec<Decision> {
    let request = draft.group.switchover.filter(|request| request.force);
    let forced = request.map(|request| request.to);
    if let Some(decisions) = forced.and_then(|to| force(context, draft, to)) {
        return decisions;
    }
    let positions = fenced_positions(context, draft);
    let replication = &draft.group.replication;
    let choose = |to, positions, remark| vec![Decision::Role(RoleEvent::Choose(to, positions, remark))];
    // The operator's choice gets time to confirm its fence. After that, any other choice cancels the request.
    if forced.is_some_and(|to| live(context, draft, to).is_some())
        && !draft.has_elapsed(replication.since_ms, 3 * roles.failover_after_ms)
    {
        return Vec::new();
    }
    let is_outstanding = |member: &Member| {
        let report = live(context, draft, member.instance);
        member.trusted != 0
            && report.is_some_and(|report| report.role.as_ref().is_none_or(|role| !role.unresponsive))
            && !positions.contains_key(&member.instance)
    };
    let awaits_replica = replication.replicas().any(is_outstanding);
    // Without acknowledgements there is no quorum, so the best that can be done is to hear from everyone.
    let awaits_any = replication.members.iter().any(is_outstanding);
    let is_asynchronous = replication.is_asynchronous(roles.acks);
    if is_asynchronous && awaits_any && !draft.has_elapsed(replication.since_ms, roles.failover_after_ms) {
        return Vec::new();
    }
    let successor = preferred_successor(context, draft, roles, &positions);
    let primary_is_ahead =
        |successor: &u64| is_asynchronous && positions.get(&replication.primary) > positions.get(successor);
    if let Some(successor) = successor.filter(|successor| !primary_is_ahead(successor))
        && !context.is_in_maintenance()
    {
        return choose(successor, positions, "");
    }
    // Even an intact primary gives the replicas time, because whatever deposed it may still apply.
    let may_resume = !awaits_replica
        || (positions.contains_key(&replication.primary)
            && draft.has_elapsed(replication.since_ms, roles.failover_after_ms));
    let vetoed = match resumption::decide(context, draft, roles, &positions) {
        Ok(Some(compared)) if may_resume => {
            return choose(replication.primary, compared, "; the last primary resumed");
        }
        decision => decision.err(),
    };
    // Maintenance waits for the last primary, but this one could never resume.
    if let Some(successor) = successor
        && vetoed.is_some()
        && resumption::has_lost_position(context, draft, roles)
    {
        let remark = "; its restart reset its position, so it could not resume during maintenance";
        return choose(successor, positions, remark);
    }
    let fenced = replication
        .replicas()
        .filter(|member| positions.contains_key(&member.instance));
    let last = draft.instances.get(&replication.primary);
    let offline = last.filter(|last| last.intent() == InstanceIntent::Offline);
    vec![Decision::Wait(if let Some(last) = offline {
        Reason::PrimaryOffline(instance_name(last))
    } else if context.is_in_maintenance() && vetoed.is_none() {
        Reason::FailoverSuspended(replication.reason.clone())
    } else if successor.is_none() && !sound_successors(context, draft, roles, &positions).is_empty() {
        Reason::NoEligiblePrimary
    } else if draft.instances.keys().eq([&replication.primary]) && replication.replicas().next().is_none() {
        Reason::OnlyMemberDown(replication.reason.clone())
    } else {
        vetoed.unwrap_or(Reason::NoPrimary {
            cause: replication.reason.clone(),
            fenced: fenced.count(),
            required: replication.quorum(roles.acks),
            doubts: doubts(context, draft),
        })
    })]
}

/// Says why the replicas that are fenced, and show a position, do not suffice.
fn doubts(context: &Context<'_>, draft: &Draft<'_>) -> String {
    let doubt = |member: &Member| {
        let role = confirmed(context, draft, member.instance, RoleAction::Fence)?;
        let cause = if role.data_version != 0 && role.data_version < draft.group.data_version {
            "has the data from before the upgrade"
        } else if role.broken {
            "has not applied what it has received"
        } else if member.trusted == 0 {
            "has not caught up since it started, so it may have lost writes that it had acknowledged"
        } else if !member.in_sync {
            "has not finished copying the data"
        } else {
            return None;
        };
        Some(format!(
            "; {} {cause}",
            instance_name(&draft.instances[&member.instance])
        ))
    };
    draft.group.replication.replicas().filter_map(doubt).collect()
}

/// The replicas that may be promoted, without those that have yet to apply what they have received.
fn sound_successors(
    context: &Context<'_>,
    draft: &Draft<'_>,
    roles: &Roles,
    positions: &BTreeMap<u64, u64>,
) -> Vec<u64> {
    let mut successors = draft.group.replication.successors(roles.acks, positions);
    successors
        .retain(|id| confirmed(context, draft, *id, RoleAction::Fence).is_some_and(|role| !role.broken));
    successors
}

/// The most advanced replica with the highest priority. One with priority 0 is chosen only if it can then hand over.
fn preferred_successor(
    context: &Context<'_>,
    draft: &Draft<'_>,
    roles: &Roles,
    positions: &BTreeMap<u64, u64>,
) -> Option<u64> {
    let priority = |id: &u64| {
        draft
            .instances
            .get(id)
            .map_or(0, |instance| context.priority(instance))
    };
    let successors = sound_successors(context, draft, roles, positions);
    // One that fails its readiness probe, as with a bad version, may be restarted for that.
    let is_ready = |id: u64| {
        live(context, draft, id)
            .is_some_and(|report| report.process == ProcessStatus::Running { ready: true })
    };
    let best = successors
        .into_iter()
        .max_by_key(|id| (priority(id), is_ready(*id)))?;
    let has_eligible = positions.keys().any(|id| priority(id) > 0);
    has_eligible.then_some(best)
}
