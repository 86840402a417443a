//! Turns host reports and timeouts into instance state transitions.

use service_machine::defaults::{DRAIN_MS, READY_DEADLINE_MS, SHORT_DRAIN_MS, UNREADY_TIMEOUT_MS};
use service_machine::group::RolePhase;
use service_machine::spec::Probe;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, MISSING_ON_HOST, Spec, truncate_text};

use super::restarts::{count_failure, record_host_failure, schedule_restart};
use super::{
    Context, Draft, Goal, ObservedInstance, ProcessStatus, disruption, election, exposure, lifecycle, place,
    replace, unknown,
};

/// The shortest drain. Load balancers learn of a drain independently of the agent, and may lag behind it.
const DRAIN_MIN_MS: u64 = 1000;

/// The time that an agent allows itself for fetching artifacts.
const FETCH_MS: u64 = 60 * 60 * 1000;

pub(super) fn observe(context: &Context<'_>, draft: &mut Draft<'_>) {
    let ids: Vec<u64> = draft.instances.keys().copied().collect();
    let is_stateful = context.spec.volume.is_some();
    for id in ids {
        // An instance that is being removed keeps its setting.
        draft.edit(id, |instance| {
            if instance.holds_ordinal() {
                instance.pinned = is_stateful;
            }
        });
        observe_host(context, draft, id);
        observe_location(context, draft, id);
        // The rest of what a later incarnation has done is observed once that is committed.
        if !draft.has_restarted(id) {
            observe_instance(context, draft, id);
        }
        unknown::observe_silence(context, draft, id);
    }
}

/// Marks an instance as lost once its host has been unreachable for the grace period, so that it is
/// replaced, or waits for its host if it is pinned. Until then the instance keeps its state.
pub(super) fn observe_host(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let instance = &draft.instances[&id];
    let may_run = instance.may_run();
    if !may_run && !instance.has_pinned_data() {
        return;
    }
    let state = instance.state();
    let host = instance.host;
    if context
        .input
        .hosts
        .get(&host)
        .is_some_and(|host| host.reachability_unknown)
    {
        return;
    }
    let now_ms = context.input.now_ms.max(1);
    let is_known = context.input.hosts.contains_key(&host);
    let since = (!context.is_reachable(host)).then(|| instance.unreachable_since().unwrap_or(now_ms));
    draft.edit(id, |instance| instance.unreachable_since_ms = since.unwrap_or(0));
    let Some(unreachable_since_ms) = since.filter(|_| may_run && state != InstanceState::Lost) else {
        return;
    };
    if !is_known || draft.has_elapsed(unreachable_since_ms, context.spec.placement.host_grace_ms) {
        let text = match context.driver_error(host) {
            Some(error) => error,
            None if draft.instances[&id].has_pinned_data() => place::waiting_for_volume(context, host),
            None if is_known => format!("host {} is unreachable", context.host_name(host)),
            None => format!("host {host} was removed"),
        };
        let cause = match state {
            InstanceState::Terminating => draft.instances[&id].cause(),
            _ => Cause::HostLost,
        };
        unknown::transition(draft, id, InstanceState::Lost, cause, &text);
        // Record one loss per outage, however many instances the host had, and none if the host was
        // reachable until an operator removed it.
        let mut entry = draft.status.host_failures.iter();
        if unreachable_since_ms < now_ms
            && !entry.any(|entry| entry.host == host && entry.at_ms >= unreachable_since_ms)
        {
            record_host_failure(context, draft, id);
        }
    }
}

/// Keeps an instance's site, node and zone current. A host can join a site, and a Pod gets its node after its start.
pub(super) fn observe_location(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    let Some(host) = context.input.hosts.get(&draft.instances[&id].host) else {
        return;
    };
    let report = context
        .input
        .reports
        .get(&id)
        .filter(|report| !report.node.is_empty());
    draft.edit(id, |instance| {
        host.site_name().clone_into(&mut instance.site);
        if let Some(report) = report.filter(|report| report.incarnation == instance.incarnation) {
            instance.node = truncate_text(&report.node);
            if !report.zone.is_empty() {
                instance.zone = truncate_text(&report.zone);
            }
        }
    });
}

