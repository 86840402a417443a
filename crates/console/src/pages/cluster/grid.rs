//! Nodes by partitions as a grid. A large cluster also gets a map with one square for each partition.

use std::cmp::Reverse;

use maud::{Markup, html};
use proto::v1;
use types::limits::TRANSFER_LAG_ENTRIES;

use super::{node_health, node_name, partition_link};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::ui::{self, Tone};

/// Number of partitions side by side. Further ones continue in another band below.
const BAND_COLUMNS: usize = 32;
/// Bands are added to a page while it has at most this many rows.
const MAX_ROWS: usize = 12;
/// Number of squares side by side in the map.
const MAP_COLUMNS: usize = 64;
/// Distance between two squares of the map.
const MAP_PITCH: usize = 16;
/// Number of moving or lagging replicas on one page.
const REPLICAS_PER_PAGE: usize = 20;

/// What a cell of the grid shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaState {
    Leader,
    Follower,
    Learner,
    Joining,
    Leaving,
    Lagging,
    Absent,
}

use ReplicaState::{Absent, Follower, Joining, Lagging, Leader, Learner, Leaving};

impl ReplicaState {
    const ALL: [ReplicaState; 7] = [Leader, Follower, Learner, Joining, Leaving, Lagging, Absent];

    pub(super) fn of(partition: &v1::Partition, replica: &v1::Replica) -> ReplicaState {
        let is_moving = || partition.replicas.iter().any(|other| !other.wanted);
        match replica.role() {
            v1::RaftRole::Absent => Absent,
            _ if !replica.wanted => Leaving,
            v1::RaftRole::Leader => Leader,
            // The meta partition has a permanent learner on every node that is not one of its voters.
            v1::RaftRole::Learner if partition.id != types::PartitionId::META.0 && is_moving() => Joining,
            _ if replica.lag > TRANSFER_LAG_ENTRIES => Lagging,
            v1::RaftRole::Learner => Learner,
            _ => Follower,
        }
    }

    fn look(self) -> (Tone, &'static str, &'static str) {
        match self {
            Leader => (Tone::Good, "L", "leader"),
            Follower => (Tone::Neutral, "•", "follower"),
            Learner => (Tone::Neutral, "○", "learner"),
            Joining => (Tone::Busy, "+", "joining"),
            Leaving => (Tone::Busy, "−", "leaving"),
            Lagging => (Tone::Warn, "▲", "lagging"),
            Absent => (Tone::Bad, "✕", "absent"),
        }
    }

    pub(super) fn tone(self) -> Tone {
        self.look().0
    }

    /// The state without the role.
    pub(super) fn condition(self) -> &'static str {
        if self.tone() <= Tone::Good {
            "in sync"
        } else {
            self.look().2
        }
    }

    /// The symbol in its box. A leader's box is filled, even while it is leaving.
    fn cell(self, leads: bool, label: &str) -> Markup {
        let (tone, symbol, _) = self.look();
        html! {
            span .cell.(tone.class()).leads[leads] role="img" aria-label=(label) title=(label) {
                @if leads && self != Leader { "L" } (symbol)
            }
        }
    }
}

/// The health of a partition in a word or two.
pub(super) fn partition_state(partition: &v1::Partition) -> (Tone, &'static str) {
    let has = |state| {
        partition
            .replicas
            .iter()
            .any(|replica| ReplicaState::of(partition, replica) == state)
    };
    match partition.leader_node {
        0 => (Tone::Bad, "no leader"),
        _ if has(Absent) => (Tone::Warn, "replica absent"),
        _ if has(Lagging) => (Tone::Warn, "lagging"),
        _ if has(Leaving) => (Tone::Busy, "moving"),
        _ => (Tone::Good, "healthy"),
    }
}

pub(super) fn grid(context: &Context, nodes: &[v1::Node], partitions: &[v1::Partition]) -> Markup {
    let tone = |partition: &v1::Partition| partition_state(partition).0;
    let mut troubled: Vec<&v1::Partition> = partitions.iter().filter(|p| tone(p) != Tone::Good).collect();
    troubled.sort_by_key(|partition| Reverse(tone(partition)));
    let all_label = format!("All ({})", format::number(partitions.len()));
    let troubled_label = format!("Unhealthy or moving ({})", format::number(troubled.len()));
    let all = Link::new(&["cluster"]);
    let tabs = [
        (&*all_label, all.clone()),
        (&*troubled_label, all.with("show", "problems")),
    ];
    let (label, selected) = match context.param("show") {
        "problems" => (&troubled_label, troubled),
        _ => (&all_label, partitions.iter().collect()),
    };
    let page_size = BAND_COLUMNS * (MAX_ROWS / nodes.len().max(1)).max(1);
    let (shown, pager) = ui::paginate(context, "page", &selected, page_size);
    html! {
        @if partitions.len() > page_size { (map(partitions)) }
        (ui::tabs(label, &tabs))
        @if shown.is_empty() {
            (ui::empty("All partitions are healthy", "Each has a leader, and none has a replica that is absent, lagging or moving."))
        } @else {
            div .scroll tabindex="0" { @for columns in shown.chunks(BAND_COLUMNS) { (band(nodes, columns)) } }
            div .legend {
                @for state in ReplicaState::ALL {
                    span { span aria-hidden="true" { (state.cell(state == Leader, "")) } (state.look().2) }
                }
                span .bad.leaderless { s { "7" } "no leader" }
                span { "Partition 0 is the meta partition." }
            }
            (pager)
        }
    }
}

