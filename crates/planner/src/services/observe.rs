//! Turns host reports and timeouts into instance state transitions.

use service_machine::defaults::{DRAIN_MS, READY_DEADLINE_MS, SHORT_DRAIN_MS, UNREADY_TIMEOUT_MS};
use service_machine::group::RolePhase;
use service_machine::spec::Probe;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, MISSING_ON_HOST, Spec, truncate_text};

use super::decision::{Decision, Field};
use super::draft::Stage;
use super::restarts::{
    count_failures, fail_rollout, record_host_failure, relapse_limit_ms, schedule_restart, with_failures,
};
use super::{
    Context, Draft, Goal, ObservedInstance, ProcessStatus, disruption, election, exposure, lifecycle, place,
    replace, unknown,
};

/// The shortest drain. Load balancers learn of a drain independently of the agent, and may lag behind it.
const DRAIN_MIN_MS: u64 = 1000;

/// The time that an agent allows itself for fetching artifacts.
const FETCH_MS: u64 = 60 * 60 * 1000;

pub(super) const OBSERVE: &[Stage] = &[
    Stage::Each(pin),
    Stage::Each(observe_host),
    Stage::Each(observe_location),
    // The rest of what an instance has done is observed once its new state or incarnation is committed.
    Stage::EachMovable(observe_instance),
    Stage::Each(unknown::observe_silence),
];

/// An instance that is being removed keeps its setting.
fn pin(context: &Context<'_>, _draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let is_stateful = context.spec.volume.is_some();
    let has_changed = instance.holds_ordinal() && instance.pinned != is_stateful;
    Vec::from_iter(has_changed.then_some(Decision::Set(instance.id, Field::Pinned(is_stateful))))
}

/// Marks an instance as lost once its host has been unreachable for the grace period, so that it is
/// replaced, or waits for its host if it is pinned. Until then the instance keeps its state.
pub(super) fn observe_host(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let (id, host, state) = (instance.id, instance.host, instance.state());
    let observed = context.input.hosts.get(&host);
    if (!instance.may_run() && !instance.has_pinned_data())
        || observed.is_some_and(|host| host.reachability_unknown)
    {
        return Vec::new();
    }
    let set_since = |since_ms| Decision::Set(id, Field::UnreachableSince(since_ms));
    if context.is_reachable(host) {
        return Vec::from_iter(instance.unreachable_since().map(|_| set_since(0)));
    }
    let now_ms = context.input.now_ms.max(1);
    let since_ms = instance.unreachable_since().unwrap_or(now_ms);
    let mut decisions = vec![set_since(since_ms)];
    let is_lost = instance.may_run()
        && state != InstanceState::Lost
        && !draft.has_transitioned(id)
        && (observed.is_none() || draft.has_elapsed(since_ms, context.spec.placement.host_grace_ms));
    if !is_lost {
        return decisions;
    }
    let text = match context.driver_error(host) {
        Some(error) => error,
        None if instance.has_pinned_data() => place::waiting_for_volume(context, host),
        None if observed.is_some() => format!("host {} is unreachable", context.host_name(host)),
        None => format!("host {host} was removed"),
    };
    let cause = match state {
        InstanceState::Terminating => instance.cause(),
        _ => Cause::HostLost,
    };
    decisions.extend(unknown::transition(instance, InstanceState::Lost, cause, &text));
    // Record one loss per outage, however many instances the host had, and none if the host was
    // reachable until an operator removed it.
    let mut failures = draft.status.host_failures.iter();
    if since_ms < now_ms && !failures.any(|entry| entry.host == host && entry.at_ms >= since_ms) {
        decisions.push(record_host_failure(context, draft, instance));
    }
    decisions
}

/// Keeps an instance's site, node and zone current. A host can join a site, and a Pod gets its node after its start.
pub(super) fn observe_location(
    context: &Context<'_>,
    _draft: &Draft<'_>,
    instance: &Instance,
) -> Vec<Decision> {
    let mut fields = Vec::new();
    let Some(host) = context.input.hosts.get(&instance.host) else {
        return Vec::new();
    };
    if instance.site != host.site_name() {
        fields.push(Field::Site(host.site_name().to_owned()));
    }
    if let Some(report) = context.input.reports.get(&instance.id)
        && !report.node.is_empty()
        && report.incarnation == instance.incarnation
    {
        fields.push(Field::Node(report.node.clone()));
        fields.extend((!report.zone.is_empty()).then(|| Field::Zone(truncate_text(&report.zone))));
    }
    fields
        .into_iter()
        .map(|field| Decision::Set(instance.id, field))
        .collect()
}

