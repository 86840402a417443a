//! The list of services, and the header that all pages of one service share.

mod actions;
mod activity;
pub(super) mod instances;
mod logs;
mod runs;
mod topology;
mod versions;

use auth::{Resource, Verb};
use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use super::visible;
use crate::context::Context;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};
use crate::{action, format};

/// Number of rows on one page of a table.
const PAGE_SIZE: usize = 50;
/// The labels and path segments of a service's pages.
const TABS: [(&str, &str); 7] = [
    ("Topology", ""),
    ("Instances", "instances"),
    ("Versions", "versions"),
    ("Autoscaler", "autoscaler"),
    ("Events", "events"),
    ("Volumes", "volumes"),
    ("Logs", "logs"),
];

/// The same for a task.
const TASK_TABS: [(&str, &str); 5] = [
    ("Runs", "runs"),
    ("Instances", "instances"),
    ("Versions", "versions"),
    ("Events", "events"),
    ("Logs", "logs"),
];

/// The namespace and the name in a URL.
type ServicePath = Path<(String, String)>;

pub(super) fn routes() -> Router {
    let path = |tab: &str| format!("/console/services/{{namespace}}/{{name}}{tab}");
    Router::new()
        .route("/console/services", get(list))
        .route(&path(""), get(topology::page))
        .route(&path("/instances"), get(instances::page))
        .route(&path("/runs"), get(runs::page))
        .route(&path("/versions"), get(versions::page))
        .route(&path("/autoscaler"), get(activity::autoscaler))
        .route(&path("/events"), get(activity::events))
        .route(&path("/volumes"), get(instances::volumes))
        .route(&path("/logs"), get(logs::page))
        .route(&path("/scale"), action::route(actions::scale))
        .route(&path("/switchover"), action::route(actions::switchover))
        .route(&path("/rollback"), action::route(actions::rollback))
        .route(&path("/restart"), action::route(actions::restart))
        .route(&path("/pause"), action::route(actions::pause))
        .route(&path("/resume"), action::route(actions::resume))
}

async fn list(context: Context) -> PageResult {
    let listing = visible::services(&context).await?;
    let all = &listing.items;
    let namespace = context.param("namespace");
    let text = context.param("q").trim();
    let mut namespaces: Vec<&str> = all.iter().map(|view| view.namespace.as_str()).collect();
    namespaces.dedup();
    let mut rows: Vec<_> = all.iter().map(|view| (visible::health(view), view)).collect();
    rows.retain(|((_, health), view)| {
        view.name.contains(text)
            && ["", view.namespace.as_str()].contains(&namespace)
            && ["", health.as_str()].contains(&context.param("health"))
            && ["", kind(view)].contains(&context.param("kind"))
    });
    rows.sort_by_key(|((tone, _), _)| urgency(*tone));
    let (shown, pager) = ui::paginate(&context, "page", &rows, PAGE_SIZE);
    let headings = [
        "Service",
        "Namespace",
        "Kind",
        "Health",
        "Phase",
        ">Desired instances",
        ">Version",
        "Reason",
    ];
    let body = html! {
        div { (listing.notice()) }
        section .card {
            @if all.is_empty() && listing.unavailable.is_empty() {
                (ui::empty("No services", "There is none in a namespace that you may list. Write a file with \
                    `holdfast service example > web.toml`, and deploy it with `holdfast service apply web.toml`."))
            } @else {
                form .filters {
                    (ui::filter(&context, "Name", "q"))
                    (choice(&context, "Namespace", "namespace", &namespaces))
                    (choice(&context, "Kind", "kind", &["stateless", "stateful", "entities", "task", "external"]))
                    (choice(&context, "Health", "health", &["ready", "degraded", "none ready", "idle", "unknown"]))
                    button { "Filter" }
                }
                @if rows.is_empty() { (no_match("service")) } @else {
                    (ui::table(&headings, html! { @for (health, view) in shown { (row(&context, view, health)) } }))
                    (pager)
                }
            }
        }
    };
    Ok(Page::new("Services", body))
}

