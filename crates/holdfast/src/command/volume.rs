//! `holdfast volume`: list, attach, delete.

use super::confirm::confirm;
use super::force::Force;
use super::service::display::missing;
use super::service::names::InstanceRef;
use super::service::show::with_service_hint;
use super::service::table::number_or;
use super::{Session, unavailable};
use crate::failure::Result;
use crate::output::{Output, Severity, Text, cell, date, size};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast volume                   list the volumes of all services
  holdfast volume attach db 2-7     give an instance the data of a retained volume
  holdfast volume delete db 2-7     erase it

A volume is an instance's data directory. When the instance is replaced or removed, its volume is retained for
`volume.retain` (default: forever), or for `retain_data` (default: 24h) in a service without [volume].")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// List attached and retained volumes
    #[command(after_help = "\
Examples:
  holdfast volume list
  holdfast volume list db -o json | jq '.volumes[].bytes'")]
    List {
        /// List only this service, as NAME or NAMESPACE/NAME [default: all]
        service: Option<ServiceName>,
    },
    /// Replace an instance by one that uses a retained volume, on that volume's host
    #[command(after_help = "\
Examples:
  holdfast volume attach db 2-7
  holdfast volume attach db 2-7 --instance 9

The volume of the replaced instance is retained.")]
    Attach {
        #[command(flatten)]
        target: Target,
        /// ID or name of the instance to replace [default: the one with the volume's ordinal]
        #[arg(long)]
        instance: Option<InstanceRef>,
        #[command(flatten)]
        force: Force,
    },
    /// Permanently erase a retained volume
    #[command(after_help = "\
Examples:
  holdfast volume delete db 2-7         prompts for confirmation
  holdfast volume delete db 2-7 --yes   for scripts")]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Identifies a volume.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Volume ID, from `holdfast volume list`
    volume: String,
}

#[derive(Serialize)]
struct Done<'a> {
    volume: &'a str,
    done: &'static str,
    /// The new instance that uses an attached volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<u64>,
    revision: i64,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    match args.command.unwrap_or(Command::List { service: None }) {
        Command::List { service } => {
            let list = session
                .call(session.cluster.available_volumes(service.as_ref()))
                .await;
            let list = list.map_err(|error| missing(error, "list them with: holdfast service list"))?;
            unavailable::warn("the volumes", &list.unavailable);
            session.output.show(&list, |output| table(output, &list.volumes))
        }
        Command::Attach {
            target,
            instance,
            force,
        } => attach(&session, &target, instance, &force).await,
        Command::Delete { target, yes } => delete(&session, &target, yes).await,
    }
}

async fn attach(session: &Session, target: &Target, instance: Option<InstanceRef>, force: &Force) -> Result {
    let Target { service, volume } = target;
    let replaced = match instance {
        Some(instance) => Some(instance.resolve(session, service).await?),
        None => None,
    };
    let response = force
        .call(session, async |cluster| {
            cluster.attach_volume(service, volume, replaced).await
        })
        .await;
    let response = with_service_hint(session, service, response, list_hint(service)).await?;
    let done = Done {
        volume,
        done: "attached",
        instance: Some(response.id),
        revision: response.revision,
    };
    let text = format!(
        "instance {} is starting with volume {volume}; the volume of the instance that it replaces is retained",
        response.id
    );
    session.output.done(&done, text)
}

async fn delete(session: &Session, target: &Target, yes: bool) -> Result {
    let Target { service, volume } = target;
    if !yes {
        confirm(
            &format!("volume {volume} of service {service} will be erased permanently"),
            volume,
        )?;
    }
    let response = session.call(session.cluster.delete_volume(service, volume)).await;
    let response = with_service_hint(session, service, response, list_hint(service)).await?;
    let done = Done {
        volume,
        done: "deleted",
        instance: None,
        revision: response.revision,
    };
    let text = format!("volume {volume} is erased as soon as its host is reachable");
    session.output.done(&done, text)
}

fn list_hint(service: &ServiceName) -> String {
    format!("list them with: holdfast volume list {service}")
}

fn table(output: &Output, volumes: &[v1::Volume]) -> String {
    let rows = volumes.iter().map(|volume| {
        let is_retained = volume.state() == v1::VolumeState::Retained;
        let ordinal = match volume.component.as_str() {
            "" => volume.ordinal.to_string(),
            component => format!("{component}-{}-{}", volume.shard, volume.ordinal),
        };
        let host = match volume.host_name.as_str() {
            "" => format!("{} (removed)", volume.host),
            name => name.to_owned(),
        };
        let expires = match (is_retained, volume.expires_wall_ms) {
            (false, _) => "-".to_owned(),
            (true, 0) => "never".to_owned(),
            (true, wall_ms) => date(wall_ms),
        };
        vec![
            cell(ServiceName::new(&volume.namespace, &volume.service)),
            cell(&volume.id),
            cell(ordinal),
            Text::styled(
                &volume.state,
                if is_retained {
                    Severity::Warn
                } else {
                    Severity::Plain
                },
            ),
            cell(number_or(volume.instance, "-")),
            cell(host),
            cell(if volume.bytes == 0 {
                "-".to_owned()
            } else {
                size(volume.bytes)
            }),
            cell(expires),
        ]
    });
    let header = [
        "SERVICE", "VOLUME", "ORDINAL", "STATE", "INSTANCE", "HOST", "SIZE", "EXPIRES",
    ];
    output.table(&header, rows.collect())
}
