//! Test fixtures: an object store with a simulated clock that rejects, loses and delays requests; in-memory
//! checkpoints; and the check of the repository's invariant. Each handle to the store acts as one process.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use env::{Blocking, Env, Rng, SeededRng};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use machine::{MemView, View};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use storage::{AppliedPosition, Checkpoint, CheckpointFile};
use tokio::time::Instant;
use types::ClusterId;

use crate::envelope::{self, Kind};
use crate::fetch::Download;
use crate::hash::{Hash, HashCache};
use crate::manifest::{Manifest, SetManifest};
use crate::names::SnapshotId;
use crate::permit::{Permits, QueuePosition};
use crate::repository::Repository;
use crate::scheduler::Scheduler;
use crate::upload::{Upload, UploadResult};
use crate::verify::VerifyReport;

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// A shared store, with the simulated modification time of each object.
pub struct World {
    pub inner: Arc<dyn ObjectStore>,
    /// Metadata of an object written at creation. Its timestamp is the origin of the simulated clock.
    began: ObjectMeta,
    start: Instant,
    written: Mutex<BTreeMap<Path, Duration>>,
    /// Whether to check the invariant after every write and delete. Requires a store that never blocks.
    checked: bool,
}

impl World {
    pub async fn new(inner: Arc<dyn ObjectStore>, checked: bool) -> Arc<World> {
        let path = Path::from("began");
        inner.put(&path, "".into()).await.expect("the store is writable");
        Arc::new(World {
            began: inner.head(&path).await.expect("just written"),
            inner,
            start: Instant::now(),
            written: Mutex::default(),
            checked,
        })
    }

    pub async fn memory() -> Arc<World> {
        World::new(Arc::new(InMemory::new()), true).await
    }

    fn wrote(&self, path: &Path) {
        self.written.lock().insert(path.clone(), self.start.elapsed());
    }

    fn dated(&self, mut meta: ObjectMeta) -> ObjectMeta {
        let since = self.written.lock().get(&meta.location).copied();
        meta.last_modified = self.began.last_modified + since.unwrap_or_default();
        meta
    }

    fn check_invariant(&self) {
        if self.checked {
            assert_references_intact(&*self.inner)
                .now_or_never()
                .expect("an in-memory store never blocks");
        }
    }
}

/// Asserts that every file a readable manifest references exists with the right content, and that every
/// snapshot a set references exists.
pub async fn assert_references_intact(store: &dyn ObjectStore) {
    let listed: Vec<ObjectMeta> = store.list(None).try_collect().await.expect("listed");
    for entry in &listed {
        let parts: Vec<String> = entry
            .location
            .parts()
            .map(|part| part.as_ref().to_owned())
            .collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let read = async || {
            let object = store.get(&entry.location).await.expect("listed");
            object.bytes().await.expect("it is intact")
        };
        match parts[..] {
            [cluster, "partitions", partition, "manifests", _] => {
                let object = read().await;
                let Ok((manifest, _)) = envelope::decode::<Manifest>(Kind::Manifest, &object) else {
                    continue;
                };
                for file in manifest.stored() {
                    let path = Path::from(format!("{cluster}/partitions/{partition}/files/{file}"));
                    let found = store.get(&path).await;
                    assert!(
                        found.is_ok(),
                        "{} references {path}, which is missing",
                        entry.location
                    );
                    let content = found.expect("checked above").bytes().await.expect("it is intact");
                    let same = Hash::of(&content) == file.hash;
                    assert!(same, "{path} does not match its hash");
                }
            }
            [cluster, "sets", _] => {
                let object = read().await;
                let Ok((set, _)) = envelope::decode::<SetManifest>(Kind::Set, &object) else {
                    continue;
                };
                for id in set.ids() {
                    let name = id.to_string().replace('/', "/manifests/");
                    let path = Path::from(format!("{cluster}/partitions/{name}"));
                    // A deleted manifest leaves a tombstone.
                    let found = async { store.get(&path).await?.bytes().await }.await;
                    assert!(
                        found.is_ok_and(|object| !envelope::is_tombstone(&object)),
                        "{} references {path}, which is missing",
                        entry.location
                    );
                }
            }
            _ => {}
        }
    }
}

/// The injected outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestOutcome {
    Done,
    /// The request has no effect and returns an error.
    Rejected,
    /// The request takes effect, but the response is lost.
    Lost,
    /// The request takes effect long after the caller has received an error.
    Late,
}

/// A simulated network link whose bandwidth all uploads share.
pub struct SharedLink {
    pub bytes_per_s: u64,
    pub busy: AtomicU64,
}

impl SharedLink {
    async fn carry(&self, bytes: usize) {
        /// Releases the upload's share of the link, even if the upload is cancelled.
        struct Shares<'a>(&'a AtomicU64);
        impl Drop for Shares<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.busy.fetch_add(1, Ordering::Relaxed);
        let _shares = Shares(&self.busy);
        let mut left = bytes as u64;
        while left > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            left = left.saturating_sub(self.bytes_per_s / 10 / self.busy.load(Ordering::Relaxed));
        }
    }
}

/// One process's handle to the store, with failure injection.
#[derive(Clone)]
pub struct FaultyStore {
    world: Arc<World>,
    rng: Arc<SeededRng>,
    /// Percentage of requests that fail.
    percent: u64,
    paused_until: Arc<Mutex<Option<Instant>>>,
    /// `None` means unlimited bandwidth.
    pub link: Option<Arc<SharedLink>>,
}

impl FaultyStore {
    pub fn new(world: &Arc<World>, seed: u64, percent: u64) -> FaultyStore {
        FaultyStore {
            world: world.clone(),
            rng: Arc::new(SeededRng::new(seed)),
            percent,
            paused_until: Arc::default(),
            link: None,
        }
    }

