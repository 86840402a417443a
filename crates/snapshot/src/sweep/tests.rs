//! Random jobs, crashes, pauses, lost and late requests, retention and sweeps at once: nothing that a readable manifest
//! names is ever missing, and in the end nothing is left that nobody names.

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
use crate::manifest::Member;
use crate::retention::Retention;
use crate::scheduler::Scheduler;
use crate::testing::{CLUSTER, Trouble, World, env, publish, upload, whole};

const TTL_MS: u64 = 60_000;

fn config(rng: &dyn Rng) -> Config {
    Config {
        // Whoever waits long for an answer is still there after a pause; whoever does not asks again.
        request_ms: [500, 1_000_000][rng.between(0, 2) as usize],
        retry_first_ms: 5,
        retry_most_ms: 200,
        retry_budget_ms: 3_000,
        part_bytes: 150,
        inline_bytes: 40,
        side_by_side: 3,
        intent_ttl_ms: TTL_MS,
        grace_ms: [0, 5_000][rng.between(0, 2) as usize],
        retention: Retention {
            last: rng.between(1, 3) as usize,
            age_ms: 0,
        },
        ..Config::default()
    }
}

/// A file out of few, so that many snapshots share it.
fn content(n: u64) -> Bytes {
    let size = 30 + 37 * n as usize;
    format!("{n:>size$}").into()
}

