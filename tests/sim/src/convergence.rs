//! The convergence check: every partition has a leader and enough voters, and its replicas have the same
//! applied index.

use std::collections::BTreeMap;

use machine::record::meta::NodeState;
use types::PartitionId;

use crate::world::World;

/// Describes why the cluster has not converged, or returns `None` if it has.
pub fn convergence_gap(world: &World) -> Option<String> {
    let mut mapped = None;
    let replicas_each = (world.plan.nodes as usize).min(3);
    let mut leaders: BTreeMap<PartitionId, u64> = BTreeMap::new();
    let mut positions: BTreeMap<PartitionId, Vec<(u64, u64)>> = BTreeMap::new();
    for controller in &world.controllers {
        let Some(core) = controller.core() else {
            return Some(format!("{} is down or starting", controller.name));
        };
        let map = core.map();
        // Removed nodes stay in the map, so that their ids are never reused.
        let nodes = map.nodes.iter();
        let nodes = nodes
            .filter(|node| node.state != NodeState::Removed as i32)
            .count();
        if nodes != world.controllers.len() {
            return Some(format!("{} knows of {nodes} nodes", controller.name));
        }
        if let Some(entry) = map.moves().iter().find(|entry| entry.is_active()) {
            return Some(format!("move {} has not finished: {entry:?}", entry.id));
        }
        let expected = if map.moves().is_empty() {
            world.plan.partitions as usize + 1
        } else {
            map.partitions.len() - map.empty_partitions().count()
        };
        if map.partitions.len() != expected || *mapped.get_or_insert(expected) != expected {
            return Some(format!(
                "{} knows of {} partitions",
                controller.name,
                map.partitions.len()
            ));
        }
        for replica in core.raft().replicas() {
            let status = replica.status();
            let partition = replica.partition();
            if map.is_retired(partition) {
                return Some(format!(
                    "{} has a replica of retired partition {partition}",
                    controller.name
                ));
            }
            if status.is_leader {
                leaders.insert(partition, controller.id());
                let voting = status.voters.len();
                if status.is_joint || voting < replicas_each {
                    return Some(format!("partition {partition} has {voting} voters"));
                }
            }
            positions
                .entry(partition)
                .or_default()
                .push((controller.id(), status.applied));
        }
    }
    let expected = mapped.unwrap_or(0);
    if leaders.len() < expected {
        return Some(format!(
            "{} of {expected} partitions have a leader",
            leaders.len()
        ));
    }
    let diverged = positions
        .iter()
        .find(|(_, held)| held.iter().any(|(_, applied)| *applied != held[0].1));
    diverged.map(|(partition, held)| format!("partition {partition} is applied up to (node, index) {held:?}"))
}
