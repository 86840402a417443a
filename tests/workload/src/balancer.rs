//! Turns automatic splits and merges on, and off again for short periods, while other workloads run.
//!
//! Like [`crate::moves`], this has no checker of its own. It cannot run together with `snapshots`, whose namespace must
//! stay in its partition.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_status};
use crate::{Finding, Workload};

/// The name of the workload.
pub const NAME: &str = "balancer";
/// The controllers' `balancer.split_bytes`. Two workloads' namespaces exceed it within seconds.
pub const SPLIT_BYTES: u64 = 4096;
/// Their `balancer.split_after_ms`.
pub const SPLIT_AFTER_MS: u64 = 1000;
/// Their `balancer.merge_after_ms`.
pub const MERGE_AFTER_MS: u64 = 3000;

/// The `balancer` workload.
#[derive(Default)]
pub struct Balancer {
    record: Recorder<Balancer>,
    /// Whether a client has begun to operate the switch.
    has_operator: AtomicBool,
}

#[async_trait]
impl Workload for Balancer {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reconfigures_cluster(&self) -> bool {
        true
    }

    fn uses_meta_partition(&self) -> bool {
        true
    }

    async fn work(&self, client: Client) {
        if self.has_operator.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut process_id = ProcessId::initial(&client);
        while client.is_running() {
            self.switch(&client, &mut process_id, !client.once_in(10)).await;
            client.pause(500, 1500).await;
        }
        while !self.switch(&client, &mut process_id, false).await {
            client.pause(20, 200).await;
        }
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Balancer {
    /// True turns the balancer on, and false turns it off.
    type Request = bool;
    type Response = ();
    type Metadata = ();

    fn check(_history: &History<Balancer>) -> Vec<Finding> {
        Vec::new()
    }
}

impl Balancer {
    /// Returns whether the request is known to have succeeded.
    async fn switch(&self, client: &Client, process_id: &mut ProcessId, enabled: bool) -> bool {
        let node = client.any_node();
        let call = async {
            let request = v1::SetAutoPartitioningRequest {
                enabled,
                session: None,
            };
            let mut cluster = ClusterClient::new(client.channel(node));
            let response = cluster.set_auto_partitioning(request).await;
            response.map(drop).map_err(|status| classify_status(&status))
        };
        self.record
            .run_with_timeout(client, process_id, node, REQUEST_TIMEOUT, enabled, call)
            .await
            .is_some()
    }
}
