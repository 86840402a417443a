//! `holdfast operation`: list, show, cancel.

use super::Session;
use super::service::display::missing;
use super::service::show::with_service_hint;
use super::service::table;
use crate::failure::Result;
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast operation list db                 list running and recent operations
  holdfast operation cancel db 9             cancel a backup

An operation is a backup, or a task of an external controller. It is recorded before it starts, so that a new leader
can resume it. To follow or abort an update, use `holdfast change`.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// List a service's running and recent operations
    #[command(after_help = "\
Examples:
  holdfast operation list web
  holdfast operation list team-a/web -o json")]
    List {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Show an operation
    #[command(after_help = "\
Examples:
  holdfast operation show web 9
  holdfast operation show web 9 -o json | jq .step")]
    Show(Target),
    /// Cancel an operation, undoing its steps where necessary
    #[command(after_help = "\
Examples:
  holdfast operation cancel db 9
  holdfast operation show db 9               shows when the cancellation is complete

Cancelling the operation of an update does the same as `holdfast change abort`.")]
    Cancel(Target),
}

/// Identifies an operation.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Operation ID, from `holdfast operation list`
    operation: u64,
}

#[derive(Serialize)]
struct List {
    operations: Vec<v1::Operation>,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    let hint_for = |target: &Target| format!("list them with: holdfast operation list {}", target.service);
    match args.command {
        Command::List { service } => {
            let operations = session.call(cluster.operations(&service)).await;
            let hint = "list them with: holdfast service list";
            let list = List {
                operations: operations.map_err(|error| missing(error, hint))?,
            };
            output.show(&list, |output| table::operations(output, &list.operations))
        }
        Command::Show(target) => {
            let found = session
                .call(cluster.operation(&target.service, target.operation))
                .await;
            let found = with_service_hint(&session, &target.service, found, hint_for(&target)).await?;
            output.show(&found, |output| {
                table::operations(output, std::slice::from_ref(&found))
            })
        }
        Command::Cancel(target) => {
            let after = session
                .call(cluster.cancel_operation(&target.service, target.operation))
                .await;
            let after = with_service_hint(&session, &target.service, after, hint_for(&target)).await?;
            let text = match after.state() {
                v1::OperationState::OperationRunning | v1::OperationState::OperationCancelling => {
                    "is being cancelled"
                }
                v1::OperationState::OperationCancelled => "was cancelled",
                v1::OperationState::OperationDone | v1::OperationState::OperationFailed => {
                    "had already ended"
                }
            };
            output.done(&after, format!("operation {} {text}", after.id))
        }
    }
}
