//! The convergence check: every partition has a leader and the placement that the layout promises, and its replicas have
//! the same applied index.

use std::collections::BTreeMap;

use checker::membership::{growth_costs_a_zone, survives_every_zone};
use machine::record::meta::{ClusterMap, NodeState};
use raft::ReplicaStatus;
use types::PartitionId;

use crate::world::World;

/// Describes why the cluster has not converged, or returns `None` if it has.
pub fn convergence_gap(world: &World) -> Option<String> {
    let mut mapped = None;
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
                if let Some(gap) = placement_gap(world, &map, partition, &status) {
                    return Some(format!("partition {partition} {gap}"));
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

/// Describes how a partition's voters, as its leader knows them, fall short of what is promised.
fn placement_gap(
    world: &World,
    map: &ClusterMap,
    partition: PartitionId,
    status: &ReplicaStatus,
) -> Option<String> {
    let promise = world.promises.of(partition);
    let mut zones = Vec::new();
    for (_, node) in &status.voters {
        match world
            .controllers
            .iter()
            .find(|controller| controller.id() == node.0)
        {
            Some(controller) => zones.push(controller.zone.as_str()),
            None => return Some(format!("has a voter on node {node}, which is gone")),
        }
    }
    let machines = world
        .controllers
        .iter()
        .map(|controller| controller.zone.as_str());
    let stays_at_three =
        zones.len() == 3 && growth_costs_a_zone(&machines.collect::<Vec<_>>(), &zones, promise.voters);
    if status.is_joint || (zones.len() != promise.voters && !stays_at_three) {
        return Some(format!(
            "has the voters {:?}, but needs {}",
            status.quorums, promise.voters
        ));
    }
    let is_voter = |id: u64| status.voters.iter().any(|(replica, _)| replica.0 == id);
    let desired = map
        .partition(partition)
        .map_or(&[][..], |desired| &desired.replicas);
    if let Some(replica) = desired
        .iter()
        .find(|replica| replica.voter != is_voter(replica.id))
    {
        return Some(format!("has yet to adopt {replica:?}"));
    }
    let is_weak = promise.survives_every_zone && !survives_every_zone(&zones);
    is_weak.then(|| format!("has its voters in the zones {zones:?}"))
}