fn row(context: &Context, view: &v1::ServiceView, (tone, health): &(Tone, String)) -> Markup {
    let record = view.service.clone().unwrap_or_default();
    let status = record.status.unwrap_or_default();
    html! {
        tr {
            td .name { a href=(Link::service(&view.namespace, &view.name, tabs(view)[0].1)) { strong { (view.name) } } }
            td .name { (view.namespace) }
            td { (kind(view)) }
            td { (ui::badge(*tone, health)) }
            td { (phase(&status)) }
            td .number { (format::number(status.instances)) }
            td .number { (record.version) }
            td .wrap.muted { (visible::message(context, &status.reason)) (ui::remedy(view.next_command())) }
        }
    }
}

fn tabs(view: &v1::ServiceView) -> &'static [(&'static str, &'static str)] {
    if kind(view) == "task" { &TASK_TABS } else { &TABS }
}

fn is_stateful(spec: &v1::Spec) -> bool {
    spec::parts(spec).any(|(_, part)| part.volume.is_some() || part.roles.is_some())
}

fn kind(view: &v1::ServiceView) -> &'static str {
    match &view.spec {
        Some(spec) if spec.external => "external",
        Some(spec) if spec.entities.is_some() => "entities",
        Some(spec) if spec.task.is_some() => "task",
        Some(spec) if is_stateful(spec) => "stateful",
        _ => "stateless",
    }
}

/// Whether the service has stopped trying to reach its desired state, whichever phase it was in.
fn has_given_up(status: &v1::ServiceStatus) -> bool {
    status.reason_kind() == v1::ReasonKind::InstanceFailed && status.phase() != v1::Phase::Running
}

fn phase_name(status: &v1::ServiceStatus) -> String {
    if has_given_up(status) {
        "failed".to_owned()
    } else {
        format::word(status.phase().as_str_name())
    }
}

fn phase(status: &v1::ServiceStatus) -> Markup {
    let word = phase_name(status);
    match status.phase() {
        _ if has_given_up(status) => ui::badge(Tone::Bad, word),
        v1::Phase::Running | v1::Phase::Stopped | v1::Phase::Terminated => html! { (word) },
        v1::Phase::RollingBack => ui::badge(Tone::Warn, word),
        _ => ui::badge(Tone::Busy, word),
    }
}

/// A sort key that puts problems first, and then what is in progress.
fn urgency(tone: Tone) -> std::cmp::Reverse<Tone> {
    std::cmp::Reverse(tone.max(Tone::Good))
}

/// A filter that offers a list of values, and the selected one even if it is no longer among them.
fn choice(context: &Context, label: &str, name: &str, values: &[&str]) -> Markup {
    let current = context.param(name);
    html! {
        label .field {
            (label)
            select name=(name) {
                option value="" { "All" }
                @for value in values { option value=(value) selected[*value == current] { (value) } }
                @if !current.is_empty() && !values.contains(&current) { option selected { (current) } }
            }
        }
    }
}

fn no_match(noun: &str) -> Markup {
    ui::empty(&format!("No {noun} matches"), "Change or clear the filters.")
}

/// One service, as all of its pages need it.
struct Service {
    view: v1::ServiceView,
    record: v1::Service,
    status: v1::ServiceStatus,
    spec: v1::Spec,
    /// Whether to offer the actions that need `operate services`.
    can_operate: bool,
    can_scale: bool,
    /// Whether the visitor may list hosts and sites, and open their pages.
    can_read_hosts: bool,
}

/// The request for the service in a URL.
fn request(Path((namespace, name)): &ServicePath) -> v1::ServiceRequest {
    v1::ServiceRequest {
        namespace: namespace.clone(),
        name: name.clone(),
    }
}

