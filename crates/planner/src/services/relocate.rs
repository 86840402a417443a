//! Moves instances to other hosts: off draining hosts, off hosts that stay unreachable, between regular and
//! preemptible hosts, and to the hosts that a rebalance has chosen.
//!
//! An instance never moves. It is replaced, and stops once its replacement is ready.

use service_machine::guard::action;
use service_machine::{Instance, InstanceIntent, InstanceState, instance_name};

use super::eligibility::Reserved;
use super::place::is_unplaceable;
use super::{Context, Draft, ObservedHost, Permits, eligibility, permits, replace, sites};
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

pub(super) fn relocate(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, desired: usize) {
    if context.is_in_maintenance() {
        return;
    }
    if context.spec.volume.is_some() {
        replace_unreachable(context, draft);
        move_stateful(context, draft, permits);
    } else {
        balance_preemptible(context, draft, desired);
        move_stateless(context, draft, desired);
    }
    sites::release_bound_instances(context, draft);
}

fn may_have_only_copy(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    instance.has_only_copy(context.spec, draft.instances.values())
        || (instance.has_pinned_data() && draft.group.lacks_primary(context.spec))
}

/// Replaces stateful instances whose host has been unreachable for `replace_after` or was removed, if a peer has the data.
fn replace_unreachable(context: &Context<'_>, draft: &mut Draft<'_>) {
    let after_ms = context
        .spec
        .volume
        .as_ref()
        .map_or(0, |policy| policy.replace_after_ms);
    // A primary that is out of touch may come back with less data than the replicas have.
    let primary = draft.instances.get(&draft.group.replication.primary);
    let has_source = primary.is_none_or(|primary| context.is_reachable(primary.host));
    for id in draft.ids(|instance| instance.holds_ordinal() && instance.unreachable_since().is_some()) {
        let instance = draft.instances[&id].clone();
        let never_ran = !instance.has_pinned_data() && instance.state() == InstanceState::Lost;
        let may_replace = instance.intent() == InstanceIntent::Same
            && draft.group.replication.primary != id
            && (has_source || never_ran)
            && !may_have_only_copy(context, draft, &instance);
        let host = context.input.hosts.get(&instance.host);
        let is_removed = host.is_none() && instance.state() == InstanceState::Lost;
        let is_due =
            after_ms != 0 && (is_removed || draft.has_elapsed(instance.unreachable_since_ms, after_ms));
        if may_replace && (never_ran || is_due) {
            match host.filter(|host| host.is_cut_off()) {
                Some(host) => sites::wait_for_site(context, draft, host),
                None => draft.edit(id, |lost| lost.set_intent(InstanceIntent::Gone)),
            }
        }
    }
}

/// Replaces one stateful instance at a time, for a drain or a rebalance, and the primary last.
fn move_stateful(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    let is_leaving = |instance: &Instance| {
        instance.intent() == InstanceIntent::Gone && instance.state() != InstanceState::Lost
    };
    let is_due = |instance: &&Instance| {
        let has_reason =
            is_on_draining_host(context, instance) || context.planned_move(instance.id).is_some();
        instance.intent() == InstanceIntent::Same && has_reason && context.may_move(instance)
    };
    let due = draft.holders().filter(is_due);
    let next = due.min_by_key(|instance| instance.id == draft.group.replication.primary);
    let Some(instance) = next.cloned() else {
        return;
    };
    if !replace::is_resting(context, draft) || draft.instances.values().any(is_leaving) {
        return;
    }
    let destination = context
        .planned_move(instance.id)
        .filter(|_| !is_on_draining_host(context, &instance));
    let is_draining = destination.is_none();
    let action = if is_draining {
        action::DRAIN
    } else {
        action::REBALANCE
    };
    let name = instance_name(&instance);
    if instance.has_only_copy(context.spec, draft.instances.values()) {
        draft.blocked = Some(Reason::OnlyCopy {
            instance: name,
            is_draining,
        });
    } else if may_have_only_copy(context, draft, &instance) {
        draft.blocked.get_or_insert(Reason::MoveNeedsPrimary {
            instance: name,
            is_draining,
        });
    } else if !has_host_for(context, draft, &instance, |id, _| {
        destination.is_none_or(|chosen| chosen == id)
    }) {
        wait_for_host(context, draft, &instance, destination);
    } else if permits::take_permit(context, draft, permits, instance.id, action) {
        draft.edit(instance.id, |moved| {
            moved.set_intent(InstanceIntent::Gone);
            moved.destination = destination.unwrap_or(0);
        });
    }
}

/// Marks the next stateless instance of a rebalance as moving, once the previous one has been replaced.
fn move_stateless(context: &Context<'_>, draft: &mut Draft<'_>, desired: usize) {
    let online = |instance: &&Instance| instance.intent() == InstanceIntent::Same;
    let next = draft.holders().filter(online).find_map(|instance| {
        let destination = context
            .planned_move(instance.id)
            .filter(|_| context.may_move(instance))?;
        Some((instance.clone(), destination))
    });
    let Some((instance, destination)) = next else {
        return;
    };
    let is_busy = |other: &Instance| is_leaving_host(context, other) || is_unplaceable(other);
    if draft.status.rollout.is_some() || draft.holders().count() > desired || draft.holders().any(is_busy) {
        return;
    }
    if has_host_for(context, draft, &instance, |id, _| id == destination) {
        draft.edit(instance.id, |moved| {
            moved.moving = true;
            moved.destination = destination;
        })
    } else {
        wait_for_host(context, draft, &instance, Some(destination))
    }
}

fn wait_for_host(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    instance: &Instance,
    destination: Option<u64>,
) {
    let instance = instance_name(instance);
    draft.blocked = Some(match destination {
        Some(destination) => Reason::UnsuitableDestination {
            instance,
            destination: context.host_name(destination),
        },
        None => Reason::NoHostForDrain { instance },
    });
    draft.wake(context.input.now_ms.saturating_add(RETURN_DELAY_MS));
}

/// Marks one instance as moving if the service has too many or too few on regular hosts.
fn balance_preemptible(context: &Context<'_>, draft: &mut Draft<'_>, desired: usize) {
    if draft.holders().any(is_unplaceable) {
        return draft
            .instances
            .values_mut()
            .for_each(|instance| instance.moving = false);
    }
    let is_settled = |instance: &Instance| {
        !is_leaving_host(context, instance)
            && (instance.state() == InstanceState::Ready || instance.intent() == InstanceIntent::Offline)
    };
    if draft.status.rollout.is_some()
        || draft.holders().count() != desired
        || !draft.holders().all(is_settled)
    {
        return;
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
    let Some(instance) = misplaced.max_by_key(|instance| instance.ordinal).cloned() else {
        return;
    };
    let is_better = |id: u64, host: &ObservedHost| {
        host.is_preemptible() == to_preemptible && !has_failed_recently(context, draft, id)
    };
    if has_host_for(context, draft, &instance, is_better) {
        draft.edit(instance.id, |instance| instance.moving = true)
    } else {
        draft.wake(context.input.now_ms.saturating_add(RETURN_DELAY_MS / 2))
    }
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
