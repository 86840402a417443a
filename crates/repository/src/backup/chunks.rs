//! The chunks that the backups of one service share.
//!
//! A part is an index of chunks, each a zstd frame in an object of its own. It lists all of them, so no backup depends on
//! another. A new part names the chunks of the previous backup again where their hashes match.
//!
//! Garbage collection may run on any controller, at any time, and its deletions may be delayed without bound. Two rules make
//! that safe without a lock or a clock:
//!
//! - **No name is used twice.** A chunk is named after the attempt that has uploaded it, so a late deletion cannot hit a new one.
//! - **A backup announces itself before it chooses what to reuse,** and reuses only chunks of a backup that is complete then. A
//!   collection lists the complete backups, then the chunks, then the announced backups, and gives up if it finds one that it
//!   does not know. Any backup that it misses therefore reuses only what it has marked, and uploads only what it has not listed.

mod index;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::limits::SNAPSHOT_CONCURRENT_REQUESTS;
use xxhash_rust::xxh3::xxh3_64;

use super::{BackupName, BackupPart, BackupSource, ChunkSummary, PartId, PartWriter};
use crate::error::{Cause, Error};
use crate::hash::Hash;
use crate::permit::QueuePosition;
use crate::repository::Repository;
use crate::scheduler::Scheduler;
pub use index::Chunk;
use index::ChunkId;

/// Number of chunks of one part that are uploaded at a time.
const CONCURRENT_UPLOADS: usize = 8;
/// Number of objects that one request of a listing waits for.
const LIST_BATCH: usize = 1000;
/// A backup reads back this much of what it could reuse, and beyond that one chunk in [`VERIFIED_SHARE`].
const VERIFIED_BYTES: u64 = 256 << 20;
const VERIFIED_SHARE: u64 = 32;
/// The object that makes the next backup read back everything that it could reuse.
const DAMAGE_MARKER: &str = "damaged";

/// A chunk as an agent sends it.
pub struct NewChunk {
    /// The hash of its content.
    pub hash: Hash,
    /// The size of its content.
    pub size_bytes: u32,
    /// Its zstd frame. Empty if the hash is one of [`ChunkWriter::known`].
    pub compressed: Bytes,
}

/// One attempt to upload a part as chunks.
pub struct ChunkWriter<'a> {
    repository: &'a Repository,
    scheduler: &'a Scheduler,
    position: QueuePosition,
    name: &'a BackupName,
    part: PartId,
    reusable: BTreeMap<[u8; 32], Chunk>,
    index: Vec<Chunk>,
    uploaded_bytes: u64,
}

