//! The desired replicas of the partitions, the settings that they follow, and the commands that change them.

use types::limits;

use super::ClusterMap;

/// A partition and its desired placement.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Partition {
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Incremented whenever `replicas` changes. A plan carries the generation it was computed from.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The desired replicas. The partition's leader reconciles the Raft membership with them.
    #[prost(message, repeated, tag = "3")]
    pub replicas: Vec<Replica>,
    /// The number of voters that an operator's last change of `replicas` has left, or 0. The partition keeps that many,
    /// if it is more than the cluster's.
    #[prost(uint32, tag = "4")]
    pub kept_voters: u32,
}

/// One desired replica.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Replica {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// Voter if true, learner otherwise.
    #[prost(bool, tag = "3")]
    pub voter: bool,
    /// Whether this replica bootstraps the Raft group, as its only member, when the partition is created.
    #[prost(bool, tag = "4")]
    pub founder: bool,
    /// The replica of this partition to remove once this one has caught up; 0 for none.
    #[prost(uint64, tag = "5")]
    pub replaces: u64,
}

impl Partition {
    /// Returns the replica that is replacing `replica`, if that one is being moved.
    pub fn replacement_for(&self, replica: u64) -> Option<&Replica> {
        self.replicas.iter().find(|other| other.replaces == replica)
    }

    /// The voters that remain once all moves are complete.
    pub fn final_voters(&self) -> impl Iterator<Item = &Replica> + Clone {
        let voters = self.replicas.iter().filter(|replica| replica.voter);
        voters.filter(|replica| self.replacement_for(replica.id).is_none())
    }

    /// Whether a replica is being moved.
    pub fn is_moving(&self) -> bool {
        self.replicas.iter().any(|replica| replica.replaces != 0)
    }
}

/// The cluster's settings for replicas. A field that is absent has its default or, in a command, keeps its value.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Replication {
    /// Voters per data partition.
    #[prost(uint32, optional, tag = "1")]
    pub voters: Option<u32>,
    /// Time after which a silent node is lost, or 0 for never.
    #[prost(uint64, optional, tag = "2")]
    pub replace_after_ms: Option<u64>,
}

impl ClusterMap {
    fn replication(&self) -> Replication {
        let stored = self.cluster.as_ref().and_then(|cluster| cluster.replication);
        stored.unwrap_or_default()
    }

    /// The setting for voters per data partition.
    pub fn voters(&self) -> usize {
        let voters = self.replication().voters;
        voters.map_or(limits::REPLICATION_FACTOR, |voters| voters as usize)
    }

    /// The time after which a silent node is lost, or `None` if it never is.
    pub fn replace_after_ms(&self) -> Option<u64> {
        let time_ms = self.replication().replace_after_ms;
        Some(time_ms.unwrap_or(limits::REPLACE_AFTER_MS)).filter(|time_ms| *time_ms != 0)
    }
}

/// See [`Change::AddReplica`](super::Change::AddReplica).
#[derive(Clone, PartialEq, prost::Message)]
pub struct AddReplica {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(uint64, tag = "3")]
    pub node: u64,
    #[prost(bool, tag = "4")]
    pub voter: bool,
}

/// See [`Change::RemoveReplica`](super::Change::RemoveReplica).
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveReplica {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(uint64, tag = "3")]
    pub replica: u64,
}

/// See [`Change::SetVoter`](super::Change::SetVoter).
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetVoter {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(uint64, tag = "3")]
    pub replica: u64,
    #[prost(bool, tag = "4")]
    pub voter: bool,
}

/// See [`Change::MoveReplica`](super::Change::MoveReplica).
#[derive(Clone, PartialEq, prost::Message)]
pub struct MoveReplica {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The source node.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// The target node. It may already hold a replica of the partition.
    #[prost(uint64, tag = "4")]
    pub to: u64,
}

/// See [`Change::ChangeReplicas`](super::Change::ChangeReplicas).
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaChanges {
    #[prost(message, repeated, tag = "1")]
    pub steps: Vec<ReplicaStep>,
}

/// One of [`ReplicaChanges`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaStep {
    #[prost(oneof = "ReplicaChange", tags = "1, 2, 3, 4")]
    pub change: Option<ReplicaChange>,
}

/// The kinds of [`ReplicaStep`]. Each is also a command of its own.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ReplicaChange {
    #[prost(message, tag = "1")]
    Add(AddReplica),
    #[prost(message, tag = "2")]
    Remove(RemoveReplica),
    #[prost(message, tag = "3")]
    SetVoter(SetVoter),
    #[prost(message, tag = "4")]
    Move(MoveReplica),
}

impl From<ReplicaChange> for super::Change {
    fn from(change: ReplicaChange) -> Self {
        match change {
            ReplicaChange::Add(request) => Self::AddReplica(request),
            ReplicaChange::Remove(request) => Self::RemoveReplica(request),
            ReplicaChange::SetVoter(request) => Self::SetVoter(request),
            ReplicaChange::Move(request) => Self::MoveReplica(request),
        }
    }
}