impl Service {
    async fn load(context: &Context, path: &ServicePath) -> Result<Service, Status> {
        let (namespace, name) = &path.0;
        let mut client = context.api.services();
        let (view, can_operate, can_apply, can_read_hosts) = tokio::join!(
            client.get(request(path)),
            context.can(Verb::Operate, Resource::Services, namespace, name),
            context.can(Verb::Apply, Resource::Services, namespace, name),
            context.can(Verb::Read, Resource::Hosts, "", ""),
        );
        let view = view?.into_inner();
        let record = view.service.clone().unwrap_or_default();
        let spec = view.spec.clone().unwrap_or_default();
        Ok(Service {
            status: record.status.clone().unwrap_or_default(),
            // Resizing a component applies a new version.
            can_scale: if spec.components.is_empty() {
                can_operate && spec.task.is_none()
            } else {
                can_apply
            },
            view,
            record,
            spec,
            can_operate,
            can_read_hosts,
        })
    }

    fn link(&self, tab: &str) -> Link {
        Link::service(&self.view.namespace, &self.view.name, tab)
    }

    /// The name as the CLI prints it.
    fn name(&self) -> String {
        if self.view.namespace == auth::namespace_or_default("") {
            self.view.name.clone()
        } else {
            format!("{}/{}", self.view.namespace, self.view.name)
        }
    }

    /// The time since a reading of the partition clock, which a node without a replica does not know.
    fn elapsed(&self, since_ms: u64) -> String {
        match self.view.now_ms {
            0 => "–".to_owned(),
            now_ms => format::age(now_ms.saturating_sub(since_ms)),
        }
    }

    /// The version to which a rollback returns by default: the last good one, or else the previous one.
    fn rollback_target(&self) -> Option<u64> {
        let desired = self.record.version;
        let numbers = self.view.versions.iter().map(|version| version.number);
        let good = Some(self.status.good).filter(|good| ![0, desired].contains(good));
        good.or(numbers.filter(|number| *number < desired).max())
    }

    /// The page with the header, the tabs, and `body` as the content of the tab labelled `tab`.
    fn page(&self, context: &Context, tab: &str, body: Markup) -> Page {
        let (tone, health) = visible::health(&self.view);
        let section = |section| Link::new(&[section, &self.view.namespace, &self.view.name]);
        let toolbar = html! {
            (ui::badge(tone, health))
            a .button href=(section("changes")) { "Changes" }
            @if self.spec.entities.is_some() { a .button href=(section("entities")) { "Entities" } }
            @if self.can_scale { (ui::action(context, "Scale", self.link("scale"))) }
            @if self.can_operate {
                @match self.record.desired() {
                    v1::Desired::Running => {
                        (ui::action(context, "Restart", self.link("restart")))
                        (ui::action(context, "Pause", self.link("pause")))
                    },
                    v1::Desired::Paused => (ui::action(context, "Resume", self.link("resume"))),
                    v1::Desired::Deleted => {},
                }
            }
            @if let Some(to) = self.rollback_target().filter(|_| self.can_operate) {
                (ui::action(context, "Roll back", self.link("rollback").with("to", to)))
            }
        };
        let prose = |text: &str| ui::prose(&visible::message(context, text));
        let body = html! {
            div {
                @let next = self.view.next_command();
                @if !self.status.reason.is_empty() || next.is_some() {
                    (ui::notice(tone.max(Tone::Warn), html! { (prose(&self.status.reason)) (ui::remedy(next)) }))
                }
                @if let Some(drills) = self.record.drills.as_ref().filter(|drills| !drills.failure.is_empty()) {
                    (ui::notice(tone.max(Tone::Warn), prose(&format!("The last restore drill failed: {}", drills.failure))))
                }
                @if let Some(coverage) = self.view.coverage.as_ref().filter(|coverage| coverage.is_failing) {
                    (ui::notice(tone.max(Tone::Warn), prose(&coverage.gap)))
                }
                @for conflict in &self.view.conflicts { (ui::notice(Tone::Warn, ui::prose(conflict))) }
                @if !self.record.rotation_error.is_empty() {
                    (ui::notice(tone.max(Tone::Warn), prose(&self.record.rotation_error)))
                }
            }
            (self.summary(context))
            (self.images())
            (ui::tabs(tab, &Vec::from_iter(tabs(&self.view).iter().map(|(label, segment)| (*label, self.link(segment))))))
            (body)
        };
        let all = Link::new(&["services"]);
        Page::new(&self.view.name, body)
            .parent("Services", all.clone())
            .parent(&self.view.namespace, all.with("namespace", &self.view.namespace))
            .toolbar(toolbar)
    }

