//! Plans the next single change that moves a Raft group's membership towards the cluster map.
//!
//! New replicas join as learners, all voters are then swapped in one joint-consensus change, and leftover
//! learners are removed last. A move swaps its two replicas in one change too. A group with both as voters would have an
//! even number, and perhaps half of them in one zone.
//!
//! A node holds one replica of a partition at a time. If an obsolete member occupies the node of a desired
//! replica, it is removed first, even though that shrinks the group for a while: the new replica cannot start
//! until then.
//!
//! Invariant: a replica is promoted only after it has caught up, a leader transfers leadership before it is
//! removed, and no voter change starts unless a majority of the new voters is reachable. Checked in
//! `membership/tests.rs`.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{Partition, Replica};
use types::limits::REPLICATION_FACTOR;
use types::{NodeId, ReplicaId};

/// A Raft group's membership, as seen by its leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembership {
    /// The leader's own replica.
    pub leader: ReplicaId,
    /// Voters. During joint consensus, the union of both configurations.
    pub voters: BTreeSet<ReplicaId>,
    /// Non-voting members.
    pub learners: BTreeSet<ReplicaId>,
    /// Members that are reachable and close to the end of the leader's log.
    pub caught_up: BTreeSet<ReplicaId>,
    /// Whether the group is in joint consensus.
    pub joint: bool,
    /// The node of each member.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

/// The leader's next membership action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Add a replica as a learner.
    AddLearner(ReplicaId, NodeId),
    /// Make exactly these replicas the voters.
    SetVoters(BTreeSet<ReplicaId>),
    /// Transfer leadership to this replica, which continues the change.
    TransferLeadership(ReplicaId),
    /// Remove a learner.
    RemoveLearner(ReplicaId),
    /// Wait for a replica to catch up.
    Wait,
    /// The membership matches the cluster map.
    Done,
}

/// Returns the next change. Set `allow_partial` once a replica has lagged for too long, so that a group of fewer than three
/// voters promotes the replicas that have caught up without waiting for it.
pub fn next_change(desired: &Partition, members: &GroupMembership, allow_partial: bool) -> MembershipChange {
    if let Some(change) = remove_blocking_member(desired, members) {
        return change;
    }
    let is_member = |id: &ReplicaId| members.voters.contains(id) || members.learners.contains(id);
    let absent = desired
        .replicas
        .iter()
        .find(|replica| !is_member(&ReplicaId(replica.id)));
    if let Some(replica) = absent {
        return MembershipChange::AddLearner(ReplicaId(replica.id), NodeId(replica.node));
    }
    let target = target_voters(desired, members);
    if members.voters != target || members.joint {
        return next_voter_change(&target, members, allow_partial);
    }
    let desired_ids: BTreeSet<ReplicaId> = desired
        .replicas
        .iter()
        .map(|replica| ReplicaId(replica.id))
        .collect();
    match members.learners.difference(&desired_ids).next() {
        Some(surplus) => MembershipChange::RemoveLearner(*surplus),
        None if desired
            .final_voters()
            .all(|replica| target.contains(&ReplicaId(replica.id))) =>
        {
            MembershipChange::Done
        }
        None => MembershipChange::Wait,
    }
}

/// The desired voters, with only one replica of each move: the old one until its replacement has caught up.
fn target_voters(desired: &Partition, members: &GroupMembership) -> BTreeSet<ReplicaId> {
    let is_ready = |replica: &Replica| {
        let id = ReplicaId(replica.id);
        members.voters.contains(&id) || members.caught_up.contains(&id)
    };
    let replaced_by = |replica: &&Replica| {
        let old = desired.replicas.iter().find(|old| old.id == replica.replaces);
        old.filter(|old| old.voter)
    };
    let current = desired.final_voters().filter_map(|last| {
        let chain = std::iter::successors(Some(last), replaced_by);
        chain.clone().find(|replica| is_ready(replica)).or(chain.last())
    });
    current.map(|replica| ReplicaId(replica.id)).collect()
}

/// Returns the next step in removing an obsolete member that occupies the node of a desired replica.
fn remove_blocking_member(desired: &Partition, members: &GroupMembership) -> Option<MembershipChange> {
    let desired_ids: BTreeSet<ReplicaId> = desired
        .replicas
        .iter()
        .map(|replica| ReplicaId(replica.id))
        .collect();
    let not_started = |id: &ReplicaId| !members.voters.contains(id) && !members.caught_up.contains(id);
    let waiting: BTreeSet<NodeId> = desired
        .replicas
        .iter()
        .filter(|replica| not_started(&ReplicaId(replica.id)))
        .map(|replica| NodeId(replica.node))
        .collect();
    let mut member_nodes = members.nodes.iter();
    let (id, _) = member_nodes.find(|(id, node)| !desired_ids.contains(id) && waiting.contains(node))?;
    if members.learners.contains(id) {
        return Some(MembershipChange::RemoveLearner(*id));
    }
    let remaining: BTreeSet<ReplicaId> = members
        .voters
        .iter()
        .filter(|voter| *voter != id)
        .copied()
        .collect();
    let mut candidates = remaining.intersection(&members.caught_up);
    match (members.joint, *id == members.leader) {
        (true, _) => None,
        (false, true) => candidates
            .next()
            .map(|candidate| MembershipChange::TransferLeadership(*candidate)),
        (false, false) => Some(set_voters(remaining, members)),
    }
}

/// Changes the voters if a majority of the new set has caught up. Otherwise appending the change would stall
/// a group that can currently commit, until a missing replica returned.
fn set_voters(voters: BTreeSet<ReplicaId>, members: &GroupMembership) -> MembershipChange {
    let up = voters.intersection(&members.caught_up).count();
    // A joint configuration needs that majority already, so waiting would gain nothing.
    if up > voters.len() / 2 || members.joint {
        MembershipChange::SetVoters(voters)
    } else {
        MembershipChange::Wait
    }
}

fn next_voter_change(
    target: &BTreeSet<ReplicaId>,
    members: &GroupMembership,
    allow_partial: bool,
) -> MembershipChange {
    if target.is_empty() {
        return MembershipChange::Wait;
    }
    let ready = |id: &ReplicaId| members.voters.contains(id) || members.caught_up.contains(id);
    if target.iter().all(ready) {
        if target.contains(&members.leader) {
            return set_voters(target.clone(), members);
        }
        let candidate = target
            .iter()
            .find(|id| members.voters.contains(id) && members.caught_up.contains(id));
        // A joint change is normally completed first, with the leader as an extra voter. That must not make a fourth.
        let transfers_first = !members.joint || target.len() >= REPLICATION_FACTOR;
        return match candidate {
            Some(candidate) if transfers_first => MembershipChange::TransferLeadership(*candidate),
            _ => {
                let voters: BTreeSet<_> = target.iter().copied().chain([members.leader]).collect();
                // If the voters already match, only a transfer target is missing.
                if voters == members.voters && !members.joint {
                    MembershipChange::Wait
                } else {
                    set_voters(voters, members)
                }
            }
        };
    }
    let partial: BTreeSet<ReplicaId> = members
        .voters
        .iter()
        .chain(target.iter().filter(|id| members.caught_up.contains(id)))
        .copied()
        .collect();
    // Only a small group needs each voter that it can get. A fourth one tolerates no more failures than three.
    let is_useful = partial != members.voters && members.voters.len() < REPLICATION_FACTOR;
    if allow_partial && (is_useful || members.joint) {
        return set_voters(partial, members);
    }
    MembershipChange::Wait
}