fn band(nodes: &[v1::Node], partitions: &[&v1::Partition]) -> Markup {
    html! {
        table .replica-grid {
            thead { tr {
                th scope="col" { "Partition" }
                @for partition in partitions {
                    th .bad.leaderless[partition.leader_node == 0] scope="col" {
                        a href=(partition_link(partition.id)) title=(partition_state(partition).1) { (partition.id) }
                    }
                }
            } }
            tbody {
                @for node in nodes {
                    @let (tone, health) = node_health(node);
                    tr {
                        th scope="row" title={ (node.name) ": " (health) } { div { (tone.icon()) " " (node.name) } }
                        @for partition in partitions {
                            td { @if let Some(replica) = partition.replicas.iter().rfind(|replica| replica.node == node.id) {
                                (replica_cell(partition, replica))
                            } }
                        }
                    }
                }
            }
        }
    }
}

fn replica_cell(partition: &v1::Partition, replica: &v1::Replica) -> Markup {
    let state = ReplicaState::of(partition, replica);
    let label = match (state, replica.lag) {
        (Absent, _) | (_, 0) => state.look().2.to_owned(),
        (_, lag) => format!("{}, lag {}", state.look().2, format::number(lag)),
    };
    state.cell(replica.role() == v1::RaftRole::Leader, &label)
}

/// One square for each partition. The grid's headings have the same links, so these are not tab stops.
fn map(partitions: &[v1::Partition]) -> Markup {
    let states: Vec<_> = partitions.iter().map(partition_state).collect();
    let mut kinds = states.clone();
    kinds.sort_unstable();
    let height = partitions.len().div_ceil(MAP_COLUMNS) * MAP_PITCH;
    html! {
        svg .partition-map viewBox={ "0 0 " (MAP_COLUMNS * MAP_PITCH) " " (height) } role="img"
            aria-label="The health of all partitions, which the legend counts" {
            @for (index, (partition, (tone, state))) in partitions.iter().zip(&states).enumerate() {
                @let (x, y) = (index % MAP_COLUMNS * MAP_PITCH, index / MAP_COLUMNS * MAP_PITCH);
                a .(tone.class()) href=(partition_link(partition.id)) tabindex="-1" {
                    title { "Partition " (partition.id) ": " (state) }
                    rect x=(x + 1) y=(y + 1) width=(MAP_PITCH - 2) height=(MAP_PITCH - 2) rx="2" {}
                    @if *tone != Tone::Good { text x=(x + MAP_PITCH / 2) y=(y + MAP_PITCH / 2) { (tone.symbol()) } }
                }
            }
        }
        div .legend {
            @for same in kinds.chunk_by(|a, b| a == b) {
                (ui::badge(same[0].0, format!("{} {}", format::number(same.len()), same[0].1)))
            }
        }
    }
}

/// The figures behind the grid's moving and lagging replicas, if there are any.
pub(super) fn moves_and_lag(context: &Context, nodes: &[v1::Node], partitions: &[v1::Partition]) -> Markup {
    let replicas = partitions.iter().flat_map(|partition| {
        let replicas = partition.replicas.iter();
        replicas.map(move |replica| (partition.id, replica, ReplicaState::of(partition, replica)))
    });
    let found: Vec<_> = replicas
        .filter(|(_, _, state)| matches!(state, Joining | Leaving | Lagging))
        .collect();
    let (shown, pager) = ui::paginate(context, "moves", &found, REPLICAS_PER_PAGE);
    let rows = html! {
        @for (partition, replica, state) in shown {
            tr {
                td { a href=(partition_link(*partition)) { (partition) } }
                td .wrap { (node_name(nodes, replica.node)) }
                td { (ui::badge(state.tone(), state.condition())) }
                td .number { (format::number(replica.lag)) }
            }
        }
    };
    let table = html! { (ui::table(&["Partition", "Node", "Replica", ">Lag in entries"], rows)) (pager) };
    html! { @if !found.is_empty() { (ui::card("Moves and lag", table)) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states(id: u32, replicas: &[(&str, u64, bool)]) -> (Vec<ReplicaState>, &'static str) {
        let replica = |(role, lag, wanted): &(&str, u64, bool)| v1::Replica {
            role: (*role).to_owned(),
            lag: *lag,
            wanted: *wanted,
            ..Default::default()
        };
        let partition = v1::Partition {
            id,
            leader_node: u64::from(replicas[0].0 == "leader"),
            replicas: replicas.iter().map(replica).collect(),
            ..Default::default()
        };
        let states = partition
            .replicas
            .iter()
            .map(|replica| ReplicaState::of(&partition, replica));
        (states.collect(), partition_state(&partition).1)
    }

    #[test]
    fn a_move_is_told_from_lag_and_from_a_permanent_learner() {
        let moving = [
            ("leader", 0, true),
            ("follower", 0, false),
            ("learner", 900, true),
        ];
        assert_eq!(states(1, &moving), (vec![Leader, Leaving, Joining], "moving"));
        assert_eq!(states(0, &moving), (vec![Leader, Leaving, Lagging], "lagging"));
        let steady = [("leader", 900, true), ("follower", 3, true), ("learner", 0, true)];
        assert_eq!(states(1, &steady), (vec![Leader, Follower, Learner], "healthy"));
        assert_eq!(
            states(1, &[("leader", 0, true), ("absent", 900, true)]).1,
            "replica absent"
        );
        assert_eq!(
            states(1, &[("follower", 0, true), ("absent", 0, true)]).1,
            "no leader"
        );
    }
}
