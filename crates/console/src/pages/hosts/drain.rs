//! The actions that drain a host and a site.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use proto::v1;

use super::detail::service_table;
use super::{Fleet, host_link, site_link};
use crate::action::Action;
use crate::context::Context;
use crate::page::PageResult;
use crate::pages::changes::command;

fn effect(context: &Context, hosts: &[&v1::Host], kind: &str) -> Markup {
    html! {
        p { "Its instances move to other " (kind) "s, within each service's budgets, and it takes no new ones." }
        p { "Data does not move with an instance. It is retained on its host; see " code { "holdfast volume" } "." }
        (service_table(context, hosts))
    }
}

pub(super) async fn host(context: Context, Path(id): Path<String>) -> PageResult<Response> {
    let fleet = Fleet::load(&context).await?;
    let host = fleet.host(&id)?;
    // The CLI rejects a name that several hosts share.
    let is_unique = fleet.hosts.iter().filter(|other| other.name == host.name).count() == 1;
    let argument = if is_unique {
        host.name.clone()
    } else {
        host.id.to_string()
    };
    let action = Action {
        title: format!("Drain host {}?", host.name),
        label: "Drain",
        effect: effect(&context, &[host], "host"),
        command: command(&["host", "drain"], &[&argument]),
        is_disruptive: true,
        back: host_link(host),
    };
    let request = v1::SetHostLeavingRequest {
        host: host.id,
        leaving: true,
        session: None,
    };
    let call = async {
        context.api.agents().set_leaving(request).await?;
        Ok(host_link(host))
    };
    Ok(action.serve(&context, call).await)
}

pub(super) async fn site(context: Context, Path(name): Path<String>) -> PageResult<Response> {
    let fleet = Fleet::load(&context).await?;
    let site = fleet.site(&name)?;
    let action = Action {
        title: format!("Drain site {name}?"),
        label: "Drain",
        effect: effect(&context, &fleet.hosts_in(&name), "site"),
        command: command(&["site", "drain"], &[&name]),
        is_disruptive: true,
        back: site_link(&name),
    };
    let request = v1::SetSiteDrainingRequest {
        name: site.name.clone(),
        draining: true,
    };
    let call = async {
        context.api.sites().set_draining(request).await?;
        Ok(site_link(&name))
    };
    Ok(action.serve(&context, call).await)
}
