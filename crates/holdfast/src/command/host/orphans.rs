//! `holdfast host orphans`: list, stop, delete.

use crate::command::Session;
use crate::command::confirm::confirm;
use crate::command::service::display::or_dash;
use crate::failure::{Failure, Result};
use crate::output::{cell, size};
use clap::Subcommand;
use holdfast_client::v1;
use serde::Serialize;
use serde_json::json;
use types::ClusterId;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast host orphans
  holdfast host orphans stop a1 default/web
  holdfast host orphans delete a1 default/web --yes

An orphan is a service that was created after the snapshot that this cluster was restored from, that was in a lost
partition, or that another cluster assigned. The first kind is stopped by itself. Data stays until you delete it.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the orphans of all reachable hosts
    #[command(after_help = "\
Examples:
  holdfast host orphans list -o json")]
    List,
    /// Stop an orphan's instances on a host, and keep their data
    #[command(after_help = "\
Examples:
  holdfast host orphans stop a1 default/web")]
    Stop(Selector),
    /// Stop an orphan's instances on a host, and erase their data
    #[command(after_help = "\
Examples:
  holdfast host orphans delete a1 default/web")]
    Delete {
        #[command(flatten)]
        selector: Selector,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(clap::Args, Debug)]
struct Selector {
    /// Host name or ID
    host: String,
    /// The orphan's service, as NAMESPACE/NAME, or its key space
    orphan: String,
}

#[derive(Serialize)]
struct Listed<'a> {
    host: &'a str,
    #[serde(flatten)]
    orphan: &'a v1::Orphan,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let hosts = session.call(session.cluster.hosts()).await?;
    match args.command.unwrap_or(Command::List) {
        Command::List => list(session, &hosts),
        Command::Stop(selector) => release(session, request(&hosts, &selector)?, &selector).await,
        Command::Delete { selector, yes } => {
            let request = request(&hosts, &selector)?;
            if request.cluster_id == 0 {
                return Err(Failure::failed(
                    "the host has lost its record of this service, so it erases nothing",
                )
                .with_hint("stop the orphan, and remove its directory from the agent's data directory"));
            }
            if !yes {
                let warning = format!(
                    "the data of {} on host {} will be erased",
                    selector.orphan, selector.host
                );
                confirm(&warning, &selector.orphan)?;
            }
            release(
                session,
                v1::ReleaseOrphanRequest {
                    erase: true,
                    ..request
                },
                &selector,
            )
            .await
        }
    }
}

fn list(session: &Session, hosts: &[v1::Host]) -> Result {
    let listed: Vec<Listed<'_>> = hosts
        .iter()
        .flat_map(|host| {
            host.orphans.iter().map(|orphan| Listed {
                host: &host.name,
                orphan,
            })
        })
        .collect();
    let rows = listed.iter().map(|Listed { host, orphan }| {
        let origin = orphan.origin.clone().unwrap_or_default();
        vec![
            cell(host),
            or_dash(&origin.service),
            cell(orphan.space),
            cell(ClusterId(origin.cluster_id)),
            cell(orphan.running),
            cell(orphan.directories),
            cell(size(orphan.bytes)),
        ]
    });
    let header = [
        "HOST",
        "SERVICE",
        "KEY SPACE",
        "ASSIGNED BY",
        "RUNNING",
        "DIRECTORIES",
        "SIZE",
    ];
    session.output.show(&json!({ "orphans": listed }), |output| {
        output.table(&header, rows.collect())
    })
}

fn request(hosts: &[v1::Host], selector: &Selector) -> Result<v1::ReleaseOrphanRequest> {
    let host = super::find(hosts, &selector.host)?;
    let mut found = host.orphans.iter().filter_map(|orphan| {
        let origin = orphan.origin.as_ref()?;
        let is_named = origin.service == selector.orphan
            || origin.service.strip_prefix("default/") == Some(&selector.orphan)
            || selector.orphan.parse() == Ok(orphan.space);
        is_named.then_some(v1::ReleaseOrphanRequest {
            host: host.id,
            space: orphan.space,
            cluster_id: origin.cluster_id,
            erase: false,
        })
    });
    let hint = "list them with: holdfast host orphans";
    match (found.next(), found.next()) {
        (Some(request), None) => Ok(request),
        (None, _) => Err(
            Failure::failed(format!("host {} has no orphan {}", host.name, selector.orphan)).with_hint(hint),
        ),
        (Some(_), Some(_)) => Err(Failure::failed(format!(
            "several orphans are named {}; give a key space",
            selector.orphan
        ))
        .with_hint(hint)),
    }
}

async fn release(session: &Session, request: v1::ReleaseOrphanRequest, selector: &Selector) -> Result {
    session.call(session.cluster.release_orphan(request)).await?;
    let action = if request.erase { "deleting" } else { "stopping" };
    session.output.done(
        &request,
        format!("host {} is {action} {}", selector.host, selector.orphan),
    )
}
