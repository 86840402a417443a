//! Lists and reads snapshots and sets, and manages pins. An unreadable manifest is reported in its own entry
//! and does not fail the listing.

use bytes::Bytes;
use futures::{StreamExt, stream};
use object_store::path::Path;
use types::{PartitionId, limits};

use crate::encryption;
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::manifest::{Manifest, SetManifest};
use crate::names::{self, SetId, SnapshotId};
use crate::repository::{ListedObject, Repository};

/// A listed snapshot or set.
#[derive(Debug)]
pub struct CatalogEntry<Id, M> {
    /// The id.
    pub id: Id,
    /// When it was published, in Unix milliseconds on the repository's clock.
    pub published_ms: u64,
    /// The manifest, or the error from reading it.
    pub content: Result<M, Error>,
}

/// What the names of a cluster's sets tell about the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewestSet {
    /// The highest number of any set, even of one that is deleted or truncated, or 0.
    pub highest_number: u64,
    /// The newest set that is neither.
    pub id: Option<SetId>,
}

/// A manifest together with its inline files.
#[derive(Debug, Clone)]
pub struct InlineManifest {
    /// The manifest.
    pub manifest: Manifest,
    /// The inline files, concatenated.
    pub(crate) inline: Bytes,
}

impl Repository {
    /// Lists the partitions that have objects in the repository.
    pub async fn partitions(&self) -> Result<Vec<PartitionId>, Error> {
        self.list_prefixes(Some(self.names.partitions())).await
    }

    /// Lists the ids of a partition's snapshots, newest first.
    pub async fn snapshot_ids(&self, partition: PartitionId) -> Result<Vec<SnapshotId>, Error> {
        let listed = self.list_published(&self.names.manifests(partition)).await?;
        let ids = listed.iter().rev().filter(|entry| !entry.is_tombstone);
        Ok(ids
            .filter_map(|entry| names::parse_snapshot_id(partition, &entry.path))
            .collect())
    }

    /// Lists a partition's snapshots with their manifests, newest first.
    pub async fn snapshots(
        &self,
        partition: PartitionId,
    ) -> Result<Vec<CatalogEntry<SnapshotId, Manifest>>, Error> {
        let listed = self.list_published(&self.names.manifests(partition)).await?;
        let named = |entry: ListedObject| {
            Some((
                names::parse_snapshot_id(partition, &entry.path)?,
                entry.modified_ms,
            ))
        };
        let live = listed.into_iter().rev().filter(|entry| !entry.is_tombstone);
        self.read_entries(live.filter_map(named), |id| self.manifest(id))
            .await
    }

    /// Lists the sets with their manifests, newest first.
    pub async fn sets(&self) -> Result<Vec<CatalogEntry<SetId, SetManifest>>, Error> {
        let listed = self.list_published(&self.names.sets()).await?;
        let named = |entry: ListedObject| Some((names::parse_id(&entry.path)?, entry.modified_ms));
        let live = listed.into_iter().rev().filter(|entry| !entry.is_tombstone);
        self.read_entries(live.filter_map(named), |id| self.set(id)).await
    }

    /// Finds the newest set with a single request.
    pub async fn newest_set(&self) -> Result<NewestSet, Error> {
        let listed = self.list_flat(&self.names.sets()).await?;
        let id = |entry: &ListedObject| names::parse_id::<SetId>(&entry.path);
        let has_content = |entry: &&ListedObject| entry.size_bytes > envelope::HEADER_BYTES as u64;
        Ok(NewestSet {
            highest_number: listed.iter().filter_map(id).max().map_or(0, |id| id.number),
            id: listed.iter().filter(has_content).filter_map(id).max(),
        })
    }

    /// Reads the listed manifests concurrently, omitting those that are missing or tombstoned.
    async fn read_entries<Id: Copy, M, F>(
        &self,
        listed: impl Iterator<Item = (Id, u64)>,
        read: impl Fn(Id) -> F,
    ) -> Result<Vec<CatalogEntry<Id, M>>, Error>
    where
        F: Future<Output = Result<M, Error>>,
    {
        let read = listed.map(|(id, published_ms)| {
            let content = read(id);
            async move {
                CatalogEntry {
                    id,
                    published_ms,
                    content: content.await,
                }
            }
        });
        let read: Vec<_> = read.collect();
        let all: Vec<CatalogEntry<Id, M>> = stream::iter(read)
            .buffered(limits::SNAPSHOT_CONCURRENT_REQUESTS)
            .collect()
            .await;
        let live = |found: &CatalogEntry<Id, M>| !matches!(&found.content, Err(error) if error.cause == Cause::Missing);
        Ok(all.into_iter().filter(live).collect())
    }

    /// Reads a snapshot's manifest without its inline files.
    pub async fn manifest(&self, id: SnapshotId) -> Result<Manifest, Error> {
        let path = self.names.manifest(&id);
        let head = self.get_head("read snapshot", &path).await?;
        let to_error = |cause| Error::new("read snapshot", &path, cause);
        let decoded = self.decode_published(Kind::Manifest, &path, head).await;
        let (manifest, _): (Manifest, _) = decoded.map_err(to_error)?;
        manifest.check(self.cluster(), &id).map_err(to_error)?;
        Ok(manifest)
    }

