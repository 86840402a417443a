//! Helpers that use the native client to wait for leaders and replicas.

use std::time::Duration;

use anyhow::{Context, Result};
use holdfast_client::{Client, NodeId, Options, PartitionId, v1};

use crate::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client with the endpoints of all controllers.
pub fn client(cluster: &Cluster) -> Result<Client> {
    let options = Options {
        timeout: Duration::from_secs(30),
        ..Options::default()
    };
    Ok(Client::new(cluster.endpoints(), options)?)
}

/// Waits until a partition has a leader and returns it.
pub async fn leader(client: &Client, partition: PartitionId) -> Result<NodeId> {
    until("the partition has a leader", TIMEOUT, || async {
        let found = client.partitions(&[partition]).await?;
        let leader = found.first().context("no such partition")?.leader_node;
        Ok((leader != 0).then_some(NodeId(leader)))
    })
    .await
}

/// Waits until a node is a voter in a partition.
pub async fn wait_voter(client: &Client, partition: PartitionId, node: u64) -> Result<v1::Replica> {
    let what = format!("node {node} is a voter in partition {partition}");
    until(&what, TIMEOUT, || async {
        let found = client.partitions(&[partition]).await?;
        let mut replicas = found.into_iter().flat_map(|partition| partition.replicas);
        let votes = |role: &str| role == "follower" || role == "leader";
        Ok(replicas.find(|replica| replica.node == node && votes(&replica.role)))
    })
    .await
}

/// Transfers the leadership of a partition, retrying until the target has caught up.
pub async fn transfer_leader(client: &Client, partition: PartitionId, node: NodeId) -> Result<()> {
    until("leadership is transferred", TIMEOUT, || async {
        let leader = client.transfer_leader(partition, node).await?;
        Ok((leader == node).then_some(()))
    })
    .await
}
