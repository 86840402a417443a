//! Evens out the number of replicas per node, while nothing needs repair.

use types::{NodeId, PartitionId};

use super::{Planning, Step, is_converged};

impl Planning<'_> {
    /// Moves replicas from the most to the least loaded nodes, using a quarter of `changes_in_flight`.
    pub(super) fn rebalance(&mut self) {
        let mut moved = 0;
        for partition in &self.map.partitions {
            if partition.id == PartitionId::META.0 || moved * 4 >= self.policy.changes_in_flight {
                continue;
            }
            let observed_group = self.observed.partitions.get(&PartitionId(partition.id));
            if !observed_group.is_some_and(|group| group.leader.is_some() && is_converged(partition, group))
                // Replacing the leader's replica would restart a move of slots.
                || self.map.moves().iter().any(|entry| entry.occupies(partition.id))
            {
                continue;
            }
            let Some(to) = self.least_loaded_node(partition) else {
                continue;
            };
            let is_busy = self.observed.busy.contains(&PartitionId(partition.id));
            let busy_leader = observed_group.and_then(|group| group.leader).filter(|_| is_busy);
            let from = partition
                .replicas
                .iter()
                .filter(|replica| Some(NodeId(replica.node)) != busy_leader)
                .filter_map(|replica| {
                    self.load
                        .get(&NodeId(replica.node))
                        .map(|count| (*count, replica.node))
                })
                .max();
            let Some((heaviest, from)) = from else { continue };
            if heaviest < self.load[&to] + 2 {
                continue;
            }
            moved += 1;
            *self.load.entry(to).or_default() += 1;
            if let Some(count) = self.load.get_mut(&NodeId(from)) {
                *count -= 1;
            }
            self.steps.push(Step::Move {
                partition: PartitionId(partition.id),
                generation: partition.generation,
                from: NodeId(from),
                to,
                reason: "replica imbalance",
            });
        }
    }
}
