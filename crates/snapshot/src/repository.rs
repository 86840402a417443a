//! The repository: one folder of an object store, and the few requests that everything else is made of. Each is tried
//! again within its budget, and each error names the object. Never changes an object but an intent and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use env::Env;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use parking_lot::Mutex;
use types::{ClusterId, limits};

use crate::config::Config;
use crate::error::{Cause, Error};
use crate::export::local;
use crate::manifest::About;
use crate::names::{self, Names};
use crate::retention::Retention;
use crate::retry::{Retry, classify};
use crate::seal::{self, Kind};

mod connect;
mod unfinished;
mod voids;

pub(crate) use connect::local_folder;

/// What a repository is kept in.
pub type Store = Arc<dyn ObjectStore>;

/// First bytes of a manifest that are asked for where its small files are not needed.
const HEAD_BYTES: u64 = 16 * 1024;

/// What was asked of a store since the start, for metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests, retries included.
    pub requests: u64,
    /// Those that were tried again.
    pub retries: u64,
    /// Failed requests, by [`Cause::label`].
    pub failures: BTreeMap<&'static str, u64>,
}

impl Counts {
    /// Whether the repository, or the way to it, was too busy for what was asked since. A single request that is lost among
    /// many says nothing.
    pub fn strained_since(&self, before: &Counts) -> bool {
        let failed = |counts: &Counts| -> u64 {
            let busy = [Cause::Silent, Cause::Throttled];
            busy.iter()
                .filter_map(|cause| counts.failures.get(cause.label()))
                .sum()
        };
        4 * (failed(self) - failed(before)) > self.requests - before.requests
    }
}

/// An object as a listing shows it. Times are the repository's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub path: Path,
    pub size_bytes: u64,
    pub modified_ms: u64,
    /// It stands where nothing is to be published any more. Told by [`Repository::list_published`] only.
    pub void: bool,
}

impl From<ObjectMeta> for Listed {
    fn from(meta: ObjectMeta) -> Listed {
        Listed {
            path: meta.location,
            size_bytes: meta.size,
            modified_ms: u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0),
            void: false,
        }
    }
}

/// One cluster's part of a repository. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) names: Names,
    pub(crate) config: Arc<Config>,
    pub(crate) env: Env,
    /// Where the store is, if it is a folder that was opened here: data files are written there without it.
    pub(crate) folder: Option<Arc<std::path::Path>>,
    counts: Arc<Mutex<Counts>>,
    /// Objects that were found to be voids.
    voids: Arc<Mutex<BTreeSet<Path>>>,
}

impl Repository {
    /// Opens what is there, and writes nothing: for a restore, and for looking. `cluster` is whose snapshots are meant.
    pub async fn open(config: &Config, cluster: ClusterId, env: &Env) -> Result<Repository, Error> {
        let repository = Repository::connect(config, false, cluster, env).await?;
        repository.recognise().await?;
        Ok(repository)
    }

    /// Opens it for snapshots: creates it if it is not there, and makes sure that its store can create an object only if
    /// it is absent. Everything here relies on that.
    pub async fn prepare(config: &Config, cluster: ClusterId, env: &Env) -> Result<Repository, Error> {
        let repository = Repository::connect(config, true, cluster, env).await?;
        repository.establish().await?;
        Ok(repository)
    }

    async fn connect(
        config: &Config,
        create: bool,
        cluster: ClusterId,
        env: &Env,
    ) -> Result<Repository, Error> {
        let store = connect::connect(config, create, env.blocking).await?;
        Ok(Repository {
            folder: local_folder(&config.url).map(Arc::from),
            ..Repository::over(store, config, cluster, env)
        })
    }

    /// Over a store that somebody else has opened, which is taken as it is: for tests and the simulation.
    pub fn over(store: Store, config: &Config, cluster: ClusterId, env: &Env) -> Repository {
        Repository {
            store,
            names: Names(cluster),
            config: Arc::new(config.clone()),
            env: env.clone(),
            folder: None,
            counts: Arc::default(),
            voids: Arc::default(),
        }
    }

    /// [`Repository::prepare`], over such a store.
    pub async fn prepare_over(
        store: Store,
        config: &Config,
        cluster: ClusterId,
        env: &Env,
    ) -> Result<Repository, Error> {
        let repository = Repository::over(store, config, cluster, env);
        repository.establish().await?;
        Ok(repository)
    }

    /// The same, of which something else is kept.
    pub fn keeping(&self, retention: Retention) -> Repository {
        let config = Config {
            retention,
            ..(*self.config).clone()
        };
        Repository {
            config: Arc::new(config),
            ..self.clone()
        }
    }

