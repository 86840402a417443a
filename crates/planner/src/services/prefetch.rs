//! Has a host download the target's artifacts and image before a working instance is stopped for an update in place, so that a
//! slow download is no outage, and a wrong URL, checksum, tag or driver option costs no instance.

use service_machine::{Instance, InstanceState, ReasonKind, instance_name};

use super::decision::{Decision, Field, StatusField};
use super::{Context, Draft};
use crate::reason::Reason;

/// Whether an instance's host has what the target needs.
pub(super) enum Artifacts {
    Present,
    /// With the decisions that request them, or report their failure.
    Awaited(Vec<Decision>),
}

pub(super) fn artifacts(context: &Context<'_>, instance: &Instance) -> Artifacts {
    let version = context.directive.version;
    let own = context.launch_of(instance);
    let host = context.input.hosts.get(&instance.host);
    let mut needed = context.spec.launch.artifacts.iter();
    let has_container = context.spec.launch.has_container_of(&own);
    if instance.state() != InstanceState::Ready
        || (has_container && needed.all(|artifact| own.artifacts.contains(artifact)))
        || host.is_none_or(|host| host.is_kubernetes())
    {
        return Artifacts::Present;
    }
    let request = Decision::Set(instance.id, Field::PrefetchVersion(version));
    let report = context
        .input
        .reports
        .get(&instance.id)
        .and_then(|report| report.prefetch.as_ref());
    match report.filter(|report| report.version == version) {
        None => Artifacts::Awaited(vec![request]),
        Some(report) if report.failures == 0 => Artifacts::Present,
        Some(report) => Artifacts::Awaited(vec![
            request,
            Decision::Status(StatusField::RolloutFailures(report.failures)),
            Decision::Wait(Reason::Instance {
                name: instance_name(instance),
                kind: ReasonKind::InstanceUnready,
                text: format!("not updated: {}", report.error),
            }),
        ]),
    }
}

/// Withdraws the request of an instance that has the version by now, or no longer needs it.
pub(super) fn end_finished(context: &Context<'_>, _draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let desired = context.directive.version;
    let has_ended = instance.prefetch_version != 0
        && (instance.prefetch_version != desired || instance.version == desired);
    Vec::from_iter(has_ended.then_some(Decision::Set(instance.id, Field::PrefetchVersion(0))))
}
