//! Rebuilds a cluster from the data directories that survived the permanent loss of a majority.
//!
//! [`Recovery::plan`] replays and verifies every surviving replica, and selects one source per partition: the
//! replica or snapshot with the highest log id. By Raft's election rule, that one contains every committed
//! entry that any of the others has. [`Recovery::run`] then writes a new cluster, as a restore does.
//!
//! Module `partition` recovers a single data partition instead, in a cluster that keeps running.
//!
//! Invariants:
//!
//! - The survivors' directories are only read.
//! - A partition without a source is never replaced by an empty one unless the caller names it.
//!
//! See `docs/design/restore.md`.

pub(crate) mod partition;
mod replay;
mod report;
mod slots;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use env::Env;
use futures::future::BoxFuture;
use machine::record::Space;
use machine::record::meta::{self, ClusterMap};
use machine::record::slot_set::SlotSet;
use machine::{Change, View};
use node::Host;
use node::identity::{Identity, IdentityError};
use proto::peer;
use repository::{Keys, Manifest, SnapshotId};
use storage::{AppliedPosition, PartitionStore};
use types::epoch::CLUSTER_VERSION;
use types::{ClusterId, PartitionId};

pub use report::{NamespaceReport, PartitionReport, Report, SourceKind};

use super::cluster::{self, FIRST_LOG_ID, NewCluster};
use super::partition::ClusterRestore;
use super::{RestoreError, RestoreSource, SetContents, SetSelector};
use replay::rank;
use survivor::{Candidate, Survivor};

