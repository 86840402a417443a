//! Moves running instances to a version that differs only in files, hooks or the role probe.
//!
//! Their processes stay, but a wrong setting or hook can do as much harm as a wrong program. So they go one at a time and
//! within the exposure, and an instance counts as updated only once its agent has applied the version.

use service_machine::{Instance, InstanceState};

use super::{Context, Draft, ObservedInstance, election};

/// How long rendering the files or `reconfigure` may keep failing before the version has failed.
const FAILURE_MS: u64 = 10_000;

/// Whether a stale instance needs another process to become current.
pub(super) fn needs_restart(context: &Context<'_>, instance: &Instance) -> bool {
    let all = context.input.records;
    instance.restarts != all.service.restarts
        || all
            .version(instance.version)
            .is_none_or(|version| context.spec.restarts_instance(&version.spec, instance.ordinal))
}

/// Ends the reloads that have taken effect, and fails the rollout if one keeps failing.
pub(super) fn observe_reloads(context: &Context<'_>, draft: &mut Draft<'_>) {
    for id in draft.ids(Instance::is_reloading) {
        let instance = &draft.instances[&id];
        let since_ms = instance.reloading_since_ms;
        let is_target = context.is_current(instance);
        let report = election::live(context, draft, id);
        let has_version = |report: &ObservedInstance| {
            let applied = report.applied_version;
            applied.is_none_or(|version| version == instance.version)
        };
        let is_applied = report.is_some_and(|report| has_version(report) && !report.needs_restart);
        // One that only waits for its restart can have errors that are not the version's, as during a switchover.
        let is_failing = report.is_some_and(|report| !has_version(report) && !report.hook_error.is_empty());
        // Its next process starts with the new files.
        if is_applied || !instance.state().should_run() {
            draft.edit(id, |reloaded| reloaded.reloading_since_ms = 0);
        } else if is_target
            && is_failing
            && draft.has_elapsed(since_ms, FAILURE_MS)
            && let Some(rollout) = &mut draft.status.rollout
        {
            rollout.failures = rollout.failures.max(context.spec.update.max_failures());
        }
    }
}

/// Whether a reload brings only other secrets. A new member may be unready just because the primary lacks its password.
fn changes_only_secrets(context: &Context<'_>, instance: &Instance) -> bool {
    let old = context.input.records.version(instance.version);
    old.is_some_and(|old| context.spec.changes_only_secrets(&old.spec))
}

/// Gives the desired version to the first of `stale` once the previous instance has applied it, and in a rollback to all.
/// While `unready` instances with that version are not ready, it goes only to those that have nothing to lose.
pub(super) fn begin_next(context: &Context<'_>, draft: &mut Draft<'_>, stale: &[u64], unready: usize) {
    for id in stale {
        let is_applying = |other: &Instance| {
            context.is_current(other)
                && other.is_reloading()
                && election::live(context, draft, other.id).is_some()
        };
        let instance = &draft.instances[id];
        let is_at_risk = unready > 0
            && instance.state() == InstanceState::Ready
            && !changes_only_secrets(context, instance);
        if !context.holds.is_rollback && (is_at_risk || draft.holders().any(is_applying)) {
            return;
        }
        draft.edit(*id, |instance| {
            instance.version = context.input.records.service.version;
            instance.reloading_since_ms = context.input.now_ms.max(1);
        });
    }
}
