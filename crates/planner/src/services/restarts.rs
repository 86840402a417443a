//! Counts failures and applies the restart policy. See docs/design/static-stability.md.
//!
//! An agent restarts an instance that exits, under the next incarnation, whether or not it reaches a controller. The planner
//! records those incarnations afterwards, and stops the instance first if it wants anything else. It schedules a restart
//! itself only when the agent has said that it will not: after a stop or a failed first launch.

use service_machine::spec::Restarts;
use service_machine::{Cause, HostFailure, Instance, InstanceIntent, InstanceState, Status};
use types::limits::{HOST_FAILURE_TTL_MS, HOST_FAILURES, RESTART_BUDGET_MAX};

use super::decision::{Decision, Field, StatusField};
use super::{Context, Draft, ProcessStatus, election, exposure};

/// The policy by which an instance's agent restarts it, unless a failure has to reach the planner as it is.
pub(super) fn local_policy<'a>(
    spec: &'a service_machine::Spec,
    status: &Status,
    instance: &Instance,
) -> Option<&'a Restarts> {
    let is_target = status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.includes(instance));
    let may_be_quarantined = spec.update.keep_failed && is_target && !instance.pinned;
    let is_wanted = instance.state().should_run()
        && !matches!(
            instance.state(),
            InstanceState::Draining | InstanceState::Quarantined
        );
    (is_wanted && !may_be_quarantined && spec.task.is_none()).then_some(&spec.restarts)
}

