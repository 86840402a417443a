//! What an announcement protects and saves, step by step. Races and crashes are in `sweep`'s tests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, advance, sleep};

use super::*;
use crate::sweep::tests::condemn;
use crate::testing::{CLUSTER, Trouble, World, env, publish, upload};
use crate::{Config, Member, Retention, Scheduler};

const PARTITION: PartitionId = PartitionId(0);
const NUMBER: u64 = 7;

/// A repository that keeps one snapshot and has three, at the log indexes 1, 2 and 3; and a set of the second.
async fn taken() -> (Repository, SetManifest) {
    let config = Config {
        grace_ms: 0,
        retention: Retention { last: 1, age_ms: 0 },
        ..Config::default()
    };
    let store = Arc::new(Trouble::new(&World::memory().await, 1, 0));
    let repository = Repository::over(store, &config, CLUSTER, &env(1));
    let scheduler = Scheduler::new(&config, 0);
    for index in 1..=3 {
        let upload = upload(PARTITION.0, index, &[("1.sst", Bytes::from_static(b"small"))]);
        publish(&repository, &upload, &scheduler).await.unwrap();
    }
    let ids = repository.snapshot_ids(PARTITION).await.unwrap();
    let set = SetManifest {
        cluster: CLUSTER.0,
        number: NUMBER,
        snapshots: vec![Member::new(&ids[1], 0)],
        ..SetManifest::default()
    };
    (repository, set)
}

async fn announce(repository: &Repository, number: u64, from: u64) -> Announced {
    repository
        .announce_set(number, [(PARTITION, from)].into())
        .await
        .unwrap()
}

async fn wait_taken_back(repository: &Repository) {
    let deadline = Instant::now() + Duration::from_secs(1);
    let intents = repository.names.intents();
    while !repository.list(&intents).await.unwrap().is_empty() {
        assert!(Instant::now() < deadline, "an intent stays");
        sleep(Duration::from_millis(1)).await;
    }
}

/// The log indexes of what a sweep leaves.
async fn swept(repository: &Repository) -> Vec<u64> {
    repository.sweep(&BTreeSet::new()).await.unwrap();
    let ids = repository.snapshot_ids(PARTITION).await.unwrap();
    ids.iter().map(|id| id.index).collect()
}

#[tokio::test(start_paused = true)]
async fn what_is_announced_stays_until_that_is_dropped() {
    let (repository, _) = taken().await;
    let announced = announce(&repository, NUMBER, 2).await;
    assert_eq!(swept(&repository).await, [3, 2]);
    drop(announced);
    wait_taken_back(&repository).await;
    assert_eq!(swept(&repository).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn an_announcement_is_used_only_if_it_came_true() {
    for (number, from, used) in [(NUMBER, 2, true), (NUMBER, 3, false), (NUMBER + 1, 2, false)] {
        let (repository, set) = taken().await;
        let announced = announce(&repository, number, from).await;
        let attempt = announced.id.attempt;
        let id = repository.publish_set(&set, Some(announced)).await.unwrap();
        assert_eq!((id.number, id.attempt == attempt), (NUMBER, used));
        assert_eq!(
            repository.publish_set(&set, None).await.unwrap(),
            id,
            "the first is the one"
        );
        assert_eq!(swept(&repository).await, [3, 2]);
        wait_taken_back(&repository).await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_sweep_came_to_first_is_not_named() {
    for cause in [Cause::Leaving, Cause::Missing] {
        let (repository, set) = taken().await;
        let name = repository.names.manifest(&set.snapshots[0].id());
        if cause == Cause::Leaving {
            condemn(&repository, Owner::Partition(PARTITION), name).await;
        } else {
            swept(&repository).await;
        }
        let announced = announce(&repository, NUMBER, 2).await;
        let refused = repository.publish_set(&set, Some(announced)).await;
        assert_eq!(refused.unwrap_err().cause, cause);
    }
}

#[tokio::test(start_paused = true)]
async fn who_was_declared_dead_meanwhile_publishes_only_anew() {
    let (repository, set) = taken().await;
    let announced = announce(&repository, NUMBER, 2).await;
    advance(Duration::from_millis(2 * repository.config.intent_ttl_ms)).await;
    repository.sweep(&set.ids().collect()).await.unwrap();
    let refused = repository.publish_set(&set, Some(announced)).await;
    assert_eq!(refused.unwrap_err().cause, Cause::Revoked);
    repository.publish_set(&set, None).await.unwrap();
}
