//! Spreads each partition's voters over the zones, and evens out the number of replicas per node, while nothing needs
//! repair. Each uses a quarter of `changes_in_flight`.

use std::cmp::Reverse;

use machine::record::meta::{Partition, Replica};
use types::injected_bug::{self, InjectedBug};
use types::{NodeId, PartitionId};

use super::choose::{Candidate, Vacancy};
use super::{Planning, is_converged, is_meta};
use crate::input::ObservedPartition;
use crate::zones::{voter_nodes, without};

/// The load by which a node must exceed another before a replica moves. With less, the move would only swap their roles.
const MIN_IMBALANCE: usize = 2;

impl<'a> Planning<'a> {
    /// The partitions whose voters may be moved. While one is unreachable, moving another would gain nothing for it.
    fn movable(&self) -> Vec<(&'a Partition, &'a ObservedPartition)> {
        let map = self.map;
        let observed = self.observed;
        let movable = map.partitions.iter().filter_map(|partition| {
            let group = observed.led_group(partition.id)?;
            let is_healthy = group.voters.iter().all(|id| observed.is_healthy(group, *id));
            // Replacing the leader's replica would restart a move of slots.
            let moves_slots = map.moves().iter().any(|entry| entry.occupies(partition.id));
            (is_converged(partition, group) && is_healthy && !moves_slots).then_some((partition, group))
        });
        movable.collect()
    }

    fn has_budget(&self) -> bool {
        self.steps.len() * 4 < self.policy.changes_in_flight
    }

    /// The best node to take over a voter, if it would spread the voters over the zones at least as well. One on
    /// probation must spread them better.
    fn successor(
        &self,
        partition: &Partition,
        group: &ObservedPartition,
        old: &Replica,
    ) -> Option<Candidate> {
        let before = voter_nodes(partition);
        let from = NodeId(old.node);
        let candidate = self.choose_node(Vacancy {
            partition,
            group,
            before: &before,
            others: &without(&before, from),
            is_repair: false,
        })?;
        if injected_bug::is_enabled(InjectedBug::RebalanceIgnoresZones) {
            return Some(candidate);
        }
        let is_allowed = self.topology.allows_move(&before, from, candidate.node);
        let spreads = candidate.neighbours < self.topology.neighbours(from, &before);
        (is_allowed && (spreads || !candidate.is_on_probation)).then_some(candidate)
    }

    /// The voters, those on the most loaded nodes first.
    fn by_load(&self, partition: &'a Partition) -> Vec<&'a Replica> {
        let mut voters: Vec<&Replica> = partition.final_voters().collect();
        voters.sort_by_key(|replica| Reverse((self.load.get(&NodeId(replica.node)), replica.node)));
        voters
    }

    /// Moves voters out of zones that have at least two more of a partition's voters than another.
    pub(super) fn spread_over_zones(&mut self) {
        for (partition, group) in self.movable() {
            let voters = voter_nodes(partition);
            let improvement = self.by_load(partition).into_iter().find_map(|old| {
                let neighbours = self.topology.neighbours(NodeId(old.node), &voters);
                let candidate = (neighbours > 0).then(|| self.successor(partition, group, old))??;
                (candidate.neighbours < neighbours).then_some((old, candidate.node))
            });
            if let Some((old, to)) = improvement.filter(|_| self.has_budget()) {
                self.replace_voter(partition, old, to, "too many voters in one zone");
            }
        }
    }

    /// Moves voters from the most to the least loaded nodes.
    pub(super) fn even_out_load(&mut self) {
        for (partition, group) in self.movable() {
            if is_meta(partition) || !self.has_budget() {
                continue;
            }
            let is_busy = self.observed.busy.contains(&PartitionId(partition.id));
            let busy_leader = group.leader.filter(|_| is_busy);
            let lightest = self.load.values().min().copied().unwrap_or(0);
            let improvement = self.by_load(partition).into_iter().find_map(|old| {
                let from = NodeId(old.node);
                let load = *self.load.get(&from)?;
                if Some(from) == busy_leader || load < lightest + MIN_IMBALANCE {
                    return None;
                }
                let candidate = self.successor(partition, group, old)?;
                (load >= candidate.load + MIN_IMBALANCE).then_some((old, candidate.node))
            });
            if let Some((old, to)) = improvement {
                self.replace_voter(partition, old, to, "replica imbalance");
            }
        }
    }
}
