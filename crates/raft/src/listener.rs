//! Callback traits that the server implements: requests from other nodes, and apply notifications.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use machine::Outcome;
use proto::peer::{JoinReply, JoinRequest, Kind};
use storage::IncomingCheckpoint;
use telemetry::Span;
use tokio::sync::mpsc;
use tonic::Status;
use types::{NodeId, PartitionId};

use crate::offers::SnapshotOffer;

/// Log entries that are kept for a reader outside the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogHold {
    /// The index after which the reader needs the log.
    pub after: u64,
    /// The size of the log at which the entries are purged regardless.
    pub max_bytes: u64,
}

/// Serves forwarded requests and joins. Also supplies access to repository snapshots.
#[async_trait]
pub trait RequestHandler: Send + Sync {
    /// Handles a unary request. `request_id` identifies the originating client request, if any.
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
    ) -> Result<Bytes, Status>;

    /// Starts the span in which [`RequestHandler::handle`] runs, for a request that carries a trace context.
    fn start_span(&self, _trace_context: &[u8]) -> Span {
        Span::default()
    }

    /// Handles a streaming request by sending responses to `out`. The stream ends when this returns, or when
    /// the peer disconnects, which closes `out`.
    async fn handle_stream(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status>;

    /// Handles a join request from a node that has no identity yet.
    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status>;

    /// The entries of a partition that a purge should spare. Must not block.
    fn log_hold(&self, _partition: PartitionId) -> Option<LogHold> {
        None
    }

    /// The newest repository snapshot of a partition, if downloading it is preferable to a direct transfer.
    /// Blocks.
    fn offer(&self, _partition: PartitionId) -> Option<SnapshotOffer> {
        None
    }

    /// Downloads the repository snapshot that another node offered under this name. The future is dropped on
    /// a timeout or when the transfer is abandoned.
    async fn fetch(
        &self,
        _partition: PartitionId,
        _name: &str,
        _into: Box<dyn IncomingCheckpoint>,
    ) -> io::Result<Box<dyn IncomingCheckpoint>> {
        Err(io::Error::other("this node cannot fetch repository snapshots"))
    }

    /// Throttles a snapshot transfer, in either direction, in favor of client traffic. Waits a few seconds at
    /// most.
    async fn throttle_transfer(&self, _bytes: usize) {}

    /// Total time for which transfers and downloads have been throttled. It does not count toward a fetch
    /// timeout.
    fn throttled_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Receives events from the local replicas. Called from the apply loop, in log order per partition, so
/// implementations must not block.
pub trait ApplyListener: Send + Sync {
    /// The entry at `index` was applied and committed to the store.
    fn applied(&self, partition: PartitionId, index: u64, outcome: &Arc<Outcome>);
    /// Whether the events of a key space should have their previous key-values, even if that takes extra reads.
    fn is_watched(&self, _partition: PartitionId, _namespace: u32) -> bool {
        true
    }
    /// The entire state was replaced by a snapshot.
    fn installed(&self, partition: PartitionId);
    /// The leader or the term changed, as seen by the local replica. `is_leader` is true if that replica
    /// leads.
    fn leadership_changed(&self, partition: PartitionId, leader: Option<NodeId>, term: u64, is_leader: bool);
    /// The replica has committed an entry that its leader lacks; see [`crate::Replica::fork`].
    fn forked(&self, _partition: PartitionId) {}
    /// The replica cannot continue safely, for example after a failed write or on an entry from a newer
    /// version. The process must exit.
    fn fatal(&self, partition: PartitionId, text: &str) {
        tracing::error!(%partition, text, "fatal replica error; exiting");
        std::process::exit(70);
    }
}
