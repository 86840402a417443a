//! Tells a stage whether it is the turn of its [`Operation`].

use service_machine::upgrade::UpgradePhase;
use service_machine::workload::hook;
use service_machine::{Instance, InstanceIntent, InstanceState, Spec};
use types::injected_bug::{self, InjectedBug};

use super::place::is_unplaceable;
use super::{Context, Draft, Goal, election, reload, relocate};
use crate::change::is_leaving;
use crate::operation::{GroupView, Operation, next_operation};

/// Whether `operation` may begin to disrupt an instance. One that is not ready has nothing to lose.
pub(super) fn may_begin(
    context: &Context<'_>,
    draft: &Draft<'_>,
    operation: Operation,
    instance: &Instance,
) -> bool {
    instance.state() != InstanceState::Ready || is_turn_of(context, draft, operation)
}

pub(super) fn is_turn_of(context: &Context<'_>, draft: &Draft<'_>, operation: Operation) -> bool {
    if injected_bug::is_enabled(InjectedBug::PrimaryStoppedEarly) {
        return true;
    }
    context.spec.roles.is_none() || next_operation(&view(context, draft)) == Some(operation)
}

fn view(context: &Context<'_>, draft: &Draft<'_>) -> GroupView {
    let acks = |spec: &Spec| spec.roles.as_ref().map_or(0, |roles| roles.acks);
    let desired = context.desired().unwrap_or(0);
    let size = draft.holders().count() + draft.added.len();
    let mut online = draft
        .holders()
        .filter(|instance| instance.intent() == InstanceIntent::Same);
    // A plan shows the committed records, so a step of it begins only once the end of the previous one is committed.
    let is_joining = |instance: &Instance| {
        let is_ready = instance.state() == InstanceState::Ready;
        (is_ready && draft.has_transitioned(instance.id)) || (!instance.has_run && !is_unplaceable(instance))
    };
    let mut stored_and_planned = context.stored.iter().copied().chain(draft.instances.values());
    let is_stale = |instance: &Instance| {
        !context.is_current(instance)
            && !context.is_held(instance.id)
            && reload::needs_restart(context, instance)
    };
    let task = draft.group.task.as_ref();
    let upgrade = draft.group.upgrade.as_ref();
    GroupView {
        retires: context.goal == Goal::Delete || task.is_some_and(|task| task.hook == hook::SHARD_REMOVE),
        pauses: context.goal == Goal::Pause,
        acks: acks(context.part(draft.group.version).unwrap_or(context.spec)),
        desired_acks: acks(context.spec),
        has_too_few: size < desired || (size == desired && online.clone().any(is_joining)),
        has_too_many: (size > desired && !context.holds.keeps_size) || stored_and_planned.any(is_leaving),
        has_stale: draft.status.rollout.is_some() && draft.holders().any(is_stale),
        has_pending_option: draft
            .holders()
            .any(|instance| has_pending_option(context, draft, instance)),
        upgrades: !context.holds.is_paused && upgrade.is_some_and(|own| own.phase() != UpgradePhase::Failed),
        has_misplaced: online.any(|instance| relocate::is_due(context, instance)),
    }
}

/// Whether an instance has a file that takes effect only with a restart. A primary that a roll has yet to restart waits for
/// that, even while it is held, so that it hands over only once and after its replicas.
pub(super) fn has_pending_option(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    let awaits_roll = instance.id == draft.group.replication.primary
        && instance.state() == InstanceState::Ready
        && !context.is_current(instance)
        && reload::needs_restart(context, instance);
    !awaits_roll && election::live(context, draft, instance.id).is_some_and(|report| report.needs_restart)
}