fn observe_instance(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let id = instance.id;
    let report = context.input.reports.get(&id);
    let Some(report) = report.filter(|report| report.incarnation >= instance.incarnation) else {
        // A new leader has no report on a primary that went silent before it took over.
        let is_deposed = instance.state() == InstanceState::Ready
            && draft.group.replication.primary == id
            && draft.group.replication.phase() == RolePhase::Fencing
            && instance.unreachable_since().is_some();
        if is_deposed {
            let text = "its host is not responding";
            return unknown::transition(instance, InstanceState::NotReady, Cause::None, text);
        }
        return check_timeout(context, draft, instance);
    };
    if report.incarnation > instance.incarnation && instance.state() != InstanceState::Terminating {
        return Vec::from_iter(restart_after_restore(instance));
    }
    let mut decisions = observe_process(context, draft, instance, report);
    if !report.addresses.is_empty() && report.addresses != instance.addresses {
        decisions.push(Decision::Set(id, Field::Addresses(report.addresses.clone())));
    }
    decisions
}

fn observe_process(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    report: &ObservedInstance,
) -> Vec<Decision> {
    use InstanceState::*;
    let id = instance.id;
    match (instance.state(), &report.process) {
        (Pending | Offline | Failed | Quarantined, _) | (Lost, ProcessStatus::Running { .. }) => Vec::new(),
        (Provisioning, ProcessStatus::Restarting { text, .. })
            if exposure::needs_stable(context, instance) =>
        {
            vec![Decision::transition(id, Terminating, Cause::Exited, text)]
        }
        (Provisioning | Terminating | Lost, ProcessStatus::Restarting { .. }) => Vec::new(),
        // Its host was lost during the backoff.
        (Starting | Ready | NotReady, ProcessStatus::Restarting { text, .. }) => {
            vec![Decision::Set(id, Field::Text(text.clone()))]
        }
        // It is reinstated when its host is reachable, and then restarted like any other.
        (Lost, _) if instance.holds_ordinal() || instance.is_lost_while_stopping() => Vec::new(),
        (Provisioning | Starting | Ready | NotReady, ProcessStatus::Running { ready }) => {
            let mut decisions = observe_readiness(context, draft, instance, report, *ready);
            decisions.extend((!instance.has_run).then_some(Decision::Set(id, Field::HasRun)));
            decisions
        }
        (_, ProcessStatus::Running { .. }) => Vec::new(),
        (Terminating, _) => handle_stopped(context, instance),
        (Draining, _) => vec![Decision::transition(
            id,
            Terminating,
            Cause::Requested,
            &instance.text,
        )],
        // The instance should run, so "stopped" is either a stale report or means that the host lost it.
        (Provisioning, ProcessStatus::Stopped) => check_timeout(context, draft, instance),
        (_, ProcessStatus::Stopped) => {
            handle_failure(context, draft, instance, Cause::Exited, MISSING_ON_HOST)
        }
        (_, ProcessStatus::Rejected(text)) => {
            let mut decisions = retry_launch(context, id, text);
            // It would otherwise return to its data there for ever.
            if instance.has_run && !instance.pinned {
                decisions.push(record_host_failure(context, draft, instance));
            }
            decisions
        }
        (_, ProcessStatus::LaunchFailed(text)) => {
            handle_failure(context, draft, instance, Cause::Launch, text)
        }
        (_, ProcessStatus::Exited(text)) => handle_failure(context, draft, instance, Cause::Exited, text),
    }
}

/// Makes an instance that its host has rejected wait for another start.
pub(super) fn retry_launch(context: &Context<'_>, id: u64, text: &str) -> Vec<Decision> {
    let start_ms = context
        .input
        .now_ms
        .saturating_add(context.spec.restarts.backoff_min_ms);
    vec![
        Decision::Set(id, Field::StartAt(start_ms)),
        Decision::transition(id, InstanceState::Pending, Cause::Launch, text),
    ]
}

