//! Selects the set to restore and describes its contents. Only manifests are read, and nothing is written.

mod choose;
mod latest;
mod point_in_time;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use env::Env;
use futures::{StreamExt, stream};
use machine::record::Space;
use machine::record::meta::{ClusterMap, Namespace, service_of};
use repository::{Cause, Error, Keys, Manifest, Repository, SetManifest, SnapshotId};
use serde::Serialize;
use types::ClusterVersion;
use types::{ClusterId, NamespaceId, PartitionId, Slot, SnapshotSetId, limits};

use self::choose::{ChosenSet, choose, choose_cluster, partial_error};
use super::timeline::Timeline;
use super::{RestoreError, Scope};
use crate::snapshotter::sets;

/// Selects a snapshot set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetSelector {
    /// The end of the log archive, or the latest set if that is later.
    Newest,
    /// The latest set that is complete according to its own manifest. For one namespace, it may lack other partitions.
    Latest,
    /// The set with this number, even if it is partial.
    Number(SnapshotSetId),
    /// The latest complete set created at or before this time, in Unix milliseconds.
    Until(u64),
    /// A set and the archived log after it.
    PointInTime {
        /// The time through which the log is replayed, in Unix milliseconds. `u64::MAX` selects the latest.
        time_ms: u64,
        /// The set to start from. By default, the newest that precedes the time.
        set: Option<SnapshotSetId>,
    },
}

/// A set whose manifests are readable. Its data files have not been checked yet.
#[derive(Clone)]
pub struct RestoreSource {
    url: String,
    repository: Repository,
    scope: Scope,
    chosen: Arc<ChosenSet>,
    snapshots: Arc<[(SnapshotId, Manifest)]>,
    /// The archive that continues the set, and the time through which it is replayed.
    replay: Option<(Arc<Timeline>, u64)>,
    /// Whether the latest time of the archive is requested.
    is_latest: bool,
    /// A warning, if the latest time of the archive is requested and the repository has later data.
    later_data: Option<String>,
    /// See [`RestoreSource::without_hosts`].
    pub(super) data_time_ms: Option<u64>,
}

/// A summary of what a set would restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SetContents {
    /// The cluster that took the snapshots.
    pub cluster_id: u64,
    /// The set's number.
    pub set: u64,
    /// When the set was created, in Unix milliseconds.
    pub taken_ms: u64,
    /// The user-defined labels of the set.
    pub labels: BTreeMap<String, String>,
    /// Number of partitions, including the meta partition.
    pub partitions: usize,
    /// Total size of all files.
    pub bytes: u64,
    /// The namespaces, sorted by name. See also [`super::namespaces_at_time`].
    pub namespaces: Vec<NamespaceRevision>,
    /// An error message for each newer set that was skipped because it cannot be restored.
    pub passed_over: Vec<String>,
    /// The ids of the keys that encrypt the set. Empty if it is not encrypted.
    pub key_ids: Vec<String>,
    /// The time through which the archived log is replayed, in Unix milliseconds. The other fields describe the set.
    pub restored_to_ms: Option<u64>,
    /// Size of that part of the archive.
    pub log_bytes: u64,
}

/// A namespace of a set and its revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NamespaceRevision {
    /// The namespace's name.
    pub namespace: String,
    /// Its revision in the snapshot, 1 if it was never written to, or 0 if the set does not have it.
    pub revision: i64,
}

/// Where a namespace is stored in a set.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NamespaceLocation {
    /// The snapshot of the partition that holds the namespace.
    pub snapshot: SnapshotId,
    /// The namespace's key space in that snapshot.
    pub space: Space,
    /// Its revision in the snapshot, or 1 if it was never written to.
    pub revision: i64,
    /// Size of the whole partition's snapshot.
    pub size_bytes: u64,
}

/// Returns the key space of a namespace.
pub(super) fn space_of(namespace: &Namespace) -> Space {
    Space::new(Slot::of_namespace(&namespace.name), NamespaceId(namespace.id))
}

