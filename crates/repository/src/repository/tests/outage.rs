//! Tests for retries and resumed uploads when the store has an outage, loses a response or is full.

use std::fmt;
use std::io;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use object_store::memory::InMemory;
use object_store::{
    CopyOptions, Error as StoreError, GetResult, ListResult, MultipartUpload, PutMultipartOptions,
    PutOptions, PutResult, Result as StoreResult,
};
use tokio::time::Instant;
use types::PartitionId;

use super::*;
use crate::scheduler::Scheduler;
use crate::testing::{assert_references_intact, publish, upload};
use crate::upload::Upload;

/// The failures to inject.
#[derive(Default)]
struct Faults {
    /// After this many more requests, all requests fail until the given time.
    outage: Option<(u64, Instant)>,
    /// Number of creates that succeed but whose response is lost.
    lost_responses: u64,
    /// Whether all writes fail for lack of space.
    full: bool,
}

#[derive(Clone, Default)]
struct Faulty {
    inner: Arc<InMemory>,
    faults: Arc<Mutex<Faults>>,
}

fn failure(kind: io::ErrorKind) -> StoreError {
    StoreError::Generic {
        store: "faulty",
        source: io::Error::from(kind).into(),
    }
}

impl Faulty {
    fn check_reachable(&self) -> StoreResult<()> {
        let mut faults = self.faults.lock();
        match &mut faults.outage {
            Some((0, until)) if Instant::now() < *until => Err(failure(io::ErrorKind::ConnectionRefused)),
            Some((0, _)) | None => Ok(()),
            Some((left, _)) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    fn schedule_outage(&self, after: u64, outage: Duration) {
        self.faults.lock().outage = Some((after, Instant::now() + outage));
    }
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

impl fmt::Debug for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> StoreResult<PutResult> {
        self.check_reachable()?;
        if self.faults.lock().full {
            return Err(failure(io::ErrorKind::StorageFull));
        }
        let creates = options.mode == PutMode::Create;
        let done = self.inner.put_opts(path, payload, options).await?;
        let mut faults = self.faults.lock();
        if creates && faults.lost_responses > 0 {
            faults.lost_responses -= 1;
            return Err(failure(io::ErrorKind::ConnectionReset));
        }
        Ok(done)
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> StoreResult<Box<dyn MultipartUpload>> {
        self.check_reachable()?;
        self.inner.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> StoreResult<GetResult> {
        self.check_reachable()?;
        self.inner.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, StoreResult<Path>>,
    ) -> BoxStream<'static, StoreResult<Path>> {
        match self.check_reachable() {
            Ok(()) => self.inner.delete_stream(paths),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        match self.check_reachable() {
            Ok(()) => self.inner.list(prefix),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> StoreResult<ListResult> {
        self.check_reachable()?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> StoreResult<()> {
        self.check_reachable()?;
        self.inner.copy_opts(from, to, options).await
    }
}

const FILE_BYTES: usize = 1000;

fn config() -> Config {
    Config {
        inline_bytes: 0,
        concurrency: 1,
        ..Config::default()
    }
}

/// Returns a repository on `store` and an upload of ten files.
fn setup(store: &Faulty) -> (Repository, Upload) {
    let names: Vec<String> = (0..10).map(|n| format!("{n:06}.sst")).collect();
    let content = |n: usize| Bytes::from(vec![n as u8; FILE_BYTES]);
    let files: Vec<(&str, Bytes)> = names
        .iter()
        .enumerate()
        .map(|(n, name)| (name.as_str(), content(n)))
        .collect();
    let repository = Repository::with_store(Arc::new(store.clone()), &config(), CLUSTER, &env(1));
    (repository, upload(1, 5, &files))
}

#[tokio::test(start_paused = true)]
async fn outage_within_retry_budget_only_delays_upload() {
    let store = Faulty::default();
    let (repository, snapshot) = setup(&store);
    let outage = Duration::from_secs(60);
    store.schedule_outage(6, outage);
    let start = Instant::now();
    let done = publish(&repository, &snapshot, &Scheduler::new(&config(), 0)).await;
    assert_eq!(
        done.expect("the outage ends in time").sent_bytes,
        10 * FILE_BYTES as u64
    );
    let late = start.elapsed() - outage;
    assert!(
        late <= Duration::from_millis(config().retry_max_ms),
        "finished {late:?} after the outage"
    );
    assert_references_intact(&*store.inner).await;
}

#[tokio::test(start_paused = true)]
async fn longer_outage_fails_attempt_and_next_attempt_resumes() {
    let store = Faulty::default();
    let (repository, snapshot) = setup(&store);
    let scheduler = Scheduler::new(&config(), 0);
    store.schedule_outage(6, Duration::from_secs(3600));
    let start = Instant::now();
    let failed = publish(&repository, &snapshot, &scheduler).await;
    assert_eq!(
        failed.expect_err("the outage outlasts the budget").cause,
        Cause::Unavailable
    );
    assert!(start.elapsed() <= Duration::from_millis(config().retry_budget_ms));
    assert!(repository.counts().failures["unavailable"] > 10);
    store.faults.lock().outage = None;
    let done = publish(&repository, &snapshot, &scheduler).await;
    let done = done.expect("the store is back");
    assert!(done.reused_bytes > 0, "{done:?}");
    assert_eq!(done.sent_bytes + done.reused_bytes, 10 * FILE_BYTES as u64);
    assert_references_intact(&*store.inner).await;
}

#[tokio::test(start_paused = true)]
async fn create_with_lost_response_is_idempotent() {
    let store = Faulty::default();
    let (repository, snapshot) = setup(&store);
    store.faults.lock().lost_responses = 1;
    let done = publish(&repository, &snapshot, &Scheduler::new(&config(), 0)).await;
    let done = done.expect("published");
    assert_eq!(repository.counts().retries, 1);
    let ids = repository.snapshot_ids(PartitionId(1)).await.expect("listed");
    assert_eq!(ids, [done.id]);
}

#[tokio::test(start_paused = true)]
async fn full_store_fails_without_retries() {
    let store = Faulty::default();
    let (repository, snapshot) = setup(&store);
    store.faults.lock().full = true;
    let start = Instant::now();
    let failed = publish(&repository, &snapshot, &Scheduler::new(&config(), 0)).await;
    assert_eq!(failed.expect_err("the store is full").cause, Cause::Full);
    assert_eq!(
        (repository.counts().retries, start.elapsed()),
        (0, Duration::ZERO)
    );
}
