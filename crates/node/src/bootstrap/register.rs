//! Records a starting node in the cluster map: bootstraps a new cluster, or reports the start to an existing one.

use std::sync::Arc;

use machine::outcome::RefusalKind;
use machine::record::meta::{Bootstrap, Change, MoveChange, MoveCommand, NodeState, Presence, SetZone};
use types::PartitionId;
use types::stored_text::reword;

use super::{LocalNode, RETRY_DELAY};
use crate::core::Core;
use crate::error::ServerError;
use crate::identity::{DataDir, FirstStart};
use crate::key_space::meta_command;
use crate::upgrade;

/// Bootstraps the cluster if that is pending, and waits until the local map lists this node. Unless it has
/// just bootstrapped the cluster, it then reports this start to the meta partition.
pub(super) async fn register_with_cluster(core: &Arc<Core>, data: &DataDir, local: &LocalNode) {
    let first = data.first_start().unwrap_or_else(|error| {
        core.fatal(&error.to_string());
        None
    });
    if let Some(FirstStart::Bootstrap(partitioning)) = first {
        let partitions = partitioning.partitions;
        let bootstrap = Bootstrap {
            cluster_id: local.identity.cluster.0,
            partitions,
            node: Some(node_record(local)),
            version: types::epoch::CLUSTER_VERSION.0,
        };
        propose_with_retry(core, Change::Bootstrap(bootstrap), "bootstrap the cluster").await;
        if partitioning.is_automatic {
            let _ = core.refresh_map();
            let change = Some(MoveChange::SetAutomatic(true));
            propose_with_retry(
                core,
                Change::Moves(MoveCommand { change }),
                "turn on the balancer",
            )
            .await;
        }
        tracing::info!(cluster = %local.identity.cluster, partitions, "bootstrapped the cluster");
    }
    // The peer addresses received at the join are needed until the local map is recent enough to list this
    // node.
    while !core.map().nodes.iter().any(|node| node.id == core.node_id().0) {
        let _ = core.refresh_map();
        tokio::time::sleep(RETRY_DELAY / 4).await;
    }
    core.update_serving();
    core.map_stale().notify_one();
    if first.is_some()
        && let Err(error) = data.finish_first_start()
    {
        tracing::error!(%error, "failed to remove the first-start marker");
    }
    if !matches!(first, Some(FirstStart::Bootstrap(_))) {
        propose_with_retry(
            core,
            Change::NodeStarted(node_record(local)),
            "record this node's start",
        )
        .await;
    }
    record_zone(core, &local.zone).await;
}

/// Records the configured zone if the map has another.
async fn record_zone(core: &Core, zone: &str) {
    upgrade::wait_until_served(core).await;
    let node = core.node_id().0;
    if core.map().node(node).is_none_or(|recorded| recorded.zone != zone) {
        let zone = zone.to_owned();
        propose_with_retry(
            core,
            Change::SetZone(SetZone { node, zone }),
            "record this node's zone",
        )
        .await;
    }
}

/// Proposes a meta change until it is applied. Stops the process if the change is permanently rejected.
async fn propose_with_retry(core: &Core, change: Change, action: &str) {
    let mut logged = false;
    loop {
        match core
            .propose(PartitionId::META, meta_command(change.clone()))
            .await
        {
            Ok(_) => return,
            Err(ServerError::Refused(refusal)) => match refusal.kind() {
                RefusalKind::AlreadyExists => return,
                RefusalKind::Stale | RefusalKind::NotFound | RefusalKind::Invalid => {
                    return core.fatal(&format!(
                        "the cluster rejected this node: {}",
                        reword(&refusal.text)
                    ));
                }
                _ => tracing::warn!(text = &*reword(&refusal.text), "cannot {action}"),
            },
            Err(error) if !logged => {
                logged = true;
                tracing::info!(%error, "waiting for the meta partition to {action}");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Builds this node's record for the cluster map.
pub(crate) fn node_record(local: &LocalNode) -> machine::record::meta::Node {
    machine::record::meta::Node {
        id: local.identity.node.0,
        incarnation: local.identity.incarnation.0,
        peer_address: local.addresses.peer.clone(),
        client_address: local.addresses.client.clone(),
        http_address: local.addresses.http.clone(),
        state: NodeState::Active as i32,
        version: types::epoch::CLUSTER_VERSION.0,
        boots: local.boots,
        zone: local.zone.clone(),
        presence: Presence::Present as i32,
        name: match local.name.as_str() {
            "" => format!("node-{}", local.identity.node),
            name => name.to_owned(),
        },
    }
}
