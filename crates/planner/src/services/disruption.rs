//! Decides whether a running instance may be stopped voluntarily: for an update, a restart, a drain or a smaller
//! count. Every such stop passes this gate, so none of them can take a group's last spare copy or its primary,
//! and none happens without the guard's permit.
//!
//! ```text
//! others healthy --> primary hands over --> permit --> hooks --> leaves, or is fenced --> drains --> stops
//! ```
//!
//! [`next_step_to_stop`] says where on that path an instance is. It is asked again in every pass, so a failover or another
//! edit can change the answer at any point.

use service_machine::group::{Member, RolePhase};
use service_machine::safety::has_asynchronous_successor;
use service_machine::workload::{Election, REPLICA, hook};
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, instance_name};

use super::decision::{Decision, Field, GroupField, StopCause};
use super::election::RoleEvent;
use super::permits::Permission;
use super::place::is_unplaceable;
use super::{Context, Draft, Goal, HOST_LIMIT_RECHECK_MS, election, lifecycle, permits, turn};
use crate::operation::Operation;
use crate::reason::Reason;

/// An instance that has not been ready for this long is no longer protected, so that an update can repair it.
pub(super) const BROKEN_AFTER_MS: u64 = 30_000;

/// What has to happen next before an instance can stop.
pub(super) enum StopStep {
    /// Nothing can be done now. With what the operator should know about that.
    Wait(Option<Reason>),
    /// The guard has no permit for it.
    Refused(Permission),
    /// It is the primary, and a switchover begins.
    HandOver(RoleEvent),
    /// It takes its permit, and then waits for its hooks or its fence.
    Prepare {
        permission: Permission,
        /// The members, if it has to be fenced first.
        members: Option<Vec<Member>>,
        obstacle: Option<Reason>,
    },
    Stop(Permission),
}

impl StopStep {
    /// The decisions that take this step for an instance, without the stop itself.
    pub(super) fn decisions(self, id: u64) -> Vec<Decision> {
        match self {
            StopStep::Wait(reason) => Vec::from_iter(reason.map(Decision::Wait)),
            StopStep::Refused(permission) => Vec::from_iter(permission.decision()),
            StopStep::HandOver(event) => vec![Decision::Role(event), Decision::Reserve(id)],
            StopStep::Prepare {
                permission,
                members,
                obstacle,
            } => {
                let mut decisions = StopStep::Stop(permission).decisions(id);
                decisions.extend(members.map(|members| Decision::Group(GroupField::Members(members))));
                decisions.extend(obstacle.map(Decision::Wait));
                decisions
            }
            StopStep::Stop(permission) => permission
                .decision()
                .into_iter()
                .chain([Decision::Clear(id)])
                .collect(),
        }
    }
}

/// Takes the next step towards an instance's stop. One that serves requests is drained first.
pub(super) fn stop(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    cause: StopCause,
) -> Vec<Decision> {
    let Some(next) = state_after_stop(context, instance) else {
        return Vec::new();
    };
    let id = instance.id;
    let step = next_step_to_stop(context, draft, instance);
    let stops = matches!(step, StopStep::Stop(_))
        && !draft.has_transitioned(id)
        && (next != InstanceState::Terminating || may_stop(context, draft, instance.host));
    let mut decisions = step.decisions(id);
    if !stops {
        return decisions;
    }
    if instance.state() == InstanceState::Quarantined {
        // It has already been replaced, so it must not start again.
        decisions.push(Decision::Set(id, Field::Intent(InstanceIntent::Gone)));
    }
    decisions.extend(requested(id, next, cause));
    decisions
}

/// Changes an instance's state on request.
pub(super) fn requested(id: u64, state: InstanceState, cause: StopCause) -> Vec<Decision> {
    match cause {
        StopCause::Known(reason) => vec![
            Decision::transition(id, state, Cause::Requested, reason.text()),
            Decision::Set(id, Field::StopReason(reason)),
        ],
        StopCause::Other(text) => vec![Decision::transition(id, state, Cause::Requested, text)],
    }
}

/// `None` if there is nothing to stop in this pass.
fn state_after_stop(context: &Context<'_>, instance: &Instance) -> Option<InstanceState> {
    use InstanceState::*;
    // It may well be serving, like others whose hosts are not heard from.
    let may_serve =
        instance.presumed_ready && instance.intent() == InstanceIntent::Same && context.is_running();
    match instance.state() {
        _ if may_serve => None,
        Ready => Some(Draining),
        Lost if !context.is_reachable(instance.host) => None,
        // A drain would renew its lease, while its replacement runs.
        Lost if context.launch_of(instance).on_disconnect.is_some() => Some(Terminating),
        // Clients may still be connected to it.
        Lost => Some(Draining),
        Provisioning | Starting | NotReady | Quarantined => Some(Terminating),
        Pending | Draining | Terminating | Offline | Failed => None,
    }
}

/// Says that an instance cannot be stopped until an operator provides another.
pub(super) fn indispensable(context: &Context<'_>, instance: &Instance) -> Reason {
    Reason::Indispensable {
        instance: instance_name(instance),
        needed: context.needed_to_serve(),
    }
}

