//! Hosts and sites: their capacity, their utilisation and what runs where.

mod detail;
mod drain;

use std::cmp::Reverse;

use axum::Router;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use crate::context::Context;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};
use crate::{action, format};

/// Number of hosts or sites on one page.
const PAGE_ROWS: usize = 50;
/// The utilisation from which a host is overloaded, as for `holdfast rebalance`.
const OVERLOADED_PERCENT: u32 = 80;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/console/hosts", get(list_page))
        .route("/console/hosts/{id}", get(detail::host_page))
        .route("/console/hosts/{id}/drain", action::route(drain::host))
        .route("/console/hosts/sites/{name}", get(detail::site_page))
        .route("/console/hosts/sites/{name}/drain", action::route(drain::site))
}

/// All hosts and registered sites.
struct Fleet {
    hosts: Vec<v1::Host>,
    sites: Vec<v1::SiteInfo>,
}

impl Fleet {
    async fn load(context: &Context) -> Result<Fleet, Status> {
        let mut agents = context.api.agents();
        let mut sites = context.api.sites();
        let (hosts, sites) = tokio::try_join!(
            agents.list(v1::ListHostsRequest {}),
            sites.list(v1::ListSitesRequest {})
        )?;
        Ok(Fleet {
            hosts: hosts.into_inner().hosts,
            sites: sites.into_inner().sites,
        })
    }

    fn host(&self, id: &str) -> Result<&v1::Host, Status> {
        let found = self.hosts.iter().find(|host| id.parse() == Ok(host.id));
        found.ok_or_else(|| Status::not_found(format!("No host has the ID `{id:.64}`.")))
    }

    fn site(&self, name: &str) -> Result<&v1::SiteInfo, Status> {
        let found = self.sites.iter().find(|site| site.name == name);
        found.ok_or_else(|| Status::not_found(format!("Site `{name:.128}` is not registered.")))
    }

    fn hosts_in(&self, site: &str) -> Vec<&v1::Host> {
        self.hosts.iter().filter(|host| site_of(host) == site).collect()
    }

    /// The site that a host's label names, as a link if it is registered.
    fn site_cell(&self, host: &v1::Host) -> Markup {
        match site_of(host) {
            "" => html! { "–" },
            name if self.sites.iter().any(|site| site.name == name) => {
                html! { a href=(site_link(name)) { (name) } }
            }
            name => html! { (name) span .muted { " (unregistered)" } },
        }
    }
}

fn site_of(host: &v1::Host) -> &str {
    host.labels.get("site").map_or("", String::as_str)
}

fn host_link(host: &v1::Host) -> Link {
    Link::new(&["hosts"]).join(host.id)
}

fn site_link(name: &str) -> Link {
    Link::new(&["hosts", "sites", name])
}

fn host_state(host: &v1::Host) -> (Tone, &'static str) {
    match (host.controllers, host.leaving) {
        (0, _) => (Tone::Bad, "unreachable"),
        (_, true) => (Tone::Warn, "draining"),
        _ if !host.driver_errors.is_empty() => (Tone::Bad, "driver down"),
        (_, false) => (Tone::Good, "ready"),
    }
}

fn site_state(site: &v1::SiteInfo) -> Markup {
    let tone = match site.state() {
        v1::SiteState::Ready => Tone::Good,
        v1::SiteState::Degraded => Tone::Warn,
        v1::SiteState::Unreachable => Tone::Bad,
        _ => Tone::Neutral,
    };
    html! { (ui::badge(tone, &site.state)) @if site.draining { " " (ui::badge(Tone::Warn, "draining")) } }
}

fn cores(milli: u64) -> String {
    format!("{}", (milli / 10) as f64 / 100.0)
}

fn total(hosts: &[&v1::Host], figure: fn(&v1::Host) -> u64) -> u64 {
    hosts.iter().map(|host| figure(host)).fold(0, u64::saturating_add)
}

/// The measured use of one resource, averaged over the reachable hosts that report it.
fn utilisation(hosts: &[&v1::Host], resource: fn(&v1::Utilization) -> u32) -> Markup {
    let reachable = hosts.iter().filter(|host| host.controllers > 0);
    let reports: Vec<u32> = reachable
        .filter_map(|host| Some(resource(host.utilization.as_ref()?).min(100)))
        .collect();
    match reports.iter().sum::<u32>().checked_div(reports.len() as u32) {
        None => html! { span .muted { "–" } },
        Some(percent @ OVERLOADED_PERCENT..) => ui::meter(
            Tone::Warn,
            percent.into(),
            100.0,
            html! { (percent) "% " (Tone::Warn.icon()) },
        ),
        Some(percent) => ui::meter(Tone::Busy, percent.into(), 100.0, format!("{percent}%")),
    }
}

