//! Tables of services, instances, operations and events.

use super::display::{component_size, desired, health, or_dash, state};
use super::hosts::HostNames;
use super::names::name;
use crate::command::change::render;
use crate::command::entity::shards;
use crate::command::site::view::ServiceSites;
use crate::output::{Output, Severity, Text, cell, count, date, time, word};
use holdfast_client::{ServiceName, v1};
use service_machine::drill::DRILL_OPERATION;
use service_machine::group::BACKUP_OPERATION;
use spec::week;
use std::collections::BTreeMap;
use types::limits::HOST_FAILURE_TTL_MS;

/// Number of recent events that `describe` shows.
const EVENTS: usize = 10;

/// Renders a list of services. `ready` holds the number of ready instances of each.
pub fn services(output: &Output, list: &v1::ListServicesResponse, ready: &[usize]) -> String {
    let services = &list.services;
    let unavailable = list.unavailable.iter();
    let unavailable: BTreeMap<_, _> = unavailable
        .map(|it| ((&it.namespace, &it.name), &it.reason))
        .collect();
    let has_remedies = services.iter().any(|view| view.next_command().is_some());
    let rows = services.iter().zip(ready).map(|(view, ready)| {
        let name = cell(ServiceName::new(&view.namespace, &view.name));
        if let Some(reason) = unavailable.get(&(&view.namespace, &view.name)) {
            let health = Text::styled("unknown", Severity::Warn);
            return vec![
                name,
                cell("?"),
                cell("?"),
                health,
                cell("?"),
                cell("?"),
                cell(reason),
            ];
        }
        let service = view.service.clone().unwrap_or_default();
        let status = service.status.clone().unwrap_or_default();
        let mut row = vec![
            name,
            cell(desired(&service)),
            cell(word(status.phase().as_str_name())),
            health(&status),
            cell(format!("{ready}/{}", status.instances)),
            cell(service.version),
            cell(&status.reason),
        ];
        row.extend(has_remedies.then(|| cell(view.next_command().unwrap_or_default())));
        row
    });
    let mut header = vec!["NAME", "DESIRED", "PHASE", "HEALTH", "READY", "VERSION", "REASON"];
    header.extend(has_remedies.then_some("NEXT"));
    output.table(&header, rows.collect())
}

/// Renders `service describe`. `wall_ms` selects the active schedule window.
pub fn service(
    output: &Output,
    view: &v1::ServiceView,
    sites: &ServiceSites,
    hosts: &HostNames,
    plans: &[v1::ChangePlan],
    application: Option<&v1::Application>,
    wall_ms: u64,
) -> String {
    let mut parts = vec![output.table(&["SERVICE", ""], summary(view, hosts, wall_ms))];
    parts.extend(
        view.conflicts
            .iter()
            .map(|conflict| format!("conflict: {conflict}")),
    );
    parts.extend(application.map(|application| shards::summary(output, application)));
    parts.extend(sites.table(output));
    if !view.instances.is_empty() {
        parts.push(instances(output, view, sites, hosts));
    }
    let mut shown = view.operations.clone();
    if !plans.is_empty() {
        parts.push(render::list(output, plans));
        // The other operations of a managed service are its updates, which the plans already show.
        let is_external = view.spec.as_ref().is_some_and(|spec| spec.external);
        shown.retain(|operation| {
            is_external || [BACKUP_OPERATION, DRILL_OPERATION].contains(&operation.kind.as_str())
        });
    }
    if !shown.is_empty() {
        parts.push(operations(output, &shown));
    }
    let decisions = view
        .load
        .as_ref()
        .map_or(&[][..], |load| load.decisions.as_slice());
    if !decisions.is_empty() {
        let rows = decisions.iter().map(|decision| {
            let change = format!("{} to {}", decision.from, decision.to);
            vec![cell(date(decision.wall_ms)), cell(change), cell(&decision.text)]
        });
        parts.push(output.table(&["SCALED", "INSTANCES", "REASON"], rows.collect()));
    }
    let newest = view.events.len().saturating_sub(EVENTS);
    if !view.events.is_empty() {
        let rows = view.events[newest..]
            .iter()
            .map(|event| vec![cell(date(event.wall_ms)), cell(describe_event(event))]);
        parts.push(output.table(&["TIME", "EVENT"], rows.collect()));
    }
    parts.join("\n\n")
}

