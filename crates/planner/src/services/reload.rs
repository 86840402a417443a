//! Moves running instances to a version that differs only in files, hooks or the role probe.
//!
//! Their processes stay, but a wrong setting or hook can do as much harm as a wrong program. So they go one at a time and
//! within the exposure, and an instance counts as updated only once its agent has applied the version.

use service_machine::{Instance, InstanceState, Spec};

use super::decision::{Decision, Field};
use super::{Context, Draft, ObservedInstance, election, restarts};

/// How long rendering the files or `reconfigure` may keep failing before the version has failed.
const FAILURE_MS: u64 = 10_000;

/// Whether a stale instance needs another process to become current.
pub(super) fn needs_restart(context: &Context<'_>, instance: &Instance) -> bool {
    instance.restarts != context.directive.restarts
        || context
            .part(instance.version)
            .is_none_or(|own| context.spec.restarts_instance(own, instance.ordinal))
}

/// Ends a reload that has taken effect, and fails the rollout if it keeps failing.
pub(super) fn observe_reload(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    if !instance.is_reloading() {
        return Vec::new();
    }
    let report = election::live(context, draft, instance.id);
    let has_version = |report: &ObservedInstance| {
        let applied = report.applied_version;
        applied.is_none_or(|version| version == instance.version)
    };
    let is_applied = report.is_some_and(|report| has_version(report) && !report.needs_restart);
    // One that only waits for its restart can have errors that are not the version's, as during a switchover.
    let is_failing = report.is_some_and(|report| !has_version(report) && !report.hook_error.is_empty());
    // Its next process starts with the new files.
    if is_applied || !instance.state().should_run() {
        vec![Decision::Set(instance.id, Field::ReloadingSince(0))]
    } else if context.is_current(instance)
        && is_failing
        && draft.has_elapsed(instance.reloading_since_ms, FAILURE_MS)
    {
        vec![restarts::fail_rollout(context)]
    } else {
        Vec::new()
    }
}

/// `acks` is a setting, which all members get at once. It counts as a reload, because it holds only once the database has it.
pub(super) fn await_acks(context: &Context<'_>, instance: &Instance) -> Option<Decision> {
    let acks = |part: &Spec| part.roles.as_ref().map(|roles| roles.acks);
    let is_changed = context.part(instance.version).and_then(acks) != acks(context.spec);
    let since = Field::ReloadingSince(context.input.now_ms.max(1));
    (is_changed && instance.state().should_run()).then_some(Decision::Set(instance.id, since))
}

/// Whether a reload brings only other secrets. A new member may be unready just because the primary lacks its password.
fn changes_only_secrets(context: &Context<'_>, instance: &Instance) -> bool {
    let old = context.part(instance.version);
    old.is_some_and(|old| context.spec.changes_only_secrets(old))
}

/// Gives the desired version to a stale instance once the previous one has applied it, and in a rollback to all.
/// While `unready` instances with that version are not ready, it goes only to those that have nothing to lose.
pub(super) fn begin(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    unready: usize,
) -> Vec<Decision> {
    let is_applying = |other: &Instance| {
        context.is_current(other)
            && other.is_reloading()
            && election::live(context, draft, other.id).is_some()
    };
    let is_at_risk =
        unready > 0 && instance.state() == InstanceState::Ready && !changes_only_secrets(context, instance);
    if !context.holds.is_rollback && (is_at_risk || draft.holders().any(is_applying)) {
        return vec![Decision::EndStage];
    }
    vec![
        Decision::Set(instance.id, Field::Version(context.directive.version)),
        Decision::Set(instance.id, Field::ReloadingSince(context.input.now_ms.max(1))),
    ]
}
