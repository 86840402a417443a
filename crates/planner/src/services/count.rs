//! Adds and removes instances to match the desired count, and handles host drains and per-instance requests.

use service_machine::guard::action;
use service_machine::spec::Mode;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, StopReason, safety};

use super::budget::{self, Budget, is_in_place};
use super::decision::{Decision, Field, StopCause};
use super::draft::Stage;
use super::removal::removal_order;
use super::{
    Context, Draft, Goal, ObservedHost, disruption, election, exposure, lifecycle, permits, sites, turn,
    unknown, volumes,
};
use crate::operation::Operation;
use crate::reason::Reason;

/// What follows from the goal and from operators' requests for single instances.
pub(super) const REQUESTS: &[Stage] = &[
    Stage::Each(reinstate_lost),
    Stage::Once(remove_all),
    Stage::EachMovable(take_offline),
    Stage::EachMovable(bring_online),
];

/// What brings a running group to its size.
pub(super) const RESIZE: &[Stage] = &[
    Stage::Once(super::end_unless_running),
    Stage::Once(disruption::restart_for_files),
    Stage::Once(sites::name_awaited),
    Stage::Selected(unneeded_outgoing, remove_outgoing),
    Stage::Selected(surplus, trim),
    Stage::Once(add_missing),
];

pub(super) const STOP_REMOVED: &[Stage] = &[Stage::Selected(removed, stop_removed)];

/// Deletes the records of removed instances that are known not to be running, and of lost instances whose
/// host has been removed. An instance that may still be running is kept.
pub(super) fn delete_finished(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    // The removal of the shard may yet be cancelled.
    if draft.group.is_being_abandoned() {
        return Vec::new();
    }
    let is_deletable = |instance: &&Instance| {
        let has_ended = match instance.state() {
            InstanceState::Pending | InstanceState::Offline | InstanceState::Failed => {
                instance.intent() == InstanceIntent::Gone
                    && !election::has_to_resume(context, draft, instance)
            }
            InstanceState::Lost => {
                !instance.holds_ordinal()
                    && !unknown::may_hold_lease(context, instance)
                    && !context.input.hosts.contains_key(&instance.host)
            }
            _ => false,
        };
        has_ended
            && !draft.has_transitioned(instance.id)
            && lifecycle::pending_hook(context, draft, instance).is_none()
    };
    let mut decisions = Vec::new();
    for instance in draft.instances.values().filter(is_deletable) {
        decisions.push(Decision::Delete(instance.id));
        decisions.extend(volumes::leave_volume(context, instance));
    }
    decisions
}

fn remove_all(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if context.goal != Goal::Delete {
        return Vec::new();
    }
    let text = if context.directive.erases {
        "service deleted"
    } else {
        "shard removed"
    };
    let remove = |id: &u64| Decision::Remove(*id, StopCause::Other(text));
    draft.instances.keys().map(remove).collect()
}

/// The primary gets the last permit, so that it has every write if the removal of its shard is cancelled.
fn removed(_context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let mut ids = draft.ids(|instance| instance.intent() == InstanceIntent::Gone);
    ids.sort_by_key(|id| *id == draft.group.replication.primary);
    ids
}

fn stop_removed(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let cause = draft.removals.get(&instance.id).copied();
    disruption::stop(
        context,
        draft,
        instance,
        cause.unwrap_or(StopCause::Other("marked for removal")),
    )
}

/// Stops an instance and keeps its record, for a pause or at an operator's request.
fn take_offline(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let cause = match context.goal {
        Goal::Run(_) if instance.intent() == InstanceIntent::Offline => StopCause::Known(StopReason::Offline),
        // A quarantined instance keeps its state. Its host still stops it; see `assignments`.
        Goal::Pause if instance.state() != InstanceState::Quarantined => StopCause::Other("service paused"),
        _ => return Vec::new(),
    };
    match instance.state() {
        InstanceState::Pending | InstanceState::Failed => {
            disruption::requested(instance.id, InstanceState::Offline, cause)
        }
        _ => disruption::stop(context, draft, instance, cause),
    }
}

