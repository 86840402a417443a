//! The instances of a service and their volumes.

use std::collections::BTreeMap;

use maud::{Markup, html};
use proto::v1;

use super::{PAGE_SIZE, Service, ServicePath, choice, no_match, request, urgency};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::PageResult;
use crate::pages::visible;
use crate::ui::{self, Tone};

pub(super) fn is_ready(instance: &v1::Instance) -> bool {
    instance.state() == v1::InstanceState::InstanceReady
}

pub(crate) fn tone(instance: &v1::Instance) -> Tone {
    use v1::InstanceState as State;
    match instance.state() {
        State::InstanceFailed | State::InstanceLost => Tone::Bad,
        _ if is_down(instance) => Tone::Bad,
        State::InstanceOffline => Tone::Neutral,
        State::InstanceNotReady | State::InstanceQuarantined => Tone::Warn,
        _ if instance.silent_ms != 0 => Tone::Warn,
        State::InstanceReady => Tone::Good,
        State::InstancePending if !instance.text.is_empty() => Tone::Warn,
        _ => Tone::Busy,
    }
}

/// Whether it is a dead primary whose record still says that it is ready.
fn is_down(instance: &v1::Instance) -> bool {
    instance.text == service_machine::PRIMARY_DOWN
}

/// The state of an instance in words. Its record keeps the last reported state while its host is unreachable.
pub(crate) fn state(instance: &v1::Instance) -> String {
    if is_down(instance) {
        return "down".to_owned();
    }
    let suffix = if instance.silent_ms == 0 {
        ""
    } else {
        ", host unreachable"
    };
    format::word(instance.state().as_str_name()) + suffix
}

/// `COMPONENT-SHARD-ORDINAL`, or `instance ID` in a service without components.
pub(crate) fn name(instance: &v1::Instance) -> String {
    match instance.component.as_str() {
        "" => format!("instance {}", instance.id),
        component => format!("{component}-{}-{}", instance.shard, instance.ordinal),
    }
}

/// The names of the hosts by id. It is empty if the visitor may not list them, and the pages then show ids.
pub(super) async fn host_names(context: &Context, service: &Service) -> BTreeMap<u64, String> {
    if !service.can_read_hosts {
        return BTreeMap::new();
    }
    let response = context.api.agents().list(v1::ListHostsRequest {}).await;
    let hosts = response
        .into_iter()
        .flat_map(|response| response.into_inner().hosts);
    hosts.map(|host| (host.id, host.name)).collect()
}

/// A host by its name if that is known, with a link if the visitor may follow it.
pub(super) fn host(service: &Service, id: u64, name: Option<&String>) -> Markup {
    match name.filter(|name| !name.is_empty()) {
        _ if id == 0 => html! { span .muted { "no host" } },
        Some(name) if service.can_read_hosts => html! { a href=(Link::new(&["hosts"]).join(id)) { (name) } },
        Some(name) => html! { (name) },
        None => html! { "host " (id) },
    }
}

pub(super) fn none(service: &Service) -> Markup {
    let hint = match service.status.instances {
        0 => format!(
            "None is desired. Start some with `holdfast service scale {} 1`.",
            service.name()
        ),
        _ => "The controller has not created them yet.".to_owned(),
    };
    ui::empty("No instances", &hint)
}

pub(super) async fn page(context: Context, path: ServicePath) -> PageResult {
    let service = Service::load(&context, &path).await?;
    let mut access = context.api.instance_access();
    let (hosts, usage) = tokio::join!(host_names(&context, &service), access.get_usage(request(&path)));
    let usage = usage
        .map(|usage| usage.into_inner().instances)
        .unwrap_or_default();
    let text = context.param("q").trim();
    let site = context.param("site");
    let id = text.parse::<u64>().ok();
    let host = context.number::<u64>("host")?;
    let all = &service.view.instances;
    let states: BTreeMap<i32, v1::InstanceState> = all
        .iter()
        .map(|instance| (instance.state, instance.state()))
        .collect();
    let words: BTreeMap<_, _> = states
        .iter()
        .map(|(key, state)| (key, format::word(state.as_str_name())))
        .collect();
    let mut found: Vec<&v1::Instance> = all.iter().collect();
    found.retain(|instance| {
        ["", words[&instance.state].as_str()].contains(&context.param("state"))
            && ["", instance.site.as_str()].contains(&site)
            && host.is_none_or(|host| host == instance.host)
            && id.map_or_else(
                || text.is_empty() || name(instance).contains(text),
                |id| id == instance.id,
            )
    });
    found.sort_by_key(|instance| {
        (
            urgency(tone(instance)),
            &instance.component,
            instance.shard,
            instance.ordinal,
        )
    });
    let (shown, pager) = ui::paginate(&context, "page", &found, PAGE_SIZE);
    let headings = [
        "Instance",
        "State",
        "Since",
        ">Version",
        ">CPU",
        ">Memory",
        "Host",
        "Addresses",
        "Note",
        "Links",
    ];
    let body = html! {
        section .card {
            @if all.is_empty() { (none(&service)) } @else {
                form .filters {
                    (ui::filter(&context, "Name or ID", "q"))
                    (choice(&context, "State", "state", &words.values().map(String::as_str).collect::<Vec<_>>()))
                    (ui::filter(&context, "Host ID", "host"))
                    (ui::filter(&context, "Site", "site"))
                    button { "Filter" }
                }
                @if found.is_empty() { (no_match("instance")) } @else {
                    (ui::table(&headings, html! { @for one in shown { (row(&context, &service, one, &hosts, usage.get(&one.id))) } }))
                    (pager)
                }
            }
        }
    };
    Ok(service.page(&context, "Instances", body))
}

