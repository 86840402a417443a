//! What this crate calls back into: requests of other nodes, and news from the log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use machine::Outcome;
use proto::peer::{JoinReply, JoinRequest, Kind};
use storage::Incoming;
use tokio::sync::mpsc;
use tonic::Status;
use types::epoch::{CLUSTER_VERSION, ClusterVersion};
use types::{NodeId, PartitionId};

use crate::offers::Offer;

/// Serves what other nodes ask on the request lane, and joins. Knows the cluster's version, and may know of copies of
/// states that stand elsewhere.
#[async_trait]
pub trait RequestHandler: Send + Sync {
    /// One request, one reply. `request_id` is that of the client's request it is made for, if any.
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
    ) -> Result<Bytes, Status>;

    /// One request, many replies through `out`; ends when this returns or the other side went away
    /// (then `out` is closed).
    async fn handle_stream(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status>;

    /// A node without an identity asks to be admitted.
    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status>;

    /// The format that all nodes understand, and that entries are therefore written in. Asked for each: must not block.
    fn cluster_version(&self) -> ClusterVersion {
        CLUSTER_VERSION
    }

    /// The newest copy of a partition that other nodes can get without this one, if it is worth it. Blocks.
    fn offer(&self, _partition: PartitionId) -> Option<Offer> {
        None
    }

    /// Brings such a copy, which another node has offered under this name. Dropped when it takes too long, or when nobody waits
    /// for it any more.
    async fn fetch(
        &self,
        _partition: PartitionId,
        _name: &str,
        _into: Box<dyn Incoming>,
    ) -> io::Result<Box<dyn Incoming>> {
        Err(io::Error::other("this node gets no copies from elsewhere"))
    }

    /// Waits until this node's clients can spare so many bytes of a state that is sent or received: for a few seconds at most.
    async fn give_way(&self, _bytes: usize) {}

    /// For how long states were held back so since the start, fetched ones too. That time is not held against a fetch.
    fn given_way(&self) -> Duration {
        Duration::ZERO
    }
}

/// Hears what happens to the replicas here. Called from the apply loop, in log order per partition: must not block.
pub trait ApplyListener: Send + Sync {
    /// The entry at `index` was applied and committed to the store.
    fn applied(&self, partition: PartitionId, index: u64, outcome: &Arc<Outcome>);
    /// The whole state was replaced by a snapshot.
    fn installed(&self, partition: PartitionId);
    /// Leader or term changed, as far as the replica here knows. `mine`: the replica here leads.
    fn leadership(&self, partition: PartitionId, leader: Option<NodeId>, term: u64, mine: bool);
    /// This replica can go on only by breaking a promise (an entry of a newer version, a failed write): the
    /// process must stop.
    fn fatal(&self, partition: PartitionId, text: &str) {
        tracing::error!(%partition, text, "stopping");
        std::process::exit(70);
    }
}
