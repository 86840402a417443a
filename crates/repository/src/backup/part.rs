//! Writes and reads the parts of backups. A part is a sequence of chunks, each an object of its own. Its size
//! need not be known in advance, a failed request is retried for one chunk, and only one chunk is in memory.
//! Each chunk is transferred under an upload permit and hashed in the duty cycle.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::{ClusterId, limits};

use super::{BackupName, PartId};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::export::local_error;
use crate::hash::{Hash, Hasher};
use crate::permit::QueuePosition;
use crate::repository::Repository;
use crate::scheduler::Scheduler;

/// Size of a chunk. It is below the limit of [`Repository::get`].
const CHUNK_BYTES: usize = 8 * 1024 * 1024;

/// Describes the output of one group's `dump` hook.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BackupPart {
    /// The name of the component.
    #[prost(string, tag = "1")]
    pub component: String,
    /// The number of the shard.
    #[prost(uint32, tag = "2")]
    pub shard: u32,
    /// Random id of the attempt that uploaded it.
    #[prost(fixed64, tag = "3")]
    pub attempt: u64,
    /// The number of chunks.
    #[prost(uint64, tag = "4")]
    pub chunks: u64,
    /// The size of the data.
    #[prost(uint64, tag = "5")]
    pub size_bytes: u64,
    /// The BLAKE3 hash of the data.
    #[prost(bytes = "vec", tag = "6")]
    pub hash: Vec<u8>,
    /// Whether the chunks are encrypted.
    #[prost(bool, tag = "7")]
    pub encrypted: bool,
    /// The lowest name among the archived files that continue it. Empty without an archive.
    #[prost(string, tag = "8")]
    pub archive_from: String,
    /// Set if the data is an index of the service's shared chunks, which the fields above then describe.
    #[prost(message, optional, tag = "9")]
    pub summary: Option<ChunkSummary>,
}

/// Describes the content of a part that is stored in shared chunks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChunkSummary {
    /// Its size.
    #[prost(uint64, tag = "1")]
    pub size_bytes: u64,
    /// The size of the objects that it has added to the repository.
    #[prost(uint64, tag = "2")]
    pub uploaded_bytes: u64,
    /// Whether its hook wrote to a pipe.
    #[prost(bool, tag = "3")]
    pub streamed: bool,
    /// The key of all its chunks. Empty if they are not encrypted.
    #[prost(string, tag = "4")]
    pub key_id: String,
}

impl BackupPart {
    /// Returns the component and the shard.
    pub fn id(&self) -> PartId {
        PartId {
            component: self.component.clone(),
            shard: self.shard,
        }
    }

    /// The size of what its hook wrote.
    pub fn content_bytes(&self) -> u64 {
        let summary = self.summary.as_ref();
        summary.map_or(self.size_bytes, |summary| summary.size_bytes)
    }

    fn chunk_path(&self, cluster: ClusterId, name: &BackupName, number: u64) -> Path {
        let chunk = format!("chunks/{}.{:016x}.{number:08}", self.id(), self.attempt);
        name.data(cluster, &chunk)
    }

    pub(super) fn chunk_paths(&self, cluster: ClusterId, name: &BackupName) -> Vec<Path> {
        let path = |number| self.chunk_path(cluster, name, number);
        (0..self.chunks).map(path).collect()
    }
}

impl Repository {
    /// Encrypts and stores an object of a part. Returns its stored size.
    pub(super) async fn upload_backup_object(
        &self,
        scheduler: &Scheduler,
        position: QueuePosition,
        path: &Path,
        mut object: Bytes,
    ) -> Result<u64, Error> {
        if self.encrypts() {
            object = scheduler.duty_cycle.run_async(self.encrypt(path, object)).await?;
        }
        let stored_bytes = object.len() as u64;
        let _permit = scheduler.upload.acquire(position).await;
        let request = self.put("upload", path, object);
        match self.directory {
            Some(_) => scheduler.duty_cycle.run_async(request).await?,
            None => request.await?,
        }
        Ok(stored_bytes)
    }

