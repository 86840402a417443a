//! Transfers leaderships before shutdown, so that clients do not have to wait for elections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use types::limits::TRANSFER_LAG_ENTRIES;
use types::{NodeId, ReplicaId};

use crate::core::Core;

/// Transfers every partition led here that has an eligible target. Waits at most `limit`.
pub(crate) async fn transfer_leaderships(core: &Arc<Core>, limit: Duration) {
    let mut led = core.led_by_node();
    let moves = core.led_here().into_iter().map(|replica| {
        let targets = transfer_targets(&replica, &mut led);
        async move { replica.transfer_leader_to_any(targets).await }
    });
    if tokio::time::timeout(limit, futures::future::join_all(moves))
        .await
        .is_err()
    {
        tracing::warn!("timed out transferring leaderships before shutdown");
    }
}

/// Returns the other voters that have caught up, in the order in which to try them.
fn transfer_targets(replica: &raft::Replica, led: &mut BTreeMap<NodeId, usize>) -> Vec<ReplicaId> {
    let status = replica.status();
    let matched = |id: &ReplicaId| status.matched.get(id).copied().unwrap_or(0);
    let voters = status.voters.iter().copied();
    let heirs = voters
        .filter(|(id, _)| *id != replica.replica_id())
        .filter(|(id, _)| matched(id) > 0 && matched(id) + TRANSFER_LAG_ENTRIES >= status.last_log)
        .collect();
    order_by_load(heirs, led)
}

/// Orders the targets by how many partitions their nodes lead, and counts this partition for the first.
/// Otherwise the balancer would move the leaders again, and clients would see a second pause.
fn order_by_load(mut targets: Vec<(ReplicaId, NodeId)>, led: &mut BTreeMap<NodeId, usize>) -> Vec<ReplicaId> {
    targets.sort_by_key(|(_, node)| led.get(node).copied().unwrap_or(0));
    if let Some((_, node)) = targets.first() {
        *led.entry(*node).or_default() += 1;
    }
    targets.into_iter().map(|(id, _)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderships_are_spread_evenly() {
        let nodes = [NodeId(1), NodeId(3)];
        let mut led = BTreeMap::from([(NodeId(1), 6), (NodeId(2), 5), (NodeId(3), 5)]);
        for partition in 0..5 {
            let targets = nodes.map(|node| (ReplicaId(10 * partition + node.0), node));
            let order = order_by_load(targets.to_vec(), &mut led);
            assert_eq!(order.len(), 2, "the other target must remain as a fallback");
            let difference = led[&nodes[0]].abs_diff(led[&nodes[1]]);
            assert!(difference <= 1, "{led:?}");
        }
        assert_eq!(led.values().sum::<usize>(), 21);
    }
}
