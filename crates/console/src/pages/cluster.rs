//! The nodes and the partitions. These pages need no quorum, because that is when they matter most.

mod grid;
mod moves;
mod node;
mod survivability;

use std::collections::BTreeSet;
use std::str::FromStr;

use auth::{Resource, Verb};
use axum::Router;
use axum::extract::Path;
use axum::response::Response;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use crate::action::{self, Action};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of key spaces on one page of a partition.
const KEY_SPACES_PER_PAGE: usize = 50;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/console/cluster", get(cluster))
        .merge(moves::routes())
        .route("/console/cluster/partitions/{id}", get(partition))
        .route("/console/cluster/nodes/{id}", get(node::page))
        .route("/console/cluster/nodes/{id}/drain", action::route(drain))
}

/// Parses the id of a `noun` from a path segment.
pub(super) fn parse_id<T: FromStr>(noun: &str, text: &str) -> Result<T, Status> {
    let invalid = |_| Status::not_found(format!("`{text:.64}` is not the id of a {noun}."));
    text.parse().map_err(invalid)
}

/// A link to a partition's page.
pub(super) fn partition_link(id: u32) -> Link {
    Link::new(&["cluster", "partitions"]).join(id)
}

fn node_name(nodes: &[v1::Node], id: u64) -> String {
    let found = nodes.iter().find(|node| node.id == id);
    found.map_or_else(|| format!("node {id}"), |node| node.name.clone())
}

/// Lists all nodes, and the given partitions or all of them.
async fn load(
    context: &Context,
    partitions: Vec<u32>,
) -> Result<(Vec<v1::Node>, Vec<v1::Partition>), Status> {
    let mut client = context.api.cluster();
    let mut other = context.api.cluster();
    let (nodes, partitions) = tokio::try_join!(
        client.list_nodes(v1::ListNodesRequest {}),
        other.list_partitions(v1::ListPartitionsRequest { partitions }),
    )?;
    Ok((nodes.into_inner().nodes, partitions.into_inner().partitions))
}

const NODE_HEADINGS: [&str; 9] = [
    ">ID",
    "Name",
    "Health",
    "State",
    ">Leaders",
    ">Replicas",
    "Client address",
    "Last heard",
    "",
];

/// What the cluster survives. The rest of a page is useful without it.
async fn load_survivability(context: &Context) -> Option<v1::Survivability> {
    let status = context.api.cluster().status(v1::StatusRequest {}).await;
    status.ok()?.into_inner().survivability
}

/// The nodes, grouped by zone if any has one.
fn nodes_card(
    context: &Context,
    nodes: &[v1::Node],
    survives: Option<&v1::Survivability>,
    can_drain: bool,
) -> Markup {
    let zones: BTreeSet<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    let has_zones = zones.iter().any(|zone| !zone.is_empty());
    let rows = html! {
        @for zone in zones {
            @if has_zones { (survivability::zone_row(zone, survives, NODE_HEADINGS.len())) }
            @for node in nodes.iter().filter(|node| node.zone == zone) { (node_row(context, node, can_drain)) }
        }
    };
    ui::card("Nodes", ui::table(&NODE_HEADINGS, rows))
}

async fn cluster(context: Context) -> PageResult {
    let (loaded, survives) = tokio::join!(load(&context, Vec::new()), load_survivability(&context));
    let (mut nodes, partitions) = loaded?;
    nodes.retain(|node| node.state() != v1::NodeState::Removed);
    let can_drain = context.can(Verb::Write, Resource::Cluster, "", "").await;
    let body = html! {
        @if let Some(survives) = &survives { (survivability::card(survives, &nodes)) }
        (nodes_card(&context, &nodes, survives.as_ref(), can_drain))
        (ui::card("Partitions", grid::grid(&context, &nodes, &partitions)))
        (grid::moves_and_lag(&context, &nodes, &partitions))
    };
    let toolbar = html! {
        span .muted {
            (format::count(nodes.len(), "node")) " · " (format::count(partitions.len(), "partition"))
        }
        a .button href=(Link::new(&["cluster", "moves"])) { "Splits and merges" }
    };
    Ok(Page::new("Cluster", body).toolbar(toolbar))
}

