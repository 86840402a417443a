//! Keeps the balancer from retrying a node that has failed to take a leadership.
//!
//! A failed transfer stalls its partition until the next election, and its cause need not show in any report.

use std::collections::BTreeMap;

use planner::ObservedCluster;
use types::NodeId;

/// Bounds of the exponential backoff.
const MIN_BACKOFF_MS: u64 = 4000;
const MAX_BACKOFF_MS: u64 = 10 * 60 * 1000;

/// The nodes whose latest transfer has failed.
#[derive(Default)]
pub(crate) struct FailedTargets(BTreeMap<NodeId, Backoff>);

struct Backoff {
    length_ms: u64,
    until_ms: u64,
}

impl FailedTargets {
    /// Records the outcome of a transfer to `node`. Those of one pass count once.
    pub(crate) fn record(&mut self, node: NodeId, has_succeeded: bool, now_ms: u64) {
        if has_succeeded {
            self.0.remove(&node);
            return;
        }
        let length_ms = match self.0.get(&node) {
            Some(earlier) if earlier.until_ms > now_ms => return,
            Some(earlier) => (earlier.length_ms * 4).min(MAX_BACKOFF_MS),
            None => MIN_BACKOFF_MS,
        };
        let until_ms = now_ms + length_ms;
        self.0.insert(node, Backoff { length_ms, until_ms });
    }

    /// Makes the nodes that must wait no targets. They keep what they lead, and still relieve a node that must not lead.
    pub(crate) fn exclude(&self, observed: &mut ObservedCluster, now_ms: u64) {
        let must_wait = |node: &NodeId| self.0.get(node).is_some_and(|backoff| backoff.until_ms > now_ms);
        for group in observed.partitions.values_mut() {
            if group
                .leader
                .is_none_or(|leader| !observed.avoid_leaders.contains(&leader))
            {
                group
                    .caught_up
                    .retain(|replica| !group.nodes.get(replica).is_some_and(must_wait));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use planner::ObservedPartition;
    use types::{PartitionId, ReplicaId};

    use super::*;

    #[test]
    fn a_node_that_keeps_failing_is_tried_ever_more_rarely() {
        let is_target = |failed: &FailedTargets, now_ms| {
            let group = ObservedPartition {
                nodes: [(ReplicaId(7), NodeId(2))].into(),
                caught_up: [ReplicaId(7)].into(),
                ..ObservedPartition::default()
            };
            let mut observed = ObservedCluster::default();
            observed.partitions.insert(PartitionId(1), group);
            failed.exclude(&mut observed, now_ms);
            !observed.partitions[&PartitionId(1)].caught_up.is_empty()
        };
        let mut failed = FailedTargets::default();
        let mut attempts = Vec::new();
        for second in 0..1000 {
            if is_target(&failed, second * 1000) {
                attempts.push(second);
                (0..3).for_each(|_| failed.record(NodeId(2), false, second * 1000));
            }
        }
        assert_eq!(attempts, [0, 4, 20, 84, 340, 940]);
        failed.record(NodeId(2), true, 1_000_000);
        assert!(is_target(&failed, 1_000_000));
    }
}
