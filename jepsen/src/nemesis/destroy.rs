//! Controllers die for good, and new ones take their places. Unlike with `wipe`, nothing is drained: the cluster finds out
//! that the nodes are lost, and the operator declares them destroyed while they may still hold replicas.

use std::time::Duration;

use anyhow::Result;
use holdfast_client::{Client, ErrorKind, NodeId};

use super::{ActiveFault, Nemesis, minority, target};
use crate::cluster::Cluster;
use crate::convergence;
use types::limits::REPLACE_AFTER_MIN_MS;
use workload::random::RandomStream;

/// The name of this nemesis.
pub const NAME: &str = "destroy";
/// Delay between attempts to remove a node.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Permanent loss of one controller, or of two with five voters.
pub struct Destroy;

impl Nemesis for Destroy {
    fn name(&self) -> &'static str {
        NAME
    }

    fn description(&self) -> &'static str {
        "destroys a node, or two with five voters: a new one joins at its address or with --replaces, \
         and the old one is removed with --destroyed"
    }

    fn loses_replicas(&self) -> bool {
        true
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let mut candidates = cluster.running();
        candidates.retain(|at| !cluster.controllers[*at].disk_faulty);
        let victims = if can_lose_two(cluster) {
            minority(cluster, rng, &candidates)
        } else {
            target(cluster, rng, &candidates).into_iter().collect()
        };
        if victims.is_empty() {
            return Ok(None);
        }
        for victim in &victims {
            cluster.controllers[*victim].hold_down()?;
        }
        let mut bytes = 0;
        let mut destroyed = Vec::new();
        let mut successions = Vec::new();
        for victim in &victims {
            bytes += cluster.controllers[*victim].disk.wipe()?;
            let (old, new) = cluster.assign_new_node_id(*victim);
            let how = if rng.once_in(2) {
                cluster.controllers[*victim].replaces = Some(old);
                cluster.change_peer_port(*victim);
                "with --replaces"
            } else {
                "at the same address"
            };
            destroyed.push(old);
            successions.push(format!("node {new} follows {old} {how}"));
        }
        if rng.once_in(3) {
            start_removals(cluster, &std::mem::take(&mut destroyed))?;
            successions.push("removed first".to_owned());
        }
        let names: Vec<usize> = victims.iter().map(|at| at + 1).collect();
        let text = format!("destroy {names:?}: {}", successions.join(", "));
        let evidence = (bytes > 0).then(|| format!("{bytes} bytes deleted"));
        // The successors come before or after the cluster has begun to heal by itself.
        let duration_ms = rng.between(1000, 3 * REPLACE_AFTER_MIN_MS);
        Ok(ActiveFault::new(duration_ms, text, move |cluster| {
            for victim in victims {
                cluster.controllers[victim].release()?;
            }
            start_removals(cluster, &destroyed)?;
            Ok(evidence)
        }))
    }
}

/// Whether every partition has five voters, and keeps them. A drain may leave too few nodes for five.
fn can_lose_two(cluster: &Cluster) -> bool {
    cluster.shape.survives_two() && cluster.active_drains == 0 && convergence::check(cluster).is_ok()
}

fn start_removals(cluster: &mut Cluster, nodes: &[u64]) -> Result<()> {
    for node in nodes {
        let removal = remove(cluster.operator()?, NodeId(*node));
        cluster.removals.push((*node, tokio::spawn(removal)));
    }
    Ok(())
}

/// Retries until it succeeds. The cluster refuses until its nodes have noticed the silence.
async fn remove(operator: Client, node: NodeId) {
    loop {
        match operator.remove_destroyed_node(node).await {
            Ok(_) => return,
            Err(error) if error.kind == ErrorKind::NotFound => return,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
