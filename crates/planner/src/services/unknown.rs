//! What follows for an instance whose host is not heard from: it is neither dead nor known to serve. See
//! docs/design/static-stability.md.

use service_machine::workload::Election;
use service_machine::{Cause, Instance, InstanceIntent, InstanceState};

use super::decision::{Decision, Field};
use super::{Context, Draft, Goal, election};

/// Covers the watchdog's delay, and a process's exit after SIGKILL.
const LEASE_MARGIN_MS: u64 = 3000;
/// A host's clock may run slower than the partition's by one part in this many.
const CLOCK_DRIFT: u64 = 50;

/// Marks a ready instance while its host is unreachable, so that no other is disrupted in reliance on it.
pub(super) fn observe_silence(
    context: &Context<'_>,
    _draft: &Draft<'_>,
    instance: &Instance,
) -> Vec<Decision> {
    match context.input.hosts.get(&instance.host) {
        Some(host) if instance.state() == InstanceState::Ready => {
            let is_silent = host.unreachable || (instance.presumed_ready && !host.is_reachable());
            presume(instance, context.is_running() && is_silent)
        }
        _ => Vec::new(),
    }
}

pub(super) fn presume(instance: &Instance, is_ready: bool) -> Vec<Decision> {
    let has_changed = instance.presumed_ready != is_ready;
    Vec::from_iter(has_changed.then_some(Decision::Set(instance.id, Field::PresumedReady(is_ready))))
}

/// Changes the state of an instance for lack of reports. If it was serving, it stays an endpoint of last resort.
pub(super) fn transition(
    instance: &Instance,
    state: InstanceState,
    cause: Cause,
    text: &str,
) -> Vec<Decision> {
    let was_serving = instance.state() == InstanceState::Ready || instance.presumed_ready;
    vec![
        Decision::transition(instance.id, state, cause, text),
        Decision::Set(instance.id, Field::PresumedReady(was_serving)),
    ]
}

/// Withdraws the endpoints of last resort that are known to be wrong by now, or are no longer needed.
pub(super) fn end_presumptions(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let instances = draft.instances.values();
    let Goal::Run(desired) = context.goal else {
        return instances.flat_map(|instance| presume(instance, false)).collect();
    };
    let ready = draft
        .holders()
        .filter(|other| other.state() == InstanceState::Ready && !other.presumed_ready);
    let is_complete = ready.count() >= desired;
    let holds = |instance: &Instance| {
        matches!(instance.state(), InstanceState::NotReady | InstanceState::Lost)
            && instance.intent() == InstanceIntent::Same
            && instance.stopped_by().is_none()
            && !is_complete
            && context.input.hosts.contains_key(&instance.host)
            && !is_contradicted(context, draft, instance)
            && has_its_role(context, draft, instance.id)
    };
    let presumed =
        instances.filter(|instance| instance.presumed_ready && instance.state() != InstanceState::Ready);
    presumed
        .flat_map(|instance| presume(instance, holds(instance)))
        .collect()
}

/// Whether its host is back, and has reported on it in a pass that could have made it ready.
fn is_contradicted(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    let report = context.input.reports.get(&instance.id);
    let has_exited =
        report.is_some_and(|report| !matches!(report.process, super::ProcessStatus::Running { .. }));
    has_exited
        || (instance.state() == InstanceState::NotReady
            && !draft.has_transitioned(instance.id)
            && election::live(context, draft, instance.id).is_some())
}

/// A deposed primary and a replica that has missed a failover would serve outdated data.
fn has_its_role(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    let Some(roles) = &context.spec.roles else {
        return true;
    };
    let replication = &draft.group.replication;
    let was_primary = draft.instances[&id].role == service_machine::workload::PRIMARY;
    let is_in_sync = replication.member(id).is_some_and(|member| member.in_sync);
    if replication.primary == id {
        !draft.group.lacks_primary(context.spec)
    } else {
        !was_primary && (is_in_sync || roles.election() == Election::Instances)
    }
}

/// Records by when a lost instance with a lease has stopped. No lease is granted once its loss is committed, so the time
/// counts from a later pass than the one that decides it.
pub(super) fn time_lease(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let set = |at_ms| Decision::Set(instance.id, Field::StoppedBy(at_ms));
    let is_lost = instance.state() == InstanceState::Lost && !draft.has_transitioned(instance.id);
    let launch = is_lost.then(|| context.launch_of(instance));
    let lease = launch.and_then(|launch| {
        Some(
            launch
                .on_disconnect?
                .stop_after_ms
                .saturating_add(launch.stop_grace_ms),
        )
    });
    let Some(duration_ms) = lease else {
        return Vec::from_iter(instance.stopped_by().map(|_| set(0)));
    };
    let margin_ms = LEASE_MARGIN_MS + duration_ms / CLOCK_DRIFT;
    let expiry_ms = context.input.now_ms.saturating_add(duration_ms);
    let stopped_by_ms = instance
        .stopped_by()
        .unwrap_or(expiry_ms.saturating_add(margin_ms));
    // Schedules the pass that can start its replacement.
    draft.has_elapsed(stopped_by_ms, 0);
    vec![set(stopped_by_ms)]
}

/// Whether an instance that must never run twice may still have a process.
pub(super) fn may_hold_lease(context: &Context<'_>, instance: &Instance) -> bool {
    instance.may_run()
        && context.launch_of(instance).on_disconnect.is_some()
        && instance
            .stopped_by()
            .is_none_or(|at_ms| at_ms > context.input.now_ms)
}
