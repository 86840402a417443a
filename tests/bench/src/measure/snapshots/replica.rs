//! The impact on client writes of building a large replica on another node.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{NodeId, PartitionId};
use tokio::time::{Instant, sleep};

use super::permits::of_size;
use super::{ClientImpact, client_of, half_peak, namespace_per_partition, row, take_snapshot, unschedule};
use crate::measure::{partitions, write_keys};
use crate::report::Section;
use crate::scrape::metric;
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

/// One more node than the replication factor, so that a replica can move.
pub(super) const NODES_WITH_SPARE: usize = NODES + 1;
pub(super) const PARTITIONS: u32 = 2;
const SIZE_MB: u64 = 1000;
/// Delay after the bulk load, to let its background disk activity finish.
pub(super) const SETTLE: Duration = Duration::from_secs(15);

/// Moves a replica once per round, under puts at half of the peak rate.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress(format!("snapshots: moving a replica of {SIZE_MB} MB"));
    let system = System::start_holdfast(options, &Setup::new(NODES_WITH_SPARE, PARTITIONS)).await?;
    unschedule(&system).await?;
    // Disable automatic rebalancing.
    client_of(&system)?.set_frozen(true).await?;
    let loaded = partition_of(&system, "default").await?;
    let namespaces = namespace_per_partition(&system).await?;
    let large = namespaces.iter().find(|namespace| namespace.partition != loaded);
    let large = large.context("no partition without load")?;
    write_keys(&system, std::slice::from_ref(large), of_size(SIZE_MB)).await?;
    sleep(SETTLE).await;
    let rate = half_peak(&system).await?;
    let mut rows = Vec::new();
    for (fetches, source) in [(false, "its leader"), (true, "the repository")] {
        if fetches {
            take_snapshot(&system, &[large.partition]).await?;
        }
        let moved = || move_once(&system, large.partition, fetches);
        let work = format!("replica from {source}");
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            let (_, impact) =
                ClientImpact::measure(&system, rate, &rounds, moved(), async { Ok(()) }).await?;
            rounds.push(impact);
        }
        rows.extend(ClientImpact::rows(&rounds, &work, rate));
        let start = Instant::now();
        moved().await?;
        let seconds = start.elapsed().as_secs_f64();
        rows.push(row(format!("{work}, without load, single run"), "s", seconds));
    }
    system.stop().await?;
    Ok(Section {
        title: "Building a replica under load".to_owned(),
        note: "Four nodes. A replica of 1 GB is moved to the node that has none, while clients write at half the peak rate to another \
            partition that retains 50,000 revisions. Command: `make bench ONLY=replica`."
            .to_owned(),
        rows,
    })
}

pub(super) async fn partition_of(system: &System, namespace: &str) -> anyhow::Result<PartitionId> {
    let all = partitions(&system.endpoints[0]).await?;
    let owner = all
        .iter()
        .find(|candidate| candidate.namespaces.iter().any(|name| name == namespace));
    Ok(PartitionId(owner.context("no partition holds the namespace")?.id))
}

/// Moves a replica from a follower to the node that has none. Fails unless the state came from the repository
/// exactly if `fetches` is set.
async fn move_once(system: &System, partition: PartitionId, fetches: bool) -> anyhow::Result<()> {
    let all = partitions(&system.endpoints[0]).await?;
    let current = all
        .iter()
        .find(|candidate| candidate.id == partition.0)
        .context("no such partition")?;
    let holds = |node: u64| current.replicas.iter().any(|replica| replica.node == node);
    let mut nodes = 1..=NODES_WITH_SPARE as u64;
    let to = nodes
        .clone()
        .find(|node| !holds(*node))
        .context("no node without a replica")?;
    let from = nodes.find(|node| holds(*node) && *node != current.leader_node);
    let from = from.context("no follower")?;
    let address = system.http_address(to as usize - 1);
    let name = format!("holdfast_snapshot_fetched_bytes_total{{partition=\"{partition}\"}}");
    // The metric is absent until the first fetch.
    let fetched = async || metric(&address, &name).await.unwrap_or(0.0);
    let before = fetched().await;
    let mut moving = client_of(system)?
        .move_replica(partition, NodeId(from), NodeId(to))
        .await?;
    while moving.next().await?.is_some() {}
    ensure!(
        (fetched().await > before) == fetches,
        "the replica came from the wrong source"
    );
    Ok(())
}
