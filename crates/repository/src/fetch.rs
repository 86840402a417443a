//! Downloads a snapshot's files and verifies each against the hash in the manifest. After a failure, a
//! download resumes where it stopped, provided that it is given the same sink.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore};
use parking_lot::Mutex;
use storage::IncomingCheckpoint;
use types::limits;

use crate::catalog::InlineManifest;
use crate::encryption::align;
use crate::error::{Cause, Error};
use crate::export::local_error;
use crate::hash::{Hash, Hasher};
use crate::manifest::{File, Manifest};
use crate::names::{self, FileId, SnapshotId};
use crate::permit::{Permit, Permits, QueuePosition};
use crate::repository::Repository;
use crate::retry::Retry;

/// Destination of downloaded files. It is called on threads that may block. The chunks of one file arrive in
/// order, but files are interleaved.
pub trait Sink: Send + 'static {
    /// Appends to a file.
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()>;
}

impl Sink for Box<dyn IncomingCheckpoint> {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        (**self).write(name, offset, data)
    }
}

/// Discards the data, for verification.
impl Sink for () {
    fn write(&mut self, _: &str, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// A rate limiter. The returned future completes when the given number of bytes may be requested.
pub type Throttle = Box<dyn Fn(usize) -> BoxFuture<'static, ()> + Send + Sync>;

/// Download progress of one file.
#[derive(Clone)]
struct FileProgress {
    file: File,
    /// The content, if the file is inline.
    content: Option<Bytes>,
    offset: u64,
    hasher: Hasher,
}

/// A resumable download of a snapshot.
pub struct Download {
    repository: Repository,
    id: SnapshotId,
    manifest: Manifest,
    initial: Vec<FileProgress>,
    parts: Vec<FileProgress>,
    /// Each request takes a permit and holds it until the response has been written to the sink.
    permits: Permits,
    position: QueuePosition,
    throttle: Option<Throttle>,
}

impl Repository {
    /// Reads a snapshot's manifest and prepares to download its files. `permits` limits the concurrent
    /// requests of all downloads that share it.
    pub async fn download(
        &self,
        id: SnapshotId,
        permits: &Permits,
        position: QueuePosition,
    ) -> Result<Download, Error> {
        let InlineManifest { manifest, mut inline } = self.manifest_with_inline(id).await?;
        let mut initial = Vec::with_capacity(manifest.files.len());
        for file in &manifest.files {
            let content = if file.stored().is_some() {
                None
            } else if let Ok(size) = usize::try_from(file.size_bytes)
                && size <= inline.len()
            {
                Some(inline.split_to(size))
            } else {
                let cause = Cause::Corrupt(format!("truncated: inline file {:?} is missing", file.name));
                return Err(Error::new("read snapshot", self.names.manifest(&id), cause));
            };
            initial.push(FileProgress {
                file: file.clone(),
                content,
                offset: 0,
                hasher: Hasher::default(),
            });
        }
        Ok(Download {
            repository: self.clone(),
            id,
            manifest,
            parts: initial.clone(),
            initial,
            permits: permits.clone(),
            position,
            throttle: None,
        })
    }
}

impl Download {
    /// Returns the snapshot's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Sets a rate limiter, which is awaited before each request and without holding a permit.
    pub fn throttle(&mut self, throttle: Throttle) {
        self.throttle = Some(throttle);
    }

    /// Returns the bytes downloaded so far.
    pub fn fetched_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.offset).sum()
    }

    /// Downloads the remaining data and returns the sink. After a transient error, call it again with the
    /// same sink to resume. A cancelled call starts over, and a different sink requires
    /// [`Download::restart`].
    pub async fn run<S: Sink>(&mut self, sink: S) -> (S, Result<(), Error>) {
        let (sink, mut errors) = self.fetch_all(sink, true).await;
        (sink, errors.pop().map_or(Ok(()), Err))
    }

    /// Like [`Download::run`], but resumes after transient errors as long as each run makes progress. Falling
    /// back to another source would mean transferring everything again.
    pub async fn run_to_end<S: Sink>(&mut self, mut sink: S) -> (S, Result<(), Error>) {
        loop {
            let before = self.fetched_bytes();
            let (returned, result) = self.run(sink).await;
            sink = returned;
            let fetched_bytes = self.fetched_bytes();
            match result {
                Err(error) if error.cause.is_transient() && fetched_bytes > before => {
                    tracing::info!(%error, fetched_bytes, "snapshot download interrupted; resuming");
                }
                result => return (sink, result),
            }
        }
    }

