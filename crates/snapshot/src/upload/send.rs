//! Sends data files, each under a permit for as long as bytes are on their way. Never more in memory than one part for each
//! permit, and never anything under a name that its content does not have.

use std::collections::BTreeMap;
use std::sync::Arc;

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};
use tokio::task::JoinSet;
use tracing::Instrument;
use types::PartitionId;
use xxhash_rust::xxh3::xxh3_128;

use super::{Progress, Upload};
use crate::error::{Cause, Error};
use crate::export::read;
use crate::hash::{Checksum, Hash};
use crate::manifest::File;
use crate::names::FileId;
use crate::permit::Permit;
use crate::repository::Repository;
use crate::retry::Retry;
use crate::scheduler::Scheduler;

/// S3 takes no more parts for one file.
const PARTS: u64 = 10_000;

/// Sends the files of one attempt.
pub(super) struct Sender<'a> {
    pub repository: &'a Repository,
    pub upload: &'a Upload,
    pub scheduler: &'a Scheduler,
    pub partition: PartitionId,
    pub attempt: u64,
    /// Of each file, by its hash.
    pub checksums: &'a BTreeMap<Hash, u128>,
}

impl Sender<'_> {
    /// Sends one file, beginning anew when that may help.
    pub async fn send(&self, file: &File) -> Result<(), Error> {
        let hash = file
            .content()
            .map_err(|cause| Error::new("send", &file.name, cause))?;
        let attempt = self.attempt;
        let path = self
            .repository
            .names
            .file(self.partition, &FileId { hash, attempt });
        let mut retry = Retry::new(&*self.repository.env.rng, &self.repository.config);
        loop {
            let sent = if let Some(root) = &self.repository.folder {
                self.send_to_folder(root, file, hash, &path, &mut retry).await
            } else if file.size_bytes <= self.repository.config.part_bytes as u64 {
                self.send_whole(file, hash, &path, &mut retry).await
            } else {
                self.send_parts(file, hash, &path, &mut retry).await
            };
            match sent {
                Ok(()) => break,
                Err(error) if retry.again(&error.cause).await => self.repository.count_retry(&error),
                Err(error) => return Err(error),
            }
        }
        (self.upload.listener)(Progress::Sent(file.size_bytes));
        Ok(())
    }

    pub(super) async fn permit(&self, retry: &mut Retry<'_>) -> Permit {
        let (permit, waited) = retry.permit(&self.scheduler.upload, self.upload.turn).await;
        (self.upload.listener)(Progress::Waited(waited.as_millis() as u64));
        permit
    }

    async fn send_whole(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let _permit = self.permit(retry).await;
        let content = self.read(file, 0, file.size_bytes as usize).await?;
        self.check(file, hash, xxh3_128(&content))?;
        let request = self.repository.store.put(path, PutPayload::from(content));
        self.repository.once("send", path, request).await.map(drop)
    }

    async fn send_parts(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let begun = self.repository.store.put_multipart(path);
        let mut parts = self.repository.once("begin to send", path, begun).await?;
        let sent = match self.send_each(file, hash, path, &mut *parts, retry).await {
            Ok(()) => {
                self.repository
                    .once("finish sending", path, parts.complete())
                    .await
            }
            Err(error) => Err(error),
        };
        let Err(error) = sent else { return Ok(()) };
        if let Err(left) = self.repository.once("take back", path, parts.abort()).await {
            tracing::info!(error = %left, "parts of a file stay until the store forgets them");
        }
        Err(error)
    }

    /// Reads in order, sends side by side.
    async fn send_each(
        &self,
        file: &File,
        hash: Hash,
        path: &Path,
        parts: &mut dyn MultipartUpload,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let part_bytes = (self.repository.config.part_bytes as u64).max(file.size_bytes.div_ceil(PARTS));
        let (mut checksum, mut offset) = (Checksum::new(), 0);
        // Tasks, so that they go on while the next part waits for a permit. They end with this.
        let mut going = JoinSet::new();
        while offset < file.size_bytes || !going.is_empty() {
            if offset == file.size_bytes || going.len() >= self.repository.config.side_by_side {
                let ended = going.join_next().await.expect("some are going");
                ended.map_err(|error| Error::new("send", path, Cause::Local(error.to_string())))??;
                continue;
            }
            let permit = self.permit(retry).await;
            let length = part_bytes.min(file.size_bytes - offset);
            let part = self.read(file, offset, length as usize).await?;
            checksum.update(&part);
            offset += length;
            let request = parts.put_part(PutPayload::from(part));
            let (repository, path) = (self.repository.clone(), path.clone());
            let sending = async move {
                let _permit = permit;
                repository.once("send a part of", &path, request).await
            };
            going.spawn(sending.in_current_span());
        }
        self.check(file, hash, checksum.digest128())
    }

    async fn read(&self, file: &File, offset: u64, length: usize) -> Result<bytes::Bytes, Error> {
        let checkpoint = Arc::clone(&self.upload.checkpoint);
        read(
            &checkpoint,
            &file.name,
            offset,
            length,
            self.repository.apart(self.scheduler),
        )
        .await
    }

    /// The hash may be remembered from an earlier snapshot: then the disk has changed it since, or the memory was wrong.
    pub(super) fn check(&self, file: &File, hash: Hash, checksum: u128) -> Result<(), Error> {
        if self.checksums.get(&hash) == Some(&checksum) {
            return Ok(());
        }
        self.upload.hashes.replace(Default::default());
        let cause = Cause::Damaged("its content is not what it was".into());
        Err(Error::new("send", &file.name, cause))
    }
}

#[cfg(test)]
mod tests;