    /// Simulates a process pause, during which no request is sent.
    pub fn pause(&self, pause: Duration) {
        *self.paused_until.lock() = Some(Instant::now() + pause);
    }

    async fn run_with_faults<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        tokio::time::sleep(Duration::from_millis(self.rng.between(0, 4))).await;
        let until = *self.paused_until.lock();
        if let Some(until) = until {
            tokio::time::sleep_until(until).await;
        }
        let outcome = match self.rng.between(0, 100) {
            roll if roll >= self.percent => RequestOutcome::Done,
            roll => [
                RequestOutcome::Rejected,
                RequestOutcome::Lost,
                RequestOutcome::Late,
            ][roll as usize % 3],
        };
        match outcome {
            RequestOutcome::Done => return operation.await,
            RequestOutcome::Rejected => {}
            RequestOutcome::Lost => drop(operation.await),
            RequestOutcome::Late => {
                let late = Duration::from_secs(self.rng.between(1, 300));
                tokio::spawn(async move {
                    tokio::time::sleep(late).await;
                    operation.await.map(drop)
                });
            }
        }
        Err(Error::Generic {
            store: "faulty",
            source: io::Error::from(io::ErrorKind::ConnectionReset).into(),
        })
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

impl fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if let Some(link) = &self.link {
            link.carry(payload.content_length()).await;
        }
        let world = self.world.clone();
        let path = path.clone();
        self.run_with_faults(async move {
            let done = world.inner.put_opts(&path, payload, options).await?;
            world.wrote(&path);
            world.check_invariant();
            Ok(done)
        })
        .await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let world = self.world.clone();
        let path = path.clone();
        self.run_with_faults(async move {
            // Timestamp the object at the start of the upload, so it never looks newer than it is.
            world.wrote(&path);
            world.inner.put_multipart_opts(&path, options).await
        })
        .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let world = self.world.clone();
        let path = path.clone();
        self.run_with_faults(async move {
            let mut found = world.inner.get_opts(&path, options).await?;
            found.meta = world.dated(found.meta);
            Ok(found)
        })
        .await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete = move |path: Result<Path>| {
            let store = store.clone();
            async move {
                let world = store.world.clone();
                let path = path?;
                let delete = async move {
                    world.inner.delete(&path).await?;
                    world.check_invariant();
                    Ok(path)
                };
                store.run_with_faults(delete).await
            }
        };
        paths.then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let store = self.clone();
        let prefix = prefix.cloned();
        let list = async move {
            let world = store.world.clone();
            let listed =
                store.run_with_faults(async move { world.inner.list(prefix.as_ref()).try_collect().await });
            let listed: Vec<ObjectMeta> = listed.await?;
            let world = store.world.clone();
            let dated = listed.into_iter().map(move |meta| Ok(world.dated(meta)));
            Ok::<_, Error>(futures::stream::iter(dated))
        };
        futures::stream::once(list).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let world = self.world.clone();
        let prefix = prefix.cloned();
        self.run_with_faults(async move { world.inner.list_with_delimiter(prefix.as_ref()).await })
            .await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.world.inner.copy_opts(from, to, options).await
    }
}

/// Returns a deterministic, single-threaded environment.
pub fn env(seed: u64) -> Env {
    Env {
        rng: Arc::new(SeededRng::new(seed)),
        blocking: Blocking::Inline,
        ..Env::production()
    }
}

/// An in-memory checkpoint.
#[derive(Default)]
pub struct Files(pub BTreeMap<String, Bytes>);

impl Checkpoint for Files {
    fn applied(&self) -> AppliedPosition {
        AppliedPosition::default()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        Box::new(MemView::default())
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        let file = |(name, content): (&String, &Bytes)| CheckpointFile {
            name: name.clone(),
            size_bytes: content.len() as u64,
        };
        Ok(self.0.iter().map(file).collect())
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        let content = self.0.get(name).ok_or(io::ErrorKind::NotFound)?;
        let from = (offset as usize).min(content.len());
        Ok(content.slice(from..content.len().min(from + length)))
    }
}

/// Builds an upload of the given files for one partition.
pub fn upload(partition: u32, index: u64, files: &[(&str, Bytes)]) -> Upload {
    let files = files
        .iter()
        .map(|(name, content)| ((*name).to_owned(), content.clone()));
    Upload {
        checkpoint: Arc::new(Files(files.collect())),
        manifest: Manifest {
            cluster: CLUSTER.0,
            partition,
            index,
            ..Manifest::default()
        },
        position: QueuePosition::FIRST,
        hashes: Arc::new(HashCache::default()),
        listener: Arc::new(|_| {}),
    }
}

/// Acquires an export permit and runs the upload.
pub async fn publish(
    repository: &Repository,
    upload: &Upload,
    scheduler: &Scheduler,
) -> std::result::Result<UploadResult, crate::Error> {
    let export_permit = scheduler.export.acquire(upload.position).await;
    repository.upload(upload, export_permit, scheduler).await
}

/// Starts a download with its own permits.
pub async fn download(
    repository: &Repository,
    id: SnapshotId,
) -> std::result::Result<Download, crate::Error> {
    repository
        .download(id, &Permits::new(4), QueuePosition::FIRST)
        .await
}

/// Verifies all of a snapshot's files, or a sample.
pub async fn verify(repository: &Repository, id: SnapshotId, sample: Option<usize>) -> VerifyReport {
    let permits = Permits::new(4);
    let verified = repository.verify(id, sample, &permits, QueuePosition::FIRST);
    verified.await.expect("checked")
}
