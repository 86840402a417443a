//! What is written about a snapshot and about a set. Tags are never reused; fields are only added. A manifest is read
//! whole or refused by name: an unknown format by its number, a foreign cluster by its id.

use bytes::Bytes;
use types::{ClusterId, PartitionId};

use crate::error::Cause;
use crate::hash::Hash;
use crate::names::{FileId, SetId, SnapshotId};

/// One partition's state at exactly one log id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// The cluster.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The partition.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Its slots.
    #[prost(uint32, repeated, tag = "3")]
    pub slots: Vec<u32>,
    /// Index of the log id.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// The log id, as the partition's store keeps it.
    #[prost(bytes = "bytes", tag = "5")]
    pub log_id: Bytes,
    /// The membership, as the partition's store keeps it.
    #[prost(bytes = "bytes", tag = "6")]
    pub membership: Bytes,
    /// The machine's hash of the state.
    #[prost(bytes = "bytes", tag = "7")]
    pub state_hash: Bytes,
    /// Revisions of its key spaces.
    #[prost(message, repeated, tag = "8")]
    pub revisions: Vec<Revision>,
    /// How often the cluster's state was restored before.
    #[prost(uint64, tag = "9")]
    pub restore_epoch: u64,
    /// The machine's clock, in milliseconds.
    #[prost(uint64, tag = "10")]
    pub clock_ms: u64,
    /// Wall clock when it was taken, in milliseconds since 1970, for people.
    #[prost(uint64, tag = "11")]
    pub created_wall_ms: u64,
    /// The node that took it.
    #[prost(uint64, tag = "12")]
    pub node: u64,
    /// The replica that it is a copy of.
    #[prost(uint64, tag = "13")]
    pub replica: u64,
    /// The cluster's version then.
    #[prost(uint32, tag = "14")]
    pub cluster_version: u32,
    /// The files, sorted by name. Filled in by the upload.
    #[prost(message, repeated, tag = "15")]
    pub files: Vec<File>,
}

/// The revision of one key space.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Revision {
    /// Number of the namespace.
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    /// Its revision.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The newest revision whose history is gone.
    #[prost(int64, tag = "3")]
    pub compacted: i64,
}

/// One file of a checkpoint.
#[derive(Clone, PartialEq, prost::Message)]
pub struct File {
    /// Its name in the checkpoint.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its size.
    #[prost(uint64, tag = "2")]
    pub size_bytes: u64,
    /// BLAKE3 of its content.
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
    /// The attempt that sent it, which with the hash names its object. 0: it is small, and stands behind the manifest,
    /// in the order of this list.
    #[prost(fixed64, tag = "4")]
    pub attempt: u64,
}

/// Snapshots that belong together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetManifest {
    /// The cluster.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The set's number.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// One snapshot for each partition, sorted.
    #[prost(message, repeated, tag = "3")]
    pub snapshots: Vec<Member>,
    /// The partition map, as the cluster keeps it.
    #[prost(bytes = "bytes", tag = "4")]
    pub map: Bytes,
    /// What people said about it.
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: std::collections::BTreeMap<String, String>,
    /// Wall clock, in milliseconds since 1970, for people.
    #[prost(uint64, tag = "6")]
    pub created_wall_ms: u64,
    /// How often the cluster's state was restored before.
    #[prost(uint64, tag = "7")]
    pub restore_epoch: u64,
}

/// One snapshot of a set.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Member {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Index of its log id.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The attempt that took it.
    #[prost(fixed64, tag = "3")]
    pub attempt: u64,
    /// Bytes of its files.
    #[prost(uint64, tag = "4")]
    pub size_bytes: u64,
}

impl Manifest {
    /// Bytes of its files.
    pub fn size_bytes(&self) -> u64 {
        let sizes = self.files.iter().map(|file| file.size_bytes);
        sizes.fold(0, u64::saturating_add)
    }

    /// Refuses what is not the snapshot that was asked for.
    pub(crate) fn check(&self, cluster: ClusterId, id: &SnapshotId) -> Result<(), Cause> {
        if self.cluster != cluster.0 {
            return Err(Cause::Foreign(ClusterId(self.cluster)));
        }
        if (self.partition, self.index) != (id.partition.0, id.index) {
            let found = format!(
                "it says that it is partition {} at {}",
                self.partition, self.index
            );
            return Err(Cause::Damaged(found));
        }
        self.files.iter().try_for_each(|file| file.content().map(drop))
    }

    /// The objects it names.
    pub(crate) fn stored(&self) -> impl Iterator<Item = FileId> + '_ {
        self.files.iter().filter_map(File::stored)
    }
}

impl File {
    /// The hash it must have.
    pub fn content(&self) -> Result<Hash, Cause> {
        let wrong = || Cause::Damaged(format!("file {:?} has no hash", self.name));
        Hash::from_slice(&self.hash).ok_or_else(wrong)
    }

    /// Its object; `None` if it stands behind the manifest.
    pub fn stored(&self) -> Option<FileId> {
        let hash = Hash::from_slice(&self.hash)?;
        let attempt = self.attempt;
        (attempt != 0).then_some(FileId { hash, attempt })
    }
}

impl SetManifest {
    /// Refuses what is not the set that was asked for.
    pub(crate) fn check(&self, cluster: ClusterId, id: &SetId) -> Result<(), Cause> {
        if self.cluster != cluster.0 {
            return Err(Cause::Foreign(ClusterId(self.cluster)));
        }
        if self.number != id.number {
            return Err(Cause::Damaged(format!("it says that it is set {}", self.number)));
        }
        Ok(())
    }

    /// The snapshots it names.
    pub fn ids(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.snapshots.iter().map(Member::id)
    }
}

impl Member {
    /// Names a snapshot.
    pub fn new(id: &SnapshotId, size_bytes: u64) -> Member {
        Member {
            partition: id.partition.0,
            index: id.index,
            attempt: id.attempt,
            size_bytes,
        }
    }

    /// The snapshot it names.
    pub fn id(&self) -> SnapshotId {
        SnapshotId {
            partition: PartitionId(self.partition),
            index: self.index,
            attempt: self.attempt,
        }
    }
}

/// What an attempt under way will name, so that nobody removes it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Intent {
    /// With the intent's own name, where it will publish: the log index of the snapshot, or the number of the set.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Hashes of files.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub hashes: Vec<Bytes>,
    /// Snapshots.
    #[prost(message, repeated, tag = "3")]
    pub snapshots: Vec<Member>,
    /// Snapshots that are not taken yet: by partition, the least log index that they will have.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub from: std::collections::BTreeMap<u32, u64>,
}

impl Intent {
    /// Whether it may name that snapshot.
    pub(crate) fn names(&self, id: &SnapshotId) -> bool {
        let from = self.from.get(&id.partition.0);
        from.is_some_and(|from| id.index >= *from) || self.snapshots.iter().any(|member| member.id() == *id)
    }
}

/// What a sweep is about to remove, by the objects' full names in the repository.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Condemned {
    /// Those.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

/// What a repository says about itself.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct About {
    /// For people who look into it.
    #[prost(string, tag = "1")]
    pub text: String,
}
