//! Tests of the rate limit and the candidate order of quick elections.

use storage::PartitionStore;
use testkit::eventually;
use tokio::time::Instant;

use super::super::tests::{Process, propose};
use super::*;
use crate::{Replica, Timing};

#[test]
fn one_round_per_boot_with_backoff() {
    let mut rounds = RoundLimiter::default();
    let evidence_for = |boot| DeadEvidence {
        node: NodeId(2),
        boot: BootId(boot),
        planned: false,
    };
    let at = Duration::from_millis;
    assert!(rounds.allow(&evidence_for(1), at(0)));
    assert!(!rounds.allow(&evidence_for(1), at(100_000)), "same boot");
    assert!(rounds.allow(&evidence_for(2), at(101_000)));
    assert!(
        !rounds.allow(&evidence_for(3), at(101_500)),
        "within the back-off"
    );
    assert!(rounds.allow(&evidence_for(4), at(102_500)));
    assert!(
        !rounds.allow(&evidence_for(5), at(104_000)),
        "the back-off doubled"
    );
    assert!(
        rounds.allow(&evidence_for(6), at(110_000)),
        "it resets after a quiet period"
    );
    assert!(rounds.allow(&evidence_for(7), at(111_000)));
}

#[test]
fn tie_break_spreads_groups_over_survivors() {
    // Ids are allocated either node by node or partition by partition.
    for ids in [|p: u64| [p, 64 + p], |p: u64| [2 * p, 2 * p + 1]] {
        let first = (1..=64)
            .filter(|p| {
                let partition = PartitionId(*p as u32);
                let [one, other] = ids(*p).map(|id| tie_break(partition, ReplicaId(id)));
                assert_ne!(one, other);
                one < other
            })
            .count();
        assert!((20..=44).contains(&first), "{first} of 64");
    }
}

/// All nodes must compute the same order, even with mixed versions, so that exactly one campaigns first.
#[test]
fn tie_break_matches_splitmix64() {
    // The first outputs of splitmix64.
    for (state, expected) in [
        (0x9e37_79b9_7f4a_7c15_u64, 0xe220_a839_7b1d_cdaf),
        (0x3c6e_f372_fe94_f82a, 0x6e78_9e6a_a1b9_65f4),
        (0xdaa6_6d2c_7ddf_743f, 0x06c4_5d18_8009_454f),
    ] {
        for partition in [0, 1, 0x8000_0001] {
            let replica = ReplicaId(state ^ u64::from(partition) << 32);
            assert_eq!(tie_break(PartitionId(partition), replica), (expected, replica));
        }
    }
}

const ONE: ReplicaId = ReplicaId(1);

/// Starts a single-replica group on node 1 and commits an entry.
async fn single_voter_group() -> (Process, Replica) {
    let process = Process::start(1, Timing::default()).await;
    let replica = process.node.bootstrap(PartitionId(0), ONE).await;
    let replica = replica.expect("bootstrapped");
    eventually("it is leader", || replica.is_leader()).await;
    assert!(propose(&process, 0).await);
    (process, replica)
}

#[tokio::test(start_paused = true)]
async fn most_advanced_survivor_campaigns_first() {
    let (_process, replica) = single_voter_group().await;
    let raft = replica.group().raft.clone();
    let last = raft.data_metrics().borrow_watched().last_log.expect("some");
    let local = (last.leader_id.term, last.leader_id.node_id, last.index);
    let vote = raft.metrics().borrow_watched().vote;
    let first = |own: u64, others: &[u64], reported: &[(u64, LastLogId)]| {
        let orphan = LeaderlessGroup {
            partition: PartitionId(0),
            replica: ReplicaId(own),
            raft: raft.clone(),
            old_vote: vote,
            vote,
            others: others.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect(),
        };
        let reported = reported
            .iter()
            .map(|(id, last)| Arc::new(BTreeMap::from([(ReplicaId(*id), *last)])));
        campaigns_first(&orphan, &reported.collect::<Vec<_>>())
    };
    let behind = (local.0, local.1, local.2 - 1);
    let ahead = (local.0 + 1, local.1, 1);
    assert!(first(1, &[], &[]), "no other voter survives");
    assert!(first(1, &[2, 3], &[(2, behind), (3, behind)]));
    assert!(!first(1, &[2, 3], &[(2, behind), (3, ahead)]));
    assert!(
        !first(1, &[2, 3], &[(2, behind)]),
        "a voter that did not respond may be ahead"
    );
    let two_of_five_dead = [(2, behind), (3, behind)];
    assert!(first(1, &[2, 3, 4], &two_of_five_dead), "three of five can elect");
    assert!(!first(1, &[2, 3, 4], &[(2, behind), (3, ahead)]));
    assert!(!first(1, &[2, 3, 4], &[(2, behind)]));
    for other in 2..20 {
        let both = [
            first(1, &[other], &[(other, local)]),
            first(other, &[1], &[(1, local)]),
        ];
        assert!(both[0] != both[1], "exactly one wins the tie-break: {both:?}");
    }
}

struct SingleGroupRegistry(Replica);

impl Registry for SingleGroupRegistry {
    fn raft(&self, _: PartitionId, _: ReplicaId) -> Option<(Raft, Arc<dyn PartitionStore>)> {
        None
    }

    fn record_leader_contact(&self, _: PartitionId, _: ReplicaId, _: Instant) {}

    fn groups(&self) -> Vec<(PartitionId, ReplicaId, Raft)> {
        vec![(
            self.0.partition(),
            self.0.replica_id(),
            self.0.group().raft.clone(),
        )]
    }
}

#[tokio::test(start_paused = true)]
async fn only_surviving_voters_are_queried() {
    let (process, replica) = single_voter_group().await;
    // Replica 3 is on the leader's node and dies with it.
    for (id, node) in [(2, 2), (3, 1), (4, 4)] {
        let added = replica.add_learner(ReplicaId(id), NodeId(node)).await;
        added.expect("a single voter commits");
    }
    let network = &process.node.network;
    let registry = Arc::new(SingleGroupRegistry(replica.clone()));
    let quick = QuickElections::new(
        &network.peers,
        registry,
        network.election_reasons.clone(),
        network.env.clone(),
    );
    let others = |dead: u64| {
        let orphans = quick.leaderless_groups(NodeId(dead));
        orphans.first().map(|orphan| orphan.others.clone())
    };
    assert_eq!(others(1), Some(Vec::new()), "learners are excluded");
    let voters = [1, 2, 3].map(ReplicaId).into_iter().collect();
    // The change cannot commit without the other nodes, but a membership applies as soon as it is logged.
    let _ = tokio::time::timeout(Duration::from_millis(1), replica.set_voters(voters)).await;
    eventually("they are voters", || replica.status().voters.len() == 3).await;
    assert_eq!(others(1), Some(vec![(ReplicaId(2), NodeId(2))]));
    assert_eq!(others(2), None, "node 2 leads no group");
}
