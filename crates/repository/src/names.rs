//! Formats and parses the names of repository objects. An object whose name does not round-trip exactly is
//! not Holdfast's, and is never deleted.
//!
//! ```text
//! holdfast-repository                          marks the repository and its format; created once
//! CLUSTER/partitions/P/files/HASH-ATTEMPT      a data file, named by content and by the uploading attempt
//! CLUSTER/partitions/P/manifests/INDEX-ATTEMPT a complete snapshot; the highest index is the newest
//! CLUSTER/sets/NUMBER-ATTEMPT                  a set: one snapshot per partition, and the cluster map
//! CLUSTER/pins/NUMBER-ATTEMPT                  exempts a set from retention
//! CLUSTER/intents/OWNER-ATTEMPT                what an attempt in flight will reference
//! CLUSTER/condemned/OWNER-ATTEMPT              what a sweep is about to delete
//! CLUSTER/clock                                written to read the repository's time
//! CLUSTER/log/                                 the archived Raft logs; see `log_archive`
//! backups/                                     the data of services; see `backup`
//! restores/EPOCH                               the epoch of a cluster that was restored from the repository
//! ```
//!
//! Invariant: the name of a deleted object is never reused, so a delayed delete request is harmless. That is
//! why names include the random attempt id. Checked in `sweep/tests.rs`.

use std::fmt;
use std::str::FromStr;

use object_store::path::Path;
use types::{ClusterId, PartitionId};

use crate::hash::Hash;

/// Name of the marker object that identifies a repository and its format.
pub const FORMAT: &str = "holdfast-repository";
/// The prefix under which restores record their epochs.
pub const RESTORES: &str = "restores";
/// Start of the names of the objects that health probes write and delete.
pub const PROBE_PREFIX: &str = "holdfast-probe-";

/// Identifies a snapshot of one partition. Formatted as `P/INDEX-ATTEMPT`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapshotId {
    /// The partition.
    pub partition: PartitionId,
    /// The log index at which the snapshot was taken.
    pub index: u64,
    /// Random id of the attempt that took it.
    pub attempt: u64,
}

/// Identifies a set. Formatted as `NUMBER-ATTEMPT`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SetId {
    /// Assigned by the cluster. The highest is the newest.
    pub number: u64,
    /// Random id of the attempt that published it.
    pub attempt: u64,
}

/// Identifies a data file. Formatted as `HASH-ATTEMPT`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FileId {
    /// Hash of the content. It is keyed if the file is encrypted.
    pub hash: Hash,
    /// Random id of the attempt that uploaded it.
    pub attempt: u64,
}

/// The part of the repository that an intent or a condemned list covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum MarkerOwner {
    /// The files and snapshots of one partition.
    Partition(PartitionId),
    /// The sets, and the snapshots that they reference.
    Sets,
}

/// Identifies an intent or a condemned list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MarkerId {
    /// What the marker covers.
    pub owner: MarkerOwner,
    /// Random id of the attempt or sweep that wrote it.
    pub attempt: u64,
}

/// Parses `NUMBER-ATTEMPT`. The number is zero-padded decimal, so that names sort numerically.
fn parse_numbered(text: &str) -> Result<(u64, u64), ()> {
    let (number, attempt) = text.split_once('-').ok_or(())?;
    Ok((number.parse().map_err(|_| ())?, parse_hex(attempt)?))
}

pub(crate) fn parse_hex(text: &str) -> Result<u64, ()> {
    u64::from_str_radix(text, 16).map_err(|_| ())
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:020}-{:016x}", self.partition, self.index, self.attempt)
    }
}

impl fmt::Display for SetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:016x}", self.number, self.attempt)
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.hash, self.attempt)
    }
}

impl fmt::Display for MarkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.owner {
            MarkerOwner::Partition(partition) => write!(f, "{partition}-{:016x}", self.attempt),
            MarkerOwner::Sets => write!(f, "sets-{:016x}", self.attempt),
        }
    }
}

impl FromStr for SnapshotId {
    type Err = ();

    fn from_str(text: &str) -> Result<SnapshotId, ()> {
        let (partition, rest) = text.split_once('/').ok_or(())?;
        let (index, attempt) = parse_numbered(rest)?;
        let partition = partition.parse().map_err(|_| ())?;
        require_canonical(
            text,
            SnapshotId {
                partition,
                index,
                attempt,
            },
        )
    }
}

impl FromStr for SetId {
    type Err = ();

    fn from_str(text: &str) -> Result<SetId, ()> {
        let (number, attempt) = parse_numbered(text)?;
        require_canonical(text, SetId { number, attempt })
    }
}

impl FromStr for FileId {
    type Err = ();

    fn from_str(text: &str) -> Result<FileId, ()> {
        let (hash, attempt) = text.split_once('-').ok_or(())?;
        let hash = hash.parse()?;
        let attempt = parse_hex(attempt)?;
        require_canonical(text, FileId { hash, attempt })
    }
}

impl FromStr for MarkerId {
    type Err = ();

