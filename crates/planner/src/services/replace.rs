//! Replaces the instances that run another version or predate a restart request, as far as the holds allow.
//!
//! - A rolling update replaces a few instances at a time. It restarts them in place within `max_unavailable`,
//!   or starts up to `max_surge` new instances before it removes old ones.
//! - A blue-green update starts a full set of new instances, switches all traffic to them when they are
//!   ready, and removes the old ones after the bake time.
//! - An instance whose process can stay is given its new files and hooks by [`reload`].
//!
//! Instances that are awaited in a site that is cut off count as neither desired nor unavailable, so the other sites are
//! updated meanwhile. [`crate::rollout`] begins and ends the rollout of the service. A group of a component also has one of
//! its own, which marks its turn and counts its failures.

use service_machine::spec::Mode;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, Rollout, StopReason};

use super::permits::{self, Permits};
use super::{
    Context, Draft, Goal, ProcessStatus, count, disruption, election, prefetch, reload, sites, upgrade,
    validation,
};

/// How long an updated instance without a readiness probe must have run before another is stopped, at most the bake time.
const SETTLE_MS: u64 = 2000;

pub(super) fn replace(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) {
    adopt_equivalent_version(context, draft);
    reload::observe_reloads(context, draft);
    prefetch::end_finished(context, draft);
    let Goal::Run(desired) = context.goal else {
        return;
    };
    if context.is_shard() {
        begin_group_rollout(context, draft);
    }
    if let Some(primary) = draft
        .instances
        .get(&draft.group.replication.primary)
        .filter(|_| context.holds.demotes_primary)
        .cloned()
    {
        disruption::hand_over_if_permitted(
            context,
            draft,
            permits,
            &primary,
            permits::stop_action(context, &primary),
        );
    }
    let Some(mode) = draft.status.rollout.as_ref().map(Rollout::mode) else {
        return;
    };
    if !validation::admits_target(context, draft) {
        return;
    }
    let reachable = desired.saturating_sub(sites::awaited_ordinals(context, draft).len());
    let is_in_place = |id: &u64| !reload::needs_restart(context, &draft.instances[id]);
    let outdated = stale(context, draft);
    let only_reloads = !outdated.is_empty() && outdated.iter().all(is_in_place);
    match mode {
        Mode::Rolling => advance_rolling(context, draft, permits, desired, reachable),
        Mode::BlueGreen if only_reloads => advance_rolling(context, draft, permits, desired, reachable),
        Mode::BlueGreen if stale(context, draft).into_iter().any(|id| context.is_held(id)) => {}
        Mode::BlueGreen => {
            update_offline(context, draft);
            let expected = draft.expected_ready(reachable);
            // With every new instance offline or awaited, the old ones are all that serves.
            let serving = stale(context, draft)
                .into_iter()
                .find(|id| draft.instances[id].is_serving());
            match serving.filter(|_| expected == 0 && desired > 0) {
                Some(id) => disruption::keep_indispensable(context, draft, id),
                None => advance_blue_green(context, draft, permits, expected),
            }
        }
    }
    if context.is_shard()
        && stale(context, draft).is_empty()
        && !upgrade::is_pending(context, draft)
        && is_baked(context, draft, draft.expected_ready(reachable))
    {
        draft.status.rollout = None;
        draft.status.serving = 0;
        draft.status.last_good = context.input.records.service.version;
    }
}

/// Whether the group has no rollout, or one with nothing to do for now, so that instances may be moved and trimmed.
pub(super) fn is_resting(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let is_starting = |instance: &Instance| {
        context.is_current(instance)
            && instance.intent() == InstanceIntent::Same
            && instance.state() != InstanceState::Ready
    };
    let is_held = |instance: &Instance| context.is_current(instance) || context.is_held(instance.id);
    draft.status.rollout.as_ref().is_none_or(|rollout| {
        let is_surging =
            context.spec.update.max_surge > 0 && draft.holders().chain(&draft.added).any(is_starting);
        rollout.mode() == Mode::Rolling && draft.holders().all(is_held) && !is_surging
    })
}

