//! `holdfast service backup restore`: chooses a backup, checks that a specification fits it, and creates a service from it.

use super::super::change::Wait;
use super::super::display::missing;
use super::{LIST_HINT, Session, confirm, in_place, point_in_time};
use crate::command::now_ms;
use crate::failure::{Failure, Result};
use crate::output::{count, date};
use crate::progress::service::Goal;
use holdfast_client::{ServiceName, ignore_not_found, v1};
use serde::Serialize;
use service_machine::workload::END_OF_ARCHIVE;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval between reads of the end of an archive.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The service, whose newest suitable backup is used, or a backup as NAMESPACE/SERVICE/ID
    backup: String,
    /// Restore the data as of this second in UTC, or the `latest` [default: latest for a service; for a backup, its own time]
    #[arg(long, value_parser = point_in_time::parse)]
    time: Option<u64>,
    /// The service to create, as NAME or NAMESPACE/NAME [default: restore the backup's own service]
    #[arg(long, value_name = "NEW")]
    name: Option<ServiceName>,
    /// Do not prompt before the data of an existing service is replaced
    #[arg(long)]
    yes: bool,
    /// Service file to use; its name is ignored [default: in place the current one, and otherwise that of the restored time]
    #[arg(long)]
    file: Option<PathBuf>,
    /// Add this to the port of each listen address, so that the new service can run next to the original
    #[arg(long, value_name = "N", default_value_t = 0, requires = "name")]
    port_offset: u16,
    /// Give the new service no listen addresses
    #[arg(long, conflicts_with = "port_offset", requires = "name")]
    no_listeners: bool,
    #[command(flatten)]
    wait: Wait,
}

/// The JSON output.
#[derive(Serialize)]
struct Restored<'a> {
    namespace: &'a str,
    name: &'a str,
    backup: &'a str,
    version: u64,
}

/// Checks that a new service fits the backup that its `restore_from` names, so that no shard is left out.
pub async fn check_restore_from(session: &Session, spec: &v1::Spec) -> Result {
    let backup = complete_backup(session, &spec.restore_from, 0).await?;
    point_in_time::check(&backup, spec.restore_to_wall_ms)?;
    check_parts(spec, &backup.parts)
        .and_then(|()| check_volumes(spec, &backup.parts))
        .map_err(|text| Failure::failed(format!("cannot restore backup {}: {text}", backup.name)))
}

async fn complete_backup(session: &Session, name: &str, restore_to_ms: u64) -> Result<v1::Backup> {
    let backup = session.call(session.cluster.backup_at(name, restore_to_ms)).await;
    let backup = backup.map_err(|error| missing(error, LIST_HINT))?;
    if !backup.complete {
        return Err(Failure::failed(format!("backup {} is not complete", backup.name)).with_hint(LIST_HINT));
    }
    Ok(backup)
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let (backup, to_wall_ms) = choose(session, &args).await?;
    let service = &args
        .name
        .clone()
        .unwrap_or_else(|| ServiceName::new(&backup.namespace, &backup.service));
    let file = args.file.as_deref().map(read_spec).transpose()?;
    let version = match ignore_not_found(session.call(session.cluster.service(service)).await)? {
        Some(_) if args.name.is_some() => {
            return Err(
                Failure::failed(format!("service {service} already exists")).with_hint(
                    "choose another --name; without one, the backup's own service is restored in place",
                ),
            );
        }
        Some(view) => {
            let current = view.spec.unwrap_or_default();
            require_fit(file.as_ref().unwrap_or(&current), &backup)?;
            if !args.yes {
                let moment =
                    date(backup::restore_point(&backup, to_wall_ms.max(backup.started_wall_ms)).wall_ms);
                confirm(
                    &format!("this stops service {service}, and replaces its data by that of {moment} UTC"),
                    &service.name,
                )?;
            }
            in_place::restore(session, service, &backup.name, to_wall_ms, file).await?
        }
        None => create(session, service, &args, &backup, to_wall_ms, file).await?,
    };
    // Any version will do, because a secret that rotates during the restore adds one.
    let text = match args.wait.end(session, service, Goal::default()).await? {
        Some(end) => format!("service {service} was restored from {} and {end}", backup.name),
        None => format!("restoring service {service}; follow it with: holdfast service describe {service}"),
    };
    let restored = Restored {
        namespace: &service.namespace,
        name: &service.name,
        backup: &backup.name,
        version,
    };
    session.output.done(&restored, text)
}

