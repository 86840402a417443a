//! Wipes a node's disk. The node rejoins under a new id, and its old id is drained and removed.

use std::time::Duration;

use anyhow::Result;
use holdfast_client::{Client, Error, ErrorKind, NodeId};

use super::{ActiveFault, Nemesis, target};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// How long to follow a drain before requesting it again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to remove a node.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Total loss of a node's data.
pub struct Wipe;

impl Nemesis for Wipe {
    fn name(&self) -> &'static str {
        "wipe"
    }

    fn description(&self) -> &'static str {
        "wipes a node's disk: it rejoins under a new id, and the old id is drained and removed"
    }

    fn loses_replicas(&self) -> bool {
        true
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let mut running = cluster.running();
        running.retain(|at| !cluster.controllers[*at].disk_faulty);
        let Some(victim) = target(cluster, rng, &running) else {
            return Ok(None);
        };
        let controller = &mut cluster.controllers[victim];
        controller.hold_down()?;
        let bytes = controller.disk.wipe()?;
        let (old, new) = cluster.assign_new_node_id(victim);
        let evidence = (bytes > 0).then(|| format!("{bytes} bytes deleted"));
        let text = format!("wipe [{}]: node {old} becomes {new}", victim + 1);
        Ok(ActiveFault::new(rng.between(50, 5000), text, move |cluster| {
            cluster.controllers[victim].release()?;
            let removal = remove(cluster.operator()?, NodeId(old));
            cluster.removals.push((old, tokio::spawn(removal)));
            Ok(evidence)
        }))
    }
}

/// Drains and removes a permanently lost node, as an operator would. Retries until it succeeds.
async fn remove(operator: Client, node: NodeId) {
    loop {
        let draining = async {
            let mut progress = operator.drain_node(node).await?;
            while progress.next().await?.is_some() {}
            Ok::<_, Error>(())
        };
        // The result does not matter: the removal is rejected until the node holds no replicas.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, draining).await;
        match operator.remove_node(node).await {
            Ok(_) => return,
            Err(error) if error.kind == ErrorKind::NotFound => return,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