fn bring_online(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let is_offline = instance.state() == InstanceState::Offline;
    let was_reset = instance.state() == InstanceState::Failed && instance.failures_ms.is_empty();
    let start = |text| Decision::transition(instance.id, InstanceState::Pending, Cause::Requested, text);
    if !context.is_running() {
        Vec::new()
    } else if instance.intent() == InstanceIntent::Same && (is_offline || was_reset) {
        vec![start("brought back online")]
    } else if is_offline && election::has_to_resume(context, draft, instance) {
        // It counts as a failure, so that one which never gets far enough is given up.
        let failures_ms = [&instance.failures_ms[..], &[context.input.now_ms]].concat();
        vec![
            start("restarting to hand over its role"),
            Decision::Set(instance.id, Field::Failures(failures_ms)),
        ]
    } else {
        Vec::new()
    }
}

/// How many of the `desired` instances the group can have now.
fn reachable(context: &Context<'_>, draft: &Draft<'_>, desired: usize) -> usize {
    // Awaited instances serve no requests, so they never take the place of the last one that does.
    let is_serving = draft.holders().any(Instance::is_serving);
    let awaited = sites::awaited_instances(context, draft).len();
    desired
        .saturating_sub(awaited)
        .max(desired.min(usize::from(is_serving)))
}

/// The budget once the outgoing instances that the guard permits have been removed.
fn current_budget(context: &Context<'_>, draft: &Draft<'_>, desired: usize) -> Budget {
    let reachable = reachable(context, draft, desired);
    let outgoing = budget::outgoing(context, draft, reachable);
    let replacements = budget::replacements(context, draft, &outgoing);
    budget::budget(context, draft, desired, reachable, replacements)
}

fn unneeded_outgoing(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let desired = context.desired().unwrap_or(0);
    budget::outgoing(context, draft, reachable(context, draft, desired)).unneeded
}

fn remove_outgoing(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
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
    permits::ask(context, draft, instance, action)
        .then([Decision::Remove(instance.id, StopCause::Other(text))])
}

/// The instances beyond the desired number, the least valuable first.
fn surplus(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let desired = context.desired().unwrap_or(0);
    if context.holds.keeps_size || draft.holders().count() <= desired {
        return Vec::new();
    }
    // In a blue-green rollout, old and new instances are trimmed separately. Counted together, they would
    // be created and removed forever.
    let rollout = draft.status.rollout.as_ref();
    let rollout = rollout.filter(|rollout| rollout.mode() == Mode::BlueGreen);
    let is_green = |id: &u64| rollout.is_some_and(|rollout| rollout.includes(&draft.instances[id]));
    let (new, others) = draft.ids(Instance::holds_ordinal).into_iter().partition(is_green);
    let beyond = |ids: Vec<u64>, kept: usize| match ids.len().saturating_sub(kept) {
        0 => Vec::new(),
        surplus => removal_order(context, draft, ids, kept)[..surplus.min(context.limits.stopping)].to_vec(),
    };
    let surge = current_budget(context, draft, desired).surge;
    [beyond(new, desired), beyond(others, desired + surge)].concat()
}

/// The choice is made again until it is safe and the guard permits it, because the others may have failed by then.
fn trim(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let mut removed = instance.clone();
    removed.set_intent(InstanceIntent::Gone);
    let action = permits::stop_action(context, &removed);
    // An update in place replaces no instance by another, so the volume has to wait for its ordinal.
    let is_replaced = draft.status.rollout.is_some()
        && !context.is_current(instance)
        && context.goal != Goal::Run(0)
        && (context.spec.is_replicated() || !is_in_place(context));
    removed.removed_permanently |= instance.pinned && !is_replaced;
    let group = context.record.and(Some(&draft.group));
    let hazard = safety::planned_removal(&removed, context.spec, group, draft.instances.values());
    if hazard.is_some() || !turn::is_turn_of(context, draft, Operation::Shrink) {
        return vec![Decision::EndStage];
    }
    let mut decisions = vec![Decision::Remove(instance.id, StopCause::Other("scaled down"))];
    if !instance.pinned {
        return permits::ask(context, draft, instance, action).then(decisions);
    }
    if removed.removed_permanently {
        decisions.push(Decision::Set(instance.id, Field::RemovedPermanently));
    }
    decisions
}