/// Returns the backup, and the time to which its archive is replayed.
async fn choose(session: &Session, args: &Args) -> Result<(v1::Backup, u64)> {
    let names_service = args.backup.matches('/').count() < 2;
    let wall_ms = args
        .time
        .unwrap_or(if names_service { END_OF_ARCHIVE } else { 0 });
    let (name, wall_ms) = if names_service {
        point_in_time::base_backup(session, &args.backup, wall_ms).await?
    } else {
        (args.backup.clone(), wall_ms)
    };
    let mut backup = complete_backup(session, &name, wall_ms).await?;
    if point_in_time::is_being_archived(&backup, wall_ms, now_ms()) {
        eprintln!("waiting until the log of that time is archived");
    }
    while point_in_time::is_being_archived(&backup, wall_ms, now_ms()) {
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
        backup = complete_backup(session, &name, wall_ms).await?;
    }
    let has_archive = point_in_time::has_archive(&backup);
    if names_service && !has_archive {
        eprintln!("the closest backup is from {} UTC", date(backup.started_wall_ms));
    } else {
        point_in_time::check(&backup, wall_ms)?;
    }
    Ok((backup, if has_archive { wall_ms } else { 0 }))
}

fn read_spec(file: &Path) -> Result<v1::Spec> {
    match <[_; 1]>::try_from(spec::read_all(file)?) {
        Ok([definition]) => Ok(definition.spec),
        Err(_) => Err(Failure::usage("--file needs a file with only one service")),
    }
}

fn require_fit(spec: &v1::Spec, backup: &v1::Backup) -> Result {
    check_parts(spec, &backup.parts).map_err(|text| {
        Failure::failed(format!("cannot restore backup {}: {text}", backup.name)).with_hint(
            "give a service file that fits the backup with --file; change shards after the restore",
        )
    })
}

/// Creates a service that loads the backup. Returns its version.
async fn create(
    session: &Session,
    service: &ServiceName,
    args: &Args,
    backup: &v1::Backup,
    to_wall_ms: u64,
    file: Option<v1::Spec>,
) -> Result<u64> {
    let cluster = &session.cluster;
    let mut spec = match file {
        Some(spec) => spec,
        None => {
            let mut spec = backup.spec.clone().unwrap_or_default();
            warn_if_outdated(session, backup, &spec).await;
            // The service may have been scaled by hand.
            if spec.components.is_empty()
                && let Some(scaling) = &mut spec.scaling
            {
                scaling.min = backup.parts.len() as u32;
                scaling.max = scaling.max.max(scaling.min);
                if spec.volume.is_some_and(|volume| volume.replace_after_ms == 0) {
                    scaling.max = scaling.min;
                }
            }
            spec
        }
    };
    require_fit(&spec, backup)?;
    check_volumes(&spec, &backup.parts)
        .map_err(|text| Failure::failed(format!("cannot restore backup {}: {text}", backup.name)))?;
    spec.restore_from.clone_from(&backup.name);
    spec.restore_to_wall_ms = to_wall_ms;
    let parts = spec
        .components
        .iter_mut()
        .filter_map(|component| component.spec.as_mut());
    for traffic in parts
        .filter_map(|part| part.traffic.as_mut())
        .chain(&mut spec.traffic)
    {
        move_listeners(traffic, (!args.no_listeners).then_some(args.port_offset))?;
    }
    let mut others = session.call(cluster.services("")).await?;
    // A third namespace's claim must not keep a service from returning to its own address. The response warns of a conflict.
    others.retain(|other| other.namespace == service.namespace || other.namespace == backup.namespace);
    check_addresses(&spec, &others)?;
    let request = v1::ApplyServiceRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        spec: Some(spec),
        create_only: true,
        ..v1::ApplyServiceRequest::default()
    };
    let created = session.call(cluster.apply_service(request)).await;
    let hint = format!("create it: holdfast namespace create {}", service.namespace);
    let created = created.map_err(|error| missing(error, hint))?;
    for warning in &created.warnings {
        eprintln!("warning: service {service}: {warning}");
    }
    Ok(created.version)
}

/// Warns if the backup's service still exists with another template, which may have stricter TLS or access rules.
async fn warn_if_outdated(session: &Session, backup: &v1::Backup, restored: &v1::Spec) {
    let original = ServiceName::new(&backup.namespace, &backup.service);
    let current = session.call(session.cluster.service(&original)).await.ok();
    // A backup records the version of its data, which the service need not name.
    let template = |spec: &v1::Spec| {
        let mut spec = spec::to_machine(spec);
        spec.components
            .iter_mut()
            .for_each(|component| component.spec.data_version = 0);
        spec
    };
    if let Some(current) = current.and_then(|view| view.spec)
        && !template(&current).has_template_of(&template(restored))
    {
        eprintln!(
            "warning: {original} has changed since then, and the copy gets its earlier TLS settings, access rules and \
             database options; to use the current ones, pass its service file with --file"
        );
    }
}

