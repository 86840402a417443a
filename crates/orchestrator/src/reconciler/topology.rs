//! Describes a group from its records and its hosts' latest reports, for the API and the metrics.

use node::Core;
use planner::services::ObservedInstance;
use proto::v1;
use service_machine::group::{RolePhase, Task};
use service_machine::workload::PRIMARY;
use service_machine::{Group, Instance, ServiceRecords, instance_name};

use super::hosts::Hosts;
use super::wire::transcode;

/// Describes a group of the service in the key space `space`.
pub fn describe(
    core: &Core,
    hosts: &Hosts,
    space: u32,
    records: &ServiceRecords,
    group: &Group,
) -> v1::GroupInfo {
    let replication = &group.replication;
    let map = core.map();
    let report = |instance: &Instance| {
        let report = hosts.report(instance.host, space)?;
        let report = report.instances.get(&instance.id)?;
        (report.incarnation == instance.incarnation).then(|| report.clone())
    };
    let mut instances: Vec<&Instance> = group
        .instances
        .iter()
        .filter_map(|id| records.instance(*id))
        .collect();
    instances.sort_by_key(|instance| (instance.ordinal, instance.id));
    let primary = instances.iter().find(|instance| instance.role == PRIMARY);
    let head = primary
        .and_then(|primary| report(primary)?.role)
        .filter(|role| !role.role.is_empty());
    let head = head.map(|role| role.position);
    let member = |instance: &&Instance| {
        let host = map.host(instance.host);
        v1::MemberInfo {
            name: instance_name(instance),
            instance: Some(transcode(*instance)),
            host_name: host.map(|host| host.name.clone()).unwrap_or_default(),
            ..reported(report(instance).unwrap_or_default(), head)
        }
    };
    let has_primary = replication.phase() == RolePhase::Serving || primary.is_some();
    v1::GroupInfo {
        component: group.id.component.clone(),
        shard: group.id.shard,
        stage: format!("{:?}", group.stage()).to_lowercase(),
        status: Some(transcode(&group.status)),
        version: group.version,
        term: replication.term,
        primary: if has_primary { replication.primary } else { 0 },
        members: instances.iter().map(member).collect(),
        hook: group.task.as_ref().map(hook_info),
        changes: replication.changes.iter().map(transcode).collect(),
        finished_hooks: group.finished_tasks.iter().map(hook_info).collect(),
        role_phase: format!("{:?}", replication.phase()).to_lowercase(),
        maintenance: records.service.maintenance,
    }
}

/// The fields that come from a member's report. `head` is the primary's position.
fn reported(report: ObservedInstance, head: Option<u64>) -> v1::MemberInfo {
    let role = report.role.as_ref().filter(|role| !role.role.is_empty());
    v1::MemberInfo {
        position: role.map(|role| role.position),
        lag: head
            .zip(role)
            .map(|(head, role)| head.saturating_sub(role.applied())),
        linked: role.map(|role| role.linked),
        refusing: report.role.as_ref().is_some_and(|role| role.refusing),
        restart_pending: report.needs_restart,
        data_version: role.map_or(0, |role| role.data_version),
        metrics: report.details.metrics,
        running_hook: report.details.running_hook.map(|hook| v1::RunningHook {
            name: hook.name,
            started_wall_ms: hook.started_wall_ms,
            output: hook.output,
        }),
        archive: report.details.archive.map(|archive| v1::ArchiveStatus {
            pending: archive.pending,
            archived_wall_ms: archive.archived_wall_ms,
            error: archive.error,
        }),
        ..v1::MemberInfo::default()
    }
}

fn hook_info(task: &Task) -> v1::HookInfo {
    v1::HookInfo {
        name: task.hook.clone(),
        instance: task.instance,
        failures: task.failures,
        output: task.output.clone(),
        started_wall_ms: task.started_wall_ms,
    }
}
