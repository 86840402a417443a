//! The splits, merges and moves of namespaces. Unlike the other pages of the cluster, this one needs a quorum.

use maud::{Markup, html};
use proto::v1;

use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

const HEADINGS: [&str; 8] = [
    ">ID",
    "Reason",
    "State",
    ">From",
    ">To",
    ">Size",
    ">Attempts",
    "Requested",
];

pub(super) async fn page(context: Context) -> PageResult {
    let listed = context
        .api
        .cluster()
        .list_slot_moves(v1::ListSlotMovesRequest {})
        .await?;
    let moves = listed.into_inner().moves;
    let body = if moves.is_empty() {
        let hint = "Start one with `holdfast partition split`, `holdfast partition merge` or `holdfast namespace move`.";
        ui::empty("No slots have moved", hint)
    } else {
        ui::table(
            &HEADINGS,
            html! { @for entry in moves.iter().rev() { (row(&context, entry)) } },
        )
    };
    let page = Page::new("Splits and merges", ui::card("Moves of slots", body));
    Ok(page.parent("Cluster", Link::new(&["cluster"])))
}

fn row(context: &Context, entry: &v1::SlotMove) -> Markup {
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
                @if !entry.error.is_empty() { div .muted.wrap { (ui::prose(&entry.error)) } }
            }
            td .number { (entry.source) }
            td .number { @if entry.target == 0 { "new" } @else { (entry.target) } }
            td .number { (format::size(entry.size_bytes)) }
            td .number { (entry.attempts) }
            td .nowrap { (ui::time(context, entry.started_wall_ms)) }
        }
    }
}
