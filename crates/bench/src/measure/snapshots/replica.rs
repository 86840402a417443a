//! A large replica is built on another node while clients write.

use std::time::Duration;

use anyhow::Context;
use client::{NodeId, PartitionId};
use tokio::time::sleep;

use super::permits::of_size;
use super::{Noticed, client_of, half_peak, one_each, unschedule};
use crate::measure::{partitions, write_keys};
use crate::report::Section;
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
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        rounds.push(
            Noticed::of(&system, rate, move_once(&system, large.partition))
                .await?
                .1,
        );
    }
    system.stop().await?;
    Ok(Section {
        title: "A replica is built".to_owned(),
        note: "Four nodes. A partition's leader sends its state to the node that has none, while clients write to another partition, \
               which keeps 50,000 revisions.".to_owned(),
        rows: Noticed::rows(&rounds, &format!("a replica of {SIZE_MB} MB"), rate),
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

/// From a node that does not lead it to the one that has none.
async fn move_once(system: &System, partition: PartitionId) -> anyhow::Result<()> {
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
    let mut moving = client_of(system)?
        .move_replica(partition, NodeId(from), NodeId(to))
        .await?;
    while moving.next().await?.is_some() {}
    Ok(())
}
