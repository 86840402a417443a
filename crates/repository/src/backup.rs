//! Backups of the data of services: their layout, manifests and deletion.
//!
//! ```text
//! backups/CLUSTER/ns-NAMESPACE/service-NAME/
//!     manifests/ID                               a complete backup, or the tombstone of a deleted one
//!     data/ID/started                            see `chunks`
//!     data/ID/parts/COMPONENT.SHARD              names the attempt whose objects are the part
//!     data/ID/chunks/COMPONENT.SHARD.ATTEMPT.N   the part's index, or in earlier formats its data
//!     chunks/ATTEMPT-N                           the data, which the service's backups share; see `chunks`
//!     archive/SPACE/COMPONENT.SHARD/FILE         see `archive`
//! backups/CLUSTER/clock                          written to read the repository's time
//! ```
//!
//! `backups` is not a cluster id, so listings, sweeps and restores of snapshots ignore it.
//!
//! Invariants:
//!
//! - An attempt writes only chunks that carry its random id, and then creates the part's record if that is
//!   absent. The first finished attempt wins, and no other can change the part.
//! - The manifest is created last, and only if its name is free.
//! - Data is deleted only under a tombstone. It takes the manifest's name, so a delayed request cannot publish
//!   a backup whose data is being deleted.

mod archive;
mod chunks;
mod name;
mod part;

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use types::ClusterId;
use types::limits::{SNAPSHOT_CONCURRENT_REQUESTS, SNAPSHOT_SWEEP_OBJECTS};

pub use archive::Archive;
pub use chunks::{Chunk, ChunkWriter, NewChunk};
pub use name::{BackupName, BackupSource, PartId};
pub use part::{BackupPart, ChunkSummary, PartReader, PartWriter};

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::export::local_error;
use crate::repository::{ListedObject, Repository};
use name::{NAMESPACE_PREFIX, ROOT, SERVICE_PREFIX};

/// Describes a complete backup.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BackupManifest {
    /// The id of the service's key space. It distinguishes services that had the same name.
    #[prost(uint32, tag = "1")]
    pub space: u32,
    /// When the backup started, in Unix milliseconds. Informational.
    #[prost(uint64, tag = "2")]
    pub started_wall_ms: u64,
    /// When the backup was completed, in Unix milliseconds. Informational.
    #[prost(uint64, tag = "3")]
    pub finished_wall_ms: u64,
    /// The service's specification, as an encoded `holdfast.v1.Spec`.
    #[prost(bytes = "bytes", tag = "4")]
    pub spec: Bytes,
    /// The parts, by component and shard.
    #[prost(message, repeated, tag = "5")]
    pub parts: Vec<BackupPart>,
    /// The [`Archive::generation`] that continues it.
    #[prost(uint64, tag = "6")]
    pub generation: u64,
    /// Whether no user has requested it.
    #[prost(bool, tag = "7")]
    pub is_scheduled: bool,
}

impl Repository {
    /// Returns a handle for each cluster that may have backups, starting with this one.
    pub async fn backup_clusters(&self) -> Result<Vec<Repository>, Error> {
        let listed: Vec<ClusterId> = self.list_prefixes(Some(Path::from(ROOT))).await?;
        let others = listed.into_iter().filter(|cluster| *cluster != self.cluster());
        let clusters = std::iter::once(self.cluster()).chain(others);
        Ok(clusters.map(|cluster| self.for_cluster(cluster)).collect())
    }

    /// Lists the services that have had backups, in one namespace or in all.
    pub async fn backup_sources(&self, namespace: Option<&str>) -> Result<Vec<BackupSource>, Error> {
        let root = format!("{ROOT}/{}", self.cluster());
        let mut sources = Vec::new();
        for child in self.list_prefixes::<String>(Some(root.as_str().into())).await? {
            let found = child.strip_prefix(NAMESPACE_PREFIX);
            let Some(found) = found.filter(|found| namespace.is_none_or(|wanted| wanted == *found)) else {
                continue;
            };
            let services: Vec<String> = self.list_prefixes(Some(format!("{root}/{child}").into())).await?;
            let services = services
                .iter()
                .filter_map(|name| name.strip_prefix(SERVICE_PREFIX));
            sources.extend(services.filter_map(|service| BackupSource::new(found, service).ok()));
        }
        Ok(sources)
    }

