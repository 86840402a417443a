//! Operator actions that move leaders and replicas: transfer all leaders to one node, move a replica, or
//! drain a node and undrain it later.

use anyhow::Result;
use serde_json::Value;

use super::{ActiveFault, Nemesis};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Membership and leadership changes.
pub struct Members;

impl Nemesis for Members {
    fn name(&self) -> &'static str {
        "members"
    }

    fn description(&self) -> &'static str {
        "transfers all leaders to one node; with spare nodes, also moves a replica or drains a node"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let active = cluster.active();
        let nodes = cluster.controllers.len() as u64;
        if active.is_empty() || nodes < 2 {
            return Ok(None);
        }
        let via = *rng.pick(&active);
        match rng.below(3) {
            1 if nodes > cluster.shape.voters => Ok(move_replica(cluster, rng, via)),
            2 if nodes > 3 => Ok(drain(cluster, rng, via)),
            _ => Ok(transfer_all_leaders(cluster, rng, via)),
        }
    }
}

/// Transfers all leaders to one node.
fn transfer_all_leaders(cluster: &Cluster, rng: &mut RandomStream, via: usize) -> Option<ActiveFault> {
    let to = rng.pick(&cluster.controllers).node;
    let moved = (0..=cluster.partitions).filter(|partition| {
        let args = [
            "partitions",
            "transfer",
            &partition.to_string(),
            "--to",
            &to.to_string(),
        ];
        cluster.run_cli(via, &args).is_ok()
    });
    let moved = moved.count();
    let evidence = (moved > 0).then(|| format!("{moved} leaders moved"));
    ActiveFault::new(0, format!("leaders to [{to}]"), move |_| Ok(evidence))
}

/// Moves a replica of a random partition to a node that has no replica of it.
fn move_replica(cluster: &Cluster, rng: &mut RandomStream, via: usize) -> Option<ActiveFault> {
    let partition = rng.below(u64::from(cluster.partitions) + 1);
    let listed = cluster
        .run_cli(via, &["partitions", "list", &partition.to_string()])
        .ok()?;
    let holders = replica_nodes(&listed);
    let mut nodes = cluster.controllers.iter().map(|controller| controller.node);
    let free = nodes.find(|node| !holders.contains(node))?;
    let from = *holders.get(rng.below(holders.len().max(1) as u64) as usize)?;
    let [from, to, id] = [from, free, partition].map(|number| number.to_string());
    // The move continues in the background if the CLI times out.
    let _ = cluster.run_cli(via, &["partitions", "move", &id, "--from", &from, "--to", &to]);
    let listed = cluster.run_cli(via, &["partitions", "list", &id]);
    let started = listed.is_ok_and(|listed| replica_nodes(&listed).contains(&free));
    let evidence = started.then(|| "the target has a replica".to_owned());
    ActiveFault::new(
        0,
        format!("replica of partition {id} from [{from}] to {to}"),
        move |_| Ok(evidence),
    )
}

fn replica_nodes(listed: &Value) -> Vec<u64> {
    let replicas = listed["partitions"][0]["replicas"].as_array();
    let nodes = replicas
        .into_iter()
        .flatten()
        .filter_map(|replica| replica["node"].as_u64());
    nodes.collect()
}

/// Drains a node. Healing undrains it.
fn drain(cluster: &mut Cluster, rng: &mut RandomStream, via: usize) -> Option<ActiveFault> {
    let node = rng.pick(&cluster.controllers).node;
    cluster.active_drains += 1;
    let started = cluster.run_cli(via, &["nodes", "drain", &node.to_string(), "--detach"]);
    let evidence = started.is_ok().then(|| "the drain was accepted".to_owned());
    ActiveFault::new(
        rng.between(2000, 10_000),
        format!("drain [{node}]"),
        move |cluster| {
            cluster.active_drains -= 1;
            cluster.drained.push(node);
            // If this fails now, it is retried while waiting for convergence.
            cluster.undrain();
            Ok(evidence)
        },
    )
}
