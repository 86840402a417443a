//! Brings partitions from the repository into the stores, each as the first replica of its new group.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use env::Blocking;
use futures::{StreamExt, stream};
use machine::record::Space;
use machine::restore::{self, Plan};
use raft::Beginning;
use snapshot::{Cause, Manifest, Permits, Sink, SnapshotId, Turn};
use storage::{Incoming, PartitionStores, Stores};
use types::{PartitionId, ReplicaId};

use super::source::space_of;
use super::{RestoreError, Source};
use crate::snapshots::recognise;

/// Partitions that are brought side by side. Each waits for the disk some thirty times, and disks answer many at once.
const AT_ONCE: usize = 16;
/// Pieces of files that are fetched at once, for all of them together: these are in memory.
const PIECES: usize = 8;

/// What all partitions need.
pub(super) struct Work<'a> {
    source: &'a Source,
    stores: Stores,
    plan: Arc<Plan>,
    replicas: BTreeMap<PartitionId, ReplicaId>,
    blocking: Blocking,
    fetched: Arc<AtomicU64>,
    permits: Permits,
    /// The first to fail stops the others.
    failed: Arc<AtomicBool>,
}

/// A partition's files on their way into its store.
pub(super) struct Counted {
    pub(super) incoming: Box<dyn Incoming>,
    pub(super) fetched: Arc<AtomicU64>,
    pub(super) failed: Arc<AtomicBool>,
}

impl Counted {
    /// Brings all of them.
    pub(super) async fn bring(
        self,
        source: &Source,
        id: SnapshotId,
        permits: &Permits,
    ) -> Result<(Box<dyn Incoming>, Manifest), RestoreError> {
        let judge = |error| source.judge(error);
        let turn = Turn {
            number: u64::from(id.partition.0),
            ..Turn::FIRST
        };
        let download = source.repository().download(id, permits, turn);
        let mut download = download.await.map_err(judge)?;
        let (counted, brought) = download.run(self).await;
        brought.map_err(|error| match error.cause {
            // Nothing is written there: it is the disk here.
            Cause::Full | Cause::Local(_) => RestoreError::Disk {
                partition: id.partition,
                source: io::Error::other(error),
            },
            _ => judge(error),
        })?;
        Ok((counted.incoming, download.manifest().clone()))
    }
}

impl Sink for Counted {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.failed.load(Ordering::Relaxed) {
            return Err(io::Error::other("another partition has failed"));
        }
        self.incoming.write(name, offset, data)?;
        self.fetched.fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

impl<'a> Work<'a> {
    pub(super) fn new(
        source: &'a Source,
        stores: Stores,
        plan: Plan,
        blocking: Blocking,
        fetched: Arc<AtomicU64>,
    ) -> Work<'a> {
        Work {
            source,
            stores,
            replicas: plan.replicas().collect(),
            plan: Arc::new(plan),
            blocking,
            fetched,
            permits: Permits::new(PIECES),
            failed: Arc::default(),
        }
    }

    /// Brings all of them. When it returns, nothing here works on the stores any more.
    pub(super) async fn all(&self) -> Result<(), RestoreError> {
        let each = self.source.ids().map(|id| async move {
            let brought = match self.failed.load(Ordering::Relaxed) {
                true => Ok(()),
                false => self.one(id).await,
            };
            if brought.is_err() {
                self.failed.store(true, Ordering::Relaxed);
            }
            brought
        });
        // As they end: the first error is the one that stopped the others.
        let ended: Vec<Result<(), RestoreError>> =
            stream::iter(each).buffer_unordered(AT_ONCE).collect().await;
        ended.into_iter().collect()
    }

    async fn one(&self, id: SnapshotId) -> Result<(), RestoreError> {
        let partition = id.partition;
        let disk = |source| RestoreError::Disk { partition, source };
        let Some(replica) = self.replicas.get(&partition).copied() else {
            let text = format!("partition {partition} is not in its map");
            return Err(self.source.refuse(Cause::Damaged(text)));
        };
        let partitions = self.stores.partitions.clone();
        let begun = self.blocking.run(move || partitions.receive(partition, replica));
        let incoming = begun.await.flatten().map_err(disk)?;
        let counted = Counted {
            incoming,
            fetched: self.fetched.clone(),
            failed: self.failed.clone(),
        };
        let (incoming, manifest) = counted.bring(self.source, id, &self.permits).await?;

        let plan = self.plan.clone();
        let spaces = self.spaces(partition);
        let founding = Founding {
            partitions: self.stores.partitions.clone(),
            partition,
            replica,
            spaces,
        };
        let begun = self
            .blocking
            .run(move || founding.install(incoming, &manifest, &plan));
        let opened = begun.await.flatten();
        let beginning = opened.map_err(|error| self.source.judge_opened(id, error))?;
        beginning.write(&*self.stores.log).await.map_err(disk)
    }

    /// The key spaces that the map puts into a partition.
    fn spaces(&self, partition: PartitionId) -> Vec<Space> {
        let map = self.source.map();
        let spaces = map.namespaces.iter().map(space_of);
        spaces
            .filter(|space| map.partition_of(space.slot) == partition)
            .collect()
    }
}

/// A replica that is about to begin its group.
struct Founding {
    partitions: Arc<dyn PartitionStores>,
    partition: PartitionId,
    replica: ReplicaId,
    spaces: Vec<Space>,
}

impl Founding {
    /// Takes what has come as the replica's state, once it is what the manifest says. What changes in it is committed with
    /// its position, as every change is. Blocks; afterwards the store is closed.
    fn install(
        self,
        mut incoming: Box<dyn Incoming>,
        manifest: &Manifest,
        plan: &Plan,
    ) -> io::Result<Beginning> {
        recognise(&mut *incoming, manifest)?;
        let store = self.partitions.found(self.partition, self.replica, incoming)?;
        let found = store.applied()?.unwrap_or_default();
        let beginning = Beginning::new(&found, self.replica, plan.node())?;
        let changes = {
            let view = store.latest();
            match self.partition {
                PartitionId::META => plan.cluster(&*view),
                _ => restore::keys(&*view, &self.spaces),
            }
        };
        let changes = changes.map_err(io::Error::other)?;
        store.commit(&changes, beginning.applied())?;
        store.flush()?;
        Ok(beginning)
    }
}