    /// Another cluster's part.
    pub fn of(&self, cluster: ClusterId) -> Repository {
        Repository {
            names: Names(cluster),
            ..self.clone()
        }
    }

    /// Whose part it is.
    pub fn cluster(&self) -> ClusterId {
        self.names.0
    }

    /// What was asked of the store.
    pub fn counts(&self) -> Counts {
        self.counts.lock().clone()
    }

    /// The clusters that have something here.
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, Error> {
        self.folders(None).await
    }

    async fn recognise(&self) -> Result<(), Error> {
        let path = Path::from(names::FORMAT);
        let object = self.get("open repository", &path).await?;
        let read = seal::open::<About>(Kind::Repository, &object);
        read.map_err(|cause| Error::new("open repository", &path, cause))?;
        Ok(())
    }

    async fn establish(&self) -> Result<(), Error> {
        let path = Path::from(names::FORMAT);
        let text = "Snapshots of holdfast clusters. Removed only by `holdfast snapshot prune`.".to_owned();
        let object = seal::seal(Kind::Repository, &About { text }, &[]);
        self.create("create repository", &path, object.clone()).await?;
        self.recognise().await?;
        // A store that ignores the condition writes the same bytes once more, and says so.
        let payload = PutPayload::from(object);
        let refused = async {
            match self.store.put_opts(&path, payload, PutMode::Create.into()).await {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(true),
                written => written.map(|_| false),
            }
        };
        if self.once("use repository", &path, refused).await? {
            return Ok(());
        }
        let text = "its store cannot create an object only if it is absent";
        Err(Error::new("use repository", &path, Cause::Invalid(text.into())))
    }

    /// Asks until there is an answer that counts.
    pub(crate) async fn ask<T, F>(
        &self,
        doing: &'static str,
        object: &Path,
        mut request: impl FnMut() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut retry = Retry::new(&*self.env.rng, &self.config);
        loop {
            let error = match self.once(doing, object, request()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if !retry.again(&error.cause).await {
                return Err(error);
            }
            self.count_retry(&error);
        }
    }

    /// Counts that something is tried again, and says why.
    pub(crate) fn count_retry(&self, error: &Error) {
        tracing::debug!(%error, "tried again");
        self.counts.lock().retries += 1;
    }

    /// Asks once, and counts it.
    pub(crate) async fn once<T>(
        &self,
        doing: &'static str,
        object: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        self.counts.lock().requests += 1;
        let limit = Duration::from_millis(self.config.request_ms);
        let error = match tokio::time::timeout(limit, request).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => failed(doing, object, error),
            Err(_) => Error::new(doing, object, Cause::Silent),
        };
        *self
            .counts
            .lock()
            .failures
            .entry(error.cause.label())
            .or_default() += 1;
        Err(error)
    }

    /// Reads a small object.
    pub(crate) async fn get(&self, doing: &'static str, path: &Path) -> Result<Bytes, Error> {
        let read = async || {
            let found = self.store.get(path).await?;
            if found.meta.size > limits::SNAPSHOT_MANIFEST_BYTES {
                return Ok(None);
            }
            found.bytes().await.map(Some)
        };
        let too_large = || Error::new(doing, path, Cause::Damaged("it is far too large".into()));
        self.ask(doing, path, read).await?.ok_or_else(too_large)
    }

    /// Reads the message of an object, and as little else as can be.
    pub(crate) async fn get_head(&self, doing: &'static str, path: &Path) -> Result<Bytes, Error> {
        let head = self.get_first(doing, path, HEAD_BYTES).await?;
        let needed = seal::needed(&head).map_err(|cause| Error::new(doing, path, cause))? as u64;
        if needed <= head.len() as u64 || (head.len() as u64) < HEAD_BYTES {
            return Ok(head);
        }
        if needed > limits::SNAPSHOT_MANIFEST_BYTES {
            let cause = Cause::Damaged("it is far too large".into());
            return Err(Error::new(doing, path, cause));
        }
        self.get_first(doing, path, needed).await
    }

    async fn get_first(&self, doing: &'static str, path: &Path, bytes: u64) -> Result<Bytes, Error> {
        let read = async || {
            let range = GetRange::Bounded(0..bytes);
            let options = GetOptions::new().with_range(Some(range));
            self.store.get_opts(path, options).await?.bytes().await
        };
        self.ask(doing, path, read).await
    }

    /// Writes an object, whatever stands there.
    pub(crate) async fn put(&self, doing: &'static str, path: &Path, object: Bytes) -> Result<(), Error> {
        let write = || self.store.put(path, PutPayload::from(object.clone()));
        self.ask(doing, path, write).await.map(drop)
    }

