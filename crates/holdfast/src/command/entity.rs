//! `holdfast entity`: call, signal, result, list, get, invocations, cancel, purge, delete, resume, shards, parked, bridge.

pub mod bridge;
mod call;
mod cancel;
mod history;
mod invocations;
mod parked;
mod payload;
pub mod shards;
mod show;

use super::Session;
use super::confirm::confirm;
use super::service::show::with_service_hint;
use crate::args::Global;
use crate::failure::Result;
use crate::output::Output;
use clap::Subcommand;
use holdfast_client::ServiceName;
use serde::Serialize;

/// The hint for a service that does not exist.
const SERVICE_HINT: &str = "list them with: holdfast service list";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity call bank account/ann deposit 100   run a handler and commit its changes
  holdfast entity get bank account/ann                show the committed state
  holdfast entity list bank account/
  holdfast entity shards bank                         show the members and the shards that they own

An entity is an actor with durable state, named TYPE/ID. Its code runs in the members of a service with an
[entities] table.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Call an entity and print its response
    Call(call::Args),
    /// Give a request the value that its handler waits for
    Signal(call::SignalArgs),
    /// Print the result of a call or a one-way message, by its request ID
    Result(call::ResultArgs),
    /// List a service's entities by name
    #[command(after_help = "\
Examples:
  holdfast entity list bank
  holdfast entity list bank account/ --limit 50 --after account/ann
  holdfast entity list bank -o json | jq -r '.entities[] | select(.stopped != \"\") | .entity'")]
    List {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// List only names with this prefix, such as account/
        prefix: Option<String>,
        #[command(flatten)]
        page: show::Page,
    },
    /// Show an entity's committed state, messages, timers and journals, without activating it
    #[command(after_help = "\
Examples:
  holdfast entity get bank account/ann
  holdfast entity get bank account/ann -o json | jq .state

In JSON, a state or payload that is not JSON itself has the suffix _text or _base64 in its key.")]
    Get(Target),
    /// List the handlers that are running, sleeping or waiting in a step, or those that have ended
    Invocations(invocations::Args),
    /// Remove a pending message or a timer, or ask an invocation to end
    Cancel(cancel::Args),
    /// Permanently delete an entity's pending messages
    Purge(cancel::PurgeArgs),
    /// Permanently delete an entity's state and timers
    #[command(after_help = "\
Examples:
  holdfast entity delete bank account/ann         prompts for confirmation
  holdfast entity delete bank account/ann --yes   for scripts

Its watchers are notified. Its children, and the messages that were sent to it, remain. The next call or message
starts from the initial state. The service's guard treats this as the action `delete`.")]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Resume an entity that its supervision policy or its parent has stopped
    #[command(after_help = "\
Examples:
  holdfast entity resume bank account/ann")]
    Resume(Target),
    /// Show a service's members and the shards that they own
    #[command(after_help = "\
Examples:
  holdfast entity shards bank
  holdfast entity shards bank -o json | jq '.members[].address'")]
    Shards {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// List, retry or drop the messages whose handlers have failed too often
    Parked(parked::Args),
    /// Host or call entities for an SDK in another language, over standard input and output
    Bridge(bridge::Args),
}

/// Identifies an entity.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// The entity, as TYPE/ID
    #[arg(value_parser = entity_name)]
    entity: String,
}

impl Target {
    /// Awaits a request for this entity. If the entity does not exist, the hint says how to list them.
    async fn request<T>(
        &self,
        session: &Session,
        call: impl Future<Output = std::result::Result<T, holdfast_client::Error>>,
    ) -> Result<T> {
        let hint = format!("list them with: holdfast entity list {}", self.service);
        with_service_hint(session, &self.service, session.call(call).await, hint).await
    }

    /// Reports a change of this entity.
    fn done(&self, session: &Session, done: &'static str, text: String) -> Result {
        let entity = &self.entity;
        session.output.done(&Done { entity, done }, text)
    }
}

#[derive(Serialize)]
struct Done<'a> {
    entity: &'a str,
    done: &'static str,
}

/// Runs the command.
pub async fn run(global: &Global, output: Output, args: Args) -> Result {
    let timeout = if matches!(args.command, Command::Call(_) | Command::Signal(_)) {
        call::DEFAULT_TIMEOUT
    } else {
        global.timeout
    };
    let session = || super::session_with_default(global, output, timeout);
    match args.command {
        Command::Call(args) => call::run(&session()?, args).await,
        Command::Signal(args) => call::signal(&session()?, args).await,
        Command::Result(args) => call::result(&session()?, args).await,
        Command::Invocations(args) => invocations::run(&session()?, args).await,
        Command::Cancel(args) => cancel::run(&session()?, args).await,
        Command::Purge(args) => cancel::purge(&session()?, args).await,
        Command::List {
            service,
            prefix,
            page,
        } => show::list(&session()?, &service, prefix.unwrap_or_default(), &page).await,
        Command::Get(target) => show::get(&session()?, &target).await,
        Command::Delete { target, yes } => delete(&session()?, &target, yes).await,
        Command::Resume(target) => resume(&session()?, &target).await,
        Command::Shards { service } => shards::run(&session()?, &service).await,
        Command::Parked(args) => parked::run(&session()?, args).await,
        Command::Bridge(args) => bridge::run(global, args).await,
    }
}

async fn delete(session: &Session, target: &Target, yes: bool) -> Result {
    let Target { service, entity } = target;
    if !yes {
        confirm(
            &format!("entity {entity} of service {service} will permanently lose its state and timers"),
            entity,
        )?;
    }
    let call = session.cluster.delete_entity(service, entity);
    target.request(session, call).await?;
    target.done(session, "deleted", format!("entity {entity} was deleted"))
}

async fn resume(session: &Session, target: &Target) -> Result {
    let Target { service, entity } = target;
    let call = session.cluster.resume_entity(service, entity);
    target.request(session, call).await?;
    target.done(session, "resumed", format!("entity {entity} accepts calls"))
}

fn entity_name(text: &str) -> std::result::Result<String, String> {
    types::entity::split(text).map(|_| text.to_owned())
}
