//! Tests for uploads and downloads: round trips, file reuse, corruption and permits.

use super::*;
use crate::config::Config;
use crate::names;
use crate::testing::{
    CLUSTER, FaultyStore, World, assert_references_intact, download, env, publish, upload, verify,
};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use parking_lot::Mutex;
use types::ClusterId;

fn config() -> Config {
    Config {
        part_bytes: 1000,
        inline_bytes: 100,
        retry_budget_ms: 1000,
        ..Config::default()
    }
}

async fn repository(world: &Arc<World>) -> Repository {
    Repository::with_store(
        Arc::new(FaultyStore::new(world, 1, 0)),
        &config(),
        CLUSTER,
        &env(1),
    )
}

fn noise(seed: u8, size: usize) -> Bytes {
    let mut state = u32::from(seed) + 1;
    let step = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    (0..size).map(step).collect()
}

/// A sink that collects files in memory.
#[derive(Default)]
struct MemorySink(BTreeMap<String, Vec<u8>>);

impl crate::Sink for MemorySink {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> std::io::Result<()> {
        let file = self.0.entry(name.to_owned()).or_default();
        assert_eq!(file.len() as u64, offset, "{name}");
        file.extend_from_slice(data);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_round_trips_and_reuses_files() {
    let world = World::memory().await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let mut files = vec![
        ("CURRENT", noise(1, 16)),
        ("EMPTY", Bytes::new()),
        ("000001.sst", noise(2, 5500)),
        ("000002.sst", noise(3, 1000)),
    ];
    let mut first = upload(7, 10, &files);
    let events = Arc::new(Mutex::new(Vec::new()));
    let recorder = events.clone();
    first.listener = Arc::new(move |progress: Progress| recorder.lock().push(progress));
    let first = publish(&repository, &first, &scheduler).await.expect("published");
    assert_eq!((first.sent_bytes, first.reused_bytes), (6516, 0));
    let sent = events
        .lock()
        .iter()
        .map(|progress| match progress {
            Progress::Sent(bytes) => *bytes,
            _ => 0,
        })
        .sum::<u64>();
    assert_eq!(sent, 6516);
    files.push(("000003.sst", noise(4, 200)));
    let second = publish(&repository, &upload(7, 11, &files), &scheduler)
        .await
        .expect("published");
    assert_eq!((second.sent_bytes, second.reused_bytes), (216, 6500));
    assert_eq!(
        repository.snapshot_ids(PartitionId(7)).await.expect("listed"),
        [second.id, first.id]
    );

    let mut download = download(&repository, second.id).await.expect("read");
    let (collected, result) = download.run(MemorySink::default()).await;
    result.expect("downloaded");
    let expected = files
        .iter()
        .map(|(name, content)| ((*name).to_owned(), content.to_vec()));
    assert_eq!(collected.0, expected.collect());
    assert_references_intact(&*world.inner).await;
}

/// Replicas have different files, so a replica's previous snapshot need not be the newest.
#[tokio::test(start_paused = true)]
async fn files_of_older_snapshots_and_failed_attempts_are_reused() {
    let world = World::memory().await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let take = async |index, files: &[(&str, Bytes)]| {
        let published = publish(&repository, &upload(7, index, files), &scheduler).await;
        published.expect("published")
    };
    let files = [("1.sst", noise(1, 200)), ("2.sst", noise(2, 300))];
    take(10, &files[..1]).await;
    take(11, &[("9.sst", noise(9, 400))]).await;
    let failed = take(12, &files[1..]).await;
    let manifest = repository.names.manifest(&failed.id);
    repository.remove(&manifest).await.expect("removed");
    let retried = take(12, &files).await;
    assert_eq!((retried.sent_bytes, retried.reused_bytes), (0, 500));
}

#[tokio::test(start_paused = true)]
async fn small_partition_takes_one_request() {
    let world = World::memory().await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let none: [(&str, Bytes); 0] = [];
    let some = [("CURRENT", noise(1, 16)), ("000001.sst", noise(2, 80))];
    let larger = [("STATE", noise(3, 800))];
    for (partition, files) in [(1, &none[..]), (1, &some[..]), (PartitionId::META.0, &larger[..])] {
        let before = repository.counts().requests;
        let done = publish(&repository, &upload(partition, 5, files), &scheduler)
            .await
            .expect("published");
        assert_eq!(repository.counts().requests - before, 1);
        assert!(verify(&repository, done.id, None).await.errors.is_empty());
    }
}

/// Tampers with a snapshot's manifest or data file, and returns the cause of the resulting download error.
async fn download_error_after(change: impl Fn(Vec<u8>) -> Option<Vec<u8>>, manifest: bool) -> Cause {
    let world = World::new(Arc::new(InMemory::new()), false).await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let files = [("CURRENT", noise(1, 16)), ("000001.sst", noise(2, 2500))];
    let done = publish(&repository, &upload(1, 5, &files), &scheduler)
        .await
        .expect("published");
    let file = done.manifest.stored().next().expect("one file is not inline");
    let path = if manifest {
        repository.names.manifest(&done.id)
    } else {
        repository.names.file(PartitionId(1), &file)
    };
    let object = world
        .inner
        .get(&path)
        .await
        .expect("it exists")
        .bytes()
        .await
        .expect("it is intact");
    match change(object.to_vec()) {
        Some(changed) => drop(world.inner.put(&path, changed.into()).await.expect("changed")),
        None => world.inner.delete(&path).await.expect("removed"),
    }
    let error = match download(&repository, done.id).await {
        Err(error) => error,
        Ok(mut download) => download
            .run(MemorySink::default())
            .await
            .1
            .expect_err("the download fails"),
    };
    let message = error.to_string();
    assert!(
        message.contains("000001.sst") || message.contains(path.as_ref()),
        "{message}"
    );
    if !manifest {
        // After verification, the next snapshot does not reuse the bad file.
        let verified = verify(&repository, done.id, None).await;
        assert_eq!(verified.errors.len(), 1);
        let next = publish(&repository, &upload(1, 6, &files), &scheduler)
            .await
            .expect("published");
        assert_eq!(next.reused_bytes, 0);
        assert!(verify(&repository, next.id, None).await.errors.is_empty());
    }
    error.cause
}

#[tokio::test(start_paused = true)]
async fn corruption_error_names_the_object() {
    let flip = |at: usize| {
        move |mut object: Vec<u8>| {
            object[at] ^= 16;
            Some(object)
        }
    };
    let truncate = |mut object: Vec<u8>| {
        object.truncate(object.len() - 10);
        Some(object)
    };
    for manifest in [true, false] {
        assert!(matches!(
            download_error_after(flip(100), manifest).await,
            Cause::Corrupt(_)
        ));
        assert!(matches!(
            download_error_after(truncate, manifest).await,
            Cause::Corrupt(_)
        ));
        assert_eq!(download_error_after(|_| None, manifest).await, Cause::Missing);
    }
    let found = 9;
    let known = envelope::FORMAT;
    let newer = move |_| Some(envelope::encode_as(Kind::Manifest, found, &Manifest::default(), &[]).to_vec());
    assert_eq!(
        download_error_after(newer, true).await,
        Cause::Format { found, known }
    );
    let foreign = |_| {
        let cluster = 0xbad;
        let manifest = Manifest {
            cluster,
            ..Manifest::default()
        };
        Some(envelope::encode(Kind::Manifest, &manifest, &[]).to_vec())
    };
    assert_eq!(
        download_error_after(foreign, true).await,
        Cause::Foreign(ClusterId(0xbad))
    );
}

#[tokio::test(start_paused = true)]
async fn download_resumes_after_failure() {
    let world = World::memory().await;
    let reliable = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let files = [("000001.sst", noise(1, 30_000)), ("000002.sst", noise(2, 20_000))];
    let done = publish(&reliable, &upload(1, 5, &files), &scheduler)
        .await
        .expect("published");
    let no_retries = Config {
        retry_budget_ms: 0,
        ..config()
    };
    let store = Arc::new(FaultyStore::new(&world, 5, 10));
    let faulty = Repository::with_store(store, &no_retries, CLUSTER, &env(5));
    let mut download = loop {
        if let Ok(download) = download(&faulty, done.id).await {
            break download;
        }
    };
    let mut collected = MemorySink::default();
    let mut failures = 0;
    let mut fetched = 0;
    loop {
        let (sink, result) = download.run(collected).await;
        collected = sink;
        assert!(download.fetched_bytes() >= fetched);
        fetched = download.fetched_bytes();
        match result {
            Ok(()) => break,
            Err(error) => assert!(error.cause.is_transient(), "{error}"),
        }
        failures += 1;
    }
    assert!(failures > 0, "no failure was injected");
    assert_eq!(collected.0["000002.sst"], files[1].1);
}

#[tokio::test]
async fn directory_repository_is_created_opened_and_version_checked() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = url::Url::from_file_path(dir.path().join("snapshots")).expect("absolute");
    let config = Config {
        url: url.to_string(),
        retry_budget_ms: 0,
        ..config()
    };
    let node_env = env(1);
    let open = || Repository::open(&config, CLUSTER, &node_env);
    assert_eq!(
        open()
            .await
            .err()
            .expect("the repository does not exist yet")
            .cause,
        Cause::Missing
    );
    let repository = Repository::prepare(&config, CLUSTER, &node_env)
        .await
        .expect("created");
    Repository::prepare(&config, CLUSTER, &node_env)
        .await
        .expect("prepare is idempotent");
    let scheduler = Scheduler::new(&config, 0);
    let files = [("000001.sst", noise(1, 5000))];
    let done = publish(&repository, &upload(1, 5, &files), &scheduler)
        .await
        .expect("published");
    let opened = open().await.expect("opened");
    assert_eq!(opened.clusters().await.expect("listed"), [CLUSTER]);
    assert!(verify(&opened, done.id, Some(1)).await.errors.is_empty());
    let newer = envelope::encode_as(Kind::Repository, 2, &(), &[]);
    repository
        .store
        .put(&Path::from(names::FORMAT), newer.into())
        .await
        .expect("written");
    let found = 2;
    let known = envelope::FORMAT;
    assert_eq!(
        open().await.err().expect("newer").cause,
        Cause::Format { found, known }
    );
}

#[tokio::test(start_paused = true)]
async fn download_waits_for_permit() {
    let world = World::memory().await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let file = noise(2, 5500);
    let upload = upload(7, 10, &[("000001.sst", file.clone())]);
    let done = publish(&repository, &upload, &scheduler)
        .await
        .expect("published");
    let permits = crate::Permits::new(1);
    let held = permits.acquire(upload.position).await;
    let download = repository.download(done.id, &permits, upload.position);
    let mut download = download.await.expect("read");
    let mut running = Box::pin(download.run(MemorySink::default()));
    let waited = tokio::time::timeout(std::time::Duration::from_secs(3600), &mut running).await;
    assert!(waited.is_err(), "the download finished without a permit");
    assert_eq!(permits.stats().waiting, 1);
    drop(held);
    let (collected, result) = running.await;
    result.expect("downloaded");
    assert_eq!(collected.0["000001.sst"], file);
    assert_eq!(permits.stats().in_use, 0);
}

#[tokio::test(start_paused = true)]
async fn download_releases_permit_during_backoff() {
    let world = World::memory().await;
    let repository = repository(&world).await;
    let scheduler = Scheduler::new(&config(), 0);
    let upload = upload(7, 10, &[("000001.sst", noise(2, 5500))]);
    let done = publish(&repository, &upload, &scheduler)
        .await
        .expect("published");
    let faulty = Arc::new(FaultyStore::new(&world, 3, 60));
    let settings = Config {
        retry_budget_ms: 600_000,
        ..config()
    };
    let repository = Repository::with_store(faulty, &settings, CLUSTER, &env(1));
    let permits = crate::Permits::new(1);
    let mut download = repository
        .download(done.id, &permits, upload.position)
        .await
        .expect("read");
    let mut running = Box::pin(download.run(()));
    let mut pauses = 0;
    let step = std::time::Duration::from_millis(10);
    while tokio::time::timeout(step, &mut running).await.is_err() {
        pauses += u32::from(permits.stats().in_use == 0);
    }
    assert!(pauses > 0, "the download never released its permit");
}
