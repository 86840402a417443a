//! Replica placement: plans changes to each partition's desired replicas in the cluster map.
//!
//! Each partition gets the first repair that applies: remove a corrupt replica, cancel an addition on a
//! draining node, finish a move, add missing voters, remove surplus voters. Replicas are rebalanced only when
//! no other change is in flight. Additions precede removals, except that a corrupt replica is removed first,
//! because its node cannot hold a second replica of the partition. Partition leaders then carry the changes
//! out through [`crate::membership`].
//!
//! Invariant: no plan puts two replicas of a partition on one node or removes the last caught-up voter.
//! Checked by the property test in `placement/tests.rs`.

mod busy;
mod rebalance;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{ClusterMap, NodeState, Partition, Replica};
use types::{NodeId, PartitionId, ReplicaId};

use self::busy::BusyPlan;
use crate::input::{ObservedCluster, ObservedPartition, PlacementPolicy};

/// One change to a partition's desired replicas, proposed as one meta command. `generation` is the
/// partition's generation that the step was planned from, and `reason` is shown to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Add a replica on `node`.
    Add {
        partition: PartitionId,
        generation: u64,
        node: NodeId,
        voter: bool,
        reason: &'static str,
    },
    /// Replace the replica on `from` with a new one on `to`.
    Move {
        partition: PartitionId,
        generation: u64,
        from: NodeId,
        to: NodeId,
        reason: &'static str,
    },
    /// Remove a replica.
    Remove {
        partition: PartitionId,
        generation: u64,
        replica: ReplicaId,
        reason: &'static str,
    },
    /// Promote a replica to voter, or demote it to learner.
    SetVoter {
        partition: PartitionId,
        generation: u64,
        replica: ReplicaId,
        voter: bool,
        reason: &'static str,
    },
}

impl Step {
    /// Returns the partition that the step changes.
    pub fn partition(&self) -> PartitionId {
        match self {
            Step::Add { partition, .. }
            | Step::Move { partition, .. }
            | Step::Remove { partition, .. }
            | Step::SetVoter { partition, .. } => *partition,
        }
    }
}

/// Plans the next placement steps. The result is empty if nothing is needed or everything must wait.
pub fn plan_placement(map: &ClusterMap, observed: &ObservedCluster, policy: &PlacementPolicy) -> Vec<Step> {
    let mut planner = Planning::new(map, observed, policy);
    for partition in &map.partitions {
        if planner.in_flight >= policy.changes_in_flight {
            break;
        }
        let before = planner.steps.len();
        if partition.id == PartitionId::META.0 {
            planner.plan_meta(partition);
        } else {
            planner.repair(partition);
        }
        if planner.steps.len() > before {
            planner.in_flight += 1;
        }
    }
    if planner.steps.is_empty() && planner.in_flight == 0 && !policy.frozen {
        match busy::plan(map, observed) {
            BusyPlan::Balanced => planner.rebalance(),
            BusyPlan::AwaitsTransfer => {}
            BusyPlan::Step(step) => planner.steps.push(step),
        }
    }
    planner.steps
}

struct Planning<'a> {
    map: &'a ClusterMap,
    observed: &'a ObservedCluster,
    policy: &'a PlacementPolicy,
    active: BTreeSet<NodeId>,
    /// Desired replicas per active node, including planned changes and excluding the meta partition.
    load: BTreeMap<NodeId, usize>,
    /// Partitions with a change in flight, excluding those blocked on a dead node.
    in_flight: usize,
    steps: Vec<Step>,
}

impl<'a> Planning<'a> {
    fn new(map: &'a ClusterMap, observed: &'a ObservedCluster, policy: &'a PlacementPolicy) -> Planning<'a> {
        let active: BTreeSet<NodeId> = map
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active as i32)
            .map(|node| NodeId(node.id))
            .collect();
        let mut load: BTreeMap<NodeId, usize> = active.iter().map(|node| (*node, 0)).collect();
        let mut in_flight = 0;
        for partition in &map.partitions {
            if partition.id != PartitionId::META.0 {
                for replica in &partition.replicas {
                    if let Some(count) = load.get_mut(&NodeId(replica.node)) {
                        *count += 1;
                    }
                }
            }
            if let Some(group) = observed.partitions.get(&PartitionId(partition.id))
                && group.leader.is_some()
                && (!is_converged(partition, group) || partition.is_moving())
                && !waits_on_dead_node(partition, group, observed)
            {
                in_flight += 1;
            }
        }
        Planning {
            map,
            observed,
            policy,
            active,
            load,
            in_flight,
            steps: Vec::new(),
        }
    }

    fn is_active(&self, replica: &Replica) -> bool {
        self.active.contains(&NodeId(replica.node))
    }