fn begin_group_rollout(context: &Context<'_>, draft: &mut Draft<'_>) {
    let service = &context.input.records.service;
    let existing = draft.status.rollout.as_ref();
    let is_ongoing = existing
        .is_some_and(|existing| existing.to == service.version && existing.restarts == service.restarts);
    let is_first = draft.instances.is_empty() && draft.status.last_good == 0;
    let from = stale(context, draft)
        .iter()
        .map(|id| draft.instances[id].version)
        .max();
    if is_ongoing || (existing.is_none() && !is_first && (from.is_none() || context.holds.is_waiting)) {
        return;
    }
    // Route to all ready instances again, even if a superseded rollout had just switched the traffic.
    draft.status.serving = 0;
    draft.status.rollout = Some(Rollout {
        from: from.unwrap_or(0),
        to: service.version,
        mode: context.spec.update.mode,
        restarts: service.restarts,
        started_ms: context.input.now_ms,
        is_rollback: context.holds.is_rollback,
        ..Rollout::default()
    });
}

/// Whether `expected` instances of the desired version have been ready for the bake time.
fn is_baked(context: &Context<'_>, draft: &Draft<'_>, expected: usize) -> bool {
    let serving = draft
        .holders()
        .filter(|instance| context.is_current(instance) && instance.is_serving() && !instance.is_reloading());
    let since_ms = serving.clone().map(|instance| instance.since_ms).max();
    serving.count() >= expected
        && since_ms.is_none_or(|since_ms| draft.has_elapsed(since_ms, context.spec.update.bake_ms()))
}

/// Moves instances to the desired version if its template is identical,
/// and to the desired restart count if that restart has been aborted.
fn adopt_equivalent_version(context: &Context<'_>, draft: &mut Draft<'_>) {
    let desired = context.input.records.service.version;
    let all = context.input.records;
    for instance in draft.instances.values_mut() {
        let is_same = all
            .version(instance.version)
            .is_some_and(|version| !context.spec.changes_instance(&version.spec, instance.ordinal));
        if instance.version != desired && is_same {
            instance.version = desired;
        }
        if context.holds.waives_restart {
            instance.restarts = all.service.restarts;
        }
    }
}

/// Makes the instance's next start use the desired version, and resets its failures and backoff.
pub(super) fn update_in_place(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let service = &context.input.records.service;
    draft.instances.entry(id).and_modify(|instance| {
        instance.version = service.version;
        instance.restarts = service.restarts;
        instance.failures_ms.clear();
        instance.start_ms = 0;
        instance.was_ready = false;
    });
}

/// Returns the instances that hold an ordinal and need replacing.
fn stale(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let stale = draft
        .instances
        .values()
        .filter(|instance| instance.holds_ordinal() && !context.is_current(instance));
    stale.map(|instance| instance.id).collect()
}

/// The stale instances that may be replaced now, in the order of their replacement.
fn replacement_order(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let mut stale = stale(context, draft);
    // The failure of a primary is committed first, because it changes the remaining steps of a plan.
    let is_failing_primary = |id: u64| id == draft.group.replication.primary && draft.has_transitioned(id);
    stale.retain(|id| !context.is_held(*id) && !is_failing_primary(*id));
    // Replace instances that are not ready first, then from the highest ordinal down, and the primary last.
    stale.sort_by_key(|id| {
        let instance = &draft.instances[id];
        (
            instance.id == draft.group.replication.primary && !has_no_process(instance),
            instance.state() == InstanceState::Ready,
            std::cmp::Reverse(instance.ordinal),
        )
    });
    stale
}

/// Moves the first replica that would get a permit to the front, so that a site or a zone whose budget is used up
/// does not hold up those elsewhere.
fn permitted_first(
    context: &Context<'_>,
    draft: &Draft<'_>,
    permits: &mut Permits,
    mut stale: Vec<u64>,
) -> Vec<u64> {
    let is_ready = |instance: &Instance| instance.state() == InstanceState::Ready;
    if context.spec.roles.is_none() || !draft.holders().all(is_ready) {
        return stale;
    }
    let primary = draft.group.replication.primary;
    let denial = permits.denial.clone();
    let denied = permits.denied.len();
    let replicas = stale.iter().take_while(|id| **id != primary);
    let permitted = replicas.copied().position(|id| {
        let action = permits::stop_action(context, &draft.instances[&id]);
        permits::would_permit(context, draft, permits, id, action)
    });
    if let Some(index) = permitted {
        stale[..=index].rotate_right(1);
        permits.denial = denial;
        permits.denied.truncate(denied);
    }
    stale
}

