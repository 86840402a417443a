//! `holdfast entity cancel` and `purge`.

use super::Target;
use crate::command::Session;
use crate::command::confirm::confirm;
use crate::command::service::show::with_service_hint;
use crate::failure::Result;
use crate::output::count;
use holdfast_client::v1;
use serde_json::json;

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("which").required(true), after_help = "\
Examples:
  holdfast entity cancel shop order/7 --request-id place-7
  holdfast entity cancel shop order/7 17           an ID from `holdfast entity get`
  holdfast entity cancel shop order/7 17 --force   prompts for confirmation

An invocation's current sleep or next step fails, so that its handler can undo the earlier ones. It may still succeed.")]
pub struct Args {
    #[command(flatten)]
    target: Target,
    /// ID of a message, a timer or an invocation
    #[arg(group = "which", value_parser = clap::value_parser!(u64).range(1..))]
    message: Option<u64>,
    /// The request ID of a call or a message
    #[arg(long, group = "which", value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    request_id: Option<String>,
    /// End the invocation without letting it compensate; its steps so far stay in effect
    #[arg(long)]
    force: bool,
    /// With --force, do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity purge shop shop/main                        prompts for confirmation
  holdfast entity purge shop shop/main --method remind --yes

Timers, parked messages and a running invocation remain.")]
pub struct PurgeArgs {
    #[command(flatten)]
    target: Target,
    /// Delete only the messages for this handler
    #[arg(long, value_parser = super::call::method_name)]
    method: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

fn request(target: &Target) -> v1::CancelMessagesRequest {
    v1::CancelMessagesRequest {
        namespace: target.service.namespace.clone(),
        name: target.service.name.clone(),
        entity: target.entity.clone(),
        ..Default::default()
    }
}

/// The ID of the invocation or message that has this request ID.
fn message_of(entity: &v1::EntityInfo, request_id: &str) -> Option<u64> {
    let mut unfinished = entity
        .running
        .iter()
        .chain(&entity.parked)
        .chain(&entity.messages);
    unfinished
        .find(|message| message.request_id == request_id)
        .map(|message| message.id)
}

/// `holdfast entity cancel`.
pub async fn run(session: &Session, args: Args) -> Result {
    let Target { service, entity } = &args.target;
    let hint = format!("see: holdfast entity get {service} {entity}");
    let message = match &args.request_id {
        Some(id) if args.force => {
            let found = session.call(session.cluster.entity(service, entity)).await;
            message_of(
                &with_service_hint(session, service, found, hint.clone()).await?,
                id,
            )
        }
        _ => args.message,
    };
    let cancelled = match message {
        // A request that is not listed has not begun or has ended, so there is nothing to force.
        None => {
            let id = args.request_id.as_deref().unwrap_or_default();
            session
                .call(session.cluster.cancel_entity_request(service, entity, id))
                .await
        }
        Some(message) => {
            if args.force && !args.yes {
                confirm(
                    &format!("this ends invocation {message} of {entity} without undoing its steps"),
                    entity,
                )?;
            }
            let request = v1::CancelMessagesRequest {
                message,
                force: args.force,
                ..request(&args.target)
            };
            session
                .call(session.cluster.cancel_entity_messages(request))
                .await
        }
    };
    if with_service_hint(session, service, cancelled, hint)
        .await?
        .removed
        == 0
    {
        let text = format!(
            "asked the invocation of {entity} to end; if it is parked, it does so once it is retried"
        );
        return args.target.done(session, "requested", text);
    }
    args.target
        .done(session, "removed", format!("removed it from {entity}"))
}

/// `holdfast entity purge`.
pub async fn purge(session: &Session, args: PurgeArgs) -> Result {
    let Target { service, entity } = &args.target;
    if !args.yes {
        let which = args
            .method
            .as_ref()
            .map(|method| format!(" for {method}"))
            .unwrap_or_default();
        confirm(
            &format!("this permanently deletes the pending messages of {entity}{which}"),
            entity,
        )?;
    }
    let request = v1::CancelMessagesRequest {
        all: true,
        method: args.method.unwrap_or_default(),
        ..request(&args.target)
    };
    let purged = session
        .call(session.cluster.cancel_entity_messages(request))
        .await;
    let removed = with_service_hint(session, service, purged, super::SERVICE_HINT.to_owned())
        .await?
        .removed;
    let shown = json!({"entity": entity, "done": "purged", "removed": removed});
    session.output.done(
        &shown,
        format!("deleted {} of {entity}", count(removed as usize, "message")),
    )
}
