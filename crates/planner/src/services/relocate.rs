//! Moves instances to other hosts: off draining hosts, off hosts that stay unreachable, between regular and
//! preemptible hosts, and to the hosts that a rebalance has chosen.
//!
//! An instance never moves. It is replaced, and stops once its replacement is ready.

use service_machine::guard::action;
use service_machine::safety::{self, Hazard};
use service_machine::{Instance, InstanceIntent, InstanceState, instance_name};

use super::decision::{Decision, Field};
use super::draft::Stage;
use super::eligibility::Reserved;
use super::place::is_unplaceable;
use super::{Context, Draft, ObservedHost, eligibility, permits, replace, sites, turn};
use crate::operation::Operation;
use crate::reason::Reason;

/// Delay before instances return to a host that has failed once. It doubles with each further failure.
const RETURN_DELAY_MS: u64 = 10_000;

/// Whether a stateless instance must be replaced on another host.
pub(super) fn is_leaving_host(context: &Context<'_>, instance: &Instance) -> bool {
    !instance.pinned && (instance.moving || is_on_draining_host(context, instance))
}

fn is_on_draining_host(context: &Context<'_>, instance: &Instance) -> bool {
    context
        .input
        .hosts
        .get(&instance.host)
        .is_some_and(|host| host.draining)
}

fn is_on_preemptible_host(context: &Context<'_>, instance: &Instance) -> bool {
    context
        .input
        .hosts
        .get(&instance.host)
        .is_some_and(ObservedHost::is_preemptible)
}

/// Whether the next instance to be placed should go to a preemptible host.
pub(super) fn prefers_preemptible(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let is_regular = |instance: &&Instance| {
        instance.state().should_run()
            && !is_on_preemptible_host(context, instance)
            && !is_leaving_host(context, instance)
    };
    let policy = context.spec.placement.preemptible.as_ref();
    policy.is_some_and(|policy| draft.holders().filter(is_regular).count() >= policy.min_regular as usize)
}

pub(super) const RELOCATE: &[Stage] = &[
    Stage::Once(end_unless_movable),
    Stage::Each(replace_unreachable),
    Stage::Once(move_stateful),
    Stage::Once(balance_preemptible),
    Stage::Once(move_stateless),
    Stage::Once(sites::release_bound_instances),
];

fn end_unless_movable(context: &Context<'_>, _draft: &Draft<'_>) -> Vec<Decision> {
    Vec::from_iter((!context.is_running() || context.is_in_maintenance()).then_some(Decision::EndSection))
}

