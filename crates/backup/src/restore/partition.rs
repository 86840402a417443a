//! Downloads partitions into the local stores, each as the first replica of a new Raft group.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::{StreamExt, stream};
use machine::view::Visit;
use machine::{Change, View, ViewError};
use repository::{Cause, Manifest, Permits, QueuePosition, Sink, SnapshotId};
use storage::{AppliedPosition, IncomingCheckpoint, PartitionStore, ScratchState};
use types::PartitionId;

use super::cluster::NewCluster;
use super::{RestoreError, RestoreSource, Workspace};
use crate::snapshotter::verify_for_restore;

/// Partitions restored concurrently. Each waits for the disk about 30 times, and those waits can overlap.
const PARTITION_CONCURRENCY: usize = 16;
/// Chunks downloaded concurrently across all partitions. Each is buffered in memory.
const CHUNK_CONCURRENCY: usize = 8;

/// State shared by all partitions of a cluster restore.
pub(super) struct ClusterRestore<'a> {
    source: &'a RestoreSource,
    cluster: &'a NewCluster,
    fetched: Arc<AtomicU64>,
    permits: Permits,
    /// Set by the first partition that fails, to stop the others.
    failed: Arc<AtomicBool>,
}

/// Writes a partition's files to its store and counts the bytes. Rejects writes once `failed` is set.
pub(super) struct CountingSink {
    pub(super) incoming: Box<dyn IncomingCheckpoint>,
    pub(super) fetched: Arc<AtomicU64>,
    pub(super) failed: Arc<AtomicBool>,
}

impl CountingSink {
    /// Downloads all files of a snapshot.
    pub(super) async fn download(
        self,
        source: &RestoreSource,
        id: SnapshotId,
        permits: &Permits,
    ) -> Result<(Box<dyn IncomingCheckpoint>, Manifest), RestoreError> {
        let classify = |error| source.classify_error(error);
        let position = QueuePosition {
            number: u64::from(id.partition.0),
            ..QueuePosition::FIRST
        };
        let download = source.repository().download(id, permits, position);
        let mut download = download.await.map_err(classify)?;
        let (sink, result) = download.run(self).await;
        result.map_err(|error| match error.cause {
            // A download writes nothing to the repository, so these errors come from the local disk.
            Cause::Full | Cause::Local(_) => RestoreError::Disk {
                partition: id.partition,
                source: io::Error::other(error),
            },
            _ => classify(error),
        })?;
        Ok((sink.incoming, download.manifest().clone()))
    }
}

fn check_others(failed: &AtomicBool) -> io::Result<()> {
    if failed.load(Ordering::Relaxed) {
        return Err(io::Error::other("aborted because another partition failed"));
    }
    Ok(())
}

impl Sink for CountingSink {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        check_others(&self.failed)?;
        self.incoming.write(name, offset, data)?;
        self.fetched.fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

impl<'a> ClusterRestore<'a> {
    pub(super) fn new(
        source: &'a RestoreSource,
        cluster: &'a NewCluster,
        fetched: Arc<AtomicU64>,
    ) -> ClusterRestore<'a> {
        ClusterRestore {
            source,
            cluster,
            fetched,
            permits: Permits::new(CHUNK_CONCURRENCY),
            failed: Arc::default(),
        }
    }

    /// Restores the first partition of each pair from the second. No work on the stores is in flight when it returns,
    /// even after an error.
    pub(super) async fn restore_all(
        &self,
        pairs: Vec<(PartitionId, PartitionId)>,
    ) -> Result<(), RestoreError> {
        let restores = pairs.into_iter().map(|(partition, origin)| async move {
            let result = if self.failed.load(Ordering::Relaxed) {
                Ok(())
            } else {
                self.restore_one(partition, origin).await
            };
            if result.is_err() {
                self.failed.store(true, Ordering::Relaxed);
            }
            result
        });
        // Results are in completion order, so the first error is the one that stopped the others.
        let results: Vec<Result<(), RestoreError>> = stream::iter(restores)
            .buffer_unordered(PARTITION_CONCURRENCY)
            .collect()
            .await;
        results.into_iter().collect()
    }

    async fn restore_one(&self, partition: PartitionId, origin: PartitionId) -> Result<(), RestoreError> {
        let cluster = self.cluster.clone();
        let disk = |source| RestoreError::Disk { partition, source };
        let workspace = self.workspace(partition).map_err(disk)?;
        let store = self.install(&workspace, partition, origin).await?;
        let mut position = store.applied().map_err(disk)?.unwrap_or_default();
        let records = Box::new(StoreRecords(store.clone()));
        if let Some(last) = workspace.replay(self.source, origin, records, ()).await?.last {
            position.log_id = raft::convert::encode(&last);
        }
        let fenced = cluster.blocking.run(move || {
            let bootstrap = cluster.bootstrap(partition, &position)?;
            store.commit(&cluster.fence(partition, &*store.latest())?, bootstrap.applied())?;
            store.flush().map(|()| bootstrap)
        });
        let bootstrap = fenced
            .await
            .flatten()
            .map_err(|error| match self.source.snapshot(origin) {
                Some((id, _)) => self.source.classify_open_error(*id, error),
                None => disk(error),
            })?;
        bootstrap.write(&*self.cluster.stores.log).await.map_err(disk)
    }

    fn workspace(&self, partition: PartitionId) -> io::Result<Workspace> {
        let replica = self.cluster.replica(partition)?;
        let stores = self.cluster.stores.partitions.clone();
        let failed = self.failed.clone();
        Ok(Workspace {
            receive: Arc::new(move || stores.receive(partition, replica)),
            check: Arc::new(move |_| check_others(&failed)),
            blocking: self.cluster.blocking,
            permits: self.permits.clone(),
            fetched: self.fetched.clone(),
        })
    }

    /// Creates a partition's store from the snapshot of `origin`. It is empty if that was created after the set.
    async fn install(
        &self,
        workspace: &Workspace,
        partition: PartitionId,
        origin: PartitionId,
    ) -> Result<Arc<dyn PartitionStore>, RestoreError> {
        let disk = |source| RestoreError::Disk { partition, source };
        let replica = self.cluster.replica(partition).map_err(disk)?;
        let blocking = self.cluster.blocking;
        let stores = self.cluster.stores.partitions.clone();
        let Some(&(id, _)) = self.source.snapshot(origin) else {
            let opened = blocking.run(move || stores.open(partition, replica));
            return opened.await.flatten().map_err(disk);
        };
        let receive = workspace.receive.clone();
        let begun = blocking.run(move || receive());
        let sink = CountingSink {
            incoming: begun.await.flatten().map_err(disk)?,
            fetched: self.fetched.clone(),
            failed: self.failed.clone(),
        };
        let (mut incoming, manifest) = sink.download(self.source, id, &self.permits).await?;
        let installed = blocking.run(move || {
            verify_for_restore(&mut *incoming, &manifest)?;
            stores.bootstrap(partition, replica, incoming)
        });
        installed
            .await
            .flatten()
            .map_err(|error| self.source.classify_open_error(id, error))
    }
}

/// The records of a store that no replica has opened yet. Its applied position is set afterwards.
struct StoreRecords(Arc<dyn PartitionStore>);

impl View for StoreRecords {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.latest().get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0.latest().scan(from, to, reverse, visit)
    }
}

impl ScratchState for StoreRecords {
    fn commit(&mut self, changes: &[Change]) -> io::Result<()> {
        self.0.commit(changes, &AppliedPosition::default())
    }
}