fn observe_instance(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) {
    use InstanceState::*;
    let instance = draft.instances[&id].clone();
    let report = context.input.reports.get(&id);
    let Some(report) = report.filter(|report| report.incarnation >= instance.incarnation) else {
        // A new leader has no report on a primary that went silent before it took over.
        let is_deposed = instance.state() == Ready
            && draft.group.replication.primary == id
            && draft.group.replication.phase() == RolePhase::Fencing
            && instance.unreachable_since().is_some();
        if is_deposed {
            return unknown::transition(draft, id, NotReady, Cause::None, "its host is not responding");
        }
        return check_timeout(context, draft, &instance);
    };
    if report.incarnation > instance.incarnation && instance.state() != Terminating {
        return restart_after_restore(draft, &instance);
    }
    if !report.addresses.is_empty() {
        let entry = draft.instances.entry(id);
        entry.and_modify(|instance| instance.addresses.clone_from(&report.addresses));
    }
    match (instance.state(), &report.process) {
        (Pending | Offline | Failed | Quarantined, _) | (Lost, ProcessStatus::Running { .. }) => {}
        (Provisioning, ProcessStatus::Restarting { text, .. })
            if exposure::needs_stable(context, &instance) =>
        {
            draft.transition(id, Terminating, Cause::Exited, text)
        }
        (Provisioning | Terminating | Lost, ProcessStatus::Restarting { .. }) => {}
        // Its host was lost during the backoff.
        (Starting | Ready | NotReady, ProcessStatus::Restarting { text, .. }) => {
            draft.edit(id, |restarting| restarting.text = truncate_text(text))
        }
        // It is reinstated when its host is reachable, and then restarted like any other.
        (Lost, _) if instance.holds_ordinal() || instance.is_lost_while_stopping() => {}
        (Provisioning | Starting | Ready | NotReady, ProcessStatus::Running { ready }) => {
            observe_readiness(context, draft, &instance, report, *ready);
        }
        (_, ProcessStatus::Running { .. }) => check_timeout(context, draft, &instance),
        (Terminating, _) => handle_stopped(context, draft, &instance),
        (Draining, _) => draft.transition(id, Terminating, Cause::Requested, &instance.text),
        // The instance should run, so "stopped" is either a stale report or means that the host lost it.
        (Provisioning, ProcessStatus::Stopped) => check_timeout(context, draft, &instance),
        (_, ProcessStatus::Stopped) => {
            handle_failure(context, draft, &instance, Cause::Exited, MISSING_ON_HOST)
        }
        (_, ProcessStatus::Rejected(text)) => {
            let start_ms = context
                .input
                .now_ms
                .saturating_add(context.spec.restarts.backoff_min_ms);
            let entry = draft.instances.entry(id);
            entry.and_modify(|instance| instance.start_ms = start_ms);
            // It would otherwise return to its data there for ever.
            if instance.has_run && !instance.pinned {
                record_host_failure(context, draft, id);
            }
            draft.transition(id, Pending, Cause::Launch, text);
        }
        (_, ProcessStatus::LaunchFailed(text)) => {
            handle_failure(context, draft, &instance, Cause::Launch, text)
        }
        (_, ProcessStatus::Exited(text)) => handle_failure(context, draft, &instance, Cause::Exited, text),
    }
}

/// A running instance is ready if its probe succeeds and its group needs nothing more from it. Only a failing
/// probe times out, because a restart would not help with the rest.
fn observe_readiness(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    instance: &Instance,
    report: &ObservedInstance,
    passes_probe: bool,
) {
    use InstanceState::*;
    let gate = lifecycle::lifecycle_gate(context, draft, instance)
        .or_else(|| election::role_gate(context, draft, instance).map(str::to_owned))
        .or_else(|| {
            let is_leaving = report.host_stopping && draft.group.replication.primary != instance.id;
            is_leaving.then(|| "its host is shutting down".to_owned())
        });
    let is_gated = gate.is_some();
    let was_ready = instance.was_ready || instance.state() == Ready;
    let unready = match report.probe_error.as_str() {
        _ if passes_probe => gate,
        "" if was_ready => Some("readiness probe failed".to_owned()),
        "" => Some(String::new()),
        error if was_ready => Some(format!("readiness probe failed: {error}")),
        error => Some(format!("waiting for its readiness probe: {error}")),
    };
    let id = instance.id;
    draft.edit(id, |instance| instance.has_run = true);
    match (instance.state(), unready) {
        (Ready, None) => {}
        (_, None) => {
            draft.transition(id, Ready, Cause::None, "");
            draft.edit(id, |instance| instance.was_ready = true);
        }
        (Provisioning, Some(text)) => draft.transition(id, Starting, Cause::None, &text),
        (Ready, Some(text)) if passes_probe && election::live(context, draft, id).is_none() => {
            unknown::transition(draft, id, NotReady, Cause::None, &text)
        }
        (Ready, Some(text)) => draft.transition(id, NotReady, Cause::None, &text),
        (_, Some(text)) => {
            if !text.is_empty() && !draft.has_transitioned(id) {
                draft.edit(id, |instance| instance.text = truncate_text(&text));
            }
            if !passes_probe && !is_gated {
                check_timeout(context, draft, instance);
            }
        }
    }
}

