//! Counts failures and applies the restart policy. See docs/design/static-stability.md.
//!
//! An agent restarts an instance that exits, under the next incarnation, whether or not it reaches a controller. The planner
//! records those incarnations afterwards, and stops the instance first if it wants anything else. It schedules a restart
//! itself only when the agent has said that it will not: after a stop or a failed first launch.

use service_machine::spec::Restarts;
use service_machine::{Cause, HostFailure, Instance, InstanceIntent, InstanceState, Status};
use types::limits::{HOST_FAILURE_TTL_MS, HOST_FAILURES, RESTART_BUDGET_MAX};

use super::{Context, Draft, ObservedInstance, ProcessStatus, election, exposure};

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

/// Records the incarnations that agents have started. It precedes the election, which must not trust them.
pub(super) fn record_local_restarts(context: &Context<'_>, draft: &mut Draft<'_>) {
    let epoch = context.input.records.service.restore_epoch;
    for (id, report) in context.input.reports {
        let is_later = |instance: &Instance| instance.may_run() && report.incarnation > instance.incarnation;
        if report.restore_epoch == Some(epoch) && draft.instances.get(id).is_some_and(is_later) {
            record_restart(context, draft, *id, report);
        }
    }
}

fn record_restart(context: &Context<'_>, draft: &mut Draft<'_>, id: u64, report: &ObservedInstance) {
    use InstanceState::*;
    let instance = draft.instances[&id].clone();
    if matches!(instance.state(), Provisioning | Starting | Ready | NotReady) {
        // The agent leaves out the failures that are older than the window, and the stops that were no failures.
        // It does not know that an eviction was admitted.
        let exits = report.incarnation - instance.incarnation;
        let admitted = u64::from(instance.has_permit());
        let failures = (exits - admitted).min(report.failures.into());
        (0..failures.min(RESTART_BUDGET_MAX as u64 + 1)).for_each(|_| count_failure(context, draft, id));
        let is_over_budget = is_over_budget(context, &draft.instances[&id]);
        let is_unwanted = instance.intent() != InstanceIntent::Same
            && !election::must_hand_over(draft, &draft.instances[&id]);
        match &report.process {
            ProcessStatus::Restarting {
                text,
                launch_failed: true,
            } => {
                record_host_failure(context, draft, id);
                draft.transition(id, Terminating, Cause::Launch, text);
            }
            ProcessStatus::Restarting { text, .. }
                if is_over_budget || is_unwanted || exposure::needs_stable(context, &instance) =>
            {
                draft.transition(id, Terminating, Cause::Exited, text);
            }
            ProcessStatus::Restarting { text, .. } => draft.transition(id, Provisioning, Cause::Exited, text),
            // Load balancers have found it again by themselves, and must not lose it now.
            ProcessStatus::Running { ready: true } if context.spec.roles.is_none() => {}
            _ if instance.state() == Ready => {
                draft.transition(id, NotReady, Cause::None, "restarted by its agent")
            }
            _ => {}
        }
    }
    // A Pod can end while its volume is being loaded.
    let is_loaded = context.input.records.volume_to_load(&instance).is_none();
    draft.edit(id, |restarted| {
        restarted.incarnation = report.incarnation;
        restarted.has_run |= is_loaded;
        restarted.was_ready = restarted.state() == Ready;
        restarted.since_ms = context.input.now_ms;
    });
}

fn is_over_budget(context: &Context<'_>, instance: &Instance) -> bool {
    let max = context.spec.restarts.max;
    max.is_some_and(|max| instance.failures_ms.len() > max as usize)
}

/// Schedules a restart with exponential backoff and jitter, or fails the instance if its budget is spent.
pub(super) fn schedule_restart(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    id: u64,
    cause: Cause,
    text: &str,
) {
    let restarts = &context.spec.restarts;
    let now_ms = context.input.now_ms;
    let Some(instance) = draft.instances.get_mut(&id) else {
        return;
    };
    forget_old_failures(context, instance);
    let failures = instance.failures_ms.len();
    if is_over_budget(context, instance) {
        let text = format!("{text}; failed {failures} times, not restarting");
        return draft.transition(id, InstanceState::Failed, cause, &text);
    }
    let doublings = failures.saturating_sub(1).min(16);
    let backoff_ms = (restarts.backoff_min_ms << doublings).min(restarts.backoff_max_ms);
    let backoff_ms =
        backoff_ms - backoff_ms * u64::from(restarts.jitter_percent()) * jitter_permille(instance) / 100_000;
    instance.start_ms = now_ms.saturating_add(backoff_ms);
    instance.was_ready = false;
    draft.transition(id, InstanceState::Pending, cause, text);
}

fn forget_old_failures(context: &Context<'_>, instance: &mut Instance) {
    let window_ms = context.spec.restarts.window_ms;
    let failures_ms = &mut instance.failures_ms;
    failures_ms.retain(|failed_ms| failed_ms.saturating_add(window_ms) > context.input.now_ms);
}

pub(super) fn count_failure(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let now_ms = context.input.now_ms;
    let reset_ms = context.spec.restarts.reset_ms;
    draft.edit(id, |failed| {
        if reset_ms > 0
            && failed.state() == InstanceState::Ready
            && failed.since_ms.saturating_add(reset_ms) <= now_ms
        {
            failed.failures_ms.retain(|failed_ms| *failed_ms == now_ms);
        }
        forget_old_failures(context, failed);
        failed.failures_ms.push(now_ms);
        let surplus = failed.failures_ms.len().saturating_sub(RESTART_BUDGET_MAX + 1);
        failed.failures_ms.drain(..surplus);
    });
    if let Some(rollout) = &mut draft.status.rollout
        && rollout.includes(&draft.instances[&id])
    {
        rollout.failures += 1;
    }
}

/// Records a lost host or a failed launch, so that placement prefers other hosts and zones for a while.
pub(super) fn record_host_failure(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let now_ms = context.input.now_ms;
    let instance = &draft.instances[&id];
    let host_failures = &mut draft.status.host_failures;
    host_failures.retain(|entry| entry.at_ms.saturating_add(HOST_FAILURE_TTL_MS) > now_ms);
    host_failures.push(HostFailure {
        host: instance.host,
        zone: instance.zone.clone(),
        at_ms: now_ms,
    });
    let surplus = host_failures.len().saturating_sub(HOST_FAILURES);
    host_failures.drain(..surplus);
}

/// Returns a deterministic jitter below 1000 that differs for each incarnation, so that instances that failed
/// together do not restart together.
fn jitter_permille(instance: &Instance) -> u64 {
    let mixed = (instance.id ^ instance.incarnation.rotate_left(32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 32) % 1000
}
