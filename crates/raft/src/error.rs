//! Error types, one per kind of operation. A timeout always means that the outcome is unknown.

use types::{NodeId, PartitionId, ReplicaId};

use crate::state_machine::ReplicaStopped;

/// Failure to start the node, or to open, bootstrap or remove a replica.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The storage layer failed.
    #[error("storage error in partition {partition}: {source}")]
    Storage {
        /// The affected partition.
        partition: PartitionId,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A different replica of the partition is already open on this node.
    #[error("cannot open replica {requested} of partition {partition}: replica {open} is already open")]
    OtherReplica {
        /// The affected partition.
        partition: PartitionId,
        /// The replica that is open.
        open: ReplicaId,
        /// The replica that the caller tried to open.
        requested: ReplicaId,
    },
    /// The replica was removed, and its id must never be used again.
    #[error("replica {0} was removed and its id cannot be reused")]
    Removed(ReplicaId),
    /// openraft rejected the configuration.
    #[error("invalid Raft configuration: {0}")]
    Config(String),
    /// The Raft group failed to start or stopped unexpectedly.
    #[error("Raft group of partition {partition} failed: {text}")]
    Group {
        /// The affected partition.
        partition: PartitionId,
        /// The underlying error.
        text: String,
    },
    /// The peer transport failed to start.
    #[error("failed to start the peer transport: {0}")]
    Peers(String),
}

/// Failure of a request to another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request never left this node, so it is safe to retry.
    #[error("request not sent: {0}")]
    NotSent(String),
    /// The peer responded with an error.
    #[error("request rejected ({code:?}): {text}")]
    Refused {
        /// The gRPC status code.
        code: tonic::Code,
        /// The peer's error message.
        text: String,
    },
    /// The request was sent but no response arrived. It may or may not have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// Failure of a proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The local replica is not the leader. Nothing was appended.
    #[error("not the leader{}", hint(leader))]
    NotLeader {
        /// The leader's node, if known.
        leader: Option<NodeId>,
    },
    /// The partition's proposal queue is full. Nothing was appended.
    #[error("the partition's proposal queue is full; try again later")]
    Busy,
    /// The command does not fit in a log entry. Nothing was appended.
    #[error("the command is too large for a log entry")]
    TooLarge,
    /// The command may or may not take effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The replica has shut down. Nothing was appended.
    #[error("the replica is stopped")]
    Stopped,
}

/// Failure to obtain or reach a read index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The local replica is not the leader.
    #[error("not the leader{}", hint(leader))]
    NotLeader {
        /// The leader's node, if known.
        leader: Option<NodeId>,
    },
    /// Timed out waiting for a quorum to confirm leadership, or for the index to be applied locally.
    #[error("deadline exceeded: {0}")]
    Deadline(String),
    /// The replica has shut down.
    #[error("the replica is stopped")]
    Stopped,
}

impl From<ReplicaStopped> for ReadError {
    fn from(_: ReplicaStopped) -> Self {
        ReadError::Stopped
    }
}

/// A leadership transfer or membership change failed, or its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The local replica is not the leader.
    #[error("not the leader{}", hint(leader))]
    NotLeader {
        /// The leader's node, if known.
        leader: Option<NodeId>,
    },
    /// Another change is in progress. The caller should retry.
    #[error("another membership change is in progress")]
    InProgress,
    /// The replica is not a member of the group, or has the wrong role.
    #[error("{0}")]
    Invalid(String),
    /// The transfer target is too far behind.
    #[error("replica {replica} is {lag} entries behind the leader")]
    Lagging {
        /// The transfer target.
        replica: ReplicaId,
        /// The number of entries that it is missing.
        lag: u64,
    },
    /// The transfer target's node is unreachable or has not opened the replica yet.
    #[error("cannot transfer leadership to replica {replica} on node {node}: {reason}")]
    Unreachable {
        /// The transfer target.
        replica: ReplicaId,
        /// The target's node.
        node: NodeId,
        /// A human-readable cause.
        reason: String,
    },
    /// Leadership moved, but not to the target, or the target has already passed it on.
    #[error("leadership moved to node {leader} instead of the transfer target")]
    OtherLeaderElected {
        /// The current leader's node.
        leader: NodeId,
    },
    /// The change may or may not have happened. Check the replica's status.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The replica has shut down.
    #[error("the replica is stopped")]
    Stopped,
}

impl MembershipError {
    /// Whether the same call may succeed if it is retried shortly.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            MembershipError::InProgress
                | MembershipError::Lagging { .. }
                | MembershipError::Unreachable { .. }
                | MembershipError::Unknown(_)
        )
    }
}

fn hint(leader: &Option<NodeId>) -> String {
    match leader {
        Some(node) => format!("; the leader is node {node}"),
        None => String::new(),
    }
}