/// Advances a rolling update, in place or with surge instances. `reachable` of the `desired` instances can exist now.
fn advance_rolling(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    desired: usize,
    reachable: usize,
) {
    let update = &context.spec.update;
    let surge = update.max_surge as usize;
    // An old instance that a wave removed early would be replaced by another old one, without end.
    let max_unavailable = if context.holds.is_partial && surge > 0 {
        0
    } else {
        update.max_unavailable as usize
    };
    let stale = replacement_order(context, draft);
    let (reloaded, stale): (Vec<u64>, Vec<u64>) = stale.into_iter().partition(|id| {
        let instance = &draft.instances[id];
        !has_no_process(instance) && !reload::needs_restart(context, instance)
    });
    reload::begin_next(context, draft, &reloaded, count_unready_current(context, draft));
    if surge > 0 {
        add_surge(context, draft, &stale, reachable);
    }
    for id in permitted_first(context, draft, permits, stale) {
        let instance = &draft.instances[&id];
        let takes_requests = instance.state() == InstanceState::Ready;
        if takes_requests && !instance.is_serving() {
            // Its host may only be out of touch. It counts as unavailable until that is known.
            continue;
        }
        let serving = draft.holders().filter(|other| other.is_serving()).count();
        if takes_requests && serving + max_unavailable <= draft.expected_ready(reachable) {
            break;
        }
        if takes_requests && (!unsettled(context, draft).is_empty() || is_wave_awaited(context, draft)) {
            break;
        }
        if takes_requests && serving == 1 && desired > max_unavailable {
            disruption::keep_indispensable(context, draft, id);
            break;
        }
        if !takes_requests
            && !context.holds.is_rollback
            && count_unready_current(context, draft) >= max_unavailable.max(surge).max(1)
        {
            // Limit how many instances a bad version can take over before one of them is ready.
            break;
        }
        if surge > 0 && takes_requests {
            let action = permits::stop_action(context, &draft.instances[&id]);
            if !permits::take_permit(context, draft, permits, id, action) {
                continue;
            }
            draft.edit(id, |old| old.set_intent(InstanceIntent::Gone));
        }
        if is_leftover(context, draft, id, desired) {
            draft.edit(id, |leftover| leftover.set_intent(InstanceIntent::Gone));
        } else if has_no_process(&draft.instances[&id]) {
            update_in_place(context, draft, id);
            if draft.instances[&id].state() == InstanceState::Failed {
                draft.transition(
                    id,
                    InstanceState::Pending,
                    Cause::Requested,
                    "retrying with the desired version",
                );
            }
        } else if surge == 0 && !prefetch::has_artifacts(context, draft, id) {
            break;
        } else {
            disruption::stop_for(context, draft, permits, id, StopReason::Rollout);
            // The primary's turn must not come before that of a replica that had to wait.
            if context.spec.roles.is_some() && !draft.has_transitioned(id) {
                break;
            }
        }
    }
}

/// Whether an updated instance in a site that is cut off still takes up room in a wave that counts instances.
fn is_wave_awaited(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let is_awaited = |instance: &Instance| {
        let host = context.input.hosts.get(&instance.host);
        context.is_current(instance) && host.is_some_and(|host| sites::is_awaited(instance, host))
    };
    let holds = &context.holds;
    holds.is_partial && !holds.is_by_site && !holds.is_rollback && draft.instances.values().any(is_awaited)
}

/// The updated instances that may yet exit at their start. Without a probe, they are ready for a moment even then.
pub(super) fn unsettled(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let spec = context.spec;
    if context.holds.is_rollback || spec.launch.probe.is_some() || spec.roles.is_some() {
        return Vec::new();
    }
    let settle_ms = SETTLE_MS.min(spec.update.bake_ms());
    draft.ids(|instance| {
        let is_updated = instance.holds_ordinal() && context.is_current(instance) && instance.is_serving();
        is_updated && !draft.has_elapsed(instance.since_ms, settle_ms)
    })
}

/// Whether a stale instance is the surge of a version that is rolled back, and would be restarted only to be removed.
fn is_leftover(context: &Context<'_>, draft: &Draft<'_>, id: u64, desired: usize) -> bool {
    let instance = &draft.instances[&id];
    context.holds.is_rollback
        && !context.holds.is_partial
        && has_no_process(instance)
        && !instance.pinned
        && instance.intent() == InstanceIntent::Same
        && draft.holders().filter(|other| context.is_current(other)).count() >= desired
}

