//! Finds peers that have moved to addresses which the cluster map does not have yet.
//!
//! A node that restarts at a new address connects to its peers, which take the address from its handshake. That
//! fails if the peers have moved too, and the map cannot help, because updating it needs a quorum. A node
//! without a meta leader therefore contacts the addresses in `cluster.join`, and then the addresses that those
//! nodes are connected to. An address is adopted only if the process there passes the handshake's checks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use types::PartitionId;

use crate::core::Core;

/// Interval between searches while the meta partition has no leader.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs forever.
pub(crate) async fn run(core: Arc<Core>, seeds: Vec<String>) {
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        if core.has_leader(PartitionId::META) {
            continue;
        }
        let (connected, missing): (Vec<_>, Vec<_>) = core
            .raft()
            .peers()
            .into_iter()
            .partition(|peer| core.raft().is_connected(peer.node));
        if missing.is_empty() {
            continue;
        }
        let connected = connected.into_iter().map(|peer| peer.address);
        let first: BTreeSet<String> = seeds.iter().cloned().chain(connected).collect();
        let second = identify_all(&core, &first).await;
        identify_all(&core, &(&second - &first)).await;
    }
}

/// Contacts each address. Returns the addresses that the members among them are connected to.
async fn identify_all(core: &Core, addresses: &BTreeSet<String>) -> BTreeSet<String> {
    let requests = addresses.iter().map(|address| async move {
        let identified = core.raft().identify(address).await;
        identified.unwrap_or_else(|error| {
            tracing::debug!(address, error, "found no peer at this address");
            Vec::new()
        })
    });
    join_all(requests).await.into_iter().flatten().collect()
}
