//! Protobuf messages stored in the repository. Fields are only ever added, and tags are never reused. A
//! manifest is either read completely or rejected with a specific error, such as an unknown format or another
//! cluster's id.

use bytes::Bytes;
use types::{ClusterId, PartitionId};

use crate::error::Cause;
use crate::hash::Hash;
use crate::names::{FileId, SetId, SnapshotId};

/// Describes a snapshot: one partition's state at exactly one log id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// The cluster id.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The partition id.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The slots that the partition holds.
    #[prost(uint32, repeated, tag = "3")]
    pub slots: Vec<u32>,
    /// The index of `log_id`.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// The last applied log id, in the partition store's encoding.
    #[prost(bytes = "bytes", tag = "5")]
    pub log_id: Bytes,
    /// The Raft membership, in the partition store's encoding.
    #[prost(bytes = "bytes", tag = "6")]
    pub membership: Bytes,
    /// The state machine's state hash.
    #[prost(bytes = "bytes", tag = "7")]
    pub state_hash: Bytes,
    /// The revision of each key space.
    #[prost(message, repeated, tag = "8")]
    pub revisions: Vec<Revision>,
    /// Number of restores that the cluster's state has been through.
    #[prost(uint64, tag = "9")]
    pub restore_epoch: u64,
    /// The partition clock, in milliseconds.
    #[prost(uint64, tag = "10")]
    pub clock_ms: u64,
    /// When the snapshot was taken, in Unix milliseconds. Informational.
    #[prost(uint64, tag = "11")]
    pub created_wall_ms: u64,
    /// The node that took the snapshot.
    #[prost(uint64, tag = "12")]
    pub node: u64,
    /// The replica that the snapshot was taken from.
    #[prost(uint64, tag = "13")]
    pub replica: u64,
    /// The cluster version at the time.
    #[prost(uint32, tag = "14")]
    pub cluster_version: u32,
    /// The files, sorted by name. Filled in by the upload.
    #[prost(message, repeated, tag = "15")]
    pub files: Vec<File>,
}

/// The revision of one key space.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Revision {
    /// The namespace id.
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    /// The current revision.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The compacted revision.
    #[prost(int64, tag = "3")]
    pub compacted: i64,
}

/// One file of a checkpoint.
#[derive(Clone, PartialEq, prost::Message)]
pub struct File {
    /// The file's name in the checkpoint.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The file's size.
    #[prost(uint64, tag = "2")]
    pub size_bytes: u64,
    /// BLAKE3 hash of the content.
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
    /// The uploading attempt, which together with the hash names the file's object. 0 means that the file is
    /// inline: such files follow the manifest's message, in the order of [`Manifest::files`].
    #[prost(fixed64, tag = "4")]
    pub attempt: u64,
    /// If the file's object is encrypted, the keyed hash of `hash`, which replaces it in the object's name.
    #[prost(bytes = "bytes", tag = "5")]
    pub keyed_hash: Bytes,
}

/// Describes a set: a snapshot of every partition that had a quorum, plus the cluster map.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetManifest {
    /// The cluster id.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The set's number.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// One snapshot per partition, sorted by partition.
    #[prost(message, repeated, tag = "3")]
    pub snapshots: Vec<SetMember>,
    /// The encoded cluster map.
    #[prost(bytes = "bytes", tag = "4")]
    pub map: Bytes,
    /// User-defined labels.
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: std::collections::BTreeMap<String, String>,
    /// When the set was created, in Unix milliseconds. From cluster version 14 on, none of its log entries is later.
    #[prost(uint64, tag = "6")]
    pub created_wall_ms: u64,
    /// Number of restores that the cluster's state has been through.
    #[prost(uint64, tag = "7")]
    pub restore_epoch: u64,
    /// The ids of the keys that encrypt the set and its snapshots. Filled in when an encrypted set is published.
    #[prost(string, repeated, tag = "8")]
    pub key_ids: Vec<String>,
    /// The partitions of the map that have no snapshot, because they had no quorum. Sorted.
    #[prost(uint32, repeated, tag = "9")]
    pub missing_partitions: Vec<u32>,
}

/// A set's reference to one snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetMember {
    /// The partition id.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The snapshot's log index.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The attempt that took the snapshot.
    #[prost(fixed64, tag = "3")]
    pub attempt: u64,
    /// Total size of the snapshot's files.
    #[prost(uint64, tag = "4")]
    pub size_bytes: u64,
}

impl Manifest {
    /// Returns the total size of the snapshot's files.
    pub fn size_bytes(&self) -> u64 {
        let sizes = self.files.iter().map(|file| file.size_bytes);
        sizes.fold(0, u64::saturating_add)
    }

