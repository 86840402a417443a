//! Decides whether a running instance may be stopped voluntarily: for an update, a restart, a drain or a smaller
//! count. Every such stop passes this gate, so none of them can take a group's last spare copy or its primary,
//! and none happens without the guard's permit.

use service_machine::group::RolePhase;
use service_machine::workload::{Election, REPLICA, hook};
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, StopReason, instance_name};

use super::place::is_unplaceable;
use super::{Context, Draft, Goal, HOST_LIMIT_RECHECK_MS, Permits, election, lifecycle, permits};
use crate::reason::Reason;

/// An instance that has not been ready for this long is no longer protected, so that an update can repair it.
pub(super) const BROKEN_AFTER_MS: u64 = 30_000;

/// Begins stopping an instance. One that serves requests is drained first.
pub(super) fn stop(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, id: u64, text: &str) {
    use InstanceState::*;
    let Some(instance) = draft.instances.get(&id) else {
        return;
    };
    // It may well be serving, like others whose hosts are not heard from.
    if instance.presumed_ready
        && instance.intent() == InstanceIntent::Same
        && matches!(context.goal, Goal::Run(_))
    {
        return;
    }
    let next = match instance.state() {
        Ready => Draining,
        // Clients may still be connected to it.
        Lost if context.is_reachable(instance.host) => {
            // A drain would renew its lease, while its replacement runs.
            if context.launch_of(instance).on_disconnect.is_some() {
                Terminating
            } else {
                Draining
            }
        }
        Provisioning | Starting | NotReady | Quarantined => Terminating,
        Pending | Draining | Terminating | Offline | Failed | Lost => return,
    };
    let state = instance.state();
    let host = instance.host;
    if !may_disrupt(context, draft, permits, id) || (next == Terminating && !may_stop(context, draft, host)) {
        return;
    }
    if state == Quarantined {
        // It has already been replaced, so it must not start again.
        draft
            .instances
            .entry(id)
            .and_modify(|quarantined| quarantined.set_intent(InstanceIntent::Gone));
    }
    draft.transition(id, next, Cause::Requested, text);
}

/// Like [`stop`], for a reason that other code asks about.
pub(super) fn stop_for(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    id: u64,
    reason: StopReason,
) {
    let had_moved = draft.has_transitioned(id);
    stop(context, draft, permits, id, reason.text());
    if !had_moved && draft.has_transitioned(id) {
        draft.edit(id, |stopped| stopped.set_stop_reason(reason));
    }
}

/// Reports that an instance cannot be stopped until an operator provides another.
pub(super) fn keep_indispensable(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let instance = instance_name(&draft.instances[&id]);
    draft.blocked.get_or_insert(Reason::Indispensable {
        instance,
        needed: context.needed_to_serve(),
    });
}

/// Whether the limits allow another stop on this host. If not, schedules a recheck.
pub(super) fn may_stop(context: &Context<'_>, draft: &Draft<'_>, host: u64) -> bool {
    let all_stop = !matches!(context.goal, Goal::Run(_));
    let allowed = (all_stop || draft.stopping.in_service < context.limits.stopping)
        && draft.stopping.on_host(context.input.hosts, host) < context.limits.stopping_on_host;
    if !allowed {
        draft.wake(context.input.now_ms.saturating_add(HOST_LIMIT_RECHECK_MS));
    }
    allowed
}

/// Restarts the instances whose disruption was admitted. The disruption may be late or may never come, and only
/// a later incarnation shows that it can do no more harm.
pub(super) fn restart_permit_holders(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    let is_admitted = |instance: &Instance| {
        instance.has_permit() && instance.holds_ordinal() && instance.intent() == InstanceIntent::Same
    };
    if matches!(context.goal, Goal::Run(_)) {
        let mut ids = draft.ids(|instance| is_admitted(instance) && instance.state() != InstanceState::Lost);
        // Otherwise the primary would hand over to a replica that is about to be disrupted too.
        ids.sort_by_key(|id| *id == draft.group.replication.primary);
        for id in ids {
            stop(
                context,
                draft,
                permits,
                id,
                "restarting because its disruption was permitted",
            );
        }
    }
}

