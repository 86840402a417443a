//! The cluster's time, as a node sees it.

use super::Node;
use crate::peer::ClusterClock;

impl Node {
    /// The cluster's time, in Unix milliseconds. No entry that depends on this node's later messages has a lower one.
    pub fn time_ms(&self) -> u64 {
        self.clock().now_ms()
    }

    /// The source of that time, which also knows the peers' wall clocks.
    pub fn clock(&self) -> &ClusterClock {
        self.network.peers.clock()
    }
}
