//! Regression tests for quorum and membership bugs in other systems. See `docs/testing.md`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use proto::peer;
use raft::{Replica, convert};
use types::{NodeId, ReplicaId};

use crate::kit::*;
use crate::links::Links;
use crate::traffic::Traffic;

/// The number of disks that have synced an entry.
fn copies(cluster: &Cluster, index: u64) -> usize {
    let holds = |n: &u64| cluster.disks[n].entry(replica_of(*n), index, true).is_some();
    (1..=5).filter(holds).count()
}

/// openraft 1802: repeated acknowledgements from one voter added up to a majority of five. Here one or two
/// followers acknowledge entry after entry while the other disks, with or without the leader's, do not sync.
#[tokio::test(start_paused = true)]
async fn no_acknowledgement_counts_twice_towards_a_majority() {
    let cluster = Cluster::linked(5, 5, relaxed_timing()).await.0;
    let leader = cluster.wait_leader().await;
    let followers: Vec<u64> = (1..=5).filter(|n| *n != leader).collect();
    let f = |n: usize| followers[n % 4];
    for round in 0..8 {
        // Two disks sync: either the leader's and one follower's, or two followers'.
        let mut held = vec![f(round), f(round + 1)];
        held.push(if round < 4 { f(round + 2) } else { leader });
        let status = cluster.replica(leader).status();
        let settled = status.last_log;
        eventually("nothing is in flight", || {
            cluster.replica(leader).status().committed >= settled
        })
        .await;
        held.iter().for_each(|n| cluster.disks[n].hold_sync(true));
        for n in 0..10 {
            let replica = cluster.replica(leader);
            let late = replica.propose(put(&format!("k{round}.{n}"), "1"), Duration::from_millis(20));
            assert!(late.await.is_err(), "acknowledged by two of five");
        }
        let last = cluster.replica(leader).status().last_log;
        assert!(last > settled + 1, "some entries: {settled} to {last}");
        let acking: Vec<u64> = followers.iter().copied().filter(|n| !held.contains(n)).collect();
        eventually("the syncing followers acknowledge everything", || {
            let matched = cluster.replica(leader).status().matched;
            acking.iter().all(|n| matched.get(&replica_of(*n)) == Some(&last))
        })
        .await;
        let nothing_committed = || (1..=5).all(|n| cluster.replica(n).status().committed <= settled);
        holds_for(
            "nothing is committed",
            Duration::from_millis(50),
            nothing_committed,
        )
        .await;
        assert_eq!(copies(&cluster, last), 2);
        // A third disk is enough.
        cluster.disks[&held[2]].hold_sync(false);
        eventually("a majority has them", || {
            cluster.replica(leader).status().committed >= last
        })
        .await;
        assert!((settled + 1..=last).all(|index| copies(&cluster, index) >= 3));
        held.iter().for_each(|n| cluster.disks[n].hold_sync(false));
    }
    let last = cluster.put_with_retry("last", "1").await;
    for n in 1..=5 {
        cluster
            .replica(n)
            .wait_applied(last.index, TIMEOUT)
            .await
            .unwrap();
    }
}

/// The voters and learners according to a replica.
fn members(replica: &Replica) -> (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) {
    let status = replica.status();
    let ids = |all: Vec<(ReplicaId, NodeId)>| all.into_iter().map(|(id, _)| id).collect();
    (ids(status.voters), ids(status.learners))
}

fn partition_nodes(links: &Links, group: &[u64], rest: &[u64]) {
    for one in group {
        rest.iter().for_each(|other| links.partition(*one, *other));
    }
}

