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
    /// Partitions whose surplus voter has outlasted its grace period and may be removed. The grace period
    /// gives an operator who added a voter time to remove another.
    pub surplus_expired: BTreeSet<PartitionId>,
    /// Partitions with a large share of the writes. Known only while partitions are split and merged automatically.
    pub busy: BTreeSet<PartitionId>,
}

/// Settings for replica placement and leader balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacementPolicy {
    /// Desired voters per partition, if there are enough nodes.
    pub replication_factor: usize,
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
            replication_factor: types::limits::REPLICATION_FACTOR,
            changes_in_flight: 48,
            transfers: 16,
            frozen: false,
            ignore_pins: false,
        }
    }
}
