//! The repository handle and the primitive object store requests that the rest of the crate builds on.
//! Requests are counted, time out, and are retried within a budget. Every error names its object.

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
use tokio::sync::watch;
use types::{ClusterId, limits};

use crate::classify::store_error;
use crate::config::Config;
use crate::encryption::{self, Keys};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::export::local_error;
use crate::manifest::RepositoryMarker;
use crate::names::{self, ObjectPaths};
use crate::retention::Retention;
use crate::retry::Retry;

mod cloud;
mod connect;
mod temp_files;
mod tombstones;

pub(crate) use connect::local_directory;

/// The object store that holds a repository.
pub type Store = Arc<dyn ObjectStore>;

/// Size of the first range read of a manifest whose inline files are not needed.
const HEAD_BYTES: u64 = 16 * 1024;

/// Cumulative request counts, for metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Requests, including retries.
    pub requests: u64,
    /// Retries.
    pub retries: u64,
    /// Failed requests, by [`Cause::label`].
    pub failures: BTreeMap<&'static str, u64>,
}

impl RequestCounts {
    /// Whether more than a quarter of the requests since `before` timed out or were throttled. An occasional
    /// lost request does not indicate overload.
    pub fn overloaded_since(&self, before: &RequestCounts) -> bool {
        let failed = |counts: &RequestCounts| -> u64 {
            let overload = [Cause::Timeout, Cause::Throttled];
            overload
                .iter()
                .filter_map(|cause| counts.failures.get(cause.label()))
                .sum()
        };
        4 * (failed(self) - failed(before)) > self.requests - before.requests
    }
}

/// An entry of an object listing. The timestamp is on the repository's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedObject {
    pub path: Path,
    pub size_bytes: u64,
    pub modified_ms: u64,
    /// Whether the object is a tombstone. Only [`Repository::list_published`] sets this.
    pub is_tombstone: bool,
}

impl From<ObjectMeta> for ListedObject {
    fn from(meta: ObjectMeta) -> ListedObject {
        ListedObject {
            path: meta.location,
            size_bytes: meta.size,
            modified_ms: u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0),
            is_tombstone: false,
        }
    }
}

/// Handle to one cluster's objects in a repository. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) names: ObjectPaths,
    pub(crate) config: Arc<Config>,
    pub(crate) env: Env,
    /// The root of a `file://` repository. Data files are written there directly, bypassing `store`.
    pub(crate) directory: Option<Arc<std::path::Path>>,
    /// Each unfinished multipart upload holds a receiver.
    pub(crate) multipart_uploads: watch::Sender<()>,
    pub(crate) keys: Arc<Keys>,
    /// See [`Repository::requiring_encryption`].
    pub(crate) requires_encryption: bool,
    counts: Arc<Mutex<RequestCounts>>,
    /// Cache of the objects known to be tombstones.
    tombstones: Arc<Mutex<BTreeSet<Path>>>,
}

impl Repository {
    /// Opens an existing repository without writing to it, to list or restore the snapshots of `cluster`.
    pub async fn open(config: &Config, cluster: ClusterId, env: &Env) -> Result<Repository, Error> {
        let repository = Repository::connect(config, false, cluster, env).await?;
        repository.check_marker().await?;
        Ok(repository)
    }

