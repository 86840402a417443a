//! `holdfast service backup restore`: checks that a specification fits a backup, and creates a service from it.

use super::super::change::Wait;
use super::super::display::missing;
use super::{LIST_HINT, Session, point_in_time};
use crate::failure::{Failure, Result};
use crate::output::count;
use crate::progress::service::Goal;
use holdfast_client::{ServiceName, ignore_not_found, v1};
use serde::Serialize;
use std::ops::Range;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The backup, as NAMESPACE/SERVICE/ID; with --time also a service, whose newest suitable backup is used
    backup: String,
    /// Replay the archive through this second in UTC, or with `latest` to its end
    #[arg(long, value_parser = point_in_time::parse)]
    time: Option<u64>,
    /// The service to create, as NAME or NAMESPACE/NAME
    #[arg(long, value_name = "NEW")]
    name: ServiceName,
    /// Service file to use; its name is ignored [default: the specification at the time of the backup, or at --time]
    #[arg(long)]
    file: Option<PathBuf>,
    /// Add this to the port of each listen address, so that the new service can run next to the original
    #[arg(long, value_name = "N", default_value_t = 0)]
    port_offset: u16,
    /// Give the new service no listen addresses
    #[arg(long, conflicts_with = "port_offset")]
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
    let cluster = &session.cluster;
    let service = &args.name;
    let name = match args.time {
        Some(time) if args.backup.matches('/').count() < 2 => {
            point_in_time::base_backup(session, &args.backup, time).await?
        }
        _ => args.backup.clone(),
    };
    let mut backup = complete_backup(session, &name, args.time.unwrap_or(0)).await?;
    point_in_time::check(&backup, args.time.unwrap_or(0))?;
    if ignore_not_found(session.call(cluster.service(service)).await)?.is_some() {
        return Err(Failure::failed(format!("service {service} already exists"))
            .with_hint("a restore creates a new service; choose another --name"));
    }
    let mut spec = match &args.file {
        None => backup.spec.take().unwrap_or_default(),
        Some(file) => match <[_; 1]>::try_from(spec::read_all(file)?) {
            Ok([definition]) => definition.spec,
            Err(_) => return Err(Failure::usage("--file needs a file with only one service")),
        },
    };
    check_parts(&spec, &backup.parts).map_err(|text| {
        Failure::failed(format!("cannot restore backup {}: {text}", backup.name)).with_hint(
            "give a service file that fits the backup with --file; change shards after the restore",
        )
    })?;
    if args.file.is_none() {
        warn_if_outdated(session, &backup, &spec).await;
    }
    spec.restore_from.clone_from(&backup.name);
    spec.restore_to_wall_ms = args.time.unwrap_or(0);
    for component in spec
        .components
        .iter_mut()
        .filter_map(|component| component.spec.as_mut())
    {
        if let Some(traffic) = &mut component.traffic {
            move_listeners(traffic, (!args.no_listeners).then_some(args.port_offset))?;
        }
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
    let version = created.version;
    // Any version will do, because a secret that rotates during the restore adds one.
    let text = match args.wait.end(session, service, Goal::default()).await? {
        Some(end) => format!("service {service} was restored from {} and {end}", backup.name),
        None => format!("restoring service {service}; follow it with: holdfast service topology {service}"),
    };
    let restored = Restored {
        namespace: &service.namespace,
        name: &service.name,
        backup: &backup.name,
        version,
    };
    session.output.done(&restored, text)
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

fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Adds `offset` to the port of each listen address, or removes them all if there is none.
fn move_listeners(traffic: &mut v1::Traffic, offset: Option<u16>) -> Result {
    let Some(offset) = offset else {
        traffic.listen.clear();
        traffic.listeners.clear();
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