/// How long an instance drains. That is much less than its limit once it has no connections.
fn drain_ms(context: &Context<'_>, instance: &Instance, spec: &Spec) -> u64 {
    let limit_ms = spec.traffic.drain_ms();
    let report = context.input.reports.get(&instance.id);
    if spec.launch.ports.is_empty() {
        0
    } else if report.is_some_and(|report| report.idle && report.incarnation == instance.incarnation) {
        limit_ms.min(DRAIN_MIN_MS)
    } else if limit_ms == DRAIN_MS && context.goal == Goal::Delete {
        SHORT_DRAIN_MS
    } else {
        limit_ms
    }
}

/// Restarts an instance whose host reports a later incarnation than the record, which happens after a
/// restore from an older state. The configuration of that later process is unknown.
fn restart_after_restore(draft: &mut Draft<'_>, instance: &Instance) {
    use InstanceState::*;
    if matches!(
        instance.state(),
        Provisioning | Starting | Ready | NotReady | Draining
    ) {
        let text = "restarting: host has a later incarnation from before a restore";
        draft.transition(instance.id, Pending, Cause::Requested, text);
    }
}

/// Applies the timeout of the instance's current state.
fn check_timeout(context: &Context<'_>, draft: &mut Draft<'_>, instance: &Instance) {
    use InstanceState::*;
    let id = instance.id;
    let since_ms = instance.since_ms;
    let spec = context
        .input
        .records
        .version(instance.version)
        .map_or(context.spec, |version| &version.spec);
    let health_check = spec.follows_image_health().then(|| Probe {
        deadline_ms: READY_DEADLINE_MS,
        unready_timeout_ms: UNREADY_TIMEOUT_MS,
        ..Probe::default()
    });
    // A probe is failing only as long as its host says so.
    let probe = spec
        .launch
        .probe
        .as_ref()
        .or(health_check.as_ref())
        .filter(|_| election::live(context, draft, id).is_some());
    match instance.state() {
        Draining => {
            // A failover may have chosen it since it passed the disruption gate.
            let has_no_role =
                !matches!(context.goal, Goal::Run(_)) || disruption::hand_over(context, draft, instance);
            if has_no_role
                && draft.has_elapsed(since_ms, drain_ms(context, instance, spec))
                && disruption::may_stop(context, draft, instance.host)
            {
                draft.transition(id, Terminating, Cause::Requested, &instance.text);
            }
        }
        Starting => {
            if let Some(probe) = probe
                && draft.has_elapsed(since_ms, probe.deadline_ms)
            {
                stop_unhealthy(
                    context,
                    draft,
                    instance,
                    Cause::Deadline,
                    "not ready within the startup deadline",
                );
            }
        }
        NotReady => {
            if let Some(probe) = probe
                && draft.has_elapsed(
                    since_ms,
                    if instance.was_ready {
                        probe.unready_timeout_ms
                    } else {
                        probe.deadline_ms.max(probe.unready_timeout_ms)
                    },
                )
            {
                stop_unhealthy(
                    context,
                    draft,
                    instance,
                    Cause::Probe,
                    "readiness probe failed for too long",
                );
            }
        }
        Provisioning => {
            let setup_ms = spec.launch.setup.as_ref().map_or(0, |setup| setup.timeout_ms);
            let setup_ms = setup_ms.saturating_add(if spec.launch.artifacts.is_empty() {
                0
            } else {
                FETCH_MS
            });
            if context.is_reachable(instance.host)
                && !instance.has_pinned_data()
                && !instance.is_backing_off()
                && context.input.records.volume_to_load(instance).is_none()
                && draft.has_elapsed(
                    since_ms,
                    context.limits.launch_timeout_ms.saturating_add(setup_ms),
                )
            {
                count_failure(context, draft, instance.id);
                record_host_failure(context, draft, id);
                let entry = draft.instances.entry(id);
                entry.and_modify(|instance| instance.set_intent(InstanceIntent::Gone));
                draft.transition(
                    id,
                    Terminating,
                    Cause::Launch,
                    "timed out waiting for the host to launch it",
                );
            }
        }
        Pending | Ready | Terminating | Offline | Quarantined | Failed | Lost => {}
    }
}