    /// Reads and decrypts an object of a part. A missing one is corruption.
    pub(super) async fn download_backup_object(
        &self,
        path: &Path,
        is_encrypted: bool,
    ) -> Result<Bytes, Error> {
        let failed = |cause| Error::new("download", path, cause);
        let object = match self.get("download", path).await {
            Err(error) if error.cause == Cause::Missing => {
                return Err(failed(Cause::Corrupt("it is missing".to_owned())));
            }
            object => object?,
        };
        if !is_encrypted {
            return Ok(object);
        }
        self.requiring_encryption(true)
            .decrypt(path, object)
            .await
            .map_err(failed)
    }

    /// Reads the record of a part, if it has been uploaded.
    pub async fn backup_part(&self, name: &BackupName, part: &PartId) -> Result<Option<BackupPart>, Error> {
        let path = name.data(self.cluster(), &format!("parts/{part}"));
        self.read_record("read backup part", Kind::BackupPart, &path)
            .await
    }

    /// Reads the records of all parts that have been uploaded, by component and shard.
    pub async fn backup_parts(&self, name: &BackupName) -> Result<Vec<BackupPart>, Error> {
        let listed = self.list_flat(&name.data(self.cluster(), "parts")).await?;
        let read = |path| self.read_record("read backup part", Kind::BackupPart, path);
        let paths = listed.iter().map(|entry| &entry.path);
        let reads = stream::iter(paths.map(read).collect::<Vec<_>>());
        let reads = reads.buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        let found: Vec<Option<BackupPart>> = reads.try_collect().await?;
        let mut parts: Vec<BackupPart> = found.into_iter().flatten().collect();
        parts.sort_by_key(BackupPart::id);
        Ok(parts)
    }
}

/// What reading and writing a part have in common.
struct PartTransfer<'a> {
    repository: &'a Repository,
    scheduler: &'a Scheduler,
    position: QueuePosition,
    name: &'a BackupName,
    part: BackupPart,
    hasher: Hasher,
}

impl PartTransfer<'_> {
    fn chunk_path(&self, number: u64) -> Path {
        self.part.chunk_path(self.repository.cluster(), self.name, number)
    }

    async fn hash(&mut self, chunk: &Bytes) -> Result<(), Error> {
        for start in (0..chunk.len()).step_by(limits::SNAPSHOT_STEP_BYTES) {
            let step = chunk.slice(start..chunk.len().min(start + limits::SNAPSHOT_STEP_BYTES));
            let mut hasher = std::mem::take(&mut self.hasher);
            let hashing = self
                .scheduler
                .duty_cycle
                .run(self.repository.env.blocking, move || {
                    hasher.update(&step);
                    hasher
                });
            let hashed = hashing.await;
            self.hasher = hashed.map_err(|error| local_error("hash backup", self.name.id(), error))?;
        }
        Ok(())
    }
}

/// One attempt to upload a part. Nothing references its chunks before [`PartWriter::commit`].
pub struct PartWriter<'a> {
    transfer: PartTransfer<'a>,
    buffer: Vec<u8>,
}

