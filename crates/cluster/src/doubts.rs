//! Finds voters that look caught up, but could not help to form a quorum.
//!
//! A leader's match index stays plausible in a quiet partition long after the link to a voter has broken, or the voter's disk
//! was rolled back. Both voters may well answer the node that assesses the cluster. What the cluster survives is therefore
//! assessed without them. They get no leadership either. The placement of replicas does not use this, because moving
//! them repairs no network.

use std::collections::{BTreeMap, BTreeSet};

use node::Core;
use planner::ObservedCluster;
use proto::peer::NodeReport;
use types::{NodeId, ReplicaId};

/// How long a node must not have heard from another before their link counts as broken.
const BROKEN_AFTER_MS: u64 = 3000;

type Reports = BTreeMap<NodeId, NodeReport>;

/// Reasons not to count on some voters.
#[derive(Default)]
pub(crate) struct Doubts {
    /// Pairs of reachable nodes that cannot reach each other, the lower id first.
    broken_links: BTreeSet<(NodeId, NodeId)>,
    /// The replicas that lack entries which they have acknowledged, with their nodes.
    rolled_back: BTreeMap<ReplicaId, NodeId>,
    /// The replicas that have left their groups because of a fork. Their own nodes report that problem.
    forked: BTreeSet<ReplicaId>,
}

impl Doubts {
    /// Finds those in `reports`. It collects reports once more if a log looks too short.
    pub(crate) async fn confirmed(core: &Core, reports: &Reports) -> Doubts {
        let suspected = Doubts::new(reports, reports);
        if suspected.rolled_back.is_empty() {
            return suspected;
        }
        Doubts::new(reports, &core.collect_reports(&[], false).await)
    }

    /// Finds only the broken links.
    pub(crate) fn of_links(reports: &Reports) -> Doubts {
        Doubts::new(&Reports::new(), reports)
    }

    /// Reports are not taken at one instant, so only `later` ones prove that a log is shorter than its leader has seen it.
    fn new(earlier: &Reports, later: &Reports) -> Doubts {
        let is_running = |node: &NodeId| {
            later
                .get(node)
                .is_some_and(|report| !report.starting && !report.stopping)
        };
        let mut doubts = Doubts::default();
        for (node, report) in later.iter().filter(|(node, _)| is_running(node)) {
            let silent = report
                .silent_peers
                .iter()
                .chain(&report.one_way_peers)
                .filter(|peer| peer.silent_ms >= BROKEN_AFTER_MS);
            let peers = silent.map(|peer| NodeId(peer.node)).filter(is_running);
            doubts
                .broken_links
                .extend(peers.map(|peer| (peer.min(*node), peer.max(*node))));
        }
        let replicas = later.iter().filter(|(node, _)| is_running(node));
        let own: BTreeMap<u64, _> = replicas
            .flat_map(|(_, report)| &report.replicas)
            .map(|replica| (replica.replica, replica))
            .collect();
        let forked = own.values().filter(|replica| replica.forked);
        doubts.forked = forked.map(|replica| ReplicaId(replica.replica)).collect();
        let leaders = earlier
            .values()
            .flat_map(|report| &report.replicas)
            .filter(|replica| replica.leads);
        for leader in leaders {
            // A later leader may have replaced entries that were not committed.
            let is_shorter = |member: &&proto::peer::MemberReport| {
                let acknowledged = member.matched.min(leader.committed);
                own.get(&member.replica)
                    .is_some_and(|replica| replica.last_log.max(replica.applied) < acknowledged)
            };
            let shorter = leader.members.iter().filter(is_shorter);
            doubts
                .rolled_back
                .extend(shorter.map(|member| (ReplicaId(member.replica), NodeId(member.node))));
        }
        doubts
    }

