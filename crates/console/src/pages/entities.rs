//! Entity applications: their members, the owners of their shards, their invocations and their parked messages.

mod invocations;

use std::collections::BTreeMap;

use auth::{Resource, Verb};
use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use super::changes::service_name;
use super::escape::escape;
use super::visible;
use crate::api::DATA_HIDDEN;
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of applications, members, or entities with parked messages on one page.
const PAGE_ITEMS: usize = 25;
/// Maximum number of parked messages that are shown for one entity.
const MAX_PARKED: usize = 5;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/console/entities", get(list_page))
        .route("/console/entities/{namespace}/{name}", get(application_page))
}

async fn application(context: &Context, namespace: &str, name: &str) -> Result<v1::Application, Status> {
    let request = v1::ApplicationRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    Ok(context
        .api
        .entities()
        .get_application(request)
        .await?
        .into_inner())
}

/// The members whose lease has not expired, each with its position among all members, starting at 1.
fn live_members(application: &v1::Application) -> BTreeMap<u64, (usize, &v1::ApplicationMember)> {
    let live = (1..)
        .zip(&application.members)
        .filter(|(_, member)| !member.expired);
    live.map(|(number, member)| (member.id, (number, member)))
        .collect()
}

/// How many shards have a live owner.
fn ownership(application: &v1::Application) -> Markup {
    let live = live_members(application);
    let total = application.shards.len();
    let shards = application.shards.iter();
    match shards.filter(|shard| live.contains_key(&shard.member)).count() {
        0 => ui::badge(Tone::Bad, "no shard has an owner"),
        owned if owned < total => ui::badge(Tone::Warn, format!("{owned} of {total} shards owned")),
        _ => ui::badge(Tone::Good, format!("{} owned", format::count(total, "shard"))),
    }
}

async fn list_page(context: Context) -> PageResult {
    let listing = visible::services(&context).await?;
    let notice = listing.notice();
    let mut services = listing.items;
    services.retain(|view| view.spec.as_ref().is_some_and(|spec| spec.entities.is_some()));
    let (shown, pager) = ui::paginate(&context, "page", &services, PAGE_ITEMS);
    let rows = futures::future::join_all(shown.iter().map(|view| application_row(&context, view))).await;
    let headings = [
        "Application",
        "Shards",
        ">Members",
        ">Entities",
        ">Size",
        ">Pending",
        ">Parked",
    ];
    let hint =
        "An application is a service with an `[entities]` table. See `holdfast service example --entities`.";
    let body = html! {
        div { (notice) }
        section .card {
            @if rows.is_empty() { (ui::empty("No entity applications", hint)) }
            @else { (ui::table(&headings, html! { @for row in &rows { (row) } })) (pager) }
        }
    };
    Ok(Page::new("Entities", body))
}

async fn application_row(context: &Context, view: &v1::ServiceView) -> Markup {
    let namespace = view.namespace.as_str();
    let name = view.name.as_str();
    let found = if context.can(Verb::Read, Resource::Entities, namespace, name).await {
        application(context, namespace, name).await
    } else {
        Err(Status::permission_denied(
            "It needs the permission `read entities`.",
        ))
    };
    html! {
        tr {
            td .text { a href=(Link::new(&["entities", namespace, name])) { (service_name(namespace, name)) } }
            @match &found {
                Ok(application) => {
                    td { (ownership(application)) }
                    td .number { (live_members(application).len()) }
                    td .number { (format::number(application.entities)) }
                    td .number { (format::size(application.stored_bytes)) }
                    td .number { (format::number(application.messages)) }
                    td .number {
                        @if application.parked == 0 { "0" } @else { (ui::badge(Tone::Warn, format::number(application.parked))) }
                    }
                }
                Err(error) => { td .muted.text colspan="6" { (ui::prose(error.message())) } }
            }
        }
    }
}