impl<'a> PartWriter<'a> {
    /// Starts an attempt.
    pub fn new(
        repository: &'a Repository,
        scheduler: &'a Scheduler,
        position: QueuePosition,
        name: &'a BackupName,
        part: PartId,
    ) -> PartWriter<'a> {
        let part = BackupPart {
            component: part.component,
            shard: part.shard,
            attempt: repository.env.rng.next_u64(),
            encrypted: repository.encrypts(),
            ..BackupPart::default()
        };
        let transfer = PartTransfer {
            repository,
            scheduler,
            position,
            name,
            part,
            hasher: Hasher::default(),
        };
        let buffer = Vec::new();
        PartWriter { transfer, buffer }
    }

    /// Appends to the part.
    pub async fn write(&mut self, mut data: &[u8]) -> Result<(), Error> {
        // A directory may share its disk with the Raft log, whose fsyncs wait for all earlier writes.
        let is_shared = self.transfer.repository.directory.is_some();
        let chunk_bytes = if is_shared && self.transfer.scheduler.duty_cycle.is_throttled() {
            limits::SNAPSHOT_STEP_BYTES
        } else {
            CHUNK_BYTES
        };
        while !data.is_empty() {
            let (head, rest) = data.split_at(data.len().min(chunk_bytes.saturating_sub(self.buffer.len())));
            self.buffer.extend_from_slice(head);
            data = rest;
            if self.buffer.len() >= chunk_bytes {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let chunk = Bytes::from(std::mem::take(&mut self.buffer));
        let transfer = &mut self.transfer;
        transfer.hash(&chunk).await?;
        let path = transfer.chunk_path(transfer.part.chunks);
        transfer.part.chunks += 1;
        transfer.part.size_bytes += chunk.len() as u64;
        let upload =
            transfer
                .repository
                .upload_backup_object(transfer.scheduler, transfer.position, &path, chunk);
        upload.await.map(drop)
    }

    pub(super) fn set_summary(&mut self, summary: ChunkSummary) {
        self.transfer.part.summary = Some(summary);
    }

    /// Sets [`BackupPart::archive_from`].
    pub fn set_archive_from(&mut self, name: String) {
        self.transfer.part.archive_from = name;
    }

    /// Makes the data the content of the part, unless another attempt has finished first.
    pub async fn commit(mut self) -> Result<(), Error> {
        if !self.buffer.is_empty() {
            self.flush().await?;
        }
        let PartTransfer {
            repository,
            name,
            mut part,
            hasher,
            ..
        } = self.transfer;
        part.hash = hasher.finish().0.to_vec();
        let path = name.data(repository.cluster(), &format!("parts/{}", part.id()));
        let record = envelope::encode(Kind::BackupPart, &part, &[]);
        let record = repository.encrypt(&path, record).await?;
        match repository.create("publish backup part", &path, record).await? {
            Some(_) => {
                repository
                    .remove_all(part.chunk_paths(repository.cluster(), name))
                    .await
            }
            None => Ok(()),
        }
    }
}

/// Downloads a part.
pub struct PartReader<'a> {
    transfer: PartTransfer<'a>,
    next_chunk: u64,
}

impl<'a> PartReader<'a> {
    /// Starts at the first chunk.
    pub fn new(
        repository: &'a Repository,
        scheduler: &'a Scheduler,
        position: QueuePosition,
        name: &'a BackupName,
        part: BackupPart,
    ) -> PartReader<'a> {
        PartReader {
            transfer: PartTransfer {
                repository,
                scheduler,
                position,
                name,
                part,
                hasher: Hasher::default(),
            },
            next_chunk: 0,
        }
    }

    /// Returns the next chunk. The data is verified only once this returns `None`.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let transfer = &mut self.transfer;
        let object = format!("{} of backup {}", transfer.part.id(), transfer.name);
        let corrupt = |reason: String| Error::new("download part", &object, Cause::Corrupt(reason));
        if self.next_chunk == transfer.part.chunks {
            return if Hash::from_slice(&transfer.part.hash) == Some(transfer.hasher.finish()) {
                Ok(None)
            } else {
                Err(corrupt("checksum mismatch".to_owned()))
            };
        }
        let path = transfer.chunk_path(self.next_chunk);
        let permit = transfer.scheduler.upload.acquire(transfer.position).await;
        let chunk = transfer
            .repository
            .download_backup_object(&path, transfer.part.encrypted)
            .await?;
        drop(permit);
        transfer.hash(&chunk).await?;
        self.next_chunk += 1;
        Ok(Some(chunk))
    }
}
