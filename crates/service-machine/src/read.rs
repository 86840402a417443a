//! Functions that read a service's records.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;

use super::change::{ChangePlan, PLANS};
use super::command::Reconcile;
use super::group::{GROUPS, Group, GroupId};
use super::guard::{GUARD, Gate, GuardState, Tally};
use super::job::Job;
use super::load::Load;
use super::operation::Operation;
use super::record::{self, Family, IdAllocators, Instance, LOAD, SERVICE, Service, TRAFFIC, Token, Version};
use super::records::ServiceRecords;
use super::spec::Traffic;
use super::volume::{VOLUMES, Volume, VolumeId};
use machine::record::key::UserRange;
use machine::record::kv::{self, KvRecord};
use machine::record::{Space, decode, encode};
use machine::view::{View, ViewError};

/// Reads the service record; `None` if the key space holds no service.
pub fn service(view: &dyn View, space: Space) -> Result<Option<Service>, ViewError> {
    one(view, space, SERVICE)
}

/// Reads the traffic settings of the desired version.
pub fn traffic(view: &dyn View, space: Space) -> Result<Option<Traffic>, ViewError> {
    one(view, space, TRAFFIC)
}

/// Reads an instance by id.
pub fn instance(view: &dyn View, space: Space, id: u64) -> Result<Option<Instance>, ViewError> {
    one(view, space, &Family::Instance.key(id))
}

/// Reads all instances, sorted by id.
pub fn instances(view: &dyn View, space: Space) -> Result<Vec<Instance>, ViewError> {
    all(view, space, Family::Instance)
}

/// Reads a version by number.
pub fn version(view: &dyn View, space: Space, number: u64) -> Result<Option<Version>, ViewError> {
    one(view, space, &Family::Version.key(number))
}

/// Reads all retained versions, oldest first.
pub fn versions(view: &dyn View, space: Space) -> Result<Vec<Version>, ViewError> {
    all(view, space, Family::Version)
}

/// Reads an operation by id.
pub fn operation(view: &dyn View, space: Space, id: u64) -> Result<Option<Operation>, ViewError> {
    one(view, space, &Family::Operation.key(id))
}

/// Reads all retained operations, sorted by id.
pub fn operations(view: &dyn View, space: Space) -> Result<Vec<Operation>, ViewError> {
    all(view, space, Family::Operation)
}

/// Reads a job by id.
pub fn job(view: &dyn View, space: Space, id: u64) -> Result<Option<Job>, ViewError> {
    match one(view, space, &Family::Job.key(id))? {
        Some(job) => Ok(Some(job)),
        None => one(view, space, &Family::RememberedJob.key(id)),
    }
}

/// Reads the ids of the first remembered jobs whose retention has ended.
pub(crate) fn expired_jobs(
    view: &dyn View,
    space: Space,
    clock_ms: u64,
    limit: usize,
) -> Result<Vec<u64>, ViewError> {
    let (from, to) = (record::job_expiry(0, 0), record::job_expiry(clock_ms, 0));
    let expired: Vec<Token> = first_in_range(view, space, (&from, &to), limit)?;
    Ok(expired.into_iter().map(|token| token.job).collect())
}

/// Reads all retained jobs in submission order.
pub fn jobs(view: &dyn View, space: Space) -> Result<Vec<Job>, ViewError> {
    all(view, space, Family::Job)
}

/// Returns the id of the job that was submitted with `token`.
pub fn job_by_token(view: &dyn View, space: Space, token: &str) -> Result<Option<u64>, ViewError> {
    let found: Option<Token> = match one(view, space, &record::token(token))? {
        Some(found) => Some(found),
        None => one(view, space, &record::remembered_token(token))?,
    };
    Ok(found.map(|token| token.job))
}

/// Reads the autoscaler state.
pub fn load(view: &dyn View, space: Space) -> Result<Load, ViewError> {
    Ok(one(view, space, LOAD)?.unwrap_or_default())
}

/// Reads all records that the planner needs; `None` if the key space holds no service.
pub fn service_records(view: &dyn View, space: Space) -> Result<Option<ServiceRecords>, ViewError> {
    let Some(service) = service(view, space)? else {
        return Ok(None);
    };
    Ok(Some(ServiceRecords {
        service,
        versions: versions(view, space)?,
        instances: instances(view, space)?,
        operations: operations(view, space)?,
        load: load(view, space)?,
        volumes: range(view, space, VOLUMES)?,
        groups: groups(view, space)?
            .into_iter()
            .map(|group| (group.id.clone(), group))
            .collect(),
        guard: guard(view, space)?,
        plans: plans(view, space)?,
        schemas: crate::EntitySchemas::default(),
    }))
}

/// Brings `records` up to date, given that the only change since they were read is `step`, for a service with
/// components. It reads only the groups that the step changed.
pub fn refresh(
    view: &dyn View,
    space: Space,
    records: &mut ServiceRecords,
    step: &Reconcile,
) -> Result<(), ViewError> {
    records.service = service(view, space)?.unwrap_or_default();
    if records.guard.is_some() {
        records.guard = guard(view, space)?;
    }
    if step.step.keeps_settings {
        records.versions = versions(view, space)?;
    }
    if !step.plans.is_empty() || step.step.version != 0 {
        records.plans = plans(view, space)?;
    }
    if !step.step.operations.is_empty() {
        records.operations = operations(view, space)?;
    }
    if !step.volumes.is_empty() || !step.removed_volumes.is_empty() {
        records.volumes = range(view, space, VOLUMES)?;
    }
    for changed in &step.groups {
        let id = &changed.group.id;
        let before = records.groups.remove(id).unwrap_or_default();
        let after = group(view, space, id)?;
        let current = after.iter().flat_map(|group| &group.instances);
        for id in before.instances.iter().chain(current).collect::<BTreeSet<_>>() {
            let index = records.instances.binary_search_by_key(id, |instance| instance.id);
            match (index, instance(view, space, *id)?) {
                (Ok(index), Some(instance)) => records.instances[index] = instance,
                (Ok(index), None) => drop(records.instances.remove(index)),
                (Err(index), Some(instance)) => records.instances.insert(index, instance),
                (Err(_), None) => {}
            }
        }
        records.groups.extend(after.map(|group| (id.clone(), group)));
    }
    Ok(())
}

