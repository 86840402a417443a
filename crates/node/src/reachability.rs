//! Finds the partitions whose leader this node cannot reach, so that it fails `/readyz` instead of requests.
//!
//! A broken link between a follower and its leader causes no election, because the other voters still hear the leader.
//! Forwarding through one of them would not help: the local replica, which serves reads and watches, still gets no entries.
//!
//! The evidence is the state of the link, which is pinged whether or not a group is quiescent. A link counts as broken only
//! after longer than it takes to replace a leader that has died.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proto::peer::NodeReport;
use types::{NodeId, PartitionId};

use crate::core::Core;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of maximum election timeouts after which a link counts as broken.
const BROKEN_AFTER_ELECTIONS: u64 = 3;
/// The least time after which it does, which is several intervals between pings.
const MIN_BROKEN_AFTER_MS: u64 = 3000;

/// Keeps [`crate::leaders::Leaders::unreachable`] current. Runs forever.
pub(crate) async fn run(core: Arc<Core>, election_max_ms: u64) {
    let broken_after_ms = MIN_BROKEN_AFTER_MS.max(BROKEN_AFTER_ELECTIONS * election_max_ms);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let peers = core.raft().peers().into_iter();
        let cut_off = peers.filter(|peer| peer.silent_ms.max(peer.one_way_ms) >= broken_after_ms);
        let partitions = led_from(&core, &cut_off.map(|peer| peer.node).collect()).await;
        core.leaders().set_unreachable(partitions);
    }
}

/// The partitions that serve requests and have their leader on one of `nodes`.
async fn led_from(core: &Core, nodes: &BTreeSet<NodeId>) -> BTreeSet<u32> {
    if nodes.is_empty() {
        return BTreeSet::new();
    }
    let map = core.map();
    let (local, remote): (Vec<u32>, Vec<u32>) = map
        .partitions
        .iter()
        .filter(|partition| {
            partition
                .replicas
                .iter()
                .any(|replica| nodes.contains(&NodeId(replica.node)))
        })
        .map(|partition| partition.id)
        .filter(|id| *id == PartitionId::META.0 || map.has_slots(*id))
        .partition(|id| core.is_local(PartitionId(*id)));
    let mut found = BTreeSet::new();
    // Without a replica, the cached leader may have been replaced long ago.
    if !remote.is_empty() {
        let reports = core.collect_reports(&remote, false).await;
        let of_others = reports.values().filter(|report| report.node != core.node_id().0);
        found.extend(of_others.flat_map(|report| follows(report, nodes)));
    }
    let is_led_there = |id: &u32| {
        core.leader(PartitionId(*id))
            .is_some_and(|(node, _)| nodes.contains(&node))
    };
    found.extend(local.into_iter().filter(is_led_there));
    found
}

/// The partitions in which a peer follows a leader on one of `nodes`, and hears from it. A partition that has lost its
/// quorum is not among them, since no other node would serve it either.
fn follows(report: &NodeReport, nodes: &BTreeSet<NodeId>) -> Vec<u32> {
    let is_heard = |node: u64| report.silent_peers.iter().all(|peer| peer.node != node);
    let replicas = report.replicas.iter();
    replicas
        .filter(|replica| nodes.contains(&NodeId(replica.leader_node)) && is_heard(replica.leader_node))
        .map(|replica| replica.partition)
        .collect()
}

#[cfg(test)]
mod tests {
    use proto::peer::{ReplicaReport, SilentPeer};

    use super::*;

    #[test]
    fn only_a_leader_that_the_peer_hears_counts() {
        let replica = |partition, leader_node| ReplicaReport {
            partition,
            leader_node,
            ..ReplicaReport::default()
        };
        let report = NodeReport {
            replicas: vec![replica(10, 1), replica(20, 2), replica(30, 3), replica(40, 0)],
            silent_peers: vec![SilentPeer {
                node: 2,
                silent_ms: 5000,
            }],
            ..NodeReport::default()
        };
        assert_eq!(follows(&report, &[NodeId(1), NodeId(2)].into()), [10]);
    }
}
