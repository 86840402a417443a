//! Derives the service's health, phase and problems, for operators and for clients that wait for a change.

use service_machine::{
    Cause, Health, Instance, InstanceState, PRIMARY_DOWN, Phase, ReasonKind, instance_name,
};

use super::decision::{Decision, Field, GroupField, StatusField};
use super::{Context, Draft, Goal, ProcessStatus, election};
use crate::reason::Reason;

pub(super) fn update_status(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let goal = context.goal;
    let in_state = |state: InstanceState| {
        move |instance: &&Instance| instance.holds_ordinal() && instance.state() == state
    };
    // It keeps its state until its host is lost, so that nothing stops it for being broken.
    let dead_primary = election::is_primary_dead(context, draft).then_some(draft.group.replication.primary);
    let ready = draft
        .instances
        .values()
        .filter(in_state(InstanceState::Ready))
        .filter(|instance| Some(instance.id) != dead_primary)
        .count();
    let health = match goal {
        Goal::Run(0) | Goal::Pause | Goal::Delete => Health::Idle,
        Goal::Run(target) if context.is_shard() && ready + draft.expected_ready(target) == 0 => Health::Idle,
        Goal::Run(target) if ready >= draft.expected_ready(target) => Health::Ready,
        Goal::Run(_) if ready > 0 => Health::Degraded,
        Goal::Run(_) => Health::NoneReady,
    };
    let current = draft.status.phase();
    let (target, intermediate) = phase(context, draft, goal);
    let next = [target, intermediate]
        .into_iter()
        .find(|next| current.can_transition_to(*next));
    let has_started =
        context.is_running() && (draft.group.started || matches!(health, Health::Ready | Health::Idle));
    let mut decisions = label_dead_primary(draft, dead_primary);
    decisions.extend([
        Decision::Status(StatusField::Health(health)),
        Decision::Status(StatusField::Phase(next.unwrap_or(current))),
        Decision::Group(GroupField::Started(has_started)),
    ]);
    decisions
}

fn label_dead_primary(draft: &Draft<'_>, dead_primary: Option<u64>) -> Vec<Decision> {
    let label = |instance: &Instance| {
        let text = match Some(instance.id) == dead_primary {
            true if instance.state() == InstanceState::Ready => PRIMARY_DOWN,
            false if instance.text == PRIMARY_DOWN => "",
            _ => return None,
        };
        Some(Decision::Set(instance.id, Field::Text(text.to_owned())))
    };
    draft.instances.values().filter_map(label).collect()
}

/// Returns the target phase, and the intermediate phase to use if the target cannot be entered directly.
fn phase(context: &Context<'_>, draft: &Draft<'_>, goal: Goal) -> (Phase, Phase) {
    let is_stopped = |id: u64| {
        let report = context.input.reports.get(&id);
        report.is_some_and(|report| !matches!(report.process, ProcessStatus::Running { .. }))
    };
    let is_inactive = |instance: &Instance| match instance.state() {
        InstanceState::Quarantined => is_stopped(instance.id),
        state => matches!(
            state,
            InstanceState::Offline | InstanceState::Failed | InstanceState::Lost
        ),
    };
    // A group's volumes outlive it, but a service ends only once its hosts have erased them.
    let is_erased = context.input.records.volumes.is_empty() && draft.plan.volumes.is_empty();
    let has_volumes = !context.is_shard() && !is_erased;
    match goal {
        Goal::Delete if draft.instances.is_empty() && !has_volumes => (Phase::Terminated, Phase::Terminating),
        Goal::Delete => (Phase::Terminating, Phase::Terminating),
        Goal::Pause if draft.instances.values().all(is_inactive) => (Phase::Stopped, Phase::Stopping),
        Goal::Pause => (Phase::Stopping, Phase::Stopping),
        Goal::Run(_) => match &draft.status.rollout {
            None => (Phase::Running, Phase::Initializing),
            Some(rollout) if rollout.is_rollback => (Phase::RollingBack, Phase::Initializing),
            Some(_) if draft.status.last_good != 0 => (Phase::Updating, Phase::Initializing),
            Some(_) => (Phase::Initializing, Phase::Updating),
        },
    }
}

