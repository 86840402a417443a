//! Opens a cluster that was stored below the oldest version that this build serves.
//!
//! Features assume [`CLUSTER_VERSION_OLDEST`], so a node whose map is below it runs only Raft: it refuses clients (module
//! `client_refusal`) and holds back the features' tasks. The meta leader ends that by logging `Upgrade`, which needs only a
//! majority.
//!
//! The previous release passes the handshake, but would stop at that command. The leader therefore waits while it is
//! connected to such a node. Its own map may lag behind its log, so it confirms the map with a ReadIndex first.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use machine::record::meta::{Change, RaiseVersion};
use tokio_util::sync::CancellationToken;
use types::PartitionId;
use types::epoch::{CLUSTER_VERSION, CLUSTER_VERSION_OLDEST};

use crate::core::Core;
use crate::error::ServerError;
use crate::key_space::meta_command;

/// Interval between the attempts to upgrade the cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

fn is_served(core: &Core) -> bool {
    core.map().version() >= CLUSTER_VERSION_OLDEST
}

/// Completes once the node has a map of a version that it serves.
pub(crate) async fn wait_until_served(core: &Core) {
    let mut changes = core.map_changed();
    while !is_served(core) {
        // The sender lives as long as this node.
        let _ = changes.changed().await;
    }
}

/// Runs a feature's task once the node serves, unless it stops first.
pub(crate) async fn run_when_served(core: Arc<Core>, stop: CancellationToken, task: BoxFuture<'static, ()>) {
    if stop.run_until_cancelled(wait_until_served(&core)).await.is_some() {
        drop(core);
        task.await;
    }
}

/// Upgrades the cluster if that is needed and this node leads the meta partition. Completes once the node serves.
pub(crate) async fn run(core: Arc<Core>) {
    let mut logged = None;
    while !is_served(&core) {
        if let Some(reason) = core.refusal() {
            let waiting = match try_upgrade(&core).await {
                Ok(()) => reason,
                Err(error) => format!("{reason}: {error}"),
            };
            if !is_served(&core) && logged.as_ref() != Some(&waiting) {
                tracing::warn!("{waiting}");
                logged = Some(waiting);
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_upgrade(core: &Core) -> Result<(), ServerError> {
    if !core.leads(PartitionId::META) {
        return Ok(());
    }
    core.read_map().await?;
    if is_served(core) {
        return Ok(());
    }
    let mut peers = core.raft().peers().into_iter();
    if let Some(peer) =
        peers.find(|peer| core.raft().is_connected(peer.node) && peer.version < CLUSTER_VERSION.0)
    {
        let text = format!("node {} at {} runs an earlier release", peer.node, peer.address);
        return Err(ServerError::Unavailable { text });
    }
    let from = core.map().version();
    let upgrade = Change::Upgrade(RaiseVersion {
        version: CLUSTER_VERSION.0,
    });
    core.propose(PartitionId::META, meta_command(upgrade)).await?;
    tracing::info!(%from, to = %CLUSTER_VERSION, "upgraded the cluster");
    core.refresh_map().map(drop)
}
