//! Transfers leadership, moves replicas and slots, and drains nodes while other workloads run.
//!
//! This workload has no checker of its own. Failures show up in the other workloads' histories, or as a
//! cluster that does not converge at the end.

mod slots;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use checker::history::Outcome;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use serde::{Deserialize, Serialize};
use tokio::time::error::Elapsed;
use tonic::Status;
use tonic::transport::Channel;

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_status};
use crate::{Finding, Workload};

/// How long to wait for a replica move to finish.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// A reconfiguration request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Moves a partition's replica between two nodes.
    Move {
        partition: u32,
        /// The source node.
        from: u64,
        /// The target node.
        to: u64,
    },
    /// Transfers a partition's leadership to a node.
    Lead { partition: u32, node: u64 },
    /// Drains a node temporarily.
    Drain(u64),
}

/// The `moves` workload.
#[derive(Default)]
pub struct Moves {
    record: Recorder<Moves>,
    /// Whether a client has begun to move slots.
    has_slot_mover: AtomicBool,
}

#[async_trait]
impl Workload for Moves {
    fn name(&self) -> &'static str {
        "moves"
    }

    fn reconfigures_cluster(&self) -> bool {
        true
    }

    fn uses_meta_partition(&self) -> bool {
        true
    }

    async fn work(&self, client: Client) {
        let move_slots = async {
            if !self.has_slot_mover.swap(true, Ordering::Relaxed) {
                slots::run(&client).await;
            }
        };
        tokio::join!(move_slots, self.move_replicas(&client));
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Moves {
    type Request = Request;
    type Response = ();
    type Metadata = ();

    fn check(_history: &History<Moves>) -> Vec<Finding> {
        Vec::new()
    }

    /// A move can be blocked for a long time even without faults.
    fn may_time_out(_request: &Request) -> bool {
        true
    }
}

impl Moves {
    async fn move_replicas(&self, client: &Client) {
        // Every third client is enough to keep partitions moving.
        if !client.id.is_multiple_of(3) {
            return;
        }
        let mut process_id = ProcessId::initial(client);
        while client.is_running() {
            // Errors are ignored: the next iteration tries again.
            let _ = if client.once_in(8) {
                self.drain(client, &mut process_id).await
            } else {
                self.move_once(client, &mut process_id).await
            };
            client.pause(50, 500).await;
        }
    }

    async fn move_once(&self, client: &Client, process_id: &mut ProcessId) -> Result<(), Status> {
        let node = client.any_node();
        let mut cluster = ClusterClient::new(client.channel(node));
        let pending = cluster.list_partitions(v1::ListPartitionsRequest::default());
        let listed = tokio::time::timeout(REQUEST_TIMEOUT, pending).await;
        let partitions = listed.map_err(timed_out)??.into_inner().partitions;
        let count = partitions.len() as u64;
        if count == 0 {
            return Ok(());
        }
        let change = choose(client, &partitions[client.below(count) as usize]);
        let timeout = match change {
            Request::Move { .. } => MOVE_TIMEOUT,
            Request::Lead { .. } | Request::Drain(_) => REQUEST_TIMEOUT,
        };
        let call = perform(&mut cluster, &change);
        let recorded = change.clone();
        self.record
            .run_with_timeout(client, process_id, node, timeout, recorded, call)
            .await;
        Ok(())
    }

    /// Drains a random node for a while, then undrains it regardless of the outcome.
    async fn drain(&self, client: &Client, process_id: &mut ProcessId) -> Result<(), Status> {
        let via = client.any_node();
        let mut cluster = ClusterClient::new(client.channel(via));
        let listed = cluster.list_nodes(v1::ListNodesRequest::default());
        let listed = tokio::time::timeout(REQUEST_TIMEOUT, listed)
            .await
            .map_err(timed_out)??;
        let nodes = listed.into_inner().nodes;
        if nodes.is_empty() {
            return Ok(());
        }
        let node = nodes[client.below(nodes.len() as u64) as usize].id;
        let change = Request::Drain(node);
        let timeout = Duration::from_millis(client.context.env.rng.between(200, 8000));
        let call = perform(&mut cluster, &change);
        self.record
            .run_with_timeout(client, process_id, via, timeout, change.clone(), call)
            .await;
        loop {
            let mut cluster = ClusterClient::new(client.channel(client.any_node()));
            let request = v1::NodeRequest { node, session: None };
            match tokio::time::timeout(REQUEST_TIMEOUT, cluster.undrain_node(request)).await {
                Ok(Ok(_)) => return Ok(()),
                // The node has been removed.
                Ok(Err(status)) if status.code() == tonic::Code::NotFound => return Ok(()),
                Ok(Err(_)) | Err(_) => client.pause(20, 200).await,
            }
        }
    }
}

fn timed_out(_: Elapsed) -> Status {
    Status::deadline_exceeded("request timed out")
}

/// Picks a leadership transfer, or a replica move if some node has no replica of the partition.
fn choose(client: &Client, partition: &v1::Partition) -> Request {
    let nodes = client.context.endpoints.len() as u64;
    let holders: Vec<u64> = partition.replicas.iter().map(|replica| replica.node).collect();
    let free = (1..=nodes).find(|node| !holders.contains(node));
    match free {
        Some(to) if client.once_in(2) && !holders.is_empty() => Request::Move {
            partition: partition.id,
            from: holders[client.below(holders.len() as u64) as usize],
            to,
        },
        _ => Request::Lead {
            partition: partition.id,
            node: 1 + client.below(nodes),
        },
    }
}

/// Sends the request and follows its progress stream to the end.
async fn perform(cluster: &mut ClusterClient<Channel>, change: &Request) -> Result<(), Outcome<()>> {
    let failed = |status: Status| classify_status(&status);
    let session = None;
    let mut progress = match *change {
        Request::Move { partition, from, to } => {
            let request = v1::MoveReplicaRequest {
                partition,
                from_node: from,
                to_node: to,
                session,
            };
            cluster.move_replica(request).await.map_err(failed)?.into_inner()
        }
        Request::Drain(node) => {
            let request = v1::NodeRequest { node, session };
            cluster.drain_node(request).await.map_err(failed)?.into_inner()
        }
        Request::Lead { partition, node } => {
            let request = v1::TransferLeaderRequest {
                partition,
                node,
                session,
            };
            return cluster.transfer_leader(request).await.map(drop).map_err(failed);
        }
    };
    while progress.message().await.map_err(failed)?.is_some() {}
    Ok(())
}
