//! Change plans: those of all services, those of one service with its guard, and the steps of one plan.

mod control;
mod dag;
mod guard;

use std::cmp::Reverse;

use auth::{Resource, Verb};
use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use self::control::Control;
use super::visible;
use crate::context::Context;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};
use crate::{action, format};

/// Number of plans on one page.
const PAGE_PLANS: usize = 25;
/// The hint of an empty list of plans.
const NO_PLANS: &str = "Every update and restart has a plan. So does a scale or a drain if its service is stateful, or \
    has waves or a guard policy. Start one with `holdfast service apply FILE`.";

pub(super) fn routes() -> Router {
    let control = action::route(control::serve);
    Router::new()
        .route("/console/changes", get(all_page))
        .route("/console/changes/{namespace}/{name}", get(service_page))
        .route("/console/changes/{namespace}/{name}/{id}", get(plan_page))
        .route("/console/changes/{namespace}/{name}/{id}/{verb}", control)
}

async fn all_page(context: Context) -> PageResult {
    let (listing, denials) = tokio::join!(visible::plans(&context), guard::denials(&context, None));
    let listing = listing?;
    let plans = &listing.items;
    let count =
        |state: v1::ChangeState| format::number(plans.iter().filter(|plan| plan.state() == state).count());
    let body = html! {
        div { (listing.notice()) }
        div .stats {
            (ui::stat("Running", count(v1::ChangeState::Running), "making progress"))
            (ui::stat("Blocked", count(v1::ChangeState::Blocked), "need an approval or a repair"))
            (ui::stat("Paused", count(v1::ChangeState::Paused), "start no further steps"))
            (ui::stat("Failed", count(v1::ChangeState::Failed), "among the recent plans"))
        }
        (ui::card("Plans", plan_table(&context, plans, true)))
        (denials)
    };
    Ok(Page::new("Changes", body))
}

async fn service_page(context: Context, Path((namespace, name)): Path<(String, String)>) -> PageResult {
    let (plans, status, denials) = tokio::join!(
        list(&context, namespace.clone(), name.clone()),
        guard::status(&context, &namespace, &name),
        guard::denials(&context, Some((&namespace, &name))),
    );
    let service = service_name(&namespace, &name);
    let body = html! {
        (guard::halt(&status, &service))
        (ui::card("Plans", plan_table(&context, &plans?, false)))
        div .columns { (guard::budgets(&status)) (guard::overrides(&status, &service)) }
        (denials)
    };
    let toolbar = html! { a .button href=(Link::service(&namespace, &name, "")) { "Open the service" } };
    let page = Page::new(format!("Changes of {service}"), body).toolbar(toolbar);
    Ok(page.parent("Changes", Link::new(&["changes"])))
}

async fn plan_page(
    context: Context,
    Path((namespace, name, id)): Path<(String, String, String)>,
) -> PageResult {
    let request = plan_request(&namespace, &name, &id)?;
    let mut changes = context.api.changes();
    let (plan, status, can_operate) = tokio::join!(
        changes.get(request),
        guard::status(&context, &namespace, &name),
        context.can(Verb::Operate, Resource::Services, &namespace, &name),
    );
    let plan = plan?.into_inner();
    let service = service_name(&namespace, &name);
    let steps = match (plan.is_open(), plan.steps.is_empty()) {
        (false, _) => ui::empty("The plan has ended", "Only an open plan has steps."),
        (true, true) => ui::empty("No steps are left", "The plan ends once the service has settled."),
        (true, false) => dag::render(&context, &plan.steps),
    };
    let body = html! {
        div { (guard::halt(&status, &service)) (obstacle(&context, &plan)) }
        (ui::card("Steps", steps))
        div .columns {
            (ui::card("Plan", details(&context, &plan)))
            @if plan.is_open() { (guard::budgets(&status)) }
        }
    };
    let toolbar = html! {
        (state(&plan))
        @for control in Control::offered(&plan).filter(|_| can_operate) {
            (ui::action(&context, control.label(), control.link(&plan)))
        }
    };
    let title = format!("Plan {}: {} of {service}", plan.id, plan.kind);
    let page = Page::new(title, body).toolbar(toolbar);
    let page = page.parent("Changes", Link::new(&["changes"]));
    Ok(page.parent(service, Link::new(&["changes", &namespace, &name])))
}

async fn list(context: &Context, namespace: String, name: String) -> Result<Vec<v1::ChangePlan>, Status> {
    let request = v1::ServiceRequest { namespace, name };
    Ok(context.api.changes().list(request).await?.into_inner().plans)
}

/// Rejects the id 0, with which the API would select whichever plan is the newest.
fn plan_request(namespace: &str, name: &str, id: &str) -> Result<v1::ChangeRequest, Status> {
    let number = id.parse().ok().filter(|id| *id != 0);
    Ok(v1::ChangeRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        id: number.ok_or_else(|| Status::not_found(format!("`{id:.64}` is not the ID of a plan.")))?,
    })
}