/// openraft 1808, ScyllaDB 9551: a partitioned leader appends a membership that never commits, and one
/// follower receives it. The majority elects a leader, purges its log and sends both a snapshot with an older
/// membership. Both must adopt that membership, also after a restart.
#[tokio::test(start_paused = true)]
async fn snapshot_replaces_uncommitted_membership() {
    let links = Links::default();
    let setup = Setup {
        timing: short_timing(),
        retention: minimal_retention(),
        links: Some(links.clone()),
        ..Setup::default()
    };
    let mut cluster = Cluster::with_setup(5, setup).await;
    cluster.form(&[1, 2, 3, 4, 5]).await;
    let old = cluster.wait_leader().await;
    let mut rest: Vec<u64> = (1..=5).filter(|n| *n != old).collect();
    let follower = rest.remove(0);
    let uncommitted = ReplicaId(900);
    partition_nodes(&links, &[old, follower], &rest);
    let leading = cluster.replica(old);
    let following = cluster.replica(follower);
    tokio::select! {
        changed = leading.add_learner(uncommitted, NodeId(9)) => panic!("committed by two of five: {changed:?}"),
        () = eventually("the follower appends it", || members(&following).1.contains(&uncommitted)) => {}
    }
    let stale = following.status().last_log.max(leading.status().last_log);
    eventually("the majority elects a leader", || {
        cluster.leader().is_some_and(|leader| rest.contains(&leader))
    })
    .await;
    let leader = cluster.wait_leader().await;
    let mut written = 0;
    WAIT.until("the log is purged", async || {
        written += 1;
        cluster.put_with_retry(&format!("k{}", written % 20), "1").await;
        cluster.disks[&leader].purged(replica_of(leader)) > stale
    })
    .await;
    drop((leading, following));
    links.heal_all();
    let last = cluster.put_with_retry("last", "1").await;
    let voters: BTreeSet<ReplicaId> = (1..=5).map(replica_of).collect();
    for n in [old, follower] {
        cluster
            .replica(n)
            .wait_applied(last.index, TIMEOUT)
            .await
            .unwrap();
        let installed = cluster.up[&n].events.installed.load(Ordering::SeqCst);
        assert!(installed > 0, "node {n} installed a snapshot");
        assert_eq!(members(&cluster.replica(n)), (voters.clone(), BTreeSet::new()));
        cluster.kill(n).await;
        cluster.restart(n).await;
        assert_eq!(members(&cluster.replica(n)), (voters.clone(), BTreeSet::new()));
    }
    // Quorums follow the restored membership: any three nodes form one.
    for n in [rest[0], rest[1]] {
        cluster.kill(n).await;
    }
    cluster.put_with_retry("with three", "1").await;
}

/// openraft 1810: a leader froze during a membership change if its replication to one member hung.
#[tokio::test(start_paused = true)]
async fn hung_member_does_not_block_membership_change() {
    let (cluster, links) = Cluster::linked(4, 3, relaxed_timing()).await;
    let leader = cluster.wait_leader().await;
    let hangs = (1..=3).find(|n| *n != leader).unwrap();
    let rest: Vec<u64> = (1..=4).filter(|n| *n != hangs).collect();
    let left: Vec<u64> = rest.iter().copied().filter(|n| *n < 4).collect();
    let leading = cluster.replica(leader);
    let traffic = Traffic::default();
    let all = left.iter().map(|n| cluster.replica(*n));
    let all: Vec<Replica> = all.collect();
    let change = async {
        traffic.wait_for_writes(50).await;
        partition_nodes(&links, &[hangs], &rest);
        traffic.wait_for_writes(50).await;
        cluster.join(&leading, 4).await;
        traffic.wait_for_writes(50).await;
        let voters: BTreeSet<ReplicaId> = rest.iter().map(|n| replica_of(*n)).collect();
        retry_change(|| leading.set_voters(voters.clone())).await;
        traffic.wait_for_writes(50).await;
        retry_change(|| leading.remove_learner(replica_of(hangs))).await;
        traffic.wait_for_writes(50).await;
        let read = traffic.reads.load(Ordering::SeqCst);
        eventually("reads continue", || {
            traffic.reads.load(Ordering::SeqCst) > read + 50
        })
        .await;
        traffic.stop();
    };
    tokio::join!(traffic.run(&all), change);
    assert!(leading.is_leader());
    let longest = *traffic.longest.lock();
    assert!(
        longest < Duration::from_millis(1500),
        "writes stalled for {longest:?}"
    );
    let expected: BTreeSet<ReplicaId> = rest.iter().map(|n| replica_of(*n)).collect();
    assert_eq!(members(&leading), (expected, BTreeSet::new()));
}