    /// Creates an object if nothing stands there. `Some`: something else does. A lost answer does no harm: the same
    /// bytes mean that it was us, since names have a random number.
    pub(crate) async fn create(
        &self,
        doing: &'static str,
        path: &Path,
        object: Bytes,
    ) -> Result<Option<Bytes>, Error> {
        let write = async || {
            let payload = PutPayload::from(object.clone());
            let exists = match self.store.put_opts(path, payload, PutMode::Create.into()).await {
                Ok(_) => return Ok(None),
                Err(error @ object_store::Error::AlreadyExists { .. }) => error,
                Err(error) => return Err(error),
            };
            match self.store.get(path).await {
                Ok(found) => found.bytes().await.map(Some),
                // Two at once were both refused: ask again.
                Err(object_store::Error::NotFound { .. }) => Err(object_store::Error::Generic {
                    store: "repository",
                    source: Box::new(exists),
                }),
                Err(error) => Err(error),
            }
        };
        let found = self.ask(doing, path, write).await?;
        Ok(found.filter(|found| *found != object))
    }

    /// Removes an object, if it is there.
    pub(crate) async fn remove(&self, path: &Path) -> Result<(), Error> {
        match self.ask("remove", path, || self.store.delete(path)).await {
            Err(error) if error.cause != Cause::Missing => Err(error),
            _ => Ok(()),
        }
    }

    /// All objects in a folder, in order.
    pub(crate) async fn list(&self, folder: &Path) -> Result<Vec<Listed>, Error> {
        let mut all = self.list_some(folder, limits::SNAPSHOT_LISTED + 1).await?;
        if all.len() > limits::SNAPSHOT_LISTED {
            let text = format!("it has more than {} objects", limits::SNAPSHOT_LISTED);
            return Err(Error::new("list", folder, Cause::Invalid(text)));
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// The names in a small folder that has no others inside. Told so, a server that keeps objects as files need not walk its
    /// whole bucket.
    pub(crate) async fn list_flat(&self, folder: &Path) -> Result<BTreeSet<Path>, Error> {
        let list = || self.store.list_with_delimiter(Some(folder));
        let found = self.ask("list", folder, list).await?;
        Ok(found.objects.into_iter().map(|object| object.location).collect())
    }

    /// So many of the objects in a folder, in any order.
    pub(crate) async fn list_some(&self, folder: &Path, most: usize) -> Result<Vec<Listed>, Error> {
        let list = async || {
            let found = self.store.list(Some(folder)).take(most);
            found.map_ok(Listed::from).try_collect().await
        };
        self.ask("list", folder, list).await
    }

    /// The folders in a folder whose names are of one kind, in order.
    pub(crate) async fn folders<T: std::str::FromStr + Ord>(
        &self,
        inside: Option<Path>,
    ) -> Result<Vec<T>, Error> {
        let list = || self.store.list_with_delimiter(inside.as_ref());
        let found = self
            .ask("list", &inside.clone().unwrap_or_default(), list)
            .await?;
        let names = found.common_prefixes.iter();
        let mut all: Vec<T> = names.filter_map(names::last).collect();
        all.sort();
        Ok(all)
    }

    /// Removes what processes that died were just writing, where the store itself never would. On S3, a rule of the bucket
    /// does it: abort incomplete multipart uploads after some days.
    pub(crate) async fn remove_unfinished(&self, now_ms: u64) -> Result<(), Error> {
        let Some(folder) = local_folder(&self.config.url) else {
            return Ok(());
        };
        let cluster = folder.join(self.cluster().to_string());
        let before_ms = now_ms.saturating_sub(self.config.grace_ms);
        let swept = self
            .env
            .blocking
            .run(move || unfinished::remove(&cluster, before_ms))
            .await;
        let swept = swept.flatten();
        let removed = swept.map_err(|error| local("remove unfinished files in", &self.config.url, error))?;
        if removed > 0 {
            tracing::info!(removed, "unfinished files of dead processes are gone");
        }
        Ok(())
    }

    /// The repository's time, in milliseconds since 1970: no node's clock decides what is old.
    pub(crate) async fn now_ms(&self) -> Result<u64, Error> {
        let path = self.names.clock();
        self.put("ask the time of", &path, Bytes::from_static(b"holdfast"))
            .await?;
        let meta = self
            .ask("ask the time of", &path, || self.store.head(&path))
            .await?;
        Ok(Listed::from(meta).modified_ms)
    }
}

fn failed(doing: &'static str, object: &Path, error: object_store::Error) -> Error {
    Error {
        doing,
        object: object.to_string(),
        cause: classify(&error),
        source: Some(Box::new(error)),
    }
}

#[cfg(test)]
mod tests;
