//! Replica placement: plans changes to each partition's desired replicas in the cluster map.
//!
//! Each partition gets the first repair that applies, the meta partition first and then the weakest. Replicas are
//! rebalanced only when no other change is in flight. Module `choose` selects the nodes for both: zones first,
//! load second. Partition leaders then carry the changes out through [`crate::membership`].
//!
//! Invariants, checked by the property tests in `placement/tests`:
//!
//! - No plan puts two replicas of a partition on one node or removes the last caught-up voter.
//! - A replacement votes and has caught up before the old replica leaves. Only a corrupt replica is removed first, because
//!   its node cannot hold a second replica of the partition.
//! - No change that the planner starts by itself makes the loss of a zone fatal to a partition that would have survived it.

mod busy;
mod choose;
mod rebalance;
mod repair;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{ClusterMap, NodeState, Partition, Replica};
use types::{NodeId, PartitionId, ReplicaId};

use self::busy::BusyPlan;
use crate::input::{ObservedCluster, ObservedPartition, PlacementPolicy};
use crate::zones::{Topology, VoterTargets};

/// One change to a partition's desired replicas, which expects the partition at `generation`. The steps of one partition
/// are consecutive in a plan, and should be committed together. `reason` is shown to the operator.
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

/// Why a partition does not get a voter that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// No reachable node with free space lacks a replica of it.
    NoNode,
    /// With the nodes that are available, it would no longer survive the loss of a zone.
    Zones,
}

/// Plans the next placement steps. The result is empty if nothing is needed or everything must wait.
pub fn plan_placement(map: &ClusterMap, observed: &ObservedCluster, policy: &PlacementPolicy) -> Vec<Step> {
    let mut planner = Planning::new(map, observed, policy);
    planner.repair_all();
    if planner.steps.is_empty() && planner.in_flight == 0 && !policy.frozen {
        planner.spread_over_zones();
        if planner.steps.is_empty() {
            match busy::plan(map, observed) {
                BusyPlan::Balanced => planner.even_out_load(),
                BusyPlan::AwaitsTransfer => {}
                BusyPlan::Step(step) => planner.steps.push(step),
            }
        }
    }
    planner.steps
}

/// The partitions whose repair has to wait, by the reason.
pub fn obstacles(map: &ClusterMap, observed: &ObservedCluster) -> BTreeMap<Obstacle, Vec<PartitionId>> {
    let policy = PlacementPolicy {
        changes_in_flight: usize::MAX,
        ..PlacementPolicy::default()
    };
    let mut planner = Planning::new(map, observed, &policy);
    planner.repair_all();
    planner.obstacles
}

struct Planning<'a> {
    map: &'a ClusterMap,
    observed: &'a ObservedCluster,
    policy: &'a PlacementPolicy,
    topology: Topology<'a>,
    targets: VoterTargets,
    /// Desired replicas per active node, including planned changes and excluding the meta partition.
    load: BTreeMap<NodeId, usize>,
    /// Those among them that have yet to receive their state.
    incoming: BTreeMap<NodeId, usize>,
    /// Partitions with a change in flight, excluding those blocked on a dead node.
    in_flight: usize,
    steps: Vec<Step>,
    obstacles: BTreeMap<Obstacle, Vec<PartitionId>>,
}