    /// Returns the state in which only voters that can all reach each other, and have their logs, count as caught up.
    pub(crate) fn discount(&self, mut observed: ObservedCluster) -> ObservedCluster {
        for group in observed.partitions.values_mut() {
            let mut members: Vec<(ReplicaId, NodeId)> =
                group.nodes.iter().map(|(id, node)| (*id, *node)).collect();
            // Of two that cannot reach each other, the earlier one is kept.
            members.sort_by_key(|(id, node)| (Some(*node) != group.leader, !group.voters.contains(id)));
            let mut kept: Vec<NodeId> = Vec::new();
            for (id, node) in members {
                let is_cut_off =
                    |other: &NodeId| self.broken_links.contains(&(node.min(*other), node.max(*other)));
                let lacks_log = self.rolled_back.contains_key(&id) || self.forked.contains(&id);
                if lacks_log || kept.iter().any(is_cut_off) {
                    group.caught_up.remove(&id);
                } else if group.caught_up.contains(&id) {
                    kept.push(node);
                }
            }
        }
        observed
    }

    /// Describes them for the cluster's status.
    pub(crate) fn problems(&self) -> Vec<String> {
        let links = self.broken_links.iter();
        let links = links.map(|(a, b)| {
            format!("nodes {a} and {b} cannot reach each other; check the network between them")
        });
        let nodes: BTreeSet<&NodeId> = self.rolled_back.values().collect();
        let nodes = nodes.into_iter().map(|node| {
            format!(
                "node {node} lacks log entries that it has acknowledged, as after a rollback of its disk; stop it, and \
                 replace it with an empty data directory"
            )
        });
        links.chain(nodes).collect()
    }
}

#[cfg(test)]
mod tests {
    use proto::peer::{MemberReport, ReplicaReport, SilentPeer};
    use types::PartitionId;

    use super::*;
    use crate::observe::observed;

    /// Node 1 leads a partition whose three replicas have ten entries.
    fn healthy() -> Reports {
        let member = |id| MemberReport {
            replica: id,
            node: id,
            voter: true,
            matched: 10,
        };
        let report = |node| NodeReport {
            node,
            replicas: vec![ReplicaReport {
                partition: 1,
                replica: node,
                leads: node == 1,
                last_log: 10,
                committed: 10,
                members: (1..=3).filter(|_| node == 1).map(member).collect(),
                ..ReplicaReport::default()
            }],
            ..NodeReport::default()
        };
        (1..=3).map(|node| (NodeId(node), report(node))).collect()
    }

    /// The voters that count and the problems, after a change of node 3's report.
    fn assess(change: impl FnOnce(&mut NodeReport)) -> (Vec<u64>, String) {
        let mut reports = healthy();
        change(reports.get_mut(&NodeId(3)).unwrap());
        let doubts = Doubts::new(&reports, &reports);
        let state = doubts.discount(observed(&reports));
        let counted = state.partitions[&PartitionId(1)].caught_up.iter();
        (counted.map(|id| id.0).collect(), doubts.problems().join("\n"))
    }

    #[test]
    fn only_one_end_of_a_broken_link_counts() {
        let silent = |node, silent_ms| {
            move |report: &mut NodeReport| report.silent_peers.push(SilentPeer { node, silent_ms })
        };
        assert_eq!(assess(silent(1, 1500)), (vec![1, 2, 3], String::new()));
        for peer in [1, 2] {
            let (counted, problems) = assess(silent(peer, 5000));
            assert_eq!(counted, [1, 2]);
            assert!(
                problems.starts_with(&format!("nodes {peer} and 3 cannot")),
                "{problems}"
            );
        }
    }

    #[test]
    fn link_that_works_in_one_direction_is_broken() {
        let (counted, problems) = assess(|report| {
            report.one_way_peers.push(SilentPeer {
                node: 1,
                silent_ms: 5000,
            })
        });
        assert_eq!(counted, [1, 2]);
        assert!(problems.starts_with("nodes 1 and 3 cannot"), "{problems}");
    }

    #[test]
    fn voter_that_has_forked_does_not_count() {
        assert_eq!(assess(|report| report.replicas[0].forked = true).0, [1, 2]);
    }

    #[test]
    fn voter_that_has_lost_entries_does_not_count() {
        let (counted, problems) = assess(|report| report.replicas[0].last_log = 5);
        assert_eq!(counted, [1, 2]);
        assert!(problems.starts_with("node 3 lacks log entries"), "{problems}");
    }
}
