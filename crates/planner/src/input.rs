//! Inputs to the planners other than the cluster map: observed state and policy.

use std::collections::{BTreeMap, BTreeSet};

use types::{NodeId, PartitionId, ReplicaId};

/// State of a partition's Raft group, as last reported by its leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedPartition {
    /// The leader's node.
    pub leader: Option<NodeId>,
    /// Voters in the leader's membership configuration.
    pub voters: BTreeSet<ReplicaId>,
    /// Learners in the leader's membership configuration.
    pub learners: BTreeSet<ReplicaId>,
    /// Members whose log is close to the leader's, on a node that is reachable and has finished starting.
    pub caught_up: BTreeSet<ReplicaId>,
    /// While the voters change, every set of which a majority may be needed. Otherwise none.
    pub joint_configs: Vec<BTreeSet<ReplicaId>>,
    /// The node of each member.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

/// Observed state of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedCluster {
    /// Reachable nodes.
    pub alive: BTreeSet<NodeId>,
    /// Nodes that should not hold leadership now, because they are shutting down or their disk is slow or
    /// nearly full.
    pub avoid_leaders: BTreeSet<NodeId>,
    /// Nodes without disk space for another replica.
    pub full: BTreeSet<NodeId>,
    /// State of each partition. A missing entry means unknown.
    pub partitions: BTreeMap<PartitionId, ObservedPartition>,
    /// Replicas that their node reports as corrupt and discarded. Each must be replaced under a new id.
    pub corrupt: BTreeSet<ReplicaId>,
    /// Partitions with a large share of the writes. Known only while partitions are split and merged automatically.
    pub busy: BTreeSet<PartitionId>,
}

impl ObservedCluster {
    /// A partition's group, if it has a leader.
    pub fn led_group(&self, partition: u32) -> Option<&ObservedPartition> {
        let group = self.partitions.get(&PartitionId(partition));
        group.filter(|group| group.leader.is_some())
    }

    /// Whether a member of `group` can be relied on for a quorum.
    pub fn is_healthy(&self, group: &ObservedPartition, replica: ReplicaId) -> bool {
        group.caught_up.contains(&replica) && !self.corrupt.contains(&replica)
    }
}

/// Settings for replica placement and leader balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacementPolicy {
    /// Maximum number of partitions whose replicas change concurrently.
    pub changes_in_flight: usize,
    /// Maximum number of leadership transfers in one plan.
    pub transfers: usize,
    /// Restricts placement to repairs and drains: replicas are not rebalanced, and surplus voters stay.
    pub frozen: bool,
    /// Balances leaders as if none were pinned.
    pub ignore_pins: bool,
}

impl Default for PlacementPolicy {
    fn default() -> PlacementPolicy {
        PlacementPolicy {
            changes_in_flight: 48,
            transfers: 16,
            frozen: false,
            ignore_pins: false,
        }
    }
}