impl<'a> ChunkWriter<'a> {
    /// Announces the backup, and finds the intact chunks of the previous one.
    pub async fn begin(
        repository: &'a Repository,
        scheduler: &'a Scheduler,
        position: QueuePosition,
        name: &'a BackupName,
        part: PartId,
    ) -> Result<ChunkWriter<'a>, Error> {
        let started = name.data(repository.cluster(), "started");
        repository
            .put("announce backup", &started, Bytes::from_static(b"holdfast"))
            .await?;
        let reusable = match repository.reusable_chunks(name.source(), &part).await {
            Err(error) if error.cause.is_transient() => return Err(error),
            Err(error) => {
                tracing::warn!(backup = %name, %error, "cannot read the previous backup; uploading everything");
                Vec::new()
            }
            Ok(chunks) => chunks,
        };
        Ok(ChunkWriter {
            repository,
            scheduler,
            position,
            name,
            part,
            reusable: reusable.into_iter().map(|chunk| (chunk.hash.0, chunk)).collect(),
            index: Vec::new(),
            uploaded_bytes: 0,
        })
    }

    /// The hashes of the chunks that need not be sent.
    pub fn known(&self) -> impl Iterator<Item = &[u8; 32]> {
        self.reusable.keys()
    }

    /// Stores the part's chunks. Call it once.
    pub async fn write(&mut self, chunks: impl Stream<Item = NewChunk>) -> Result<(), Error> {
        let ChunkWriter {
            repository,
            scheduler,
            position,
            name,
            ..
        } = *self;
        let attempt = repository.env.rng.next_u64();
        let mut hashes = Vec::new();
        let mut sent = BTreeSet::new();
        let reusable = &self.reusable;
        let new = chunks.filter_map(|chunk| {
            hashes.push(chunk.hash.0);
            let is_new = !reusable.contains_key(&chunk.hash.0)
                && !chunk.compressed.is_empty()
                && sent.insert(chunk.hash.0);
            std::future::ready(is_new.then_some((sent.len() as u64, chunk)))
        });
        let uploads = new.map(|(number, new)| async move {
            let id = ChunkId { attempt, number };
            let path = repository.chunk_path(name.source(), id);
            let checksum = xxh3_64(&new.compressed);
            Ok(Chunk {
                id,
                hash: new.hash,
                size_bytes: new.size_bytes,
                stored_bytes: repository
                    .upload_backup_object(scheduler, position, &path, new.compressed)
                    .await?,
                checksum,
            })
        });
        let uploaded: Result<Vec<Chunk>, Error> =
            uploads.buffer_unordered(CONCURRENT_UPLOADS).try_collect().await;
        for chunk in uploaded? {
            self.uploaded_bytes += chunk.stored_bytes;
            self.reusable.insert(chunk.hash.0, chunk);
        }
        let index: Option<Vec<Chunk>> = hashes
            .iter()
            .map(|hash| self.reusable.get(hash).copied())
            .collect();
        let unknown =
            || Cause::Invalid("the agent has left out a chunk that the repository lacks".to_owned());
        self.index = index.ok_or_else(|| Error::new("upload", name, unknown()))?;
        Ok(())
    }

    /// Makes the chunks the content of the part, unless another attempt has finished first. Returns the bytes uploaded.
    pub async fn commit(self, archive_from: String, streamed: bool) -> Result<u64, Error> {
        let repository = self.repository;
        let mut writer = PartWriter::new(repository, self.scheduler, self.position, self.name, self.part);
        let mut uploaded_bytes = self.uploaded_bytes;
        for line in self.index.iter().map(Chunk::line) {
            uploaded_bytes += line.len() as u64;
            writer.write(line.as_bytes()).await?;
        }
        writer.set_archive_from(archive_from);
        writer.set_summary(ChunkSummary {
            size_bytes: self.index.iter().map(|chunk| u64::from(chunk.size_bytes)).sum(),
            uploaded_bytes,
            streamed,
            key_id: repository.key_id(),
        });
        writer.commit().await.map(|()| uploaded_bytes)
    }
}

impl Repository {
    fn chunk_path(&self, source: &BackupSource, id: ChunkId) -> Path {
        source.path(self.cluster(), &format!("chunks/{id}"))
    }

    /// The key with which this handle writes. Empty for plaintext.
    fn key_id(&self) -> String {
        let primary = self.keys.primary();
        primary.map(|key| key.id().to_string()).unwrap_or_default()
    }

    /// Reads and verifies the zstd frame of a chunk. If it is damaged, the next backup checks all that it could reuse.
    pub async fn chunk(
        &self,
        source: &BackupSource,
        part: &BackupPart,
        chunk: Chunk,
    ) -> Result<Bytes, Error> {
        let read = self.verified_chunk(source, part, chunk).await;
        if matches!(&read, Err(error) if matches!(error.cause, Cause::Corrupt(_))) {
            let marker = source.path(self.cluster(), DAMAGE_MARKER);
            // The credentials of a restore may not allow writes.
            let _ = self
                .put("record damage", &marker, Bytes::from_static(b"holdfast"))
                .await;
        }
        read
    }

    async fn verified_chunk(
        &self,
        source: &BackupSource,
        part: &BackupPart,
        chunk: Chunk,
    ) -> Result<Bytes, Error> {
        let path = self.chunk_path(source, chunk.id);
        let compressed = self.download_backup_object(&path, part.encrypted).await?;
        if xxh3_64(&compressed) != chunk.checksum {
            return Err(Error::new(
                "download",
                path,
                Cause::Corrupt("checksum mismatch".to_owned()),
            ));
        }
        Ok(compressed)
    }