/// Checks that each part is loaded by exactly one group, and that each group with a `load` hook has a part.
fn check_parts(spec: &v1::Spec, parts: &[v1::BackupPart]) -> std::result::Result<(), String> {
    if parts.iter().all(|part| part.component.is_empty()) {
        let has_volume = spec.components.is_empty() && spec.volume.is_some();
        return has_volume
            .then_some(())
            .ok_or_else(|| "the service has no `volume` of its own".to_owned());
    }
    let is_known = |part: &&v1::BackupPart| spec.components.iter().any(|known| known.name == part.component);
    if let Some(part) = parts.iter().find(|part| !is_known(part)) {
        return Err(format!("the service has no component {}", part.component));
    }
    for component in &spec.components {
        let name = &component.name;
        let shards = component.shards.max(1) as usize;
        let stored = parts.iter().filter(|part| part.component == *name).count();
        let loads = component
            .spec
            .as_ref()
            .is_some_and(|spec| spec.hooks.contains_key("load"));
        if stored > 0 && !loads {
            return Err(format!("component {name} has no `load` hook"));
        }
        if loads && stored != shards {
            let shards = count(shards, "shard");
            return Err(format!(
                "component {name} has {shards}, but the backup has {stored}"
            ));
        }
    }
    Ok(())
}

/// Checks that the first instances of a new service without components are those whose volumes a backup has.
fn check_volumes(spec: &v1::Spec, parts: &[v1::BackupPart]) -> std::result::Result<(), String> {
    let instances = spec.scaling.as_ref().map_or(0, |scaling| scaling.min).max(1);
    let ordinals: Vec<u32> = parts.iter().map(|part| part.shard).collect();
    if !spec.components.is_empty() || ordinals.iter().copied().eq(0..instances) {
        return Ok(());
    }
    Err(format!(
        "the service has {}, but the backup has the ordinals {ordinals:?}; create the service, and restore it in place",
        count(instances as usize, "instance")
    ))
}

fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Adds `offset` to the port of each listen address, or removes them all if there is none.
fn move_listeners(traffic: &mut v1::Traffic, offset: Option<u16>) -> Result {
    let Some(offset) = offset else {
        traffic.listen.clear();
        traffic.listeners.clear();
        traffic.host_names.clear();
        traffic.certificate.clear();
        return Ok(());
    };
    let tcp = traffic.listeners.iter_mut().map(|listener| &mut listener.address);
    for address in tcp.chain(&mut traffic.listen) {
        let moved = split_address(address).and_then(|(host, port)| Some((host, port.checked_add(offset)?)));
        let too_high = || Failure::usage(format!("cannot add {offset} to the port of {address}"));
        *address = moved
            .map(|(host, port)| format!("{host}:{port}"))
            .ok_or_else(too_high)?;
    }
    Ok(())
}

/// Returns the host and the ports of each listen address of a service and its components.
fn addresses(spec: &v1::Spec, shards: u32) -> Vec<(&str, Range<u32>)> {
    let mut all = Vec::new();
    if let Some(traffic) = &spec.traffic {
        let tcp = traffic
            .listeners
            .iter()
            .map(|listener| (&listener.address, shards));
        for (address, ports) in tcp.chain(traffic.listen.iter().map(|address| (address, 1))) {
            all.extend(
                split_address(address).map(|(host, port)| (host, port.into()..u32::from(port) + ports)),
            );
        }
    }
    for component in &spec.components {
        all.extend(
            component
                .spec
                .iter()
                .flat_map(|spec| addresses(spec, component.shards.max(1))),
        );
    }
    all
}

/// Fails if another service has one of the listen addresses. Its clients could otherwise reach the copy.
fn check_addresses(spec: &v1::Spec, others: &[v1::ServiceView]) -> Result {
    let is_wildcard = |host: &str| matches!(host, "0.0.0.0" | "[::]");
    let own = addresses(spec, 1);
    for other in others {
        for (other_host, taken) in other.spec.iter().flat_map(|spec| addresses(spec, 1)) {
            let shared = own.iter().find(|(host, ports)| {
                (*host == other_host || is_wildcard(host) || is_wildcard(other_host))
                    && ports.start.max(taken.start) < ports.end.min(taken.end)
            });
            if let Some((host, ports)) = shared {
                let other = ServiceName::new(&other.namespace, &other.name);
                let port = ports.start.max(taken.start);
                return Err(
                    Failure::failed(format!("service {other} already listens on {host}:{port}")).with_hint(
                        "move the new service's addresses with --port-offset N, or use --no-listeners",
                    ),
                );
            }
        }
    }
    Ok(())
}
