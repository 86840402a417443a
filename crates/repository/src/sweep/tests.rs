//! Property tests that run uploads, retention and sweeps concurrently, with crashes, pauses, and lost or
//! delayed requests. A referenced object must never be missing, and no unreferenced one may remain at the
//! end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use env::{Rng, SeededRng};
use futures::TryStreamExt;
use object_store::ObjectMeta;
use object_store::local::LocalFileSystem;
use proptest::prelude::*;
use tokio::time::timeout;

use super::*;
use crate::config::Config;
use crate::manifest::SetMember;
use crate::retention::Retention;
use crate::scheduler::Scheduler;
use crate::testing::{CLUSTER, FaultyStore, World, assert_references_intact, env, publish, upload};

const TTL_MS: u64 = 60_000;

fn config(rng: &dyn Rng) -> Config {
    Config {
        // With the long timeout a request survives a pause. With the short one it is retried.
        request_ms: [500, 1_000_000][rng.between(0, 2) as usize],
        retry_initial_ms: 5,
        retry_max_ms: 200,
        retry_budget_ms: 3_000,
        part_bytes: 150,
        inline_bytes: 40,
        concurrency: 3,
        intent_ttl_ms: TTL_MS,
        grace_ms: [0, 5_000][rng.between(0, 2) as usize],
        retention: Retention {
            last: rng.between(1, 3) as usize,
            age_ms: 0,
        },
        ..Config::default()
    }
}

/// Returns one of a few file contents, so that many snapshots share files.
fn content(n: u64) -> Bytes {
    let size = 30 + 37 * n as usize;
    format!("{n:>size$}").into()
}

async fn random_action(repository: &Repository, rng: &SeededRng, scheduler: &Scheduler, index: u64) {
    let partition = rng.between(0, 2) as u32;
    match rng.between(0, 12) {
        0..5 => {
            let chosen: Vec<u64> = (0..8).filter(|_| rng.between(0, 2) == 0).collect();
            let names: Vec<String> = chosen.iter().map(|n| format!("{n:06}.sst")).collect();
            let files = names.iter().zip(&chosen);
            let files: Vec<(&str, Bytes)> = files.map(|(name, n)| (name.as_str(), content(*n))).collect();
            let _failed = publish(repository, &upload(partition, index, &files), scheduler).await;
        }
        5..8 => drop(repository.sweep(&BTreeSet::new()).await),
        8..11 => publish_random_set(repository, rng, PartitionId(partition), index).await,
        _ => {
            let sets = repository.sets().await.unwrap_or_default();
            if let Some(set) = sets.last() {
                let _failed = repository.pin(set.id).await;
            }
            for pinned in repository.pins().await.unwrap_or_default() {
                let _failed = repository.unpin(pinned).await;
            }
        }
    }
}

/// Publishes a set with one recent snapshot. The early intent, if any, may turn out not to match.
async fn publish_random_set(repository: &Repository, rng: &SeededRng, partition: PartitionId, number: u64) {
    let mut set_intent = None;
    if rng.between(0, 3) != 0 {
        let from = BTreeMap::from([(partition, rng.between(0, number + 1))]);
        let expected = number + u64::from(rng.between(0, 8) == 0);
        set_intent = repository.write_early_set_intent(expected, from).await.ok();
        if rng.between(0, 2) == 0 {
            let _failed = repository.sweep(&BTreeSet::new()).await;
        }
    }
    let newest = repository.snapshot_ids(partition).await.unwrap_or_default();
    let members = newest.iter().skip(rng.between(0, 3) as usize).take(1);
    let set = SetManifest {
        cluster: CLUSTER.0,
        number,
        snapshots: members.map(|id| SetMember::new(id, 0)).collect(),
        ..SetManifest::default()
    };
    let _failed = repository.publish_set(&set, set_intent).await;
}

async fn run(seed: u64, world: Arc<World>) {
    let rng = SeededRng::new(seed);
    let config = config(&rng);
    let percent = [0, 3, 12][rng.between(0, 3) as usize];
    let mut processes = Vec::new();
    for process in 0..4 {
        let seed = rng.next_u64();
        let store = FaultyStore::new(&world, seed, percent);
        let repository = Repository::with_store(Arc::new(store.clone()), &config, CLUSTER, &env(seed));
        processes.push(tokio::spawn(async move {
            let rng = SeededRng::new(!seed);
            let scheduler = Scheduler::new(&repository.config, 0);
            for index in 0..12 {
                if rng.between(0, 6) == 0 {
                    store.pause(Duration::from_millis(rng.between(0, 3 * TTL_MS)));
                }
                let crash = if rng.between(0, 3) == 0 { 150 } else { 10 * TTL_MS };
                let limit = Duration::from_millis(rng.between(crash / 10, crash));
                // Dropping the future at an arbitrary point simulates a crash.
                let _crashed = timeout(
                    limit,
                    random_action(&repository, &rng, &scheduler, 4 * index + process),
                )
                .await;
            }
        }));
    }
    for process in processes {
        process.await.expect("nothing panics");
    }
    settle(&world, &config).await;
}

