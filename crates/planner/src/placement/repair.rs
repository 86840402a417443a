//! Brings each partition to its number of voters, all on nodes that stay.
//!
//! A pass plans one kind of repair for a partition, and the next kind once that has been committed.

use machine::record::meta::{NodeState, Partition, Presence, Replica};
use types::limits::REPLICATION_FACTOR;
use types::{NodeId, PartitionId, ReplicaId};

use super::choose::Vacancy;
use super::{Obstacle, Planning, has_arrived, is_converged, is_meta, replica_on};
use crate::input::ObservedPartition;
use crate::zones::{voter_nodes, without};

impl Planning<'_> {
    pub(super) fn repair_all(&mut self) {
        let observed = self.observed;
        let partitions = self.map.partitions.iter();
        let mut led: Vec<(&Partition, &ObservedPartition)> = partitions
            .filter_map(|partition| Some((partition, observed.led_group(partition.id)?)))
            .collect();
        led.sort_by_key(|(partition, group)| {
            let healthy = group.voters.iter().filter(|id| observed.is_healthy(group, **id));
            let margin = healthy.count().saturating_sub(group.voters.len() / 2);
            (!is_meta(partition), margin)
        });
        for (partition, group) in led {
            if self.in_flight >= self.policy.changes_in_flight {
                break;
            }
            self.in_flight += usize::from(self.repair(partition, group));
        }
    }

    /// Returns whether it has planned anything, as do the functions that it calls.
    fn repair(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        self.remove_corrupt(partition, group)
            || self.cancel_addition(partition, group)
            || self.finish_move(partition, group)
            || self.update_learners(partition)
            || self.add_missing(partition, group)
            || self.remove_surplus(partition, group)
            || self.replace_leaving(partition, group)
    }

    fn record_obstacle(&mut self, partition: &Partition, obstacle: Obstacle) {
        let waiting = self.obstacles.entry(obstacle).or_default();
        if waiting.last() != Some(&PartitionId(partition.id)) {
            waiting.push(PartitionId(partition.id));
        }
    }

    /// Whether a replica's node has failed, and has not just come back.
    fn is_gone(&self, replica: &Replica) -> bool {
        let node = NodeId(replica.node);
        self.topology.has_failed(node) && !self.observed.alive.contains(&node)
    }

    fn must_leave(&self, replica: &Replica) -> bool {
        self.is_gone(replica) || !self.topology.is_active(NodeId(replica.node))
    }

    fn reason_to_leave(&self, replica: &Replica) -> &'static str {
        if self.is_gone(replica) {
            "node is lost"
        } else if self.must_leave(replica) {
            "node is draining"
        } else {
            "too many voters"
        }
    }

    fn remove_corrupt(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let mut replicas = partition.replicas.iter();
        let corrupt = replicas.find(|replica| self.observed.corrupt.contains(&ReplicaId(replica.id)));
        let Some(replica) = corrupt.filter(|replica| has_quorum_without(group, replica)) else {
            return false;
        };
        self.remove(partition, replica, "replica is corrupt");
        true
    }

    /// Gives up a new replica or a promotion that may never catch up, or that is no longer needed.
    fn cancel_addition(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let reason = |replica: &Replica| {
            let is_pending = !group.voters.contains(&ReplicaId(replica.id));
            let Some(old) = partition.replicas.iter().find(|old| old.id == replica.replaces) else {
                let is_leaving = !self.topology.is_active(NodeId(replica.node));
                let is_added =
                    partition.replacement_for(replica.id).is_none() && (replica.voter || !is_meta(partition));
                return (is_pending && is_leaving && is_added).then(|| self.reason_to_leave(replica));
            };
            let can_stay = !self.must_leave(old);
            if self.must_leave(replica) {
                let can_return = can_stay && group.caught_up.contains(&ReplicaId(old.id));
                return (is_pending || can_return).then(|| self.reason_to_leave(replica));
            }
            let is_back = can_stay && self.topology.presence(NodeId(old.node)) == Presence::Lost;
            (is_back && !has_arrived(group, replica)).then_some("the lost node is back")
        };
        let mut replicas = partition.replicas.iter();
        let Some((replica, reason)) = replicas.find_map(|replica| Some((replica, reason(replica)?))) else {
            return false;
        };
        self.remove_voter(partition, replica, reason);
        true
    }

    /// Removes a replica whose replacement has caught up, and votes if it should.
    fn finish_move(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let is_ready = |replacement: &Replica| {
            let id = ReplicaId(replacement.id);
            group.caught_up.contains(&id) && group.voters.contains(&id) == replacement.voter
        };
        let mut replicas = partition.replicas.iter();
        let replaced = replicas.find(|replica| partition.replacement_for(replica.id).is_some_and(is_ready));
        let Some(replica) = replaced.filter(|replica| has_quorum_without(group, replica)) else {
            return false;
        };
        self.remove(partition, replica, "move completed");
        true
    }

    /// Gives every active node a replica of the meta partition, and takes those of destroyed nodes away.
    fn update_learners(&mut self, partition: &Partition) -> bool {
        if !is_meta(partition) {
            return false;
        }
        for node in &self.map.nodes {
            match (node.state(), replica_on(partition, NodeId(node.id))) {
                (NodeState::Active, None) => {
                    self.add(partition, NodeId(node.id), false, "node has no meta replica")
                }
                (NodeState::Removed, Some(replica)) if !replica.voter => {
                    self.remove(partition, replica, "node was removed");
                }
                _ => continue,
            }
            return true;
        }
        false
    }

    fn add_missing(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let before = voter_nodes(partition);
        let target = self.targets.of(partition);
        if before.len() >= target {
            return false;
        }
        let mut after = before.clone();
        while after.len() < target {
            let vacancy = Vacancy {
                partition,
                group,
                before: &before,
                others: &after,
                is_repair: false,
            };
            let Some(candidate) = self.choose_node(vacancy) else {
                self.record_obstacle(partition, Obstacle::NoNode);
                break;
            };
            after.push(candidate.node);
        }
        // Any voter helps a small group. A fourth alone tolerates no more failures, and can make a zone's loss fatal.
        if before.len() >= REPLICATION_FACTOR {
            if after.len() < target {
                return false;
            }
            if self.topology.weakens(&before, &after) {
                self.record_obstacle(partition, Obstacle::Zones);
                return false;
            }
        }
        for node in &after[before.len()..] {
            self.add_voter(partition, *node, "too few voters");
        }
        after.len() > before.len()
    }

    /// Removes the voters beyond the target, once all others have caught up.
    fn remove_surplus(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let before = voter_nodes(partition);
        let target = self.targets.of(partition).max(1);
        if before.len() <= target || partition.is_moving() || !is_converged(partition, group) {
            return false;
        }
        let mut remaining = before.clone();
        let mut surplus = Vec::new();
        while remaining.len() > target {
            let chosen = self.choose_surplus(partition, group, &before, &remaining);
            let is_removable =
                |replica: &&Replica| !self.policy.frozen || !self.topology.is_active(NodeId(replica.node));
            let Some(replica) = chosen.filter(is_removable) else {
                break;
            };
            remaining = without(&remaining, NodeId(replica.node));
            surplus.push(replica);
        }
        let mut staying = remaining.iter().filter_map(|node| replica_on(partition, *node));
        if !staying.all(|replica| group.caught_up.contains(&ReplicaId(replica.id))) {
            return false;
        }
        for replica in &surplus {
            self.remove_voter(partition, replica, self.reason_to_leave(replica));
        }
        !surplus.is_empty()
    }

    /// Replaces one voter whose node is lost or draining, a lost one first.
    fn replace_leaving(&mut self, partition: &Partition, group: &ObservedPartition) -> bool {
        let before = voter_nodes(partition);
        let has_surplus = before.len() > self.targets.of(partition);
        let leaving = partition
            .final_voters()
            .filter(|replica| self.is_gone(replica) || (self.must_leave(replica) && !has_surplus));
        let Some(old) = leaving.min_by_key(|replica| !self.is_gone(replica)) else {
            return false;
        };
        let vacancy = Vacancy {
            partition,
            group,
            before: &before,
            others: &without(&before, NodeId(old.node)),
            is_repair: self.is_gone(old),
        };
        match self.choose_node(vacancy) {
            None => self.record_obstacle(partition, Obstacle::NoNode),
            // An operator who drains the last node of a zone has decided to do without it.
            Some(candidate) if candidate.weakens && self.has_safe_node(vacancy) => {
                self.record_obstacle(partition, Obstacle::Zones);
            }
            Some(candidate)
                if vacancy.is_repair
                    && self
                        .topology
                        .gives_away_majority(&before, NodeId(old.node), candidate.node) =>
            {
                self.record_obstacle(partition, Obstacle::Zones);
            }
            Some(candidate) if candidate.is_saturated => {}
            Some(candidate) => {
                self.replace_voter(partition, old, candidate.node, self.reason_to_leave(old));
                return true;
            }
        }
        false
    }
}

/// Whether a majority of the voters other than `replica` has caught up.
fn has_quorum_without(group: &ObservedPartition, replica: &Replica) -> bool {
    let remaining = group.voters.iter().filter(|voter| voter.0 != replica.id);
    let healthy = remaining.clone().filter(|voter| group.caught_up.contains(voter));
    healthy.count() > remaining.count() / 2
}