    /// Returns the replica that replaces this one, unless the replacement's node is itself draining.
    fn replacement<'p>(&self, partition: &'p Partition, replica: &Replica) -> Option<&'p Replica> {
        partition
            .replacement_for(replica.id)
            .filter(|replacement| self.is_active(replacement))
    }

    fn is_retained(&self, partition: &Partition, replica: &Replica) -> bool {
        self.is_active(replica) && self.replacement(partition, replica).is_none()
    }

    /// Returns the least loaded live, active node that has space and no replica of this partition.
    fn least_loaded_node(&self, partition: &Partition) -> Option<NodeId> {
        self.load
            .iter()
            .filter(|(node, _)| self.observed.alive.contains(node) && !self.observed.full.contains(node))
            .filter(|(node, _)| !partition.replicas.iter().any(|replica| replica.node == node.0))
            // Ties go to the first node. Counts rise as replicas are planned, which spreads them.
            .min_by_key(|(_, count)| **count)
            .map(|(node, _)| *node)
    }

    /// Plans one kind of repair for a data partition. The next is planned once this one has completed.
    fn repair(&mut self, partition: &Partition) {
        let Some(group) = self.observed.partitions.get(&PartitionId(partition.id)) else {
            return;
        };
        if group.leader.is_none() {
            return;
        }
        let settled = is_converged(partition, group);
        if self.remove_corrupt(partition, group)
            || self.cancel_pending_add(partition, group)
            || (settled && self.finish_move(partition, group))
        {
            return;
        }
        let staying = partition
            .replicas
            .iter()
            .filter(|replica| replica.voter && self.is_retained(partition, replica))
            .count();
        let target = self.policy.replication_factor.min(self.active.len());
        if staying < target {
            self.add_missing(partition, target - staying);
            return;
        }
        if settled {
            self.drop_surplus(partition, group);
        }
    }

    /// Removes a replica on a draining node that is not a voter yet, since it may never catch up.
    fn cancel_pending_add(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let pending = partition
            .replicas
            .iter()
            .find(|replica| !self.is_active(replica) && !group.voters.contains(&ReplicaId(replica.id)));
        if let Some(replica) = pending {
            self.remove(partition, replica, "node is draining");
        }
        pending.is_some()
    }

    /// Removes a replica whose replacement has caught up. Requires a converged membership, so that the
    /// replacement already votes if it should.
    fn finish_move(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let replaced = partition.replicas.iter().find(|replica| {
            self.replacement(partition, replica)
                .is_some_and(|replacement| group.caught_up.contains(&ReplicaId(replacement.id)))
        });
        match replaced {
            Some(replica) if has_quorum_without(group, ReplicaId(replica.id)) => {
                self.remove(partition, replica, "move completed");
                true
            }
            Some(_) | None => false,
        }
    }

    fn remove(&mut self, partition: &Partition, replica: &Replica, reason: &'static str) {
        if partition.id != PartitionId::META.0
            && let Some(count) = self.load.get_mut(&NodeId(replica.node))
        {
            *count = count.saturating_sub(1);
        }
        self.steps.push(Step::Remove {
            partition: PartitionId(partition.id),
            generation: partition.generation,
            replica: ReplicaId(replica.id),
            reason,
        });
    }

    fn remove_corrupt(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let corrupt = partition
            .replicas
            .iter()
            .find(|replica| self.observed.corrupt.contains(&ReplicaId(replica.id)));
        match corrupt {
            Some(replica) if has_quorum_without(group, ReplicaId(replica.id)) => {
                self.remove(partition, replica, "replica is corrupt");
                true
            }
            Some(_) | None => false,
        }
    }

    fn add_missing(&mut self, partition: &Partition, missing: usize) {
        let mut planned = partition.clone();
        for _ in 0..missing {
            let Some(node) = self.least_loaded_node(&planned) else {
                return;
            };
            self.steps.push(Step::Add {
                partition: PartitionId(partition.id),
                generation: planned.generation,
                node,
                voter: true,
                reason: "too few voters",
            });
            // Each applied change increments the generation, so the next step must expect that.
            planned.generation += 1;
            // Only the node matters for choosing the next candidate.
            planned.replicas.push(Replica {
                node: node.0,
                ..Replica::default()
            });
            *self.load.entry(node).or_default() += 1;
        }
    }

    fn drop_surplus(&mut self, partition: &Partition, group: &ObservedPartition) {
        let caught_up = partition
            .replicas
            .iter()
            .filter(|replica| replica.voter && self.is_retained(partition, replica))
            .filter(|replica| group.caught_up.contains(&ReplicaId(replica.id)))
            .count();
        let target = self.policy.replication_factor.min(self.active.len());
        if caught_up < target {
            return;
        }
        // Of several draining nodes, a dead one goes first if the live one is needed for quorum.
        let keeps_quorum = |replica: &&Replica| has_quorum_without(group, ReplicaId(replica.id));
        let mut draining = partition
            .replicas
            .iter()
            .filter(|replica| !self.is_active(replica));
        if draining.clone().next().is_some() {
            if let Some(replica) = draining.find(keeps_quorum) {
                self.remove(partition, replica, "node is draining");
            }
            return;
        }
        let surplus = has_surplus(partition, target)
            && !self.policy.frozen
            && self.observed.surplus_expired.contains(&PartitionId(partition.id));
        let heaviest = partition
            .replicas
            .iter()
            .filter(|replica| replica.voter && self.is_retained(partition, replica))
            .filter(keeps_quorum)
            .max_by_key(|replica| (self.load.get(&NodeId(replica.node)).copied(), replica.id));
        if let Some(replica) = heaviest
            && surplus
        {
            self.remove(partition, replica, "too many voters");
        }
    }

    /// Gives every active node a meta replica, and makes up to `replication_factor` of them voters.
    fn plan_meta(&mut self, partition: &Partition) {
        let Some(group) = self.observed.partitions.get(&PartitionId::META) else {
            return;
        };
        if group.leader.is_none()
            || self.remove_corrupt(partition, group)
            || self.demote_pending(partition, group)
        {
            return;
        }
        let id = PartitionId::META;
        let generation = partition.generation;
        let absent = self
            .active
            .iter()
            .find(|node| !partition.replicas.iter().any(|replica| replica.node == node.0));
        if let Some(node) = absent {
            let (node, reason) = (*node, "node has no meta replica");
            self.steps.push(Step::Add {
                partition: id,
                generation,
                node,
                voter: false,
                reason,
            });
            return;
        }
        let voting = partition
            .replicas
            .iter()
            .filter(|replica| replica.voter && self.is_active(replica))
            .count();
        let target = self.policy.replication_factor.min(self.active.len());
        if voting < target {
            let eligible: Vec<ReplicaId> = partition
                .replicas
                .iter()
                .filter(|replica| !replica.voter && self.is_active(replica))
                .filter(|replica| self.observed.alive.contains(&NodeId(replica.node)))
                .map(|replica| ReplicaId(replica.id))
                .take(target - voting)
                .collect();
            for (generation, replica) in (generation..).zip(eligible) {
                let reason = "too few meta voters";
                self.steps.push(Step::SetVoter {
                    partition: id,
                    generation,
                    replica,
                    voter: true,
                    reason,
                });
            }
        } else if is_converged(partition, group) {
            self.demote_draining(partition, group, target);
        }
    }

    /// Demotes a meta voter on a draining node, once enough other voters have caught up.
    fn demote_draining(&mut self, partition: &Partition, group: &ObservedPartition, target: usize) {
        let caught_up = partition.replicas.iter().filter(|replica| {
            replica.voter && self.is_active(replica) && group.caught_up.contains(&ReplicaId(replica.id))
        });
        let draining = partition
            .replicas
            .iter()
            .filter(|replica| replica.voter && !self.is_active(replica))
            .find(|replica| has_quorum_without(group, ReplicaId(replica.id)));
        if let Some(replica) = draining
            && caught_up.count() >= target
        {
            self.demote(partition, replica);
        }
    }

    /// Cancels the pending promotion of a meta replica on a draining node, since it may never catch up.
    fn demote_pending(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let pending = partition.replicas.iter().find(|replica| {
            replica.voter && !self.is_active(replica) && !group.voters.contains(&ReplicaId(replica.id))
        });
        if let Some(replica) = pending {
            self.demote(partition, replica);
        }
        pending.is_some()
    }

    fn demote(&mut self, partition: &Partition, replica: &Replica) {
        self.steps.push(Step::SetVoter {
            partition: PartitionId::META,
            generation: partition.generation,
            replica: ReplicaId(replica.id),
            voter: false,
            reason: "node is draining",
        });
    }
}

