//! What the nodes' zones mean for a set of voters, and how many voters a partition should have.
//!
//! The loss of a zone is *fatal* to a set of voters if it leaves no majority. A node without a zone is in none, so it never
//! counts against a placement. A voter on a lost or removed node has failed already. One that is merely unreachable counts
//! as present, so that a short outage cannot justify a placement that is worse once it is over.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, Node, NodeState, Partition, Presence};
use types::injected_bug::{self, InjectedBug};
use types::limits::{HIGH_REPLICATION_FACTOR, REPLICATION_FACTOR};
use types::{NodeId, PartitionId};

/// The nodes of a cluster map, by id.
pub struct Topology<'a> {
    nodes: BTreeMap<NodeId, &'a Node>,
}

impl<'a> Topology<'a> {
    /// Indexes the nodes of `map`.
    pub fn new(map: &'a ClusterMap) -> Topology<'a> {
        Topology {
            nodes: map.nodes.iter().map(|node| (NodeId(node.id), node)).collect(),
        }
    }

    fn zone(&self, node: NodeId) -> Option<&'a str> {
        let zone = self.nodes.get(&node)?.zone.as_str();
        (!zone.is_empty()).then_some(zone)
    }

    /// Whether a node is neither draining nor removed. It may be lost.
    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        let found = self.nodes.get(&node);
        found.is_some_and(|node| node.state() == NodeState::Active)
    }

    pub(crate) fn presence(&self, node: NodeId) -> Presence {
        self.nodes
            .get(&node)
            .map_or(Presence::Lost, |node| node.presence())
    }

    /// Whether a node is lost or removed.
    pub(crate) fn has_failed(&self, node: NodeId) -> bool {
        let found = self.nodes.get(&node);
        found.is_none_or(|node| node.presence() == Presence::Lost || node.state() == NodeState::Removed)
    }

    /// The number of other voters that would fail together with `node`.
    pub(crate) fn neighbours(&self, node: NodeId, voters: &[NodeId]) -> usize {
        let Some(zone) = self.zone(node) else { return 0 };
        let others = voters
            .iter()
            .filter(|voter| **voter != node && !self.has_failed(**voter));
        others.filter(|voter| self.zone(**voter) == Some(zone)).count()
    }

    fn is_fatal(&self, zone: &str, voters: &[NodeId]) -> bool {
        let survives = |voter: &&NodeId| !self.has_failed(**voter) && self.zone(**voter) != Some(zone);
        2 * voters.iter().filter(survives).count() <= voters.len()
    }

    /// Whether some zone's loss is fatal to the voters `after` a change, but not to those `before` it.
    pub(crate) fn weakens(&self, before: &[NodeId], after: &[NodeId]) -> bool {
        let mut zones = after.iter().filter_map(|voter| self.zone(*voter));
        zones.any(|zone| self.is_fatal(zone, after) && !self.is_fatal(zone, before))
    }

    /// Whether replacing the lost voter on `from` with one on `to` would give a zone the majority of five voters, although the
    /// other four are left, in every zone that had one. They survive a failure, and the lost node's return would still save them
    /// after the loss of that zone.
    pub(crate) fn gives_away_majority(&self, voters: &[NodeId], from: NodeId, to: NodeId) -> bool {
        let others = without(voters, from);
        voters.len() > REPLICATION_FACTOR
            && self.is_active(from)
            && !others.iter().any(|voter| self.has_failed(*voter))
            && self.neighbours(from, voters) > 0
            && self.neighbours(to, &others) == voters.len() / 2
            && self.zone(from) != self.zone(to)
    }

    /// Whether replacing the voter on `from` with one on `to` spreads the voters over the zones at least as well.
    pub(crate) fn allows_move(&self, voters: &[NodeId], from: NodeId, to: NodeId) -> bool {
        let after = replaced(voters, from, to);
        self.neighbours(to, &after) <= self.neighbours(from, voters) && !self.weakens(voters, &after)
    }
}

/// The nodes of a partition's voters once its moves are complete.
pub(crate) fn voter_nodes(partition: &Partition) -> Vec<NodeId> {
    partition
        .final_voters()
        .map(|replica| NodeId(replica.node))
        .collect()
}

pub(crate) fn without(voters: &[NodeId], node: NodeId) -> Vec<NodeId> {
    voters.iter().copied().filter(|voter| *voter != node).collect()
}

pub(crate) fn with(voters: &[NodeId], node: NodeId) -> Vec<NodeId> {
    [voters, &[node]].concat()
}

pub(crate) fn replaced(voters: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    with(&without(voters, from), to)
}

/// How many voters the partitions should have. Only the map decides that, and it counts lost nodes, so a node that is
/// unreachable never shrinks a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterTargets {
    /// For a data partition.
    pub data: usize,
    /// For the meta partition, on which all others depend.
    pub meta: usize,
    /// The number of active nodes.
    pub nodes: usize,
    /// Whether five voters would also be right without the lost nodes. Only then does a group grow to five.
    can_grow: bool,
}

/// Whether there are five of these nodes, and five voters on them can survive any zone if three can.
fn suit_five_voters<'a>(nodes: impl Iterator<Item = &'a Node>) -> bool {
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *sizes.entry(&node.zone).or_default() += 1;
    }
    let count: usize = sizes.values().sum();
    let unlabelled = sizes.remove("").unwrap_or(0);
    let can_survive_a_zone = |voters: usize| {
        let minorities: usize = sizes.values().map(|size| (voters / 2).min(*size)).sum();
        unlabelled + minorities >= voters
    };
    count >= HIGH_REPLICATION_FACTOR
        && (can_survive_a_zone(HIGH_REPLICATION_FACTOR) || !can_survive_a_zone(REPLICATION_FACTOR))
}

impl VoterTargets {
    /// Derives the targets from the nodes and the setting in `map`.
    pub fn new(map: &ClusterMap) -> VoterTargets {
        let active = map.nodes.iter().filter(|node| node.state() == NodeState::Active);
        let mut nodes = active.clone().count();
        if injected_bug::is_enabled(InjectedBug::LostShrinksGroup) {
            nodes = active
                .clone()
                .filter(|node| node.presence() != Presence::Lost)
                .count();
        }
        let most = if suit_five_voters(active.clone()) {
            HIGH_REPLICATION_FACTOR
        } else {
            REPLICATION_FACTOR.min(nodes)
        };
        VoterTargets {
            data: most.min(map.voters()),
            meta: most,
            nodes,
            can_grow: suit_five_voters(active.filter(|node| node.presence() != Presence::Lost)),
        }
    }

    /// The target of one partition, including the voters that an operator has added.
    pub fn of(self, partition: &Partition) -> usize {
        let mut target = if partition.id == PartitionId::META.0 {
            self.meta
        } else {
            self.data
        };
        if !self.can_grow && partition.final_voters().count() <= REPLICATION_FACTOR {
            target = target.min(REPLICATION_FACTOR);
        }
        target.max(partition.kept_voters as usize).min(self.nodes)
    }
}
