//! Builds this node's status report and collects the reports of all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use machine::record::{ownership, state};
use prost::Message;
use proto::peer::{
    CertificateReport, Kind, MemberReport, NodeReport, ReplicaReport, SilentPeer, StatusAsk, VoterSet,
};
use raft::peer::{PeerState, PeerStatus};
use types::{NodeId, PartitionId, ReplicaId};

use crate::core::Core;
use crate::{fork_guard, request};

/// How long a node may take to report before it counts as unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_millis(800);

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alarm {
    /// The node's data disk is nearly full, so the partitions that it leads reject writes.
    NoSpace,
    /// The node has reported a corrupt or divergent replica that has not been replaced yet.
    Corrupt,
}

/// Returns the alarms that a report implies.
fn alarms(report: &NodeReport) -> Vec<Alarm> {
    let corrupt = !report.differing.is_empty() || !report.broken.is_empty();
    let raised = [(report.disk_full, Alarm::NoSpace), (corrupt, Alarm::Corrupt)];
    raised
        .into_iter()
        .filter_map(|(raised, alarm)| raised.then_some(alarm))
        .collect()
}

/// The certificates in the reports, by expiry. Of a process that has reported to several nodes, the newest counts.
pub fn certificates(reports: &BTreeMap<NodeId, NodeReport>) -> Vec<&CertificateReport> {
    let mut all: Vec<_> = reports.values().flat_map(|report| &report.certificates).collect();
    all.sort_by_key(|certificate| {
        (
            &certificate.name,
            certificate.family,
            std::cmp::Reverse(certificate.not_before_ms),
        )
    });
    all.dedup_by_key(|certificate| (&certificate.name, certificate.family));
    all.sort_by_key(|certificate| certificate.not_after_ms);
    all
}

impl Core {
    /// Builds this node's report for `partitions`, or for all local replicas if the list is empty. `sizes`
    /// includes each replica's size on disk.
    pub fn report(&self, partitions: &[u32], sizes: bool) -> NodeReport {
        let replicas = match partitions {
            [] => self.raft().replicas(),
            some => some
                .iter()
                .filter_map(|id| self.replica(PartitionId(*id)))
                .collect(),
        };
        let peers = self.raft().peers();
        let one_way = peers
            .iter()
            .filter(|peer| peer.one_way_ms > 0)
            .map(|peer| SilentPeer {
                node: peer.node.0,
                silent_ms: peer.one_way_ms,
            });
        let one_way_peers = one_way.collect();
        let silent = peers.into_iter().filter(|peer| peer.state != PeerState::Alive);
        let describe = |peer: PeerStatus| SilentPeer {
            node: peer.node.0,
            silent_ms: peer.silent_ms,
        };
        let mut report = NodeReport {
            node: self.node.0,
            silent_peers: silent.map(describe).collect(),
            one_way_peers,
            replica_problems: [crate::standing::problems(self), self.port_problems.read().clone()].concat(),
            foreign_peer: fork_guard::recent_call(self).unwrap_or_default(),
            replicas: replicas
                .iter()
                .map(|replica| replica_report(replica, sizes))
                .collect(),
            disk_free_bytes: self.disk_guard.free_bytes(),
            disk_full: self.disk_guard.is_full(),
            disk_slow: self.disk_guard.is_slow(),
            stopping: self.is_stopping(),
            starting: !self.is_started(),
            map_revision: self.map_index.read().revision(),
            ..NodeReport::default()
        };
        self.replica_health().report(&mut report);
        self.tls().report(&mut report, self.raft().time_ms());
        self.hooks().for_each(|hooks| hooks.report(&mut report));
        report
    }

    /// Like [`Core::report`], with the optional parts that `request` selects.
    pub(crate) fn detailed_report(&self, request: &StatusAsk) -> NodeReport {
        let mut report = self.report(&request.partitions, request.sizes);
        self.hooks()
            .for_each(|hooks| hooks.report_details(request, &mut report));
        report
    }

    /// Returns this node's active alarms.
    pub fn alarms(&self) -> Vec<Alarm> {
        alarms(&self.report(&[PartitionId::META.0], false))
    }

