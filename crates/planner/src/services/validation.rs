//! Has the target's `validate` hook check it on one running member, before any member gets it.

use service_machine::workload::hook;
use service_machine::{Instance, InstanceState};

use super::decision::Decision;
use super::{Context, Draft, restarts};

/// Failed attempts after which the target counts as rejected. One failure may be a timeout.
const ATTEMPTS: u32 = 2;
/// How long a target waits for a change of primary to end. After that it may be the repair, and needs no validation.
const ELECTION_MS: u64 = 30_000;

/// Whether the target has yet to be accepted. A rollback and the repair of a group without a primary do not wait for that.
pub(super) fn is_due(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let target = context.directive.version;
    let is_waiting = |instance: &Instance| {
        instance.version != target
            && instance.state() == InstanceState::Ready
            && !context.is_held(instance.id)
    };
    context.spec.hooks.contains_key(hook::VALIDATE)
        && draft.group.validated != target
        && !context.holds.is_rollback
        && !draft.group.lacks_primary(context.spec)
        && draft.holders().any(is_waiting)
}

/// Ends the section unless instances may get the target, and fails the rollout once the hook has rejected it.
pub(super) fn admit_target(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !is_due(context, draft) {
        return Vec::from_iter(awaits_election(context, draft).then_some(Decision::EndSection));
    }
    let task = draft.group.task.as_ref();
    if task.is_some_and(|task| task.version == context.directive.version && task.failures >= ATTEMPTS) {
        return vec![restarts::fail_rollout(context), Decision::EndSection];
    }
    vec![Decision::EndSection]
}

/// Whether the target cannot be validated yet, because the group is changing its primary or has only just done so.
fn awaits_election(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let target = context.directive.version;
    let since_ms = draft.group.replication.since_ms;
    context.spec.hooks.contains_key(hook::VALIDATE)
        && draft.group.validated != target
        && !context.holds.is_rollback
        && draft.group.replication.term > 1
        && draft.holders().all(|instance| instance.version != target)
        && !draft.has_elapsed(since_ms, ELECTION_MS)
}
