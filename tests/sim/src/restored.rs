//! Restores a second cluster from the repository: a single controller on the clients' host, with no
//! faults injected.

use std::sync::Arc;

use async_trait::async_trait;
use backup::restore::{RestoreSource, SetSelector, restore};
use env::Env;
use node::Host;
use parking_lot::Mutex;
use repository::Repository;
use server::{Config, Controller};
use storage::memory::MemoryDisk;
use types::SnapshotSetId;
use workload::snapshots::{ClusterRestorer, RestorePoint};

use crate::controller::{REPOSITORY, listen_on};
use crate::world::CLIENTS;

/// Restores and runs the second cluster.
pub struct SimRestorer {
    /// The repository, scoped to an arbitrary cluster.
    pub repository: Repository,
    /// The environment of the clients' host.
    pub env: Env,
    /// The most recently restored node, while it is running.
    pub node: Mutex<Option<Controller>>,
}

#[async_trait]
impl ClusterRestorer for SimRestorer {
    async fn restore_cluster(&self, point: RestorePoint) -> Result<String, String> {
        self.stop_cluster().await;
        let clusters = self.repository.clusters().await;
        let clusters = clusters.map_err(|error| holdfast_client::chain(&error))?;
        let [cluster] = clusters[..] else {
            return Err(format!(
                "expected snapshots of one cluster, found {}",
                clusters.len()
            ));
        };
        let host = Host {
            env: self.env.clone(),
            disk: MemoryDisk::new(),
            fatal: Arc::new(|text| panic!("fatal error in the restored cluster: {text}")),
            restart: Arc::new(|text| panic!("restart in the restored cluster: {text}")),
        };
        let selection = match point {
            RestorePoint::Set(set) => SetSelector::Number(SnapshotSetId(set)),
            RestorePoint::Time(time_ms) => SetSelector::PointInTime { time_ms, set: None },
        };
        let source =
            RestoreSource::from_repository(self.repository.for_cluster(cluster), REPOSITORY, selection).await;
        let source = source.map_err(|error| holdfast_client::chain(&error))?;
        let restored = restore(&source, &host, &Arc::default()).await;
        restored.map_err(|error| holdfast_client::chain(&error))?;
        let mut config = Config::default();
        config.listen.insecure = true;
        config.node.data_dir = "memory".into();
        listen_on(&mut config, CLIENTS);
        let endpoint = config.listen.client.clone();
        let node = Controller::start_on(config, host, None).await;
        *self.node.lock() = Some(node.map_err(|error| holdfast_client::chain(&error))?);
        Ok(endpoint)
    }

    async fn stop_cluster(&self) {
        let node = self.node.lock().take();
        if let Some(node) = node {
            node.shutdown().await;
        }
    }
}
