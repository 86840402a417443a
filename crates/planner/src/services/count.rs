//! Adds and removes instances to match the desired count, and handles host drains and per-instance requests.

use service_machine::guard::action;
use service_machine::spec::Mode;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, StopReason};

use super::budget::{self, Budget, is_in_place};
use super::removal::removal_order;
use super::{
    Context, Draft, Goal, ObservedHost, Permits, disruption, exposure, lifecycle, permits, relocate, sites,
    unknown, volumes,
};
use crate::reason::Reason;

/// Deletes the records of removed instances that are known not to be running, and of lost instances whose
/// host has been removed. An instance that may still be running is kept.
pub(super) fn delete_finished(context: &Context<'_>, draft: &mut Draft<'_>) {
    // The removal of the shard may yet be cancelled.
    if draft.group.is_being_abandoned() {
        return;
    }
    let is_deletable = |instance: &&Instance| match instance.state() {
        InstanceState::Pending | InstanceState::Offline | InstanceState::Failed => {
            instance.intent() == InstanceIntent::Gone && !draft.has_transitioned(instance.id)
        }
        InstanceState::Lost => {
            let is_replaced = !instance.holds_ordinal();
            is_replaced
                && !unknown::may_hold_lease(context, instance)
                && !context.input.hosts.contains_key(&instance.host)
                && !draft.has_transitioned(instance.id)
        }
        _ => false,
    };
    draft.removed = draft
        .instances
        .values()
        .filter(is_deletable)
        .filter(|instance| lifecycle::pending_hook(context, draft, instance).is_none())
        .map(|instance| instance.id)
        .collect();
    for id in draft.removed.clone() {
        if let Some(instance) = draft.instances.remove(&id) {
            volumes::leave_volume(context, draft, &instance);
        }
    }
}

pub(super) fn reconcile_count(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    reinstate_lost(context, draft, permits);
    match context.goal {
        Goal::Run(desired) => {
            apply_instance_requests(context, draft, permits);
            relocate::relocate(context, draft, permits, desired);
            disruption::restart_for_files(context, draft, permits);
            resize(context, draft, permits, desired);
        }
        Goal::Pause => {
            // A quarantined instance keeps its state. Its host still stops it; see `assignments`.
            for id in draft.ids(|instance| instance.state() != InstanceState::Quarantined) {
                take_offline(context, draft, permits, id, "service paused");
            }
        }
        Goal::Delete => {
            let is_shard = context.directive.is_some_and(|directive| !directive.erases);
            let text = if is_shard {
                "shard removed"
            } else {
                "service deleted"
            };
            let mut ids = draft.ids(|_| true);
            // The primary gets the last permit, so that it has every write if the removal is cancelled.
            ids.sort_by_key(|id| *id == draft.group.replication.primary);
            for id in ids {
                remove(context, draft, permits, id, text);
            }
        }
    }
    for id in draft.ids(|instance| instance.intent() == InstanceIntent::Gone) {
        remove(context, draft, permits, id, "marked for removal");
    }
}

/// Applies operators' requests to take single instances offline or bring them back.
fn apply_instance_requests(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    for id in draft.ids(|instance| instance.intent() == InstanceIntent::Offline) {
        take_offline(context, draft, permits, id, StopReason::Offline.text());
        if draft.has_transitioned(id) && draft.instances[&id].cause() == Cause::Requested {
            draft.edit(id, |offline| offline.set_stop_reason(StopReason::Offline));
        }
    }
    let should_resume = |instance: &Instance| {
        let desired = instance.intent() == InstanceIntent::Same;
        let was_reset = instance.state() == InstanceState::Failed && instance.failures_ms.is_empty();
        desired && (was_reset || instance.state() == InstanceState::Offline)
    };
    for id in draft.ids(should_resume) {
        draft.transition(
            id,
            InstanceState::Pending,
            Cause::Requested,
            "brought back online",
        );
    }
}

/// Stops an instance and keeps its record.
fn take_offline(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, id: u64, text: &str) {
    match draft.instances[&id].state() {
        InstanceState::Pending | InstanceState::Failed => {
            draft.transition(id, InstanceState::Offline, Cause::Requested, text);
        }
        _ => disruption::stop(context, draft, permits, id, text),
    }
}

/// Stops an instance and marks it for deletion once it has stopped.
fn remove(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, id: u64, text: &str) {
    draft
        .instances
        .entry(id)
        .and_modify(|removed| removed.set_intent(InstanceIntent::Gone));
    disruption::stop(context, draft, permits, id, text);
}

/// Adds missing instances and removes surplus ones.
fn resize(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, desired: usize) {
    // Awaited instances serve no requests, so they never take the place of the last one that does.
    let is_serving = draft.holders().any(Instance::is_serving);
    let awaited = sites::awaited_ordinals(context, draft).len();
    let reachable = desired
        .saturating_sub(awaited)
        .max(desired.min(usize::from(is_serving)));
    let outgoing = budget::outgoing(context, draft, reachable);
    let denied = remove_outgoing(context, draft, permits, &outgoing.unneeded);
    let replacements = budget::replacements(context, draft, &outgoing, denied);
    let Budget { missing, surge } = budget::budget(context, draft, desired, reachable, replacements);
    let active = draft.ids(Instance::holds_ordinal);
    add(context, draft, missing, exposure::version_for_gap(context), "");
    // In a blue-green rollout, old and new instances are trimmed separately. Counted together, they would
    // be created and removed forever.
    let is_green = |id: &u64| {
        let rollout = draft.status.rollout.as_ref();
        let rollout = rollout.filter(|rollout| rollout.mode() == Mode::BlueGreen);
        rollout.is_some_and(|rollout| rollout.includes(&draft.instances[id]))
    };
    let (new, others): (Vec<u64>, Vec<u64>) = active.into_iter().partition(is_green);
    trim(context, draft, permits, new, desired);
    trim(context, draft, permits, others, desired + surge);
}