/// Size of the batches in which a replica's records are copied.
const COPY_BATCH_BYTES: usize = 1 << 20;

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A survivor is in use, or its identity is unreadable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A path has no identity file.
    #[error("{} is not a controller's data directory: it has no identity file", .0.display())]
    NotDataDir(PathBuf),
    /// The survivors are not all from one cluster.
    #[error("{} belongs to cluster {found}, but the first directory belongs to {expected}", path.display())]
    OtherCluster {
        /// The directory that differs.
        path: PathBuf,
        /// Its cluster.
        found: ClusterId,
        /// The first directory's cluster.
        expected: ClusterId,
    },
    /// Two survivors have committed different entries, as after a rollback of a disk.
    #[error("{} and {} hold different histories of partition {partition}, and each may have acknowledged writes that the other lacks", paths[0].display(), paths[1].display())]
    Forked {
        /// The first partition that has forked.
        partition: PartitionId,
        /// The two directories.
        paths: [PathBuf; 2],
    },
    /// A survivor could not be read, for a reason other than corruption.
    #[error("cannot read {}", path.display())]
    Unreadable {
        /// The survivor's directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The meta partition has no source, so the partitions and namespaces are unknown.
    #[error("no directory has a usable replica of partition 0, which holds the cluster map{}", .0.iter().map(|text| format!("; {text}")).collect::<String>())]
    NoMap(Vec<String>),
    /// A newer build has run the cluster.
    #[error("the cluster is at version {0}, but this build supports at most {CLUSTER_VERSION}")]
    TooNew(u32),
    /// These partitions have no source, and the caller did not accept their loss.
    #[error("no replica survives of partitions {0:?}")]
    Lost(Vec<u32>),
    /// The repository or the new data directory failed.
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

/// Where a partition's records come from.
enum Source {
    Survivor(Candidate),
    Snapshot(SnapshotId, Manifest),
    Lost,
}

/// A planned recovery. It keeps controllers from starting on the survivors until it is dropped.
pub struct Recovery {
    set: Option<RestoreSource>,
    map: ClusterMap,
    sources: Vec<(PartitionId, Source)>,
    lost_slots: SlotSet,
    report: Report,
    _survivors: Vec<Arc<Survivor>>,
}

impl Recovery {
    /// Reads the data directories in `paths` and, if given, the manifests of a set in a repository.
    pub fn plan<'a>(
        paths: Vec<PathBuf>,
        set: Option<(&'a str, Keys, SetSelector)>,
        env: &'a Env,
    ) -> BoxFuture<'a, Result<Recovery, RecoverError>> {
        Box::pin(async move {
            node::fd_limit::raise_limit();
            let survivors = survivor::open_all(&paths)?;
            let cluster = survivors.first().map(|survivor| survivor.node.identity.cluster);
            let set = match set {
                Some((url, keys, selector)) => {
                    Some(RestoreSource::find(url, keys, cluster, selector, env).await?)
                }
                None => None,
            };
            let planned = env.blocking.run(move || Recovery::select(survivors, set)).await;
            planned.map_err(|source| RestoreError::Disk {
                partition: PartitionId::META,
                source,
            })?
        })
    }

    /// Selects the source of each partition. Blocks.
    fn select(survivors: Vec<Arc<Survivor>>, set: Option<RestoreSource>) -> Result<Recovery, RecoverError> {
        let mut warnings: Vec<String> = survivors
            .iter()
            .filter_map(|survivor| survivor.warning())
            .collect();
        let empty = ClusterMap::default();
        let meta = survivor::candidates(&survivors, PartitionId::META, &empty, &mut warnings)?;
        let mut map = match newest_map(&newest(PartitionId::META, &meta, set.as_ref()), set.as_ref())? {
            Some(map) if map.version() > CLUSTER_VERSION => {
                return Err(RecoverError::TooNew(map.version().0));
            }
            Some(map) => map,
            None => return Err(RecoverError::NoMap(warnings)),
        };
        let mut sources = BTreeMap::new();
        let mut complete = BTreeSet::new();
        for partition in slots::possible_partitions(&map) {
            let candidates = match partition {
                PartitionId::META => meta.clone(),
                _ => survivor::candidates(&survivors, partition, &map, &mut warnings)?,
            };
            let source = newest(partition, &candidates, set.as_ref());
            if let Source::Survivor(chosen) = &source {
                if let Some(other) = candidates.iter().find(|other| chosen.has_forked_from(other)) {
                    let paths = [chosen, other].map(|found| found.survivor.node.path().to_owned());
                    return Err(RecoverError::Forked { partition, paths });
                }
                if chosen.is_complete(&candidates) {
                    complete.insert(partition);
                }
            }
            sources.insert(partition, source);
        }
        if let Some(set) = &set {
            slots::add_superseded_snapshots(&map, &mut sources, set);
        }
        let losses = slots::locate(&mut map, &sources, set.as_ref().map(RestoreSource::map));
        let is_mapped = |id: &PartitionId| map.partitions.iter().any(|mapped| mapped.id == id.0);
        let sources: Vec<(PartitionId, Source)> =
            sources.into_iter().filter(|(id, _)| is_mapped(id)).collect();
        let mut spaces = Vec::new();
        for (partition, source) in &sources {
            if let Source::Survivor(chosen) = source {
                let is_here = |space: &Space| map.partition_of(space.slot) == *partition;
                spaces.extend(chosen.spaces.iter().filter(|(space, _)| is_here(space)).cloned());
            }
        }
        for name in machine::restore::reconcile_map(&mut map, &spaces) {
            warnings.push(format!("the surviving cluster map lacks the name of a newer namespace or service; it is recovered as {name}"));
        }
        let describe = |(partition, source): &(PartitionId, Source)| {
            PartitionReport::new(*partition, source, complete.contains(partition), &map, &losses)
        };
        warnings.extend(slots::warnings(&map, &losses));
        let contents = set.as_ref().map(RestoreSource::contents);
        warnings.extend(
            contents
                .iter()
                .flat_map(|set| &set.passed_over)
                .map(|reason| format!("skipped: {reason}")),
        );
        let report = Report {
            cluster_id: map.cluster.as_ref().map_or(0, |cluster| cluster.id),
            restore_epoch: map.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch),
            set: contents.map(|set| set.set),
            partitions: sources.iter().map(describe).collect(),
            warnings,
        };
        Ok(Recovery {
            set,
            map,
            sources,
            lost_slots: losses.lost,
            report,
            _survivors: survivors,
        })
    }

    /// What is recovered and what may be lost.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Describes the set in the repository, if one was given.
    pub fn set_contents(&self) -> Option<SetContents> {
        self.set.as_ref().map(RestoreSource::contents)
    }

    /// Creates the first node of the new cluster, like [`super::restore`]. Partitions without a source start
    /// empty, and must all be in `accept_lost`. `copied` counts up to [`Report::bytes`].
    pub fn run<'a>(
        &'a self,
        accept_lost: &'a [u32],
        host: &'a Host,
        copied: &'a Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<Identity, RecoverError>> {
        Box::pin(async move {
            let lost = self.report.lost();
            if !lost.iter().all(|partition| accept_lost.contains(partition)) {
                return Err(RecoverError::Lost(lost));
            }
            let fill = move |cluster| self.fill(cluster, copied);
            let origin = cluster::Origin {
                command: "holdfast recover",
                data_time_ms: None,
                source: format!(
                    "the survivors of cluster {}, with {} partitions lost",
                    ClusterId(self.report.cluster_id),
                    lost.len()
                ),
                repository: self.set.as_ref().map(RestoreSource::repository),
            };
            Ok(cluster::create(
                host,
                cluster::MapSource::Known(Box::new(self.map.clone())),
                origin,
                self.report.bytes(),
                fill,
            )
            .await?)
        })
    }

    async fn fill(&self, mut cluster: NewCluster, copied: &Arc<AtomicU64>) -> Result<(), RestoreError> {
        cluster.lost_slots = self.lost_slots.clone();
        let mut snapshots = Vec::new();
        for (partition, source) in &self.sources {
            let partition = *partition;
            let written = match source {
                Source::Survivor(candidate) => {
                    let candidate = candidate.clone();
                    let copied = copied.clone();
                    let last = candidate.replay.last.unwrap_or(FIRST_LOG_ID);
                    let written = cluster.build(partition, last, move |cluster, store, applied| {
                        candidate.read(|view| copy(view, store, applied))?;
                        copied.fetch_add(candidate.size_bytes, Ordering::Relaxed);
                        store.commit(&cluster.fence(partition, &*store.latest())?, applied)
                    });
                    written.await
                }
                Source::Snapshot(id, _) => {
                    snapshots.push((partition, id.partition));
                    Ok(())
                }
                Source::Lost => {
                    let written = cluster.build(partition, FIRST_LOG_ID, move |cluster, store, applied| {
                        store.commit(&cluster.lost(partition)?, applied)
                    });
                    written.await
                }
            };
            written.map_err(|source| RestoreError::Disk { partition, source })?;
        }
        match &self.set {
            Some(set) => {
                ClusterRestore::new(set, &cluster, copied.clone())
                    .restore_all(snapshots)
                    .await
            }
            None => Ok(()),
        }
    }
}

