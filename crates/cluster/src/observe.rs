//! Merges the nodes' status reports into the observed state that the planner takes as input.

use std::collections::BTreeMap;

use planner::{ObservedCluster, ObservedPartition};
use proto::peer::NodeReport;
use types::limits::TRANSFER_LAG_ENTRIES;
use types::{NodeId, PartitionId, ReplicaId};

/// Builds the observed state from the reports of all reachable nodes. If two replicas claim to lead a
/// partition, the one with the higher term wins. Within a term the higher replica id wins, because the other
/// cannot commit.
pub fn observed(reports: &BTreeMap<NodeId, NodeReport>) -> ObservedCluster {
    let mut state = ObservedCluster::default();
    let mut leaders: BTreeMap<PartitionId, (u64, u64)> = BTreeMap::new();
    // Moving leaders off a slow disk helps only if some healthy node can take them.
    let is_healthy =
        |report: &NodeReport| !(report.disk_slow || report.disk_full || report.stopping || report.starting);
    let any_healthy = reports.values().any(is_healthy);
    for (node, report) in reports {
        state.alive.insert(*node);
        if report.disk_full || report.stopping || report.disk_slow && any_healthy {
            state.avoid_leaders.insert(*node);
        }
        if report.disk_full {
            state.full.insert(*node);
        }
        state
            .corrupt
            .extend(report.broken.iter().map(|id| ReplicaId(*id)));
        for replica in report.replicas.iter().filter(|replica| replica.leads) {
            let partition = PartitionId(replica.partition);
            let leader = leaders.entry(partition).or_default();
            if (replica.term, replica.replica) < *leader {
                continue;
            }
            *leader = (replica.term, replica.replica);
            let mut group = ObservedPartition {
                leader: Some(*node),
                ..ObservedPartition::default()
            };
            group.caught_up.insert(ReplicaId(replica.replica));
            for member in &replica.members {
                let id = ReplicaId(member.replica);
                let set = if member.voter {
                    &mut group.voters
                } else {
                    &mut group.learners
                };
                set.insert(id);
                // The match index may date from before the node became unreachable or restarted.
                let member_report = reports.get(&NodeId(member.node));
                let up = member_report.is_some_and(|member_report| !member_report.starting);
                let within_lag =
                    member.matched + TRANSFER_LAG_ENTRIES >= replica.last_log && member.matched > 0;
                if within_lag && up {
                    group.caught_up.insert(id);
                }
            }
            state.partitions.insert(partition, group);
        }
    }
    state
}

#[cfg(test)]
mod tests;
