//! Checks a service's records: endpoints match the instances, every id was allocated, ordinals are unique,
//! and the guard's tallies equal a full count.

use std::collections::{BTreeMap, BTreeSet};

use crate::guard::Gate;
use crate::policy::Permit;
use crate::{Endpoint, Event, Family, InstanceState, JobState, ServiceRecords, read};
use machine::invariant::Violations;
use machine::record::{Space, kv};
use machine::view::{View, ViewError};

pub(super) fn check(view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError> {
    if !kv::namespace(view, space)?.service {
        return Ok(());
    }
    let Some(all) = read::service_records(view, space)? else {
        violations.add(format!(
            "{space:?} is marked as a service but has no service record"
        ));
        return Ok(());
    };
    let service = &all.service;
    let last = all.service.last;
    violations.require(all.spec().is_some(), || {
        format!("{space:?}: desired version {} is missing", service.version)
    });
    let mut endpoints = BTreeMap::new();
    let mut ordinals = BTreeSet::new();
    for instance in &all.instances {
        let id = instance.id;
        violations.require(id <= last.instance, || {
            format!("{space:?}: instance {id} is past its allocator")
        });
        violations.require(
            !instance.holds_ordinal() || ordinals.insert((instance.group_id(), instance.ordinal)),
            || format!("{space:?}: two instances have ordinal {}", instance.ordinal),
        );
        let version = all.part(instance.version, &instance.component);
        violations.require(version.is_some(), || {
            format!(
                "{space:?}: instance {id} refers to missing version {}",
                instance.version
            )
        });
        let group = all.groups.get(&instance.group_id());
        violations.require(
            group.map_or(instance.component.is_empty(), |group| {
                group.instances.contains(&id)
            }),
            || format!("{space:?}: instance {id} is missing from its group"),
        );
        let status = group.map_or(&service.status, |group| &group.status);
        let endpoint = version.and_then(|spec| instance.endpoint(status, spec));
        endpoints.extend(endpoint.map(|endpoint| (id, endpoint)));
    }
    let stored: Vec<Endpoint> = read::all(view, space, Family::Endpoint)?;
    violations.require(stored.iter().eq(endpoints.values()), || {
        format!("{space:?}: the stored endpoints are {stored:?}, but the instances imply {endpoints:?}")
    });
    let events: Vec<Event> = read::all(view, space, Family::Event)?;
    violations.require(events.iter().all(|event| event.number <= last.event), || {
        format!("{space:?}: an event is past its allocator")
    });
    check_jobs(view, space, &all, violations)?;
    check_guard(space, &all, violations);
    let limit = types::limits::SERVICE_EVENTS as usize;
    violations.require(events.len() <= limit, || {
        format!("{space:?}: {} events exceed the retention limit", events.len())
    });
    Ok(())
}

fn check_guard(space: Space, all: &ServiceRecords, violations: &mut Violations) {
    for instance in &all.instances {
        let is_ready = instance.state() == InstanceState::Ready;
        let is_valid = |permit: &Permit| permit.incarnation < instance.incarnation && !is_ready;
        violations.require(
            instance.has_permit() || instance.permit.as_ref().is_none_or(is_valid),
            || {
                format!(
                    "{space:?}: instance {} has a permit for another incarnation",
                    instance.id
                )
            },
        );
    }
    let Some(stored) = &all.guard else {
        let has_policy = !Gate::of(all, 0, 0).policies().is_empty();
        return violations.require(!has_policy, || {
            format!("{space:?} has a policy but no guard record")
        });
    };
    let mut counted = stored.clone();
    counted.recount(&all.instances);
    violations.require(counted == *stored, || {
        format!("{space:?}: the guard's record is {stored:?}, but the instances imply {counted:?}")
    });
}

fn check_jobs(
    view: &dyn View,
    space: Space,
    all: &ServiceRecords,
    violations: &mut Violations,
) -> Result<(), ViewError> {
    let jobs = read::jobs(view, space)?;
    let open = jobs.iter().filter(|job| !job.state().is_terminal()).count();
    let counted = &all.service.jobs;
    violations.require(open == counted.open as usize, || {
        format!(
            "{space:?}: {open} jobs are open, but the open count is {}",
            counted.open
        )
    });
    violations.require(jobs.len() == open + counted.finished.len(), || {
        format!(
            "{space:?}: found {} jobs, but {open} are open and the finished ones are {:?}",
            jobs.len(),
            counted.finished
        )
    });
    for instance in all
        .instances
        .iter()
        .filter(|instance| instance.claimed_job().is_some())
    {
        let job = jobs.iter().find(|job| job.id == instance.job);
        let has = job.is_some_and(|job| job.state() == JobState::Claimed && job.instance == instance.id);
        violations.require(has, || {
            format!(
                "{space:?}: instance {} has not claimed its job {}: {job:?}",
                instance.id, instance.job
            )
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