fn recipe_row(component: &v1::Component) -> Option<Vec<Text>> {
    let origin = component.spec.as_ref()?.launch.as_ref()?.origin.as_ref()?;
    let text = format!("{}, version {}", origin.recipe, origin.version);
    let text = match spec::recipe::built_in_version(&origin.recipe).filter(|newest| *newest > origin.version)
    {
        Some(newest) => Text::styled(
            format!("{text}; apply the service's file again to get version {newest}"),
            Severity::Warn,
        ),
        None => cell(text),
    };
    Some(vec![cell(format!("recipe of {}", component.name)), text])
}

fn summary(view: &v1::ServiceView, hosts: &HostNames, wall_ms: u64) -> Vec<Vec<Text>> {
    let service = view.service.clone().unwrap_or_default();
    let status = service.status.clone().unwrap_or_default();
    let number = match service.scaled {
        Some(_) => format!("{} (manual)", status.instances),
        None => status.instances.to_string(),
    };
    let mut rows = vec![
        vec![cell("name"), cell(ServiceName::new(&view.namespace, &view.name))],
        vec![cell("desired"), cell(desired(&service))],
        vec![cell("phase"), cell(word(status.phase().as_str_name()))],
        vec![cell("health"), health(&status)],
        vec![cell("instances"), cell(number)],
        vec![cell("version"), cell(service.version)],
        vec![
            cell("last good version"),
            cell(number_or(status.good, "none yet")),
        ],
    ];
    rows.extend(security_rows(view, &service));
    for component in view.spec.iter().flat_map(|spec| &spec.components) {
        rows.push(vec![
            cell(format!("component {}", component.name)),
            cell(component_size(component)),
        ]);
        rows.extend(recipe_row(component));
    }
    if service.maintenance {
        rows.push(vec![
            cell("maintenance"),
            Text::styled("failovers are suspended", Severity::Warn),
        ]);
    }
    if let Some(window) = view
        .spec
        .as_ref()
        .and_then(|spec| week::describe_active(spec, wall_ms))
    {
        rows.push(vec![cell("schedule"), cell(window)]);
    }
    if !status.reason.is_empty() {
        rows.push(vec![cell("reason"), Text::styled(&status.reason, Severity::Warn)]);
    }
    rows.extend(
        view.next_command()
            .map(|command| vec![cell("next"), cell(command)]),
    );
    if let Some(rollout) = &status.rollout {
        rows.push(vec![cell("change"), cell(describe_rollout(rollout))]);
    }
    rows.extend(describe_canary(view).map(|text| vec![cell("canary"), cell(text)]));
    if status.serving != 0 {
        rows.push(vec![cell("serving"), cell(format!("version {}", status.serving))]);
    }
    if let Some(resource) = service
        .managed_by
        .as_ref()
        .filter(|resource| !resource.taken_over)
    {
        let v1::ManagingResource {
            cluster,
            namespace,
            name,
            ..
        } = resource;
        rows.push(vec![
            cell("resource"),
            cell(format!("HoldfastService {namespace}/{name} in site {cluster}")),
        ]);
    }
    if let Some(owner) = &service.owner {
        rows.push(vec![
            cell("managed by"),
            cell(format!("{}, epoch {}", owner.name, owner.epoch)),
        ]);
    }
    let avoided = avoided(&status.troubles, hosts, view.now_ms);
    if !avoided.is_empty() {
        rows.push(vec![cell("hosts avoided"), cell(avoided)]);
    }
    rows.push(vec![cell("created"), cell(date(service.created_wall_ms))]);
    rows.push(vec![cell("partition"), cell(view.partition)]);
    rows
}

