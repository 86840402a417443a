//! Selects the set to restore and describes its contents. Only manifests are read, and nothing is written.

mod point_in_time;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use env::Env;
use futures::{StreamExt, stream};
use machine::record::Space;
use machine::record::meta::{ClusterMap, Namespace, service_of};
use repository::{CatalogEntry, Cause, Error, Keys, Manifest, Repository, SetId, SetManifest, SnapshotId};
use serde::Serialize;
use types::epoch::{AUTH_SINCE, CLUSTER_VERSION};
use types::{ClusterId, NamespaceId, PartitionId, Slot, SnapshotSetId, limits};

use super::RestoreError;
use super::timeline::Timeline;
use crate::snapshotter::{decode_map, sets};

/// Selects a snapshot set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetSelector {
    /// The latest set that is complete according to its own manifest.
    Latest,
    /// The set with this number.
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

/// A set whose manifests are readable and complete. Its data files have not been checked yet.
#[derive(Clone)]
pub struct RestoreSource {
    url: String,
    repository: Repository,
    chosen: Arc<ChosenSet>,
    snapshots: Arc<[(SnapshotId, Manifest)]>,
    /// The archive that continues the set, and the time through which it is replayed.
    replay: Option<(Arc<Timeline>, u64)>,
    /// A warning, if the latest time of the archive is requested and the repository has later data.
    later_data: Option<String>,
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
    /// The namespaces, sorted by name.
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
    /// Its revision in the snapshot, or 1 if it was never written to.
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

/// The selected set, and what the search found about its neighbours.
#[derive(Debug)]
struct ChosenSet {
    set: SetManifest,
    map: ClusterMap,
    /// Why newer sets were skipped.
    passed_over: Vec<String>,
    /// The newest older set that appears to be complete.
    before: Option<u64>,
}

impl RestoreSource {
    /// Finds a set in the repository at `url`: `file:///path`, or `s3://bucket/prefix` with credentials from
    /// the environment. `cluster` may be `None` if the repository holds only one cluster.
    pub async fn find(
        url: &str,
        keys: Keys,
        cluster: Option<ClusterId>,
        selector: SetSelector,
        env: &Env,
    ) -> Result<RestoreSource, RestoreError> {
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
        RestoreSource::from_repository(all.for_cluster(cluster), url, selector).await
    }

    /// Finds a set in an open repository. `url` is only used in error messages.
    pub async fn from_repository(
        repository: Repository,
        url: &str,
        selector: SetSelector,
    ) -> Result<RestoreSource, RestoreError> {
        let SetSelector::PointInTime { time_ms, set } = selector else {
            return RestoreSource::from_set(repository, url, selector).await;
        };
        RestoreSource::from_archive(repository, url, time_ms, set).await
    }