    fn from_str(text: &str) -> Result<MarkerId, ()> {
        let (owner, attempt) = text.split_once('-').ok_or(())?;
        let owner = match owner {
            "sets" => MarkerOwner::Sets,
            partition => MarkerOwner::Partition(partition.parse().map_err(|_| ())?),
        };
        let attempt = parse_hex(attempt)?;
        require_canonical(text, MarkerId { owner, attempt })
    }
}

/// Accepts a parsed id only if `text` is its canonical spelling.
pub(crate) fn require_canonical<T: fmt::Display>(text: &str, read: T) -> Result<T, ()> {
    if read.to_string() == text {
        Ok(read)
    } else {
        Err(())
    }
}

/// Builds the object paths of one cluster.
#[derive(Clone, Copy, Debug)]
pub struct ObjectPaths(pub ClusterId);

impl ObjectPaths {
    pub(crate) fn path(&self, rest: fmt::Arguments<'_>) -> Path {
        Path::from(format!("{}/{rest}", self.0))
    }

    /// The prefix of all partitions.
    pub fn partitions(&self) -> Path {
        self.path(format_args!("partitions"))
    }

    /// The prefix of one partition.
    pub fn partition(&self, partition: PartitionId) -> Path {
        self.path(format_args!("partitions/{partition}"))
    }

    /// The prefix of a partition's data files.
    pub fn files(&self, partition: PartitionId) -> Path {
        self.path(format_args!("partitions/{partition}/files"))
    }

    /// The path of a data file.
    pub fn file(&self, partition: PartitionId, file: &FileId) -> Path {
        self.path(format_args!("partitions/{partition}/files/{file}"))
    }

    /// The prefix of a partition's manifests.
    pub fn manifests(&self, partition: PartitionId) -> Path {
        self.path(format_args!("partitions/{partition}/manifests"))
    }

    /// The path of a snapshot's manifest.
    pub fn manifest(&self, id: &SnapshotId) -> Path {
        let name = format!("{:020}-{:016x}", id.index, id.attempt);
        self.path(format_args!("partitions/{}/manifests/{name}", id.partition))
    }

    /// The prefix of all sets.
    pub fn sets(&self) -> Path {
        self.path(format_args!("sets"))
    }

    /// The path of a set's manifest.
    pub fn set(&self, id: &SetId) -> Path {
        self.path(format_args!("sets/{id}"))
    }

    /// The prefix of all pins.
    pub fn pins(&self) -> Path {
        self.path(format_args!("pins"))
    }

    /// The path of a set's pin.
    pub fn pin(&self, id: &SetId) -> Path {
        self.path(format_args!("pins/{id}"))
    }

    /// The prefix of all intents.
    pub fn intents(&self) -> Path {
        self.path(format_args!("intents"))
    }

    /// The path of an intent.
    pub fn intent(&self, id: &MarkerId) -> Path {
        self.path(format_args!("intents/{id}"))
    }

    /// The prefix of all condemned lists.
    pub fn condemned_lists(&self) -> Path {
        self.path(format_args!("condemned"))
    }

    /// The path of one sweep's condemned list.
    pub fn condemned_list(&self, id: &MarkerId) -> Path {
        self.path(format_args!("condemned/{id}"))
    }

    /// The path of the object that is written to read the repository's time.
    pub fn clock(&self) -> Path {
        self.path(format_args!("clock"))
    }
}

/// Parses the last segment of a path as an id.
pub fn parse_id<T: FromStr>(path: &Path) -> Option<T> {
    path.filename()?.parse().ok()
}

/// Parses the path of a manifest as a snapshot id.
pub fn parse_snapshot_id(partition: PartitionId, path: &Path) -> Option<SnapshotId> {
    format!("{partition}/{}", path.filename()?).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<T: FromStr + fmt::Display + PartialEq + fmt::Debug>(id: T, text: &str) {
        assert_eq!(id.to_string(), text);
        assert_eq!(text.parse().ok(), Some(id));
        for wrong in [
            text.to_uppercase(),
            format!("{text} "),
            format!("0{text}"),
            text[1..].into(),
        ] {
            assert!(
                wrong == text || wrong.parse::<T>().is_err(),
                "{wrong} must not parse"
            );
        }
    }

    #[test]
    fn only_canonical_names_parse() {
        let partition = PartitionId(7);
        let attempt = 0xab;
        check(
            SnapshotId {
                partition,
                index: 12,
                attempt,
            },
            "7/00000000000000000012-00000000000000ab",
        );
        check(
            SetId { number: 3, attempt },
            "00000000000000000003-00000000000000ab",
        );
        let hash = Hash::of(b"x");
        check(FileId { hash, attempt }, &format!("{hash}-00000000000000ab"));
        let owner = MarkerOwner::Partition(partition);
        check(MarkerId { owner, attempt }, "7-00000000000000ab");
        let owner = MarkerOwner::Sets;
        check(MarkerId { owner, attempt }, "sets-00000000000000ab");
    }
}
