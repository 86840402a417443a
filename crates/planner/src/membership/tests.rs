//! Table-driven tests for single membership changes.

use machine::record::meta::{Partition, Replica};
use types::{NodeId, ReplicaId};

use super::{GroupMembership, MembershipChange, next_change};

fn ids(list: &[u64]) -> std::collections::BTreeSet<ReplicaId> {
    list.iter().map(|id| ReplicaId(*id)).collect()
}

/// Replicas n, n + 10, n + 20 and so on are on node n. The first voter is the leader.
fn check(
    desired: &[(u64, bool)],
    voters: &[u64],
    learners: &[u64],
    caught_up: &[u64],
    change: MembershipChange,
) {
    check_with_flags(desired, voters, learners, caught_up, false, false, change);
}

fn check_with_flags(
    desired: &[(u64, bool)],
    voters: &[u64],
    learners: &[u64],
    caught_up: &[u64],
    joint: bool,
    allow_partial: bool,
    change: MembershipChange,
) {
    let replicas = desired
        .iter()
        .map(|(id, voter)| Replica {
            id: *id,
            node: *id % 10,
            voter: *voter,
            ..Replica::default()
        })
        .collect();
    let partition = Partition {
        id: 1,
        generation: 1,
        replicas,
        kept_voters: 0,
    };
    let members = GroupMembership {
        leader: ReplicaId(voters[0]),
        voters: ids(voters),
        learners: ids(learners),
        caught_up: ids(caught_up),
        joint,
        nodes: voters
            .iter()
            .chain(learners)
            .map(|id| (ReplicaId(*id), NodeId(id % 10)))
            .collect(),
    };
    assert_eq!(next_change(&partition, &members, allow_partial), change);
}

const ALL: &[(u64, bool)] = &[(1, true), (2, true), (3, true)];

