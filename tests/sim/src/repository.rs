//! The simulated snapshot repository: an in-memory object store that survives all crashes. Each controller
//! reaches it over its own link, into which failures can be injected.
//!
//! The repository's clock runs fast, so that the sweep's one-hour grace period passes in twelve seconds.
//! Object age decides only when an object is collected, never whether that is safe, so this must not break
//! anything.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use env::Env;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use storage::memory::MemoryDisk;
use types::ClusterId;
use workload::random::RandomStream;
use workload::snapshots::RepositoryAccess;

use crate::restored::SimRestorer;

/// How many times faster the repository's clock runs.
const CLOCK_SPEEDUP: u32 = 300;

/// The shared object store.
#[derive(Debug, Default)]
pub struct Repository {
    objects: InMemory,
    changes: AtomicU64,
}

impl Repository {
    /// Returns the number of writes and deletions so far.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Returns the current size of every object.
    pub fn sizes(&self) -> BTreeMap<Path, u64> {
        let listed = self.objects.list(None).map_ok(|meta| (meta.location, meta.size));
        expect_ready(listed.try_collect()).expect("the in-memory store cannot fail")
    }

    /// Returns an object's contents if it exists.
    pub fn object(&self, path: &Path) -> Option<Bytes> {
        let read = async { self.objects.get(path).await?.bytes().await };
        expect_ready(read).ok()
    }
}

fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("the in-memory store never blocks")
}

/// Converts an object's modification time to the repository's fast clock, which starts with the run.
fn with_fast_clock(mut meta: ObjectMeta) -> ObjectMeta {
    let since_ms = u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0);
    meta.last_modified += (CLOCK_SPEEDUP - 1) * Duration::from_millis(since_ms);
    meta
}

/// A failure injected into a link to the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureMode {
    /// Each request takes seconds.
    Slow,
    /// All credentials are rejected.
    AccessDenied,
    /// Most requests are throttled.
    Throttled,
    /// Writes fail for lack of space.
    Full,
    /// Requests are applied but often lose their response, or are applied after the caller has seen an error.
    LosesResponses,
    /// The repository is unreachable.
    Unreachable,
}

/// All failure modes.
pub const FAILURE_MODES: &[FailureMode] = &[
    FailureMode::Slow,
    FailureMode::AccessDenied,
    FailureMode::Throttled,
    FailureMode::Full,
    FailureMode::LosesResponses,
    FailureMode::Unreachable,
];

/// What happens to one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestOutcome {
    Done,
    /// The request is rejected with an error and has no effect.
    Refused(FailureMode),
    /// The request is applied, but the connection is reset before the response.
    ResponseLost,
    /// The request is applied, but the response never arrives.
    Hangs,
    /// The connection is reset, and the request is applied this many milliseconds later.
    Late(u64),
}

/// One controller's connection to the repository.
#[derive(Clone)]
pub struct RepositoryLink {
    repository: Arc<Repository>,
    failure: Arc<Mutex<Option<FailureMode>>>,
    rng: Arc<Mutex<RandomStream>>,
    /// The number of requests in flight.
    in_flight: Arc<AtomicU64>,
}

/// Counts a request as in flight until it completes or is cancelled.
struct InFlightGuard<'a>(&'a AtomicU64);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RepositoryLink {
    /// Creates a healthy link.
    pub fn new(repository: &Arc<Repository>, rng: RandomStream) -> RepositoryLink {
        RepositoryLink {
            repository: repository.clone(),
            failure: Arc::default(),
            rng: Arc::new(Mutex::new(rng)),
            in_flight: Arc::default(),
        }
    }

    /// Whether any request is in flight.
    pub fn has_requests_in_flight(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) > 0
    }

    /// Returns direct access to the published snapshots, bypassing the cluster.
    pub fn direct_access(&self, env: &Env) -> RepositoryAccess {
        let settings = repository::Config::default();
        let repository =
            repository::Repository::with_store(Arc::new(self.clone()), &settings, ClusterId(0), env);
        RepositoryAccess {
            repository: repository.clone(),
            stores: MemoryDisk::new().stores(),
            restorer: Arc::new(SimRestorer {
                repository,
                env: env.clone(),
                node: Mutex::default(),
            }),
        }
    }

    /// Sets or clears the injected failure.
    pub fn set_failure(&self, failure: Option<FailureMode>) {
        *self.failure.lock() = failure;
    }

    /// Draws the one-way latency and the outcome of the next request.
    fn draw(&self, writes: bool) -> (u64, RequestOutcome) {
        let failure = *self.failure.lock();
        let mut rng = self.rng.lock();
        let latency_ms = rng.between(0, 5);
        let outcome = match failure {
            None => RequestOutcome::Done,
            Some(FailureMode::Slow) => return (rng.between(100, 5000), RequestOutcome::Done),
            Some(FailureMode::Throttled) if rng.once_in(4) => RequestOutcome::Done,
            Some(FailureMode::Full) if !writes => RequestOutcome::Done,
            Some(FailureMode::LosesResponses) => match rng.below(10) {
                0..2 => RequestOutcome::ResponseLost,
                2 => RequestOutcome::Hangs,
                3 => RequestOutcome::Late(rng.between(1, 20_000)),
                _ => RequestOutcome::Done,
            },
            Some(
                failure @ (FailureMode::AccessDenied
                | FailureMode::Throttled
                | FailureMode::Full
                | FailureMode::Unreachable),
            ) => RequestOutcome::Refused(failure),
        };
        (latency_ms, outcome)
    }

    /// Runs a request atomically, subject to the link's latency and injected failure.
    async fn execute<T: Send + 'static>(
        &self,
        writes: bool,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let _in_flight = InFlightGuard(&self.in_flight);
        let (latency_ms, outcome) = self.draw(writes);
        let latency = Duration::from_millis(latency_ms);
        tokio::time::sleep(latency).await;
        let repository = self.repository.clone();
        let operation = async move {
            let done = operation.await;
            if writes {
                repository.changes.fetch_add(1, Ordering::Relaxed);
            }
            done
        };
        match outcome {
            RequestOutcome::Done => {
                let done = operation.await;
                tokio::time::sleep(latency).await;
                return done;
            }
            RequestOutcome::Refused(failure) => return Err(refusal(failure)),
            RequestOutcome::ResponseLost => drop(operation.await),
            RequestOutcome::Hangs => {
                let _unsent_response = operation.await;
                std::future::pending::<()>().await;
            }
            RequestOutcome::Late(late_ms) => {
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(late_ms)).await;
                    operation.await.map(drop)
                });
            }
        }
        Err(io_error(io::ErrorKind::ConnectionReset))
    }
}