/// Lets all intents expire, sweeps repeatedly, and checks that only retained objects remain.
async fn settle(world: &Arc<World>, config: &Config) {
    let reliable = Arc::new(FaultyStore::new(world, 1, 0));
    let repository = Repository::with_store(reliable, config, CLUSTER, &env(1));
    for _ in 0..5 {
        tokio::time::advance(Duration::from_millis(10 * TTL_MS)).await;
        let report = repository
            .sweep(&BTreeSet::new())
            .await
            .expect("the sweep succeeds without injected failures");
        assert!(report.errors.is_empty(), "{:?}", report.errors);
    }
    assert_references_intact(&*world.inner).await;
    let names = &repository.names;
    let intents = repository.list(&names.intents()).await.expect("listed");
    assert!(intents.is_empty(), "{intents:?}");
    // A crashed sweep's condemned list remains only while one of its objects is still in use.
    for marker in repository.list(&names.condemned_lists()).await.expect("listed") {
        let condemned = repository
            .read_condemned_list(&marker.path)
            .await
            .expect("readable")
            .names;
        let existing = repository.list(&names.partitions()).await.expect("listed");
        let existing = existing.into_iter().map(|entry| entry.path);
        let pinned = repository.pins().await.expect("pins");
        let mut kept = existing.chain(pinned.iter().map(|id| names.set(id)));
        assert!(
            kept.any(|path| condemned.contains(&path.to_string())),
            "{condemned:?}"
        );
    }
    let sets = repository.sets().await.expect("sets");
    let pins = repository.pins().await.expect("pins");
    assert!(sets.len() <= config.retention.last + pins.len(), "{sets:?}");
    for partition in repository.partitions().await.expect("partitions") {
        let kept = repository.snapshots(partition).await.expect("snapshots");
        assert!(kept.len() <= config.retention.last + sets.len(), "{kept:?}");
        let manifests = kept.iter().map(|entry| entry.content.as_ref().expect("readable"));
        let referenced: BTreeSet<FileId> = manifests.flat_map(Manifest::stored).collect();
        let files = repository.list(&names.files(partition)).await.expect("files");
        let existing: BTreeSet<FileId> = files
            .iter()
            .filter_map(|entry| names::parse_id(&entry.path))
            .collect();
        assert_eq!(existing, referenced, "partition {partition}");
    }
}

fn simulated(work: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(work);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn referenced_objects_survive_random_failures(seed: u64) {
        simulated(async { run(seed, World::memory().await).await });
    }
}

#[tokio::test(start_paused = true)]
async fn pinned_set_survives_crashed_sweeps_condemned_list() {
    let world = World::memory().await;
    let (repository, _) = without_grace(&world);
    let set = SetManifest {
        cluster: CLUSTER.0,
        ..SetManifest::default()
    };
    let id = repository.publish_set(&set, None).await.expect("published");
    repository.pin(id).await.expect("pinned");
    condemn(&repository, MarkerOwner::Sets, repository.names.set(&id)).await;
    settle(&world, &repository.config).await;
    repository.set(id).await.expect("the set still exists");
}

#[tokio::test(start_paused = true)]
async fn retired_partition_keeps_only_the_snapshots_of_sets() {
    let world = World::memory().await;
    let (repository, scheduler) = without_grace(&world);
    for (partition, index) in [(1, 1), (1, 2), (2, 1)] {
        let upload = upload(partition, index, &[("1.sst", content(index))]);
        publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
    }
    let ids = async |partition| {
        repository
            .snapshot_ids(PartitionId(partition))
            .await
            .expect("listed")
    };
    let in_set = ids(1).await[1];
    let set = SetManifest {
        cluster: CLUSTER.0,
        snapshots: vec![SetMember::new(&in_set, 0)],
        ..SetManifest::default()
    };
    repository.publish_set(&set, None).await.expect("published");
    tokio::time::advance(Duration::from_secs(1)).await;
    let retired = BTreeSet::from([PartitionId(1)]);
    repository
        .sweep_with_retired(&BTreeSet::new(), &retired)
        .await
        .expect("swept");
    assert_eq!((ids(1).await, ids(2).await.len()), (vec![in_set], 1));
}