async fn application_page(context: Context, Path((namespace, name)): Path<(String, String)>) -> PageResult {
    let application = application(&context, &namespace, &name).await?;
    let service = service_name(&namespace, &name);
    if application.options.is_none() && application.members.is_empty() && application.entities == 0 {
        return Err(Status::not_found(format!("Service {service} has no `[entities]` table.")).into());
    }
    let live = live_members(&application);
    let active: u64 = live.values().map(|(_, member)| member.active).sum();
    let parked = match application.parked {
        0 => ui::empty(
            "No parked messages",
            "A message is parked when its handler has failed `entities.max_attempts` times.",
        ),
        _ if !context.shows_data() => ui::notice(Tone::Neutral, ui::prose(DATA_HIDDEN)),
        _ => parked(&context, &namespace, &name)
            .await
            .unwrap_or_else(|error| ui::unavailable("them", &error)),
    };
    let invocations = if context.shows_data() {
        let listed = invocations::card(&context, &namespace, &name).await;
        listed.unwrap_or_else(|error| ui::unavailable("them", &error))
    } else {
        ui::notice(Tone::Neutral, ui::prose(DATA_HIDDEN))
    };
    let body = html! {
        div .stats {
            (ui::stat("Entities", format::number(application.entities), format!("{} of {} stored", format::size(application.stored_bytes), format::size(application.quota_bytes))))
            (ui::stat("Active", format::number(active), format!("in the memory of {}", format::count(live.len(), "member"))))
            (ui::stat("Pending", format::number(application.messages), format!("messages and timers, and {}", format::count(application.invocations as usize, "invocation"))))
            (ui::stat("Parked", format::number(application.parked), "messages that kept failing"))
        }
        (ui::card("Members", members(&context, &application)))
        @if !application.shards.is_empty() { (ui::card("Shard owners", shard_owners(&application))) }
        (ui::card("Invocations", invocations))
        (ui::card("Parked messages", parked))
    };
    let toolbar = html! {
        (ownership(&application))
        a .button href=(Link::service(&namespace, &name, "")) { "Open the service" }
    };
    let page = Page::new(service, body).toolbar(toolbar);
    Ok(page.parent("Entities", Link::new(&["entities"])))
}

fn members(context: &Context, application: &v1::Application) -> Markup {
    if application.members.is_empty() {
        return ui::empty(
            "No members",
            "Each instance of the service joins once it has started.",
        );
    }
    let numbered: Vec<_> = (1_usize..).zip(&application.members).collect();
    let (members, pager) = ui::paginate(context, "page", &numbered, PAGE_ITEMS);
    let rows = html! {
        @for (number, member) in members {
            tr {
                td { strong { "M" (number) } }
                td .text { (member.name) div .muted.mono { (format!("{:016x}", member.id)) } }
                td {
                    @if member.expired { (ui::badge(Tone::Bad, "expired")) }
                    @else if member.draining { (ui::badge(Tone::Warn, "draining")) }
                    @else { (ui::badge(Tone::Good, "ready")) }
                }
                td .text { (member.address) }
                td .text { @for (name, schema) in &member.schemas { span .tag { (name) " v" (schema) } " " } }
                td .number { (application.shards.iter().filter(|shard| shard.member == member.id).count()) }
                td .number { (format::number(member.active)) }
            }
        }
    };
    let headings = [
        "Member", "Name", "State", "Address", "Types", ">Shards", ">Active",
    ];
    html! { (ui::table(&headings, rows)) (pager) }
}

fn shard_owners(application: &v1::Application) -> Markup {
    let live = live_members(application);
    html! {
        ul .shard-owners {
            @for (shard, owner) in application.shards.iter().enumerate() {
                @match live.get(&owner.member) {
                    Some((number, member)) => {
                        li .{ "owner-" (number % 6) } title={ "Shard " (shard) ": " (member.name) ", epoch " (owner.epoch) } {
                            small { (shard) } " M" (number)
                        }
                    }
                    None => { li .bad title={ "Shard " (shard) " has no live owner" } { small { (shard) } " ✕" } }
                }
            }
        }
        p .muted.footnote {
            "Each cell is a shard with its member, or with ✕ if it has no live owner. Generation " (application.generation) "."
        }
    }
}

async fn parked(context: &Context, namespace: &str, name: &str) -> Result<Markup, Status> {
    let request = v1::ListEntitiesRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        after: context.param("after").to_owned(),
        limit: PAGE_ITEMS as u32,
        parked: true,
        ..Default::default()
    };
    let found = context.api.entities().list(request).await?.into_inner();
    let rows = html! {
        @for entity in &found.entities {
            @for message in entity.parked.iter().take(MAX_PARKED) {
                tr {
                    td .text { span .bytes { (escape(entity.entity.as_bytes())) } }
                    td .number { (message.id) }
                    td .text {
                        (message.method)
                        @if !message.timer.is_empty() { div .muted { "timer " (message.timer) } }
                        @if !message.sender.is_empty() { div .muted { "from " (message.sender) } }
                    }
                    td .number { (message.attempts) }
                    td .text { (message.error) }
                }
            }
            @if entity.parked.len() > MAX_PARKED {
                tr { td .muted colspan="5" { "This entity has " (format::count(entity.parked.len() - MAX_PARKED, "more message")) "." } }
            }
        }
    };
    let after = |entity: &str| context.here.clone().with("after", entity);
    Ok(html! {
        (ui::table(&["Entity", ">Message", "Method", ">Attempts", "Last error"], rows))
        nav .pager aria-label="Pages of parked messages" {
            @if !context.param("after").is_empty() { a .button href=(after("")) { "First" } }
            @if !found.next.is_empty() { a .button rel="next" href=(after(&found.next)) { "Next" } }
        }
        p .muted { "After a fix, deliver them again with " code { "holdfast entity parked retry " (service_name(namespace, name)) " --all" } "." }
    })
}