    /// Discards all progress.
    pub fn restart(&mut self) {
        self.parts = self.initial.clone();
    }

    /// Restricts the download to some files, to verify a sample.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&File) -> bool) {
        self.parts.retain(|part| keep(&part.file));
    }

    /// Returns the number of files in the download, finished or not.
    pub(crate) fn files(&self) -> usize {
        self.parts.len()
    }

    /// Returns the objects of the files that were not downloaded completely.
    pub(crate) fn incomplete_files(&self) -> Vec<FileId> {
        let incomplete = self
            .parts
            .iter()
            .filter(|part| part.offset < part.file.size_bytes);
        incomplete.filter_map(|part| part.file.stored()).collect()
    }

    /// Downloads as many files as possible. With `fail_fast`, the first error stops the other files.
    pub(crate) async fn fetch_all<S: Sink>(&mut self, sink: S, fail_fast: bool) -> (S, Vec<Error>) {
        // Reset the progress in case this future is cancelled, since the sink's state would then be unknown.
        let mut parts = std::mem::replace(&mut self.parts, self.initial.clone());
        let sink = Arc::new(Mutex::new(sink));
        let errors = match self.check_listing(&parts).await {
            Ok(errors) if errors.is_empty() || !fail_fast => {
                let failed = AtomicBool::new(false);
                let downloads = parts
                    .iter_mut()
                    .map(|part| self.fetch_file(part, &sink, &failed, fail_fast));
                // Collect first, because the compiler cannot prove that the lazy iterator is `Send`.
                let downloads: Vec<_> = downloads.collect();
                let downloads = stream::iter(downloads).buffer_unordered(self.repository.config.concurrency);
                let result: Vec<Result<(), Error>> = downloads.collect().await;
                result.into_iter().filter_map(Result::err).collect()
            }
            Ok(errors) => errors,
            Err(error) => vec![error],
        };
        self.parts = parts;
        let sink = Arc::into_inner(sink).expect("all writers have finished");
        (sink.into_inner(), errors)
    }

    /// Returns an error for each remaining file that is missing or has the wrong size.
    async fn check_listing(&self, parts: &[FileProgress]) -> Result<Vec<Error>, Error> {
        let stored = |part: &&FileProgress| part.content.is_none() && part.offset < part.file.size_bytes;
        if parts.iter().filter(stored).count() == 0 {
            return Ok(Vec::new());
        }
        let listed = self
            .repository
            .list(&self.repository.names.files(self.id.partition))
            .await?;
        let sizes = listed
            .iter()
            .filter_map(|entry| Some((names::parse_id(&entry.path)?, entry.size_bytes)));
        let sizes: BTreeMap<FileId, u64> = sizes.collect();
        let mut errors = Vec::new();
        for file in parts.iter().filter(stored).map(|part| &part.file) {
            let expected = file.object_offset(file.size_bytes);
            let cause = match file.stored().and_then(|id| sizes.get(&id)) {
                None => Cause::Missing,
                Some(size) if *size != expected => {
                    Cause::Corrupt(format!("found {size} bytes, expected {expected}"))
                }
                Some(_) => continue,
            };
            errors.push(self.error(file, cause));
        }
        Ok(errors)
    }

    fn error(&self, file: &File, cause: Cause) -> Error {
        let mut named = format!("{:?} of snapshot {}", file.name, self.id);
        if let Some(object) = file.stored() {
            let path = self.repository.names.file(self.id.partition, &object);
            named = format!("{path} ({named})");
        }
        Error::new("download", named, cause)
    }

    async fn fetch_file<S: Sink>(
        &self,
        part: &mut FileProgress,
        sink: &Arc<Mutex<S>>,
        failed: &AtomicBool,
        fail_fast: bool,
    ) -> Result<(), Error> {
        let result = self
            .fetch_remaining(part, sink, || fail_fast && failed.load(Ordering::Relaxed))
            .await;
        if result.is_err() {
            failed.store(true, Ordering::Relaxed);
        }
        result
    }

    async fn fetch_remaining<S: Sink>(
        &self,
        part: &mut FileProgress,
        sink: &Arc<Mutex<S>>,
        stopped: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let size = part.file.size_bytes;
        // An empty file is written as one empty chunk.
        let mut started = part.offset > 0;
        while part.offset < size || !started {
            if stopped() {
                return Ok(());
            }
            started = true;
            let (chunk, _permit) = match &part.content {
                Some(content) => (content.clone(), None),
                None => {
                    let (chunk, permit) = self.fetch_chunk(&part.file, part.offset).await?;
                    (chunk, Some(permit))
                }
            };
            let sink = sink.clone();
            let name = part.file.name.clone();
            let offset = part.offset;
            let mut hasher = part.hasher.clone();
            let length = chunk.len() as u64;
            let expected = part
                .file
                .content_hash()
                .map_err(|cause| self.error(&part.file, cause))?;
            let last = offset + length == size;
            let write = move || {
                hasher.update(&chunk);
                // Withhold the last chunk on a hash mismatch, so that a corrupt file is never complete.
                let is_valid = !last || hasher.finish() == expected;
                if is_valid {
                    sink.lock().write(&name, offset, &chunk)?;
                }
                io::Result::Ok((hasher, is_valid))
            };
            let written = self.repository.env.blocking.run(write).await.flatten();
            let (hasher, is_valid) = written.map_err(|error| local_error("write", &part.file.name, error))?;
            if !is_valid {
                let found = hasher.finish();
                return Err(self.error(&part.file, hash_mismatch(expected, found)));
            }
            part.hasher = hasher;
            part.offset = offset + length;
        }
        Ok(())
    }

    /// Downloads the next chunk of a non-inline file, and returns it with its permit.
    async fn fetch_chunk(&self, file: &File, offset: u64) -> Result<(Bytes, Permit), Error> {
        let Some(id) = file.stored() else {
            return Err(self.error(file, Cause::Missing));
        };
        let repository = &self.repository;
        let path = repository.names.file(self.id.partition, &id);
        // Reading from a directory is cheaper in chunks that fit in the CPU cache.
        let max_bytes = if repository.config.is_directory() {
            repository.config.part_bytes.min(limits::SNAPSHOT_STEP_BYTES)
        } else {
            repository.config.part_bytes
        };
        let end = file
            .size_bytes
            .min(offset + align(max_bytes as u64, file.is_encrypted()));
        let range = file.object_offset(offset)..file.object_offset(end);
        if let Some(throttle) = &self.throttle {
            throttle((end - offset) as usize).await;
        }
        let read = async || {
            let options = GetOptions::new().with_range(Some(GetRange::Bounded(range.clone())));
            repository.store.get_opts(&path, options).await?.bytes().await
        };
        let (chunk, permit) = self.request_with_permit(&path, read).await?;
        if chunk.len() as u64 != range.end - range.start {
            return Err(self.error(file, Cause::Corrupt("truncated".into())));
        }
        if !file.is_encrypted() {
            return Ok((chunk, permit));
        }
        let keys = repository.keys.clone();
        let is_end = end == file.size_bytes;
        let decrypt = move || keys.decrypt_range(&path, offset, &chunk, is_end);
        let decrypted = repository.env.blocking.run(decrypt).await;
        let decrypted = decrypted.map_err(|error| local_error("decrypt", &file.name, error))?;
        Ok((decrypted.map_err(|cause| self.error(file, cause))?, permit))
    }

    /// Sends a request with retries. Each try takes a permit, which is released during the backoff.
    async fn request_with_permit<T, F>(
        &self,
        path: &Path,
        request: impl Fn() -> F,
    ) -> Result<(T, Permit), Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let repository = &self.repository;
        let mut retry = Retry::new(&*repository.env.rng, &repository.config);
        loop {
            let (permit, _) = retry.permit(&self.permits, self.position).await;
            let error = match repository.request_once("download", path, request()).await {
                Ok(response) => return Ok((response, permit)),
                Err(error) => error,
            };
            drop(permit);
            if !retry.back_off(&error.cause).await {
                return Err(error);
            }
            repository.count_retry(&error);
        }
    }
}

fn hash_mismatch(expected: Hash, found: Hash) -> Cause {
    Cause::Corrupt(format!(
        "content hash is {found}, but the manifest has {expected}"
    ))
}

#[cfg(test)]
mod tests;
