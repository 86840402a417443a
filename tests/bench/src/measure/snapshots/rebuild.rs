//! The impact on client writes of rebuilding the data of a lost controller.
//!
//! The controller is dead during the baseline too, and has no replica of the clients' partition, so the two measurements
//! differ only in the rebuild.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{NodeId, PartitionId};
use testkit::Wait;
use tokio::time::sleep;
use types::limits::REPLACE_AFTER_MIN_MS;

use super::permits::of_size;
use super::replica::{NODES_WITH_SPARE, PARTITIONS, SETTLE, partition_of};
use super::{ClientImpact, client_of, half_peak, namespace_per_partition, unschedule};
use crate::measure::{Namespace, SETUP_WAIT, median, partitions, write_keys};
use crate::process::{self, Signal};
use crate::report::Section;
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

/// A rebuild yields to clients, so it may take long.
pub(super) const REBUILD_WAIT: Wait =
    Wait::up_to(Duration::from_secs(3600)).every(Duration::from_millis(500));

/// Loses a controller of a new cluster in each round.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let size_mb = options.keys.div_ceil(1000);
    let mut rounds = Vec::new();
    let mut rates = Vec::new();
    for _ in 0..options.rounds {
        progress(format!("rebuild: losing a controller with {size_mb} MB"));
        let mut system = System::start_holdfast(options, &Setup::new(NODES_WITH_SPARE, PARTITIONS)).await?;
        let (large, victim) = prepare(&system, size_mb).await?;
        let index = victim as usize - 1;
        process::signal(system.pids[index], Signal::KILL)?;
        system.endpoints.remove(index);
        let rate = half_peak(&system).await?;
        let rebuilt = rebuild(&system, large.partition, victim);
        let (_, impact) = ClientImpact::measure(&system, rate, &rounds, rebuilt, async { Ok(()) }).await?;
        rounds.push(impact);
        rates.push(rate);
        system.stop().await?;
    }
    Ok(Section {
        title: "Rebuilding a lost controller's data".to_owned(),
        note: format!(
            "One of four nodes is killed, and the cluster rebuilds its replica of {size_mb} MB on another. Clients write at half \
             the survivors' peak rate to another partition, which retains 50,000 revisions. The node is dead during the baseline \
             too. Command: `make bench ONLY=rebuild`."
        ),
        rows: ClientImpact::rows(&rounds, "lost controller", median(rates)),
    })
}

/// The nodes that hold a partition's replicas.
async fn holders(system: &System, partition: PartitionId) -> anyhow::Result<Vec<u64>> {
    let all = partitions(&system.endpoints[0]).await?;
    let found = all.iter().find(|candidate| candidate.id == partition.0);
    let replicas = &found.context("no such partition")?.replicas;
    Ok(replicas.iter().map(|replica| replica.node).collect())
}

/// Fills a partition. Returns its namespace, and a node that has a replica of it but none of the clients' partition.
pub(super) async fn prepare(system: &System, size_mb: u64) -> anyhow::Result<(Namespace, u64)> {
    unschedule(system).await?;
    let cluster = client_of(system)?;
    cluster.set_frozen(true).await?;
    cluster.set_replication(None, Some(0)).await?;
    let loaded = partition_of(system, "default").await?;
    let namespaces = namespace_per_partition(system).await?;
    let large = namespaces.iter().find(|namespace| namespace.partition != loaded);
    let large = large.context("no partition without load")?;
    let settled_holders = async |partition| {
        let settled = SETUP_WAIT.retry(async || {
            let nodes = holders(system, partition).await?;
            ensure!(nodes.len() == NODES, "partition {partition} is still moving");
            Ok(nodes)
        });
        settled.await
    };
    let busy = settled_holders(loaded).await?;
    let victim = (1..=NODES_WITH_SPARE as u64).find(|node| !busy.contains(node));
    let victim = victim.context("no node without a replica")?;
    let nodes = settled_holders(large.partition).await?;
    if !nodes.contains(&victim) {
        let mut moving = cluster
            .move_replica(large.partition, NodeId(nodes[0]), NodeId(victim))
            .await?;
        while moving.next().await?.is_some() {}
    }
    write_keys(system, std::slice::from_ref(large), of_size(size_mb)).await?;
    sleep(SETTLE).await;
    Ok((large.clone(), victim))
}

/// Lets the cluster give up on the victim, and waits until its replica has left, which the new one must have caught up for.
pub(super) async fn rebuild(system: &System, partition: PartitionId, victim: u64) -> anyhow::Result<()> {
    client_of(system)?
        .set_replication(None, Some(REPLACE_AFTER_MIN_MS))
        .await?;
    let check = async || {
        let nodes = holders(system, partition).await?;
        anyhow::Ok((!nodes.contains(&victim)).then_some(()))
    };
    let rebuilt = REBUILD_WAIT.poll(check).await?;
    rebuilt.with_context(|| format!("timed out waiting until node {victim}'s replica is replaced"))
}