fn io_error(kind: io::ErrorKind) -> Error {
    Error::Generic {
        store: "simulated",
        source: io::Error::from(kind).into(),
    }
}

/// Builds the error that the S3 client would return.
fn refusal(failure: FailureMode) -> Error {
    let http_error = |text: &str| Error::Generic {
        store: "simulated",
        source: format!("Server returned non-2xx status code: {text}").into(),
    };
    match failure {
        FailureMode::AccessDenied => Error::PermissionDenied {
            path: "simulated-prefix".into(),
            source: "403 Forbidden".into(),
        },
        FailureMode::Throttled => http_error("503 Service Unavailable: <Code>SlowDown</Code>"),
        FailureMode::Full => http_error("507 Insufficient Storage"),
        FailureMode::Slow | FailureMode::LosesResponses | FailureMode::Unreachable => {
            io_error(io::ErrorKind::ConnectionRefused)
        }
    }
}

impl fmt::Display for RepositoryLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the simulated repository")
    }
}

impl fmt::Debug for RepositoryLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for RepositoryLink {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let repository = self.repository.clone();
        let path = path.clone();
        self.execute(true, async move {
            repository.objects.put_opts(&path, payload, options).await
        })
        .await
    }

    /// No failures are injected into the parts, since a simulated partition is smaller than one part.
    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let repository = self.repository.clone();
        let path = path.clone();
        self.execute(true, async move {
            repository.objects.put_multipart_opts(&path, options).await
        })
        .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let repository = self.repository.clone();
        let path = path.clone();
        self.execute(false, async move {
            let mut found = repository.objects.get_opts(&path, options).await?;
            found.meta = with_fast_clock(found.meta);
            Ok(found)
        })
        .await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let link = self.clone();
        let delete = move |path: Result<Path>| {
            let link = link.clone();
            async move {
                let repository = link.repository.clone();
                let path = path?;
                let deleting = async move { repository.objects.delete(&path).await.map(|()| path) };
                link.execute(true, deleting).await
            }
        };
        paths.then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let link = self.clone();
        let prefix = prefix.cloned();
        let list = async move {
            let repository = link.repository.clone();
            let listing = async move { repository.objects.list(prefix.as_ref()).try_collect().await };
            let listed: Vec<ObjectMeta> = link.execute(false, listing).await?;
            let dated = listed.into_iter().map(|meta| Ok(with_fast_clock(meta)));
            Ok::<_, Error>(futures::stream::iter(dated))
        };
        futures::stream::once(list).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let repository = self.repository.clone();
        let prefix = prefix.cloned();
        self.execute(false, async move {
            repository.objects.list_with_delimiter(prefix.as_ref()).await
        })
        .await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let repository = self.repository.clone();
        let from = from.clone();
        let to = to.clone();
        self.execute(true, async move {
            repository.objects.copy_opts(&from, &to, options).await
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Snapshots rely on create-if-absent, and each failure mode must actually make requests fail.
    #[tokio::test(start_paused = true)]
    async fn failing_link_rejects_and_healthy_link_never_overwrites() {
        let repository = Arc::new(Repository::default());
        let link = RepositoryLink::new(&repository, RandomStream::new(1));
        let path = Path::from("a/b");
        let create = || link.put_opts(&path, "new".into(), object_store::PutMode::Create.into());
        for failure in [
            FailureMode::AccessDenied,
            FailureMode::Full,
            FailureMode::Unreachable,
        ] {
            link.set_failure(Some(failure));
            create().await.expect_err("the failure is injected");
        }
        assert!(repository.sizes().is_empty());
        link.set_failure(None);
        create().await.expect("created");
        let again = create().await;
        assert!(matches!(again, Err(Error::AlreadyExists { .. })), "{again:?}");
        assert_eq!(repository.sizes(), BTreeMap::from([(path.clone(), 3)]));
        assert_eq!(repository.object(&path).as_deref(), Some(&b"new"[..]));
        link.set_failure(Some(FailureMode::LosesResponses));
        let mut lost = 0;
        for n in 0..100 {
            let path = Path::from(format!("{n}"));
            let request = link.put(&path, "x".into());
            let result = tokio::time::timeout(Duration::from_secs(30), request).await;
            lost += u32::from(!matches!(result, Ok(Ok(_))) && repository.object(&path).is_some());
        }
        assert!(lost > 10, "only {lost} applied requests lost their response");
    }
}
