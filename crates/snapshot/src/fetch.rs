//! Brings a snapshot's files back. Every byte is hashed on its way, and a file whose content is not what the manifest says
//! is refused by name. After a failure it goes on where it stopped, as long as the sink is the same.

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
use storage::Incoming;
use types::limits;

use crate::catalog::Whole;
use crate::error::{Cause, Error};
use crate::export::local;
use crate::hash::{Hash, Hasher};
use crate::manifest::{File, Manifest};
use crate::names::{self, FileId, SnapshotId};
use crate::permit::{Permit, Permits, Turn};
use crate::repository::Repository;
use crate::retry::Retry;

/// Where files go. Called on threads that may block; pieces of one file come in order, files side by side.
pub trait Sink: Send + 'static {
    /// Appends to a file.
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()>;
}

impl Sink for Box<dyn Incoming> {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        (**self).write(name, offset, data)
    }
}

/// Nowhere: to verify.
impl Sink for () {
    fn write(&mut self, _: &str, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Ends when so many bytes may be asked for.
pub type Throttle = Box<dyn Fn(usize) -> BoxFuture<'static, ()> + Send + Sync>;

/// One file on its way.
#[derive(Clone)]
struct Part {
    file: File,
    /// Set if it stands behind the manifest.
    content: Option<Bytes>,
    offset: u64,
    hasher: Hasher,
}

/// A snapshot on its way.
pub struct Download {
    repository: Repository,
    id: SnapshotId,
    manifest: Manifest,
    fresh: Vec<Part>,
    parts: Vec<Part>,
    /// One is taken for each request, and held until its answer is written.
    permits: Permits,
    turn: Turn,
    throttle: Option<Throttle>,
}

impl Repository {
    /// Reads what a snapshot is, to bring its files next: never more at once than these permits allow, whoever else brings
    /// some.
    pub async fn download(&self, id: SnapshotId, permits: &Permits, turn: Turn) -> Result<Download, Error> {
        let Whole { manifest, mut inline } = self.whole(id).await?;
        let mut fresh = Vec::with_capacity(manifest.files.len());
        for file in &manifest.files {
            let content = if file.stored().is_some() {
                None
            } else if let Ok(size) = usize::try_from(file.size_bytes)
                && size <= inline.len()
            {
                Some(inline.split_to(size))
            } else {
                let cause = Cause::Damaged(format!("it is cut short: file {:?} is missing", file.name));
                return Err(Error::new("read snapshot", self.names.manifest(&id), cause));
            };
            fresh.push(Part {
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
            parts: fresh.clone(),
            fresh,
            permits: permits.clone(),
            turn,
            throttle: None,
        })
    }
}

impl Download {
    /// What comes.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Has it wait before each request, without a permit.
    pub fn throttle(&mut self, throttle: Throttle) {
        self.throttle = Some(throttle);
    }

    /// Bytes that are there already.
    pub fn fetched_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.offset).sum()
    }

    /// Brings what is missing, and gives the sink back. After an error of a cause that passes, call it again with that
    /// sink; if it was cancelled, or with another sink, it begins anew ([`Download::restart`]).
    pub async fn run<S: Sink>(&mut self, sink: S) -> (S, Result<(), Error>) {
        let (sink, mut errors) = self.bring(sink, true).await;
        (sink, errors.pop().map_or(Ok(()), Err))
    }

    /// The same, going on after a break as long as each turn brings more than the one before: what has come would have to come
    /// again, from wherever it is got instead.
    pub async fn run_to_end<S: Sink>(&mut self, mut sink: S) -> (S, Result<(), Error>) {
        loop {
            let before = self.fetched_bytes();
            let (back, ended) = self.run(sink).await;
            sink = back;
            let fetched_bytes = self.fetched_bytes();
            match ended {
                Err(error) if error.cause.passes() && fetched_bytes > before => {
                    tracing::info!(%error, fetched_bytes, "a snapshot broke off on its way, and goes on");
                }
                ended => return (sink, ended),
            }
        }
    }

    /// Forgets what was brought.
    pub fn restart(&mut self) {
        self.parts = self.fresh.clone();
    }

    /// Keeps only some files: for a check of part of them.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&File) -> bool) {
        self.parts.retain(|part| keep(&part.file));
    }

    /// How many files are to come, or came.
    pub(crate) fn files(&self) -> usize {
        self.parts.len()
    }

    /// Objects of files that did not come whole.
    pub(crate) fn damaged(&self) -> Vec<FileId> {
        let damaged = self
            .parts
            .iter()
            .filter(|part| part.offset < part.file.size_bytes);
        damaged.filter_map(|part| part.file.stored()).collect()
    }

    /// Brings all files it can. With `stop`, the others stop at the first error.
    pub(crate) async fn bring<S: Sink>(&mut self, sink: S, stop: bool) -> (S, Vec<Error>) {
        // A cancelled run leaves everything to begin with: nobody knows what its sink got.
        let mut parts = std::mem::replace(&mut self.parts, self.fresh.clone());
        let sink = Arc::new(Mutex::new(sink));
        let errors = match self.missing(&parts).await {
            Ok(errors) if errors.is_empty() || !stop => {
                let failed = AtomicBool::new(false);
                let going = parts
                    .iter_mut()
                    .map(|part| self.bring_one(part, &sink, &failed, stop));
                // Collected: what the compiler can tell of an iterator here is not enough to send it to another thread.
                let going: Vec<_> = going.collect();
                let going = stream::iter(going).buffer_unordered(self.repository.config.side_by_side);
                let ended: Vec<Result<(), Error>> = going.collect().await;
                ended.into_iter().filter_map(Result::err).collect()
            }
            Ok(errors) => errors,
            Err(error) => vec![error],
        };
        self.parts = parts;
        let sink = Arc::into_inner(sink).expect("every file has ended, and with it whoever writes");
        (sink.into_inner(), errors)
    }

