//! Step-by-step tests of early set intents. Races and crashes are covered in `sweep/tests.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use testkit::Wait;
use tokio::time::advance;

use super::*;
use crate::sweep::tests::condemn;
use crate::testing::{CLUSTER, FaultyStore, World, env, publish, upload};
use crate::{Config, Retention, Scheduler, SetMember};

const PARTITION: PartitionId = PartitionId(0);
const NUMBER: u64 = 7;

/// Returns a repository that retains one snapshot and holds three, at log indexes 1, 2 and 3, and an
/// unpublished set that references the second.
async fn setup() -> (Repository, SetManifest) {
    let config = Config {
        grace_ms: 0,
        retention: Retention { last: 1, age_ms: 0 },
        ..Config::default()
    };
    let store = Arc::new(FaultyStore::new(&World::memory().await, 1, 0));
    let repository = Repository::with_store(store, &config, CLUSTER, &env(1));
    let scheduler = Scheduler::new(&config, 0);
    for index in 1..=3 {
        let upload = upload(PARTITION.0, index, &[("1.sst", Bytes::from_static(b"small"))]);
        publish(&repository, &upload, &scheduler).await.unwrap();
    }
    let ids = repository.snapshot_ids(PARTITION).await.unwrap();
    let set = SetManifest {
        cluster: CLUSTER.0,
        number: NUMBER,
        snapshots: vec![SetMember::new(&ids[1], 0)],
        ..SetManifest::default()
    };
    (repository, set)
}

async fn early_intent(repository: &Repository, number: u64, from: u64) -> SetIntent {
    repository
        .write_early_set_intent(number, [(PARTITION, from)].into())
        .await
        .unwrap()
}

async fn wait_for_no_intents(repository: &Repository) {
    let intents = repository.names.intents();
    let is_deleted = async || repository.list(&intents).await.unwrap().is_empty();
    Wait::up_to(Duration::from_secs(1))
        .until("the intent is deleted", is_deleted)
        .await;
}

/// Sweeps, and returns the log indexes of the remaining snapshots.
async fn indexes_after_sweep(repository: &Repository) -> Vec<u64> {
    repository.sweep(&BTreeSet::new()).await.unwrap();
    let ids = repository.snapshot_ids(PARTITION).await.unwrap();
    ids.iter().map(|id| id.index).collect()
}

#[tokio::test(start_paused = true)]
async fn early_intent_protects_snapshots_until_dropped() {
    let (repository, _) = setup().await;
    let set_intent = early_intent(&repository, NUMBER, 2).await;
    assert_eq!(indexes_after_sweep(&repository).await, [3, 2]);
    drop(set_intent);
    wait_for_no_intents(&repository).await;
    assert_eq!(indexes_after_sweep(&repository).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn early_intent_is_used_only_if_it_matches() {
    for (number, from, used) in [(NUMBER, 2, true), (NUMBER, 3, false), (NUMBER + 1, 2, false)] {
        let (repository, set) = setup().await;
        let set_intent = early_intent(&repository, number, from).await;
        let attempt = set_intent.id.attempt;
        let id = repository.publish_set(&set, Some(set_intent)).await.unwrap();
        assert_eq!((id.number, id.attempt == attempt), (NUMBER, used));
        assert_eq!(
            repository.publish_set(&set, None).await.unwrap(),
            id,
            "publishing again returns the existing set"
        );
        assert_eq!(indexes_after_sweep(&repository).await, [3, 2]);
        wait_for_no_intents(&repository).await;
    }
}

#[tokio::test(start_paused = true)]
async fn set_with_the_same_number_and_other_snapshots_is_not_adopted() {
    let (repository, set) = setup().await;
    let id = repository.publish_set(&set, None).await.unwrap();
    let ids = repository.snapshot_ids(PARTITION).await.unwrap();
    let other = SetManifest {
        snapshots: vec![SetMember::new(&ids[0], 0)],
        ..set
    };
    let error = repository.publish_set(&other, None).await.unwrap_err();
    assert!(error.to_string().contains("another history"), "{error}");
    assert_eq!(repository.newest_set().await.unwrap().id, Some(id));
}

#[tokio::test(start_paused = true)]
async fn set_cannot_reference_condemned_or_deleted_snapshot() {
    for cause in [Cause::PendingDeletion, Cause::Missing] {
        let (repository, set) = setup().await;
        let name = repository.names.manifest(&set.snapshots[0].id());
        if cause == Cause::PendingDeletion {
            condemn(&repository, MarkerOwner::Partition(PARTITION), name).await;
        } else {
            indexes_after_sweep(&repository).await;
        }
        let set_intent = early_intent(&repository, NUMBER, 2).await;
        let result = repository.publish_set(&set, Some(set_intent)).await;
        assert_eq!(result.unwrap_err().cause, cause);
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_intent_requires_new_attempt() {
    let (repository, set) = setup().await;
    let set_intent = early_intent(&repository, NUMBER, 2).await;
    advance(Duration::from_millis(2 * repository.config.intent_ttl_ms)).await;
    repository.sweep(&set.ids().collect()).await.unwrap();
    let result = repository.publish_set(&set, Some(set_intent)).await;
    assert_eq!(result.unwrap_err().cause, Cause::Revoked);
    repository.publish_set(&set, None).await.unwrap();
}