/// Whether a replica that is not a voter yet is on an unreachable node. Such a change transfers no data and
/// must not block others by counting as in flight.
fn waits_on_dead_node(partition: &Partition, group: &ObservedPartition, observed: &ObservedCluster) -> bool {
    let is_pending = |replica: &&Replica| !group.voters.contains(&ReplicaId(replica.id));
    let mut pending = partition.replicas.iter().filter(is_pending);
    pending.any(|replica| !observed.alive.contains(&NodeId(replica.node)))
}

/// Whether a majority of the voters other than `replica` has caught up.
fn has_quorum_without(group: &ObservedPartition, replica: ReplicaId) -> bool {
    let remaining: BTreeSet<_> = group.voters.iter().filter(|voter| **voter != replica).collect();
    let healthy = remaining
        .iter()
        .filter(|voter| group.caught_up.contains(voter))
        .count();
    healthy > remaining.len() / 2
}

/// Whether the map has more than `target` voters, not counting those being replaced by a move.
pub fn has_surplus(partition: &Partition, target: usize) -> bool {
    let voters = partition.replicas.iter().filter(|replica| replica.voter);
    voters
        .filter(|replica| partition.replacement_for(replica.id).is_none())
        .count()
        > target
}

/// Whether the Raft group's voters and learners match the cluster map.
pub fn is_converged(partition: &Partition, group: &ObservedPartition) -> bool {
    let desired = |voter: bool| -> BTreeSet<ReplicaId> {
        let matching = partition.replicas.iter().filter(|replica| replica.voter == voter);
        matching.map(|replica| ReplicaId(replica.id)).collect()
    };
    desired(true) == group.voters && desired(false) == group.learners
}
