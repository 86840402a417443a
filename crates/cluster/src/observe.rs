//! Merges the nodes' status reports into the observed state that the planner takes as input.

use std::collections::{BTreeMap, BTreeSet};

use planner::presence::Silences;
use planner::{ObservedCluster, ObservedPartition};
use proto::peer::{NodeReport, VoterSet};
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
                joint_configs: replica.joint_configs.iter().map(replica_ids).collect(),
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
                group.nodes.insert(id, NodeId(member.node));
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

fn replica_ids(voters: &VoterSet) -> BTreeSet<ReplicaId> {
    voters.replicas.iter().copied().map(ReplicaId).collect()
}

/// For how long each reachable node has not heard from its silent peers.
pub(crate) fn silences(reports: &BTreeMap<NodeId, NodeReport>) -> Silences {
    let of = |report: &NodeReport| {
        let peers = report.silent_peers.iter();
        peers.map(|peer| (NodeId(peer.node), peer.silent_ms)).collect()
    };
    reports.iter().map(|(node, report)| (*node, of(report))).collect()
}

/// Drops the claims of leaders that have lost their quorum. Such a replica still considers itself the leader, but can serve
/// nothing.
pub fn without_stale_leaders(mut reports: BTreeMap<NodeId, NodeReport>) -> BTreeMap<NodeId, NodeReport> {
    let reachable: BTreeSet<u64> = reports.keys().map(|node| node.0).collect();
    for replica in reports.values_mut().flat_map(|report| &mut report.replicas) {
        let voters = replica.members.iter().filter(|member| member.voter);
        let reachable_voters = voters.clone().filter(|voter| reachable.contains(&voter.node));
        replica.leads &= 2 * reachable_voters.count() > voters.count();
    }
    reports
}

#[cfg(test)]
mod tests;