/// The cells for the CPU, the memory and the disks of some hosts together.
fn resource_cells(hosts: &[&v1::Host]) -> Markup {
    let cpu = [
        total(hosts, |host| host.reserved_cpu_milli),
        total(hosts, |host| host.cpu_milli),
    ]
    .map(cores);
    let memory = [
        total(hosts, |host| host.reserved_memory_bytes),
        total(hosts, |host| host.memory_bytes),
    ];
    let memory = memory.map(format::size);
    html! {
        td .resource { (utilisation(hosts, |used| used.cpu_percent)) div .muted { (cpu[0]) " of " (cpu[1]) " reserved" } }
        td .resource { (utilisation(hosts, |used| used.memory_percent)) div .muted { (memory[0]) " of " (memory[1]) " reserved" } }
        td .resource { (utilisation(hosts, |used| used.disk_percent)) }
    }
}

/// The headline figures of some hosts together, after `first`.
fn stats(first: Markup, hosts: &[&v1::Host]) -> Markup {
    let reserved_cpu = format!("{} reserved", cores(total(hosts, |host| host.reserved_cpu_milli)));
    let reserved_memory = format!(
        "{} reserved",
        format::size(total(hosts, |host| host.reserved_memory_bytes))
    );
    html! {
        div .stats {
            (first)
            (ui::stat("Instances", format::number(total(hosts, |host| host.instances.into())), "as last reported"))
            (ui::stat("CPU cores", cores(total(hosts, |host| host.cpu_milli)), reserved_cpu))
            (ui::stat("Memory", format::size(total(hosts, |host| host.memory_bytes)), reserved_memory))
        }
    }
}

fn host_count(hosts: &[&v1::Host]) -> Markup {
    let count = |state| hosts.iter().filter(|host| host_state(host).1 == state).count();
    let detail = format!(
        "{} unreachable, {} draining",
        count("unreachable"),
        count("draining")
    );
    ui::stat("Hosts", format::number(hosts.len()), detail)
}

/// The hosts that match the filter, those with problems first.
fn host_table(context: &Context, fleet: &Fleet, mut hosts: Vec<&v1::Host>) -> Markup {
    if hosts.is_empty() {
        return ui::empty(
            "No hosts",
            "Run `holdfast agent` on a machine to register it, with `--site NAME` for a site.",
        );
    }
    let query = context.param("q").trim();
    hosts.retain(|host| {
        host.name.contains(query)
            || host
                .labels
                .iter()
                .any(|(name, value)| format!("{name}={value}").contains(query))
    });
    hosts.sort_by_key(|&host| (Reverse(host_state(host).0), &host.name));
    let (shown, pager) = ui::paginate(context, "page", &hosts, PAGE_ROWS);
    let rows = html! {
        @for &host in shown {
            @let (tone, state) = host_state(host);
            tr {
                td .text { a href=(host_link(host)) { (host.name) } }
                td { (ui::badge(tone, state)) }
                td .text { (fleet.site_cell(host)) }
                td .number { (format::number(host.instances)) }
                (resource_cells(&[host]))
            }
        }
    };
    html! {
        form .filters method="get" { (ui::filter(context, "Name or label", "q")) button { "Filter" } }
        @if hosts.is_empty() { (ui::empty("No host matches", "Enter a part of a name, or a label such as `zone=a`.")) }
        @else { (ui::table(&["Host", "State", "Site", ">Instances", "CPU", "Memory", "Disk"], rows)) (pager) }
    }
}

fn site_table(context: &Context, fleet: &Fleet) -> Markup {
    if fleet.sites.is_empty() {
        return ui::empty(
            "No sites",
            "A site is a set of hosts. Register one with `holdfast site add NAME`.",
        );
    }
    let (shown, pager) = ui::paginate(context, "sites", &fleet.sites, PAGE_ROWS);
    let rows = html! {
        @for site in shown {
            tr {
                td .text { a href=(site_link(&site.name)) { (site.name) } }
                td { (site_state(site)) }
                td .number { (format::number(site.hosts.len())) }
                td .number { (format::number(site.instances)) @if site.capacity > 0 { " of " (format::number(site.capacity)) } }
                (resource_cells(&fleet.hosts_in(&site.name)))
            }
        }
    };
    html! { (ui::table(&["Site", "State", ">Hosts", ">Instances", "CPU", "Memory", "Disk"], rows)) (pager) }
}

async fn list_page(context: Context) -> PageResult {
    let fleet = Fleet::load(&context).await?;
    let hosts: Vec<_> = fleet.hosts.iter().collect();
    let sites = ui::card("Sites", site_table(&context, &fleet));
    let body = html! {
        (stats(host_count(&hosts), &hosts))
        @if !fleet.sites.is_empty() { (sites) }
        (ui::card("Hosts", host_table(&context, &fleet, hosts)))
        @if fleet.sites.is_empty() { (sites) }
    };
    Ok(Page::new("Hosts and sites", body))
}