/// A running instance is ready if its probe succeeds and its group needs nothing more from it. Only a failing
/// probe times out, because a restart would not help with the rest.
fn observe_readiness(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    report: &ObservedInstance,
    passes_probe: bool,
) -> Vec<Decision> {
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
    match (instance.state(), unready) {
        (Ready, None) => Vec::new(),
        (_, None) => vec![
            Decision::transition(id, Ready, Cause::None, ""),
            Decision::Set(id, Field::WasReady(true)),
        ],
        (Provisioning, Some(text)) => vec![Decision::transition(id, Starting, Cause::None, &text)],
        (Ready, Some(text)) if passes_probe && election::live(context, draft, id).is_none() => {
            unknown::transition(instance, NotReady, Cause::None, &text)
        }
        (Ready, Some(text)) => vec![Decision::transition(id, NotReady, Cause::None, &text)],
        (_, Some(text)) => {
            let mut decisions =
                Vec::from_iter((!text.is_empty()).then_some(Decision::Set(id, Field::Text(text))));
            if !passes_probe && !is_gated {
                decisions.extend(check_timeout(context, draft, instance));
            }
            decisions
        }
    }
}

/// Stops an instance that has drained.
pub(super) fn finish_drain(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    if instance.state() != InstanceState::Draining {
        return Vec::new();
    }
    // A failover may have chosen it since it passed the disruption gate.
    if context.is_running()
        && let Some(step) = disruption::hand_over(context, draft, instance)
    {
        return step.decisions(instance.id);
    }
    let spec = context.part(instance.version).unwrap_or(context.spec);
    let is_due = draft.has_elapsed(instance.since_ms, drain_ms(context, instance, spec))
        && disruption::may_stop(context, draft, instance.host);
    let stop = || {
        Decision::transition(
            instance.id,
            InstanceState::Terminating,
            Cause::Requested,
            &instance.text,
        )
    };
    Vec::from_iter(is_due.then(stop))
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
fn restart_after_restore(instance: &Instance) -> Option<Decision> {
    use InstanceState::*;
    let text = "restarting: host has a later incarnation from before a restore";
    matches!(
        instance.state(),
        Provisioning | Starting | Ready | NotReady | Draining
    )
    .then(|| Decision::transition(instance.id, Pending, Cause::Requested, text))
}

/// Applies the timeout of the instance's current state.
fn check_timeout(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let spec = context.part(instance.version).unwrap_or(context.spec);
    if instance.state() == InstanceState::Provisioning {
        return check_launch_timeout(context, draft, instance, spec);
    }
    let health_check = spec.follows_image_health().then(|| Probe {
        deadline_ms: READY_DEADLINE_MS,
        unready_timeout_ms: UNREADY_TIMEOUT_MS,
        ..Probe::default()
    });
    let probe = spec.launch.probe.as_ref().or(health_check.as_ref());
    // A probe is failing only as long as its host says so.
    let (Some(probe), Some(_)) = (probe, election::live(context, draft, instance.id)) else {
        return Vec::new();
    };
    if instance.state() == InstanceState::NotReady
        && instance.was_ready
        && let Some(limit_ms) = relapse_limit_ms(context, draft, instance)
        && limit_ms < probe.unready_timeout_ms
        && draft.has_elapsed(instance.since_ms, limit_ms)
    {
        let text = "readiness probe failed again before its version was stable";
        let mut decisions = stop_unhealthy(context, draft, instance, Cause::Probe, text);
        decisions.extend((!decisions.is_empty()).then(|| fail_rollout(context)));
        return decisions;
    }
    let too_long = "readiness probe failed for too long";
    let (limit_ms, cause, text) = match instance.state() {
        InstanceState::Starting => (
            probe.deadline_ms,
            Cause::Deadline,
            "not ready within the startup deadline",
        ),
        InstanceState::NotReady if instance.was_ready => (probe.unready_timeout_ms, Cause::Probe, too_long),
        InstanceState::NotReady => (
            probe.deadline_ms.max(probe.unready_timeout_ms),
            Cause::Probe,
            too_long,
        ),
        _ => return Vec::new(),
    };
    if draft.has_elapsed(instance.since_ms, limit_ms) {
        stop_unhealthy(context, draft, instance, cause, text)
    } else {
        Vec::new()
    }
}

fn check_launch_timeout(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    spec: &Spec,
) -> Vec<Decision> {
    let setup_ms = spec.launch.setup.as_ref().map_or(0, |setup| setup.timeout_ms);
    let fetch_ms = if spec.launch.artifacts.is_empty() {
        0
    } else {
        FETCH_MS
    };
    let limit_ms = context
        .limits
        .launch_timeout_ms
        .saturating_add(setup_ms.saturating_add(fetch_ms));
    let is_overdue = context.is_reachable(instance.host)
        && !instance.has_pinned_data()
        && !instance.is_backing_off()
        && context.input.records.volume_to_load(instance).is_none()
        && draft.has_elapsed(instance.since_ms, limit_ms);
    if !is_overdue {
        return Vec::new();
    }
    let text = "timed out waiting for the host to launch it";
    let mut decisions = count_failures(draft, &with_failures(context, instance, 1), 1);
    decisions.extend([
        record_host_failure(context, draft, instance),
        Decision::Set(instance.id, Field::Intent(InstanceIntent::Gone)),
        Decision::transition(instance.id, InstanceState::Terminating, Cause::Launch, text),
    ]);
    decisions
}

/// Stops or quarantines an instance that is running but unhealthy.
fn stop_unhealthy(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    cause: Cause,
    text: &str,
) -> Vec<Decision> {
    let next = if should_quarantine(context, draft, instance) {
        InstanceState::Quarantined
    } else if disruption::may_stop(context, draft, instance.host) {
        InstanceState::Terminating
    } else {
        return Vec::new();
    };
    let report = context.input.reports.get(&instance.id);
    let text = match report.map(|report| report.probe_error.as_str()) {
        None | Some("") => text.to_owned(),
        Some(error) => format!("{text}: {error}"),
    };
    let mut decisions = count_failures(draft, &with_failures(context, instance, 1), 1);
    decisions.push(Decision::transition(instance.id, next, cause, &text));
    decisions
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
    draft: &Draft<'_>,
    instance: &Instance,
    cause: Cause,
    text: &str,
) -> Vec<Decision> {
    let id = instance.id;
    if instance.state() == InstanceState::Lost {
        // It has been replaced by now.
        return vec![
            Decision::Set(id, Field::Intent(InstanceIntent::Gone)),
            Decision::transition(id, InstanceState::Terminating, cause, text),
        ];
    }
    // An admitted eviction can come before the planner has stopped the instance itself.
    let is_admitted = cause == Cause::Exited && instance.has_permit();
    let count = u32::from(!is_admitted);
    let failed = with_failures(context, instance, count);
    let mut decisions = count_failures(draft, &failed, count);
    // A Pod can end while its volume is being loaded.
    if cause == Cause::Exited && instance.pinned && context.input.records.volume_to_load(instance).is_none() {
        decisions.push(Decision::Set(id, Field::HasRun));
    }
    if cause == Cause::Launch {
        decisions.push(record_host_failure(context, draft, instance));
    }
    if cause == Cause::Exited && !is_admitted && should_quarantine(context, draft, instance) {
        decisions.push(Decision::transition(id, InstanceState::Quarantined, cause, text));
    } else {
        decisions.extend(schedule_restart(context, &failed, cause, text));
    }
    decisions
}

/// Handles a host's confirmation that a terminating instance has stopped.
fn handle_stopped(context: &Context<'_>, instance: &Instance) -> Vec<Decision> {
    let id = instance.id;
    let enter = |state| Decision::transition(id, state, Cause::Requested, &instance.text);
    if instance.intent() == InstanceIntent::Gone || context.goal == Goal::Delete {
        return vec![
            Decision::Set(id, Field::Intent(InstanceIntent::Gone)),
            enter(InstanceState::Offline),
        ];
    }
    match instance.cause() {
        Cause::Deadline | Cause::Probe | Cause::Exited | Cause::Launch => {
            schedule_restart(context, instance, instance.cause(), &instance.text)
        }
        _ if instance.intent() == InstanceIntent::Offline || context.goal == Goal::Pause => {
            vec![enter(InstanceState::Offline)]
        }
        // The stop was revoked, for example by a resume. Earlier failures still count.
        _ if context.is_current(instance) || context.is_held(id) => vec![
            enter(InstanceState::Pending),
            Decision::Set(id, Field::StartAt(0)),
            Decision::Set(id, Field::WasReady(false)),
        ],
        _ => {
            let mut decisions = replace::update_in_place(context, id);
            decisions.push(enter(InstanceState::Pending));
            decisions
        }
    }
}