    /// Checks that this manifest belongs to the requested cluster and snapshot, and that its hashes are
    /// valid.
    pub(crate) fn check(&self, cluster: ClusterId, id: &SnapshotId) -> Result<(), Cause> {
        if self.cluster != cluster.0 {
            return Err(Cause::Foreign(ClusterId(self.cluster)));
        }
        if (self.partition, self.index) != (id.partition.0, id.index) {
            let found = format!(
                "the manifest is for partition {} at log index {}",
                self.partition, self.index
            );
            return Err(Cause::Corrupt(found));
        }
        self.files
            .iter()
            .try_for_each(|file| file.content_hash().map(drop))
    }

    /// Returns the data file objects that the manifest references.
    pub(crate) fn stored(&self) -> impl Iterator<Item = FileId> + '_ {
        self.files.iter().filter_map(File::stored)
    }
}

impl File {
    /// Returns the expected content hash.
    pub fn content_hash(&self) -> Result<Hash, Cause> {
        let wrong = || Cause::Corrupt(format!("file {:?} has no valid hash", self.name));
        Hash::from_slice(&self.hash).ok_or_else(wrong)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        !self.keyed_hash.is_empty()
    }

    /// The hash in the name of the file's object.
    pub(crate) fn object_hash(&self) -> &Bytes {
        if self.is_encrypted() {
            &self.keyed_hash
        } else {
            &self.hash
        }
    }

    /// Converts an offset or a size in the file to that in its object.
    pub(crate) fn object_offset(&self, offset: u64) -> u64 {
        if self.is_encrypted() {
            keyring::encrypted_bytes(offset)
        } else {
            offset
        }
    }

    /// Returns the file's object id, or `None` if the file is inline.
    pub fn stored(&self) -> Option<FileId> {
        let hash = Hash::from_slice(self.object_hash())?;
        let attempt = self.attempt;
        (attempt != 0).then_some(FileId { hash, attempt })
    }
}

impl SetManifest {
    /// Checks that this manifest belongs to the requested cluster and set.
    pub(crate) fn check(&self, cluster: ClusterId, id: &SetId) -> Result<(), Cause> {
        if self.cluster != cluster.0 {
            return Err(Cause::Foreign(ClusterId(self.cluster)));
        }
        if self.number != id.number {
            return Err(Cause::Corrupt(format!("the manifest is for set {}", self.number)));
        }
        Ok(())
    }

    /// Whether the set lacks a partition.
    pub fn is_partial(&self) -> bool {
        !self.missing_partitions.is_empty()
    }

    /// Whether the set lacks this partition, although it existed.
    pub fn lacks(&self, partition: PartitionId) -> bool {
        self.missing_partitions.contains(&partition.0)
    }

    /// The log index of a partition's snapshot, if the set has one.
    pub fn index_of(&self, partition: PartitionId) -> Option<u64> {
        let member = self
            .snapshots
            .iter()
            .find(|member| member.partition == partition.0);
        member.map(|member| member.index)
    }

    /// Returns the snapshots that the set references.
    pub fn ids(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.snapshots.iter().map(SetMember::id)
    }
}

impl SetMember {
    /// Creates a reference to a snapshot.
    pub fn new(id: &SnapshotId, size_bytes: u64) -> SetMember {
        SetMember {
            partition: id.partition.0,
            index: id.index,
            attempt: id.attempt,
            size_bytes,
        }
    }

    /// Returns the referenced snapshot's id.
    pub fn id(&self) -> SnapshotId {
        SnapshotId {
            partition: PartitionId(self.partition),
            index: self.index,
            attempt: self.attempt,
        }
    }
}

/// Lists what an attempt in flight will reference, so that sweeps do not delete it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Intent {
    /// The snapshot's log index or the set's number. With the intent's name, it determines where the attempt
    /// will publish.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Hashes of the data files to protect.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub hashes: Vec<Bytes>,
    /// Snapshots to protect.
    #[prost(message, repeated, tag = "3")]
    pub snapshots: Vec<SetMember>,
    /// Protects snapshots that may not be taken yet: for each partition, all from this log index on.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub from: std::collections::BTreeMap<u32, u64>,
}

impl Intent {
    /// Whether the intent protects this snapshot.
    pub(crate) fn protects(&self, id: &SnapshotId) -> bool {
        let from = self.from.get(&id.partition.0);
        from.is_some_and(|from| id.index >= *from) || self.snapshots.iter().any(|member| member.id() == *id)
    }
}

/// Lists the objects that a sweep is about to delete.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CondemnedList {
    /// Full paths within the repository.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

/// Content of the repository's marker object.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RepositoryMarker {
    /// An explanation for anyone who browses the repository.
    #[prost(string, tag = "1")]
    pub text: String,
}
