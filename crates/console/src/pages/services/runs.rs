//! The schedule and the runs of a task.

use maud::{Markup, html};
use proto::v1;

use super::{Service, ServicePath, request};
use crate::context::Context;
use crate::format;
use crate::page::PageResult;
use crate::pages::visible;
use crate::ui::{self, Tone};

pub(super) async fn page(context: Context, path: ServicePath) -> PageResult {
    let mut client = context.api.tasks();
    let (service, history) = tokio::join!(Service::load(&context, &path), client.list(request(&path)));
    let service = service?;
    let history = history?.into_inner();
    let policy = service.spec.task.clone().unwrap_or_default();
    let details = [
        (
            "Schedule",
            html! { @if policy.schedule.is_empty() { "none" } @else { code { (policy.schedule) } " in " (policy.time_zone) } },
        ),
        (
            "Next run",
            html! { @if history.next_wall_ms == 0 { "–" } @else { (format::date(history.next_wall_ms)) } },
        ),
        (
            "Attempts",
            html! { (policy.attempts) ", each for at most " (format::duration(policy.timeout_ms)) },
        ),
    ];
    let rows = html! { @for run in history.runs.iter().rev() { (row(&context, &service, run)) } };
    let body = html! {
        (ui::card("Task", ui::properties(&details)))
        section .card {
            @if history.runs.is_empty() {
                (ui::empty("No runs", &format!("Start one with `holdfast task run {}`.", service.name())))
            } @else {
                (ui::table(&[">Run", "State", "Trigger", "Started", "Duration", ">Attempts", "Note", "Links"], rows))
            }
        }
    };
    Ok(service.page(&context, "Runs", body))
}

fn row(context: &Context, service: &Service, run: &v1::Run) -> Markup {
    let tone = match run.state() {
        v1::RunState::RunWaiting | v1::RunState::RunRunning => Tone::Busy,
        v1::RunState::RunSucceeded => Tone::Good,
        v1::RunState::RunFailed => Tone::Bad,
        v1::RunState::RunUnknown => Tone::Warn,
        v1::RunState::RunCancelled => Tone::Neutral,
    };
    html! {
        tr {
            td .number { (run.id) }
            td { (ui::badge(tone, format::word(run.state().as_str_name().trim_start_matches("RUN_")))) }
            td { (run.trigger) }
            td .nowrap { (ui::time(context, run.created_wall_ms)) }
            td .nowrap {
                @if run.ended_wall_ms == 0 { "–" } @else { (format::duration(run.ended_wall_ms.saturating_sub(run.created_wall_ms))) }
            }
            td .number { (run.attempts) }
            td .wrap.muted { (visible::message(context, &run.text)) }
            td { @if run.instance != 0 { a href=(service.link("logs").with("instance", run.instance)) { "Logs" } } }
        }
    }
}
