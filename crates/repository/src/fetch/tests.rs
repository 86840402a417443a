//! Tests an incremental round trip of a RocksDB replica through a repository, and interrupted downloads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::Change;
use storage::rocks::{Options, Partitions};
use storage::{AppliedPosition, PartitionStore};
use types::{PartitionId, ReplicaId};

use super::*;
use crate::config::Config;
use crate::scheduler::Scheduler;
use crate::testing::{CLUSTER, FaultyStore, World, download, env, publish, upload};

const KEYS: u64 = 20_000;

fn key(n: u64) -> Bytes {
    // Same layout as the state machine's keys: slot, namespace and kind, then the rest.
    let mut key = vec![0; 8];
    key.extend_from_slice(&n.to_be_bytes());
    key.into()
}

/// Returns an incompressible value.
fn value(n: u64, version: u8) -> Bytes {
    Hash::of(&[&n.to_be_bytes()[..], &[version]].concat())
        .0
        .repeat(4)
        .into()
}

fn commit(store: &dyn PartitionStore, keys: impl Iterator<Item = u64>, index: u64) {
    let version = index as u8;
    let changes = keys.map(|n| Change {
        key: key(n),
        value: Some(value(n, version)),
    });
    let applied = AppliedPosition {
        log_id: Bytes::copy_from_slice(&index.to_be_bytes()),
        membership: Bytes::from_static(b"members"),
    };
    let changes: Vec<Change> = changes.collect();
    store.commit(&changes, &applied).expect("commits");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_round_trips_through_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let stores = Partitions::open(&dir.path().join("partitions"), Options::default()).expect("stores");
    let url = url::Url::from_file_path(dir.path().join("snapshots")).expect("absolute");
    let config = Config {
        url: url.to_string(),
        ..Config::default()
    };
    let mut env = env(1);
    env.blocking = env::Blocking::Pool;
    let repository = Repository::prepare(&config, CLUSTER, &env)
        .await
        .expect("created");
    let scheduler = Scheduler::new(&config, 0);
    let store = stores.open(PartitionId(3), ReplicaId(1)).expect("a replica");
    let hashes = Arc::default();
    let mut sizes = Vec::new();
    let mut last = None;
    // Write all keys, then change one in a hundred.
    for (index, step) in [(1, 1), (2, 100)] {
        commit(&*store, (0..KEYS).step_by(step), index);
        let mut upload = upload(3, index, &[]);
        upload.checkpoint = store.checkpoint().expect("a checkpoint");
        upload.hashes = Arc::clone(&hashes);
        let uploaded = publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
        sizes.push(uploaded.sent_bytes);
        last = Some(uploaded.id);
    }
    assert!(sizes[1] * 100 <= sizes[0] * 15, "{sizes:?}");

    let other = stores.open(PartitionId(3), ReplicaId(2)).expect("a replica");
    let mut download = download(&repository, last.expect("two")).await.expect("read");
    let (allow, allowed) = std::sync::mpsc::channel();
    download.throttle(Box::new(move |bytes| {
        let allow = allow.clone();
        Box::pin(async move { allow.send(bytes as u64).expect("counted") })
    }));
    let (mut incoming, result) = download.run(other.receive().expect("receives")).await;
    result.expect("downloaded");
    let allowed_bytes: u64 = allowed.try_iter().sum();
    assert!(download.fetched_bytes() - allowed_bytes <= config.inline_bytes);
    let applied = incoming.finish().expect("it is intact");
    assert_eq!(applied, store.applied().expect("reads").expect("committed"));
    other.install(incoming).expect("installed");
    for n in [0, 1, 100, KEYS - 1] {
        let found = other.latest().get(&key(n)).expect("reads");
        assert_eq!(found, Some(value(n, if n % 100 == 0 { 2 } else { 1 })), "key {n}");
    }
}

const FILE_BYTES: usize = 6_000;

/// A sink that triggers one repository outage after `at_bytes`, and checks that no byte arrives twice.
struct Interrupted {
    store: FaultyStore,
    at_bytes: u64,
    outage: Duration,
    written: BTreeMap<String, u64>,
}

impl Sink for Interrupted {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        let written = self.written.entry(name.to_owned()).or_default();
        assert_eq!(*written, offset, "{name}: duplicate or out-of-order chunk");
        *written += data.len() as u64;
        let all: u64 = self.written.values().sum();
        if (self.at_bytes..self.at_bytes + data.len() as u64).contains(&all) {
            self.store.pause(self.outage);
        }
        Ok(())
    }
}

/// Downloads three files with an outage. Returns the bytes received and whether the download completed.
async fn interrupted(at_bytes: u64, outage_s: u64) -> (u64, bool) {
    let config = Config {
        request_ms: 200,
        retry_initial_ms: 5,
        retry_max_ms: 200,
        retry_budget_ms: 3_000,
        part_bytes: 500,
        inline_bytes: 0,
        concurrency: 2,
        ..Config::default()
    };
    let world = World::memory().await;
    let store = FaultyStore::new(&world, 1, 0);
    let repository = Repository::with_store(Arc::new(store.clone()), &config, CLUSTER, &env(1));
    let file = |n: u8| Bytes::from(vec![n; FILE_BYTES]);
    let upload = upload(3, 1, &[("a", file(1)), ("b", file(2)), ("c", file(3))]);
    let published = publish(&repository, &upload, &Scheduler::new(&config, 0)).await;
    let id = published.expect("published").id;
    let mut download = download(&repository, id).await.expect("read");
    let outage = Duration::from_secs(outage_s);
    if at_bytes == 0 {
        store.pause(outage);
    }
    let sink = Interrupted {
        store,
        at_bytes,
        outage,
        written: BTreeMap::new(),
    };
    let (sink, result) = download.run_to_end(sink).await;
    let written = sink.written.values().sum();
    assert_eq!(written, download.fetched_bytes());
    (written, result.is_ok())
}

#[tokio::test(start_paused = true)]
async fn download_resumes_while_it_makes_progress() {
    let all = 3 * FILE_BYTES as u64;
    assert_eq!(
        interrupted(all / 2, 5).await,
        (all, true),
        "the outage outlasts one retry budget"
    );
    let (received, complete) = interrupted(all / 2, 60).await;
    assert!(
        !complete && received >= all / 2,
        "{received}: a long outage must fail the download"
    );
    assert_eq!(
        interrupted(0, 5).await,
        (0, false),
        "without progress, the download is not resumed"
    );
}
