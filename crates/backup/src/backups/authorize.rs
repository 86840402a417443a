//! Decides who may transfer a part. The gate admits every agent, because it does not know which host runs a hook.

use auth::{Call, Permission, Requirement, Resource, Verb};
use proto::v1;
use repository::BackupName;
use service_machine::workload::hook;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::transfer::parse_part;
use super::{Backups, sources_of, unless_not_found};

/// Checks that the caller may upload ([`Verb::Write`]) or download ([`Verb::Restore`]) a part: it has that permission,
/// or is the agent of the host that runs the part's `dump` or `load` hook.
pub(super) async fn check(
    backups: &Backups,
    call: &Call,
    verb: Verb,
    name: &BackupName,
    part: &v1::BackupPartRequest,
) -> Result<(), Status> {
    let namespace = name.source().namespace();
    let service = name.source().service();
    let permission = Permission::on(verb, Resource::Backups, namespace, service);
    if call.has(permission.clone()) {
        return call.require(Requirement::Permission(permission)).await;
    }
    let (hook, services) = match verb {
        Verb::Write => (hook::DUMP, vec![(namespace.to_owned(), service.to_owned())]),
        _ => (hook::LOAD, restored_from(backups, &name.to_string()).await?),
    };
    let mut allowed = vec![Requirement::Permission(permission.clone())];
    for (namespace, name) in services {
        let request = Request::new(v1::ServiceRequest { namespace, name });
        if part.component.is_empty() {
            let view = unless_not_found(backups.orchestrator.services.get(request).await)?;
            let instances = view.unwrap_or_default().instances;
            // Only an instance that has not run yet loads its volume.
            let has_task = |instance: &&v1::Instance| {
                instance.ordinal == part.shard && instance.ran == (verb == Verb::Write)
            };
            let map = backups.core.map();
            let hosts = instances
                .iter()
                .filter(has_task)
                .filter_map(|instance| map.hosts.iter().find(|host| host.id == instance.host));
            allowed.extend(hosts.map(|host| Requirement::Host(host.name.clone())));
            continue;
        }
        let topology = unless_not_found(backups.orchestrator.groups.topology(request).await)?;
        let groups = topology.unwrap_or_default().groups;
        allowed.extend(
            groups
                .iter()
                .filter_map(|group| host_running(group, hook, part))
                .map(Requirement::Host),
        );
    }
    let (_, part) = parse_part(part)?;
    require_any(
        call,
        &allowed,
        &format!("{permission}, and its host has no `{hook}` task for part {part}"),
    )
    .await
}

/// Checks that the caller may add to a group's archive: it may write the service's backups, or is the agent of a member's host.
pub(super) async fn check_archiver(
    backups: &Backups,
    call: &Call,
    file: &v1::ArchiveFile,
) -> Result<(), Status> {
    let permission = Permission::on(Verb::Write, Resource::Backups, &file.namespace, &file.service);
    let mut allowed = vec![Requirement::Permission(permission.clone())];
    if !call.has(permission.clone()) {
        let request = Request::new(v1::ServiceRequest {
            namespace: file.namespace.clone(),
            name: file.service.clone(),
        });
        let topology = unless_not_found(backups.orchestrator.groups.topology(request).await)?;
        let groups = topology.unwrap_or_default().groups.into_iter();
        let own = groups.filter(|group| group.component == file.component && group.shard == file.shard);
        let hosts = own.flat_map(|group| group.members).map(|member| member.host_name);
        allowed.extend(hosts.filter(|host| !host.is_empty()).map(Requirement::Host));
    }
    require_any(
        call,
        &allowed,
        &format!("{permission}, and its host has no member of that group"),
    )
    .await
}

async fn require_any(call: &Call, allowed: &[Requirement], lacking: &str) -> Result<(), Status> {
    let held = call.check(|grants| {
        let held = allowed
            .iter()
            .find(|requirement| grants.check(requirement).is_ok());
        held.cloned().ok_or_else(|| grants.lacks(lacking.to_owned()))
    });
    call.require(held.await?).await
}

/// The namespaces and names of the services that were created from a backup. Unavailable services are ignored, unless no
/// other was.
async fn restored_from(backups: &Backups, backup: &str) -> Result<Vec<(String, String)>, Status> {
    let mut request = Request::new(v1::ListServicesRequest::default());
    let value = MetadataValue::from_static("true");
    request
        .metadata_mut()
        .insert(proto::metadata::ALLOW_PARTIAL, value);
    let listed = backups.orchestrator.services.list(request).await?.into_inner();
    let views = listed.services.into_iter();
    let views = views.filter(|view| sources_of(view).iter().any(|source| source == backup));
    let found: Vec<_> = views.map(|view| (view.namespace, view.name)).collect();
    match listed.unavailable.first() {
        Some(service) if found.is_empty() => Err(Status::unavailable(service.reason.clone())),
        _ => Ok(found),
    }
}

/// The name of the host on which a group runs `hook` now, if `part` is that group's.
fn host_running(group: &v1::GroupInfo, hook: &str, part: &v1::BackupPartRequest) -> Option<String> {
    let is_own = (&group.component, group.shard) == (&part.component, part.shard);
    let task = group.hook.as_ref().filter(|task| is_own && task.name == hook)?;
    let runs = |member: &&v1::MemberInfo| {
        member
            .instance
            .as_ref()
            .is_some_and(|own| own.id == task.instance)
    };
    let host = &group.members.iter().find(runs)?.host_name;
    (!host.is_empty()).then(|| host.clone())
}