fn removal_hazard(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<Hazard> {
    safety::last_copy(
        instance,
        context.spec,
        Some(&draft.group),
        draft.instances.values(),
    )
}

/// Replaces a stateful instance whose host has been unreachable for `replace_after` or was removed, if a peer has the data.
fn replace_unreachable(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let (Some(policy), Some(since_ms)) = (&context.spec.volume, instance.unreachable_since()) else {
        return Vec::new();
    };
    // A primary that is out of touch may come back with less data than the replicas have.
    let primary = draft.instances.get(&draft.group.replication.primary);
    let has_source = primary.is_none_or(|primary| context.is_reachable(primary.host));
    let never_ran = !instance.has_pinned_data() && instance.state() == InstanceState::Lost;
    let may_replace = instance.holds_ordinal()
        && instance.intent() == InstanceIntent::Same
        && draft.group.replication.primary != instance.id
        && (has_source || never_ran)
        && removal_hazard(context, draft, instance).is_none();
    let host = context.input.hosts.get(&instance.host);
    let is_removed = host.is_none() && instance.state() == InstanceState::Lost;
    let is_due =
        policy.replace_after_ms != 0 && (is_removed || draft.has_elapsed(since_ms, policy.replace_after_ms));
    match host {
        _ if !may_replace || !(never_ran || is_due) => Vec::new(),
        Some(host) if host.is_cut_off() => vec![sites::wait_for_site(context, draft, host)],
        _ => vec![Decision::Set(instance.id, Field::Intent(InstanceIntent::Gone))],
    }
}

/// Whether a drain or a rebalance asks for a stateful instance's move.
pub(super) fn is_due(context: &Context<'_>, instance: &Instance) -> bool {
    let has_reason = is_on_draining_host(context, instance) || context.planned_move(instance.id).is_some();
    instance.intent() == InstanceIntent::Same && has_reason && context.may_move(instance)
}

/// Replaces one stateful instance at a time, for a drain or a rebalance, and the primary last.
fn move_stateful(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let is_leaving = |instance: &Instance| {
        instance.intent() == InstanceIntent::Gone && instance.state() != InstanceState::Lost
    };
    let due = draft
        .holders()
        .filter(|instance| context.spec.volume.is_some() && is_due(context, instance));
    let Some(instance) = due.min_by_key(|instance| instance.id == draft.group.replication.primary) else {
        return Vec::new();
    };
    if !replace::is_resting(context, draft) || draft.instances.values().any(is_leaving) {
        return Vec::new();
    }
    let is_draining = is_on_draining_host(context, instance);
    let (action, destination) = if is_draining {
        (action::DRAIN, None)
    } else {
        (action::REBALANCE, context.planned_move(instance.id))
    };
    if let Some(hazard) = removal_hazard(context, draft, instance) {
        let instance = instance_name(instance);
        return vec![Decision::Wait(match hazard {
            Hazard::LastWrites(_) => Reason::MoveNeedsPrimary {
                instance,
                is_draining,
            },
            _ => Reason::OnlyCopy {
                instance,
                is_draining,
            },
        })];
    }
    if !has_host_for(context, draft, instance, |id, _| {
        destination.is_none_or(|chosen| chosen == id)
    }) {
        return vec![wait_for_host(context, draft, instance, destination)];
    }
    if !turn::may_begin(context, draft, Operation::Move, instance) {
        return Vec::new();
    }
    permits::ask(context, draft, instance, action).then([
        Decision::Set(instance.id, Field::Intent(InstanceIntent::Gone)),
        Decision::Set(instance.id, Field::Destination(destination.unwrap_or(0))),
    ])
}

/// Marks the next stateless instance of a rebalance as moving, once the previous one has been replaced.
fn move_stateless(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let is_movable = |instance: &&Instance| {
        context.spec.volume.is_none()
            && instance.intent() == InstanceIntent::Same
            && context.may_move(instance)
    };
    let mut movable = draft.holders().filter(is_movable);
    let Some((instance, destination)) = movable.find_map(|one| Some((one, context.planned_move(one.id)?)))
    else {
        return Vec::new();
    };
    let is_busy = |other: &Instance| is_leaving_host(context, other) || is_unplaceable(other);
    if draft.status.rollout.is_some()
        || Some(draft.holders().count()) > context.desired()
        || draft.holders().any(is_busy)
    {
        return Vec::new();
    }
    if !has_host_for(context, draft, instance, |id, _| id == destination) {
        return vec![wait_for_host(context, draft, instance, Some(destination))];
    }
    vec![
        Decision::Set(instance.id, Field::Moving(true)),
        Decision::Set(instance.id, Field::Destination(destination)),
    ]
}

fn wait_for_host(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    destination: Option<u64>,
) -> Decision {
    draft.wake(context.input.now_ms.saturating_add(RETURN_DELAY_MS));
    let instance = instance_name(instance);
    Decision::Wait(match destination {
        Some(destination) => Reason::UnsuitableDestination {
            instance,
            destination: context.host_name(destination),
        },
        None => Reason::NoHostForDrain { instance },
    })
}

/// Marks one stateless instance as moving if the service has too many or too few on regular hosts.
fn balance_preemptible(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if context.spec.volume.is_some() {
        return Vec::new();
    }
    if draft.holders().any(is_unplaceable) {
        let moving = draft.ids(|instance| instance.moving).into_iter();
        return moving.map(|id| Decision::Set(id, Field::Moving(false))).collect();
    }
    let is_settled = |instance: &Instance| {
        !is_leaving_host(context, instance)
            && (instance.state() == InstanceState::Ready || instance.intent() == InstanceIntent::Offline)
    };
    if draft.status.rollout.is_some()
        || Some(draft.holders().count()) != context.desired()
        || !draft.holders().all(is_settled)
    {
        return Vec::new();
    }
    let ready = draft
        .holders()
        .filter(|instance| instance.state() == InstanceState::Ready);
    let policy = context.spec.placement.preemptible.as_ref();
    let target = policy
        .map_or(usize::MAX, |policy| policy.min_regular as usize)
        .min(ready.clone().count());
    let regular = ready
        .clone()
        .filter(|instance| !is_on_preemptible_host(context, instance))
        .count();
    let to_preemptible = regular > target;
    let misplaced = ready
        .filter(|instance| regular != target && is_on_preemptible_host(context, instance) != to_preemptible);
    let Some(instance) = misplaced.max_by_key(|instance| instance.ordinal) else {
        return Vec::new();
    };
    let is_better = |id: u64, host: &ObservedHost| {
        host.is_preemptible() == to_preemptible && !has_failed_recently(context, draft, id)
    };
    if has_host_for(context, draft, instance, is_better) {
        return vec![Decision::Set(instance.id, Field::Moving(true))];
    }
    draft.wake(context.input.now_ms.saturating_add(RETURN_DELAY_MS / 2));
    Vec::new()
}

fn has_failed_recently(context: &Context<'_>, draft: &Draft<'_>, host: u64) -> bool {
    let failures = draft
        .status
        .host_failures
        .iter()
        .filter(|failure| failure.host == host);
    let delay_ms = RETURN_DELAY_MS << failures.clone().count().saturating_sub(1).min(8);
    failures
        .map(|failure| failure.at_ms)
        .max()
        .is_some_and(|at_ms| at_ms.saturating_add(delay_ms) > context.input.now_ms)
}

/// Whether another host that meets `condition` could take a replacement for `instance`.
pub(super) fn has_host_for(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    condition: impl Fn(u64, &ObservedHost) -> bool,
) -> bool {
    // The replacement gets an ordinal of whichever site takes it.
    let constraints = eligibility::constraints(context, draft, instance, None);
    let nothing = Reserved::default();
    context.input.hosts.iter().any(|(id, host)| {
        *id != instance.host && condition(*id, host) && constraints.check(*id, host, &nothing).is_none()
    })
}