/// Reinstates a lost instance whose host is reachable again, or removes it if its ordinal is taken.
fn reinstate_lost(context: &Context<'_>, draft: &Draft<'_>, lost: &Instance) -> Vec<Decision> {
    if lost.state() != InstanceState::Lost || !context.is_reachable(lost.host) {
        return Vec::new();
    }
    let id = lost.id;
    // Cancel a replacement that has not started, because the original may be running by now.
    let is_wanted = !lost.is_lost_while_stopping() && lost.intent() == InstanceIntent::Same;
    let unused = draft.ids(|other| is_wanted && other.ordinal == lost.ordinal && other.incarnation == 0);
    let mut others = draft.instances.values().chain(&draft.added);
    let is_replaced = others.any(|other| {
        let may_run_later = other.id > id && unknown::may_hold_lease(context, other);
        let holds_ordinal = other.holds_ordinal() && !unused.contains(&other.id);
        other.id != id && other.ordinal == lost.ordinal && (holds_ordinal || may_run_later)
    });
    let cancel = |id: u64| Decision::Set(id, Field::Intent(InstanceIntent::Gone));
    let mut decisions: Vec<Decision> = unused.into_iter().map(cancel).collect();
    if is_replaced {
        decisions.push(Decision::Remove(
            id,
            StopCause::Other("replaced while its host was unreachable"),
        ));
    }
    let (state, cause) = match lost.is_lost_while_stopping() {
        _ if draft.has_transitioned(id) => return decisions,
        true => (InstanceState::Terminating, lost.cause()),
        false if is_replaced => return decisions,
        false => (InstanceState::NotReady, Cause::None),
    };
    decisions.push(Decision::transition(id, state, cause, "host is reachable again"));
    decisions
}

fn add_missing(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let missing = current_budget(context, draft, context.desired().unwrap_or(0)).missing;
    add(
        context,
        draft,
        exposure::version_for_gap(context),
        &vec![""; missing],
    )
}

/// Adds an instance for each of `sites`, with the lowest free ordinals. An empty name stands for any site.
pub(super) fn add(context: &Context<'_>, draft: &Draft<'_>, version: u64, sites: &[&str]) -> Vec<Decision> {
    let mut decisions = Vec::new();
    let Some(mut choice) = sites.first().and_then(|_| sites::ordinal_choice(context, draft)) else {
        return decisions;
    };
    let mut moved = draft.ids(|old| old.destination_host().is_some() && (old.moving || !old.holds_ordinal()));
    for site in sites.iter().copied() {
        let replaced = moved.pop();
        let destination = replaced.map_or(0, |id| draft.instances[&id].destination);
        let preferred = context.input.hosts.get(&destination).map(ObservedHost::site_name);
        let Some(ordinal) = sites::choose_ordinal(context, &mut choice, preferred.or(Some(site))) else {
            decisions.push(Decision::Wait(Reason::SitesFull));
            break;
        };
        let new = Instance {
            ordinal,
            destination,
            site: context.root.site_of_ordinal(ordinal).unwrap_or(site).to_owned(),
            version,
            restarts: context.directive.restarts,
            pinned: context.spec.volume.is_some(),
            component: draft.group.id.component.clone(),
            shard: draft.group.id.shard,
            ..Instance::default()
        };
        // It may have to wait for its predecessor.
        let Some(new) = volumes::with_earlier_volume(context, draft, new) else {
            break;
        };
        decisions.extend(new.volume_id().map(Decision::ReuseVolume));
        decisions.push(Decision::Add(Box::new(new)));
        decisions.extend(replaced.map(|id| Decision::Set(id, Field::Destination(0))));
    }
    decisions
}
