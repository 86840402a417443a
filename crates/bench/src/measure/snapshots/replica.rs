//! A large replica is built on another node while clients write.

use std::time::Duration;

use anyhow::{Context, ensure};
use client::{NodeId, PartitionId};
use tokio::time::{Instant, sleep};

use super::permits::of_size;
use super::{Noticed, client_of, half_peak, one_each, row, take, unschedule};
use crate::measure::{partitions, write_keys};
use crate::report::{Section, Target};
use crate::scrape::metric;
use crate::system::{NODES, Setup, System};
use crate::{Options, say};

/// One more than a partition has replicas.
const WITH_ROOM: usize = NODES + 1;
const PARTITIONS: u32 = 2;
const SIZE_MB: u64 = 1000;
/// After so much was written: what the disk still does for that is not what is measured.
const SETTLE: Duration = Duration::from_secs(15);

/// Moves a replica once for each round, beside puts at half of the peak.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    say(format!("snapshots: a replica of {SIZE_MB} MB is moved"));
    let system = System::found(options, &Setup::of(WITH_ROOM, PARTITIONS)).await?;
    unschedule(&system).await?;
    // Nobody else moves anything.
    client_of(&system)?.set_frozen(true).await?;
    let loaded = home_of(&system, "default").await?;
    let namespaces = one_each(&system).await?;
    let large = namespaces.iter().find(|one| one.partition != loaded);
    let large = large.context("no partition without load")?;
    write_keys(&system, std::slice::from_ref(large), of_size(SIZE_MB)).await?;
    sleep(SETTLE).await;
    let rate = half_peak(&system).await?;
    let mut rows = Vec::new();
    for (fetches, source) in [(false, "its leader"), (true, "the repository")] {
        if fetches {
            take(&system, &[large.partition]).await?;
        }
        let moved = || move_once(&system, large.partition, fetches);
        let work = format!("a replica of {SIZE_MB} MB from {source}");
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(Noticed::of(&system, rate, &rounds, moved()).await?.1);
        }
        rows.extend(Noticed::rows(&rounds, &work, rate));
        let begun = Instant::now();
        moved().await?;
        let seconds = begun.elapsed().as_secs_f64();
        rows.push(row(
            format!("{work}, without puts, once"),
            "s",
            seconds,
            Target::None,
        ));
    }
    system.stop().await?;
    Ok(Section {
        title: "A replica is built".to_owned(),
        note: "Four nodes. A replica is moved to the node that has none, while clients write to another partition, \
               which keeps 50,000 revisions.".to_owned(),
        rows,
        plot: None,
    })
}

async fn home_of(system: &System, namespace: &str) -> anyhow::Result<PartitionId> {
    let all = partitions(&system.endpoints[0]).await?;
    let home = all
        .iter()
        .find(|one| one.namespaces.iter().any(|name| name == namespace));
    Ok(PartitionId(home.context("no partition holds it")?.id))
}

/// From a node that does not lead it to the one that has none, which `fetches` it from the repository or does not.
async fn move_once(system: &System, partition: PartitionId, fetches: bool) -> anyhow::Result<()> {
    let all = partitions(&system.endpoints[0]).await?;
    let now = all
        .iter()
        .find(|one| one.id == partition.0)
        .context("no such partition")?;
    let holds = |node: u64| now.replicas.iter().any(|replica| replica.node == node);
    let mut nodes = 1..=WITH_ROOM as u64;
    let to = nodes
        .clone()
        .find(|node| !holds(*node))
        .context("no node without a replica")?;
    let from = nodes.find(|node| holds(*node) && *node != now.leader_node);
    let from = from.context("no follower")?;
    let address = system.http_address(to as usize - 1);
    let name = format!("holdfast_snapshot_fetched_bytes_total{{partition=\"{partition}\"}}");
    // Not told before the first.
    let fetched = async || metric(&address, &name).await.unwrap_or(0.0);
    let before = fetched().await;
    let mut moving = client_of(system)?
        .move_replica(partition, NodeId(from), NodeId(to))
        .await?;
    while moving.next().await?.is_some() {}
    ensure!((fetched().await > before) == fetches, "it came the other way");
    Ok(())
}