    /// Lists a service's complete backups. An unreadable manifest is reported in its own entry.
    pub async fn backups(
        &self,
        source: &BackupSource,
    ) -> Result<Vec<(BackupName, Result<BackupManifest, Error>)>, Error> {
        let listed = self.list_manifests(source).await?.into_iter();
        let reads = listed.filter(|(_, object)| !object.is_tombstone);
        let reads = reads.map(|(name, _)| async move {
            match self.backup(&name).await {
                Err(error) if error.cause.is_transient() => Err(error),
                read => Ok(read.transpose().map(|manifest| (name, manifest))),
            }
        });
        let reads = stream::iter(reads.collect::<Vec<_>>()).buffered(SNAPSHOT_CONCURRENT_REQUESTS);
        let found: Vec<_> = reads.try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    async fn list_manifests(&self, source: &BackupSource) -> Result<Vec<(BackupName, ListedObject)>, Error> {
        let listed = self
            .list_published(&source.path(self.cluster(), "manifests"))
            .await?;
        let named = |object: ListedObject| Some((source.backup(object.path.filename()?).ok()?, object));
        Ok(listed.into_iter().filter_map(named).collect())
    }

    /// Reads the manifest of a backup. Returns `None` if the backup is not complete or has been deleted.
    pub async fn backup(&self, name: &BackupName) -> Result<Option<BackupManifest>, Error> {
        self.read_record("read backup", Kind::Backup, &name.manifest(self.cluster()))
            .await
    }

    /// Reads a metadata object. Returns `None` if it is missing or a tombstone.
    pub(crate) async fn read_record<T: prost::Message + Default>(
        &self,
        operation: &'static str,
        kind: Kind,
        path: &Path,
    ) -> Result<Option<T>, Error> {
        let read = async || match self.store.get(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => found?.bytes().await.map(Some),
        };
        let Some(object) = self.request_with_retry(operation, path, read).await? else {
            return Ok(None);
        };
        match self.decode_published(kind, path, object).await {
            Ok((record, _)) => Ok(Some(record)),
            Err(Cause::Missing) => Ok(None),
            Err(cause) => Err(Error::new(operation, path, cause)),
        }
    }

    /// Completes a backup with the given parts, which replace those in `manifest`. Returns `false` if it was
    /// already complete. Fails if a part is missing or the backup has been deleted.
    pub async fn publish_backup(
        &self,
        name: &BackupName,
        mut manifest: BackupManifest,
        parts: &BTreeSet<PartId>,
    ) -> Result<bool, Error> {
        if self.backup(name).await?.is_some() {
            return Ok(false);
        }
        manifest.parts = self
            .requiring_encryption(self.encrypts())
            .backup_parts(name)
            .await?;
        manifest.parts.retain(|part| parts.contains(&part.id()));
        let stored: BTreeSet<PartId> = manifest.parts.iter().map(BackupPart::id).collect();
        if let Some(missing) = parts.difference(&stored).next() {
            let object = format!("{missing} of backup {name}");
            return Err(Error::new("find part", object, Cause::Missing));
        }
        let object = envelope::encode(Kind::Backup, &manifest, &[]);
        let path = name.manifest(self.cluster());
        let object = self.encrypt(&path, object).await?;
        match self.create("publish backup", &path, object).await? {
            Some(existing) if envelope::is_tombstone(&existing) => {
                Err(Error::new("publish backup", name, Cause::PendingDeletion))
            }
            existing => Ok(existing.is_none()),
        }
    }

    /// Deletes the chunks of the failed and the redundant attempts of a complete backup.
    pub async fn trim_backup(&self, name: &BackupName) -> Result<(), Error> {
        let Some(manifest) = self.backup(name).await? else {
            return Ok(());
        };
        let chunks = |part| BackupPart::chunk_paths(part, self.cluster(), name);
        let used: BTreeSet<Path> = manifest.parts.iter().flat_map(chunks).collect();
        let listed = self.list(&name.data(self.cluster(), "chunks")).await?;
        let unused = listed.into_iter().map(|object| object.path);
        self.remove_all(unused.filter(|path| !used.contains(path)).collect())
            .await
    }

    /// Makes a backup unavailable, atomically and permanently. [`Repository::purge_backup`] deletes its data.
    pub async fn retire_backup(&self, name: &BackupName) -> Result<(), Error> {
        self.replace_with_tombstone(&name.manifest(self.cluster())).await
    }

    /// Lists the backups of a service that have data but no manifest: running, failed and retired ones.
    pub async fn incomplete_backups(&self, source: &BackupSource) -> Result<Vec<BackupName>, Error> {
        let ids: Vec<String> = self
            .list_prefixes(Some(source.path(self.cluster(), "data")))
            .await?;
        let mut names: BTreeSet<_> = ids.iter().filter_map(|id| source.backup(id).ok()).collect();
        for (name, object) in self.list_manifests(source).await? {
            if !object.is_tombstone {
                names.remove(&name);
            }
        }
        Ok(names.into_iter().collect())
    }

    /// Deletes the data of a backup unless it is complete. It can never be completed afterwards.
    pub async fn purge_backup(&self, name: &BackupName) -> Result<(), Error> {
        let path = name.manifest(self.cluster());
        let data = name.data(self.cluster(), "");
        let tombstone = envelope::encode(Kind::Tombstone, &(), &[]);
        if self.create("create tombstone", &path, tombstone).await?.is_some() {
            return Ok(());
        }
        self.remove_tree(data).await
    }

    async fn remove_tree(&self, data: Path) -> Result<(), Error> {
        loop {
            let listed = self.list_up_to(&data, SNAPSHOT_SWEEP_OBJECTS).await?;
            let is_last = listed.len() < SNAPSHOT_SWEEP_OBJECTS;
            self.remove_all(listed.into_iter().map(|object| object.path).collect())
                .await?;
            if is_last {
                break;
            }
        }
        // A filesystem also has directories and temporary files, which listings do not show.
        let Some(directory) = self.directory.as_ref().map(|root| root.join(data.as_ref())) else {
            return Ok(());
        };
        let removing = self.env.blocking.run(move || std::fs::remove_dir_all(directory));
        match removing.await.flatten() {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(local_error("delete", data.as_ref(), error))
            }
            _ => Ok(()),
        }
    }

    /// Deletes the chunks that only a service's deleted backups had, and then their tombstones that are older than the grace period.
    pub async fn expire_backup_tombstones(&self, source: &BackupSource) -> Result<(), Error> {
        let mut tombstones = self.list_manifests(source).await?;
        tombstones.retain(|(_, object)| object.is_tombstone);
        if tombstones.is_empty() || !self.collect_chunks(source).await? {
            return Ok(());
        }
        let clock = format!("{ROOT}/{}/clock", self.cluster()).into();
        let before_ms = self.read_clock(clock).await?.saturating_sub(self.config.grace_ms);
        tombstones.retain(|(_, object)| object.modified_ms < before_ms);
        self.remove_all(tombstones.into_iter().map(|(_, object)| object.path).collect())
            .await
    }

    pub(crate) async fn remove_all(&self, paths: Vec<Path>) -> Result<(), Error> {
        let removals: Vec<_> = paths.iter().map(|path| self.remove(path)).collect();
        let removals = stream::iter(removals).buffer_unordered(SNAPSHOT_CONCURRENT_REQUESTS);
        removals.try_collect().await
    }
}

#[cfg(test)]
mod tests;
