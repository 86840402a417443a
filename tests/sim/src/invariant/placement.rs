//! The cluster's own changes to its groups keep the invariants *Target*, *Add first*, *Zones* and *Authority*.
//!
//! This module reads each group's configurations from its committed log, and [`checker::membership`] judges them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use checker::membership::{Voter, check_add_first, check_authority, check_target, check_zones};
use machine::record::meta::{ClusterMap, NodeState, Presence};
use parking_lot::Mutex;
use prost::Message;
use proto::peer::entry::Payload;
use proto::peer::{Entry, Membership};
use types::{PartitionId, ReplicaId};

use super::{ClusterView, Invariant, OpenReplica, is_on_a_disk};
use crate::controller::Controller;
use crate::layout::Promises;

/// The number of entries that a replica that has caught up may still lack.
const MAX_LAG_ENTRIES: u64 = 200;

/// What the simulated operator has done, which the cluster may not do by itself.
#[derive(Debug, Default)]
pub struct Operator {
    /// Whether the operator has left the number of nodes and the placement alone since the cluster last converged.
    pub is_idle: bool,
    /// The nodes whose machines were destroyed.
    pub destroyed: BTreeSet<u64>,
    /// The nodes whose removal has been requested.
    pub removed: BTreeSet<u64>,
    /// Whether the recovery of a partition has been requested.
    pub has_recovered: bool,
}

/// The committed configurations of all groups.
pub struct Placement {
    controllers: Vec<Arc<Controller>>,
    operator: Arc<Mutex<Operator>>,
    promises: Promises,
    /// The zone of each node that has run.
    zones: BTreeMap<u64, String>,
    /// The nodes that the cluster has given up on at some time.
    given_up: BTreeSet<u64>,
    groups: BTreeMap<PartitionId, Group>,
}

/// The configurations are unknown after entries that were purged before they could be read.
#[derive(Default)]
struct Group {
    /// The last index read.
    index: u64,
    latest: Option<Membership>,
    /// The latest configuration that was not a joint one.
    settled: Option<Membership>,
}

impl Invariant for Placement {
    fn name(&self) -> &'static str {
        "placement"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        for node in 0..self.controllers.len() {
            if let Some(core) = self.controllers[node].core() {
                let zone = &self.controllers[node].zone;
                self.zones.entry(core.node_id().0).or_insert_with(|| zone.clone());
                self.check_map(&core.map())?;
            }
        }
        for open in view.changed {
            let mut group = self.groups.remove(&open.partition).unwrap_or_default();
            self.check_log(view, open, &mut group)?;
            self.groups.insert(open.partition, group);
        }
        Ok(())
    }
}

impl Placement {
    pub fn new(
        controllers: Vec<Arc<Controller>>,
        operator: Arc<Mutex<Operator>>,
        promises: Promises,
    ) -> Placement {
        Placement {
            controllers,
            operator,
            promises,
            zones: BTreeMap::new(),
            given_up: BTreeSet::new(),
            groups: BTreeMap::new(),
        }
    }

    fn check_map(&mut self, map: &ClusterMap) -> Result<(), String> {
        let operator = self.operator.lock();
        for node in &map.nodes {
            let is_removed = node.state() == NodeState::Removed;
            if is_removed && !operator.removed.contains(&node.id) {
                return Err(format!(
                    "Authority: node {} was removed without a request",
                    node.id
                ));
            }
            if is_removed || node.presence() != Presence::Present {
                self.given_up.insert(node.id);
            }
        }
        match map.moves().iter().find(|entry| entry.recovery.is_some()) {
            Some(entry) if !operator.has_recovered => Err(format!(
                "Authority: partition {} is recovered without a request",
                entry.source
            )),
            _ => Ok(()),
        }
    }

    /// Checks the configurations that `open` is the first to have committed.
    fn check_log(&self, view: &ClusterView<'_>, open: &OpenReplica, group: &mut Group) -> Result<(), String> {
        while group.index < open.status.committed {
            group.index += 1;
            let stored = view.hosts[open.host_index]
                .disk
                .entry(open.replica, group.index, false);
            match stored.and_then(|data| Entry::decode(data).ok()?.payload) {
                Some(Payload::Membership(next)) => {
                    self.check_change(view, open.partition, group, &next)
                        .map_err(|text| {
                            format!(
                                "{text}, at index {} of partition {}: from {:?} to {next:?}",
                                group.index, open.partition, group.settled
                            )
                        })?;
                    if next.configs.len() == 1 {
                        group.settled = Some(next.clone());
                    }
                    group.latest = Some(next);
                }
                Some(Payload::Normal(_) | Payload::Blank(_)) => {}
                None => {
                    group.latest = None;
                    group.settled = None;
                }
            }
        }
        Ok(())
    }

    fn check_change(
        &self,
        view: &ClusterView<'_>,
        partition: PartitionId,
        group: &Group,
        next: &Membership,
    ) -> Result<(), String> {
        let has_lost_data = |replica: u64| view.lost.contains(&ReplicaId(replica));
        let holds = |replica: u64, index: u64| {
            has_lost_data(replica) || is_on_a_disk(view, partition, ReplicaId(replica), index, |_| true)
        };
        let after = self.voter_sets(view, next);
        if let Some(latest) = &group.latest {
            let before = self.voter_sets(view, latest);
            check_authority(&before, |replica| holds(replica, group.index))?;
            let recent = group.index.saturating_sub(MAX_LAG_ENTRIES).max(1);
            check_add_first(&before, &after, |replica| holds(replica, recent))?;
        }
        let operator = self.operator.lock();
        let (Some(settled), [after], true) = (&group.settled, &after[..], operator.is_idle) else {
            return Ok(());
        };
        let before = self.voter_sets(view, settled).concat();
        // A corrupt replica has to leave first, because its node may be the only one that can take its replacement.
        let drops_corrupt = settled.members.iter().any(|member| {
            let is_corrupt = has_lost_data(member.replica) && !operator.destroyed.contains(&member.node);
            is_corrupt && after.iter().all(|voter| voter.replica != member.replica)
        });
        if !drops_corrupt {
            check_target(&before, after, self.promises.of(partition).voters)?;
        }
        check_zones(&before, after)
    }

    fn voter_sets(&self, view: &ClusterView<'_>, membership: &Membership) -> Vec<Vec<Voter>> {
        let voter = |replica: &u64| {
            let member = membership
                .members
                .iter()
                .find(|member| member.replica == *replica);
            let node = member.map_or(0, |member| member.node);
            Voter {
                replica: *replica,
                zone: self.zones.get(&node).cloned().unwrap_or_default(),
                has_failed: self.given_up.contains(&node) || view.lost.contains(&ReplicaId(*replica)),
            }
        };
        let sets = membership.configs.iter();
        sets.map(|set| set.replicas.iter().map(voter).collect()).collect()
    }
}