impl<'a> Planning<'a> {
    fn new(map: &'a ClusterMap, observed: &'a ObservedCluster, policy: &'a PlacementPolicy) -> Planning<'a> {
        let active = map.nodes.iter().filter(|node| node.state() == NodeState::Active);
        let mut load: BTreeMap<NodeId, usize> = active.map(|node| (NodeId(node.id), 0)).collect();
        let mut incoming = BTreeMap::new();
        let mut in_flight = 0;
        for partition in &map.partitions {
            let group = observed.led_group(partition.id);
            for replica in partition.replicas.iter().filter(|_| !is_meta(partition)) {
                let node = NodeId(replica.node);
                load.entry(node).and_modify(|count| *count += 1);
                if group.is_some_and(|group| !has_arrived(group, replica)) {
                    *incoming.entry(node).or_default() += 1;
                }
            }
            if let Some(group) = group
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
            topology: Topology::new(map),
            targets: VoterTargets::new(map),
            load,
            incoming,
            in_flight,
            steps: Vec::new(),
            obstacles: BTreeMap::new(),
        }
    }

    /// The generation that a partition's next step must expect. Each applied change increments it.
    fn generation(&self, partition: &Partition) -> u64 {
        let planned = self.steps.iter().rev();
        partition.generation
            + planned
                .take_while(|step| step.partition().0 == partition.id)
                .count() as u64
    }

    fn count_arrival(&mut self, node: NodeId) {
        *self.load.entry(node).or_default() += 1;
        *self.incoming.entry(node).or_default() += 1;
    }

    fn count_departure(&mut self, node: NodeId) {
        self.load
            .entry(node)
            .and_modify(|count| *count = count.saturating_sub(1));
    }

    /// Makes `node` a voter. Every node has a replica of the meta partition, so there it is promoted.
    fn add_voter(&mut self, partition: &Partition, node: NodeId, reason: &'static str) {
        match replica_on(partition, node) {
            Some(replica) => self.set_voter(partition, replica, true, reason),
            None => {
                self.count_arrival(node);
                self.add(partition, node, true, reason);
            }
        }
    }

    fn remove_voter(&mut self, partition: &Partition, replica: &Replica, reason: &'static str) {
        if is_meta(partition) {
            self.set_voter(partition, replica, false, reason);
        } else {
            self.remove(partition, replica, reason);
        }
    }

    fn replace_voter(&mut self, partition: &Partition, old: &Replica, to: NodeId, reason: &'static str) {
        if is_meta(partition) {
            self.add_voter(partition, to, reason);
            return self.remove_voter(partition, old, reason);
        }
        self.count_arrival(to);
        self.count_departure(NodeId(old.node));
        self.steps.push(Step::Move {
            partition: PartitionId(partition.id),
            generation: self.generation(partition),
            from: NodeId(old.node),
            to,
            reason,
        });
    }

    fn add(&mut self, partition: &Partition, node: NodeId, voter: bool, reason: &'static str) {
        self.steps.push(Step::Add {
            partition: PartitionId(partition.id),
            generation: self.generation(partition),
            node,
            voter,
            reason,
        });
    }

    fn remove(&mut self, partition: &Partition, replica: &Replica, reason: &'static str) {
        if !is_meta(partition) {
            self.count_departure(NodeId(replica.node));
        }
        self.steps.push(Step::Remove {
            partition: PartitionId(partition.id),
            generation: self.generation(partition),
            replica: ReplicaId(replica.id),
            reason,
        });
    }

    fn set_voter(&mut self, partition: &Partition, replica: &Replica, voter: bool, reason: &'static str) {
        self.steps.push(Step::SetVoter {
            partition: PartitionId(partition.id),
            generation: self.generation(partition),
            replica: ReplicaId(replica.id),
            voter,
            reason,
        });
    }
}

fn is_meta(partition: &Partition) -> bool {
    partition.id == PartitionId::META.0
}

fn replica_on(partition: &Partition, node: NodeId) -> Option<&Replica> {
    partition.replicas.iter().find(|replica| replica.node == node.0)
}

/// Whether a replica has received its state.
fn has_arrived(group: &ObservedPartition, replica: &Replica) -> bool {
    let id = ReplicaId(replica.id);
    group.voters.contains(&id) || group.caught_up.contains(&id)
}

/// Whether a replica that is not a voter yet is on an unreachable node. Such a change transfers no data and
/// must not block others by counting as in flight.
fn waits_on_dead_node(partition: &Partition, group: &ObservedPartition, observed: &ObservedCluster) -> bool {
    let is_pending = |replica: &&Replica| !group.voters.contains(&ReplicaId(replica.id));
    let mut pending = partition.replicas.iter().filter(is_pending);
    pending.any(|replica| !observed.alive.contains(&NodeId(replica.node)))
}

/// Whether the Raft group's voters and learners match the cluster map.
pub fn is_converged(partition: &Partition, group: &ObservedPartition) -> bool {
    let desired = |voter: bool| -> BTreeSet<ReplicaId> {
        let matching = partition.replicas.iter().filter(|replica| replica.voter == voter);
        matching.map(|replica| ReplicaId(replica.id)).collect()
    };
    desired(true) == group.voters && desired(false) == group.learners
}
