//! Chooses the node that gains or loses a voter: zones first, load second.

use std::cmp::Reverse;

use machine::record::meta::{Partition, Presence, Replica};
use types::limits::REPAIRS_PER_NODE;
use types::{NodeId, ReplicaId};

use super::{Planning, is_meta, replica_on};
use crate::input::ObservedPartition;
use crate::zones::{with, without};

/// How well a node suits a new voter. The lowest rank is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    /// The partition's other voters in its zone.
    pub(super) neighbours: usize,
    /// Whether the partition would no longer survive the loss of some zone.
    pub(super) weakens: bool,
    /// It ranks below the zones, because a node that may fail again is a smaller risk than two voters that fail together.
    pub(super) is_on_probation: bool,
    /// Whether it is receiving as many replicas as a repair may send to one node. Only set for such a repair.
    pub(super) is_saturated: bool,
    pub(super) load: usize,
    pub(super) node: NodeId,
}

/// The change that a node is chosen for.
#[derive(Clone, Copy)]
pub(super) struct Vacancy<'a> {
    pub(super) partition: &'a Partition,
    pub(super) group: &'a ObservedPartition,
    /// The voters before the change.
    pub(super) before: &'a [NodeId],
    /// The voters that the new one joins.
    pub(super) others: &'a [NodeId],
    /// Whether it replaces a voter that has failed.
    pub(super) is_repair: bool,
}

/// How dispensable a voter is. The highest rank leaves first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    is_leaving: bool,
    has_failed: bool,
    neighbours: usize,
    weakens: Reverse<bool>,
    is_behind: bool,
    load: Option<usize>,
    replica: u64,
}

impl Planning<'_> {
    /// The nodes that could fill a vacancy, now or once they are available.
    fn possible_nodes<'s>(&'s self, vacancy: Vacancy<'s>) -> impl Iterator<Item = NodeId> + 's {
        let Vacancy {
            partition, others, ..
        } = vacancy;
        self.load.keys().copied().filter(move |node| {
            let is_free =
                replica_on(partition, *node).is_none_or(|replica| is_meta(partition) && !replica.voter);
            is_free && !others.contains(node) && !self.topology.has_failed(*node)
        })
    }

    fn is_available(&self, vacancy: Vacancy<'_>, node: NodeId) -> bool {
        if !self.observed.alive.contains(&node) {
            return false;
        }
        match replica_on(vacancy.partition, node) {
            Some(learner) => self.observed.is_healthy(vacancy.group, ReplicaId(learner.id)),
            None => !is_meta(vacancy.partition) && !self.observed.full.contains(&node),
        }
    }

    fn weakens(&self, vacancy: Vacancy<'_>, node: NodeId) -> bool {
        self.topology.weakens(vacancy.before, &with(vacancy.others, node))
    }

    /// The best of the available nodes.
    pub(super) fn choose_node(&self, vacancy: Vacancy<'_>) -> Option<Candidate> {
        let is_limited = vacancy.is_repair && !is_meta(vacancy.partition);
        let rank = |node: NodeId| Candidate {
            is_on_probation: self.topology.presence(node) == Presence::Probation,
            neighbours: self.topology.neighbours(node, vacancy.others),
            weakens: self.weakens(vacancy, node),
            is_saturated: is_limited
                && self
                    .incoming
                    .get(&node)
                    .is_some_and(|count| *count >= REPAIRS_PER_NODE),
            // Counts rise as replicas are planned, which spreads them.
            load: self.load[&node],
            node,
        };
        let available = self
            .possible_nodes(vacancy)
            .filter(|node| self.is_available(vacancy, *node));
        available.map(rank).min()
    }

    /// Whether some node, even one that is not available now, would fill the vacancy without weakening the partition.
    pub(super) fn has_safe_node(&self, vacancy: Vacancy<'_>) -> bool {
        self.possible_nodes(vacancy)
            .any(|node| !self.weakens(vacancy, node))
    }

    /// The one of the `remaining` voters that should leave next. `before` has the voters before any has left.
    pub(super) fn choose_surplus<'p>(
        &self,
        partition: &'p Partition,
        group: &ObservedPartition,
        before: &[NodeId],
        remaining: &[NodeId],
    ) -> Option<&'p Replica> {
        let replicas = remaining.iter().filter_map(|node| replica_on(partition, *node));
        replicas.max_by_key(|replica| {
            let node = NodeId(replica.node);
            RemovalRank {
                is_leaving: !self.topology.is_active(node),
                has_failed: self.topology.has_failed(node),
                neighbours: self.topology.neighbours(node, remaining),
                weakens: Reverse(self.topology.weakens(before, &without(remaining, node))),
                is_behind: !group.caught_up.contains(&ReplicaId(replica.id)),
                load: self.load.get(&node).copied(),
                replica: replica.id,
            }
        })
    }
}
