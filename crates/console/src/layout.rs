//! The document around every page: navigation, the visitor, and the warnings about this controller.

use auth::{Resource, Verb};
use machine::record::meta::NodeState;
use maud::{DOCTYPE, Markup, html};

use crate::context::{Context, Visitor};
use crate::link::{Link, ROOT};
use crate::page::Page;
use crate::ui::{self, Tone};
use crate::{Console, action, login};

/// The sections, by their first path segment.
const SECTIONS: [(&str, &str); 9] = [
    ("", "Overview"),
    ("cluster", "Cluster"),
    ("snapshots", "Snapshots"),
    ("services", "Services"),
    ("changes", "Changes"),
    ("hosts", "Hosts and sites"),
    ("entities", "Entities"),
    ("keys", "Keys"),
    ("audit", "Audit"),
];
/// Maximum number of other controllers that a stale page links to.
const MAX_ALTERNATIVES: usize = 6;

/// Renders a complete document.
pub(crate) async fn document(context: &Context, page: &Page) -> Markup {
    let is_live = page.refresh.is_some();
    let can_list_nodes = is_live && context.can(Verb::Read, Resource::Cluster, "", "").await;
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (page.title) " · Holdfast" }
                link rel="icon" href="/console/assets/icon.svg";
                link rel="stylesheet" href="/console/assets/console.css";
                script src="/console/assets/console.js" {}
            }
            body {
                a .skip href="#content" { "Skip to content" }
                (sidebar(context, is_live))
                div .column {
                    div #stale .notice.warn role="alert" hidden {
                        (Tone::Warn.icon())
                        div {
                            strong { "This page is stale." } " " span #stale-reason {}
                            @if can_list_nodes { (other_controllers(context)) }
                        }
                    }
                    div #notices role="status" { (notices(&context.console)) }
                    @if !context.param(action::DONE).is_empty() {
                        div #done role="status" { (ui::notice(Tone::Good, "The cluster accepted the request.")) }
                    }
                    main #content tabindex="-1" data-live[is_live] { (content(page)) }
                }
            }
        }
    }
}

/// The part of a page that live updates replace.
pub(crate) fn content(page: &Page) -> Markup {
    html! {
        header .page-header {
            @if !page.parents.is_empty() {
                nav .breadcrumbs aria-label="Breadcrumbs" {
                    @for (label, link) in &page.parents { a href=(link) { (label) } }
                }
            }
            h1 { (page.title) }
            div .toolbar { (page.toolbar) }
        }
        (page.body)
    }
}

/// Warns if this controller is not ready. The reasons are public, because `/readyz` returns them.
pub(crate) fn notices(console: &Console) -> Markup {
    let reasons = node::not_ready_reasons(&console.core);
    let meta_has_leader = console.core.has_leader(types::PartitionId::META);
    html! {
        @if !reasons.is_empty() {
            (ui::notice(Tone::Bad, html! {
                strong {
                    "Controller " (console.node_name)
                    @if meta_has_leader { " is not ready." } @else { " has lost quorum." }
                }
                " Its data may be out of date, and actions may fail: " (reasons.join("; ")) "."
            }))
        }
    }
}

fn sidebar(context: &Context, is_live: bool) -> Markup {
    let current = context.here.path().split('/').nth(2).unwrap_or_default();
    let is_logged_out = context.visitor == Visitor::LoggedOut;
    html! {
        aside .sidebar {
            a .brand href=(ROOT) { img src="/console/assets/icon.svg" alt="" width="26" height="26"; "Holdfast" }
            nav aria-label="Sections" {
                @for (segment, label) in SECTIONS {
                    @let link = if segment.is_empty() { Link::new(&[]) } else { Link::new(&[segment]) };
                    a href=(link) aria-current=[(segment == current).then_some("page")] { (label) }
                }
            }
            footer {
                @if !is_logged_out { p { "Controller " strong { (context.console.node_name) } } }
                @match &context.visitor {
                    Visitor::Principal(name) => p #principal { "Logged in as " strong { (name) } },
                    Visitor::Unchecked if context.allows_actions() => p { "Authorization is off" },
                    Visitor::Unchecked => p title=(action::READ_ONLY) { "Read-only: authorization is off" },
                    Visitor::LoggedOut => {},
                }
                div .buttons {
                    @if is_live { button #pause type="button" { "Pause updates" } }
                    button #theme type="button" { "Switch theme" }
                    @if context.session_id.is_some() {
                        form method="post" action=(login::LOGOUT) { (ui::form_token(context)) button #logout { "Log out" } }
                    }
                }
            }
        }
    }
}

/// Links to the same page on other controllers. They are in the document before they are needed.
fn other_controllers(context: &Context) -> Markup {
    let core = &context.console.core;
    let map = core.map();
    let others = map.nodes.iter();
    let others = others.filter(|node| node.id != core.node_id().0 && node.state() != NodeState::Removed);
    let others: Vec<_> = others.take(MAX_ALTERNATIVES).collect();
    let here = context.here.clone().with(action::DONE, "");
    html! {
        @if !others.is_empty() {
            span .alternatives {
                " Open it on another controller:"
                @for node in others {
                    " " a href={ (core.tls().http_scheme()) "://" (node.http_address) (here) } { (node.name) }
                }
            }
        }
    }
}
