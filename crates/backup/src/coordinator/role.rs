//! Decides which node coordinates the snapshot jobs.
//!
//! That is the meta leader, if it has a repository. Otherwise it could not publish a set, so the first reachable node
//! with a repository stands in. If there is none, the leader coordinates after all, so that the open jobs fail and do
//! not hold up moves for ever. Two nodes may both coordinate for a moment, which is as harmless as a deposed leader.

use std::collections::BTreeMap;

use machine::record::snapshot as records;
use node::Core;
use proto::peer::NodeReport;
use types::{NodeId, PartitionId};

/// A node's part in coordinating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Coordinator,
    /// It may have to take over without a change of the leader or of the records.
    Standby,
    Idle,
}

/// Finds this node's role. While the leader has a repository, that takes one round of reports per term.
pub(super) struct RoleFinder {
    has_repository: bool,
    /// The last term of the meta partition whose leader was found to have a repository.
    settled_term: Option<u64>,
}

/// Returns `None` if the leader has not answered.
fn choose(leader: NodeId, reports: &BTreeMap<NodeId, NodeReport>) -> Option<NodeId> {
    if reports.get(&leader)?.takes_snapshots {
        return Some(leader);
    }
    let first = reports.iter().find(|(_, report)| report.takes_snapshots);
    Some(first.map_or(leader, |(node, _)| *node))
}

/// Whether this node, which has a repository, is the coordinator.
pub(super) async fn is_coordinator(core: &Core) -> bool {
    core.leads(PartitionId::META) || RoleFinder::new(true).ask(core).await == Role::Coordinator
}

impl RoleFinder {
    pub(super) fn new(has_repository: bool) -> RoleFinder {
        RoleFinder {
            has_repository,
            settled_term: None,
        }
    }

    pub(super) async fn find(&mut self, core: &Core) -> Role {
        let Some(replica) = core.replica(PartitionId::META) else {
            return Role::Idle;
        };
        let leads = replica.is_leader();
        if leads && self.has_repository {
            return Role::Coordinator;
        }
        let is_settled = self.settled_term == Some(replica.log_indexes().term);
        if is_settled || !(leads || self.has_repository) || !self.has_work(core) {
            return Role::Idle;
        }
        self.ask(core).await
    }

    /// Whether there is an open job, or a schedule that this node could serve.
    fn has_work(&self, core: &Core) -> bool {
        let found = core.read_meta(|view| {
            let is_open = records::jobs(view)?.iter().any(|job| !job.state().is_terminal());
            Ok(is_open || (self.has_repository && !records::schedules(view)?.is_empty()))
        });
        matches!(found, Ok(Some(true)))
    }

    async fn ask(&mut self, core: &Core) -> Role {
        let Some(replica) = core.replica(PartitionId::META) else {
            return Role::Idle;
        };
        let term = replica.log_indexes().term;
        let Some((_, leader)) = replica.leader() else {
            return Role::Standby;
        };
        let reports = core.collect_reports(&[PartitionId::META.0], false).await;
        if reports.get(&leader).is_some_and(|report| report.takes_snapshots) {
            self.settled_term = Some(term);
        }
        if choose(leader, &reports) == Some(core.node_id()) {
            Role::Coordinator
        } else {
            Role::Standby
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_node_with_a_repository_stands_in_for_a_leader_without_one() {
        let coordinator = |leader, repositories: [bool; 3]| {
            let report = |takes_snapshots| NodeReport {
                takes_snapshots,
                ..NodeReport::default()
            };
            let reports = (1..).map(NodeId).zip(repositories.map(report)).collect();
            choose(NodeId(leader), &reports).map(|node| node.0)
        };
        assert_eq!(coordinator(3, [true, true, true]), Some(3));
        assert_eq!(coordinator(1, [false, true, true]), Some(2));
        assert_eq!(coordinator(2, [false, false, false]), Some(2));
        assert_eq!(coordinator(4, [true, true, true]), None);
    }
}
