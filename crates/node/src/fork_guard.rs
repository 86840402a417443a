//! Keeps a reinstalled host from forking its cluster.
//!
//! `holdfast init` on a host that has lost its disk creates a second cluster at an address that the first one's clients
//! still use. It would acknowledge their writes, which the real cluster never sees. The real cluster gives that away,
//! because its members keep dialing the address as their peer's.
//!
//! A cluster that has only ever been this node then refuses all clients until it is restarted, and erases nothing. Any other
//! has been set up on purpose, such as a restored one, and only reports the calls.

use std::sync::Arc;
use std::time::Duration;

use raft::peer::{BACKOFF_MAX, CONNECT_TIMEOUT, ForeignPeer};

use crate::core::Core;
use crate::identity::{DataDir, FirstStart};

/// The time within which a running node dials a peer that it has lost.
const REDIAL_TIME: Duration = CONNECT_TIMEOUT
    .saturating_add(BACKOFF_MAX)
    .saturating_add(Duration::from_millis(250));
/// For how long a call is reported, in milliseconds.
const REPORTED_MS: u64 = 10_000;

fn describe(peer: &ForeignPeer) -> String {
    format!(
        "a member of cluster {} at {} takes this address for its node {}",
        peer.cluster,
        peer.address.escape_debug(),
        peer.expected
    )
}

/// Describes a recent call from another cluster.
pub(crate) fn recent_call(core: &Core) -> Option<String> {
    let peer = core.raft().foreign_peer().borrow().clone()?;
    let age_ms = core.env().clock.now_ms().saturating_sub(peer.at_ms);
    (age_ms <= REPORTED_MS).then(|| describe(&peer))
}

fn is_bootstrapping(data: &DataDir) -> bool {
    matches!(data.first_start(), Ok(Some(FirstStart::Bootstrap(_))))
}

/// Whether the cluster comes from `init`, and has never had a second member.
fn is_alone(core: &Core, data: &DataDir) -> bool {
    match &core.map().cluster {
        Some(cluster) => cluster.next_node <= 2 && cluster.restore_epoch <= 1,
        None => is_bootstrapping(data),
    }
}

/// Whether to wait for calls before clients are served: at the first start, and after a start that got some. A cluster
/// that runs on loopback addresses has no other host that could have been reinstalled.
pub(crate) fn should_wait(data: &DataDir, peer_address: &str) -> bool {
    let is_loopback = peer_address
        .parse::<std::net::SocketAddr>()
        .is_ok_and(|address| address.ip().is_loopback());
    data.was_called_by_another_cluster() || (is_bootstrapping(data) && !is_loopback)
}

/// Waits until any cluster that has a node at this address has had the time to call, or a second node has joined.
pub(crate) async fn wait_for_calls(core: &Core, data: &DataDir) {
    let joined = async {
        let mut changes = core.map_changed();
        while is_alone(core, data) {
            // The sender lives as long as this node.
            let _ = changes.changed().await;
        }
    };
    let _ = tokio::time::timeout(REDIAL_TIME, joined).await;
    if !core.refusal.is_permanent()
        && let Err(error) = data.set_called_by_another_cluster(false)
    {
        tracing::warn!(%error, "failed to record that no other cluster calls this node");
    }
}

/// Watches for calls, and refuses clients from the first one on if the cluster is alone.
pub(crate) async fn run(core: Arc<Core>, data: Arc<DataDir>) {
    let mut calls = core.raft().foreign_peer();
    let Ok(Some(peer)) = calls.wait_for(Option::is_some).await.map(|peer| peer.clone()) else {
        return;
    };
    if !is_alone(&core, &data) {
        return;
    }
    let text = format!(
        "this node refuses clients: it is the new cluster {}, but {}. If the host was reinstalled, stop this node, move its \
         data directory aside, and start it with --join {}. If it should be a cluster of its own, remove node {} from the \
         other cluster and restart this node",
        core.cluster_id(),
        describe(&peer),
        peer.address.escape_debug(),
        peer.expected
    );
    tracing::error!("{text}");
    core.refusal.refuse_permanently(text);
    if let Err(error) = data.set_called_by_another_cluster(true) {
        tracing::warn!(%error, "failed to record that another cluster calls this node");
    }
}