    /// Reads a snapshot's manifest and its inline files.
    pub async fn manifest_with_inline(&self, id: SnapshotId) -> Result<InlineManifest, Error> {
        let path = self.names.manifest(&id);
        let object = self.get("read snapshot", &path).await?;
        let to_error = |cause| Error::new("read snapshot", &path, cause);
        let decoded = self.decode_published(Kind::Manifest, &path, object).await;
        let (manifest, inline): (Manifest, _) = decoded.map_err(to_error)?;
        manifest.check(self.cluster(), &id).map_err(to_error)?;
        Ok(InlineManifest { manifest, inline })
    }

    /// Reads a set's manifest.
    pub async fn set(&self, id: SetId) -> Result<SetManifest, Error> {
        let path = self.names.set(&id);
        let object = self.get("read set", &path).await?;
        let to_error = |cause| Error::new("read set", &path, cause);
        let is_encrypted = encryption::key_id(&object).is_some();
        let decoded = self.decode_published(Kind::Set, &path, object).await;
        let (set, _): (SetManifest, _) = decoded.map_err(to_error)?;
        if !is_encrypted && !set.key_ids.is_empty() {
            return Err(to_error(Cause::Corrupt(
                "it names keys, but is not encrypted".into(),
            )));
        }
        set.check(self.cluster(), &id).map_err(to_error)?;
        Ok(set)
    }

    /// The highest epoch that a restore from this repository has recorded, or 0.
    pub async fn last_restore_epoch(&self) -> Result<u64, Error> {
        let listed = self.list(&names::RESTORES.into()).await?;
        let epochs = listed.iter().filter_map(|entry| names::parse_id(&entry.path));
        Ok(epochs.max().unwrap_or(0))
    }

    /// Records the epoch of a restore. It is tried once, so that a repository that refuses writes delays nothing.
    pub async fn record_restore_epoch(&self, epoch: u64) -> Result<(), Error> {
        let path = format!("{}/{epoch}", names::RESTORES).into();
        let once = self.with_retry_budget(0);
        once.put("record restore", &path, Bytes::from_static(b"holdfast"))
            .await
    }

    /// Lists the pinned sets.
    pub async fn pins(&self) -> Result<Vec<SetId>, Error> {
        let listed = self.list(&self.names.pins()).await?;
        Ok(listed
            .iter()
            .filter_map(|entry| names::parse_id(&entry.path))
            .collect())
    }

    /// Exempts a set from retention until [`Repository::unpin`]. Fails if a sweep is deleting the set.
    pub async fn pin(&self, id: SetId) -> Result<(), Error> {
        let path = self.names.pin(&id);
        self.put("pin set", &path, Bytes::from_static(b"holdfast"))
            .await?;
        // Check only after writing the pin: a sweep that has not condemned the set yet will see it.
        let condemned = self
            .read_condemned(|owner| owner == names::MarkerOwner::Sets)
            .await?;
        let set = self.names.set(&id);
        let rejection = if condemned.contains(set.as_ref()) {
            Some(Error::new("pin set", &set, Cause::PendingDeletion))
        } else {
            self.set(id).await.err()
        };
        match rejection {
            Some(error) => {
                self.remove(&path).await?;
                Err(error)
            }
            None => Ok(()),
        }
    }

    /// Makes a set subject to retention again.
    pub async fn unpin(&self, id: SetId) -> Result<(), Error> {
        self.remove(&self.names.pin(&id)).await
    }

    /// Reads manifests concurrently, omitting those that are missing or tombstoned. Any other error fails the
    /// call.
    pub(crate) async fn manifests(&self, ids: Vec<SnapshotId>) -> Result<Vec<(SnapshotId, Manifest)>, Error> {
        let read = |id| async move {
            match self.manifest(id).await {
                Ok(manifest) => Ok(Some((id, manifest))),
                Err(error) if error.cause == Cause::Missing => Ok(None),
                Err(error) => Err(error),
            }
        };
        let read: Vec<_> = ids.into_iter().map(read).collect();
        let read = stream::iter(read).buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        let all: Vec<Result<Option<_>, Error>> = read.collect().await;
        all.into_iter().filter_map(Result::transpose).collect()
    }

    /// Decodes a published object into its message and its inline data. A tombstone counts as not found.
    pub(crate) async fn decode_published<T: prost::Message + Default>(
        &self,
        kind: Kind,
        path: &Path,
        object: Bytes,
    ) -> Result<(T, Bytes), Cause> {
        if envelope::is_tombstone(&object) {
            return Err(Cause::Missing);
        }
        let object = self.decrypt(path, object).await?;
        let (message, end) = envelope::decode(kind, &object)?;
        Ok((message, object.slice(end..)))
    }
}
