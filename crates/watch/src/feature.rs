//! Connects the hub to the kernel.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use machine::Outcome;
use machine::record::meta::NamespaceIds;
use node::{Core, Hooks, PeerStream, Registry};
use prometheus_client::metrics::gauge::Gauge;
use proto::peer::Kind;
use tokio::sync::mpsc;
use tonic::Status;
use types::PartitionId;

use crate::hub::Hub;
use crate::proxy;

/// Registers the watch feature. Returns the hub, on which other features open watch streams.
pub fn register(registry: &mut Registry<'_>) -> Arc<Hub> {
    let hub = Hub::new();
    let hooks = WatchHooks {
        hub: hub.clone(),
        streams: Gauge::default(),
        watches: Gauge::default(),
        key_spaces: Gauge::default(),
    };
    let metrics = registry.metrics();
    metrics.register(
        "watch_streams",
        "Number of open watch streams",
        hooks.streams.clone(),
    );
    metrics.register(
        "watches",
        "Number of watches on all open streams",
        hooks.watches.clone(),
    );
    metrics.register(
        "watched_key_spaces",
        "Number of key spaces watched on this node",
        hooks.key_spaces.clone(),
    );
    registry.hooks(Arc::new(hooks));
    let core = Arc::downgrade(registry.core);
    registry.peer_stream(
        Kind::Watch,
        RemoteWatches {
            core,
            hub: hub.clone(),
        },
    );
    hub
}

struct WatchHooks {
    hub: Arc<Hub>,
    streams: Gauge<f64, AtomicU64>,
    watches: Gauge<f64, AtomicU64>,
    key_spaces: Gauge<f64, AtomicU64>,
}

impl Hooks for WatchHooks {
    fn applied(&self, partition: PartitionId, outcome: &Arc<Outcome>) {
        self.hub.applied(partition, outcome);
    }

    fn is_watched(&self, _: PartitionId, namespace: u32) -> bool {
        self.hub.has_feed(namespace)
    }

    fn replica_reset(&self, partition: PartitionId) {
        self.hub.replica_reset(partition);
    }

    fn map_changed(&self, key_spaces: &NamespaceIds) {
        self.hub.close_deleted(key_spaces);
    }

    fn sample_metrics(&self) {
        let stats = self.hub.stats();
        self.streams.set(stats.streams as f64);
        self.watches.set(stats.watches as f64);
        self.key_spaces.set(stats.feeds as f64);
    }
}

/// Serves events to nodes that have no replica of a watched partition.
struct RemoteWatches {
    core: Weak<Core>,
    hub: Arc<Hub>,
}

#[tonic::async_trait]
impl PeerStream for RemoteWatches {
    async fn serve(
        &self,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        let core = self
            .core
            .upgrade()
            .expect("the kernel holds the core while it calls a peer stream");
        proxy::serve_remote(&core, &self.hub, partition, body, out).await
    }
}
