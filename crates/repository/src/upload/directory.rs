//! Uploads data files to a `file://` repository.
//!
//! Data is read, checksummed and written in chunks that stay in the CPU cache. The directory may share a disk
//! with the Raft log, whose fsyncs wait for all earlier writes. While clients are writing, parts are
//! therefore small, and each is synced before the next.

use std::io;
use std::path::Path;
use std::sync::Arc;

use keyring::Encryptor;
use storage::Checkpoint;
use types::limits;

use super::send::FileUploader;
use crate::encryption::align;
use crate::error::Error;
use crate::export::{CHUNK_BYTES, local_error};
use crate::hash::{Checksum, Hash};
use crate::manifest::File;
use crate::retry::Retry;
use crate::temp_file::TempFile;

/// A file copy in progress.
struct FileCopy {
    checkpoint: Arc<dyn Checkpoint>,
    name: String,
    temp_file: TempFile,
    checksum: Checksum,
    encryptor: Option<Arc<Encryptor>>,
    size_bytes: u64,
    offset: u64,
}

/// Which side of the copy failed.
enum CopyError {
    /// Reading the checkpoint.
    Read(io::Error),
    /// Writing to the repository.
    Write(io::Error),
}

impl FileCopy {
    /// Copies up to offset `end`. Blocks.
    fn copy_until(mut self, end: u64, throttled: bool) -> Result<FileCopy, CopyError> {
        while self.offset < end {
            let length = (end - self.offset).min(CHUNK_BYTES as u64) as usize;
            let step = self.checkpoint.read(&self.name, self.offset, length);
            let step = step.map_err(CopyError::Read)?;
            if step.len() != length {
                return Err(CopyError::Read(io::ErrorKind::UnexpectedEof.into()));
            }
            self.checksum.update(&step);
            let is_end = self.offset + length as u64 == self.size_bytes;
            let step = match &self.encryptor {
                Some(encryptor) => encryptor.encrypt(self.offset, &step, is_end).into(),
                None => step,
            };
            self.temp_file.write(&step).map_err(CopyError::Write)?;
            self.offset += length as u64;
        }
        if throttled {
            self.temp_file.sync().map_err(CopyError::Write)?
        } else {
            self.temp_file.evict_from_cache()
        }
        Ok(self)
    }
}

impl FileUploader<'_> {
    /// Copies a file into the repository, holding an upload permit for each part.
    pub(super) async fn send_to_directory(
        &self,
        root: &Path,
        file: &File,
        hash: Hash,
        path: &object_store::path::Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let root = root.to_owned();
        let name = path.to_string();
        let created = self.run_blocking_request("start uploading", path, move || {
            TempFile::create(&root, &name).map_err(CopyError::Write)
        });
        let mut copying = FileCopy {
            temp_file: created.await?,
            checkpoint: self.upload.checkpoint.clone(),
            name: file.name.clone(),
            checksum: Checksum::new(),
            encryptor: self.repository.encryptor(path),
            size_bytes: file.size_bytes,
            offset: 0,
        };
        while copying.offset < file.size_bytes {
            let _permit = self.permit(retry).await;
            let throttled = self.scheduler.duty_cycle.is_throttled();
            let part_bytes = if throttled {
                self.repository.config.part_bytes.min(limits::SNAPSHOT_STEP_BYTES)
            } else {
                self.repository.config.part_bytes
            };
            let end = file
                .size_bytes
                .min(copying.offset + align(part_bytes as u64, file.is_encrypted()));
            let part = self.run_blocking_request("upload a part of", path, move || {
                copying.copy_until(end, throttled)
            });
            copying = part.await?;
        }
        self.check(file, hash, copying.checksum.digest128())?;
        let publish = move || copying.temp_file.publish().map_err(CopyError::Write);
        self.run_blocking_request("finish uploading", path, publish).await
    }

    /// Runs a blocking filesystem step like a store request, so that it is counted and times out.
    async fn run_blocking_request<T: Send + 'static>(
        &self,
        operation: &'static str,
        path: &object_store::path::Path,
        step: impl FnOnce() -> Result<T, CopyError> + Send + 'static,
    ) -> Result<T, Error> {
        let store_error = |error: io::Error| object_store::Error::Generic {
            store: "filesystem",
            source: Box::new(error),
        };
        // Wait for the duty cycle first, so that the wait does not count against the request timeout.
        let _guard = self.scheduler.duty_cycle.acquire().await;
        let request = async {
            match self.repository.env.blocking.run(step).await {
                Ok(Ok(output)) => Ok(Ok(output)),
                Ok(Err(CopyError::Read(error))) => Ok(Err(error)),
                Ok(Err(CopyError::Write(error))) | Err(error) => Err(store_error(error)),
            }
        };
        let output = self.repository.request_once(operation, path, request).await?;
        output.map_err(|error| local_error("read checkpoint data for", path.as_ref(), error))
    }
}

#[cfg(test)]
mod tests;
