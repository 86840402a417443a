//! Bootstraps a new Raft group from a restored snapshot. The group has a single voter, whose log continues
//! after the last entry that the snapshot includes.
//!
//! Invariant: every entry of the new group has a higher index and a higher term than that entry. To ensure
//! this, the replica's vote for the next term is persisted before it first starts.

use std::collections::BTreeSet;
use std::io;

use storage::{AppliedPosition, LogStore};
use types::{NodeId, ReplicaId};

use crate::convert::{self, Malformed};
use crate::log_store::wait_durable;
use crate::types::{LeaderId, LogId, Members, Membership, ReplicaNode, StoredMembership, Vote};

/// The initial on-disk Raft state of the first replica of a restored group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupBootstrap {
    replica: ReplicaId,
    last: LogId,
    applied: AppliedPosition,
}

impl GroupBootstrap {
    /// Prepares a new replica whose restored state is at position `restored`. Fails if the position cannot be
    /// decoded.
    pub fn new(
        restored: &AppliedPosition,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<GroupBootstrap, Malformed> {
        let last = convert::log_id_from_bytes(&restored.log_id)?;
        let members = Members::from([(replica.0, ReplicaNode { node: node.0 })]);
        let membership = Membership::new(vec![BTreeSet::from([replica.0])], members);
        let membership = membership.expect("the voter is a member");
        let applied = convert::encode_applied(&last, &StoredMembership::new(Some(last), membership));
        Ok(GroupBootstrap {
            replica,
            last,
            applied,
        })
    }

    /// The applied position, to be committed together with any other changes to the restored state.
    pub fn applied(&self) -> &AppliedPosition {
        &self.applied
    }

    /// Durably writes the replica's vote and the starting point of its log.
    pub async fn write(&self, log: &dyn LogStore) -> io::Result<()> {
        let vote = Vote {
            leader_id: LeaderId {
                term: self.last.leader_id.term.saturating_add(1),
                node_id: self.replica.0,
            },
            committed: false,
        };
        wait_durable(|done| log.save_vote(self.replica, convert::vote_bytes(&vote), done)).await?;
        let id = convert::log_id_bytes(&self.last);
        wait_durable(|done| log.purge(self.replica, self.last.index, id, done)).await
    }
}