    /// Opens a repository for writing, creating it if necessary. Fails unless the store supports
    /// create-if-absent, which the publishing protocol relies on.
    pub async fn prepare(config: &Config, cluster: ClusterId, env: &Env) -> Result<Repository, Error> {
        let repository = Repository::connect(config, true, cluster, env).await?;
        repository.initialize().await?;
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
            directory: local_directory(&config.url).map(Arc::from),
            ..Repository::with_store(store, config, cluster, env)
        })
    }

    /// Wraps an existing store without checking it. Used by tests and the simulation.
    pub fn with_store(store: Store, config: &Config, cluster: ClusterId, env: &Env) -> Repository {
        Repository {
            store,
            names: ObjectPaths(cluster),
            config: Arc::new(config.clone()),
            env: env.clone(),
            directory: None,
            multipart_uploads: watch::Sender::default(),
            keys: Arc::default(),
            requires_encryption: false,
            counts: Arc::default(),
            tombstones: Arc::default(),
        }
    }

    /// Like [`Repository::prepare`], for an existing store.
    pub async fn prepare_with_store(
        store: Store,
        config: &Config,
        cluster: ClusterId,
        env: &Env,
    ) -> Result<Repository, Error> {
        let repository = Repository::with_store(store, config, cluster, env);
        repository.initialize().await?;
        Ok(repository)
    }

    /// Returns a handle with a different retention policy.
    pub fn with_retention(&self, retention: Retention) -> Repository {
        let mut repository = self.clone();
        Arc::make_mut(&mut repository.config).retention = retention;
        repository
    }

    /// Returns a handle that retries a request for at most this many milliseconds.
    pub fn with_retry_budget(&self, retry_budget_ms: u64) -> Repository {
        let mut repository = self.clone();
        Arc::make_mut(&mut repository.config).retry_budget_ms = retry_budget_ms;
        repository
    }

    /// Returns a handle to another cluster's objects in the same repository.
    pub fn for_cluster(&self, cluster: ClusterId) -> Repository {
        Repository {
            names: ObjectPaths(cluster),
            ..self.clone()
        }
    }

    /// Returns the cluster that this handle is for.
    pub fn cluster(&self) -> ClusterId {
        self.names.0
    }

    /// Returns the cumulative request counts.
    pub fn counts(&self) -> RequestCounts {
        self.counts.lock().clone()
    }

    /// Lists the clusters that have objects in the repository.
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, Error> {
        self.list_prefixes(None).await
    }

    /// Checks that the repository exists, and that this build reads its format.
    pub async fn check_marker(&self) -> Result<(), Error> {
        let path = Path::from(names::FORMAT);
        let object = self.get("open repository", &path).await?;
        let read = envelope::decode::<RepositoryMarker>(Kind::Repository, &object);
        read.map_err(|cause| Error::new("open repository", &path, cause))?;
        Ok(())
    }

    async fn initialize(&self) -> Result<(), Error> {
        let path = Path::from(names::FORMAT);
        let text = "Snapshots of holdfast clusters. Removed only by `holdfast snapshot prune`.".to_owned();
        let object = envelope::encode(Kind::Repository, &RepositoryMarker { text }, &[]);
        self.create("create repository", &path, object.clone()).await?;
        self.check_marker().await?;
        // Create the marker again. A store that ignores the condition reports success, harmlessly.
        let payload = PutPayload::from(object);
        let is_conditional = async {
            match self.store.put_opts(&path, payload, PutMode::Create.into()).await {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(true),
                written => written.map(|_| false),
            }
        };
        if self.request_once("use repository", &path, is_conditional).await? {
            return Ok(());
        }
        let text = "the object store does not support conditional writes (create-if-absent)";
        Err(Error::new("use repository", &path, Cause::Invalid(text.into())))
    }

    /// Checks that the store allows deletes, by writing and deleting an object that is named after `prober`.
    pub async fn check_delete(&self, prober: u64) -> Result<(), Error> {
        let path = Path::from(format!("{}{prober:016x}", names::PROBE_PREFIX));
        self.put("write", &path, Bytes::from_static(b"holdfast")).await?;
        self.remove(&path).await
    }

    /// Sends a request, retrying transient failures within the retry budget.
    pub(crate) async fn request_with_retry<T, F>(
        &self,
        operation: &'static str,
        object: &Path,
        mut request: impl FnMut() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut retry = Retry::new(&*self.env.rng, &self.config);
        loop {
            let error = match self.request_once(operation, object, request()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if !retry.back_off(&error.cause).await {
                return Err(error);
            }
            self.count_retry(&error);
        }
    }

    /// Counts and logs a retry.
    pub(crate) fn count_retry(&self, error: &Error) {
        tracing::debug!(%error, "retrying repository request");
        self.counts.lock().retries += 1;
    }

    /// Sends a request once, with the request timeout, and counts it.
    pub(crate) async fn request_once<T>(
        &self,
        operation: &'static str,
        object: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        self.counts.lock().requests += 1;
        let limit = Duration::from_millis(self.config.request_ms);
        let error = match tokio::time::timeout(limit, request).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => store_error(&self.config.url, operation, object, &error),
            Err(_) => Error::new(operation, object, Cause::Timeout),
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
    pub(crate) async fn get(&self, operation: &'static str, path: &Path) -> Result<Bytes, Error> {
        let read = async || {
            let found = self.store.get(path).await?;
            if found.meta.size > limits::SNAPSHOT_MANIFEST_BYTES {
                return Ok(None);
            }
            found.bytes().await.map(Some)
        };
        let too_large = || {
            Error::new(
                operation,
                path,
                Cause::Corrupt("larger than the manifest size limit".into()),
            )
        };
        self.request_with_retry(operation, path, read)
            .await?
            .ok_or_else(too_large)
    }

    /// Reads an object's header and message, and as little of its inline data as possible. An encrypted object is
    /// read completely.
    pub(crate) async fn get_head(&self, operation: &'static str, path: &Path) -> Result<Bytes, Error> {
        let head = self.get_first(operation, path, HEAD_BYTES).await?;
        if encryption::key_id(&head).is_some() {
            let is_complete = (head.len() as u64) < HEAD_BYTES;
            return if is_complete {
                Ok(head)
            } else {
                self.get(operation, path).await
            };
        }
        let needed = envelope::message_end(&head).map_err(|cause| Error::new(operation, path, cause))? as u64;
        if needed <= head.len() as u64 || (head.len() as u64) < HEAD_BYTES {
            return Ok(head);
        }
        if needed > limits::SNAPSHOT_MANIFEST_BYTES {
            let cause = Cause::Corrupt("larger than the manifest size limit".into());
            return Err(Error::new(operation, path, cause));
        }
        self.get_first(operation, path, needed).await
    }

    pub(crate) async fn get_first(
        &self,
        operation: &'static str,
        path: &Path,
        bytes: u64,
    ) -> Result<Bytes, Error> {
        let read = async || {
            let range = GetRange::Bounded(0..bytes);
            let options = GetOptions::new().with_range(Some(range));
            self.store.get_opts(path, options).await?.bytes().await
        };
        self.request_with_retry(operation, path, read).await
    }

    /// Writes an object unconditionally.
    pub(crate) async fn put(&self, operation: &'static str, path: &Path, object: Bytes) -> Result<(), Error> {
        let write = || self.store.put(path, PutPayload::from(object.clone()));
        self.request_with_retry(operation, path, write).await.map(drop)
    }

    /// Creates an object if it is absent. Returns the existing content if a different object has the name.
    ///
    /// This is idempotent: names contain a random attempt id, so identical content can only come from an
    /// earlier try whose response was lost.
    pub(crate) async fn create(
        &self,
        operation: &'static str,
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
                // Two concurrent creates were both rejected. Return a transient error to retry.
                Err(object_store::Error::NotFound { .. }) => Err(object_store::Error::Generic {
                    store: "repository",
                    source: Box::new(exists),
                }),
                Err(error) => Err(error),
            }
        };
        let found = self.request_with_retry(operation, path, write).await?;
        Ok(found.filter(|found| *found != object))
    }

    /// Deletes an object. A missing object is not an error.
    pub(crate) async fn remove(&self, path: &Path) -> Result<(), Error> {
        match self
            .request_with_retry("delete", path, || self.store.delete(path))
            .await
        {
            Err(error) if error.cause != Cause::Missing => Err(error),
            _ => Ok(()),
        }
    }

    /// Lists all objects under a prefix, sorted by path.
    pub(crate) async fn list(&self, prefix: &Path) -> Result<Vec<ListedObject>, Error> {
        let mut all = self.list_up_to(prefix, limits::SNAPSHOT_LIST_OBJECTS + 1).await?;
        if all.len() > limits::SNAPSHOT_LIST_OBJECTS {
            let text = format!(
                "more than {} objects under this prefix",
                limits::SNAPSHOT_LIST_OBJECTS
            );
            return Err(Error::new("list", prefix, Cause::Invalid(text)));
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// Lists the objects directly under a small prefix. The delimiter saves a server that is backed by a
    /// filesystem from walking its whole bucket.
    pub(crate) async fn list_flat(&self, prefix: &Path) -> Result<Vec<ListedObject>, Error> {
        let list = || self.store.list_with_delimiter(Some(prefix));
        let found = self.request_with_retry("list", prefix, list).await?;
        let mut listed: Vec<_> = found.objects.into_iter().map(ListedObject::from).collect();
        listed.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(listed)
    }

    /// Lists a limited number of the objects under a prefix, in any order.
    pub(crate) async fn list_up_to(&self, prefix: &Path, limit: usize) -> Result<Vec<ListedObject>, Error> {
        let list = async || {
            let found = self.store.list(Some(prefix)).take(limit);
            found.map_ok(ListedObject::from).try_collect().await
        };
        self.request_with_retry("list", prefix, list).await
    }

    /// Lists the child prefixes whose names parse as `T`, sorted.
    pub(crate) async fn list_prefixes<T: std::str::FromStr + Ord>(
        &self,
        parent: Option<Path>,
    ) -> Result<Vec<T>, Error> {
        let list = || self.store.list_with_delimiter(parent.as_ref());
        let found = self
            .request_with_retry("list", &parent.clone().unwrap_or_default(), list)
            .await?;
        let names = found.common_prefixes.iter();
        let mut all: Vec<T> = names.filter_map(names::parse_id).collect();
        all.sort();
        Ok(all)
    }

    /// Deletes the temporary files that crashed processes left in a `file://` repository. In a bucket, a
    /// lifecycle rule must do the equivalent by aborting incomplete multipart uploads.
    pub(crate) async fn remove_temp_files(&self, now_ms: u64) -> Result<(), Error> {
        let Some(prefix) = local_directory(&self.config.url) else {
            return Ok(());
        };
        let cluster = prefix.join(self.cluster().to_string());
        let before_ms = now_ms.saturating_sub(self.config.grace_ms);
        let swept = self
            .env
            .blocking
            .run(move || temp_files::remove(&cluster, before_ms))
            .await;
        let swept = swept.flatten();
        let removed =
            swept.map_err(|error| local_error("delete temporary files in", &self.config.url, error))?;
        if removed > 0 {
            tracing::info!(removed, "deleted temporary files left by crashed processes");
        }
        Ok(())
    }

    /// Returns the repository's time in Unix milliseconds, so that no node's clock decides an object's age.
    pub(crate) async fn now_ms(&self) -> Result<u64, Error> {
        self.read_clock(self.names.clock()).await
    }

    /// Writes the object at `path` and returns its modification time.
    pub(crate) async fn read_clock(&self, path: Path) -> Result<u64, Error> {
        self.put("write clock object", &path, Bytes::from_static(b"holdfast"))
            .await?;
        let meta = self
            .request_with_retry("read clock object", &path, || self.store.head(&path))
            .await?;
        Ok(ListedObject::from(meta).modified_ms)
    }
}

#[cfg(test)]
mod tests;
