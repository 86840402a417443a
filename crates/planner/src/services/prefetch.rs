//! Has a host download the target's artifacts and image before a working instance is stopped for an update in place, so that a
//! slow download is no outage, and a wrong URL, checksum, tag or driver option costs no instance.

use service_machine::{InstanceState, ReasonKind, instance_name};

use super::{Context, Draft};
use crate::reason::Reason;

/// Returns whether the instance has nothing to wait for before it is stopped. Otherwise requests the download.
pub(super) fn has_artifacts(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) -> bool {
    let instance = &draft.instances[&id];
    let version = context.input.records.service.version;
    let own = context.launch_of(instance);
    let host = context.input.hosts.get(&instance.host);
    let mut needed = context.spec.launch.artifacts.iter();
    let has_container = context.spec.launch.has_container_of(&own);
    if instance.state() != InstanceState::Ready
        || (has_container && needed.all(|artifact| own.artifacts.contains(artifact)))
        || host.is_none_or(|host| host.is_kubernetes())
    {
        return true;
    }
    let name = instance_name(instance);
    let report = context
        .input
        .reports
        .get(&id)
        .and_then(|report| report.prefetch.as_ref());
    draft.edit(id, |instance| instance.prefetch_version = version);
    let Some(report) = report.filter(|report| report.version == version) else {
        return false;
    };
    if report.failures > 0 {
        if let Some(rollout) = &mut draft.status.rollout {
            rollout.failures = rollout.failures.max(report.failures);
        }
        draft.blocked.get_or_insert(Reason::Instance {
            name,
            kind: ReasonKind::InstanceUnready,
            text: format!("not updated: {}", report.error),
        });
    }
    report.failures == 0
}

/// Withdraws the requests of instances that have the version by now, or no longer need it.
pub(super) fn end_finished(context: &Context<'_>, draft: &mut Draft<'_>) {
    let desired = context.input.records.service.version;
    for instance in draft.instances.values_mut() {
        if instance.prefetch_version != desired || instance.version == desired {
            instance.prefetch_version = 0;
        }
    }
}
