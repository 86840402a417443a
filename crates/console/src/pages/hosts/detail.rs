//! The page of a host, with its instances, and the page of a site, with its hosts and services.

use std::collections::BTreeMap;

use auth::{Resource, Verb};
use axum::extract::Path;
use maud::{Markup, html};
use proto::v1;

use super::{
    Fleet, PAGE_ROWS, host_count, host_link, host_state, host_table, site_link, site_of, site_state, stats,
    utilisation,
};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::pages::changes::service_name;
use crate::pages::services::instances;
use crate::ui::{self, Tone};

/// Number of services on one page of a host. Each takes a call that returns all of its instances.
const PAGE_SERVICES: usize = 10;
/// Maximum number of instances of one service that a host's page names.
const MAX_INSTANCES: usize = 100;
/// The hint of an empty list of services.
const NO_SERVICES: &str =
    "Only the services that you may read are listed, as their hosts last reported them.";

pub(super) async fn host_page(context: Context, Path(id): Path<String>) -> PageResult {
    let fleet = Fleet::load(&context).await?;
    let host = fleet.host(&id)?;
    let (tone, state) = host_state(host);
    let undrain = match fleet.site(site_of(host)) {
        Ok(site) if site.draining => format!("holdfast site undrain {}", site.name),
        _ => format!("holdfast host undrain {}", host.name),
    };
    let details = [
        ("ID", html! { (host.id) }),
        ("Site", fleet.site_cell(host)),
        ("Labels", tags(&host.labels)),
        ("Devices", tags(&host.devices)),
        ("Drivers", drivers(host)),
    ];
    let used = [
        ("CPU", utilisation(&[host], |used| used.cpu_percent)),
        ("Memory", utilisation(&[host], |used| used.memory_percent)),
        ("Disk", utilisation(&[host], |used| used.disk_percent)),
    ];
    let instances = instance_table(&context, host).await;
    let body = html! {
        div {
            @if host.controllers == 0 {
                (ui::notice(Tone::Bad, "Its agent is connected to no controller. The figures are those that it last reported."))
            }
            @for (driver, error) in &host.driver_errors {
                (ui::notice(Tone::Bad, format!("Driver {driver} takes no instances, and its own are unknown: {error}")))
            }
            @if host.leaving { (draining(host.instances, &undrain)) }
        }
        (stats(ui::stat("Controllers", host.controllers, "that its agent is connected to"), &[host]))
        div .columns { (ui::card("Host", ui::properties(&details))) (ui::card("Utilisation", ui::properties(&used))) }
        (ui::card("What runs here", instances))
    };
    let drain = drain_button(&context, host_link(host)).await;
    let toolbar = html! { (ui::badge(tone, state)) @if !host.leaving { (drain) } };
    let page = Page::new(format!("Host {}", host.name), body).toolbar(toolbar);
    Ok(page.parent("Hosts and sites", Link::new(&["hosts"])))
}

fn drivers(host: &v1::Host) -> Markup {
    let tone = |name| {
        if host.driver_errors.contains_key(name) {
            Tone::Bad
        } else {
            Tone::Good
        }
    };
    html! { @for name in &host.drivers { (ui::badge(tone(name), name)) " " } }
}

pub(super) async fn site_page(context: Context, Path(name): Path<String>) -> PageResult {
    let fleet = Fleet::load(&context).await?;
    let site = fleet.site(&name)?;
    let hosts = fleet.hosts_in(&name);
    let capacity = match site.capacity {
        0 => html! { "no limit" },
        limit => {
            let text = format!(
                "{} of {}",
                format::number(site.instances),
                format::count(limit, "instance")
            );
            ui::meter(Tone::Busy, site.instances.into(), limit.into(), text)
        }
    };
    let details = [
        ("Capacity", capacity),
        ("Weight", html! { (site.weight) }),
        (
            "Last status",
            html! { (site.status_age_ms.map_or_else(|| "never".to_owned(), format::age)) },
        ),
        ("Labels", tags(&site.labels)),
    ];
    let body = html! {
        div { @if site.draining { (draining(site.instances, &format!("holdfast site undrain {name}"))) } }
        (stats(host_count(&hosts), &hosts))
        div .columns {
            (ui::card("Site", ui::properties(&details)))
            (ui::card("What runs here", service_table(&context, &hosts)))
        }
        (ui::card("Hosts", host_table(&context, &fleet, hosts)))
    };
    let drain = drain_button(&context, site_link(&name)).await;
    let toolbar = html! { (site_state(site)) @if !site.draining { (drain) } };
    let page = Page::new(format!("Site {name}"), body).toolbar(toolbar);
    Ok(page.parent("Hosts and sites", Link::new(&["hosts"])))
}