#[test]
fn one_voter_grows_to_three_in_one_change() {
    check(
        ALL,
        &[1],
        &[],
        &[1],
        MembershipChange::AddLearner(ReplicaId(2), NodeId(2)),
    );
    check(
        ALL,
        &[1],
        &[2],
        &[1, 2],
        MembershipChange::AddLearner(ReplicaId(3), NodeId(3)),
    );
    check(ALL, &[1], &[2, 3], &[1, 2], MembershipChange::Wait);
    check_with_flags(
        ALL,
        &[1],
        &[2, 3],
        &[1, 2],
        false,
        true,
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    check(
        ALL,
        &[1],
        &[2, 3],
        &[1, 2, 3],
        MembershipChange::SetVoters(ids(&[1, 2, 3])),
    );
    check_with_flags(
        ALL,
        &[1, 2, 3],
        &[],
        &[1, 2, 3],
        true,
        false,
        MembershipChange::SetVoters(ids(&[1, 2, 3])),
    );
    check(ALL, &[1, 2, 3], &[], &[1], MembershipChange::Done);
}

/// Proposing the current configuration again would append useless entries forever.
#[test]
fn departing_leader_waits_for_transfer_target() {
    check(
        &[(2, true), (3, true)],
        &[1, 2, 3],
        &[],
        &[1],
        MembershipChange::Wait,
    );
}

#[test]
fn leader_transfers_leadership_before_removal() {
    let moved = &[(2, true), (3, true), (4, true)];
    check(
        moved,
        &[1, 2, 3],
        &[4],
        &[1, 2, 3, 4],
        MembershipChange::TransferLeadership(ReplicaId(2)),
    );
    check(
        moved,
        &[2, 1, 3],
        &[4],
        &[1, 2, 3, 4],
        MembershipChange::SetVoters(ids(&[2, 3, 4])),
    );
    check(
        moved,
        &[2, 3, 4],
        &[1],
        &[1, 2, 3, 4],
        MembershipChange::RemoveLearner(ReplicaId(1)),
    );
    check(
        &[(2, true)],
        &[1],
        &[2],
        &[1, 2],
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    check(
        &[(2, true)],
        &[1, 2],
        &[],
        &[1, 2],
        MembershipChange::TransferLeadership(ReplicaId(2)),
    );
}

#[test]
fn joint_consensus_completes_before_leadership_transfer() {
    let desired = &[(2, true)];
    let both = MembershipChange::SetVoters(ids(&[1, 2]));
    check_with_flags(desired, &[1, 2], &[], &[1, 2], true, false, both);
}

#[test]
fn learners_stay_learners() {
    check(&[(1, true), (2, false)], &[1], &[2], &[], MembershipChange::Done);
    check(
        &[(1, true), (2, false)],
        &[1, 2],
        &[],
        &[1, 2],
        MembershipChange::SetVoters(ids(&[1])),
    );
}

/// After a drain or corruption, a node can be assigned a new replica before the group has removed its old
/// one.
#[test]
fn obsolete_member_on_same_node_is_removed_first() {
    let reassigned = &[(1, true), (2, true), (13, true)];
    let clear = |voters: &[u64], learners: &[u64], caught_up: &[u64], change| {
        check(reassigned, voters, learners, caught_up, change);
    };
    clear(
        &[1, 2],
        &[3, 13],
        &[1, 2, 3],
        MembershipChange::RemoveLearner(ReplicaId(3)),
    );
    clear(
        &[1, 2, 3],
        &[13],
        &[1, 2, 3],
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    clear(
        &[3, 1, 2],
        &[13],
        &[1, 2, 3],
        MembershipChange::TransferLeadership(ReplicaId(1)),
    );
    clear(
        &[1, 2, 3],
        &[],
        &[1, 2, 3],
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    // There is no transfer target, so the regular change proceeds, which here means waiting.
    clear(&[3, 1, 2], &[13], &[3], MembershipChange::Wait);
    // The old replica is already removed, so the regular rules apply.
    clear(&[1, 2], &[13], &[1, 2], MembershipChange::Wait);
    clear(
        &[1, 2],
        &[13],
        &[1, 2, 13],
        MembershipChange::SetVoters(ids(&[1, 2, 13])),
    );
    // The new replica has already started, so the old one does not block it.
    clear(
        &[1, 2, 3],
        &[13],
        &[1, 2, 13],
        MembershipChange::SetVoters(ids(&[1, 2, 13])),
    );
    clear(
        &[1, 2, 13],
        &[3],
        &[1, 2, 3],
        MembershipChange::RemoveLearner(ReplicaId(3)),
    );
}

/// The group can commit now, but would stall as soon as such a change was appended.
#[test]
fn voter_change_requires_reachable_majority() {
    let two = &[(1, true), (2, true)];
    check(two, &[1, 2, 3], &[], &[1, 3], MembershipChange::Wait);
    check(
        two,
        &[1, 2, 3],
        &[],
        &[1, 2],
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    // A departing leader stays a voter for now.
    check(
        &[(2, true), (3, true)],
        &[1, 2, 3],
        &[],
        &[1],
        MembershipChange::Wait,
    );
    // The rule also applies to removing a member that blocks a new replica.
    let reassigned = &[(1, true), (2, true), (13, true)];
    check(reassigned, &[1, 2, 3], &[], &[1, 3], MembershipChange::Wait);
    // A joint configuration is completed regardless.
    check_with_flags(
        two,
        &[1, 2, 3],
        &[],
        &[1, 3],
        true,
        false,
        MembershipChange::SetVoters(ids(&[1, 2])),
    );
    // Two caught-up voters are not a majority of four.
    let four = &[(1, true), (2, true), (3, true), (4, true)];
    check_with_flags(
        four,
        &[1, 2, 3],
        &[4],
        &[1, 4],
        false,
        true,
        MembershipChange::Wait,
    );
}

#[test]
fn move_swaps_its_replicas_in_one_change() {
    let replica = |id, replaces| Replica {
        id,
        node: id,
        voter: true,
        replaces,
        ..Replica::default()
    };
    let moving = Partition {
        replicas: vec![replica(1, 0), replica(2, 0), replica(3, 0), replica(4, 3)],
        ..Partition::default()
    };
    let next = |voters: &[u64], learners: &[u64], caught_up: &[u64]| {
        let members = GroupMembership {
            leader: ReplicaId(1),
            voters: ids(voters),
            learners: ids(learners),
            caught_up: ids(caught_up),
            ..GroupMembership::default()
        };
        next_change(&moving, &members, true)
    };
    assert_eq!(next(&[1, 2, 3], &[4], &[1, 2]), MembershipChange::Wait);
    assert_eq!(
        next(&[1, 2, 3], &[4], &[1, 2, 4]),
        MembershipChange::SetVoters(ids(&[1, 2, 4]))
    );
    assert_eq!(next(&[1, 2, 4], &[3], &[1, 2, 3]), MembershipChange::Done);
}
