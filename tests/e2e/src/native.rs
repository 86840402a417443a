//! Helpers that use the native client to wait for leaders and replicas, and to notice elections.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, NodeId, PartitionId, v1};

use crate::{Cluster, until, until_conclusive};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client with the endpoints of all controllers.
pub fn client(cluster: &Cluster) -> Result<Client> {
    cluster.admin().client(cluster)
}

/// Waits until an idle cluster has finished its membership changes and balanced its leaders.
///
/// A new replica is listed as a voter as soon as joint consensus begins, when its group cannot yet survive the
/// loss of an old voter, and the balancer moves leaders only after that.
pub(crate) async fn wait_settled(client: &Client) -> Result<()> {
    until("replicas and leaders have settled", TIMEOUT, || async {
        let before = settled_terms(client).await?;
        let moves = client.balance(true).await?.moves;
        ensure!(moves.is_empty(), "{moves:?}");
        // The plan omits a partition whose leader is changing.
        Ok((settled_terms(client).await? == before).then_some(()))
    })
    .await
}

/// The term of each partition. Fails if one has no leader, or a replica that lags or is being replaced.
async fn settled_terms(client: &Client) -> Result<Vec<u64>> {
    let partitions = client.partitions(&[]).await?;
    for partition in &partitions {
        let mut replicas = partition.replicas.iter();
        let is_settled = replicas.all(|replica| replica.wanted && replica.lag == 0);
        ensure!(partition.leader_node != 0 && is_settled, "{partition:?}");
    }
    Ok(partitions.iter().map(|partition| partition.term).collect())
}

/// A leader and its term. Every election and every transfer changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's node.
    pub node: NodeId,
    /// The leader's term.
    pub term: u64,
}

/// Waits until these partitions, or all if `ids` is empty, have leaders, and returns them.
pub async fn leaderships(client: &Client, ids: &[PartitionId]) -> Result<Vec<Leadership>> {
    until("the partitions have leaders", TIMEOUT, || async {
        let leadership = |partition: &v1::Partition| {
            ensure!(partition.leader_node != 0, "{partition:?}");
            Ok(Leadership {
                node: NodeId(partition.leader_node),
                term: partition.term,
            })
        };
        let found: Result<Vec<Leadership>> = client.partitions(ids).await?.iter().map(leadership).collect();
        found.map(Some)
    })
    .await
}

/// Waits until a partition has a leader, and returns it with its term.
pub async fn leadership(client: &Client, partition: PartitionId) -> Result<Leadership> {
    leaderships(client, &[partition])
        .await?
        .pop()
        .context("no such partition")
}

/// Waits until a partition has a leader and returns it.
pub async fn leader(client: &Client, partition: PartitionId) -> Result<NodeId> {
    Ok(leadership(client, partition).await?.node)
}

/// Whether any partition has had an election or a transfer since the [`leaderships`] of all were `before`.
pub async fn leaders_changed(client: &Client, before: &[Leadership]) -> Result<bool> {
    // A node that has been paused may still take itself for the leader. This call begins with a linearizable read.
    for partition in client.map().await?.partitions {
        client.check_consistency(PartitionId(partition.id)).await?;
    }
    Ok(leaderships(client, &[]).await? != before)
}

/// Runs a scenario that needs the leaders to stay where they are, as one round of [`until_conclusive`]. Returns `None`
/// in place of its error if a leader has changed in the meantime.
pub async fn unless_leaders_change<T>(
    client: &Client,
    scenario: impl Future<Output = Result<T>>,
) -> Result<Option<T>> {
    let before = leaderships(client, &[]).await?;
    match scenario.await {
        Err(error) if leaders_changed(client, &before).await? => {
            eprintln!("a leader has changed, so this failure is inconclusive: {error:#}");
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

/// Repeats a scenario for as long as [a change of leader](unless_leaders_change) can explain its error.
pub async fn with_stable_leaders<T>(
    client: &Client,
    mut scenario: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let round = async || unless_leaders_change(client, scenario()).await;
    until_conclusive("no leader changes during the scenario", round).await
}

/// Like [`with_stable_leaders`], for a scenario that cannot run twice on one cluster. Each round gets three new controllers.
pub async fn on_stable_cluster(
    partitions: u32,
    scenario: impl AsyncFn(&Cluster) -> Result<()>,
) -> Result<()> {
    until_conclusive("no leader changes during the scenario", async || {
        let cluster = Cluster::start(3, partitions).await?;
        unless_leaders_change(&client(&cluster)?, scenario(&cluster)).await
    })
    .await
}

/// Whether a replica is listed as a voter. Without a leader, learners are too.
pub(crate) fn is_voter(replica: &v1::Replica) -> bool {
    replica.role == "follower" || replica.role == "leader"
}

/// Waits until a node is a voter in a partition.
pub async fn wait_voter(client: &Client, partition: PartitionId, node: u64) -> Result<v1::Replica> {
    let what = format!("node {node} is a voter in partition {partition}");
    until(&what, TIMEOUT, || async {
        let found = client.partitions(&[partition]).await?;
        let led = found.into_iter().filter(|partition| partition.leader_node != 0);
        let mut replicas = led.flat_map(|partition| partition.replicas);
        Ok(replicas.find(|replica| replica.node == node && is_voter(replica)))
    })
    .await
}

/// Transfers the leadership of a partition until the target is seen to lead. A transfer fails while the target
/// lags, and an election can undo it.
pub async fn transfer_leader(client: &Client, partition: PartitionId, node: NodeId) -> Result<Leadership> {
    until("leadership is transferred", TIMEOUT, || async {
        assert_eq!(client.transfer_leader(partition, node).await?, node);
        let found = leadership(client, partition).await?;
        ensure!(found.node == node, "{found:?}");
        Ok(Some(found))
    })
    .await
}
