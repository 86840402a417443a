//! Records the replicas that will never run again, on this node and on its peers.

use types::ReplicaId;

use super::Node;

impl Node {
    /// Prevents these replica ids from ever being opened.
    pub fn tombstone(&self, replicas: &[ReplicaId]) {
        replicas
            .iter()
            .for_each(|replica| self.groups.tombstone(*replica));
    }

    /// Records that a peer has lost these replicas, so that no local replica waits for them after a restart.
    pub fn record_lost_by_peer(&self, replicas: &[ReplicaId]) {
        self.groups.record_lost_by_peer(replicas);
    }
}
