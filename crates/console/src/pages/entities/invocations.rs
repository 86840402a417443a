//! An application's open invocations, and the history of those that have ended.

use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use super::PAGE_ITEMS;
use crate::context::Context;
use crate::format;
use crate::pages::escape::escape;
use crate::ui::{self, Tone};

const STATES: [&str; 3] = ["open", "succeeded", "failed"];

pub(super) async fn card(context: &Context, namespace: &str, name: &str) -> Result<Markup, Status> {
    let state = STATES
        .into_iter()
        .find(|state| *state == context.param("invocations"))
        .unwrap_or(STATES[0]);
    let request = v1::ListEntitiesRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        after: context.param("open-after").to_owned(),
        limit: PAGE_ITEMS as u32,
        running: state == "open",
        finished: state != "open",
        ..Default::default()
    };
    let mut found = context.api.entities().list(request).await?.into_inner();
    found
        .finished
        .retain(|finished| finished.error.is_none() == (state == "succeeded"));
    let tabs = STATES.map(|state| {
        (
            state,
            context.here.clone().with("invocations", state).with("ended", ""),
        )
    });
    Ok(html! {
        (ui::tabs(state, &tabs))
        @if found.entities.is_empty() && found.finished.is_empty() {
            (ui::empty(&format!("No {state} invocations"), "A handler becomes an invocation with its first step."))
        } @else if state == "open" { (open(context, &found)) } @else { (finished(context, &found.finished)) }
    })
}

fn status(running: &v1::EntityMessage, open: &v1::InvocationInfo) -> String {
    match running.delay_ms {
        _ if !open.awaited_signals.is_empty() => format!("waits for {}", open.awaited_signals.join(" or ")),
        _ if open.waiting => "waits for a call".to_owned(),
        0 => "running".to_owned(),
        delay_ms => format!("continues in {}", format::duration(delay_ms)),
    }
}

fn open(context: &Context, found: &v1::ListEntitiesResponse) -> Markup {
    let rows = html! {
        @for entity in &found.entities {
            @if let Some(running) = &entity.running {
                @if let Some(open) = &running.invocation {
                    tr {
                        td .text { span .bytes { (escape(entity.entity.as_bytes())) } }
                        td .text { (running.method) div .muted { (running.request_id) } }
                        td .text { (status(running, open)) }
                        td .number { (open.next_step) }
                        td .number { (format::duration(open.age_ms)) }
                        td .text { span .bytes { (escape(&open.progress)) } }
                    }
                }
            }
        }
    };
    let after = |entity: &str| context.here.clone().with("open-after", entity);
    html! {
        (ui::table(&["Entity", "Method", "Status", ">Steps", ">Age", "Progress"], rows))
        nav .pager aria-label="Pages of invocations" {
            @if !context.param("open-after").is_empty() { a .button href=(after("")) { "First" } }
            @if !found.next.is_empty() { a .button href=(after(&found.next)) { "Next" } }
        }
    }
}

fn finished(context: &Context, all: &[v1::FinishedInvocation]) -> Markup {
    let (shown, pager) = ui::paginate(context, "ended", all, PAGE_ITEMS);
    let rows = html! {
        @for finished in shown {
            tr {
                td .text { span .bytes { (escape(finished.entity.as_bytes())) } }
                td .text { (finished.method) div .muted { (finished.request_id) } }
                td .text {
                    @match &finished.error {
                        None => (ui::badge(Tone::Good, "succeeded")),
                        Some(error) => { (ui::badge(Tone::Warn, if finished.canceled { "cancelled" } else { "failed" })) " " (error.message) }
                    }
                }
                td .number { (finished.steps) }
                td .number { (format::duration(finished.duration_ms)) }
                td { (ui::time(context, finished.ended_wall_ms)) }
            }
        }
    };
    html! { (ui::table(&["Entity", "Method", "Outcome", ">Steps", ">Duration", "Ended"], rows)) (pager) }
}