/// Returns whether the instance may be stopped now. If it is the primary, this starts a switchover instead.
pub(super) fn may_disrupt(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    id: u64,
) -> bool {
    let instance = draft.instances[&id].clone();
    match protection(context, draft, &instance) {
        Some(Protection::Maintenance) => {
            draft
                .blocked
                .get_or_insert(Reason::Maintenance(instance_name(&instance)));
            return false;
        }
        Some(Protection::LastPrimary) => return false,
        None => {}
    }
    // A failover can still choose a member that has been expelled.
    let has_left = instance.has_completed(hook::MEMBER_LEAVE) && draft.group.replication.primary != id;
    let action = permits::stop_action(context, &instance);
    let is_safe = match context.goal {
        Goal::Run(desired) if context.spec.is_replicated() && !has_left => {
            let need = need_for(context, draft, &instance, desired);
            if need == Need::UntilOperatorActs {
                keep_indispensable(context, draft, id);
            }
            need == Need::Dispensable && hand_over_if_permitted(context, draft, permits, &instance, action)
        }
        _ => true,
    };
    // The permit comes before the hooks, because leaving the group is already a disruption.
    let is_safe = is_safe && permits::take_permit(context, draft, permits, id, action);
    if is_safe {
        permits.cleared.insert(id);
    }
    let is_leaving = instance.intent() != InstanceIntent::Same && matches!(context.goal, Goal::Run(_));
    if !is_safe || lifecycle::pending_hook(context, draft, &instance).is_some() {
        return false;
    }
    if !is_leaving {
        return !matches!(context.goal, Goal::Run(_)) || election::fence_for_restart(context, draft, id);
    }
    let may_stop = election::leave_membership(context, draft, id);
    let online = draft
        .holders()
        .filter(|other| other.intent() == InstanceIntent::Same);
    if !may_stop && online.count() < context.needed_to_serve() {
        keep_indispensable(context, draft, id);
    }
    may_stop
}

/// Why an instance must keep running whatever the others do.
enum Protection {
    Maintenance,
    /// It is leaving, and no other member has taken over its role.
    LastPrimary,
}

