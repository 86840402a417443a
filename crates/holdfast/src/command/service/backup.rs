//! `holdfast service backup`: create, list, delete, restore, drill.

mod in_place;
mod point_in_time;
mod restore;

pub use restore::check_restore_from;

use super::super::Session;
use super::super::confirm::confirm;
use super::display::missing;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, count, date, size, time};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use std::time::Duration;

/// Interval between reads of a backup's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LIST_HINT: &str = "list them with: holdfast service backup list";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service backup create cache --wait
  holdfast service backup list cache

A backup holds the volumes of a service, or what its `dump` hooks write, in the snapshot repository. It is named
NAMESPACE/SERVICE/ID and outlives its service.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Back up all shards of a service
    #[command(after_help = "\
Examples:
  holdfast service backup create cache --wait
  holdfast service backup create cache --wait -o json | jq -r .name

If a backup of the service is in progress, no other is started.
Exit status with --wait: 0 the backup is complete; 1 it failed; 3 the outcome is unknown.")]
    Create {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// Wait until the backup is complete; Ctrl-C stops waiting but does not cancel it
        #[arg(long)]
        wait: bool,
    },
    /// List complete backups, including those of deleted services
    #[command(after_help = "\
Examples:
  holdfast service backup list
  holdfast service backup list cache -o json | jq -r '.backups[-1].name'")]
    List {
        /// The service, as NAME or NAMESPACE/NAME [default: all in the namespace]
        service: Option<ServiceName>,
        /// The namespace to list [default: default]
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// Permanently delete a backup
    #[command(after_help = "\
Examples:
  holdfast service backup delete default/cache/20260301T120000Z-7 --yes")]
    Delete {
        /// The backup, as NAMESPACE/SERVICE/ID
        backup: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Restore a service's data, in place or as a new service
    #[command(after_help = "\
Examples:
  holdfast service backup restore db --time 2026-03-01T12:29:59 --wait
  holdfast service backup restore db --name copy --no-listeners --wait
  holdfast service backup restore default/cache/20260301T120000Z-7 --name copy --file cache.toml

Without --name, the service stops, its volumes are retained, and new instances load the backup. With --name, no existing
service is changed.")]
    Restore(restore::Args),
    /// Prove that the latest backup can be restored
    #[command(after_help = "\
Examples:
  holdfast service backup drill db --wait

A drill restores the latest backup and its archive into a temporary service without listeners, runs the recipe's
check, and deletes that service. It needs a host with room for the data. `backup.drill_every` schedules drills.
Exit status with --wait: 0 the drill has passed; 1 it failed; 3 the outcome is unknown.")]
    Drill {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// Wait for the result; Ctrl-C stops waiting but does not cancel the drill
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Serialize)]
struct List {
    backups: Vec<v1::Backup>,
}

/// The JSON output of `create` without `--wait`.
#[derive(Serialize)]
struct Started<'a> {
    name: &'a str,
    complete: bool,
    operation: &'a v1::Operation,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command {
        Command::Create { service, wait } => create(session, &service, wait).await,
        Command::List { service, namespace } => {
            let service = service.unwrap_or_else(|| ServiceName::new(&namespace.unwrap_or_default(), ""));
            let backups = session.call(cluster.backups(&service)).await?;
            let list = List { backups };
            output.show(&list, |output| table(output, &list.backups))
        }
        Command::Delete { backup, yes } => {
            if !yes {
                confirm(&format!("this permanently deletes backup {backup}"), &backup)?;
            }
            let deleted = session.call(cluster.delete_backup(&backup)).await;
            let deleted = deleted.map_err(|error| missing(error, LIST_HINT))?;
            output.done(
                &deleted,
                format!("deleted backup {backup} ({})", size(deleted.bytes)),
            )
        }
        Command::Drill { service, wait } => drill(session, &service, wait).await,
        Command::Restore(args) => restore::run(session, args).await,
    }
}

