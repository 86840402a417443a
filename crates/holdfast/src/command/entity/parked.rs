//! `holdfast entity parked`: list, retry, drop.

use super::Target;
use super::show::{self, Page, message_summary_json, note_truncation, origin};
use crate::command::Session;
use crate::command::confirm::confirm;
use crate::command::service::show::with_service_hint;
use crate::failure::{Failure, Result};
use crate::output::cell;
use clap::Subcommand;
use futures::StreamExt;
use holdfast_client::{ErrorKind, ServiceName};
use serde_json::{Value, json};

/// Number of entities that `retry --all` changes at a time.
const CONCURRENT_RETRIES: usize = 32;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity parked list bank
  holdfast entity parked retry bank account/ann      after deploying a fix
  holdfast entity parked drop bank account/ann 17

A one-way message or a timer is parked when its handler has failed `entities.max_attempts` times (default: 5). So is an
invocation, also when a rerun of its handler makes other steps. The entity then continues with its next message, unless
its type blocks it.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List parked messages and their last errors
    #[command(after_help = "\
Examples:
  holdfast entity parked list bank
  holdfast entity parked list bank account/ -o json | jq '.parked[].error'

`holdfast entity get` also shows their payloads.")]
    List {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// List only the messages of entities whose names have this prefix
        prefix: Option<String>,
        #[command(flatten)]
        page: Page,
    },
    /// Return parked messages to the end of an entity's mailbox, and continue parked invocations
    #[command(after_help = "\
Examples:
  holdfast entity parked retry bank account/ann      all of the entity's
  holdfast entity parked retry bank account/ann 17
  holdfast entity parked retry bank --all            those of all entities
  holdfast entity parked retry bank --all --prefix account/")]
    Retry {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// The entity, as TYPE/ID
        #[arg(value_parser = super::entity_name, required_unless_present = "all")]
        entity: Option<String>,
        /// Message ID, from `holdfast entity parked list` [default: all of the entity's]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        message: Option<u64>,
        /// Retry the parked messages of all entities
        #[arg(long, conflicts_with = "entity")]
        all: bool,
        /// With --all, only those of entities whose names have this prefix
        #[arg(long, conflicts_with = "entity")]
        prefix: Option<String>,
        /// Continue an invocation although the entity's state has changed since it began
        #[arg(long)]
        force: bool,
    },
    /// Permanently delete parked messages
    #[command(after_help = "\
Examples:
  holdfast entity parked drop bank account/ann 17      prompts for confirmation
  holdfast entity parked drop bank account/ann --yes   all of the entity's, for scripts")]
    Drop {
        #[command(flatten)]
        selection: Selection,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Identifies parked messages.
#[derive(clap::Args, Debug)]
struct Selection {
    #[command(flatten)]
    target: Target,
    /// Message ID, from `holdfast entity parked list` [default: all of the entity's]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    message: Option<u64>,
}

impl Selection {
    fn describe(&self) -> String {
        let entity = &self.target.entity;
        match self.message {
            Some(id) => format!("parked message {id} of {entity}"),
            None => format!("all parked messages of {entity}"),
        }
    }

    /// Awaits the request that changes these messages, and reports it as `done`.
    async fn change(
        &self,
        session: &Session,
        done: &'static str,
        call: impl Future<Output = std::result::Result<(), holdfast_client::Error>>,
    ) -> Result {
        let service = &self.target.service;
        let hint = format!("list them with: holdfast entity parked list {service}");
        with_service_hint(session, service, session.call(call).await, hint).await?;
        let text = format!("{done} {}", self.describe());
        self.target.done(session, done, text)
    }
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let cluster = &session.cluster;
    match args.command {
        Command::List {
            service,
            prefix,
            page,
        } => list(session, &service, prefix.unwrap_or_default(), &page).await,
        Command::Retry {
            service,
            entity: Some(entity),
            message,
            force,
            ..
        } => {
            let selection = Selection {
                target: Target { service, entity },
                message,
            };
            selection
                .change(
                    session,
                    "requeued",
                    retry(session, &selection.target, message, force),
                )
                .await
        }
        Command::Retry {
            service,
            prefix,
            force,
            ..
        } => retry_all(session, service, prefix.unwrap_or_default(), force).await,
        Command::Drop { selection, yes } => {
            let Target { service, entity } = &selection.target;
            if !yes {
                let what = selection.describe();
                confirm(&format!("this permanently deletes {what}"), entity)?;
            }
            let call = cluster.drop_parked(service, entity, selection.message);
            selection.change(session, "dropped", call).await
        }
    }
}

async fn retry(
    session: &Session,
    target: &Target,
    message: Option<u64>,
    force: bool,
) -> std::result::Result<(), holdfast_client::Error> {
    let Target { service, entity } = target;
    if force {
        session.cluster.force_retry_parked(service, entity, message).await
    } else {
        session.cluster.retry_parked(service, entity, message).await
    }
}

/// Retries each entity once. One that is refused does not hold back the others.
async fn retry_all(session: &Session, service: ServiceName, prefix: String, force: bool) -> Result {
    let list = Page::ALL
        .fetch(session, &service, prefix, show::Selection::Parked)
        .await?;
    let retries = list.entities.into_iter().map(|info| {
        let target = Target {
            service: service.clone(),
            entity: info.entity,
        };
        async move {
            (
                session.call(retry(session, &target, None, force)).await,
                target.entity,
            )
        }
    });
    let mut retries = futures::stream::iter(retries).buffered(CONCURRENT_RETRIES);
    let mut requeued = 0;
    let mut refused = Vec::new();
    while let Some((result, entity)) = retries.next().await {
        match result {
            Ok(()) => requeued += 1,
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Err(error) if error.kind == ErrorKind::Refused => refused.push((entity, error.message)),
            Err(error) => return Err(error.into()),
        }
    }
    let names: Vec<&String> = refused.iter().map(|(entity, _)| entity).collect();
    let shown = json!({"done": "requeued", "entities": requeued, "refused": names});
    session.output.done(
        &shown,
        format!(
            "requeued the parked messages of {requeued} of {} entities",
            requeued + refused.len()
        ),
    )?;
    match refused.first() {
        Some((entity, reason)) => Err(Failure::failed(format!("{entity}: {reason}")).with_hint(format!(
            "list the others with: holdfast entity parked list {service}"
        ))),
        None => Ok(()),
    }
}

async fn list(session: &Session, service: &ServiceName, prefix: String, page: &Page) -> Result {
    let list = page
        .fetch(session, service, prefix, show::Selection::Parked)
        .await?;
    let entities = list.entities.iter();
    let messages = entities.flat_map(|info| info.parked.iter().map(|message| (&info.entity, message)));
    let parked = messages.clone().map(|(entity, message)| {
        let mut value = message_summary_json(message);
        value["entity"] = entity.as_str().into();
        value
    });
    let shown = json!({"parked": parked.collect::<Value>(), "next": list.next});
    session.output.show(&shown, |output| {
        let rows = messages.map(|(entity, message)| {
            vec![
                cell(entity),
                cell(message.id),
                cell(&message.method),
                origin(message),
                cell(message.attempts),
                cell(&message.error),
            ]
        });
        let header = ["ENTITY", "MESSAGE", "METHOD", "FROM", "FAILURES", "ERROR"];
        output.table(&header, rows.collect())
    })?;
    note_truncation(&session.output, &list.next);
    Ok(())
}
