//! What the cluster survives, and what it would no longer survive without a node.

use std::collections::BTreeSet;

use maud::{Markup, html};
use proto::v1;
use types::limits::{HIGH_REPLICATION_FACTOR, REPLICATION_FACTOR};

use super::{node_name, partition_link};
use crate::format;
use crate::ui::{self, Tone};

/// Maximum number of partitions without a leader that are named.
const MAX_NAMED_PARTITIONS: usize = 16;

pub(super) fn card(survivability: &v1::Survivability, nodes: &[v1::Node]) -> Markup {
    let leaderless = &survivability.partitions_without_leader;
    let (tone, summary) = match survivability.node_failures {
        _ if !leaderless.is_empty() => (Tone::Bad, "Some partitions have no leader".to_owned()),
        0 => (Tone::Warn, "The cluster survives no further failure".to_owned()),
        count => (
            Tone::Good,
            format!(
                "The cluster survives the loss of any {}",
                format::count(count, "node")
            ),
        ),
    };
    let partitions = |ids: &[u32]| {
        html! {
            @for id in ids.iter().take(MAX_NAMED_PARTITIONS) { a href=(partition_link(*id)) { "partition " (id) } " " }
            @if ids.len() > MAX_NAMED_PARTITIONS { "…" }
        }
    };
    let mut rows = vec![if leaderless.is_empty() {
        ("Limited by", partitions(&[survivability.limiting_partition]))
    } else {
        ("Without a leader", partitions(leaderless))
    }];
    if !survivability.critical_nodes.is_empty() {
        let critical = survivability.critical_nodes.iter();
        let names: Vec<String> = critical.map(|id| node_name(nodes, *id)).collect();
        rows.push(("Cannot lose", html! { (names.join(", ")) }));
    }
    if !survivability.remedy.is_empty() {
        rows.push(("Remedy", ui::prose(&survivability.remedy)));
    }
    let body = html! {
        (ui::notice(tone, html! { strong { (summary) @if survivability.zone_failure { ", or of any zone" } "." } }))
        (ui::properties(&rows))
    };
    ui::card("Survivability", body)
}

/// The row above the nodes of a zone. Unless all nodes have a zone, nothing is known about its loss.
pub(super) fn zone_row(name: &str, survivability: Option<&v1::Survivability>, columns: usize) -> Markup {
    let zones = survivability.map_or(&[][..], |known| known.zones.as_slice());
    let is_labelled = zones.iter().all(|zone| !zone.name.is_empty());
    let zone = zones.iter().find(|zone| is_labelled && zone.name == name);
    html! {
        tr .zone {
            th scope="colgroup" colspan=(columns) {
                @if name.is_empty() { "No zone" } @else { "Zone " (name) } " "
                @if let Some(zone) = zone {
                    @if zone.may_fail { (ui::badge(Tone::Good, "may fail")) } @else { (ui::badge(Tone::Warn, "cannot be lost")) }
                }
            }
        }
    }
}

/// How draining a node weakens the cluster. `data_voters` is the number of voters that data partitions have now.
pub(super) fn drain_warnings(drained: &v1::Node, nodes: &[v1::Node], data_voters: usize) -> Vec<String> {
    let is_left =
        |node: &&v1::Node| node.id != drained.id && node.state() == v1::NodeState::Active && !node.lost;
    let left: Vec<&v1::Node> = nodes.iter().filter(is_left).collect();
    let count = format::count(left.len(), "active node");
    let mut warnings = Vec::new();
    if left.len() < REPLICATION_FACTOR {
        warnings.push(format!("That leaves {count}, too few to tolerate a failure."));
    } else if data_voters == HIGH_REPLICATION_FACTOR && left.len() < HIGH_REPLICATION_FACTOR {
        warnings.push(format!(
            "That leaves {count}, too few for five voters, so the cluster tolerates one failure instead of two."
        ));
    }
    let zones: BTreeSet<&str> = left.iter().map(|node| node.zone.as_str()).collect();
    if !drained.zone.is_empty() && !zones.contains(drained.zone.as_str()) {
        warnings.push(format!(
            "That leaves no node in zone {}, so its voters move to other zones.",
            drained.zone
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings about draining the first node. Each letter is a node's zone, and a capital one is a lost node.
    fn warnings(zones: &str, data_voters: usize) -> String {
        let node = |(zone, id): (char, u64)| v1::Node {
            id,
            state: "active".to_owned(),
            zone: zone.to_lowercase().to_string(),
            lost: zone.is_uppercase(),
            ..v1::Node::default()
        };
        let nodes: Vec<v1::Node> = zones.chars().zip(1..).map(node).collect();
        drain_warnings(&nodes[0], &nodes, data_voters).join(" ")
    }

    #[test]
    fn a_drain_warns_of_fewer_voters_and_of_an_empty_zone() {
        assert_eq!(warnings("aabc", 3), "");
        assert_eq!(warnings("aabbcc", 5), "");
        assert!(warnings("aabC", 3).contains("2 active nodes, too few to tolerate a failure"));
        assert!(warnings("aabbc", 5).contains("too few for five voters"));
        assert!(warnings("abbcc", 3).starts_with("That leaves no node in zone a"));
    }
}
