//! The actions that start and cancel moves of slots, and that turn automatic splits and merges on or off.

use std::str::FromStr;

use axum::response::Response;
use maud::{Markup, html};
use proto::v1;
use proto::v1::move_slots_request::Operation;
use tonic::Status;

use super::section;
use crate::action::Action;
use crate::context::Context;
use crate::page::PageResult;
use crate::pages::changes::command;

/// Forms that ask for the operands of a move, and lead to its confirmation.
pub(super) fn forms() -> Markup {
    let partition = |label: &str, name: &str, is_required: bool| {
        html! { label .field { (label) input type="number" name=(name) min="1" required[is_required]; } }
    };
    html! {
        form #split .filters action=(section().join("split")) {
            (partition("Partition", "partition", true))
            button { "Split" }
        }
        form #merge .filters action=(section().join("merge")) {
            (partition("Partition", "partition", true))
            (partition("Into partition", "into", true))
            button { "Merge" }
        }
        form #namespace .filters action=(section().join("namespace")) {
            label .field { "Namespace" input type="text" name="name" required; }
            (partition("To partition, or empty for a new one", "to", false))
            button { "Move" }
        }
    }
}

fn missing(name: &str) -> Status {
    Status::invalid_argument(format!("The parameter `{name}` is required."))
}

fn required<T: FromStr>(context: &Context, name: &str) -> Result<T, Status> {
    context.number(name)?.ok_or_else(|| missing(name))
}

async fn start(context: &Context, action: Action, operation: Operation) -> Response {
    let request = v1::MoveSlotsRequest {
        operation: Some(operation),
        dry_run: false,
        session: None,
    };
    let call = async { context.api.cluster().move_slots(request).await.map(|_| section()) };
    action.serve(context, call).await
}

pub(super) async fn split(context: Context) -> PageResult<Response> {
    let partition: u32 = required(&context, "partition")?;
    let action = Action {
        title: format!("Split partition {partition}?"),
        label: "Split",
        effect: html! { p { "About half of its data moves to a new partition, without downtime. Each namespace stays whole." } },
        command: command(&["partition", "split", &partition.to_string(), "--no-wait"], &[]),
        is_disruptive: false,
        back: section(),
    };
    let operation = Operation::Split(v1::SplitPartition { partition });
    Ok(start(&context, action, operation).await)
}

pub(super) async fn merge(context: Context) -> PageResult<Response> {
    let partition: u32 = required(&context, "partition")?;
    let into: u32 = required(&context, "into")?;
    let source = partition.to_string();
    let target = into.to_string();
    let action = Action {
        title: format!("Merge partition {partition} into {into}?"),
        label: "Merge",
        effect: html! { p { "All of its data moves, without downtime. Partition " (partition) " is then removed." } },
        command: command(
            &["partition", "merge", &source, "--into", &target, "--no-wait"],
            &[],
        ),
        is_disruptive: false,
        back: section(),
    };
    let operation = Operation::Merge(v1::MergePartition { partition, into });
    Ok(start(&context, action, operation).await)
}

pub(super) async fn namespace(context: Context) -> PageResult<Response> {
    let name = context.param("name").trim().to_owned();
    if name.is_empty() {
        return Err(missing("name").into());
    }
    let to: Option<u32> = context.number("to")?;
    let target = to.map_or_else(|| "a new partition".to_owned(), |id| format!("partition {id}"));
    let flag = to.map(|id| format!("--to={id}"));
    let mut words = vec!["namespace", "move", "--no-wait"];
    words.extend(flag.as_deref());
    let action = Action {
        title: format!("Move namespace {name} to {target}?"),
        label: "Move",
        effect: html! { p { "It moves without downtime, together with any other namespace in its slot." } },
        command: command(&words, &[&name]),
        is_disruptive: false,
        back: section(),
    };
    let operation = Operation::Namespace(v1::MoveNamespace { name, to });
    Ok(start(&context, action, operation).await)
}

pub(super) async fn cancel(context: Context) -> PageResult<Response> {
    let id: u64 = required(&context, "id")?;
    let action = Action {
        title: format!("Cancel move {id}?"),
        label: "Cancel the move",
        effect: html! { p { "Its slots stay where they are, and what has been copied is discarded." } },
        command: command(&["partition", "cancel-move"], &[&id.to_string()]),
        is_disruptive: false,
        back: section(),
    };
    let request = v1::CancelSlotMoveRequest { id, session: None };
    let call = async {
        context
            .api
            .cluster()
            .cancel_slot_move(request)
            .await
            .map(|_| section())
    };
    Ok(action.serve(&context, call).await)
}

pub(super) async fn auto(context: Context) -> PageResult<Response> {
    let setting = context.param("setting");
    let enabled = match setting {
        "on" => true,
        "off" => false,
        _ => return Err(Status::invalid_argument("`setting` must be `on` or `off`.").into()),
    };
    let effect = if enabled {
        "The balancer splits partitions that are too large or saturated, and merges idle ones."
    } else {
        "The balancer starts no more splits or merges. Moves in progress continue."
    };
    let action = Action {
        title: format!("Turn automatic splits and merges {setting}?"),
        label: if enabled { "Turn on" } else { "Turn off" },
        effect: html! { p { (effect) } },
        command: command(&["partition", "auto"], &[setting]),
        is_disruptive: false,
        back: section(),
    };
    let request = v1::SetAutoPartitioningRequest {
        enabled,
        session: None,
    };
    let call = async {
        context
            .api
            .cluster()
            .set_auto_partitioning(request)
            .await
            .map(|_| section())
    };
    Ok(action.serve(&context, call).await)
}
