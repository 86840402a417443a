//! What a recovery recovers and what it may lose. These types are the command's JSON output.

use machine::record::meta::{ClusterMap, Namespace};
use machine::restore::SlotLosses;
use serde::Serialize;
use types::{PartitionId, Slot};

use super::Source;

/// The plan of a recovery.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The old cluster's id.
    pub cluster_id: u64,
    /// The old cluster's restore epoch. The new cluster's is one higher.
    pub restore_epoch: u64,
    /// The snapshot set that was compared with the survivors, if any.
    pub set: Option<u64>,
    /// All partitions, sorted by id.
    pub partitions: Vec<PartitionReport>,
    /// Corrupt replicas, renamed namespaces and skipped sets.
    pub warnings: Vec<String>,
}

/// The kind of a partition's source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceKind {
    /// A surviving replica.
    Survivor,
    /// The snapshot set.
    Snapshot,
    /// None: the partition's data is lost.
    #[default]
    Lost,
}

/// The plan for one partition.
#[derive(Debug, Clone, Default, Serialize)]
pub struct PartitionReport {
    /// The partition's id.
    pub id: u32,
    /// Where its records come from.
    pub source: SourceKind,
    /// Whether every acknowledged write is provably recovered.
    pub complete: bool,
    /// The survivor's directory.
    pub data_dir: Option<String>,
    /// Index of the last log entry that is recovered.
    pub index: u64,
    /// The time of that entry or of the snapshot, in Unix milliseconds. Later writes are lost.
    pub until_ms: u64,
    /// Number of entries that exist only in the survivor's Raft log.
    pub log_entries: u64,
    /// Number of those that the survivor did not know to be committed. Their writes may have timed out.
    pub unconfirmed_entries: u64,
    /// Size of the flushed state or the snapshot.
    pub bytes: u64,
    /// The namespaces and services in the partition.
    pub namespaces: Vec<NamespaceReport>,
    /// Those among them that were moved, and of which no source has a complete copy. They start empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost_namespaces: Vec<String>,
}

/// A namespace or a service, as it is recovered.
#[derive(Debug, Clone, Serialize)]
pub struct NamespaceReport {
    /// Its name.
    pub namespace: String,
    /// Its last recovered revision. `None` if it is lost.
    pub revision: Option<i64>,
    /// Number of its keys. Known only for a survivor.
    pub keys: Option<u64>,
}

impl Report {
    /// The partitions without a source for some or all of their namespaces.
    pub fn lost(&self) -> Vec<u32> {
        let lost = self.partitions.iter().filter(|partition| {
            partition.source == SourceKind::Lost || !partition.lost_namespaces.is_empty()
        });
        lost.map(|partition| partition.id).collect()
    }

    /// Total size of the sources.
    pub fn bytes(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.bytes).sum()
    }
}

impl PartitionReport {
    pub(super) fn new(
        partition: PartitionId,
        source: &Source,
        complete: bool,
        map: &ClusterMap,
        losses: &SlotLosses,
    ) -> PartitionReport {
        let is_here = |entry: &&Namespace| map.partition_of(Slot::of_namespace(&entry.name)) == partition;
        let namespaces = map.namespaces.iter().filter(is_here);
        let names = namespaces.clone().map(|entry| &entry.name);
        let lost = names.filter(|name| losses.lost.contains(Slot::of_namespace(name)));
        let mut at_risk = losses.lost.iter().chain(losses.outdated.iter());
        let report = PartitionReport {
            id: partition.0,
            complete: complete && !at_risk.any(|slot| map.partition_of(slot) == partition),
            lost_namespaces: lost.cloned().collect(),
            namespaces: namespaces
                .map(|entry| NamespaceReport::new(entry, source))
                .collect(),
            ..PartitionReport::default()
        };
        match source {
            Source::Survivor(candidate) => PartitionReport {
                source: SourceKind::Survivor,
                data_dir: Some(candidate.survivor.node.path().display().to_string()),
                index: candidate.replay.last.map_or(0, |last| last.index),
                until_ms: candidate.wall_ms,
                log_entries: candidate.replay.entries,
                unconfirmed_entries: candidate.replay.unconfirmed,
                bytes: candidate.size_bytes,
                ..report
            },
            Source::Snapshot(_, manifest) => PartitionReport {
                source: SourceKind::Snapshot,
                index: manifest.index,
                until_ms: manifest.created_wall_ms,
                bytes: manifest.size_bytes(),
                ..report
            },
            Source::Lost => report,
        }
    }
}

impl NamespaceReport {
    fn new(entry: &Namespace, source: &Source) -> NamespaceReport {
        let (revision, keys) = match source {
            Source::Survivor(candidate) => {
                let found = candidate
                    .spaces
                    .iter()
                    .find(|(space, _)| space.namespace.0 == entry.id);
                found
                    .map(|(_, metadata)| (metadata.revision, metadata.keys))
                    .unzip()
            }
            Source::Snapshot(_, manifest) => {
                let found = manifest
                    .revisions
                    .iter()
                    .find(|found| found.namespace == entry.id);
                (Some(found.map_or(1, |found| found.revision)), None)
            }
            Source::Lost => (None, None),
        };
        NamespaceReport {
            namespace: entry.name.clone(),
            revision,
            keys,
        }
    }
}