async fn act(repository: &Repository, rng: &SeededRng, scheduler: &Scheduler, index: u64) {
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
        8..11 => gather(repository, rng, PartitionId(partition), index).await,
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

/// Publishes a set of one of the newest snapshots. What is announced before need not come true.
async fn gather(repository: &Repository, rng: &SeededRng, partition: PartitionId, number: u64) {
    let mut announced = None;
    if rng.between(0, 3) != 0 {
        let from = BTreeMap::from([(partition, rng.between(0, number + 1))]);
        let expected = number + u64::from(rng.between(0, 8) == 0);
        announced = repository.announce_set(expected, from).await.ok();
        if rng.between(0, 2) == 0 {
            let _failed = repository.sweep(&BTreeSet::new()).await;
        }
    }
    let newest = repository.snapshot_ids(partition).await.unwrap_or_default();
    let members = newest.iter().skip(rng.between(0, 3) as usize).take(1);
    let set = SetManifest {
        cluster: CLUSTER.0,
        number,
        snapshots: members.map(|id| Member::new(id, 0)).collect(),
        ..SetManifest::default()
    };
    let _failed = repository.publish_set(&set, announced).await;
}

async fn run(seed: u64, world: Arc<World>) {
    let rng = SeededRng::new(seed);
    let config = config(&rng);
    let percent = [0, 3, 12][rng.between(0, 3) as usize];
    let mut processes = Vec::new();
    for process in 0..4 {
        let seed = rng.next_u64();
        let trouble = Trouble::new(&world, seed, percent);
        let repository = Repository::over(Arc::new(trouble.clone()), &config, CLUSTER, &env(seed));
        processes.push(tokio::spawn(async move {
            let rng = SeededRng::new(!seed);
            let scheduler = Scheduler::new(&repository.config, 0);
            for index in 0..12 {
                if rng.between(0, 6) == 0 {
                    trouble.pause(Duration::from_millis(rng.between(0, 3 * TTL_MS)));
                }
                let crash = if rng.between(0, 3) == 0 { 150 } else { 10 * TTL_MS };
                let limit = Duration::from_millis(rng.between(crash / 10, crash));
                // Dropped in the middle of anything: what a crash leaves.
                let _crashed = timeout(limit, act(&repository, &rng, &scheduler, 4 * index + process)).await;
            }
        }));
    }
    for process in processes {
        process.await.expect("nothing panics");
    }
    settle(&world, &config).await;
}

/// After everybody has been silent for long, sweeps leave only what is kept.
async fn settle(world: &Arc<World>, config: &Config) {
    let calm = Arc::new(Trouble::new(world, 1, 0));
    let repository = Repository::over(calm, config, CLUSTER, &env(1));
    for _ in 0..5 {
        tokio::time::advance(Duration::from_millis(10 * TTL_MS)).await;
        let swept = repository
            .sweep(&BTreeSet::new())
            .await
            .expect("a sweep without trouble");
        assert!(swept.left.is_empty(), "{:?}", swept.left);
    }
    whole(&*world.inner).await;
    let names = &repository.names;
    let intents = repository.list(&names.intents()).await.expect("listed");
    assert!(intents.is_empty(), "{intents:?}");
    // What a dead sweep condemned, and somebody still names, stays condemned.
    for mark in repository.list(&names.condemned()).await.expect("listed") {
        let condemned = repository.condemnation(&mark.path).await.expect("readable").names;
        let there = repository.list(&names.partitions()).await.expect("listed");
        let there = there.into_iter().map(|one| one.path);
        let pinned = repository.pins().await.expect("pins");
        let mut kept = there.chain(pinned.iter().map(|id| names.set(id)));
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
        let manifests = kept.iter().map(|one| one.content.as_ref().expect("readable"));
        let named: BTreeSet<FileId> = manifests.flat_map(Manifest::stored).collect();
        let files = repository.list(&names.files(partition)).await.expect("files");
        let there: BTreeSet<FileId> = files.iter().filter_map(|one| names::last(&one.path)).collect();
        assert_eq!(there, named, "partition {partition}");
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
    fn what_a_manifest_names_is_there_whatever_happens(seed: u64) {
        simulated(async { run(seed, World::memory().await).await });
    }
}

#[tokio::test(start_paused = true)]
async fn a_pinned_set_that_a_dead_sweep_has_condemned_stays() {
    let world = World::memory().await;
    let (repository, _) = hasty(&world);
    let set = SetManifest {
        cluster: CLUSTER.0,
        ..SetManifest::default()
    };
    let id = repository.publish_set(&set, None).await.expect("published");
    repository.pin(id).await.expect("pinned");
    condemn(&repository, Owner::Sets, repository.names.set(&id)).await;
    settle(&world, &repository.config).await;
    repository.set(id).await.expect("it stays");
}

/// The first step of a sweep, and no more.
pub(crate) async fn condemn(repository: &Repository, owner: Owner, name: Path) {
    let sweep = Sweep {
        repository,
        now_ms: 0,
        awaited: &BTreeSet::new(),
        sets: BTreeMap::new(),
        swept: Swept::default(),
    };
    sweep.condemn(owner, vec![name]).await.expect("condemned");
}

#[test]
fn the_same_in_a_folder() {
    for seed in 0..8 {
        let folder = tempfile::tempdir().expect("a folder");
        let store = LocalFileSystem::new_with_prefix(folder.path()).expect("it is there");
        simulated(async { run(seed, World::new(Arc::new(store), false).await).await });
    }
}

/// A repository where every file is an object of its own, and nothing is too young to be removed.
fn hasty(world: &Arc<World>) -> (Repository, Scheduler) {
    let config = Config {
        inline_bytes: 0,
        grace_ms: 0,
        ..Config::default()
    };
    let repository = Repository::over(Arc::new(Trouble::new(world, 1, 0)), &config, CLUSTER, &env(1));
    let scheduler = Scheduler::new(&config, 0);
    (repository, scheduler)
}

/// The race, step by step: a snapshot names a file again while the last one that did is removed.
#[tokio::test(start_paused = true)]
async fn a_file_that_is_named_again_while_it_is_condemned_is_sent_anew() {
    let world = World::memory().await;
    let (repository, scheduler) = hasty(&world);
    let files = [("1.sst", content(3))];
    let first = publish(&repository, &upload(0, 1, &files), &scheduler)
        .await
        .expect("published");
    let again = publish(&repository, &upload(0, 2, &files), &scheduler)
        .await
        .expect("published");
    assert_eq!((again.sent_bytes, again.reused_bytes), (0, first.sent_bytes));
    assert_eq!(again.manifest.files, first.manifest.files);

    // A sweep that is about to remove the file, and has not yet looked who wants it.
    let file = first.manifest.stored().next().expect("one file");
    let owner = Owner::Partition(PartitionId(0));
    let path = repository.names.file(PartitionId(0), &file);
    condemn(&repository, owner, path.clone()).await;
    let anew = publish(&repository, &upload(0, 3, &files), &scheduler)
        .await
        .expect("published");
    assert_eq!((anew.sent_bytes, anew.reused_bytes), (first.sent_bytes, 0));
    for id in [first.id, again.id] {
        repository
            .remove(&repository.names.manifest(&id))
            .await
            .expect("removed");
    }
    repository.remove(&path).await.expect("removed");
    whole(&*world.inner).await;
    let listed: Vec<ObjectMeta> = world.inner.list(None).try_collect().await.expect("listed");
    assert!(listed.iter().all(|one| one.location != path));
}

/// Nobody knows what it named: so nothing of its partition goes. Not even if it has the size of a void.
#[tokio::test(start_paused = true)]
async fn a_manifest_that_was_cut_is_no_void() {
    for left in [0, seal::HEADER_BYTES] {
        let world = World::memory().await;
        let (repository, scheduler) = hasty(&world);
        let published = publish(&repository, &upload(0, 1, &[("1.sst", content(3))]), &scheduler)
            .await
            .expect("published");
        let manifest = repository.names.manifest(&published.id);
        let object = repository.get("read", &manifest).await.expect("there");
        let cut = object.slice(..left);
        repository.put("cut", &manifest, cut).await.expect("cut");
        for _ in 0..2 {
            let swept = repository
                .sweep(&BTreeSet::new())
                .await
                .expect("other partitions go on");
            assert_eq!((swept.left.len(), swept.files), (1, 0), "{left}: {swept:?}");
        }
        let found = repository.snapshots(PartitionId(0)).await.expect("listed");
        assert!(
            matches!(&found[..], [one] if one.content.is_err()),
            "{left}: {found:?}"
        );
    }
}

/// They lie there for a week, and each sweep looks whether there are any.
#[tokio::test(start_paused = true)]
async fn a_void_is_read_once() {
    const VOIDS: u64 = 5;
    let world = World::memory().await;
    let (repository, scheduler) = hasty(&world);
    for index in 1..=VOIDS + Retention::default().last as u64 {
        let upload = upload(0, index, &[("1.sst", content(3))]);
        publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
    }
    repository.sweep(&BTreeSet::new()).await.expect("swept");
    let other = hasty(&world).0;
    let manifests = other.names.manifests(PartitionId(0));
    let mut asked = Vec::new();
    for _ in 0..2 {
        let before = other.counts().requests;
        let listed = other.list_published(&manifests).await.expect("listed");
        asked.push(other.counts().requests - before);
        assert_eq!(listed.iter().filter(|one| one.void).count() as u64, VOIDS);
    }
    assert_eq!(asked, [1 + VOIDS, 1]);
}

/// Its job took this partition at once, and waits for others; meanwhile the partition is taken again and again.
#[tokio::test(start_paused = true)]
async fn what_a_set_will_name_stays() {
    let world = World::memory().await;
    let config = Config {
        grace_ms: 0,
        retention: Retention { last: 1, age_ms: 0 },
        ..Config::default()
    };
    let repository = Repository::over(Arc::new(Trouble::new(&world, 1, 0)), &config, CLUSTER, &env(1));
    let scheduler = Scheduler::new(&config, 0);
    let mut taken = Vec::new();
    for index in 1..=3 {
        let upload = upload(0, index, &[("1.sst", content(index))]);
        let done = publish(&repository, &upload, &scheduler).await;
        taken.push(done.expect("published").id);
    }
    for (awaited, left) in [
        (BTreeSet::from([taken[0]]), vec![taken[2], taken[0]]),
        (BTreeSet::new(), vec![taken[2]]),
    ] {
        repository.sweep(&awaited).await.expect("swept");
        let there = repository.snapshot_ids(PartitionId(0)).await;
        assert_eq!(there.expect("listed"), left);
    }
}