#[tokio::test(start_paused = true)]
async fn partial_sets_leave_the_last_complete_one_and_its_snapshots() {
    let world = World::memory().await;
    let (repository, scheduler) = without_grace(&world);
    let repository = repository.with_retention(Retention { last: 1, age_ms: 0 });
    for number in 1..=3 {
        let upload = upload(1, number, &[("1.sst", content(number))]);
        publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
        let newest = repository.snapshot_ids(PartitionId(1)).await.expect("listed")[0];
        let set = SetManifest {
            cluster: CLUSTER.0,
            number,
            snapshots: vec![SetMember::new(&newest, 0)],
            missing_partitions: if number == 1 { Vec::new() } else { vec![2] },
            ..SetManifest::default()
        };
        repository.publish_set(&set, None).await.expect("published");
    }
    for _ in 0..2 {
        tokio::time::advance(Duration::from_secs(1)).await;
        repository.sweep(&BTreeSet::new()).await.expect("swept");
    }
    let sets = repository.sets().await.expect("listed");
    assert_eq!(sets.iter().map(|set| set.id.number).collect::<Vec<_>>(), [3, 1]);
    let snapshots = repository.snapshot_ids(PartitionId(1)).await.expect("listed");
    assert_eq!(snapshots.iter().map(|id| id.index).collect::<Vec<_>>(), [3, 1]);
}

/// Writes a condemned list and nothing else, like a sweep that crashes after step 1.
pub(crate) async fn condemn(repository: &Repository, owner: MarkerOwner, name: Path) {
    let sweep = Sweep {
        repository,
        now_ms: 0,
        reserved: &BTreeSet::new(),
        retired: &BTreeSet::new(),
        sets: BTreeMap::new(),
        only_pinned: BTreeSet::new(),
        report: SweepReport::default(),
    };
    sweep.condemn(owner, vec![name]).await.expect("condemned");
}

#[test]
fn referenced_objects_survive_random_failures_in_directory() {
    for seed in 0..8 {
        let dir = tempfile::tempdir().expect("a directory");
        let store = LocalFileSystem::new_with_prefix(dir.path()).expect("the directory exists");
        simulated(async { run(seed, World::new(Arc::new(store), false).await).await });
    }
}

/// Returns a repository without inline files and without a grace period.
fn without_grace(world: &Arc<World>) -> (Repository, Scheduler) {
    let config = Config {
        inline_bytes: 0,
        grace_ms: 0,
        ..Config::default()
    };
    let repository =
        Repository::with_store(Arc::new(FaultyStore::new(world, 1, 0)), &config, CLUSTER, &env(1));
    let scheduler = Scheduler::new(&config, 0);
    (repository, scheduler)
}

/// Steps through the race in which a new snapshot needs a file while its last references are being deleted.
#[tokio::test(start_paused = true)]
async fn condemned_file_is_uploaded_again() {
    let world = World::memory().await;
    let (repository, scheduler) = without_grace(&world);
    let files = [("1.sst", content(3))];
    let first = publish(&repository, &upload(0, 1, &files), &scheduler)
        .await
        .expect("published");
    let again = publish(&repository, &upload(0, 2, &files), &scheduler)
        .await
        .expect("published");
    assert_eq!((again.sent_bytes, again.reused_bytes), (0, first.sent_bytes));
    assert_eq!(again.manifest.files, first.manifest.files);

    // A sweep has condemned the file but has not read the intents yet.
    let file = first.manifest.stored().next().expect("one file");
    let owner = MarkerOwner::Partition(PartitionId(0));
    let path = repository.names.file(PartitionId(0), &file);
    condemn(&repository, owner, path.clone()).await;
    let reuploaded = publish(&repository, &upload(0, 3, &files), &scheduler)
        .await
        .expect("published");
    assert_eq!(
        (reuploaded.sent_bytes, reuploaded.reused_bytes),
        (first.sent_bytes, 0)
    );
    for id in [first.id, again.id] {
        repository
            .remove(&repository.names.manifest(&id))
            .await
            .expect("removed");
    }
    repository.remove(&path).await.expect("removed");
    assert_references_intact(&*world.inner).await;
    let listed: Vec<ObjectMeta> = world.inner.list(None).try_collect().await.expect("listed");
    assert!(listed.iter().all(|object| object.location != path));
}