/// Adds instances of the target beside the `stale` ones that may be replaced.
fn add_surge(context: &Context<'_>, draft: &mut Draft<'_>, stale: &[u64], desired: usize) {
    let room = (desired + context.spec.update.max_surge as usize).saturating_sub(count_for_surge(draft));
    let mut replaced: Vec<&Instance> = stale.iter().map(|id| &draft.instances[id]).collect();
    if context.holds.is_partial {
        // A wave must not start more instances than it has. Those that are not ready are replaced in place.
        replaced.retain(|old| old.is_serving());
        replaced.drain(
            ..draft
                .holders()
                .count()
                .saturating_sub(desired)
                .min(replaced.len()),
        );
    }
    let site = |old: &Instance| {
        if context.holds.is_by_site {
            old.site.clone()
        } else {
            String::new()
        }
    };
    let sites: Vec<String> = replaced.into_iter().take(room).map(site).collect();
    for site in sites {
        count::add_target(context, draft, &site);
    }
}

/// Counts the instances that matter for the surge limit, including removed ones that have not stopped
/// yet.
pub(super) fn count_for_surge(draft: &Draft<'_>) -> usize {
    use InstanceState::*;
    let runs = |instance: &Instance| {
        let state = instance.state();
        matches!(
            state,
            Provisioning | Starting | Ready | NotReady | Draining | Terminating
        )
    };
    let counted = draft
        .instances
        .values()
        .filter(|instance| instance.holds_ordinal() || runs(instance));
    counted.count() + draft.added.len()
}

/// Counts up-to-date instances that should be ready but are not yet. One that passes its probe and only lacks a primary
/// does not count, or the failed primary that it is waiting for would never get its fix.
fn count_unready_current(context: &Context<'_>, draft: &Draft<'_>) -> usize {
    let lacks_only_primary = |instance: &Instance| {
        let report = election::live(context, draft, instance.id);
        draft.group.lacks_primary(context.spec)
            && report.is_some_and(|report| report.process == ProcessStatus::Running { ready: true })
    };
    let new = draft
        .holders()
        .filter(|instance| context.is_current(instance) && instance.intent() != InstanceIntent::Offline);
    new.filter(|instance| instance.state() != InstanceState::Ready && !lacks_only_primary(instance))
        .count()
        + draft.added.len()
}

/// Updates offline instances in place, so that they run the desired version when they come back.
fn update_offline(context: &Context<'_>, draft: &mut Draft<'_>) {
    for id in stale(context, draft) {
        let instance = &draft.instances[&id];
        if instance.intent() == InstanceIntent::Offline && has_no_process(instance) {
            update_in_place(context, draft, id);
        }
    }
}

/// Advances a blue-green update: starts the new instances, switches traffic, and removes the old
/// instances after the bake time.
fn advance_blue_green(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits, desired: usize) {
    let new = draft
        .holders()
        .filter(|instance| context.is_current(instance) && instance.intent() != InstanceIntent::Offline);
    let ready = new.clone().filter(|instance| instance.is_serving()).count();
    let missing = desired.saturating_sub(new.count());
    let no_old_ready = !draft
        .instances
        .values()
        .any(|instance| !context.is_current(instance) && instance.state() == InstanceState::Ready);
    if !context.holds.is_partial {
        for _ in 0..missing {
            count::add_target(context, draft, "");
        }
    }
    // Switch early if no old instance is ready: partial capacity is better than none.
    if ready >= desired || (no_old_ready && ready > 0) {
        draft.status.serving = context.input.records.service.version;
    }
    if is_baked(context, draft, desired) && (!context.holds.keeps_blue || desired == 0) {
        for id in stale(context, draft) {
            if draft.instances[&id].intent() != InstanceIntent::Offline {
                draft.edit(id, |old| old.set_intent(InstanceIntent::Gone));
                disruption::stop(
                    context,
                    draft,
                    permits,
                    id,
                    "traffic switched to the new instances",
                );
            }
        }
    }
}

/// Whether the instance has no process, so that its version can be changed in place.
fn has_no_process(instance: &Instance) -> bool {
    match instance.state() {
        InstanceState::Pending | InstanceState::Offline | InstanceState::Failed => true,
        InstanceState::Provisioning
        | InstanceState::Starting
        | InstanceState::Ready
        | InstanceState::NotReady
        | InstanceState::Draining
        | InstanceState::Terminating
        | InstanceState::Quarantined
        | InstanceState::Lost => false,
    }
}
