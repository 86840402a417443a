//! The overview: the cluster's health, what needs attention, and the recent load.

mod attention;
mod chart;

use auth::{Resource, Verb};
use axum::Router;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::{Code, Status};

use self::attention::{Item, LastSnapshot};
use super::visible::{self, Listing};
use crate::context::Context;
use crate::format;
use crate::link::{Link, ROOT};
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Maximum number of services whose shards are inspected for a missing primary.
const MAX_TOPOLOGIES: usize = 5;

/// An optional part of the page. `None` if the visitor may not read it.
type Part<T> = Option<Result<T, Status>>;

pub(super) fn routes() -> Router {
    Router::new().route(ROOT, get(overview))
}

async fn overview(context: Context) -> PageResult {
    let mut cluster = context.api.cluster();
    let mut statistics = context.api.statistics();
    let history = async {
        let response = statistics
            .get_request_history(v1::GetRequestHistoryRequest {})
            .await?;
        Ok(response.into_inner())
    };
    let hosts = async {
        let response = context.api.agents().list(v1::ListHostsRequest {}).await?;
        Ok(response.into_inner().hosts)
    };
    let (status, history, snapshot, hosts, services, plans) = tokio::join!(
        cluster.status(v1::StatusRequest {}),
        if_permitted(&context, Resource::Cluster, history),
        if_permitted(&context, Resource::Snapshots, last_snapshot(&context)),
        if_permitted(&context, Resource::Hosts, hosts),
        services(&context),
        visible::plans(&context),
    );
    let status = status?.into_inner();
    let services = Some(services);
    let now_ms = context.now_ms();
    let mut items = attention::cluster(&status.problems);
    items.extend(check("the services", &services, |(_, items)| items.clone()));
    items.extend(check("the hosts", &hosts, |hosts| attention::hosts(hosts)));
    items.extend(check("the changes", &Some(plans), |plans| {
        attention::plans(&plans.items)
    }));
    items.extend(check("the snapshots", &snapshot, |last| {
        attention::snapshot(last, now_ms)
    }));
    attention::sort(&mut items);
    let body = html! {
        (health(&status, &items))
        @for notice in &status.notices { (ui::notice(Tone::Warn, html! { strong { "Notice:" } " " (ui::prose(notice)) })) }
        div .stats {
            (share("Nodes", status.nodes_reachable as usize, status.nodes as usize, "reachable", "cluster"))
            (share("Partitions", status.partitions_with_leader as usize, status.partitions as usize, "with a leader", "cluster"))
            @if let Some(Ok((services, _))) = &services {
                @let ready = services.items.iter().filter(|view| visible::health(view).0 == Tone::Good);
                (share("Services", ready.count(), services.items.len() + services.unavailable.len(), "ready", "services"))
            }
            @if let Some(Ok(hosts)) = &hosts {
                (share("Hosts", hosts.iter().filter(|host| host.controllers > 0).count(), hosts.len(), "connected", "hosts"))
            }
            @if let Some(snapshot) = &snapshot { (snapshot_stat(&context, snapshot)) }
        }
        (ui::card("Needs attention", attention::render(&items, context.shows_data())))
        @match &history {
            Some(Ok(history)) => (chart::load(history, status.nodes, now_ms)),
            Some(Err(error)) => (ui::unavailable("the request rate and latency", error)),
            None => {},
        }
    };
    let toolbar = html! {
        span .muted { "Cluster " (types::ClusterId(status.cluster_id)) " · version " (status.version) }
    };
    Ok(Page::new("Overview", body).toolbar(toolbar))
}

async fn if_permitted<T>(
    context: &Context,
    resource: Resource,
    load: impl Future<Output = Result<T, Status>>,
) -> Part<T> {
    if context.can(Verb::Read, resource, "", "").await {
        Some(load.await)
    } else {
        None
    }
}

/// Applies the rules to a part. A part that failed to load is an item itself, because it may hide others.
fn check<T>(what: &str, part: &Part<T>, rules: impl FnOnce(&T) -> Vec<Item>) -> Vec<Item> {
    match part {
        Some(Ok(found)) => rules(found),
        Some(Err(error)) => vec![attention::unchecked(what, error)],
        None => Vec::new(),
    }
}