/// Stops or quarantines an instance that is running but unhealthy.
fn stop_unhealthy(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    instance: &Instance,
    cause: Cause,
    text: &str,
) {
    let next = if should_quarantine(context, draft, instance) {
        InstanceState::Quarantined
    } else if disruption::may_stop(context, draft, instance.host) {
        InstanceState::Terminating
    } else {
        return;
    };
    count_failure(context, draft, instance.id);
    let text = match context
        .input
        .reports
        .get(&instance.id)
        .map(|report| report.probe_error.as_str())
    {
        None | Some("") => text.to_owned(),
        Some(error) => format!("{text}: {error}"),
    };
    draft.transition(instance.id, next, cause, &text);
}

/// Whether to keep a failed instance for inspection. With `keep_failed`, a service keeps at most one, and
/// only one that a rollout created.
fn should_quarantine(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    let mut others = draft.instances.values();
    let has_quarantined = others.any(|other| other.state() == InstanceState::Quarantined);
    context.spec.update.keep_failed
        && !instance.pinned
        && !has_quarantined
        && draft
            .status
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.includes(instance))
}

/// Handles an instance that should be running but is not. It is restarted if its restart budget allows.
fn handle_failure(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    instance: &Instance,
    cause: Cause,
    text: &str,
) {
    if instance.state() == InstanceState::Lost {
        // It has been replaced by now.
        draft
            .instances
            .entry(instance.id)
            .and_modify(|lost| lost.set_intent(InstanceIntent::Gone));
        return draft.transition(instance.id, InstanceState::Terminating, cause, text);
    }
    // An admitted eviction can come before the planner has stopped the instance itself.
    let is_admitted = cause == Cause::Exited && instance.has_permit();
    if !is_admitted {
        count_failure(context, draft, instance.id);
    }
    // A Pod can end while its volume is being loaded.
    if cause == Cause::Exited && instance.pinned && context.input.records.volume_to_load(instance).is_none() {
        draft.edit(instance.id, |instance| instance.has_run = true);
    }
    if cause == Cause::Launch {
        record_host_failure(context, draft, instance.id);
    }
    if cause == Cause::Exited && !is_admitted && should_quarantine(context, draft, instance) {
        draft.transition(instance.id, InstanceState::Quarantined, cause, text)
    } else {
        schedule_restart(context, draft, instance.id, cause, text)
    }
}

/// Handles a host's confirmation that a terminating instance has stopped.
fn handle_stopped(context: &Context<'_>, draft: &mut Draft<'_>, instance: &Instance) {
    let id = instance.id;
    if instance.intent() == InstanceIntent::Gone || context.goal == Goal::Delete {
        draft
            .instances
            .entry(id)
            .and_modify(|removed| removed.set_intent(InstanceIntent::Gone));
        return draft.transition(id, InstanceState::Offline, Cause::Requested, &instance.text);
    }
    match instance.cause() {
        Cause::Deadline | Cause::Probe | Cause::Exited | Cause::Launch => {
            schedule_restart(context, draft, id, instance.cause(), &instance.text)
        }
        _ if instance.intent() == InstanceIntent::Offline || context.goal == Goal::Pause => {
            draft.transition(id, InstanceState::Offline, Cause::Requested, &instance.text);
        }
        _ => {
            draft.transition(id, InstanceState::Pending, Cause::Requested, &instance.text);
            if context.is_current(instance) || context.is_held(id) {
                // The stop was revoked, for example by a resume. Earlier failures still count.
                let entry = draft.instances.entry(id);
                entry.and_modify(|restarted| (restarted.start_ms, restarted.was_ready) = (0, false));
            } else {
                replace::update_in_place(context, draft, id);
            }
        }
    }
}
