//! States for replicas that are far behind: which snapshot their leader offers them, and how one is brought from the repository.
//! What fails here costs nothing but time, since the leader sends its own state then.

use std::io;
use std::sync::Arc;

use machine::record::snapshot::latest_of;
use raft::Offer;
use snapshot::{Error, Permits, Repository, SnapshotId, Turn};
use storage::Incoming;
use types::PartitionId;

use crate::core::{Core, Transfers};

/// The newest snapshot of a partition, if it is large enough, and the repository can be used.
pub(crate) fn offer(core: &Core, partition: PartitionId) -> Option<Offer> {
    let here = core.snapshotter()?;
    if here.trouble().is_some() {
        return None;
    }
    let latest = core.read_snapshots(|view| latest_of(view, partition.0)).ok();
    let latest = latest.flatten().flatten()?;
    let map = core.map();
    let restore_epoch = map.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch);
    let taken = latest.taken;
    let fits = latest.restore_epoch == restore_epoch && taken.size_bytes >= here.fetch_bytes_min;
    fits.then(|| Offer {
        name: String::from_utf8_lossy(&taken.manifest).into_owned(),
        term: taken.term,
        index: taken.index,
        size_bytes: taken.size_bytes,
    })
}

/// Brings a snapshot, on the threads for snapshots, and as fast as their permits and clients allow.
pub(crate) async fn fetch(
    core: &Core,
    transfers: Arc<Transfers>,
    partition: PartitionId,
    name: &str,
    into: Box<dyn Incoming>,
) -> io::Result<Box<dyn Incoming>> {
    let here = core.snapshotter();
    let here = here.ok_or_else(|| io::Error::other("this node has no repository"))?;
    let id = name
        .parse::<SnapshotId>()
        .ok()
        .filter(|id| id.partition == partition);
    let id =
        id.ok_or_else(|| io::Error::other(format!("{name:?} is no snapshot of partition {partition}")))?;
    let clock = core.env().clock.clone();
    let begun_ms = clock.now_ms();
    let permits = here.scheduler().upload.clone();
    let brought = here
        .with_repository(move |repository| bring(repository, id, permits, transfers, into))
        .await;
    let (incoming, bytes) = brought.map_err(|error| {
        tracing::warn!(%partition, %error, "no state from the repository");
        io::Error::other(error)
    })?;
    core.metrics().snapshots.fetched(partition, bytes);
    let ms = clock.now_ms() - begun_ms;
    tracing::info!(%partition, index = id.index, bytes, ms, "state fetched from the repository");
    Ok(incoming)
}

/// The replica's files, and their bytes.
async fn bring(
    repository: Repository,
    id: SnapshotId,
    permits: Permits,
    transfers: Arc<Transfers>,
    into: Box<dyn Incoming>,
) -> Result<(Box<dyn Incoming>, u64), Error> {
    // Before all snapshots: meanwhile a replica is missing.
    let mut download = repository.download(id, &permits, Turn::FIRST).await?;
    download.throttle(Box::new(move |bytes| {
        let transfers = transfers.clone();
        Box::pin(async move { transfers.give_way(bytes).await })
    }));
    let (incoming, brought) = download.run_to_end(into).await;
    brought?;
    Ok((incoming, download.fetched_bytes()))
}