/// Removes outgoing instances as far as the guard permits. Returns how many it has denied.
fn remove_outgoing(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    ids: &[u64],
) -> usize {
    let mut denied = 0;
    for &id in ids {
        let instance = &draft.instances[&id];
        let (action, text) = if instance.moving {
            (action::REBALANCE, "replaced on a more suitable host")
        } else if exposure::is_superseded(context, instance) {
            (
                permits::stop_action(context, instance),
                "replaced by a restarted instance",
            )
        } else {
            (action::DRAIN, "host is draining")
        };
        if permits::take_permit(context, draft, permits, id, action) {
            remove(context, draft, permits, id, text)
        } else {
            denied += 1
        }
    }
    denied
}

/// Scales `ids` down to `desired` instances, removing the least valuable first.
fn trim(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, ids: Vec<u64>, desired: usize) {
    let surplus = ids.len().saturating_sub(desired);
    if surplus == 0 || context.holds.keeps_size {
        return;
    }
    for id in removal_order(context, draft, ids, desired)
        .into_iter()
        .take(surplus.min(context.limits.stopping))
    {
        // The choice is made again until the guard permits it, because the others may have failed by then.
        let mut removed = draft.instances[&id].clone();
        removed.set_intent(InstanceIntent::Gone);
        let action = permits::stop_action(context, &removed);
        if !removed.pinned && !permits::take_permit(context, draft, permits, id, action) {
            continue;
        }
        // An update in place replaces no instance by another, so the volume has to wait for its ordinal.
        let is_replaced = draft.status.rollout.is_some()
            && !context.is_current(&removed)
            && (context.spec.is_replicated() || !is_in_place(context));
        draft.edit(id, |instance| {
            instance.removed_permanently |= instance.pinned && !is_replaced
        });
        remove(context, draft, permits, id, "scaled down");
    }
}

/// Reinstates lost instances whose host is reachable again, or removes them if their ordinal is taken.
fn reinstate_lost(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    for id in
        draft.ids(|instance| instance.state() == InstanceState::Lost && context.is_reachable(instance.host))
    {
        let lost = &draft.instances[&id];
        let ordinal = lost.ordinal;
        // Cancel a replacement that has not started, because the original may be running by now.
        if !lost.is_lost_while_stopping() && lost.intent() == InstanceIntent::Same {
            for unused in draft.ids(|other| other.ordinal == ordinal && other.incarnation == 0) {
                draft.edit(unused, |unused| unused.set_intent(InstanceIntent::Gone));
            }
        }
        let mut others = draft.instances.values().chain(&draft.added);
        let is_replaced = others.any(|other| {
            let may_run_later = other.id > id && unknown::may_hold_lease(context, other);
            other.id != id && other.ordinal == ordinal && (other.holds_ordinal() || may_run_later)
        });
        if draft.instances[&id].is_lost_while_stopping() {
            if is_replaced {
                draft.edit(id, |lost| lost.set_intent(InstanceIntent::Gone));
            }
            let cause = draft.instances[&id].cause();
            draft.transition(id, InstanceState::Terminating, cause, "host is reachable again");
        } else if is_replaced {
            remove(
                context,
                draft,
                permits,
                id,
                "replaced while its host was unreachable",
            );
        } else {
            draft.transition(
                id,
                InstanceState::NotReady,
                Cause::None,
                "host is reachable again",
            );
        }
    }
}

/// Adds an instance of the desired version, in `site` unless that is empty.
pub(super) fn add_target(context: &Context<'_>, draft: &mut Draft<'_>, site: &str) {
    add(context, draft, 1, context.input.records.service.version, site);
}

/// Adds instances with the lowest free ordinals.
fn add(context: &Context<'_>, draft: &mut Draft<'_>, count: usize, version: u64, site: &str) {
    let Some(mut choice) = (count > 0)
        .then(|| sites::ordinal_choice(context, draft))
        .flatten()
    else {
        return;
    };
    let mut moved = draft.ids(|old| old.destination_host().is_some() && (old.moving || !old.holds_ordinal()));
    for _ in 0..count {
        let replaced = moved.pop();
        let destination = replaced.map_or(0, |id| draft.instances[&id].destination);
        let preferred = context.input.hosts.get(&destination).map(ObservedHost::site_name);
        let Some(ordinal) = sites::choose_ordinal(context, &mut choice, preferred.or(Some(site))) else {
            draft.blocked.get_or_insert(Reason::SitesFull);
            return;
        };
        let mut new = Instance {
            ordinal,
            destination,
            site: context.root.site_of_ordinal(ordinal).unwrap_or(site).to_owned(),
            version,
            restarts: context.input.records.service.restarts,
            pinned: context.spec.volume.is_some(),
            component: draft.group.id.component.clone(),
            shard: draft.group.id.shard,
            ..Instance::default()
        };
        // It may have to wait for its predecessor.
        if !volumes::reuse_volume(context, draft, &mut new) {
            return;
        }
        draft.added.push(new);
        if let Some(id) = replaced {
            draft.edit(id, |old| old.destination = 0);
        }
    }
}