/// The visible services, and those that need attention.
async fn services(context: &Context) -> Result<(Listing<v1::ServiceView>, Vec<Item>), Status> {
    let services = visible::services(context).await?;
    let suspects = services
        .items
        .iter()
        .filter(|view| attention::may_lack_primary(view));
    let lookups = suspects.take(MAX_TOPOLOGIES).map(|view| async move {
        let request = v1::ServiceRequest {
            namespace: view.namespace.clone(),
            name: view.name.clone(),
        };
        // The service is listed as unhealthy even if this fails.
        let topology = context.api.groups().topology(request).await.ok()?;
        attention::shards(view, &topology.get_ref().groups)
    });
    let lookups: Vec<_> = lookups.collect();
    let shards = futures::future::join_all(lookups).await.into_iter().flatten();
    let mut items = attention::services(&services.items, shards.collect());
    items.extend(attention::unavailable(&services.unavailable));
    Ok((services, items))
}

/// Finds the latest set. The job records usually name it, which spares the repository a listing at each refresh.
async fn last_snapshot(context: &Context) -> Result<LastSnapshot, Status> {
    let mut client = context.api.snapshots();
    let mut other = context.api.snapshots();
    let (jobs, schedules) = tokio::try_join!(
        client.list_jobs(v1::ListSnapshotJobsRequest::default()),
        other.list_schedules(v1::ListSnapshotSchedulesRequest {}),
    )?;
    let published = jobs.get_ref().jobs.iter().filter(|job| job.set != 0);
    let mut last = LastSnapshot {
        set: published.map(|job| (job.set, job.created_ms)).max(),
        schedule: schedules
            .into_inner()
            .schedules
            .into_iter()
            .find(|schedule| schedule.namespace.is_empty()),
        repository_error: None,
    };
    if last.set.is_none() {
        match client.list_sets(v1::ListSnapshotSetsRequest {}).await {
            Ok(sets) => {
                let readable = sets.get_ref().sets.iter().filter(|set| set.damage.is_empty());
                last.set = readable.map(|set| (set.id, set.taken_ms)).max();
            }
            Err(error) if error.code() == Code::FailedPrecondition => {
                last.repository_error = Some(error.message().to_owned());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(last)
}

fn health(status: &v1::StatusResponse, items: &[Item]) -> Markup {
    let tone = items.iter().map(|item| item.tone).max().unwrap_or(Tone::Good);
    let leaderless = status.partitions.saturating_sub(status.partitions_with_leader);
    let state = match leaderless {
        0 if status.problems.is_empty() && tone == Tone::Bad => {
            "The controllers are healthy, but not everything that they manage"
        }
        0 if status.problems.is_empty() => "The cluster is healthy",
        0 => "The cluster is serving but degraded",
        _ if status.partitions_with_leader == 0 => "The cluster is unavailable",
        _ => "The cluster is partly unavailable",
    };
    let count: usize = items.iter().map(|item| item.count).sum();
    let text = html! {
        strong { (state) "." } " "
        @match count {
            0 => "Nothing needs attention.",
            1 => "1 item needs attention.",
            _ => { (format::number(count)) " items need attention." },
        }
    };
    html! { div #health { (ui::notice(tone, text)) } }
}

fn share(label: &str, part: usize, total: usize, what: &str, section: &str) -> Markup {
    let value = html! {
        (format::number(part)) @if total > 0 { span .total { " of " (format::number(total)) } }
    };
    ui::stat(label, value, html! { a href=(Link::new(&[section])) { (what) } })
}

fn snapshot_stat(context: &Context, last: &Result<LastSnapshot, Status>) -> Markup {
    let all = html! { a href=(Link::new(&["snapshots"])) { "snapshots" } };
    let (value, detail) = match last.as_ref().map(|last| last.set) {
        Ok(Some((set, taken_ms))) => (
            ui::time(context, taken_ms),
            html! { a href=(Link::new(&["snapshots", "sets"]).join(set)) { "set " (set) } },
        ),
        Ok(None) => (html! { "None" }, all),
        Err(_) => (html! { "Unknown" }, all),
    };
    ui::stat("Last good snapshot", value, detail)
}