/// Records an incarnation that an agent has started. It precedes the election, which must not trust that.
pub(super) fn record_local_restart(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Vec<Decision> {
    use InstanceState::*;
    let id = instance.id;
    let epoch = context.input.records.service.restore_epoch;
    let Some(report) = context.input.reports.get(&id).filter(|report| {
        report.restore_epoch == Some(epoch) && instance.may_run() && report.incarnation > instance.incarnation
    }) else {
        return Vec::new();
    };
    let mut decisions = Vec::new();
    if matches!(instance.state(), Provisioning | Starting | Ready | NotReady) {
        // The agent leaves out the failures that are older than the window, and the stops that were no failures.
        // It does not know that an eviction was admitted.
        let exits = report.incarnation - instance.incarnation - u64::from(instance.has_permit());
        let count = exits
            .min(report.failures.into())
            .min(RESTART_BUDGET_MAX as u64 + 1);
        let failed = with_failures(context, instance, count as u32);
        decisions = count_failures(draft, &failed, count as u32);
        let is_unwanted =
            instance.intent() != InstanceIntent::Same && !election::must_hand_over(draft, &failed);
        let is_final =
            is_over_budget(context, &failed) || is_unwanted || exposure::needs_stable(context, instance);
        let next = match &report.process {
            ProcessStatus::Restarting {
                text,
                launch_failed: true,
            } => {
                decisions.push(record_host_failure(context, draft, instance));
                Some((Terminating, Cause::Launch, text.as_str()))
            }
            ProcessStatus::Restarting { text, .. } if is_final => {
                Some((Terminating, Cause::Exited, text.as_str()))
            }
            ProcessStatus::Restarting { text, .. } => Some((Provisioning, Cause::Exited, text.as_str())),
            // Load balancers have found it again by themselves, and must not lose it now.
            ProcessStatus::Running { ready: true } if context.spec.roles.is_none() => None,
            _ => (instance.state() == Ready).then_some((NotReady, Cause::None, "restarted by its agent")),
        };
        decisions.extend(next.map(|(state, cause, text)| Decision::transition(id, state, cause, text)));
    }
    decisions.push(Decision::Set(
        id,
        Field::Incarnation(report.incarnation, context.input.now_ms),
    ));
    // A Pod can end while its volume is being loaded.
    if context.input.records.volume_to_load(instance).is_none() {
        decisions.push(Decision::Set(id, Field::HasRun));
    }
    decisions
}

fn is_over_budget(context: &Context<'_>, instance: &Instance) -> bool {
    let max = context.spec.restarts.max;
    max.is_some_and(|max| instance.failures_ms.len() > max as usize)
}

/// Schedules a restart with exponential backoff and jitter, or fails the instance if its budget is spent.
pub(super) fn schedule_restart(
    context: &Context<'_>,
    instance: &Instance,
    cause: Cause,
    text: &str,
) -> Vec<Decision> {
    let restarts = &context.spec.restarts;
    let id = instance.id;
    let mut instance = instance.clone();
    forget_old_failures(context, &mut instance);
    let failures = instance.failures_ms.len();
    let recent = Decision::Set(id, Field::Failures(instance.failures_ms.clone()));
    if is_over_budget(context, &instance) {
        let text = format!("{text}; failed {failures} times, not restarting");
        return vec![
            recent,
            Decision::transition(id, InstanceState::Failed, cause, &text),
        ];
    }
    let doublings = failures.saturating_sub(1).min(16);
    let backoff_ms = (restarts.backoff_min_ms << doublings).min(restarts.backoff_max_ms);
    let backoff_ms =
        backoff_ms - backoff_ms * u64::from(restarts.jitter_percent()) * jitter_permille(&instance) / 100_000;
    vec![
        recent,
        Decision::Set(
            id,
            Field::StartAt(context.input.now_ms.saturating_add(backoff_ms)),
        ),
        Decision::Set(id, Field::WasReady(false)),
        Decision::transition(id, InstanceState::Pending, cause, text),
    ]
}

fn forget_old_failures(context: &Context<'_>, instance: &mut Instance) {
    let window_ms = context.spec.restarts.window_ms;
    let failures_ms = &mut instance.failures_ms;
    failures_ms.retain(|failed_ms| failed_ms.saturating_add(window_ms) > context.input.now_ms);
}

/// A copy of an instance that has just failed `count` more times.
pub(super) fn with_failures(context: &Context<'_>, instance: &Instance, count: u32) -> Instance {
    let now_ms = context.input.now_ms;
    let reset_ms = context.spec.restarts.reset_ms;
    let mut failed = instance.clone();
    if count == 0 {
        return failed;
    }
    if reset_ms > 0
        && failed.state() == InstanceState::Ready
        && failed.since_ms.saturating_add(reset_ms) <= now_ms
    {
        failed.failures_ms.retain(|failed_ms| *failed_ms == now_ms);
    }
    forget_old_failures(context, &mut failed);
    failed
        .failures_ms
        .extend(std::iter::repeat_n(now_ms, count as usize));
    let surplus = failed.failures_ms.len().saturating_sub(RESTART_BUDGET_MAX + 1);
    failed.failures_ms.drain(..surplus);
    failed
}

/// Records the `count` new failures of a result of [`with_failures`], also in the rollout that has started it.
pub(super) fn count_failures(draft: &Draft<'_>, failed: &Instance, count: u32) -> Vec<Decision> {
    let mut decisions = vec![Decision::Set(
        failed.id,
        Field::Failures(failed.failures_ms.clone()),
    )];
    if let Some(rollout) = draft
        .status
        .rollout
        .as_ref()
        .filter(|rollout| rollout.includes(failed))
    {
        decisions.push(Decision::Status(StatusField::RolloutFailures(
            rollout.failures + count,
        )));
    }
    decisions
}

/// For how long an instance that was ready may fail its probe before its rollout has failed, if that rollout can return to a
/// stable version. Restarting it again and again would take many minutes, for which its predecessor is already gone.
pub(super) fn relapse_limit_ms(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Option<u64> {
    /// A short bake time must not turn one slow probe into a rollback.
    const MIN_RELAPSE_MS: u64 = 10_000;
    let rollout = draft.status.rollout.as_ref()?;
    let update = &context.spec.update;
    let records = context.input.records;
    let can_return = records.stable_spec().is_some() && !records.is_proven() && !rollout.is_rollback;
    let is_stateless = !context.is_shard() && context.spec.volume.is_none();
    (can_return && is_stateless && update.max_failures() > 0 && rollout.includes(instance))
        .then(|| update.bake_ms().max(MIN_RELAPSE_MS))
}

/// Makes the rollout count as failed.
pub(super) fn fail_rollout(context: &Context<'_>) -> Decision {
    Decision::Status(StatusField::RolloutFailures(context.spec.update.max_failures()))
}

/// Records a lost host or a failed launch, so that placement prefers other hosts and zones for a while.
pub(super) fn record_host_failure(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Decision {
    let now_ms = context.input.now_ms;
    let mut failures = draft.status.host_failures.clone();
    failures.retain(|entry| entry.at_ms.saturating_add(HOST_FAILURE_TTL_MS) > now_ms);
    failures.push(HostFailure {
        host: instance.host,
        zone: instance.zone.clone(),
        at_ms: now_ms,
    });
    failures.drain(..failures.len().saturating_sub(HOST_FAILURES));
    Decision::Status(StatusField::HostFailures(failures))
}

/// Returns a deterministic jitter below 1000 that differs for each incarnation, so that instances that failed
/// together do not restart together.
fn jitter_permille(instance: &Instance) -> u64 {
    let mixed = (instance.id ^ instance.incarnation.rotate_left(32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 32) % 1000
}