async fn drain_button(context: &Context, page: Link) -> Markup {
    let can_operate = context.can(Verb::Operate, Resource::Hosts, "", "").await;
    html! { @if can_operate { (ui::action(context, "Drain", page.join("drain"))) } }
}

fn draining(instances: u32, undrain: &str) -> Markup {
    let text = html! {
        "It takes no new instances, and has " (format::count(instances, "instance")) " left. See the "
        a href=(Link::new(&["changes"])) { "change plans" } ", or cancel the drain with " code { (undrain) } "."
    };
    ui::notice(Tone::Warn, text)
}

fn tags(pairs: &BTreeMap<String, impl std::fmt::Display>) -> Markup {
    html! { @if pairs.is_empty() { "–" } @for (name, value) in pairs { span .tag { (format!("{name}={value}")) } " " } }
}

/// The namespace and the name in a key of `Host.services`.
fn split(service: &str) -> (&str, &str) {
    service.split_once('/').unwrap_or(("", service))
}

fn service_cell(service: &str) -> Markup {
    let (namespace, name) = split(service);
    html! { td .text { a href=(Link::service(namespace, name, "")) { (service_name(namespace, name)) } } }
}

/// The services on some hosts, with their numbers of instances and hosts.
pub(super) fn service_table(context: &Context, hosts: &[&v1::Host]) -> Markup {
    let mut services = BTreeMap::<&str, (u64, u64)>::new();
    for (service, count) in hosts.iter().flat_map(|host| &host.services) {
        let (instances, hosts) = services.entry(service).or_default();
        *instances += u64::from(*count);
        *hosts += 1;
    }
    let services = Vec::from_iter(services);
    let (shown, pager) = ui::paginate(context, "services", &services, PAGE_ROWS);
    let rows = html! {
        @for (service, (instances, hosts)) in shown {
            tr { (service_cell(service)) td .number { (format::number(instances)) } td .number { (format::number(hosts)) } }
        }
    };
    if services.is_empty() {
        ui::empty("No instances", NO_SERVICES)
    } else {
        html! { (ui::table(&["Service", ">Instances", ">Hosts"], rows)) (pager) }
    }
}

async fn instance_table(context: &Context, host: &v1::Host) -> Markup {
    if host.services.is_empty() {
        return ui::empty("No instances", NO_SERVICES);
    }
    let services: Vec<_> = host.services.keys().collect();
    let (shown, pager) = ui::paginate(context, "services", &services, PAGE_SERVICES);
    let rows = shown.iter().map(|service| service_row(context, host.id, service));
    let rows = futures::future::join_all(rows).await;
    html! { (ui::table(&["Service", "Instances"], html! { @for row in &rows { (row) } })) (pager) }
}

async fn service_row(context: &Context, host: u64, service: &str) -> Markup {
    let (namespace, name) = split(service);
    let request = v1::ServiceRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    let mut instances = match context.api.services().get(request).await {
        Ok(view) => view.into_inner().instances,
        Err(error) => {
            return html! { tr { (service_cell(service)) td { (ui::unavailable("its instances", &error)) } } };
        }
    };
    instances.retain(|instance| instance.host == host);
    instances.sort_by_key(|instance| instances::tone(instance) == Tone::Good);
    html! {
        tr {
            (service_cell(service))
            td { div .host-instances {
                @for instance in instances.iter().take(MAX_INSTANCES) { (instance_badge(instance)) }
                @if instances.len() > MAX_INSTANCES {
                    a href=(Link::service(namespace, name, "instances").with("host", host)) { (format::number(instances.len() - MAX_INSTANCES)) " more" }
                }
            } }
        }
    }
}

fn instance_badge(instance: &v1::Instance) -> Markup {
    let tone = instances::tone(instance);
    let text = html! {
        (instances::name(instance))
        @if !instance.role.is_empty() { " · " (instance.role) }
        @if tone != Tone::Good { " · " (instances::state(instance)) }
    };
    ui::badge(tone, text)
}
