//! The interfaces through which the kernel calls features.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use machine::Outcome;
use machine::record::meta::NamespaceIds;
use proto::peer::{NodeReport, StatusAsk};
use storage::IncomingCheckpoint;
use tokio::sync::mpsc;
use tonic::Status;
use types::{NodeId, PartitionId};

use crate::transfers::TransferThrottle;

/// Callbacks for events on this node. They run inside the apply loop or on a request's path, so they must not
/// block. The core owns its hooks: an implementation that needs the core holds a `Weak` reference to it.
pub trait Hooks: Send + Sync {
    /// A local replica applied a batch. Calls for one partition arrive in log order.
    fn applied(&self, _partition: PartitionId, _outcome: &Arc<Outcome>) {}

    /// Whether the feature needs the previous key-values in the events of a key space.
    fn is_watched(&self, _partition: PartitionId, _namespace: u32) -> bool {
        false
    }

    /// The local replica was replaced by a snapshot or removed, so [`Hooks::applied`] may have missed
    /// batches.
    fn replica_reset(&self, _partition: PartitionId) {}

    /// A partition's leader or term changed. `leading` says whether this node is now the leader.
    fn leadership_changed(&self, _partition: PartitionId, _leading: bool) {}

    /// A newer cluster map is in use. `key_spaces` says which key space ids exist and which were deleted. It is
    /// not called if the map has only gained key spaces.
    fn map_changed(&self, _key_spaces: &NamespaceIds) {}

    /// The entries of a partition's log that the feature still needs. At most one feature may hold any.
    fn log_hold(&self, _partition: PartitionId) -> Option<raft::LogHold> {
        None
    }

    /// Whether the feature still needs a partition that has had no slots for `empty_for`. It must not do so for ever.
    fn delays_retirement(&self, _partition: PartitionId, _empty_for: std::time::Duration) -> bool {
        false
    }

    /// Fills in the feature's fields of this node's status report.
    fn report(&self, _report: &mut NodeReport) {}

    /// Fills in the feature's fields that a status report has only on request.
    fn report_details(&self, _request: &StatusAsk, _report: &mut NodeReport) {}

    /// Returns the problems that the cluster status should list, given the reports of all reachable nodes.
    fn problems(&self, _reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        Vec::new()
    }

    /// Like [`Hooks::problems`], for advice that does not make the cluster unhealthy.
    fn notices(&self, _reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        Vec::new()
    }

    /// Updates sampled metrics before a scrape.
    fn sample_metrics(&self) {}

    /// The node has transferred its leaderships and is about to drain its client connections.
    fn draining(&self) {}
}

/// Serves one kind of stream that another node opens with `Core::open_stream`.
#[async_trait]
pub trait PeerStream: Send + Sync {
    /// Sends responses to `out` until it is closed. This node has a serving replica of `partition`.
    async fn serve(
        &self,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status>;
}

/// A place other than the leader from which a lagging replica can fetch a partition's state.
#[async_trait]
pub trait StateSource: Send + Sync {
    /// Returns the state that a leader can offer to its followers, if there is a usable one.
    fn offer(&self, partition: PartitionId) -> Option<raft::SnapshotOffer>;

    /// Downloads the offered state called `name`, throttled by `transfers`.
    async fn fetch(
        &self,
        partition: PartitionId,
        name: &str,
        into: Box<dyn IncomingCheckpoint>,
        transfers: Arc<TransferThrottle>,
    ) -> io::Result<Box<dyn IncomingCheckpoint>>;
}