fn protection(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<Protection> {
    if !matches!(context.goal, Goal::Run(_)) {
        return None;
    }
    let is_primary = draft.group.replication.primary == instance.id;
    if context.is_in_maintenance() && (is_primary || instance.intent() != InstanceIntent::Offline) {
        return Some(Protection::Maintenance);
    }
    let is_last_primary = instance.intent() == InstanceIntent::Gone
        && draft.group.replication.phase() == RolePhase::Fencing
        && election::must_hand_over(draft, instance);
    is_last_primary.then_some(Protection::LastPrimary)
}

/// How long a group needs an instance's copy of the data.
#[derive(PartialEq, Eq)]
enum Need {
    /// It has enough healthy copies without it.
    Dispensable,
    UntilOthersAreHealthy,
    /// Too many of the others have been put offline.
    UntilOperatorActs,
}

fn need_for(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance, desired: usize) -> Need {
    let replication = &draft.group.replication;
    let is_ready = instance.state() == InstanceState::Ready;
    let has_copy = is_ready
        || replication.primary == instance.id
        || replication
            .member(instance.id)
            .is_some_and(|member| member.in_sync);
    if !has_copy || (!is_ready && draft.has_elapsed(instance.since_ms, BROKEN_AFTER_MS)) {
        return Need::Dispensable;
    }
    if instance.intent() != InstanceIntent::Offline && may_have_lost_primary(context, draft, instance) {
        return Need::UntilOthersAreHealthy;
    }
    let others = draft
        .holders()
        .filter(|other| other.id != instance.id && other.intent() == InstanceIntent::Same);
    let healthy = others
        .clone()
        .filter(|other| election::is_healthy(context, draft, other))
        .count();
    let expected = draft.expected_ready(desired);
    let waiting = others.filter(|other| is_unplaceable(other)).count();
    // A group without a spare instance cannot be changed without an outage, which its spec therefore accepts.
    let needed = context.needed_to_serve();
    if context.spec.roles.is_some()
        && instance.intent() != InstanceIntent::Offline
        && healthy < needed
        && desired >= needed + usize::from(instance.holds_ordinal() || waiting > 0)
    {
        return if expected < desired {
            Need::UntilOperatorActs
        } else {
            Need::UntilOthersAreHealthy
        };
    }
    let has_enough = match instance.intent() {
        InstanceIntent::Offline => true,
        InstanceIntent::Same => context.spec.roles.is_none() || healthy + 1 >= expected,
        // A replacement without a host may be waiting for this instance's port or capacity.
        InstanceIntent::Gone => healthy + waiting >= expected && (healthy > 0 || expected == 0),
    };
    if has_enough {
        Need::Dispensable
    } else {
        Need::UntilOthersAreHealthy
    }
}

/// Starts a switchover only if the stop would get a permit. The permit itself is taken with the stop, so that a
/// failed switchover holds no budget.
pub(super) fn hand_over_if_permitted(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    instance: &Instance,
    action: &'static str,
) -> bool {
    let replication = &draft.group.replication;
    let is_primary = replication.primary == instance.id;
    let term = replication.term;
    if is_primary
        && replication.phase() != RolePhase::Demoting
        && !permits::would_permit(context, draft, permits, instance.id, action)
    {
        return false;
    }
    let has_handed_over = hand_over(context, draft, instance);
    if draft.group.replication.term != term {
        permits::reserve(context, permits, instance.id);
    }
    has_handed_over
}

/// Moves the primary's role off a host that is shutting down. No permit could prevent that.
pub(super) fn leave_stopping_host(context: &Context<'_>, draft: &mut Draft<'_>) {
    let primary = draft.group.replication.primary;
    if matches!(context.goal, Goal::Run(_)) && election::is_host_stopping(context, draft, primary) {
        hand_over(context, draft, &draft.instances[&primary].clone());
    }
}

/// Returns true unless the instance is a primary that has to hand over its role first.
pub(super) fn hand_over(context: &Context<'_>, draft: &mut Draft<'_>, instance: &Instance) -> bool {
    let replication = &draft.group.replication;
    let Some(roles) = context
        .spec
        .roles
        .as_ref()
        .filter(|_| replication.primary == instance.id)
    else {
        return true;
    };
    if roles.election() == Election::Instances && !context.spec.hooks.contains_key(hook::SWITCHOVER) {
        return true;
    }
    if context.is_in_maintenance() {
        return false;
    }
    if !matches!(replication.phase(), RolePhase::Serving | RolePhase::Promoting) {
        return replication.phase() != RolePhase::Demoting;
    }
    let Some(candidate) = election::switchover_candidate(context, draft, 0) else {
        // Its stop would be taken for a failure, and an asynchronous replica would succeed it without the last writes.
        if roles.acks == 0
            && instance.state() == InstanceState::Ready
            && election::has_successor(context, draft)
        {
            return false;
        }
        // The replicas need time to follow a primary that has only just been chosen.
        let is_peer = |other: &Instance| other.id != instance.id && other.intent() == InstanceIntent::Same;
        return !draft.holders().any(is_peer) || draft.has_elapsed(replication.since_ms, BROKEN_AFTER_MS);
    };
    if draft.has_elapsed(replication.retry_ms, 0) {
        let reason = match instance.intent() {
            _ if election::is_host_stopping(context, draft, instance.id) => {
                "switchover before the primary's host shuts down"
            }
            InstanceIntent::Same => "switchover before the primary is restarted",
            InstanceIntent::Offline => "switchover before the primary is taken offline",
            InstanceIntent::Gone => "switchover before the primary is removed",
        };
        election::begin_switchover(context, draft, candidate, reason);
    } else if let Some(failed) = draft.group.replication.changes.last() {
        draft.blocked = Some(Reason::SwitchoverFailed(failed.reason.clone()));
    }
    false
}

/// Restarts the instances whose files have changed, one at a time and the primary last.
pub(super) fn restart_for_files(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    let is_outdated = |instance: &&Instance| {
        election::live(context, draft, instance.id).is_some_and(|report| report.needs_restart)
    };
    let is_ready = |instance: &Instance| instance.state() == InstanceState::Ready;
    let outdated = draft.holders().filter(is_outdated);
    let next =
        outdated.min_by_key(|instance| (is_ready(instance), instance.id == draft.group.replication.primary));
    let is_steady = draft
        .holders()
        .all(|other| is_ready(other) || other.intent() == InstanceIntent::Offline);
    let next = next.filter(|instance| is_steady || !is_ready(instance)).cloned();
    if let Some(id) = next
        .filter(|instance| !may_have_lost_primary(context, draft, instance))
        .map(|instance| instance.id)
    {
        stop(
            context,
            draft,
            permits,
            id,
            "restarting because a file has changed",
        );
    }
}

/// Whether a replica has only just lost its link, or its primary's host is silent. The primary may have failed although it
/// and the other replicas still look healthy, and a failover cannot count a restarted member.
fn may_have_lost_primary(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    let replication = &draft.group.replication;
    let role = election::live(context, draft, instance.id).and_then(|report| report.role.as_ref());
    let Some(role) = role.filter(|role| role.role == REPLICA) else {
        return false;
    };
    let primary = draft.instances.get(&replication.primary);
    let host = primary.and_then(|primary| context.input.hosts.get(&primary.host));
    let is_silent = host.is_some_and(|host| host.silent_ms > 0);
    replication
        .member(instance.id)
        .is_some_and(|member| member.in_sync)
        && (is_silent || (!role.linked && !draft.has_elapsed(instance.since_ms, BROKEN_AFTER_MS)))
}