/// Who applied the desired version, and its secrets.
fn security_rows(view: &v1::ServiceView, service: &v1::Service) -> Vec<Vec<Text>> {
    let mut rows = Vec::new();
    let desired = view
        .versions
        .iter()
        .find(|version| version.number == service.version);
    if let Some(desired) = desired.filter(|desired| !desired.principal.is_empty()) {
        rows.push(vec![cell("applied by"), cell(&desired.principal)]);
    }
    let launches = view
        .spec
        .iter()
        .flat_map(spec::parts)
        .filter_map(|(_, part)| part.launch.as_ref());
    let secrets = launches
        .flat_map(|launch| &launch.secrets)
        .map(|secret| (&secret.name, secret.version));
    for (name, version) in secrets.collect::<BTreeMap<_, _>>() {
        rows.push(vec![
            cell(format!("secret {name}")),
            cell(format!("version {version}")),
        ]);
    }
    match &service.drills {
        Some(drills) if !drills.failure.is_empty() => {
            rows.push(vec![
                cell("last drill"),
                Text::styled(format!("failed: {}", drills.failure), Severity::Bad),
            ]);
        }
        Some(drills) if drills.passed_wall_ms != 0 => {
            let text = format!(
                "passed at {} in {}",
                date(drills.passed_wall_ms),
                crate::output::time(drills.duration_ms)
            );
            rows.push(vec![cell("last drill"), cell(text)]);
        }
        _ => {}
    }
    if !service.rotation_error.is_empty() {
        rows.push(vec![
            cell("rotation"),
            Text::styled(&service.rotation_error, Severity::Bad),
        ]);
    }
    rows
}

/// Lists hosts that were recently lost or failed to start an instance.
fn avoided(failures: &[v1::Trouble], hosts: &HostNames, now_ms: u64) -> String {
    let mut locations: BTreeMap<String, usize> = BTreeMap::new();
    for failure in failures {
        if failure.at_ms.saturating_add(HOST_FAILURE_TTL_MS) > now_ms {
            let zone = match failure.zone.as_str() {
                "" => String::new(),
                zone => format!(" in {zone}"),
            };
            *locations
                .entry(format!("host {}{zone}", hosts.of(failure.host)))
                .or_default() += 1;
        }
    }
    let locations = locations
        .iter()
        .map(|(location, times)| format!("{location}: {}", count(*times, "failure")));
    locations.collect::<Vec<_>>().join(", ")
}

fn describe_rollout(rollout: &v1::Rollout) -> String {
    let from = match rollout.from {
        0 => String::new(),
        from => format!("from version {from} "),
    };
    let back = if rollout.back { "back " } else { "" };
    let to = rollout.to;
    let mode = word(rollout.mode().as_str_name());
    let failures = count(rollout.failures as usize, "failure");
    format!("{back}{from}to version {to}, {mode}, {failures}")
}

/// Describes the canary at which an update is held, if there is one.
fn describe_canary(view: &v1::ServiceView) -> Option<String> {
    let rollout = view
        .service
        .as_ref()?
        .status
        .as_ref()?
        .rollout
        .filter(|rollout| rollout.canary)?;
    let canary = view.spec.as_ref()?.update?.canary?;
    let share = match canary.traffic_percent {
        0 => String::new(),
        percent => format!(" with {percent}% of the traffic"),
    };
    let progress = match rollout.ready_ms {
        0 => "not ready yet".to_owned(),
        _ if view.has_waiting_canary() => "ready; waiting for an approval".to_owned(),
        ready_ms => {
            let due_ms = ready_ms.saturating_add(canary.promote_after_ms);
            format!(
                "ready; the update continues in {}",
                time(due_ms.saturating_sub(view.now_ms))
            )
        }
    };
    Some(format!(
        "{}{share}, {progress}",
        count(canary.instances as usize, "instance")
    ))
}

/// Formats a number, or `none` if it is 0.
pub fn number_or(number: u64, none: &str) -> String {
    match number {
        0 => none.to_owned(),
        number => number.to_string(),
    }
}