impl RestoreSource {
    /// Finds a set of all partitions in the repository at `url`: `file:///path`, or `s3://bucket/prefix` with credentials from
    /// the environment. `cluster` may be `None` if the repository holds only one cluster.
    pub async fn find(
        url: &str,
        keys: Keys,
        cluster: Option<ClusterId>,
        selector: SetSelector,
        env: &Env,
    ) -> Result<RestoreSource, RestoreError> {
        let repository = RestoreSource::open(url, keys, cluster, env).await?;
        let source = RestoreSource::from_repository(repository, url, selector).await?;
        source.require_complete().map(|()| source)
    }

    /// Opens one cluster's part of the repository at `url`; see [`RestoreSource::find`].
    pub(crate) async fn open(
        url: &str,
        keys: Keys,
        cluster: Option<ClusterId>,
        env: &Env,
    ) -> Result<Repository, RestoreError> {
        if url.split('/').nth(2).is_some_and(|host| host.contains('@')) {
            let text = "the URL must not contain credentials; set them in the environment";
            return Err(Error::new("open", "the repository", Cause::Invalid(text.to_owned())).into());
        }
        let config = repository::Config {
            url: url.to_owned(),
            ..repository::Config::default()
        };
        let all = Repository::open(&config, ClusterId::default(), env)
            .await?
            .with_keys(keys);
        let cluster = choose_cluster(url, all.clusters().await?, cluster)?;
        Ok(all.for_cluster(cluster))
    }

    /// Finds a set in an open repository. `url` is only used in error messages.
    pub async fn from_repository(
        repository: Repository,
        url: &str,
        selector: SetSelector,
    ) -> Result<RestoreSource, RestoreError> {
        RestoreSource::for_scope(repository, url, Scope::Cluster, selector).await
    }

    /// Like [`RestoreSource::from_repository`], but considers only the partitions that `scope` needs.
    pub(crate) async fn for_scope(
        repository: Repository,
        url: &str,
        scope: Scope,
        selector: SetSelector,
    ) -> Result<RestoreSource, RestoreError> {
        match selector {
            SetSelector::Newest => RestoreSource::newest(repository, url, scope).await,
            SetSelector::PointInTime { time_ms, set } => {
                RestoreSource::from_archive(repository, url, scope, time_ms, set).await
            }
            _ => RestoreSource::from_set(repository, url, scope, selector).await,
        }
    }

    async fn from_set(
        repository: Repository,
        url: &str,
        scope: Scope,
        selector: SetSelector,
    ) -> Result<RestoreSource, RestoreError> {
        let chosen = choose(url, sets(&repository).await?, scope, selector)?;
        let repository = repository.requiring_encryption(!chosen.set.key_ids.is_empty());
        let read = chosen.set.ids().map(|id| {
            let manifest = repository.manifest(id);
            async move { (id, manifest.await) }
        });
        let read: Vec<_> = read.collect();
        let read = stream::iter(read).buffered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        let mut snapshots = Vec::new();
        for (id, manifest) in read.collect::<Vec<_>>().await {
            snapshots.push((id, manifest.map_err(|error| chosen.set_error(error))?));
        }
        Ok(RestoreSource {
            url: url.to_owned(),
            repository,
            scope,
            chosen: Arc::new(chosen),
            snapshots: snapshots.into(),
            replay: None,
            is_latest: false,
            later_data: None,
            data_time_ms: None,
        })
    }

    /// The namespaces of `map`, which may be later than the set, with their revisions in the set.
    pub(super) fn namespaces_of(&self, map: &ClusterMap) -> Vec<NamespaceRevision> {
        let mut revisions = BTreeMap::new();
        for (id, manifest) in self.snapshots.iter() {
            let found = manifest.revisions.iter();
            revisions.extend(found.map(|entry| ((id.partition, entry.namespace), entry.revision)));
        }
        let in_set: BTreeSet<u32> = self.map().namespaces.iter().map(|known| known.id).collect();
        let describe = |namespace: &Namespace| {
            // The source of a move may still have an older copy.
            let partition = self.map().partition_of(Slot::of_namespace(&namespace.name));
            let unwritten = i64::from(in_set.contains(&namespace.id) && !self.set().lacks(partition));
            NamespaceRevision {
                namespace: namespace.name.clone(),
                revision: revisions
                    .get(&(partition, namespace.id))
                    .copied()
                    .unwrap_or(unwritten),
            }
        };
        map.namespaces.iter().map(describe).collect()
    }