/// What replaces every page while this node cannot decide who the visitor is: its own view of the cluster's health, if the
/// gate lets the visitor's client certificate see that.
pub(crate) async fn without_quorum(context: &Context, cause: tonic::Status) -> Page {
    let mut context = context.clone();
    context.api.authorization = None;
    let Ok((mut nodes, partitions)) = load(&context, Vec::new()).await else {
        return cause.into();
    };
    nodes.retain(|node| node.state() != v1::NodeState::Removed);
    let body = html! {
        div .card.error-page {
            p { "This controller cannot reach a quorum, so it shows only its own view of the nodes and partitions." }
        }
        (nodes_card(&context, &nodes, None, false))
        (ui::card("Partitions", grid::grid(&context, &nodes, &partitions)))
    };
    Page::new("No quorum", body)
}

/// The state of a node in this controller's failure detector.
fn node_health(node: &v1::Node) -> (Tone, &'static str) {
    match node.detector() {
        v1::Liveness::Alive if node.starting => (Tone::Busy, "starting"),
        v1::Liveness::Alive => (Tone::Good, "alive"),
        v1::Liveness::Dead => (Tone::Bad, "dead"),
        v1::Liveness::Silent => (Tone::Bad, "unreachable"),
        _ => (Tone::Neutral, "unknown"),
    }
}

fn node_row(context: &Context, node: &v1::Node, can_drain: bool) -> Markup {
    let (tone, health) = node_health(node);
    let is_active = node.state() == v1::NodeState::Active;
    html! {
        tr #{ "node-" (node.id) } {
            td .number { (node.id) }
            td .wrap.node-name { a href=(Link::new(&["cluster", "nodes"]).join(node.id)) { strong { (node.name) } } }
            td {
                (ui::badge(tone, health))
                @if node.lost { " " (ui::badge(Tone::Bad, "lost")) }
                @if tone == Tone::Bad { div .muted.wrap { (node.suspicion) } }
            }
            td { @if is_active { "active" } @else { (ui::badge(Tone::Busy, &node.state)) } }
            td .number { (format::number(node.leaders)) }
            td .number { (format::number(node.replicas)) }
            td .mono.wrap.node-address { (node.client_address) }
            td .nowrap {
                @if node.detector() == v1::Liveness::Alive && node.last_heard_ms < 1000 { "now" }
                @else if node.last_heard_ms == 0 { "–" }
                @else { (format::age(node.last_heard_ms)) }
            }
            td .number {
                @if is_active && can_drain { (ui::action(context, "Drain", Link::new(&["cluster", "nodes"]).join(node.id).join("drain"))) }
            }
        }
    }
}

