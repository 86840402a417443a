//! What a replica reports about itself and its group.

use std::collections::BTreeMap;

use types::{NodeId, ReplicaId};

/// A replica's view of its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The current leader, if known.
    pub leader: Option<(ReplicaId, NodeId)>,
    /// Whether this replica is the leader.
    pub is_leader: bool,
    /// Current term.
    pub term: u64,
    /// Index of the last local log entry, or 0.
    pub last_log: u64,
    /// Highest index known to be committed, or 0.
    pub committed: u64,
    /// Highest index applied locally, or 0.
    pub applied: u64,
    /// The voters. During joint consensus, the union of both configurations.
    pub voters: Vec<(ReplicaId, NodeId)>,
    /// The non-voting members.
    pub learners: Vec<(ReplicaId, NodeId)>,
    /// Whether the group is in joint consensus.
    pub is_joint: bool,
    /// The voter sets that each need a majority: one normally, two during joint consensus.
    pub quorums: Vec<Vec<ReplicaId>>,
    /// Like `quorums`, for the last committed configuration. Followers may not know a later one yet.
    pub committed_quorums: Vec<Vec<ReplicaId>>,
    /// The match index of each replica. Only set on the leader.
    pub matched: BTreeMap<ReplicaId, u64>,
    /// Commands waiting to be proposed.
    pub queue_depth: usize,
    /// Time since a quorum last acknowledged this leader. Only set on the leader.
    pub millis_since_quorum_ack: Option<u64>,
    /// Why the group stopped, if it did.
    pub stopped: Option<String>,
    /// Describes the corruption found in the log or state, if any. The replica must be replaced under a new
    /// id.
    pub corruption: Option<String>,
}

/// A replica's term and log indexes. They are cheaper to read than [`ReplicaStatus`], whose durable fields
/// change only when one of these does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogIndexes {
    /// Current term.
    pub term: u64,
    /// Index of the last local log entry, or 0.
    pub last_log: u64,
    /// Highest index known to be committed, or 0.
    pub committed: u64,
    /// Highest index applied locally, or 0.
    pub applied: u64,
    /// Highest index purged from the log, or 0.
    pub purged: u64,
}