/// Returns the source with the highest log id. A survivor wins a tie with a snapshot.
fn newest(partition: PartitionId, candidates: &[Candidate], set: Option<&RestoreSource>) -> Source {
    let position = |candidate: &Candidate| candidate.replay.last.as_ref().map(rank);
    let best = candidates
        .iter()
        .filter(|candidate| position(candidate).is_some())
        .max_by_key(|candidate| position(candidate));
    let snapshot = set
        .and_then(|set| set.snapshot(partition))
        .filter(|(_, manifest)| {
            let id = raft::convert::decode::<peer::LogId>("log id", manifest.log_id.clone());
            id.ok().as_ref().map(rank) > best.and_then(position)
        });
    match (snapshot, best) {
        (Some((id, manifest)), _) => Source::Snapshot(*id, manifest.clone()),
        (None, Some(best)) => Source::Survivor(best.clone()),
        (None, None) => Source::Lost,
    }
}

/// Returns the newer of the surviving map and the set's, which is newer than all of the set's snapshots.
fn newest_map(meta: &Source, set: Option<&RestoreSource>) -> Result<Option<ClusterMap>, RecoverError> {
    let surviving = match meta {
        Source::Survivor(candidate) => {
            let read = candidate.read(|view| meta::read(view).map_err(io::Error::other));
            Some(read.map_err(|error| candidate.survivor.unreadable(error))?)
        }
        Source::Snapshot(..) | Source::Lost => None,
    };
    let revision = |map: &ClusterMap| map.cluster.as_ref().map(|cluster| cluster.map_revision);
    let maps = set.map(|set| set.map().clone()).into_iter().chain(surviving);
    Ok(maps.filter(|map| map.cluster.is_some()).max_by_key(revision))
}

/// Commits all records of `view` to `store`.
fn copy(view: &dyn View, store: &dyn PartitionStore, applied: &AppliedPosition) -> io::Result<()> {
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    let mut committed = Ok(());
    let scanned = view.scan(&[], &[0xff; 8], false, &mut |key, value| {
        batch.push(Change {
            key: Bytes::copy_from_slice(key),
            value: Some(Bytes::copy_from_slice(value)),
        });
        batch_bytes += key.len() + value.len();
        if batch_bytes >= COPY_BATCH_BYTES {
            committed = store.commit(&std::mem::take(&mut batch), applied);
            batch_bytes = 0;
        }
        if committed.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    committed.and(scanned.map_err(io::Error::other))?;
    store.commit(&batch, applied)
}

#[cfg(test)]
mod tests;