/// What is wrong with the group. The cause of an unavailable instance says more than the budget that it uses up.
pub(super) fn problems(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Reason> {
    let of_instance = |instance: &Instance, kind: ReasonKind, text: &str| Reason::Instance {
        name: instance_name(instance),
        kind,
        text: text.to_owned(),
    };
    let hook_error = draft.instances.values().find_map(|instance| {
        let report =
            election::live(context, draft, instance.id).filter(|report| !report.hook_error.is_empty())?;
        Some(of_instance(instance, ReasonKind::HookFailing, &report.hook_error))
    });
    let is_rollback = draft
        .status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_rollback);
    let is_requested = |instance: &Instance| {
        instance.state() == InstanceState::Pending
            && instance.cause() == Cause::Requested
            && draft.has_transitioned(instance.id)
    };
    // The reason for a rollback already covers the failed version.
    let mut instances = draft
        .instances
        .values()
        .filter(|instance| !is_requested(instance))
        .filter(|instance| {
            !is_rollback || context.is_current(instance) || instance.state() == InstanceState::Lost
        });
    let driver_error = draft.holders().find_map(|instance| {
        let error = context.driver_error(instance.host)?;
        Some(of_instance(instance, ReasonKind::HostUnreachable, &error))
    });
    let mut problems: Vec<Reason> = hook_error
        .into_iter()
        .chain(draft.blocked.clone())
        .chain(driver_error)
        .collect();
    if problems.is_empty() {
        problems.extend(
            instances.find_map(|instance| Some(of_instance(instance, problem_of(instance)?, &instance.text))),
        );
    }
    if let Some(denial) = draft.permits.denial.clone() {
        let is_first = problems
            .iter()
            .all(|problem| is_replaced_loss(draft.status.health(), problem.kind()));
        problems.insert(if is_first { 0 } else { problems.len() }, denial);
    }
    problems.splice(..0, election::outage(context, draft));
    // A new start has no text yet, and the cause of a crash loop must not flicker.
    let stored = context.stored_status();
    let is_retrying = |instance: &Instance| {
        !instance.failures_ms.is_empty()
            && matches!(
                instance.state(),
                InstanceState::Provisioning | InstanceState::Starting
            )
    };
    if problems.is_empty()
        && !context.is_shard()
        && !context.holds.is_partial
        && stored.reason_kind() == ReasonKind::InstanceUnready
        && draft.holders().any(is_retrying)
    {
        problems.push(Reason::Stored {
            kind: ReasonKind::InstanceUnready,
            text: stored.reason.clone(),
        });
    }
    problems
}

/// Whether a problem is a lost host whose instances have been replaced. It lasts until the host is removed, so it must not hide
/// what holds up a change.
pub(crate) fn is_replaced_loss(health: Health, kind: ReasonKind) -> bool {
    health == Health::Ready && kind == ReasonKind::HostUnreachable
}

fn problem_of(instance: &Instance) -> Option<ReasonKind> {
    use InstanceState::{Failed, Lost, NotReady, Pending, Ready, Starting};
    let is_blocked = matches!(instance.state(), Pending | Starting | NotReady) && !instance.text.is_empty();
    let has_failed = !matches!(instance.cause(), Cause::None | Cause::Requested);
    let is_awaited = instance.state() == Lost && instance.holds_ordinal();
    match instance.state() {
        Ready => None,
        _ if !(is_blocked || has_failed || is_awaited) => None,
        Lost => Some(ReasonKind::HostUnreachable),
        Pending if instance.unreachable_since().is_some() && instance.has_pinned_data() => {
            Some(ReasonKind::HostUnreachable)
        }
        Pending if instance.unplaceable => Some(ReasonKind::NoCapacity),
        Failed => Some(ReasonKind::InstanceFailed),
        _ => Some(ReasonKind::InstanceUnready),
    }
}