async fn partition(context: Context, Path(id): Path<String>) -> PageResult {
    let id: u32 = parse_id("partition", &id)?;
    let (nodes, mut partitions) = load(&context, vec![id]).await?;
    let partition = partitions
        .pop()
        .ok_or_else(|| Status::not_found(format!("Partition {id} does not exist.")))?;
    let known = |value: String| {
        if partition.leader_node == 0 {
            "–".to_owned()
        } else {
            value
        }
    };
    let replicas = html! {
        @for replica in &partition.replicas {
            @let state = grid::ReplicaState::of(&partition, replica);
            @let is_absent = state == grid::ReplicaState::Absent;
            tr {
                td .number { (replica.id) }
                td .wrap { (node_name(&nodes, replica.node)) }
                td { (replica.role) }
                td { (ui::badge(state.tone().max(Tone::Good), state.condition())) }
                td .number { @if is_absent { "–" } @else { (format::number(replica.applied)) } }
                td .number { @if is_absent { "–" } @else { (known(format::number(replica.lag))) } }
            }
        }
    };
    let body = html! {
        div .stats {
            (ui::stat("Leader", known(node_name(&nodes, partition.leader_node)), format!("term {}", known(format::number(partition.term)))))
            (ui::stat("Commit index", known(format::number(partition.committed)), "of the leader"))
            (ui::stat("Size", format::size(partition.size_bytes), "on disk, of the largest replica"))
            (ui::stat("Generation", partition.generation, "of the replica set"))
        }
        (ui::card("Replicas", ui::table(&[">ID", "Node", "Role", "State", ">Applied", ">Lag in entries"], replicas)))
        (ui::card("Contents", contents(&context, &partition)))
    };
    let (tone, state) = grid::partition_state(&partition);
    let page = Page::new(format!("Partition {id}"), body).toolbar(ui::badge(tone, state));
    Ok(page.parent("Cluster", Link::new(&["cluster"])))
}

fn contents(context: &Context, partition: &v1::Partition) -> Markup {
    if partition.id == types::PartitionId::META.0 {
        return html! { p { "The meta partition stores the nodes, the cluster map, the namespaces and the policies." } };
    }
    if partition.namespaces.is_empty() {
        let hint = "The hash of a name decides its partition. Create a namespace with `holdfast namespace create NAME`.";
        return ui::empty("No namespaces or services", hint);
    }
    let (shown, pager) = ui::paginate(context, "page", &partition.namespaces, KEY_SPACES_PER_PAGE);
    let rows = html! {
        @for name in shown {
            tr {
                @match name.split_once('/') {
                    Some((namespace, service)) => {
                        td .wrap { a href=(Link::service(namespace, service, "")) { (name) } } td { "service" }
                    },
                    None => { td .wrap { (name) } td { "namespace" } },
                }
            }
        }
    };
    html! { (ui::table(&["Name", "Kind"], rows)) (pager) }
}

async fn drain(context: Context, Path(id): Path<String>) -> PageResult<Response> {
    let id: u64 = parse_id("node", &id)?;
    let nodes = context
        .api
        .cluster()
        .list_nodes(v1::ListNodesRequest {})
        .await?
        .into_inner()
        .nodes;
    let node = nodes
        .iter()
        .find(|node| node.id == id && node.state() != v1::NodeState::Removed);
    let node = node.ok_or_else(|| Status::not_found(format!("Node {id} is not a member of the cluster.")))?;
    // Reading the setting needs a quorum, without which the drain fails with a better message.
    let replication = context
        .api
        .cluster()
        .get_replication(v1::GetReplicationRequest {})
        .await;
    let data_voters = replication.map_or(0, |replication| replication.get_ref().data_voters);
    let warnings = survivability::drain_warnings(node, &nodes, data_voters as usize);
    let effect = html! {
        p {
            "Its " (format::count(node.leaders, "leader")) " and " (format::count(node.replicas, "replica"))
            " move to the other nodes, without downtime. To cancel the drain, run "
            code { "holdfast node undrain " (id) } "."
        }
        @if !warnings.is_empty() {
            (ui::notice(Tone::Warn, html! {
                (warnings.join(" "))
                " When you replace a controller, add the new one first."
            }))
        }
    };
    let action = Action {
        title: format!("Drain node {id} ({})?", node.name),
        label: "Drain",
        effect,
        command: ["node", "drain", &id.to_string(), "--detach"]
            .map(str::to_owned)
            .into(),
        is_disruptive: true,
        back: Link::new(&["cluster"]),
    };
    let request = async {
        // The drain is committed when the stream opens, and continues without it.
        context
            .api
            .cluster()
            .drain_node(v1::NodeRequest {
                node: id,
                session: None,
            })
            .await?;
        Ok(Link::new(&["cluster"]))
    };
    Ok(action.serve(&context, request).await)
}