/// A change that was interrupted leaves a joint configuration, and the next one may be for yet other voters.
#[tokio::test(start_paused = true)]
async fn change_out_of_a_joint_configuration_stores_no_third_voter_set() {
    let (cluster, links) = Cluster::linked(7, 3, relaxed_timing()).await;
    let leader = cluster.wait_leader().await;
    let leading = cluster.replica(leader);
    for n in 4..=7 {
        cluster.join(&leading, n).await;
    }
    let voters = |others: [u64; 2]| -> BTreeSet<ReplicaId> {
        others.into_iter().chain([leader]).map(replica_of).collect()
    };
    partition_nodes(&links, &[4, 5], &[1, 2, 3]);
    let first = tokio::time::timeout(Duration::from_millis(50), leading.set_voters(voters([4, 5])));
    assert!(first.await.is_err());
    links.heal_all();
    cluster.put_with_retry("joint", "1").await;
    assert!(leading.status().is_joint);

    retry_change(|| leading.set_voters(voters([6, 7]))).await;
    assert_eq!(members(&leading).0, voters([6, 7]));
    for index in 1..=leading.status().last_log {
        let stored = cluster.disks[&leader].entry(replica_of(leader), index, false);
        let entry = peer::Entry::decode(stored.unwrap()).unwrap();
        if let Some(peer::entry::Payload::Membership(membership)) = entry.payload {
            assert!(membership.configs.len() <= 2, "{membership:?}");
        }
    }
}

#[test]
fn stored_membership_with_three_voter_sets_is_readable() {
    let stored = peer::Membership {
        configs: (1..=3).map(|id| peer::VoterSet { replicas: vec![id] }).collect(),
        members: (1..=3)
            .map(|id| peer::Member {
                replica: id,
                node: id,
            })
            .collect(),
    };
    let membership = convert::membership_from_proto(&stored).unwrap();
    assert_eq!(convert::membership_to_proto(&membership), stored);
}

/// Retries a membership change on the current leader until it succeeds.
async fn retry_on_leader<F>(cluster: &Cluster, what: &str, change: impl Fn(Replica) -> F)
where
    F: Future<Output = Result<(), raft::MembershipError>>,
{
    let attempt = async || change(cluster.replica(cluster.wait_leader().await)).await;
    WAIT.until_ok(&format!("the change `{what}` succeeds"), attempt)
        .await;
}

/// TiKV 18570: a replica that had just been removed served a read. Here the leader removes itself three times
/// while clients read through all current and former replicas.
#[tokio::test(start_paused = true)]
async fn reads_are_not_stale_during_leader_removal() {
    let cluster = Cluster::with_timing(6, short_timing()).await;
    cluster.form(&[1, 2, 3]).await;
    for n in 4..=6 {
        cluster.node(n).open(P, replica_of(n)).await.unwrap();
    }
    let all: Vec<Replica> = (1..=6).map(|n| cluster.replica(n)).collect();
    let traffic = Traffic::default();
    let mut voters: BTreeSet<u64> = BTreeSet::from([1, 2, 3]);
    let mut removed = Vec::new();
    let moves = async {
        for fresh in 4..=6 {
            traffic.wait_for_writes(50).await;
            let add =
                |leader: Replica| async move { leader.add_learner(replica_of(fresh), NodeId(fresh)).await };
            retry_on_leader(&cluster, "add", add).await;
            let last = cluster.replica(cluster.wait_leader().await).status().last_log;
            cluster.replica(fresh).wait_applied(last, TIMEOUT).await.unwrap();
            let old_leader = cluster.wait_leader().await;
            voters.remove(&old_leader);
            voters.insert(fresh);
            let ids: BTreeSet<ReplicaId> = voters.iter().map(|n| replica_of(*n)).collect();
            retry_on_leader(&cluster, "voters", |leader| {
                let ids = ids.clone();
                async move { leader.set_voters(ids).await }
            })
            .await;
            let remove = |leader: Replica| async move { leader.remove_learner(replica_of(old_leader)).await };
            retry_on_leader(&cluster, "remove", remove).await;
            removed.push(old_leader);
            eventually("the leader changes", || {
                cluster.leader().is_some_and(|leader| voters.contains(&leader))
            })
            .await;
            traffic.wait_for_writes(50).await;
        }
        traffic.stop();
    };
    tokio::join!(traffic.run(&all), moves);
    assert!(traffic.reads.load(Ordering::SeqCst) > 0);
    for n in removed {
        let replica = cluster.replica(n);
        let read = replica.read_index(Duration::from_millis(100)).await;
        assert!(read.is_err(), "a removed replica was read: {read:?}");
        // Deletion fails because the store is still referenced, but the replica is stopped.
        assert!(cluster.node(n).remove(P, replica_of(n)).await.is_err());
        assert!(replica.read_index(TIMEOUT).await.is_err());
        assert!(replica.wait_applied(u64::MAX, TIMEOUT).await.is_err());
    }
}

