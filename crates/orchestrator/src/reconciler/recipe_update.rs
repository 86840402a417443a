//! Decides when a service whose built-in recipe can lose data gets the current one. See docs/design/recipes.md.
//!
//! As for a secret, the service's history is the only state: an update that was rolled back stays rolled back.

use std::collections::BTreeMap;

use planner::services::{ObservedInstance, ProcessStatus};
use service_machine::command::Apply;
use service_machine::{Desired, Health, Instance, InstanceState, ServiceRecords};
use spec::recipe::{unsafe_origin, update};

/// The author of these versions.
pub(super) const PRINCIPAL: &str = "holdfast";
/// How long all instances must have been ready, so that an update does not follow an incident at once.
const REST_MS: u64 = 5 * 60 * 1000;

/// Whether nothing else is happening to the service. Its records can be older than an outage, so its hosts have to confirm them.
pub(super) fn is_at_rest(
    all: &ServiceRecords,
    reports: &BTreeMap<u64, ObservedInstance>,
    now_ms: u64,
) -> bool {
    let service = &all.service;
    let has_rested = |instance: &Instance| {
        let report = reports.get(&instance.id);
        instance.state() == InstanceState::Ready
            && instance.since_ms.saturating_add(REST_MS) <= now_ms
            && report.is_some_and(|report| report.process == ProcessStatus::Running { ready: true })
    };
    service.desired() == Desired::Running
        && service.status.health() == Health::Ready
        && service.status.last_good == service.version
        && service.status.rollout.is_none()
        && !service.maintenance
        && all.plans.iter().all(|plan| !plan.is_open())
        && all.instances.iter().all(has_rested)
}

/// The command that updates the service, unless that is left to an operator.
pub(super) fn plan(all: &ServiceRecords) -> Option<Apply> {
    let desired = all.spec()?;
    let rotation = format!("the fixes of recipe {}", unsafe_origin(desired)?.recipe);
    let was_tried = all
        .versions
        .iter()
        .any(|version| unsafe_origin(&version.spec).is_none());
    if was_tried || all.service.has_rejected(&rotation) {
        return None;
    }
    Some(Apply {
        spec: update(desired).ok()?,
        version: all.service.version,
        create_only: false,
        principal: PRINCIPAL.to_owned(),
        rotation,
    })
}