    /// The chunks of a part in the latest backup that has the current key, except those that are missing or found damaged.
    async fn reusable_chunks(&self, source: &BackupSource, id: &PartId) -> Result<Vec<Chunk>, Error> {
        let key_id = self.key_id();
        let backups = self.requiring_encryption(self.encrypts()).backups(source).await?;
        let candidates = backups.into_iter().filter_map(|(name, manifest)| {
            let manifest = manifest.ok()?;
            let part = manifest.parts.into_iter().find(|part| part.id() == *id)?;
            (part.summary.as_ref()?.key_id == key_id).then_some((manifest.started_wall_ms, name, part))
        });
        let Some((_, name, part)) =
            candidates.max_by_key(|(started_ms, name, _)| (*started_ms, name.operation()))
        else {
            return Ok(Vec::new());
        };
        let mut chunks = self.chunk_index(&name, &part).await?;
        let listed = self.list_chunks(source).await?;
        chunks.retain(|chunk| listed.get(&chunk.id) == Some(&chunk.stored_bytes));
        let marker = source.path(self.cluster(), DAMAGE_MARKER);
        let mut is_damaged = match self.get("look for damage", &marker).await {
            Err(error) if error.cause == Cause::Missing => false,
            found => found.map(|_| true)?,
        };
        loop {
            let damaged = self.find_damage(source, &part, &chunks, is_damaged).await?;
            chunks.retain(|chunk| !damaged.contains(&chunk.id));
            if is_damaged {
                // Until a newer backup exists, the next attempt must leave them out too.
                if damaged.is_empty() {
                    self.remove(&marker).await?;
                }
                return Ok(chunks);
            }
            if damaged.is_empty() {
                return Ok(chunks);
            }
            tracing::warn!(backup = %name, chunks = damaged.len(), "a backup is damaged; the next one replaces those chunks");
            is_damaged = true;
        }
    }

    /// Reads back all chunks or a sample, and returns those that are corrupt.
    async fn find_damage(
        &self,
        source: &BackupSource,
        part: &BackupPart,
        chunks: &[Chunk],
        reads_all: bool,
    ) -> Result<BTreeSet<ChunkId>, Error> {
        let total_bytes: u64 = chunks.iter().map(|chunk| chunk.stored_bytes).sum();
        let sampled_bytes = VERIFIED_BYTES.max(total_bytes / VERIFIED_SHARE);
        let is_sampled =
            |_: &Chunk| reads_all || self.env.rng.next_u64() % total_bytes.max(1) < sampled_bytes;
        let sample: Vec<Chunk> = chunks.iter().copied().filter(is_sampled).collect();
        let reads = stream::iter(sample).map(|chunk| async move {
            match self.verified_chunk(source, part, chunk).await {
                Err(error) if matches!(error.cause, Cause::Corrupt(_) | Cause::MissingKey(_)) => {
                    Ok(Some(chunk.id))
                }
                read => read.map(|_| None),
            }
        });
        let found: Vec<Option<ChunkId>> = reads
            .buffer_unordered(SNAPSHOT_CONCURRENT_REQUESTS)
            .try_collect()
            .await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// The stored size of each of a service's chunks.
    async fn list_chunks(&self, source: &BackupSource) -> Result<BTreeMap<ChunkId, u64>, Error> {
        let prefix = source.path(self.cluster(), "chunks");
        let mut batches = self.store.list(Some(&prefix)).try_chunks(LIST_BATCH);
        let mut listed = BTreeMap::new();
        loop {
            let next = async { batches.try_next().await.map_err(|error| error.1) };
            let Some(batch) = self.request_once("list", &prefix, next).await? else {
                return Ok(listed);
            };
            let named = |object: object_store::ObjectMeta| {
                Some((ChunkId::parse(object.location.filename()?)?, object.size))
            };
            listed.extend(batch.into_iter().filter_map(named));
        }
    }

    /// Deletes the chunks that no complete backup of a service has. Returns false, and deletes nothing, while a backup is in
    /// progress. Fails if a backup cannot be read.
    pub async fn collect_chunks(&self, source: &BackupSource) -> Result<bool, Error> {
        let known = self.list_manifests(source).await?;
        let mut unused = self.list_chunks(source).await?;
        if unused.is_empty() {
            return Ok(true);
        }
        let announced: Vec<String> = self
            .list_prefixes(Some(source.path(self.cluster(), "data")))
            .await?;
        let is_known =
            |id: &String| source.backup(id).is_err() || known.iter().any(|(name, _)| name.id() == id);
        if !announced.iter().all(is_known) {
            return Ok(false);
        }
        for (name, _) in known.iter().filter(|(_, object)| !object.is_tombstone) {
            // If it has been deleted since the listing, a backup that began in between may be reusing its chunks.
            let Some(manifest) = self.backup(name).await? else {
                return Ok(false);
            };
            for part in manifest.parts.iter().filter(|part| part.summary.is_some()) {
                for chunk in self.chunk_index(name, part).await? {
                    unused.remove(&chunk.id);
                }
            }
        }
        let unused: Vec<ChunkId> = unused.into_keys().collect();
        for batch in unused.chunks(LIST_BATCH) {
            self.remove_all(batch.iter().map(|id| self.chunk_path(source, *id)).collect())
                .await?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
