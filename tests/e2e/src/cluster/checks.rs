//! Waits for a cluster to become ready, and checks that it has lost nothing.
//!
//! Every test polls these, so they use the native client and start no process.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, PartitionId, v1};

use super::Cluster;
use crate::load::{Load, NAMESPACES, assert_present};
use crate::native::is_voter;
use crate::until;

const TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT: Duration = Duration::from_secs(90);

impl Cluster {
    /// Waits until `nodes` nodes are members. Ids are assigned in order of admission and tests derive a
    /// node's id from its position, so call this before starting the next node.
    pub async fn wait_admitted(&self, nodes: usize) -> Result<()> {
        let client = self.identity.client_at(self, 0)?;
        let report = until("the node is admitted", TIMEOUT, || async {
            Ok((client.map().await?.nodes.len() >= nodes).then_some(()))
        });
        report
            .await
            .with_context(|| format!("logs: {}", self.logs.display()))
    }

    /// Waits until every running node reports a leader and `min(active, 3)` voters for every partition,
    /// and all have the same cluster map. A node that was killed serves an old map until it has caught up.
    pub async fn wait_ready(&self, active: usize) -> Result<()> {
        let clients = self
            .running()
            .map(|position| self.identity.client_at(self, position));
        let clients = clients.collect::<Result<Vec<Client>>>()?;
        let is_ready = |partition: &v1::Partition| {
            let voters = partition.replicas.iter().filter(|replica| is_voter(replica));
            partition.leader_node != 0 && voters.count() >= active.min(3)
        };
        let report = until("the cluster is ready", READY_TIMEOUT, || async {
            for client in &clients {
                let partitions = client.partitions(&[]).await?;
                ensure!(
                    !partitions.is_empty() && partitions.iter().all(is_ready),
                    "{partitions:?}"
                );
            }
            let mut revisions = BTreeSet::new();
            for client in &clients {
                revisions.insert(client.map().await?.revision);
            }
            ensure!(revisions.len() < 2, "the nodes have map revisions {revisions:?}");
            Ok(Some(()))
        });
        report
            .await
            .with_context(|| format!("logs: {}", self.logs.display()))
    }

    /// Stops the load, checks that every running node has every acknowledged write, and compares the
    /// replicas.
    pub async fn assert_nothing_lost(&self, load: Load) -> Result<()> {
        // Without a write, nothing would be tested.
        if load.acknowledged() == 0 {
            load.progress(1, TIMEOUT).await?;
        }
        let acknowledged = load.finish().await?;
        for node in self.running().map(|position| &self.nodes[position]) {
            assert_present(&node.client, &acknowledged)
                .await
                .with_context(|| format!("node {}", node.index))?;
        }
        self.assert_all_partitions_written().await?;
        self.assert_replicas_equal().await
    }

    /// Checks that the load covers every partition. Equal hashes prove nothing for a partition without
    /// writes.
    async fn assert_all_partitions_written(&self) -> Result<()> {
        for partition in self.client_of_running_node()?.partitions(&[]).await? {
            let is_written = |name: &String| NAMESPACES.contains(&name.as_str());
            ensure!(
                partition.id == PartitionId::META.0 || partition.namespaces.iter().any(is_written),
                "the load does not write to this partition: {partition:?}"
            );
        }
        Ok(())
    }

    /// Compares the state hashes of the replicas of every partition, waiting for those that lag.
    pub async fn assert_replicas_equal(&self) -> Result<()> {
        for node in &self.nodes {
            let quarantine = node.data.join("quarantine");
            let text = format_args!("a replica diverged and was quarantined: {}", quarantine.display());
            assert!(!quarantine.exists(), "{text}");
        }
        let client = self.client_of_running_node()?;
        for partition in client.map().await?.partitions {
            let what = format!("the replicas of partition {} are equal", partition.id);
            until(&what, TIMEOUT, || async {
                let report = client.check_consistency(PartitionId(partition.id)).await?;
                // A replica that has not responded yet has no hash.
                let hashes = report.replicas.iter().map(|replica| &replica.hash);
                let hashes: BTreeSet<&String> = hashes.filter(|hash| !hash.is_empty()).collect();
                assert!(hashes.len() < 2, "replicas differ: {report:?}");
                ensure!(report.equal, "{report:?}");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// The positions of the running nodes.
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|position| self.nodes[*position].child.is_some())
    }

    fn client_of_running_node(&self) -> Result<Client> {
        let position = self.running().next().context("no node is running")?;
        self.identity.client_at(self, position)
    }
}