    /// The images of the desired version, if it has any.
    fn images(&self) -> Markup {
        let parts = spec::parts(&self.spec).filter_map(|(component, part)| {
            let launch = part.launch.as_ref()?;
            let for_pods = launch.kubernetes.as_ref().map(|options| &options.image);
            let image = launch.settings.get("image").or(for_pods)?;
            let digest = launch
                .resolved_image
                .as_ref()
                .map_or("", |resolved| &resolved.digest);
            let label = if component.is_empty() { "Image" } else { component };
            Some((
                label,
                html! { code { (image) } " " span .muted.mono title=(digest) { (format!("{digest:.19}")) } },
            ))
        });
        let rows: Vec<_> = parts.collect();
        html! { @if !rows.is_empty() { section .card { (ui::properties(&rows)) } } }
    }

    /// The latest moment that can be restored and the last drill, if the service has data.
    fn coverage(&self, context: &Context) -> Markup {
        let Some(coverage) = &self.view.coverage else {
            return html! {};
        };
        let restorable = match coverage.restorable_wall_ms {
            0 => html! { "No backup" },
            wall_ms => ui::time(context, wall_ms),
        };
        let drills = self.record.drills.clone().unwrap_or_default();
        let detail = html! {
            @if !drills.failure.is_empty() {
                "The last drill failed"
            } @else if drills.passed_wall_ms > 0 {
                "The last drill passed " (ui::time(context, drills.passed_wall_ms))
            } @else {
                "No drill yet"
            }
            @if !coverage.gap.is_empty() && !coverage.is_failing { "; " (ui::prose(&coverage.gap)) }
        };
        ui::stat("Restorable to", restorable, detail)
    }

    fn summary(&self, context: &Context) -> Markup {
        let status = &self.status;
        let record = &self.record;
        let ready = self
            .view
            .instances
            .iter()
            .filter(|instance| instances::is_ready(instance));
        let of_desired = |count: usize| {
            format!(
                "{} of {}",
                format::number(count),
                format::number(status.instances)
            )
        };
        let good = match status.good {
            0 => "No good version yet".to_owned(),
            good => format!("The last good version is {good}"),
        };
        let scaled = if record.scaled.is_some() {
            ", scaled manually"
        } else {
            ""
        };
        html! {
            div .stats {
                (ui::stat("Ready instances", of_desired(ready.clone().count()), html! { (kind(&self.view)) (scaled) }))
                (ui::stat("Phase", phase_name(status),
                    html! { "Created " (ui::time(context, record.created_wall_ms)) }))
                (ui::stat("Version", record.version, good))
                (self.coverage(context))
                @if let Some(rollout) = &status.rollout {
                    @let done = ready.filter(|instance| (instance.version, instance.restarts) == (rollout.to, rollout.restarts)).count();
                    @let tone = if rollout.back || rollout.failures > 0 { Tone::Warn } else { Tone::Busy };
                    (ui::stat(
                        if rollout.back { "Rollback" } else { "Update" },
                        ui::meter(tone, done as f64, status.instances.into(), of_desired(done)),
                        html! {
                            "To version " (rollout.to) ", started " (self.elapsed(rollout.begun_ms))
                            @if rollout.failures > 0 { ", " (format::count(rollout.failures, "failure")) }
                            @if rollout.canary { ", held at its canary" }
                        },
                    ))
                }
            }
        }
    }
}
