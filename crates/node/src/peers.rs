//! Keeps the peer transport in sync with the cluster map, and stores the peers' addresses for the next start.
//!
//! The local map can be stale. If the meta leader joined after it was written, this node would reject the
//! very peer that could update it. Two rules prevent that:
//!
//! - Until the map lists this node, the node keeps the peers that it received when it joined.
//! - If an unknown node of this cluster connects, or the meta partition has had no leader for a while, the
//!   node requests the current member list from the peers that it knows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::record::meta::{ClusterMap, Node, NodeState};
use proto::peer::JoinRequest;
use raft::KnownPeer;
use tokio::time::Instant;
use types::{Incarnation, NodeId, PartitionId};

use crate::core::Core;
use crate::identity::DataDir;

/// Time without a meta leader after which peer discovery runs, and the minimum interval between its runs.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(4);
/// Interval between passes when the map does not change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs forever. `own` is this process's node record, whose addresses may be newer than those in the map.
pub(crate) async fn run(core: Arc<Core>, data: Arc<DataDir>, own: Node) {
    let mut last_revision = 0;
    let mut leader_seen_at = Instant::now();
    let mut unknown_before = 0;
    let mut last_discovery = None;
    loop {
        match core.refresh_map() {
            Ok(revision) if revision > last_revision => {
                last_revision = revision;
                update_transport(&core, &data, BTreeMap::new());
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot read the cluster map"),
        }
        if core.leader(PartitionId::META).is_some() {
            leader_seen_at = Instant::now();
        }
        let unknown_now = core.raft().stats().peers.unknown_nodes;
        let maybe_stale = leader_seen_at.elapsed() > DISCOVERY_INTERVAL || unknown_now > unknown_before;
        if maybe_stale && last_discovery.is_none_or(|at: Instant| at.elapsed() > DISCOVERY_INTERVAL) {
            unknown_before = unknown_now;
            last_discovery = Some(Instant::now());
            let discovered = discover_peers(&core, &own).await;
            if !discovered.is_empty() {
                update_transport(&core, &data, discovered);
            }
        }
        tokio::select! {
            () = core.map_stale().notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Updates the transport's peer list and stores the addresses.
fn update_transport(core: &Core, data: &DataDir, more: BTreeMap<NodeId, String>) {
    let (peers, removed) = all_peers(core, data, more);
    let addresses: Vec<(NodeId, String)> = peers
        .iter()
        .filter(|known| known.node != core.node_id())
        .map(|known| (known.node, known.address.clone()))
        .collect();
    if let Err(error) = data.store_peers(&addresses) {
        tracing::warn!(%error, "failed to store the peer addresses");
    }
    core.raft().set_peers(peers, removed);
    core.replica_health().prune_corrupt(&core.map());
}

/// Returns the current peers and the removed nodes. The peers are those in the map, those in `more`, and,
/// until the map lists this node, the stored ones.
pub(crate) fn all_peers(
    core: &Core,
    data: &DataDir,
    mut more: BTreeMap<NodeId, String>,
) -> (Vec<KnownPeer>, Vec<NodeId>) {
    let map = core.map();
    if !map.nodes.iter().any(|node| node.id == core.node_id().0) {
        match data.initial_peers() {
            Ok(stored) => stored.into_iter().for_each(|(node, address)| {
                more.entry(node).or_insert(address);
            }),
            Err(error) => tracing::warn!(%error, "failed to read the stored peer addresses"),
        }
    }
    let (mut peers, removed) = peers_of(&map);
    for (node, address) in more {
        if !peers.iter().any(|known| known.node == node) && !removed.contains(&node) {
            peers.push(address_only_peer(node, address));
        }
    }
    (peers, removed)
}

/// Describes a peer of which only the address is known.
pub(crate) fn address_only_peer(node: NodeId, address: String) -> KnownPeer {
    KnownPeer {
        node,
        incarnation: Incarnation(0),
        boots: 0,
        address,
    }
}

/// Returns the members and the removed nodes in the map.
fn peers_of(map: &ClusterMap) -> (Vec<KnownPeer>, Vec<NodeId>) {
    let (removed, members): (Vec<_>, Vec<_>) = map
        .nodes
        .iter()
        .partition(|node| node.state == NodeState::Removed as i32);
    let peers = members
        .into_iter()
        .map(|node| KnownPeer {
            node: NodeId(node.id),
            incarnation: Incarnation(node.incarnation),
            boots: node.boots,
            address: node.peer_address.clone(),
        })
        .collect();
    (peers, removed.into_iter().map(|node| NodeId(node.id)).collect())
}

/// Fetches the member list by sending a join request, which is idempotent for a known incarnation.
async fn discover_peers(core: &Core, own: &Node) -> BTreeMap<NodeId, String> {
    let mut discovered = BTreeMap::new();
    let request = JoinRequest {
        format: crate::join::FORMAT,
        node_id: own.id,
        incarnation: own.incarnation,
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        http_address: own.http_address.clone(),
        name: own.name.clone(),
        version: own.version,
        cluster_id: core.cluster_id().0,
        ..JoinRequest::default()
    };
    tracing::info!("local cluster map may be stale; requesting the member list from peers");
    let known = core.raft().peers().into_iter();
    let addresses: Vec<String> = known.map(|peer| peer.address).collect();
    let result = tokio::time::timeout(
        Duration::from_secs(5),
        crate::join::request_join(&core.env().net, &addresses, &request),
    )
    .await;
    if let Ok(Ok(reply)) = result {
        discovered.extend(
            reply
                .peers
                .into_iter()
                .map(|peer| (NodeId(peer.node), peer.address)),
        );
    }
    discovered
}