/// Reads one group.
pub fn group(view: &dyn View, space: Space, id: &GroupId) -> Result<Option<Group>, ViewError> {
    one(view, space, &id.key())
}

/// Reads all groups.
pub fn groups(view: &dyn View, space: Space) -> Result<Vec<Group>, ViewError> {
    range(view, space, GROUPS)
}

/// Reads the instances of a group.
pub fn members(view: &dyn View, space: Space, group: &Group) -> Result<Vec<Instance>, ViewError> {
    let ids = group.instances.iter();
    ids.filter_map(|id| instance(view, space, *id).transpose())
        .collect()
}

/// Counts the instances of a group; `None` if no per-shard budget applies to it.
pub(crate) fn shard_tally(view: &dyn View, space: Space, id: &GroupId) -> Result<Option<Tally>, ViewError> {
    let group = group(view, space, id)?.filter(|group| !group.is_removed());
    group
        .map(|group| Ok(Tally::of(&members(view, space, &group)?)))
        .transpose()
}

/// Reads the guard's record.
pub fn guard(view: &dyn View, space: Space) -> Result<Option<GuardState>, ViewError> {
    one(view, space, GUARD)
}

/// Reads what the guard decides from, without any instance; `None` if the key space holds no service.
pub fn gate(view: &dyn View, space: Space, now_ms: u64, wall_ms: u64) -> Result<Option<Gate>, ViewError> {
    let Some(service) = service(view, space)? else {
        return Ok(None);
    };
    let desired = version(view, space, service.version)?;
    let state = guard(view, space)?;
    Ok(desired.map(|desired| Gate::new(&service, &desired.spec, state.as_ref(), now_ms, wall_ms)))
}

/// Reads the open and recent change plans, sorted by id.
pub fn plans(view: &dyn View, space: Space) -> Result<Vec<ChangePlan>, ViewError> {
    range(view, space, PLANS)
}

/// Reads the record of a volume that no instance uses.
pub fn volume(view: &dyn View, space: Space, id: VolumeId) -> Result<Option<Volume>, ViewError> {
    one(view, space, &id.key())
}

/// Reads the record under one key.
/// Reads the record with this key.
pub fn one<M: prost::Message + Default>(
    view: &dyn View,
    space: Space,
    key: &[u8],
) -> Result<Option<M>, ViewError> {
    let head = kv::head(view, space, key)?;
    head.map(|head| decode("a service's record", head.kv.value))
        .transpose()
}

/// Reads all records of a family.
pub fn all<M: prost::Message + Default>(
    view: &dyn View,
    space: Space,
    family: Family,
) -> Result<Vec<M>, ViewError> {
    let (from, to) = family.range();
    range(view, space, (&from, &to))
}

fn range<M: prost::Message + Default>(
    view: &dyn View,
    space: Space,
    keys: (&[u8], &[u8]),
) -> Result<Vec<M>, ViewError> {
    first_in_range(view, space, keys, usize::MAX)
}

fn first_in_range<M: prost::Message + Default>(
    view: &dyn View,
    space: Space,
    (from, to): (&[u8], &[u8]),
    limit: usize,
) -> Result<Vec<M>, ViewError> {
    let keys = UserRange::Until(Bytes::copy_from_slice(from), Bytes::copy_from_slice(to));
    let (from, to) = keys.heads(space);
    let mut found = Vec::new();
    view.scan(&from, &to, false, &mut |_, value| {
        found.push(Bytes::copy_from_slice(value));
        if found.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let record = |value| {
        let head = kv::resolve(view, space, decode("a head record", value)?)?;
        decode("a service's record", head.kv.value)
    };
    found.into_iter().map(record).collect()
}

/// Resets the id allocators if `record` is an encoded service record. Used only by an injected bug.
pub fn reset_allocators(record: &mut Bytes) {
    if let Ok(mut head) = KvRecord::decode(record.clone())
        && head.kv.key == SERVICE
        && let Ok(mut service) = Service::decode(head.kv.value)
    {
        service.last = IdAllocators::default();
        head.kv.value = encode(&service);
        *record = encode(&head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use machine::command::KeyValue;

    #[test]
    fn reset_allocators_changes_only_the_service_record() {
        let head = |key: &[u8], instance| {
            let mut service = Service {
                generation: 7,
                ..Service::default()
            };
            service.last.instance = instance;
            encode(&KvRecord {
                kv: KeyValue {
                    key: Bytes::copy_from_slice(key),
                    value: encode(&service),
                    ..KeyValue::default()
                },
                ..KvRecord::default()
            })
        };
        for (key, left) in [(SERVICE, 0), (LOAD, 5)] {
            let mut record = head(key, 5);
            reset_allocators(&mut record);
            assert_eq!(record, head(key, left));
        }
    }
}