    /// Summarizes what the set would restore.
    pub fn contents(&self) -> SetContents {
        let ChosenSet { set, map, .. } = &*self.chosen;
        SetContents {
            cluster_id: set.cluster,
            set: set.number,
            taken_ms: set.created_wall_ms,
            labels: set.labels.clone(),
            partitions: self.snapshots.len(),
            bytes: self.size_bytes(),
            namespaces: self.namespaces_of(map),
            passed_over: self
                .chosen
                .passed_over
                .iter()
                .chain(&self.later_data)
                .cloned()
                .collect(),
            key_ids: set.key_ids.clone(),
            restored_to_ms: self.time_ms(),
            log_bytes: self.log_bytes(),
        }
    }

    /// Locates a namespace, or a service given as `NAMESPACE/NAME`, in the set.
    pub fn locate(&self, name: &str) -> Result<NamespaceLocation, RestoreError> {
        let map = &self.chosen.map;
        let known = map.namespaces.iter().find(|known| known.name == name);
        let partition = map.partition_of(Slot::of_namespace(name));
        self.require_partition(partition)?;
        let taken = self.snapshots.iter().find(|(id, _)| id.partition == partition);
        let (Some(known), Some((id, manifest))) = (known, taken) else {
            return Err(self.not_found(name, &format!("in set {}", self.chosen.set.number)));
        };
        let revision = manifest
            .revisions
            .iter()
            .find(|entry| entry.namespace == known.id);
        Ok(NamespaceLocation {
            snapshot: *id,
            space: space_of(known),
            revision: revision.map_or(1, |entry| entry.revision),
            size_bytes: manifest.size_bytes(),
        })
    }

    /// Fails if the set is partial.
    pub(super) fn require_complete(&self) -> Result<(), RestoreError> {
        if self.chosen.set.is_partial() {
            return Err(self.chosen.set_error(partial_error(&self.chosen.set)));
        }
        Ok(())
    }

    /// Fails if the set lacks a partition.
    fn require_partition(&self, partition: PartitionId) -> Result<(), RestoreError> {
        if self.chosen.set.lacks(partition) {
            return self.require_complete();
        }
        Ok(())
    }

    /// The error for a namespace or a service that does not exist in this `place`.
    pub(super) fn not_found(&self, name: &str, place: &str) -> RestoreError {
        let kind = if service_of(name).is_some() {
            "service"
        } else {
            "namespace"
        };
        RestoreError::NotFound {
            url: self.url.clone(),
            what: format!("{kind} '{name}' {place}"),
        }
    }

    /// Whether the meta partition can have access control entries.
    pub(super) fn has_access_control(&self) -> bool {
        // Format 8 has none.
        const AUTH_SINCE: ClusterVersion = ClusterVersion(10);
        self.map().version() >= AUTH_SINCE
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.snapshots.iter().map(|(_, entry)| entry.size_bytes()).sum()
    }

    pub(super) fn repository(&self) -> &Repository {
        &self.repository
    }

    pub(crate) fn set(&self) -> &SetManifest {
        &self.chosen.set
    }

    pub(super) fn map(&self) -> &ClusterMap {
        &self.chosen.map
    }

    /// Returns a partition's snapshot.
    pub(super) fn snapshot(&self, partition: PartitionId) -> Option<&(SnapshotId, Manifest)> {
        self.snapshots.iter().find(|(id, _)| id.partition == partition)
    }

    /// Returns the error for a defect of the set itself.
    pub(super) fn set_error(&self, cause: Cause) -> RestoreError {
        let what = format!("set {}", self.chosen.set.number);
        self.chosen.set_error(Error::new("restore", what, cause))
    }

    /// Classifies a failure to open or install a downloaded snapshot as corruption or as a local disk error.
    pub(super) fn classify_open_error(&self, id: SnapshotId, error: io::Error) -> RestoreError {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::Unsupported => {
                let cause = Cause::Corrupt(error.to_string());
                self.classify_error(Error::new("open snapshot", id, cause))
            }
            _ => RestoreError::Disk {
                partition: id.partition,
                source: error,
            },
        }
    }

    /// Classifies a failure to read one of the set's objects.
    pub(super) fn classify_error(&self, error: Error) -> RestoreError {
        self.chosen.set_error(error)
    }
}

#[cfg(test)]
mod tests;