    /// Returns the alarms of all nodes that respond in time.
    pub async fn cluster_alarms(&self) -> Vec<(NodeId, Alarm)> {
        let reports = self.collect_reports(&[PartitionId::META.0], false).await;
        let of = |(node, report)| alarms(&report).into_iter().map(move |alarm| (node, alarm));
        reports.into_iter().flat_map(of).collect()
    }

    /// Collects the reports of all nodes that respond in time, including this one.
    pub async fn collect_reports(&self, partitions: &[u32], sizes: bool) -> BTreeMap<NodeId, NodeReport> {
        let request = StatusAsk {
            partitions: partitions.to_vec(),
            sizes,
            ..StatusAsk::default()
        };
        self.collect_detailed_reports(&request).await
    }

    /// Like [`Core::collect_reports`], with the optional parts that `request` selects.
    pub async fn collect_detailed_reports(&self, request: &StatusAsk) -> BTreeMap<NodeId, NodeReport> {
        let body = request.encode_to_vec();
        // Use the transport's peer list, which exists even if this node has no map.
        let peers = self.raft().peers().into_iter();
        let others = peers.map(|peer| {
            let node = peer.node;
            let body = body.clone().into();
            async move {
                let response = self
                    .raft()
                    .request(
                        node,
                        Kind::Status,
                        PartitionId::META,
                        body,
                        request::id(),
                        REPORT_TIMEOUT,
                    )
                    .await;
                Some((node, NodeReport::decode(response.ok()?).ok()?))
            }
        });
        let response = futures::future::join_all(others).await;
        let mut reports: BTreeMap<NodeId, NodeReport> = response.into_iter().flatten().collect();
        reports.insert(self.node, self.detailed_report(request));
        reports
    }
}

/// Converts one of a group's voter sets.
pub fn voter_set(voters: &[ReplicaId]) -> VoterSet {
    VoterSet {
        replicas: voters.iter().map(|id| id.0).collect(),
    }
}

fn replica_report(replica: &raft::Replica, sizes: bool) -> ReplicaReport {
    let status = replica.status();
    let mut members = Vec::new();
    let mut written_bytes = 0;
    let mut received_bytes = 0;
    if status.is_leader {
        // A read error is ignored here, because the apply loop detects it.
        let view = replica.view();
        written_bytes = state::read(&*view).map_or(0, |state| state.written_bytes);
        let transfer = ownership::read(&*view).ok().and_then(|record| record.transfer);
        received_bytes = transfer.map_or(0, |transfer| transfer.received_bytes);
        let both = [(true, &status.voters), (false, &status.learners)];
        for (voter, list) in both {
            members.extend(list.iter().map(|(id, node)| MemberReport {
                replica: id.0,
                node: node.0,
                voter,
                matched: status.matched.get(id).copied().unwrap_or(0),
            }));
        }
    }
    let is_changing = status.is_joint || status.quorums != status.committed_quorums;
    let sets = status.quorums.iter().chain(&status.committed_quorums);
    let joint = sets.filter(|_| status.is_leader && is_changing);
    ReplicaReport {
        joint_configs: joint.map(|voters| voter_set(voters)).collect(),
        partition: replica.partition().0,
        replica: replica.replica_id().0,
        leader_node: status.leader.map_or(0, |(_, node)| node.0),
        leads: status.is_leader,
        term: status.term,
        last_log: status.last_log,
        committed: status.committed,
        applied: status.applied,
        size_bytes: if sizes { replica.store().size_bytes() } else { 0 },
        members,
        written_bytes,
        received_bytes,
        forked: replica.fork().is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_derived_from_the_report() {
        let mut report = NodeReport::default();
        assert!(alarms(&report).is_empty());
        report.broken = vec![7];
        assert_eq!(alarms(&report), [Alarm::Corrupt]);
        report.disk_full = true;
        assert_eq!(alarms(&report), [Alarm::NoSpace, Alarm::Corrupt]);
        report.broken.clear();
        report.differing = vec![8];
        assert_eq!(alarms(&report), [Alarm::NoSpace, Alarm::Corrupt]);
    }
}
