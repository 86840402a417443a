//! Replaces the instances that run another version or predate a restart request, as far as the holds allow.
//!
//! - A rolling update replaces a few instances at a time. It restarts them in place within `max_unavailable`,
//!   or starts up to `max_surge` new instances before it removes old ones.
//! - A blue-green update starts a full set of new instances, switches all traffic to them when they are
//!   ready, and removes the old ones after the bake time.
//! - An instance whose process can stay is given its new files and hooks by [`reload`].
//!
//! Instances that are awaited in a site that is cut off count as neither desired nor unavailable, so the other sites are
//! updated without them. [`crate::rollout`] begins and ends the rollout of the service. A group of a component also has one of
//! its own, which marks its turn and counts its failures.

mod blue_green;

use service_machine::spec::Mode;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, Rollout, StopReason};

use super::decision::{Decision, Field, StatusField, StopCause};
use super::draft::Stage;
use super::prefetch::Artifacts;
use super::{
    Context, Draft, ProcessStatus, count, disruption, election, permits, prefetch, reload, sites, turn,
    upgrade, validation,
};
use crate::operation::Operation;

/// How long an updated instance without a readiness probe must have run before another is stopped, at most the bake time.
const SETTLE_MS: u64 = 2000;

pub(super) const REPLACE: &[Stage] = &[
    Stage::Each(adopt_equivalent_version),
    Stage::Each(reload::observe_reload),
    Stage::Each(prefetch::end_finished),
    Stage::Once(super::end_unless_running),
    Stage::Once(begin_group_rollout),
    Stage::Once(demote_primary),
    Stage::Once(end_without_rollout),
    Stage::Once(validation::admit_target),
    Stage::Selected(reloaded, begin_reload),
    Stage::Once(add_surge),
    Stage::Once(name_denials),
    Stage::Selected(restarted, restart_next),
    Stage::Once(update_offline),
    Stage::Once(blue_green::advance),
    Stage::Once(end_group_rollout),
];

fn end_without_rollout(_context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    Vec::from_iter(draft.status.rollout.is_none().then_some(Decision::EndSection))
}

fn demote_primary(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let (Some(primary), true) = (
        draft.instances.get(&draft.group.replication.primary),
        context.holds.demotes_primary,
    ) else {
        return Vec::new();
    };
    let step =
        disruption::hand_over_if_permitted(context, draft, primary, permits::stop_action(context, primary));
    step.map_or(Vec::new(), |step| step.decisions(primary.id))
}

/// How the stale instances are replaced now. `None` while a blue-green update is held.
fn strategy(context: &Context<'_>, draft: &Draft<'_>) -> Option<Mode> {
    if draft.status.rollout.as_ref()?.mode() == Mode::Rolling {
        return Some(Mode::Rolling);
    }
    let stale = stale(context, draft);
    if !stale.is_empty()
        && stale
            .iter()
            .all(|id| !reload::needs_restart(context, &draft.instances[id]))
    {
        return Some(Mode::Rolling);
    }
    (!stale.iter().any(|id| context.is_held(*id))).then_some(Mode::BlueGreen)
}

/// How many of the desired instances can exist now.
fn reachable(context: &Context<'_>, draft: &Draft<'_>) -> usize {
    let desired = context.desired().unwrap_or(0);
    desired.saturating_sub(sites::awaited_instances(context, draft).len())
}