/// A service as the CLI names it.
pub(super) fn service_name(namespace: &str, name: &str) -> String {
    match namespace {
        "default" => name.to_owned(),
        _ => format!("{namespace}/{name}"),
    }
}

/// The words of a command, followed by `values` in such a way that none of them is read as a flag.
pub(super) fn command(words: &[&str], values: &[&str]) -> Vec<String> {
    let separator = values.iter().any(|value| value.starts_with('-')).then_some(&"--");
    let all = words.iter().chain(separator).chain(values);
    all.map(|&word| word.to_owned()).collect()
}

fn plan_link(plan: &v1::ChangePlan) -> Link {
    Link::new(&["changes", &plan.namespace, &plan.service]).join(plan.id)
}

fn tone(plan: &v1::ChangePlan) -> Tone {
    match plan.state() {
        v1::ChangeState::Done => Tone::Good,
        v1::ChangeState::Running => Tone::Busy,
        v1::ChangeState::Paused | v1::ChangeState::Blocked => Tone::Warn,
        v1::ChangeState::Failed => Tone::Bad,
        _ => Tone::Neutral,
    }
}

fn state(plan: &v1::ChangePlan) -> Markup {
    ui::badge(tone(plan), &plan.state)
}

/// What a plan is waiting for, or why it ended.
fn reason(context: &Context, plan: &v1::ChangePlan) -> Markup {
    ui::prose(&visible::message(context, &plan.reason))
}

fn plan_table(context: &Context, plans: &[v1::ChangePlan], names_service: bool) -> Markup {
    if plans.is_empty() {
        return ui::empty("No change plans", NO_PLANS);
    }
    let mut plans: Vec<_> = plans.iter().collect();
    plans.sort_by_key(|plan| Reverse((plan.is_open().then(|| tone(plan)), plan.started_wall_ms, plan.id)));
    let (plans, pager) = ui::paginate(context, "page", &plans, PAGE_PLANS);
    let rows = html! {
        @for plan in plans {
            tr {
                @if names_service {
                    @let link = Link::new(&["changes", &plan.namespace, &plan.service]);
                    td .text { a href=(link) { (service_name(&plan.namespace, &plan.service)) } }
                }
                td .nowrap { a href=(plan_link(plan)) { "Plan " (plan.id) ": " (plan.kind) } }
                td .text { (plan.target) }
                td { (state(plan)) }
                td .text { (reason(context, plan)) }
                td .text { (plan.initiator) }
                td { (ui::time(context, plan.started_wall_ms)) }
            }
        }
    };
    let headings = ["Service", "Plan", "Target", "State", "Reason", "By", "Started"];
    html! { (ui::table(&headings[usize::from(!names_service)..], rows)) (pager) }
}

/// Says what the plan is waiting for, and what lets it continue.
fn obstacle(context: &Context, plan: &v1::ChangePlan) -> Markup {
    let hint = match plan.waits_for() {
        v1::ReasonKind::ChangePaused => html! { "It starts no further steps until it is resumed." },
        v1::ReasonKind::Approval => html! { "It continues once it is approved." },
        v1::ReasonKind::Permit => html! { "It continues once the guard allows another disruption." },
        _ if plan.state() == v1::ChangeState::Blocked => html! {
            "See the " a href=(Link::service(&plan.namespace, &plan.service, "events")) { "service's events" } "."
        },
        _ => html! {},
    };
    html! {
        @if !plan.reason.is_empty() && plan.reason != plan.state {
            (ui::notice(tone(plan), html! {
                strong { (reason(context, plan)) }
                div { (hint) }
                (ui::remedy(plan.next_command()))
            }))
        }
    }
}

fn details(context: &Context, plan: &v1::ChangePlan) -> Markup {
    let link = Link::service(&plan.namespace, &plan.service, "");
    let mut rows = vec![
        (
            "Service",
            html! { a href=(link) { (service_name(&plan.namespace, &plan.service)) } },
        ),
        (
            "Target",
            html! { (plan.target) @if plan.rollback { " (a rollback)" } },
        ),
        ("Requested by", html! { (plan.initiator) }),
        (
            "Started",
            html! { (format::date(plan.started_wall_ms)) " (" (ui::time(context, plan.started_wall_ms)) ")" },
        ),
    ];
    if plan.ended_wall_ms != 0 {
        let took = format::duration(plan.ended_wall_ms.saturating_sub(plan.started_wall_ms));
        rows.push((
            "Ended",
            html! { (format::date(plan.ended_wall_ms)) " (after " (took) ")" },
        ));
    }
    if !plan.limits.is_empty() {
        rows.push(("Limits", html! { @for limit in &plan.limits { div { (limit) } } }));
    }
    ui::properties(&rows)
}
