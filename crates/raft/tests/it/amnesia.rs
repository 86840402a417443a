//! Tests with a disk that has forgotten what it acknowledged.

use std::sync::Arc;
use std::time::Duration;

use raft::{ColdStart, ReadError};
use storage::LogState;
use testkit::{eventually, pass_time};
use types::NodeId;

use crate::kit::*;

const WAIT_FOR_VOTERS: Duration = Duration::from_secs(60);
const RESTART: ColdStart = ColdStart::Restart {
    wait: WAIT_FOR_VOTERS,
};
const MARGIN: Duration = Duration::from_secs(10);

fn log_of(cluster: &Cluster, n: u64) -> Arc<dyn storage::LogStore> {
    cluster.disks[&n].log(Arc::new(|text: &str| panic!("{text}")))
}

/// Returns a stopped node to an earlier log. Its state is rebuilt from that.
fn roll_back(cluster: &Cluster, n: u64, earlier: LogState) {
    let (log, replica) = (log_of(cluster, n), replica_of(n));
    let last = earlier.last.map(|record| record.index);
    log.save_committed(replica, earlier.committed.unwrap());
    log.save_vote(replica, earlier.vote.unwrap(), Box::new(Result::unwrap));
    log.truncate_after(replica, last, Box::new(Result::unwrap));
    cluster.disks[&n].stores().remove(P, replica).unwrap();
}

/// Stops a cluster in which only node 1 has the key `acknowledged`: node 3 was down, and node 2 has forgotten it,
/// and the term in which it led. Node 2 has a longer log than node 3, so it wins an election between them.
async fn only_the_first_remembers(start: ColdStart) -> Cluster {
    let mut cluster = Cluster::new(3).await;
    cluster.form(&[1, 2, 3]).await;
    cluster.put("first", "1").await.unwrap();
    pass_time(Duration::from_secs(1)).await;
    cluster.kill(3).await;
    cluster.put("missed", "1").await.unwrap();
    let earlier = log_of(&cluster, 2).state(replica_of(2)).unwrap();
    cluster.replica(1).transfer_leader(replica_of(2)).await.unwrap();
    for key in ["acknowledged", "second", "third"] {
        cluster.put(key, "1").await.unwrap();
    }
    cluster.kill(1).await;
    cluster.kill(2).await;
    roll_back(&cluster, 2, earlier);
    cluster
        .cold_starts
        .extend([(1, RESTART), (2, start), (3, RESTART)]);
    cluster
}

async fn reopen(cluster: &mut Cluster, n: u64) {
    cluster.boot(n).await;
    cluster.node(n).open(P, replica_of(n)).await.unwrap();
}

