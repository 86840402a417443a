//! Decides which files of other attempts a new snapshot may reference: publisher step 3 in [`crate::intent`].
//!
//! That a file exists and is not condemned is not enough. A delayed upload request can bring it back after a
//! sweep has deleted it and finished, and a delayed delete request of that sweep can then remove it again. A file
//! is therefore reused only with evidence that no sweep has decided to delete it:
//!
//! - Its attempt has neither a manifest nor a tombstone. Either the attempt's intent still protects the file, or
//!   the tombstone has expired, and with it every request of the attempt.
//! - Or a live manifest references it.

use std::collections::{BTreeMap, BTreeSet};

use types::PartitionId;

use crate::envelope;
use crate::error::Error;
use crate::hash::Hash;
use crate::intent::CondemnedObjects;
use crate::manifest::File;
use crate::names::{self, FileId};
use crate::repository::Repository;

/// The hash in the name of a data file's object, and the object's size in bytes.
pub(super) type Content = (Hash, u64);

/// The size in bytes of each data file in a listing.
pub(super) type FileSizes = BTreeMap<FileId, u64>;

/// Returns what the object of `file` must hold.
pub(super) fn content(file: &File) -> Option<Content> {
    let hash = Hash::from_slice(file.object_hash())?;
    Some((hash, file.object_offset(file.size_bytes)))
}

impl Repository {
    /// Lists a partition's data files.
    pub(super) async fn list_files(&self, partition: PartitionId) -> Result<FileSizes, Error> {
        let listed = self.list(&self.names.files(partition)).await?;
        let sizes = listed
            .iter()
            .filter_map(|entry| Some((names::parse_id(&entry.path)?, entry.size_bytes)));
        Ok(sizes.collect())
    }

    /// Returns the files among `existing` that hold `needed` content and are safe to reference.
    pub(super) async fn reusable_files(
        &self,
        partition: PartitionId,
        needed: &BTreeSet<Content>,
        existing: &FileSizes,
        condemned: &CondemnedObjects,
    ) -> Result<BTreeSet<FileId>, Error> {
        let mut candidates = existing.clone();
        candidates.retain(|id, size| {
            needed.contains(&(id.hash, *size)) && !condemned.contains(self.names.file(partition, id).as_ref())
        });
        if candidates.is_empty() {
            return Ok(BTreeSet::new());
        }

        let mut ended_attempts = BTreeSet::new();
        let mut snapshots = Vec::new();
        for entry in self.list(&self.names.manifests(partition)).await? {
            let Some(id) = names::parse_snapshot_id(partition, &entry.path) else {
                continue;
            };
            ended_attempts.insert(id.attempt);
            // Anything smaller is a tombstone or is truncated.
            if entry.size_bytes > envelope::HEADER_BYTES as u64 {
                snapshots.push(id);
            }
        }

        let mut reusable: BTreeSet<FileId> = candidates.keys().copied().collect();
        reusable.retain(|id| !ended_attempts.contains(&id.attempt));
        // The newest manifest usually references all the others.
        for snapshot in snapshots.into_iter().rev() {
            let found: BTreeSet<Hash> = reusable.iter().map(|id| id.hash).collect();
            if candidates.keys().all(|id| found.contains(&id.hash)) {
                break;
            }
            match self.manifest(snapshot).await {
                Ok(manifest) => reusable.extend(manifest.stored().filter(|id| candidates.contains_key(id))),
                Err(error) if error.cause.is_transient() => return Err(error),
                // A deleted or unreadable manifest is no evidence.
                Err(_) => {}
            }
        }
        Ok(reusable)
    }
}
