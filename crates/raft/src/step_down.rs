//! Transfers leadership away from a node that its followers cannot connect to.
//!
//! Appends and their acknowledgements use the lanes that the leader dialed, so Raft sees nothing wrong if only the
//! leader's peer port is blocked. Its followers cannot forward requests, however, and it expires their clients' leases.
//! It cannot win a later election, because it never receives the new leader's entries.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use types::NodeId;

use crate::groups::Groups;
use crate::peer::Peers;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// If the followers cannot reach each other either, each attempt interrupts the only node that can serve.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Runs until the node is dropped.
pub(crate) async fn run(groups: Weak<Groups>, peers: Weak<Peers>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(blocked) = peers.upgrade().map(|peers| peers.one_way_peers()) else {
            return;
        };
        if blocked.is_empty() {
            continue;
        }
        let replicas = groups.upgrade().map(|groups| groups.all()).unwrap_or_default();
        let attempts = replicas.into_iter().map(|replica| step_down(replica, &blocked));
        if join_all(attempts).await.contains(&true) {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Transfers leadership if a majority of the voters is on `blocked` nodes. Returns whether it tried.
async fn step_down(replica: Replica, blocked: &BTreeSet<NodeId>) -> bool {
    if !replica.is_leader() {
        return false;
    }
    let status = replica.status();
    let voters = status.voters.iter().filter(|(_, node)| blocked.contains(node));
    let mut targets: Vec<_> = voters.map(|(voter, _)| *voter).collect();
    if targets.len() <= status.voters.len() / 2 {
        return false;
    }
    tracing::warn!(
        partition = %replica.partition(),
        "most voters cannot connect to this node's peer port; transferring leadership"
    );
    targets.sort_by_key(|voter| Reverse(status.matched.get(voter).copied()));
    replica.transfer_leader_to_any(targets).await;
    true
}