fn end_group_rollout(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let has_ended = context.is_shard()
        && stale(context, draft).is_empty()
        && !upgrade::is_pending(context, draft)
        && is_baked(context, draft, draft.expected_ready(reachable(context, draft)));
    if !has_ended {
        return Vec::new();
    }
    let version = context.directive.version;
    let fields = [
        StatusField::Rollout(None),
        StatusField::Serving(0),
        StatusField::LastGood(version),
    ];
    fields.map(Decision::Status).into()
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

fn begin_group_rollout(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let directive = context.directive;
    let existing = draft.status.rollout.as_ref();
    let is_ongoing = existing
        .is_some_and(|existing| existing.to == directive.version && existing.restarts == directive.restarts);
    if !context.is_shard() || is_ongoing {
        return Vec::new();
    }
    let is_first = draft.instances.is_empty() && draft.status.last_good == 0;
    let from = stale(context, draft)
        .iter()
        .map(|id| draft.instances[id].version)
        .max();
    if existing.is_none() && !is_first && (from.is_none() || context.holds.is_waiting) {
        return Vec::new();
    }
    let rollout = Rollout {
        from: from.unwrap_or(0),
        to: directive.version,
        mode: context.spec.update.mode,
        restarts: directive.restarts,
        started_ms: context.input.now_ms,
        is_rollback: context.holds.is_rollback,
        ..Rollout::default()
    };
    // Route to all ready instances again, even if a superseded rollout had just switched the traffic.
    [StatusField::Serving(0), StatusField::Rollout(Some(rollout))]
        .map(Decision::Status)
        .into()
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

/// Moves an instance to the desired version if its template is identical,
/// and to the desired restart count if that restart has been aborted.
fn adopt_equivalent_version(context: &Context<'_>, _draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let directive = context.directive;
    let mut decisions = Vec::new();
    let is_same = |own| !context.spec.changes_instance(own, instance.ordinal);
    if instance.version != directive.version && context.part(instance.version).is_some_and(is_same) {
        decisions.push(Decision::Set(instance.id, Field::Version(directive.version)));
        decisions.extend(reload::await_acks(context, instance));
    }
    if context.holds.waives_restart && instance.restarts != directive.restarts {
        decisions.push(Decision::Set(instance.id, Field::Restarts(directive.restarts)));
    }
    decisions
}

/// Makes the instance's next start use the desired version, and resets its failures and backoff.
pub(super) fn update_in_place(context: &Context<'_>, id: u64) -> Vec<Decision> {
    let fields = [
        Field::Version(context.directive.version),
        Field::Restarts(context.directive.restarts),
        Field::Failures(Vec::new()),
        Field::StartAt(0),
        Field::WasReady(false),
    ];
    fields.map(|field| Decision::Set(id, field)).into()
}

/// Returns the instances that hold an ordinal and need replacing.
fn stale(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let stale = draft
        .instances
        .values()
        .filter(|instance| instance.holds_ordinal() && !context.is_current(instance));
    stale.map(|instance| instance.id).collect()
}

/// The stale instances that a rolling update may replace now, in their order: those that it `reloads`, or the others.
fn replacement_order(context: &Context<'_>, draft: &Draft<'_>, reloads: bool) -> Vec<u64> {
    if strategy(context, draft) != Some(Mode::Rolling) {
        return Vec::new();
    }
    let mut stale = stale(context, draft);
    let is_reloaded =
        |instance: &Instance| !has_no_process(instance) && !reload::needs_restart(context, instance);
    // The failure of a primary is committed first, because it changes the remaining steps of a plan.
    let is_failing_primary = |id: u64| id == draft.group.replication.primary && draft.has_transitioned(id);
    stale.retain(|id| {
        !context.is_held(*id) && !is_failing_primary(*id) && is_reloaded(&draft.instances[id]) == reloads
    });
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

fn reloaded(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    replacement_order(context, draft, true)
}

fn begin_reload(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    reload::begin(context, draft, instance, count_unready_current(context, draft))
}

/// What the guard says about each of the `stale` replicas that precede the primary, if all members are ready.
fn replica_permissions(context: &Context<'_>, draft: &Draft<'_>, stale: &[u64]) -> Vec<permits::Permission> {
    let is_ready = |instance: &Instance| instance.state() == InstanceState::Ready;
    if context.spec.roles.is_none() || !draft.holders().all(is_ready) {
        return Vec::new();
    }
    let replicas = stale
        .iter()
        .take_while(|id| **id != draft.group.replication.primary);
    let ask = |replica| permits::ask(context, draft, replica, permits::stop_action(context, replica));
    replicas.map(|id| ask(&draft.instances[id])).collect()
}

/// If no replica would get a permit, the group waits for the first that does.
fn name_denials(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !draft.permits.gate.requires_permits() {
        return Vec::new();
    }
    let permissions = replica_permissions(context, draft, &replacement_order(context, draft, false));
    if permissions.iter().any(permits::Permission::is_given) {
        return Vec::new();
    }
    permissions
        .into_iter()
        .filter_map(permits::Permission::decision)
        .collect()
}

/// The first replica that would get a permit is at the front, so that a site or a zone whose budget is used up
/// does not hold up those elsewhere.
fn restarted(context: &Context<'_>, draft: &Draft<'_>) -> Vec<u64> {
    let mut stale = replacement_order(context, draft, false);
    let permissions = replica_permissions(context, draft, &stale);
    if let Some(index) = permissions.iter().position(permits::Permission::is_given) {
        stale[..=index].rotate_right(1);
    }
    stale
}

/// The decisions that keep a rolling update from replacing an instance now; `None` if it may.
fn hold_back(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<Vec<Decision>> {
    let update = &context.spec.update;
    let surge = update.max_surge as usize;
    // An old instance that a wave removed early would be replaced by another old one, without end.
    let max_unavailable = if context.holds.is_partial && surge > 0 {
        0
    } else {
        update.max_unavailable as usize
    };
    if instance.state() != InstanceState::Ready {
        // Limit how many instances a bad version can take over before one of them is ready.
        let limit = max_unavailable.max(surge).max(1);
        let has_enough = !context.holds.is_rollback && count_unready_current(context, draft) >= limit;
        return has_enough.then(|| vec![Decision::EndStage]);
    }
    if !instance.is_serving() {
        // Its host may only be out of touch. It counts as unavailable until that is known.
        return Some(Vec::new());
    }
    let serving = draft.holders().filter(|other| other.is_serving()).count();
    if serving + max_unavailable <= draft.expected_ready(reachable(context, draft))
        || !unsettled(context, draft).is_empty()
        || is_wave_awaited(context, draft)
        || !turn::is_turn_of(context, draft, Operation::Roll)
    {
        return Some(vec![Decision::EndStage]);
    }
    let is_last = serving == 1 && context.desired() > Some(max_unavailable);
    is_last.then(|| {
        vec![
            Decision::Wait(disruption::indispensable(context, instance)),
            Decision::EndStage,
        ]
    })
}

/// Advances a rolling update by one instance, in place or with a surge instance.
fn restart_next(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    if let Some(decisions) = hold_back(context, draft, instance) {
        return decisions;
    }
    let id = instance.id;
    let cause = StopCause::Known(StopReason::Rollout);
    let has_surge = context.spec.update.max_surge > 0;
    if has_surge && instance.state() == InstanceState::Ready {
        let action = permits::stop_action(context, instance);
        return permits::ask(context, draft, instance, action).then([Decision::Remove(id, cause)]);
    }
    if is_leftover(context, draft, instance) {
        return vec![Decision::Remove(id, cause)];
    }
    if has_no_process(instance) {
        let mut decisions = update_in_place(context, id);
        // One that has only just failed is retried by the next pass, because it then has no failures.
        if instance.state() == InstanceState::Failed && !draft.has_transitioned(id) {
            let text = "retrying with the desired version";
            decisions.push(Decision::transition(
                id,
                InstanceState::Pending,
                Cause::Requested,
                text,
            ));
        }
        return decisions;
    }
    if !has_surge && let Artifacts::Awaited(mut decisions) = prefetch::artifacts(context, instance) {
        decisions.push(Decision::EndStage);
        return decisions;
    }
    let mut decisions = disruption::stop(context, draft, instance, cause);
    let stops = decisions
        .iter()
        .any(|decision| matches!(decision, Decision::Transition { .. }));
    // The primary's turn must not come before that of a replica that had to wait.
    if context.spec.roles.is_some() && !stops {
        decisions.push(Decision::EndStage);
    }
    decisions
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
fn is_leftover(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    context.holds.is_rollback
        && !context.holds.is_partial
        && has_no_process(instance)
        && !instance.pinned
        && instance.intent() == InstanceIntent::Same
        && draft.holders().filter(|other| context.is_current(other)).count() >= context.desired().unwrap_or(0)
}

/// Adds instances of the target beside the stale ones that may be replaced.
fn add_surge(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if context.spec.update.max_surge == 0 {
        return Vec::new();
    }
    let stale = replacement_order(context, draft, false);
    let desired = reachable(context, draft);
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
    let replaced = replaced.into_iter().take(room);
    let sites: Vec<&str> = replaced
        .map(|old| if context.holds.is_by_site { &*old.site } else { "" })
        .collect();
    count::add(context, draft, context.directive.version, &sites)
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
fn update_offline(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if strategy(context, draft) != Some(Mode::BlueGreen) {
        return Vec::new();
    }
    let is_offline = |id: &u64| {
        let instance = &draft.instances[id];
        instance.intent() == InstanceIntent::Offline && has_no_process(instance)
    };
    let offline = stale(context, draft).into_iter().filter(is_offline);
    offline.flat_map(|id| update_in_place(context, id)).collect()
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