async fn create(session: &Session, service: &ServiceName, wait: bool) -> Result {
    let operation = session.call(session.cluster.create_backup(service)).await;
    let operation = operation.map_err(|error| missing(error, "list them with: holdfast service list"))?;
    let name = &format!("{}/{}/{}", service.namespace, service.name, operation.target);
    if !wait {
        let show = show_command(service, &operation);
        let started = Started {
            name,
            complete: false,
            operation: &operation,
        };
        let text = format!("backup {name} is in progress; follow it with: {show}");
        return session.output.done(&started, text);
    }
    let ended = await_end(session, service, operation, &format!("backup {name}")).await?;
    if ended.state() != v1::OperationState::OperationDone {
        return Err(
            Failure::failed(format!("backup {name} failed: {}", ended.text)).with_hint(format!(
                "for the output of its hooks: holdfast service logs {service}"
            )),
        );
    }
    let backup = session.call(session.cluster.backup(name)).await?;
    let parts = count(backup.parts.len(), "part");
    let bytes = size(backup.bytes);
    session
        .output
        .done(&backup, format!("backup {name} is complete: {parts}, {bytes}"))
}

async fn drill(session: &Session, service: &ServiceName, wait: bool) -> Result {
    let operation = session.call(session.cluster.drill_backup(service)).await;
    let operation = operation.map_err(|error| missing(error, "list them with: holdfast service list"))?;
    let name = format!("drill {} of {service}", operation.id);
    if !wait {
        let show = show_command(service, &operation);
        let text = format!("{name} is in progress; follow it with: {show}");
        return session.output.done(&operation, text);
    }
    let ended = await_end(session, service, operation, &name).await?;
    if ended.state() != v1::OperationState::OperationDone {
        let hint = "to examine the backup, restore it with: holdfast service backup restore";
        return Err(Failure::failed(format!("{name} failed: {}", ended.text)).with_hint(hint));
    }
    let took = time(ended.ended_wall_ms.saturating_sub(ended.begun_wall_ms));
    let text = format!("{name} passed in {took}: {}", ended.text);
    session.output.done(&ended, text)
}

fn show_command(service: &ServiceName, operation: &v1::Operation) -> String {
    format!("holdfast operation show {service} {}", operation.id)
}

/// Like [`follow`], until Ctrl-C.
async fn await_end(
    session: &Session,
    service: &ServiceName,
    operation: v1::Operation,
    name: &str,
) -> Result<v1::Operation> {
    let hint = format!("for its state: {}", show_command(service, &operation));
    let ended = tokio::select! {
        ended = follow(session, service, operation, name) => ended,
        _ = tokio::signal::ctrl_c() => Err(Failure::unavailable(format!("{name}: stopped watching"))),
    };
    ended.map_err(|failure| failure.with_hint(hint))
}

/// Reports the progress of an operation on stderr, and returns it once it has ended.
async fn follow(
    session: &Session,
    service: &ServiceName,
    mut operation: v1::Operation,
    name: &str,
) -> Result<v1::Operation> {
    use v1::OperationState::{OperationCancelling, OperationRunning};
    let mut shown = String::new();
    while matches!(operation.state(), OperationRunning | OperationCancelling) {
        if operation.text != shown {
            eprintln!("{name}: {}", operation.text);
            shown = operation.text;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        operation = session
            .call(session.cluster.operation(service, operation.id))
            .await?;
    }
    Ok(operation)
}

fn table(output: &Output, backups: &[v1::Backup]) -> String {
    if backups.is_empty() {
        return "no backups; take one with: holdfast service backup create SERVICE".to_owned();
    }
    let row = |backup: &v1::Backup| match backup.error.as_str() {
        "" => vec![
            cell(&backup.name),
            cell(date(backup.started_wall_ms)),
            cell(time(
                backup.finished_wall_ms.saturating_sub(backup.started_wall_ms),
            )),
            cell(backup.parts.len()),
            cell(size(backup.bytes)),
            cell(size(backup.uploaded_bytes)),
        ],
        error => vec![cell(&backup.name), Text::styled(error, Severity::Bad)],
    };
    let header = ["BACKUP", "STARTED (UTC)", "DURATION", "PARTS", "SIZE", "UPLOADED"];
    output.table(&header, backups.iter().map(row).collect())
}
