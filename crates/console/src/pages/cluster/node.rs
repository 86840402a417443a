//! The page of one node: its health, addresses, problems and replicas.

use auth::{Resource, Verb};
use axum::extract::Path;
use maud::html;
use proto::v1;
use tonic::Status;

use super::{grid, load, node_health, parse_id, partition_link};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of replicas on one page.
const REPLICAS_PER_PAGE: usize = 50;

pub(super) async fn page(context: Context, Path(id): Path<String>) -> PageResult {
    let id: u64 = parse_id("node", &id)?;
    let mut client = context.api.cluster();
    let ((nodes, partitions), status) =
        tokio::try_join!(load(&context, Vec::new()), client.status(v1::StatusRequest {}))?;
    let node = nodes
        .iter()
        .find(|node| node.id == id && node.state() != v1::NodeState::Removed);
    let node = node.ok_or_else(|| Status::not_found(format!("Node {id} is not a member of the cluster.")))?;
    let is_about_node = |problem: &&String| {
        problem
            .strip_prefix(&format!("node {id}"))
            .is_some_and(|rest| rest.starts_with([':', ' ']))
    };
    let replicas: Vec<_> = partitions
        .iter()
        .flat_map(|partition| partition.replicas.iter().map(move |replica| (partition, replica)))
        .filter(|(_, replica)| replica.node == id)
        .collect();
    let (shown, pager) = ui::paginate(&context, "page", &replicas, REPLICAS_PER_PAGE);
    let rows = html! {
        @for (partition, replica) in shown {
            @let state = grid::ReplicaState::of(partition, replica);
            @let is_known = state != grid::ReplicaState::Absent && partition.leader_node != 0;
            tr {
                td .number { a href=(partition_link(partition.id)) { (partition.id) } }
                td { (replica.role) }
                td { (ui::badge(state.tone().max(Tone::Good), state.condition())) }
                td .number { @if is_known { (format::number(replica.lag)) } @else { "–" } }
            }
        }
    };
    let addresses = [
        ("Client", &node.client_address),
        ("Peer", &node.peer_address),
        ("HTTP", &node.http_address),
    ];
    let addresses = addresses.map(|(label, address)| (label, html! { span .mono { (address) } }));
    let body = html! {
        div {
            @for problem in status.get_ref().problems.iter().filter(is_about_node) { (ui::notice(Tone::Warn, ui::prose(problem))) }
        }
        div .stats {
            (ui::stat("State", &node.state, format!("node {id}")))
            @if !node.zone.is_empty() { (ui::stat("Zone", &node.zone, "from its configuration")) }
            (ui::stat("Leaders", format::number(node.leaders), "partitions that it leads"))
            (ui::stat("Replicas", format::number(node.replicas), "partitions that it stores"))
        }
        (ui::card("Addresses", ui::properties(&addresses)))
        (ui::card("Replicas", html! { (ui::table(&[">Partition", "Role", "State", ">Lag in entries"], rows)) (pager) }))
    };
    let (tone, health) = node_health(node);
    let can_drain =
        node.state() == v1::NodeState::Active && context.can(Verb::Write, Resource::Cluster, "", "").await;
    let toolbar = html! {
        (ui::badge(tone, health))
        @if node.lost { (ui::badge(Tone::Bad, "lost")) }
        @if can_drain { (ui::action(&context, "Drain", Link::new(&["cluster", "nodes"]).join(id).join("drain"))) }
    };
    Ok(Page::new(&node.name, body)
        .toolbar(toolbar)
        .parent("Cluster", Link::new(&["cluster"])))
}
