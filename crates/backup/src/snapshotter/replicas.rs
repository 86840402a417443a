//! Catching up lagging replicas from the repository: the leader offers a snapshot, and the follower downloads
//! it. A failure only costs time, because the leader then sends its own state.

use std::io;
use std::sync::Arc;

use machine::record::snapshot::latest_of;
use node::{Core, TransferThrottle};
use raft::SnapshotOffer;
use repository::{Error, Permits, QueuePosition, Repository, SnapshotId};
use storage::IncomingCheckpoint;
use types::PartitionId;

use super::Snapshotter;

/// Offers the partition's latest snapshot if the repository is healthy and the snapshot is large enough and
/// from the current restore epoch.
pub(crate) fn offer(core: &Core, snapshotter: &Snapshotter, partition: PartitionId) -> Option<SnapshotOffer> {
    if snapshotter.last_failure().is_some() {
        return None;
    }
    let latest = core.read_meta(|view| latest_of(view, partition.0)).ok();
    let latest = latest.flatten().flatten()?;
    let map = core.map();
    let restore_epoch = map.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch);
    let taken = latest.taken;
    let eligible = latest.restore_epoch == restore_epoch && taken.size_bytes >= snapshotter.fetch_bytes_min;
    eligible.then(|| SnapshotOffer {
        name: String::from_utf8_lossy(&taken.manifest).into_owned(),
        term: taken.term,
        index: taken.index,
        size_bytes: taken.size_bytes,
    })
}

/// Downloads a snapshot on the snapshot runtime, limited by the transfer permits and the transfer throttle.
pub(crate) async fn fetch(
    snapshotter: &Arc<Snapshotter>,
    transfers: Arc<TransferThrottle>,
    partition: PartitionId,
    name: &str,
    into: Box<dyn IncomingCheckpoint>,
) -> io::Result<Box<dyn IncomingCheckpoint>> {
    let id = name
        .parse::<SnapshotId>()
        .ok()
        .filter(|id| id.partition == partition);
    let id =
        id.ok_or_else(|| io::Error::other(format!("{name:?} is not a snapshot of partition {partition}")))?;
    let clock = snapshotter.env.clock.clone();
    let begun_ms = clock.now_ms();
    let permits = snapshotter.scheduler().upload.clone();
    let downloaded = snapshotter
        .with_repository(move |repository| download_snapshot(repository, id, permits, transfers, into))
        .await;
    let (incoming, bytes) = downloaded.map_err(|error| {
        tracing::warn!(%partition, %error, "failed to download replica state from the repository");
        io::Error::other(error)
    })?;
    snapshotter.shared.metrics.record_fetch(partition, bytes);
    let ms = clock.now_ms() - begun_ms;
    tracing::info!(%partition, index = id.index, bytes, ms, "state fetched from the repository");
    Ok(incoming)
}

/// Downloads the files into `into`. Returns it and the number of bytes downloaded.
async fn download_snapshot(
    repository: Repository,
    id: SnapshotId,
    permits: Permits,
    transfers: Arc<TransferThrottle>,
    into: Box<dyn IncomingCheckpoint>,
) -> Result<(Box<dyn IncomingCheckpoint>, u64), Error> {
    let repository = repository.requiring_encryption(repository.encrypts());
    // Go ahead of all snapshots, because the partition is short of a replica until this finishes.
    let mut download = repository.download(id, &permits, QueuePosition::FIRST).await?;
    download.throttle(Box::new(move |bytes| {
        let transfers = transfers.clone();
        Box::pin(async move { transfers.throttle(bytes).await })
    }));
    let (incoming, downloaded) = download.run_to_end(into).await;
    downloaded?;
    Ok((incoming, download.fetched_bytes()))
}