async fn assert_all_have_it(cluster: &Cluster) {
    cluster.wait_leader().await;
    for n in 1..=3 {
        let replica = cluster.replica(n);
        let has_it = || replica.is_confirmed() && get(&replica, "acknowledged").is_some();
        eventually("the replica has the acknowledged write", has_it).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_most_advanced_log_wins_in_any_order_of_restarts() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        for start in [RESTART, ColdStart::LostTail] {
            let mut cluster = only_the_first_remembers(start).await;
            for n in order {
                assert_eq!(cluster.leader(), None, "{order:?}");
                reopen(&mut cluster, n).await;
                pass_time(2 * MARGIN).await;
            }
            assert_all_have_it(&cluster).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_tail_waits_without_a_limit_and_says_for_whom() {
    let mut cluster = only_the_first_remembers(ColdStart::LostTail).await;
    reopen(&mut cluster, 2).await;
    reopen(&mut cluster, 3).await;
    pass_time(3 * WAIT_FOR_VOTERS).await;
    assert_eq!(cluster.leader(), None);
    let wait = cluster.replica(2).vote_wait().unwrap();
    assert_eq!((wait.missing, wait.remaining), ([NodeId(1)].into(), None));
    reopen(&mut cluster, 1).await;
    assert_all_have_it(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_was_in_touch_with_the_leader_ends_the_wait() {
    let mut cluster = Cluster::new(3).await;
    cluster.form(&[1, 2, 3]).await;
    cluster.kill(2).await;
    cluster.put("acknowledged", "1").await.unwrap();
    cluster.kill(1).await;
    cluster.cold_starts.insert(2, RESTART);
    reopen(&mut cluster, 2).await;
    pass_time(MARGIN).await;
    assert_eq!(cluster.leader(), Some(3));
    let term = cluster.replica(3).status().term;
    assert!(
        term > 1000,
        "node 2 may have forgotten that it led in term {term}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_leader_confirms_a_lost_tail_without_the_other_voters() {
    let mut cluster = Cluster::new(5).await;
    cluster.form(&[1, 2, 3, 4, 5]).await;
    cluster.kill(4).await;
    cluster.kill(5).await;
    cluster.put("acknowledged", "1").await.unwrap();
    cluster.cold_starts.insert(4, ColdStart::LostTail);
    reopen(&mut cluster, 4).await;
    eventually("it is confirmed", || cluster.replica(4).is_confirmed()).await;
}

#[tokio::test(start_paused = true)]
async fn a_fork_after_the_wait_is_found_and_never_read() {
    // The new history is shorter than the old one, as long, or longer.
    for writes in 0..5 {
        let mut cluster = only_the_first_remembers(RESTART).await;
        reopen(&mut cluster, 2).await;
        reopen(&mut cluster, 3).await;
        pass_time(WAIT_FOR_VOTERS - MARGIN).await;
        assert_eq!(cluster.leader(), None);
        pass_time(2 * MARGIN).await;
        for _ in 0..writes {
            cluster.put("other", "1").await.unwrap();
        }
        let leader = cluster.replica(cluster.leader().unwrap());
        let point = leader.read_index(MARGIN).await.unwrap();
        reopen(&mut cluster, 1).await;
        let forked = cluster.replica(1);
        let read = forked.wait_committed(point, Duration::from_secs(1)).await;
        assert!(
            matches!(read, Err(ReadError::NotLeader { .. } | ReadError::Deadline(_))),
            "{writes}: {read:?}"
        );
        eventually("the fork is found", || forked.fork().is_some()).await;
        cluster.put("later", "1").await.unwrap();
        pass_time(MARGIN).await;
        assert_has(&forked, "acknowledged", "1");
        assert_eq!((get(&forked, "later"), forked.status().corruption), (None, None));
        assert!(forked.is_quarantined() && leader.is_leader());
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_log_has_gone_back_is_reported_for_replacement() {
    for is_rolled_back in [false, true] {
        let mut cluster = Cluster::new(3).await;
        cluster.form(&[1, 2, 3]).await;
        cluster.put("first", "1").await.unwrap();
        pass_time(Duration::from_secs(1)).await;
        let earlier = log_of(&cluster, 2).state(replica_of(2)).unwrap();
        cluster.put("acknowledged", "1").await.unwrap();
        pass_time(Duration::from_secs(1)).await;
        cluster.kill(2).await;
        if is_rolled_back {
            roll_back(&cluster, 2, earlier);
        }
        cluster.put("missed", "1").await.unwrap();
        reopen(&mut cluster, 2).await;
        assert_all_have_it(&cluster).await;
        let reported = cluster.replica(2).status().corruption;
        assert_eq!(reported.is_some(), is_rolled_back, "{reported:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_lost_tail_waits_for_a_voter_that_its_node_has_discarded() {
    for (start, elects) in [(RESTART, true), (ColdStart::LostTail, false)] {
        let mut cluster = only_the_first_remembers(RESTART).await;
        cluster.cold_starts.insert(1, start);
        cluster.boot(2).await;
        cluster.node(2).tombstone(&[replica_of(2)]);
        reopen(&mut cluster, 1).await;
        reopen(&mut cluster, 3).await;
        pass_time(MARGIN).await;
        let leads = cluster.replica(1).is_leader();
        assert_eq!(leads, elects, "{start:?}");
    }
}
