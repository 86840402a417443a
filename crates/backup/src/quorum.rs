//! Tells a partition that has lost its quorum from one that is only electing a leader.

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{Partition, Replica};
use node::Core;
use proto::peer::NodeReport;
use types::{NodeId, PartitionId};

/// Returns the data partitions among `suspects` that a set may lack, because no majority of their voters is running.
pub(crate) async fn without_quorum(core: &Core, suspects: &[u32]) -> BTreeSet<PartitionId> {
    if suspects.is_empty() {
        return BTreeSet::new();
    }
    let reports = core.collect_reports(suspects, false).await;
    let map = core.map();
    let is_lost = |id: &PartitionId| {
        *id != PartitionId::META
            && map
                .partition(*id)
                .is_some_and(|found| !has_majority(found, &reports))
    };
    suspects
        .iter()
        .copied()
        .map(PartitionId)
        .filter(is_lost)
        .collect()
}

fn has_majority(partition: &Partition, reports: &BTreeMap<NodeId, NodeReport>) -> bool {
    let is_running = |voter: &&Replica| {
        let report = reports.get(&NodeId(voter.node));
        report.is_some_and(|report| !report.broken.contains(&voter.id))
    };
    let voters = partition.replicas.iter().filter(|replica| replica.voter);
    2 * voters.clone().filter(is_running).count() > voters.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reachable_and_intact_voters_count() {
        let replica = |node: u64| Replica {
            id: 10 * node,
            node,
            voter: node <= 3,
            ..Replica::default()
        };
        let partition = Partition {
            replicas: (1..=4).map(replica).collect(),
            ..Partition::default()
        };
        let check = |nodes: &[u64], broken: &[u64]| {
            let report = NodeReport {
                broken: broken.to_vec(),
                ..NodeReport::default()
            };
            let reports = nodes.iter().map(|node| (NodeId(*node), report.clone()));
            has_majority(&partition, &reports.collect())
        };
        assert!(check(&[1, 3], &[]) && check(&[1, 2, 3], &[20]));
        assert!(!check(&[1, 4], &[]) && !check(&[1, 2], &[20]));
    }
}