/// Duplicates of a file's upload request and of its delete request both arrive after the sweep has finished.
#[tokio::test(start_paused = true)]
async fn file_that_a_delayed_request_brought_back_is_uploaded_again() {
    let world = World::memory().await;
    let (repository, scheduler) = without_grace(&world);
    let repository = repository.with_retention(Retention { last: 1, age_ms: 0 });
    let take = async |index, file| {
        let upload = upload(0, index, &[("1.sst", content(file))]);
        let published = publish(&repository, &upload, &scheduler).await;
        published.expect("published")
    };
    let file = take(1, 3).await.manifest.stored().next().expect("one file");
    let path = repository.names.file(PartitionId(0), &file);
    take(2, 4).await;
    repository.sweep(&BTreeSet::new()).await.expect("swept");
    assert_eq!(repository.sweep(&BTreeSet::new()).await.expect("swept").files, 1);

    repository
        .put("upload", &path, content(3))
        .await
        .expect("written");
    let snapshot = take(3, 3).await;
    repository.remove(&path).await.expect("removed");
    assert_references_intact(&*world.inner).await;
    assert_eq!(snapshot.reused_bytes, 0);
}

/// A truncated manifest could reference any file, so its partition is skipped, even if it has a tombstone's
/// size.
#[tokio::test(start_paused = true)]
async fn truncated_manifest_is_not_a_tombstone() {
    for left in [0, envelope::HEADER_BYTES] {
        let world = World::memory().await;
        let (repository, scheduler) = without_grace(&world);
        let published = publish(&repository, &upload(0, 1, &[("1.sst", content(3))]), &scheduler)
            .await
            .expect("published");
        let manifest = repository.names.manifest(&published.id);
        let object = repository.get("read", &manifest).await.expect("it exists");
        let truncated = object.slice(..left);
        repository.put("cut", &manifest, truncated).await.expect("cut");
        for _ in 0..2 {
            let report = repository
                .sweep(&BTreeSet::new())
                .await
                .expect("one bad partition does not fail the sweep");
            assert_eq!((report.errors.len(), report.files), (1, 0), "{left}: {report:?}");
        }
        let found = repository.snapshots(PartitionId(0)).await.expect("listed");
        assert!(
            matches!(&found[..], [one] if one.content.is_err()),
            "{left}: {found:?}"
        );
    }
}

/// Tombstones last for a week and appear in every sweep's listing, so they must be cached.
#[tokio::test(start_paused = true)]
async fn tombstone_is_read_once() {
    const TOMBSTONES: u64 = 5;
    let world = World::memory().await;
    let (repository, scheduler) = without_grace(&world);
    for index in 1..=TOMBSTONES + Retention::default().last as u64 {
        let upload = upload(0, index, &[("1.sst", content(3))]);
        publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
    }
    repository.sweep(&BTreeSet::new()).await.expect("swept");
    let other = without_grace(&world).0;
    let manifests = other.names.manifests(PartitionId(0));
    let mut requests = Vec::new();
    for _ in 0..2 {
        let before = other.counts().requests;
        let listed = other.list_published(&manifests).await.expect("listed");
        requests.push(other.counts().requests - before);
        assert_eq!(
            listed.iter().filter(|object| object.is_tombstone).count() as u64,
            TOMBSTONES
        );
    }
    assert_eq!(requests, [1 + TOMBSTONES, 1]);
}

/// A job has taken this partition and is waiting for others, while newer snapshots of it are taken.
#[tokio::test(start_paused = true)]
async fn snapshot_reserved_for_set_is_kept() {
    let world = World::memory().await;
    let config = Config {
        grace_ms: 0,
        retention: Retention { last: 1, age_ms: 0 },
        ..Config::default()
    };
    let repository = Repository::with_store(
        Arc::new(FaultyStore::new(&world, 1, 0)),
        &config,
        CLUSTER,
        &env(1),
    );
    let scheduler = Scheduler::new(&config, 0);
    let mut taken = Vec::new();
    for index in 1..=3 {
        let upload = upload(0, index, &[("1.sst", content(index))]);
        let done = publish(&repository, &upload, &scheduler).await;
        taken.push(done.expect("published").id);
    }
    for (reserved, left) in [
        (BTreeSet::from([taken[0]]), vec![taken[2], taken[0]]),
        (BTreeSet::new(), vec![taken[2]]),
    ] {
        repository.sweep(&reserved).await.expect("swept");
        let existing = repository.snapshot_ids(PartitionId(0)).await;
        assert_eq!(existing.expect("listed"), left);
    }
}
