//! Quiescent groups, whose heartbeats do not reach openraft.

use std::time::Duration;

use raft::Timing;

use crate::kit::*;
use crate::links::Links;

/// Short enough to become quiescent in a few seconds.
const TIMING: Timing = Timing {
    heartbeat_ms: 100,
    election_min_ms: 1000,
    election_max_ms: 1200,
};

/// Longer than a leader lease plus any election timeout.
const LONG_ENOUGH: Duration = Duration::from_secs(3);

/// Waits until a group of three is quiescent and openraft's leases have expired. Returns the leader, then the followers.
async fn quiescent() -> (Cluster, Links, [u64; 3]) {
    let (cluster, links) = Cluster::linked(3, 3, TIMING).await;
    cluster.put_with_retry("key", "1").await;
    let leader = cluster.wait_leader().await;
    let replica = cluster.replica(leader);
    eventually("the group is quiescent", || replica.is_quiescent()).await;
    let term = replica.status().term;
    let is_stable = || (1..=3).all(|n| cluster.replica(n).status().term == term);
    holds_for("there is no election", LONG_ENOUGH, is_stable).await;
    (cluster, links, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

#[tokio::test(start_paused = true)]
async fn quiescent_group_serves_reads_and_wakes_for_a_write() {
    let (cluster, _links, [leader, ..]) = quiescent().await;
    let replica = cluster.replica(leader);
    let is_healthy = || (1..=3).all(|n| cluster.replica(n).has_working_leader());
    eventually("all replicas report a working leader", is_healthy).await;
    replica.read_index(TIMEOUT).await.unwrap();
    // Not repeated: an expired lease would reject it.
    let written = replica.propose(put("key", "2"), TIMEOUT).await.unwrap();
    assert!(!replica.is_quiescent());
    for n in 1..=3 {
        cluster
            .replica(n)
            .wait_applied(written.index, TIMEOUT)
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn quiescent_group_wakes_for_a_membership_change() {
    let (cluster, _links, [leader, follower, _]) = quiescent().await;
    let voters = [leader, follower].map(replica_of).into();
    cluster.replica(leader).set_voters(voters).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unreachable_quiescent_leader_is_replaced() {
    let (cluster, links, [leader, first, second]) = quiescent().await;
    links.partition(leader, first);
    links.partition(leader, second);
    eventually("another leader is elected", || cluster.leader() != Some(leader)).await;
    eventually("the old one reports it", || {
        !cluster.replica(leader).has_working_leader()
    })
    .await;
    cluster.put_with_retry("key", "2").await;
}

/// Its heartbeats still arrive, so it must stop sending them.
#[tokio::test(start_paused = true)]
async fn quiescent_leader_that_receives_nothing_is_replaced() {
    let (cluster, links, [leader, first, second]) = quiescent().await;
    links.stall(first, leader);
    links.stall(second, leader);
    eventually("another leader is elected", || cluster.leader() != Some(leader)).await;
}

/// Raft itself is not disturbed, because the leader's own connections carry the acknowledgements.
#[tokio::test(start_paused = true)]
async fn leader_steps_down_once_most_voters_cannot_connect_to_it() {
    let (cluster, links, [leader, first, second]) = quiescent().await;
    let leads = |n| cluster.replica(n).is_leader();
    links.block(first, leader);
    holds_for("one follower does not depose it", 2 * LONG_ENOUGH, || {
        leads(leader)
    })
    .await;
    let is_connected = cluster.node(first).is_connected(types::NodeId(leader));
    assert!(!is_connected, "requests would wait on a dead connection");

    links.block(second, leader);
    let is_replaced = || !leads(leader) && (leads(first) || leads(second));
    eventually("another leader is elected", is_replaced).await;
    holds_for("the old one does not return", 10 * LONG_ENOUGH, is_replaced).await;
    cluster.put_with_retry("key", "2").await;
}

#[tokio::test(start_paused = true)]
async fn follower_cut_off_from_a_quiescent_leader_does_not_depose_it() {
    let (cluster, links, [leader, follower, _]) = quiescent().await;
    let term = cluster.replica(leader).status().term;
    links.partition(leader, follower);
    let is_stable = || cluster.leader() == Some(leader) && cluster.replica(leader).status().term == term;
    holds_for("the leader stays", 2 * LONG_ENOUGH, is_stable).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_follower_wakes_the_group_until_it_has_rejoined() {
    let (mut cluster, _links, [leader, follower, _]) = quiescent().await;
    let replica = cluster.replica(leader);
    cluster.kill(follower).await;
    eventually("the group is active", || !replica.is_quiescent()).await;
    cluster.restart(follower).await;
    eventually("the group is quiescent again", || replica.is_quiescent()).await;
    assert_has(&cluster.replica(follower), "key", "1");
}