/// Whether the limits allow another stop on this host. If not, schedules a recheck.
pub(super) fn may_stop(context: &Context<'_>, draft: &Draft<'_>, host: u64) -> bool {
    let allowed = (!context.is_running() || draft.stopping.in_service < context.limits.stopping)
        && draft.stopping.on_host(context.input.hosts, host) < context.limits.stopping_on_host;
    if !allowed {
        draft.wake(context.input.now_ms.saturating_add(HOST_LIMIT_RECHECK_MS));
    }
    allowed
}

/// The instances whose disruption was admitted. The primary is last, or it would hand over to one that is about to be
/// disrupted too.
pub(super) fn permit_holders(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let mut ids = draft.ids(|instance| {
        context.is_running()
            && instance.has_permit()
            && instance.holds_ordinal()
            && instance.intent() == InstanceIntent::Same
            && instance.state() != InstanceState::Lost
    });
    ids.sort_by_key(|id| *id == draft.group.replication.primary);
    ids
}

/// The disruption may be late or may never come, and only a later incarnation shows that it can do no more harm.
pub(super) fn restart_permit_holder(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Vec<Decision> {
    let cause = StopCause::Other("restarting because its disruption was permitted");
    let mut decisions = stop(context, draft, instance, cause);
    if draft.has_transitioned(instance.id) {
        // Its stop is due in the next pass, and the primary must not overtake it.
        decisions.push(Decision::EndStage);
    }
    decisions
}

pub(super) fn next_step_to_stop(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> StopStep {
    let action = permits::stop_action(context, instance);
    if let Some(step) = step_before_permit(context, draft, instance, action) {
        return step;
    }
    // The permit comes before the hooks, because leaving the group is already a disruption.
    let permission = permits::ask(context, draft, instance, action);
    if !permission.is_given() {
        return StopStep::Refused(permission);
    }
    let is_leaving = instance.intent() != InstanceIntent::Same;
    let (fence, is_awaiting_others) = if lifecycle::pending_hook(context, draft, instance).is_some() {
        (election::Fence::Awaited(None), false)
    } else if !context.is_running() {
        (election::Fence::Done, false)
    } else if is_leaving {
        let online = draft
            .holders()
            .filter(|other| other.intent() == InstanceIntent::Same);
        let fence = election::fence_for_leaving(context, draft, instance);
        (fence, online.count() < context.needed_to_serve())
    } else {
        (election::fence_for_restart(context, draft, instance), false)
    };
    match fence {
        election::Fence::Done => StopStep::Stop(permission),
        election::Fence::Awaited(members) => StopStep::Prepare {
            permission,
            members,
            obstacle: is_awaiting_others.then(|| indispensable(context, instance)),
        },
    }
}

/// What the group needs before it can do without the instance; `None` for nothing.
fn step_before_permit(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    action: &'static str,
) -> Option<StopStep> {
    let Goal::Run(desired) = context.goal else {
        return None;
    };
    let replication = &draft.group.replication;
    let is_primary = replication.primary == instance.id;
    if context.is_in_maintenance() && (is_primary || instance.intent() != InstanceIntent::Offline) {
        return Some(StopStep::Wait(Some(Reason::Maintenance(instance_name(instance)))));
    }
    let is_last_primary = instance.intent() == InstanceIntent::Gone
        && replication.phase() == RolePhase::Fencing
        && election::must_hand_over(draft, instance);
    if is_last_primary {
        return Some(StopStep::Wait(None));
    }
    // A failover can still choose a member that has been expelled.
    let has_left = instance.has_completed(hook::MEMBER_LEAVE) && !is_primary;
    if !context.spec.is_replicated() || has_left {
        return None;
    }
    match need_for(context, draft, instance, desired) {
        Need::Dispensable => hand_over_if_permitted(context, draft, instance, action),
        Need::UntilOthersAreHealthy => Some(StopStep::Wait(None)),
        Need::UntilOperatorActs => Some(StopStep::Wait(Some(indispensable(context, instance)))),
    }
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
    if instance.intent() == InstanceIntent::Offline {
        return need_while_offline(context, draft, instance);
    }
    if may_have_lost_primary(context, draft, instance) {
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
        && healthy < needed
        && desired >= needed + usize::from(instance.holds_ordinal() || waiting > 0)
    {
        return if expected < desired {
            Need::UntilOperatorActs
        } else {
            Need::UntilOthersAreHealthy
        };
    }
    let has_enough = if instance.intent() == InstanceIntent::Same {
        context.spec.roles.is_none() || healthy + 1 >= expected
    } else {
        // A replacement without a host may be waiting for this instance's port or capacity.
        healthy + waiting >= expected && (healthy > 0 || expected == 0)
    };
    if has_enough {
        Need::Dispensable
    } else {
        Need::UntilOthersAreHealthy
    }
}

/// A member that is put offline stays in the group while commits need its acknowledgement. Of several, the oldest goes first
/// and the primary last.
fn need_while_offline(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Need {
    let needed = context.needed_to_serve();
    let is_healthy = |other: &&Instance| election::is_healthy(context, draft, other);
    let online = draft
        .holders()
        .filter(|other| other.intent() == InstanceIntent::Same);
    let turn = |one: &Instance| (one.id == draft.group.replication.primary, one.id);
    let later = draft
        .holders()
        .filter(|other| other.intent() == InstanceIntent::Offline && turn(other) > turn(instance));
    if needed == 1 || online.clone().chain(later).filter(is_healthy).count() >= needed {
        Need::Dispensable
    } else if online.count() < needed {
        Need::UntilOperatorActs
    } else {
        Need::UntilOthersAreHealthy
    }
}

/// Like [`hand_over`], but only if the stop would get a permit. The permit itself is taken with the stop, so that a failed
/// switchover holds no budget.
pub(super) fn hand_over_if_permitted(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    action: &'static str,
) -> Option<StopStep> {
    let replication = &draft.group.replication;
    if replication.primary == instance.id && replication.phase() != RolePhase::Demoting {
        let permission = permits::ask(context, draft, instance, action);
        if !permission.is_given() {
            return Some(StopStep::Refused(permission));
        }
    }
    hand_over(context, draft, instance)
}

/// Moves the primary's role off a host that is shutting down. No permit could prevent that.
pub(super) fn leave_stopping_host(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let primary = draft.group.replication.primary;
    if !context.is_running() || !election::is_host_stopping(context, draft, primary) {
        return Vec::new();
    }
    let step = hand_over(context, draft, &draft.instances[&primary]);
    step.map_or(Vec::new(), |step| step.decisions(primary))
}

/// What a primary has to do before it stops; `None` for nothing, and for any other instance.
pub(super) fn hand_over(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<StopStep> {
    let replication = &draft.group.replication;
    let roles = context.spec.roles.as_ref()?;
    let cannot_switch =
        roles.election() == Election::Instances && !context.spec.hooks.contains_key(hook::SWITCHOVER);
    if replication.primary != instance.id || cannot_switch {
        return None;
    }
    let wait_if = |waits: bool| waits.then_some(StopStep::Wait(None));
    let is_recent = || !draft.has_elapsed(replication.since_ms, BROKEN_AFTER_MS);
    let is_at_risk = has_asynchronous_successor(context.spec, &draft.group);
    match replication.phase() {
        _ if context.is_in_maintenance() => return wait_if(true),
        RolePhase::Demoting => return wait_if(true),
        RolePhase::Vacant => return None,
        // The failover has yet to compare it with the replicas.
        RolePhase::Fencing => {
            let is_intact = replication
                .member(instance.id)
                .is_some_and(|own| own.trusted != 0);
            return wait_if(is_at_risk && is_intact && is_recent());
        }
        RolePhase::Serving | RolePhase::Promoting => {}
    }
    let Some(candidate) = election::switchover_candidate(context, draft, 0) else {
        // Stopping it would end the trust in the replicas, so it waits while one of them may yet take over or leave.
        let is_repaired =
            instance.intent() == InstanceIntent::Same && instance.state() != InstanceState::Ready;
        // The replicas also need time to follow a primary that has only just been chosen.
        let is_peer = |other: &Instance| other.id != instance.id && other.intent() == InstanceIntent::Same;
        return wait_if(
            (is_at_risk && !is_repaired && election::has_successor(context, draft))
                || (draft.holders().any(is_peer) && is_recent()),
        );
    };
    if !draft.has_elapsed(replication.retry_ms, 0) {
        let failed = replication.changes.last();
        return Some(StopStep::Wait(
            failed.map(|failed| Reason::SwitchoverFailed(failed.reason.clone())),
        ));
    }
    let reason = match instance.intent() {
        _ if election::is_host_stopping(context, draft, instance.id) => {
            "switchover before the primary's host shuts down"
        }
        InstanceIntent::Same => "switchover before the primary is restarted",
        InstanceIntent::Offline => "switchover before the primary is taken offline",
        InstanceIntent::Gone => "switchover before the primary is removed",
    };
    let event = election::switchover_to(context, draft, candidate, reason);
    Some(event.map_or(StopStep::Wait(None), StopStep::HandOver))
}

/// Restarts the instances whose files have changed, one at a time and the primary last.
pub(super) fn restart_for_files(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let is_ready = |instance: &Instance| instance.state() == InstanceState::Ready;
    let outdated = draft
        .holders()
        .filter(|instance| turn::has_pending_option(context, draft, instance));
    let next =
        outdated.min_by_key(|instance| (is_ready(instance), instance.id == draft.group.replication.primary));
    let Some(next) = next else { return Vec::new() };
    let is_steady = draft
        .holders()
        .all(|other| is_ready(other) || other.intent() == InstanceIntent::Offline);
    if (is_ready(next) && !is_steady)
        || may_have_lost_primary(context, draft, next)
        || !turn::may_begin(context, draft, Operation::RestartForOption, next)
    {
        return Vec::new();
    }
    stop(
        context,
        draft,
        next,
        StopCause::Other("restarting because a file has changed"),
    )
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
