//! Uploads data files, holding a permit while bytes are in flight. Memory use is at most one part per permit.
//! A file's checksum is verified before its object is completed, so content always matches the hash in its
//! name.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use keyring::Encryptor;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutPayload};
use tokio::task::JoinSet;
use tracing::Instrument;
use types::PartitionId;
use xxhash_rust::xxh3::xxh3_128;

use super::multipart::Multipart;
use super::{Progress, Upload};
use crate::encryption::align;
use crate::error::{Cause, Error};
use crate::export::{local_error, read};
use crate::hash::{Checksum, Hash};
use crate::manifest::File;
use crate::names::FileId;
use crate::permit::Permit;
use crate::repository::Repository;
use crate::retry::Retry;
use crate::scheduler::Scheduler;

/// S3's maximum number of parts in a multipart upload.
const MAX_PARTS: u64 = 10_000;

/// Uploads the files of one attempt.
pub(super) struct FileUploader<'a> {
    pub repository: &'a Repository,
    pub upload: &'a Upload,
    pub scheduler: &'a Scheduler,
    pub partition: PartitionId,
    pub attempt: u64,
    /// Each file's checksum, by content hash.
    pub checksums: &'a BTreeMap<Hash, u128>,
}

impl FileUploader<'_> {
    /// Uploads one file, starting over after a transient error.
    pub async fn send(&self, file: &File) -> Result<(), Error> {
        let hash = file
            .content_hash()
            .map_err(|cause| Error::new("upload", &file.name, cause))?;
        let id = FileId {
            hash: Hash::from_slice(&file.keyed_hash).unwrap_or(hash),
            attempt: self.attempt,
        };
        let path = self.repository.names.file(self.partition, &id);
        let mut retry = Retry::new(&*self.repository.env.rng, &self.repository.config);
        loop {
            let sent = if let Some(root) = &self.repository.directory {
                self.send_to_directory(root, file, hash, &path, &mut retry).await
            } else if file.size_bytes <= self.repository.config.part_bytes as u64 {
                self.send_single_part(file, hash, &path, &mut retry).await
            } else {
                self.send_multipart(file, hash, &path, &mut retry).await
            };
            match sent {
                Ok(()) => break,
                Err(error) if retry.back_off(&error.cause).await => self.repository.count_retry(&error),
                Err(error) => return Err(error),
            }
        }
        (self.upload.listener)(Progress::Sent(file.size_bytes));
        Ok(())
    }

    pub(super) async fn permit(&self, retry: &mut Retry<'_>) -> Permit {
        let (permit, waited) = retry.permit(&self.scheduler.upload, self.upload.position).await;
        (self.upload.listener)(Progress::Waited(waited.as_millis() as u64));
        permit
    }

    async fn send_single_part(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let _permit = self.permit(retry).await;
        let content = self.read(file, 0, file.size_bytes as usize).await?;
        self.check(file, hash, xxh3_128(&content))?;
        let content = self
            .encrypt(self.repository.encryptor(path), file, 0, content)
            .await?;
        let request = self.repository.store.put(path, PutPayload::from(content));
        self.repository
            .request_once("upload", path, request)
            .await
            .map(drop)
    }

    async fn send_multipart(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let mut parts = Multipart::start(self.repository, path).await?;
        self.send_each(file, hash, path, &mut parts, retry).await?;
        parts.complete().await
    }

    /// Reads the parts sequentially and uploads them concurrently.
    async fn send_each(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        parts: &mut Multipart,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let part_bytes = (self.repository.config.part_bytes as u64).max(file.size_bytes.div_ceil(MAX_PARTS));
        let part_bytes = align(part_bytes, file.is_encrypted());
        let encryptor = self.repository.encryptor(path);
        let mut checksum = Checksum::new();
        let mut offset = 0;
        // Parts run as tasks so that they progress while the next one waits for a permit. Dropping the set
        // aborts them.
        let mut in_flight = JoinSet::new();
        while offset < file.size_bytes || !in_flight.is_empty() {
            if offset == file.size_bytes || in_flight.len() >= self.repository.config.concurrency {
                let result = in_flight.join_next().await.expect("a part is in flight");
                result.map_err(|error| Error::new("upload", path, Cause::Local(error.to_string())))??;
                continue;
            }
            let permit = self.permit(retry).await;
            let length = part_bytes.min(file.size_bytes - offset);
            let part = self.read(file, offset, length as usize).await?;
            checksum.update(&part);
            let part = self.encrypt(encryptor.clone(), file, offset, part).await?;
            offset += length;
            let request = parts.put_part(PutPayload::from(part));
            let repository = self.repository.clone();
            let path = path.clone();
            let sending = async move {
                let _permit = permit;
                repository.request_once("upload a part of", &path, request).await
            };
            in_flight.spawn(sending.in_current_span());
        }
        self.check(file, hash, checksum.digest128())
    }

    /// Encrypts the part of a file at `offset`, if there is an encryptor.
    async fn encrypt(
        &self,
        encryptor: Option<Arc<Encryptor>>,
        file: &File,
        offset: u64,
        part: Bytes,
    ) -> Result<Bytes, Error> {
        let Some(encryptor) = encryptor else {
            return Ok(part);
        };
        let is_end = offset + part.len() as u64 == file.size_bytes;
        let encrypt = move || Bytes::from(encryptor.encrypt(offset, &part, is_end));
        let encrypted = self.repository.runner(self.scheduler).run(encrypt).await;
        encrypted.map_err(|error| local_error("encrypt", &file.name, error))
    }

    async fn read(&self, file: &File, offset: u64, length: usize) -> Result<Bytes, Error> {
        let checkpoint = Arc::clone(&self.upload.checkpoint);
        read(
            &checkpoint,
            &file.name,
            offset,
            length,
            self.repository.runner(self.scheduler),
        )
        .await
    }

    /// Checks that the file is unchanged since it was hashed. The hash may come from the cache, so a mismatch
    /// means disk corruption or a wrong cache entry, and clears the cache.
    pub(super) fn check(&self, file: &File, hash: Hash, checksum: u128) -> Result<(), Error> {
        if self.checksums.get(&hash) == Some(&checksum) {
            return Ok(());
        }
        self.upload.hashes.replace(Default::default());
        let cause = Cause::Corrupt("content changed after it was hashed".into());
        Err(Error::new("upload", &file.name, cause))
    }
}

#[cfg(test)]
mod tests;
