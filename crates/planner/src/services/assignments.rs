//! Derives a host's assignments from a service's records alone. They are always the full list, never a delta,
//! so the next message makes up for a lost one.

use service_machine::group::{RolePhase, Task};
use service_machine::spec::Restarts;
use service_machine::workload::Election;
use service_machine::{Group, Instance, InstanceState, Phase, ServiceRecords, Spec, Version};

use super::{RoleAction, restarts};

/// An instance assigned to a host. The host stops any instance that is not assigned, and retains its data.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Assignment<'a> {
    /// The instance. The host starts each incarnation at most once.
    pub instance: &'a Instance,
    /// The version to launch.
    pub version: &'a Version,
    /// The part of that version that describes the instance: its component, or the whole spec.
    pub spec: &'a Spec,
    /// Whether the instance should be running.
    pub should_run: bool,
    /// The policy by which the host restarts it.
    pub restarts: Option<&'a Restarts>,
    /// `None` for a service without components.
    pub group: Option<GroupAssignment<'a>>,
}

/// What an instance does in its group.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GroupAssignment<'a> {
    /// The group, which has the term, the round and the primary.
    pub group: &'a Group,
    /// The role to establish.
    pub action: RoleAction,
    /// The `acks` on which the group's failovers rely. An instance that has yet to be updated has to follow it too.
    pub acks: Option<u32>,
    /// The lifecycle hook to run.
    pub task: Option<&'a Task>,
}

impl Assignment<'_> {
    /// The number of replicas that have to acknowledge the instance's writes.
    pub fn acks(&self) -> u32 {
        let own = self.spec.roles.as_ref().map(|roles| roles.acks);
        self.group.and_then(|group| group.acks).or(own).unwrap_or(0)
    }
}

/// Returns all of a service's assignments for `host`.
pub fn assignments(all: &ServiceRecords, host: u64) -> Vec<Assignment<'_>> {
    let on_host = all.instances.iter().filter(|instance| instance.host == host);
    on_host.filter_map(|instance| assignment(all, instance)).collect()
}

/// Returns the data directories that `host` has to erase. No other data may be erased.
pub fn erased_directories(all: &ServiceRecords, host: u64) -> Vec<u64> {
    let volumes = all.volumes.iter().filter(|volume| volume.id.host == host);
    // After a restore, the volume may have been attached again since the record was written.
    let released =
        volumes.filter(|volume| volume.released && volume.restore_epoch == all.service.restore_epoch);
    released.map(|volume| volume.id.directory).collect()
}

/// Returns the assignment of one instance, or `None` if its host has nothing to do for it.
pub fn assignment<'a>(all: &'a ServiceRecords, instance: &'a Instance) -> Option<Assignment<'a>> {
    // An instance that takes over a volume has its host before its first start.
    if instance.incarnation == 0 {
        return None;
    }
    let version = all.version(instance.version)?;
    let spec = version.spec.part(&instance.component)?;
    let group = all.groups.get(&instance.group_id());
    let status = group.map_or(&all.service.status, |group| &group.status);
    // A paused service runs nothing, not even quarantined instances.
    let is_paused = matches!(status.phase(), Phase::Stopping | Phase::Stopped);
    let state = instance.state();
    // Settings take effect when they are applied.
    let settings = all.spec().and_then(|desired| desired.part(&instance.component));
    let restarts = restarts::local_policy(settings.unwrap_or(spec), status, instance);
    let group = group.map(|group| {
        let is_current = group.restore_epoch == all.service.restore_epoch;
        let elects = spec
            .roles
            .as_ref()
            .is_some_and(|roles| roles.election() == Election::Holdfast);
        GroupAssignment {
            group,
            action: if is_current && elects {
                role_action(group, instance)
            } else {
                RoleAction::Observe
            },
            acks: all
                .part(group.version, &group.id.component)
                .and_then(|part| Some(part.roles.as_ref()?.acks)),
            task: group
                .task
                .as_ref()
                .filter(|task| is_current && task.instance == instance.id),
        }
    });
    Some(Assignment {
        instance,
        version,
        spec,
        restarts,
        should_run: state.should_run()
            && !instance.is_lost_while_stopping()
            && !(is_paused && state == InstanceState::Quarantined),
        group,
    })
}

/// A role belongs to one incarnation, so a restarted instance is fenced until it is given another.
fn role_action(group: &Group, instance: &Instance) -> RoleAction {
    let replication = &group.replication;
    let Some(member) = replication.member(instance.id) else {
        return RoleAction::Observe;
    };
    let is_primary = (replication.primary, replication.incarnation) == (instance.id, instance.incarnation);
    match replication.phase() {
        RolePhase::Vacant => RoleAction::Observe,
        RolePhase::Demoting if is_primary => RoleAction::Demote,
        RolePhase::Promoting | RolePhase::Serving if is_primary => RoleAction::Promote,
        RolePhase::Demoting | RolePhase::Promoting if replication.candidate != 0 => RoleAction::Watch,
        RolePhase::Serving if member.follows == instance.incarnation => RoleAction::Follow,
        _ => RoleAction::Fence,
    }
}