/// The same bug, for a leader that is removed during a partition and then reconnects.
#[tokio::test(start_paused = true)]
async fn leader_removed_during_partition_serves_no_reads() {
    let (cluster, links) = Cluster::linked(3, 3, short_timing()).await;
    cluster.put_with_retry("a", "old").await;
    let old = cluster.wait_leader().await;
    let rest: Vec<u64> = (1..=3).filter(|n| *n != old).collect();
    partition_nodes(&links, &[old], &rest);
    eventually("the majority elects", || cluster.leader() != Some(old)).await;
    let ids: BTreeSet<ReplicaId> = rest.iter().map(|n| replica_of(*n)).collect();
    retry_on_leader(&cluster, "voters", |leader| {
        let ids = ids.clone();
        async move { leader.set_voters(ids).await }
    })
    .await;
    let remove = |leader: Replica| async move { leader.remove_learner(replica_of(old)).await };
    retry_on_leader(&cluster, "remove", remove).await;
    cluster.put_with_retry("a", "new").await;
    let replica = cluster.replica(old);
    assert!(replica.is_leader(), "it still considers itself leader");
    assert_eq!(get(&replica, "a").as_deref(), Some("old"));
    let reads = futures::future::join_all((0..50).map(|_| replica.read_index(TIMEOUT)));
    let wake = async {
        eventually("reads wait", || {
            replica.status().millis_since_quorum_ack.is_some()
        })
        .await;
        links.heal_all();
        eventually("it steps down", || !replica.is_leader()).await;
    };
    let (reads, ()) = tokio::join!(reads, wake);
    let none = reads.iter().all(Result::is_err);
    assert!(none, "served a stale read: {reads:?}");
    let read = replica.read_index(Duration::from_millis(100)).await;
    assert!(read.is_err(), "served a stale read: {read:?}");
    cluster.put_with_retry("a", "newer").await;
}

/// openraft 1892, at startup: a state with a lower index but a higher term than the log conflicts with it.
#[tokio::test(start_paused = true)]
async fn state_conflicting_with_log_fails_to_open() {
    let mut cluster = Cluster::new(1).await;
    let replica = cluster.node(1).bootstrap(P, replica_of(1)).await.unwrap();
    eventually("it is leader", || replica.is_leader()).await;
    for n in 0..20 {
        cluster.put_with_retry(&format!("k{n}"), "1").await;
    }
    let term = replica.status().term;
    drop(replica);
    cluster.kill(1).await;
    let store = cluster.disks[&1].stores().open(P, replica_of(1)).unwrap();
    let (mut log_id, membership) = convert::decode_applied(&store.applied().unwrap().unwrap()).unwrap();
    log_id.leader_id.term = term + 1;
    log_id.index -= 10;
    let applied = convert::encode_applied(&log_id, &membership);
    store.commit(&[], &applied).unwrap();
    drop(store);
    cluster.boot(1).await;
    let opened = cluster.node(1).open(P, replica_of(1)).await;
    let error = opened.err().expect("the state conflicts with the log");
    assert!(error.to_string().contains("corrupted"), "{error}");
    assert!(cluster.node(1).replica(P).is_none());
}
