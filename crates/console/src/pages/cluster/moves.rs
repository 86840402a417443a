//! The splits, merges and moves of namespaces, and the balancer's assessment of each partition. Unlike the other pages of
//! the cluster, this one needs a quorum.

mod actions;

use auth::{Resource, Verb};
use axum::Router;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;

use super::partition_link;
use crate::action;
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of assessments on one page.
const PARTITIONS_PER_PAGE: usize = 20;

const MOVE_HEADINGS: [&str; 9] = [
    ">ID",
    "Reason",
    "State",
    ">From",
    ">To",
    ">Size",
    ">Attempts",
    "Requested",
    "",
];
const ASSESSMENT_HEADINGS: [&str; 6] = [
    ">Partition",
    ">Size",
    ">Writes/s",
    ">Leader busy",
    "Verdict",
    "Why",
];

pub(super) fn routes() -> Router {
    Router::new()
        .route("/console/cluster/moves", get(page))
        .route("/console/cluster/moves/split", action::route(actions::split))
        .route("/console/cluster/moves/merge", action::route(actions::merge))
        .route(
            "/console/cluster/moves/namespace",
            action::route(actions::namespace),
        )
        .route("/console/cluster/moves/cancel", action::route(actions::cancel))
        .route("/console/cluster/moves/auto", action::route(actions::auto))
}

fn section() -> Link {
    Link::new(&["cluster", "moves"])
}

async fn page(context: Context) -> PageResult {
    let mut client = context.api.cluster();
    let mut other = context.api.cluster();
    let (listed, balancer, can_write) = tokio::join!(
        client.list_slot_moves(v1::ListSlotMovesRequest {}),
        other.get_auto_partitioning(v1::GetAutoPartitioningRequest {}),
        context.can(Verb::Write, Resource::Cluster, "", ""),
    );
    let moves = listed?.into_inner().moves;
    let move_table = if moves.is_empty() {
        let hint = "Start one with `holdfast partition split`, `holdfast partition merge` or `holdfast namespace move`.";
        ui::empty("No slots have moved", hint)
    } else {
        ui::table(
            &MOVE_HEADINGS,
            html! { @for entry in moves.iter().rev() { (row(&context, entry, can_write)) } },
        )
    };
    let body = html! {
        (ui::card("Balancer", match balancer {
            Ok(state) => assessments(&context, state.get_ref(), can_write),
            Err(error) => ui::unavailable("the balancer's assessment", &error),
        }))
        (ui::card("Moves of slots", move_table))
        @if can_write && context.allows_actions() { (ui::card("Start a move", actions::forms())) }
    };
    Ok(Page::new("Splits and merges", body).parent("Cluster", Link::new(&["cluster"])))
}

fn assessments(context: &Context, state: &v1::AutoPartitioning, can_write: bool) -> Markup {
    let summary = if !state.enabled {
        "Automatic splits and merges are off."
    } else if state.frozen {
        "Automatic splits and merges are on, but suspended until `holdfast partition thaw`."
    } else {
        "Automatic splits and merges are on."
    };
    let setting = if state.enabled { "off" } else { "on" };
    let switch = section().join("auto").with("setting", setting);
    let (shown, pager) = ui::paginate(context, "page", &state.partitions, PARTITIONS_PER_PAGE);
    html! {
        p {
            (ui::prose(summary)) " "
            @if can_write { (ui::action(context, &format!("Turn {setting}"), switch)) }
        }
        (ui::table(&ASSESSMENT_HEADINGS, html! { @for assessment in shown { (assessment_row(assessment)) } }))
        (pager)
    }
}

fn assessment_row(assessment: &v1::PartitionAssessment) -> Markup {
    let tone = match assessment.verdict.as_str() {
        "steady" => Tone::Good,
        "moving" => Tone::Busy,
        "idle" | "unknown" => Tone::Neutral,
        _ => Tone::Warn,
    };
    let known = |value: Option<String>| value.unwrap_or_else(|| "–".to_owned());
    html! {
        tr {
            td .number { a href=(partition_link(assessment.partition)) { (assessment.partition) } }
            td .number { (known(assessment.size_bytes.map(format::size))) }
            td .number { (known(assessment.writes_per_second.map(format::number))) }
            td .number { (known(assessment.leader_busy_percent.map(|busy| format!("{busy}%")))) }
            td { (ui::badge(tone, &assessment.verdict)) }
            td .wrap { (ui::prose(&assessment.explanation)) }
        }
    }
}

fn row(context: &Context, entry: &v1::SlotMove, can_write: bool) -> Markup {
    let tone = match entry.state.as_str() {
        "done" => Tone::Good,
        "failed" => Tone::Bad,
        "cancelled" => Tone::Neutral,
        _ => Tone::Busy,
    };
    html! {
        tr {
            td .number { (entry.id) }
            td .wrap { (entry.reason) }
            td {
                (ui::badge(tone, &entry.state))
                @if entry.copied_bytes > 0 { div .muted { (format::size(entry.copied_bytes)) " copied" } }
                @if !entry.waiting_for.is_empty() { div .muted.wrap { "Waiting for " (entry.waiting_for) } }
                @if !entry.error.is_empty() { div .muted.wrap { (ui::prose(&entry.error)) } }
            }
            td .number { (entry.source) }
            td .number { @if entry.target == 0 { "new" } @else { (entry.target) } }
            td .number { (format::size(entry.size_bytes)) }
            td .number { (entry.attempts) }
            td .nowrap { (ui::time(context, entry.started_wall_ms)) }
            td .number {
                @if can_write && tone == Tone::Busy { (ui::action(context, "Cancel", section().join("cancel").with("id", entry.id))) }
            }
        }
    }
}