/// Instances of a service. Those of components have a name and a role in place of their ordinal.
pub fn instances(output: &Output, view: &v1::ServiceView, sites: &ServiceSites, hosts: &HostNames) -> String {
    let mut instances: Vec<&v1::Instance> = view.instances.iter().collect();
    let has_names = instances.iter().any(|instance| !instance.component.is_empty());
    if has_names {
        instances.sort_by_key(|instance| (&instance.component, instance.shard, instance.ordinal));
    }
    let rows = instances.into_iter().map(|instance| {
        let mut row = vec![cell(instance.id)];
        if has_names {
            row.extend([
                or_dash(&name(instance).unwrap_or_default()),
                or_dash(&instance.role),
            ])
        } else {
            row.push(cell(instance.ordinal))
        }
        row.extend([
            state(instance),
            cell(time(view.now_ms.saturating_sub(instance.since_ms))),
            cell(instance.version),
            cell(hosts.of(instance.host)),
        ]);
        row.extend(sites.cells(instance));
        row.extend([cell(addresses(instance)), cell(note(instance))]);
        row
    });
    let identity: &[&str] = if has_names {
        &["NAME", "ROLE"]
    } else {
        &["ORDINAL"]
    };
    let details = ["STATE", "SINCE", "VERSION", "HOST"];
    let header = [
        &["INSTANCE"],
        identity,
        &details,
        sites.header(),
        &["ADDRESSES", "NOTE"],
    ];
    output.table(&header.concat(), rows.collect())
}

/// The ADDRESSES column of an instance.
pub fn addresses(instance: &v1::Instance) -> String {
    let addresses = instance.addresses.iter().map(|(name, at)| format!("{name}={at}"));
    addresses.collect::<Vec<_>>().join(" ")
}

/// The NOTE column of an instance.
pub fn note(instance: &v1::Instance) -> String {
    let intent = match instance.wish() {
        v1::Wish::Same => None,
        v1::Wish::Offline => Some("put offline".to_owned()),
        v1::Wish::Gone => Some("being removed".to_owned()),
    };
    let failures = instance.failures_ms.len();
    let failures = (failures > 0).then(|| count(failures, "failure"));
    let repeats_intent = instance.wish() == v1::Wish::Offline && instance.text_says_offline();
    let text = Some(instance.text.clone()).filter(|text| !text.is_empty() && !repeats_intent);
    let parts: Vec<String> = intent.into_iter().chain(failures).chain(text).collect();
    parts.join("; ")
}

/// Operations of a service.
pub fn operations(output: &Output, operations: &[v1::Operation]) -> String {
    let rows = operations.iter().map(|operation| {
        let severity = match operation.state() {
            v1::OperationState::OperationDone => Severity::Good,
            v1::OperationState::OperationFailed => Severity::Bad,
            v1::OperationState::OperationCancelling | v1::OperationState::OperationCancelled => {
                Severity::Warn
            }
            v1::OperationState::OperationRunning => Severity::Plain,
        };
        let ended = match operation.ended_wall_ms {
            0 => "-".to_owned(),
            ended => date(ended),
        };
        vec![
            cell(operation.id),
            cell(&operation.kind),
            cell(&operation.target),
            Text::styled(word(operation.state().as_str_name()), severity),
            cell(date(operation.begun_wall_ms)),
            cell(ended),
            cell(&operation.text),
        ]
    });
    let header = ["OPERATION", "KIND", "TARGET", "STATE", "STARTED", "ENDED", "NOTE"];
    output.table(&header, rows.collect())
}

/// An event as a sentence.
pub fn describe_event(event: &v1::Event) -> String {
    let subject = match event.instance {
        0 => "service".to_owned(),
        id => format!("instance {id}"),
    };
    let from = display_state(&event.from);
    let to = display_state(&event.to);
    let change = match (from.as_str(), to.as_str()) {
        ("", "") => String::new(),
        ("", to) => format!(" {to}"),
        (from, to) => format!(" {from} -> {to}"),
    };
    let text = match event.text.as_str() {
        "" => String::new(),
        text => format!(": {text}"),
    };
    format!("{subject}{change}{text}")
}

/// Converts a state name from the event log, such as `NotReady`, to its display form, `not ready`.
fn display_state(state: &str) -> String {
    let mut words = String::new();
    for letter in state.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words
}

#[cfg(test)]
mod tests;