    /// Files that are not there, or cut short.
    async fn missing(&self, parts: &[Part]) -> Result<Vec<Error>, Error> {
        let stored = |part: &&Part| part.content.is_none() && part.offset < part.file.size_bytes;
        if parts.iter().filter(stored).count() == 0 {
            return Ok(Vec::new());
        }
        let listed = self
            .repository
            .list(&self.repository.names.files(self.id.partition))
            .await?;
        let sizes = listed
            .iter()
            .filter_map(|one| Some((names::last(&one.path)?, one.size_bytes)));
        let sizes: BTreeMap<FileId, u64> = sizes.collect();
        let mut errors = Vec::new();
        for file in parts.iter().filter(stored).map(|part| &part.file) {
            let cause = match file.stored().and_then(|id| sizes.get(&id)) {
                None => Cause::Missing,
                Some(size) if *size != file.size_bytes => {
                    Cause::Damaged(format!("{size} of {} bytes are there", file.size_bytes))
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
            named = format!("{path}, which is {named}");
        }
        Error::new("fetch", named, cause)
    }

    async fn bring_one<S: Sink>(
        &self,
        part: &mut Part,
        sink: &Arc<Mutex<S>>,
        failed: &AtomicBool,
        stop: bool,
    ) -> Result<(), Error> {
        let ended = self
            .bring_rest(part, sink, || stop && failed.load(Ordering::Relaxed))
            .await;
        if ended.is_err() {
            failed.store(true, Ordering::Relaxed);
        }
        ended
    }

    async fn bring_rest<S: Sink>(
        &self,
        part: &mut Part,
        sink: &Arc<Mutex<S>>,
        stopped: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let size = part.file.size_bytes;
        // An empty file is one empty piece.
        let mut begun = part.offset > 0;
        while part.offset < size || !begun {
            if stopped() {
                return Ok(());
            }
            begun = true;
            let (piece, _permit) = match &part.content {
                Some(content) => (content.clone(), None),
                None => {
                    let (piece, permit) = self.piece(&part.file, part.offset).await?;
                    (piece, Some(permit))
                }
            };
            let (sink, name, offset) = (sink.clone(), part.file.name.clone(), part.offset);
            let (mut hasher, length) = (part.hasher.clone(), piece.len() as u64);
            let expected = part
                .file
                .content()
                .map_err(|cause| self.error(&part.file, cause))?;
            let last = offset + length == size;
            let write = move || {
                hasher.update(&piece);
                // What is wrong is not written, as far as that is known before.
                let whole = !last || hasher.finish() == expected;
                if whole {
                    sink.lock().write(&name, offset, &piece)?;
                }
                io::Result::Ok((hasher, whole))
            };
            let written = self.repository.env.blocking.run(write).await.flatten();
            let (hasher, whole) = written.map_err(|error| local("write", &part.file.name, error))?;
            if !whole {
                let found = hasher.finish();
                return Err(self.error(&part.file, differs(expected, found)));
            }
            (part.hasher, part.offset) = (hasher, offset + length);
        }
        Ok(())
    }

    /// The next bytes of a file that has an object, and the permit that they came with.
    async fn piece(&self, file: &File, offset: u64) -> Result<(Bytes, Permit), Error> {
        let Some(id) = file.stored() else {
            return Err(self.error(file, Cause::Missing));
        };
        let repository = &self.repository;
        let path = repository.names.file(self.id.partition, &id);
        // From a folder, what is read next is cheaper by the piece that a processor's cache holds.
        let most = match repository.config.is_folder() {
            true => repository.config.part_bytes.min(limits::SNAPSHOT_STEP_BYTES),
            false => repository.config.part_bytes,
        };
        let end = file.size_bytes.min(offset + most as u64);
        if let Some(throttle) = &self.throttle {
            throttle((end - offset) as usize).await;
        }
        let read = async || {
            let options = GetOptions::new().with_range(Some(GetRange::Bounded(offset..end)));
            repository.store.get_opts(&path, options).await?.bytes().await
        };
        let (piece, permit) = self.ask_in_turn(&path, read).await?;
        if piece.len() as u64 != end - offset {
            return Err(self.error(file, Cause::Damaged("it is cut short".into())));
        }
        Ok((piece, permit))
    }

    /// Asks until there is an answer that counts. Each try takes a permit, and the pauses between them leave it to others.
    async fn ask_in_turn<T, F>(&self, path: &Path, request: impl Fn() -> F) -> Result<(T, Permit), Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let repository = &self.repository;
        let mut retry = Retry::new(&*repository.env.rng, &repository.config);
        loop {
            let (permit, _) = retry.permit(&self.permits, self.turn).await;
            let error = match repository.once("fetch", path, request()).await {
                Ok(answer) => return Ok((answer, permit)),
                Err(error) => error,
            };
            drop(permit);
            if !retry.again(&error.cause).await {
                return Err(error);
            }
            repository.count_retry(&error);
        }
    }
}

fn differs(expected: Hash, found: Hash) -> Cause {
    Cause::Damaged(format!(
        "its content has hash {found}, the manifest says {expected}"
    ))
}

#[cfg(test)]
mod tests;