fn row(
    context: &Context,
    service: &Service,
    instance: &v1::Instance,
    hosts: &BTreeMap<u64, String>,
    usage: Option<&v1::InstanceUsage>,
) -> Markup {
    let identity = match instance.component.as_str() {
        "" => format!("ordinal {}", instance.ordinal),
        _ if instance.role.is_empty() => format!("ID {}", instance.id),
        _ => format!("ID {}, {}", instance.id, instance.role),
    };
    let intent = match instance.wish() {
        v1::Wish::Same => "",
        v1::Wish::Offline => "put offline",
        v1::Wish::Gone => "being removed",
    };
    let failures = instance.failures_ms.len();
    let failures = (failures > 0).then(|| format::count(failures, "failure"));
    let text = visible::message(context, &instance.text);
    let mut notes = vec![failures.unwrap_or_default(), intent.to_owned(), text];
    notes.retain(|note| !note.is_empty());
    notes.dedup();
    html! {
        tr {
            td .nowrap { strong { (name(instance)) } div .muted { (identity) } }
            td { (ui::badge(tone(instance), state(instance))) }
            td .nowrap { (service.elapsed(instance.since_ms)) }
            td .number { (instance.version) }
            @if let Some(usage) = usage {
                td .number { (format!("{:.2}", usage.cpu_milli as f64 / 1000.0)) }
                td .number.nowrap { (format::size(usage.memory_bytes)) }
            } @else {
                td .number { "–" } td .number { "–" }
            }
            td .name title=(instance.placement_reason) {
                (host(service, instance.host, hosts.get(&instance.host)))
                div .muted { (instance.site) " " (instance.node) }
            }
            td .name.mono { @for (port, address) in &instance.addresses { div { (port) "=" (address) } } }
            td .wrap.muted { (notes.join("; ")) }
            td .nowrap {
                a href=(service.link("events").with("instance", instance.id)) { "Events" }
                " · " a href=(service.link("logs").with("instance", instance.id)) { "Logs" }
            }
        }
    }
}

pub(super) async fn volumes(context: Context, path: ServicePath) -> PageResult {
    let mut client = context.api.volumes();
    let (service, volumes) = tokio::join!(Service::load(&context, &path), client.list(request(&path)));
    let service = service?;
    let mut volumes = volumes?.into_inner().volumes;
    // A volume without an instance may need a decision.
    volumes.sort_by_cached_key(|component| {
        (
            component.instance != 0,
            component.component.clone(),
            component.shard,
            component.ordinal,
        )
    });
    let bytes = volumes
        .iter()
        .fold(0, |sum: u64, volume| sum.saturating_add(volume.bytes));
    let (shown, pager) = ui::paginate(&context, "page", &volumes, PAGE_SIZE);
    let rows = html! {
        @for volume in shown {
            @let tone = match volume.state() {
                v1::VolumeState::Attached => Tone::Good,
                v1::VolumeState::Released => Tone::Busy,
                _ => Tone::Neutral,
            };
            tr {
                td .mono { (volume.id) }
                td { (ui::badge(tone, &volume.state)) }
                td .nowrap {
                    @if volume.component.is_empty() { "ordinal " } @else { (volume.component) "-" (volume.shard) "-" }
                    (volume.ordinal)
                }
                td {
                    @if volume.instance == 0 { "–" } @else {
                        a href=(service.link("instances").with("q", volume.instance)) { (volume.instance) }
                    }
                }
                td .name { (host(&service, volume.host, Some(&volume.host_name))) }
                td .number { @if volume.bytes == 0 { "–" } @else { (format::size(volume.bytes)) } }
                td .nowrap { @if volume.expires_wall_ms == 0 { "never" } @else { (format::date(volume.expires_wall_ms)) } }
            }
        }
    };
    let body = html! {
        section .card {
            @if volumes.is_empty() {
                (ui::empty("No volumes", "An instance gets its data directory when it starts. To pin instances to \
                    their data, set `volume = true` in the service file and run `holdfast service apply FILE`."))
            } @else {
                h2 { (format::count(volumes.len(), "volume")) ", " (format::size(bytes)) }
                (ui::table(&["Volume", "State", "Created for", "Instance", "Host", ">Size", "Expires"], rows))
                (pager)
            }
        }
    };
    Ok(service.page(&context, "Volumes", body))
}
