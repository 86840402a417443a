//! For tests: a store that fails, loses answers, performs requests late, and has a clock of its own; checkpoints made of
//! given bytes; and the one check that everything else is for. Several handles on one store are several processes.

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
use storage::{Applied, Checkpoint, CheckpointFile};
use tokio::time::Instant;
use types::ClusterId;
use types::promise::assert_kept;

use crate::fetch::Download;
use crate::hash::{Hash, HashCache};
use crate::manifest::{Manifest, SetManifest};
use crate::names::SnapshotId;
use crate::permit::{Permits, Turn};
use crate::repository::Repository;
use crate::scheduler::Scheduler;
use crate::seal::{self, Kind};
use crate::upload::{Upload, Uploaded};
use crate::verify::Verified;

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// One store, and when each of its objects was written by the simulated clock.
pub struct World {
    pub inner: Arc<dyn ObjectStore>,
    /// An object that carries the time at which the world began.
    began: ObjectMeta,
    start: Instant,
    written: Mutex<BTreeMap<Path, Duration>>,
    /// Judge after each change that can break something. Only for a store that answers at once.
    judged: bool,
}

impl World {
    pub async fn new(inner: Arc<dyn ObjectStore>, judged: bool) -> Arc<World> {
        let path = Path::from("began");
        inner.put(&path, "".into()).await.expect("a store that works");
        Arc::new(World {
            began: inner.head(&path).await.expect("just written"),
            inner,
            start: Instant::now(),
            written: Mutex::default(),
            judged,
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

    fn judge(&self) {
        if self.judged {
            whole(&*self.inner)
                .now_or_never()
                .expect("memory answers at once");
        }
    }
}

/// Invariant: whatever a readable manifest names is there, with the right bytes; whatever a set names is there.
pub async fn whole(store: &dyn ObjectStore) {
    let listed: Vec<ObjectMeta> = store.list(None).try_collect().await.expect("a store that works");
    for one in &listed {
        let parts: Vec<String> = one
            .location
            .parts()
            .map(|part| part.as_ref().to_owned())
            .collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let read = async || {
            let object = store.get(&one.location).await.expect("listed");
            object.bytes().await.expect("whole")
        };
        match parts[..] {
            [cluster, "partitions", partition, "manifests", _] => {
                let object = read().await;
                let Ok((manifest, _)) = seal::open::<Manifest>(Kind::Manifest, &object) else {
                    continue;
                };
                for file in manifest.stored() {
                    let path = Path::from(format!("{cluster}/partitions/{partition}/files/{file}"));
                    let found = store.get(&path).await;
                    assert_kept(
                        found.is_ok(),
                        format_args!("{} names {path}, which is gone", one.location),
                    );
                    let content = found.expect("it is there").bytes().await.expect("whole");
                    let same = Hash::of(&content) == file.hash;
                    assert_kept(same, format_args!("{path} has other content"));
                }
            }
            [cluster, "sets", _] => {
                let object = read().await;
                let Ok((set, _)) = seal::open::<SetManifest>(Kind::Set, &object) else {
                    continue;
                };
                for id in set.ids() {
                    let name = id.to_string().replace('/', "/manifests/");
                    let path = Path::from(format!("{cluster}/partitions/{name}"));
                    // What a sweep removes leaves a void.
                    let found = async { store.get(&path).await?.bytes().await }.await;
                    assert_kept(
                        found.is_ok_and(|object| !seal::is_void(&object)),
                        format_args!("{} names {path}, which is gone", one.location),
                    );
                }
            }
            _ => {}
        }
    }
}

/// What happens to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Done,
    /// Nothing happens, and it says so.
    Refused,
    /// It happens; the answer is lost.
    Lost,
    /// It happens long after whoever asked has given up.
    Late,
}

/// What all that is written shares.
pub struct Line {
    pub bytes_per_s: u64,
    pub busy: AtomicU64,
}

impl Line {
    async fn carry(&self, bytes: usize) {
        /// One less shares it, also if nobody waits any more.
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

/// One process's way to the store.
#[derive(Clone)]
pub struct Trouble {
    world: Arc<World>,
    rng: Arc<SeededRng>,
    /// Of a hundred requests, so many have trouble.
    percent: u64,
    paused_until: Arc<Mutex<Option<Instant>>>,
    /// `None`: as fast as can be.
    pub line: Option<Arc<Line>>,
}

impl Trouble {
    pub fn new(world: &Arc<World>, seed: u64, percent: u64) -> Trouble {
        Trouble {
            world: world.clone(),
            rng: Arc::new(SeededRng::new(seed)),
            percent,
            paused_until: Arc::default(),
            line: None,
        }
    }

    /// The process stands still for so long: none of its requests leaves.
    pub fn pause(&self, pause: Duration) {
        *self.paused_until.lock() = Some(Instant::now() + pause);
    }

    async fn act<T: Send + 'static>(
        &self,
        act: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        tokio::time::sleep(Duration::from_millis(self.rng.between(0, 4))).await;
        let until = *self.paused_until.lock();
        if let Some(until) = until {
            tokio::time::sleep_until(until).await;
        }
        let fate = match self.rng.between(0, 100) {
            dice if dice >= self.percent => Fate::Done,
            dice => [Fate::Refused, Fate::Lost, Fate::Late][dice as usize % 3],
        };
        match fate {
            Fate::Done => return act.await,
            Fate::Refused => {}
            Fate::Lost => drop(act.await),
            Fate::Late => {
                let late = Duration::from_secs(self.rng.between(1, 300));
                tokio::spawn(async move {
                    tokio::time::sleep(late).await;
                    act.await.map(drop)
                });
            }
        }
        Err(Error::Generic {
            store: "trouble",
            source: io::Error::from(io::ErrorKind::ConnectionReset).into(),
        })
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("trouble")
    }
}

impl fmt::Debug for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("trouble")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Trouble {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if let Some(line) = &self.line {
            line.carry(payload.content_length()).await;
        }
        let (world, path) = (self.world.clone(), path.clone());
        self.act(async move {
            let done = world.inner.put_opts(&path, payload, options).await?;
            world.wrote(&path);
            world.judge();
            Ok(done)
        })
        .await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let (world, path) = (self.world.clone(), path.clone());
        self.act(async move {
            // Dated when it begins: no younger than it is.
            world.wrote(&path);
            world.inner.put_multipart_opts(&path, options).await
        })
        .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let (world, path) = (self.world.clone(), path.clone());
        self.act(async move {
            let mut found = world.inner.get_opts(&path, options).await?;
            found.meta = world.dated(found.meta);
            Ok(found)
        })
        .await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let trouble = self.clone();
        let delete = move |path: Result<Path>| {
            let trouble = trouble.clone();
            async move {
                let (world, path) = (trouble.world.clone(), path?);
                let delete = async move {
                    world.inner.delete(&path).await?;
                    world.judge();
                    Ok(path)
                };
                trouble.act(delete).await
            }
        };
        paths.then(delete).boxed()
    }

    fn list(&self, folder: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (trouble, folder) = (self.clone(), folder.cloned());
        let list = async move {
            let world = trouble.world.clone();
            let listed = trouble.act(async move { world.inner.list(folder.as_ref()).try_collect().await });
            let listed: Vec<ObjectMeta> = listed.await?;
            let world = trouble.world.clone();
            let dated = listed.into_iter().map(move |meta| Ok(world.dated(meta)));
            Ok::<_, Error>(futures::stream::iter(dated))
        };
        futures::stream::once(list).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, folder: Option<&Path>) -> Result<ListResult> {
        let (world, folder) = (self.world.clone(), folder.cloned());
        self.act(async move { world.inner.list_with_delimiter(folder.as_ref()).await })
            .await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.world.inner.copy_opts(from, to, options).await
    }
}

/// Everything on one thread, repeatable.
pub fn env(seed: u64) -> Env {
    Env {
        rng: Arc::new(SeededRng::new(seed)),
        blocking: Blocking::Inline,
        ..Env::production()
    }
}

/// A checkpoint of given files.
#[derive(Default)]
pub struct Files(pub BTreeMap<String, Bytes>);

impl Checkpoint for Files {
    fn applied(&self) -> Applied {
        Applied::default()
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

/// A checkpoint of one partition, to be published.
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
        turn: Turn::FIRST,
        hashes: Arc::new(HashCache::default()),
        listener: Arc::new(|_| {}),
    }
}

/// Publishes it, with a permit for reading.
pub async fn publish(
    repository: &Repository,
    upload: &Upload,
    scheduler: &Scheduler,
) -> std::result::Result<Uploaded, crate::Error> {
    let reading = scheduler.export.acquire(upload.turn).await;
    repository.upload(upload, reading, scheduler).await
}

/// Reads what a snapshot is, with nobody else about.
pub async fn download(
    repository: &Repository,
    id: SnapshotId,
) -> std::result::Result<Download, crate::Error> {
    repository.download(id, &Permits::new(4), Turn::FIRST).await
}

/// Reads all its files, or some.
pub async fn verify(repository: &Repository, id: SnapshotId, sample: Option<usize>) -> Verified {
    let permits = Permits::new(4);
    let verified = repository.verify(id, sample, &permits, Turn::FIRST);
    verified.await.expect("checked")
}
