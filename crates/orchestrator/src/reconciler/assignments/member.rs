//! The part of an assignment that only a group's member has: its role, its files and hooks, and its task.

use std::collections::BTreeSet;

use planner::services::{Assignment, GroupAssignment};
use proto::v1;
use service_machine::group::{BACKUP_OPERATION, Tail, Task};
use service_machine::workload::hook;
use service_machine::{Group, ServiceRecords, Spec};

use super::TLS_VARIABLE;
use crate::reconciler::hosts::wire_action;
use crate::reconciler::wire::transcode;

pub(super) fn group_assignment(
    space_name: &str,
    records: &ServiceRecords,
    assignment: &Assignment<'_>,
    role: GroupAssignment<'_>,
) -> v1::GroupAssignment {
    let spec = assignment.spec;
    let group = role.group;
    let own = assignment.version.spec.component(&group.id.component);
    let desired = records
        .spec()
        .and_then(|spec| spec.component(&group.id.component));
    let discover: BTreeSet<&String> = own
        .iter()
        .flat_map(|own| own.after.iter().chain(&own.discover))
        .collect();
    v1::GroupAssignment {
        component: group.id.component.clone(),
        shard: group.id.shard,
        shards: desired.or(own).map_or(0, |component| component.shards),
        discover: discover.into_iter().cloned().collect(),
        roles: spec.roles.as_ref().map(|roles| v1::Roles {
            acks: assignment.acks(),
            ..transcode(roles)
        }),
        hooks: spec
            .hooks
            .iter()
            .map(|(name, hook)| (name.clone(), transcode(hook)))
            .collect(),
        files: spec
            .files
            .iter()
            .map(|(name, file)| (name.clone(), transcode(file)))
            .collect(),
        version: assignment.version.number,
        check_primary: group.replication.checks_primary,
        archives: spec.archive.is_some(),
        archive_generation: records.archive_generation(),
        data_version: group.data_version,
        target_data_version: spec.data_version,
        tail_is_unacknowledged: group
            .replication
            .member(assignment.instance.id)
            .is_some_and(|member| member.tail() == Tail::Unacknowledged),
        after: assignment
            .version
            .spec
            .predecessors(&group.id.component)
            .into_iter()
            .map(str::to_owned)
            .collect(),
        action: wire_action(role.action).into(),
        term: group.replication.term,
        round: group.replication.round,
        candidate: group.replication.candidate,
        task: role
            .task
            .map(|task| hook_task(space_name, records, group, assignment.instance.ordinal, task)),
    }
}

fn hook_task(
    space_name: &str,
    records: &ServiceRecords,
    group: &Group,
    ordinal: u32,
    task: &Task,
) -> v1::HookTask {
    let source = (task.hook == hook::LOAD)
        .then(|| records.backup_to_load(&group.id.component))
        .flatten();
    let backup = match task.hook.as_str() {
        hook::LOAD => source.map(|(backup, _)| backup.to_owned()),
        _ => {
            let mut operations = records.operations.iter();
            let backup = operations
                .find(|operation| operation.id == task.backup && operation.kind == BACKUP_OPERATION);
            backup.map(|backup| format!("{space_name}/{}", backup.target))
        }
    };
    v1::HookTask {
        id: task.id,
        hook: task.hook.clone(),
        member: task.member,
        backup: backup.unwrap_or_default(),
        initial_shards: group.initial_shards,
        candidate: records
            .part(task.version, &group.id.component)
            .map(|spec| candidate(spec, ordinal)),
        restore_to_wall_ms: source.map_or(0, |(_, to_wall_ms)| to_wall_ms),
    }
}

fn candidate(spec: &Spec, ordinal: u32) -> v1::CandidateVersion {
    let launch = spec.launch_for(ordinal);
    let files = spec.files.iter();
    // It is set even if empty, because the hook also has the variables of the running version.
    let mut environment = launch.environment.clone();
    environment.insert(TLS_VARIABLE.to_owned(), launch.tls.clone());
    v1::CandidateVersion {
        hook: spec.hooks.get(hook::VALIDATE).map(transcode),
        files: files
            .map(|(name, file)| (name.clone(), transcode(file)))
            .collect(),
        environment,
        secret_variables: launch
            .secrets
            .iter()
            .map(|secret| secret.variable.clone())
            .collect(),
    }
}