    async fn from_set(
        repository: Repository,
        url: &str,
        selector: SetSelector,
    ) -> Result<RestoreSource, RestoreError> {
        let chosen = choose(url, sets(&repository).await?, selector)?;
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
            chosen: Arc::new(chosen),
            snapshots: snapshots.into(),
            replay: None,
            later_data: None,
        })
    }

    /// Summarizes what the set would restore.
    pub fn contents(&self) -> SetContents {
        let ChosenSet { set, map, .. } = &*self.chosen;
        let mut revisions = BTreeMap::new();
        for (id, manifest) in self.snapshots.iter() {
            let found = manifest.revisions.iter();
            revisions.extend(found.map(|entry| ((id.partition, entry.namespace), entry.revision)));
        }
        let keys = map.namespaces.iter().map(|namespace| {
            // The source of a move may still have an older copy.
            let partition = map.partition_of(Slot::of_namespace(&namespace.name));
            NamespaceRevision {
                namespace: namespace.name.clone(),
                revision: revisions.get(&(partition, namespace.id)).copied().unwrap_or(1),
            }
        });
        SetContents {
            cluster_id: set.cluster,
            set: set.number,
            taken_ms: set.created_wall_ms,
            labels: set.labels.clone(),
            partitions: self.snapshots.len(),
            bytes: self.size_bytes(),
            namespaces: keys.collect(),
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

impl ChosenSet {
    /// Attributes the error to this set, if its cause is specific to the set.
    fn set_error(&self, error: Error) -> RestoreError {
        set_error(self.set.number, self.before, error)
    }
}

/// Distinguishes defects of the set, where an older set may work, from failures of the repository.
fn set_error(set: u64, before: Option<u64>, source: Error) -> RestoreError {
    match &source.cause {
        Cause::Missing
        | Cause::Corrupt(_)
        | Cause::Format { .. }
        | Cause::Foreign(_)
        | Cause::PendingDeletion
        | Cause::Revoked
        | Cause::Invalid(_) => RestoreError::UnusableSet { set, before, source },
        Cause::Credentials
        | Cause::Rejected
        | Cause::Throttled
        | Cause::Timeout
        | Cause::Unavailable
        | Cause::MissingKey(_)
        | Cause::Full
        | Cause::Local(_) => RestoreError::Repository(source),
    }
}

fn choose_cluster(
    url: &str,
    found: Vec<ClusterId>,
    selector: Option<ClusterId>,
) -> Result<ClusterId, RestoreError> {
    let url = url.to_owned();
    match (selector, found.as_slice()) {
        (Some(id), _) if found.contains(&id) => Ok(id),
        (Some(id), _) => {
            let what = format!("snapshots of cluster {id}");
            Err(RestoreError::NotFound { url, what })
        }
        (None, [only]) => Ok(*only),
        (None, []) => {
            let what = "snapshots".to_owned();
            Err(RestoreError::NotFound { url, what })
        }
        (None, _) => Err(RestoreError::AmbiguousCluster { url, found }),
    }
}

/// Selects a set from `found`, which must be sorted newest first.
fn choose(
    url: &str,
    found: Vec<CatalogEntry<SetId, SetManifest>>,
    selector: SetSelector,
) -> Result<ChosenSet, RestoreError> {
    // A transient error says nothing about the set, so fail instead of falling back to an older one.
    let read = found.into_iter().map(|found| match found.content {
        Err(error) if error.cause.is_transient() => Err(error),
        content => {
            let read = content.and_then(|set| Ok((complete_map(&set)?, set)));
            Ok((found.id.number, read))
        }
    });
    let mut newer = read.collect::<Result<Vec<_>, _>>()?;
    let index = newer.iter().position(|(number, read)| match (selector, read) {
        (SetSelector::Number(set), _) => set.0 == *number,
        // Nor does a missing key.
        (_, Err(error)) if matches!(error.cause, Cause::MissingKey(_)) => true,
        (SetSelector::Latest | SetSelector::PointInTime { .. }, read) => read.is_ok(),
        (SetSelector::Until(wall_ms), read) => {
            read.as_ref().is_ok_and(|(_, set)| set.created_wall_ms <= wall_ms)
        }
    });
    // If no set is usable, report the error of the newest.
    let index = index.or((selector == SetSelector::Latest && !newer.is_empty()).then_some(0));
    let Some(index) = index else {
        let what = match selector {
            SetSelector::Number(set) => format!("set {set}"),
            SetSelector::Latest | SetSelector::PointInTime { .. } => "snapshot set".to_owned(),
            SetSelector::Until(_) => "snapshot set created at or before that time".to_owned(),
        };
        let url = url.to_owned();
        return Err(RestoreError::NotFound { url, what });
    };
    let mut older = newer.split_off(index).into_iter();
    let (number, read) = older.next().expect("the index is in range");
    let before = older.find(|(_, read)| read.is_ok()).map(|(number, _)| number);
    let (map, set) = read.map_err(|error| set_error(number, before, error))?;
    let errors = newer.into_iter().filter_map(|(_, read)| read.err());
    let passed_over = match selector {
        SetSelector::Number(_) | SetSelector::PointInTime { .. } => Vec::new(),
        SetSelector::Latest | SetSelector::Until(_) => errors.map(|error| error.to_string()).collect(),
    };
    Ok(ChosenSet {
        set,
        map,
        passed_over,
        before,
    })
}

/// Returns the set's cluster map, after checking that the set covers every partition and that this build
/// supports its cluster version.
fn complete_map(set: &SetManifest) -> Result<ClusterMap, Error> {
    let refuse = |cause| Err(Error::new("restore", format!("set {}", set.number), cause));
    let corrupt = |text: &str| refuse(Cause::Corrupt(text.to_owned()));
    let Ok(map) = decode_map(&set.map) else {
        return corrupt("the set's cluster map cannot be decoded");
    };
    let Some(cluster) = &map.cluster else {
        return corrupt("the set has no cluster map");
    };
    if cluster.version > CLUSTER_VERSION.0 {
        return refuse(Cause::Format {
            found: cluster.version,
            known: CLUSTER_VERSION.0,
        });
    }
    let mapped = map.partitions.iter().map(|partition| partition.id);
    if !mapped.eq(set.ids().map(|id| id.partition.0)) {
        let text = "the set does not cover all partitions".to_owned();
        return refuse(Cause::Invalid(text));
    }
    Ok(map)
}

#[cfg(test)]
mod tests;
