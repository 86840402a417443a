//! Tests of the log archive's names, coverage and retention.

use std::collections::BTreeSet;
use std::sync::Arc;

use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use types::NodeId;

use super::*;
use crate::config::Config;
use crate::manifest::SetMember;
use crate::testing::CLUSTER;

/// The time of the sets. All other times are given in seconds from it.
const START_MS: u64 = 1_800_000_000_000;
const YEAR_S: i64 = 365 * 24 * 3600;

fn at(seconds: i64) -> u64 {
    START_MS.saturating_add_signed(seconds * 1000)
}

fn id(after: u64, last: u64, from_s: i64, until_s: i64) -> SegmentId {
    SegmentId {
        last,
        until_ms: at(until_s),
        after,
        from_ms: at(from_s),
        attempt: 0xab,
    }
}

fn set(indexes: &[(u32, u64)]) -> SetManifest {
    let member = |&(partition, index): &(u32, u64)| SetMember {
        partition,
        index,
        ..SetMember::default()
    };
    SetManifest {
        snapshots: indexes.iter().map(member).collect(),
        created_wall_ms: START_MS,
        ..SetManifest::default()
    }
}

fn archive(logs: &[(u32, &[SegmentId])]) -> LogArchive {
    let mut archive = LogArchive::default();
    for (partition, ids) in logs {
        let mut segments: Vec<_> = ids
            .iter()
            .map(|&id| ListedSegment { id, size_bytes: 1 })
            .collect();
        segments.sort();
        archive.segments.insert(PartitionId(*partition), segments);
    }
    archive
}

fn reach(ids: &[SegmentId]) -> u64 {
    archive(&[(1, ids)])
        .chain(&set(&[(1, 10)]), PartitionId(1))
        .until_ms()
}

#[test]
fn chain_spans_overlaps_and_marks_but_no_gap() {
    assert_eq!(reach(&[id(0, 9, -9, -1)]), 0);
    assert_eq!(reach(&[id(10, 10, 5, 5)]), at(5));
    assert_eq!(reach(&[id(5, 20, -3, 5), id(21, 30, 6, 9)]), at(5));
    assert_eq!(
        reach(&[id(5, 20, -3, 5), id(21, 30, 6, 9), id(15, 35, 1, 12)]),
        at(12)
    );
    assert_eq!(
        reach(&[id(10, 20, 1, 5), id(20, 20, 900, 900), id(10, 25, 1, 905)]),
        at(905)
    );
}

#[test]
fn chain_ends_where_the_time_goes_back() {
    let first = id(10, 20, 1, 5);
    assert_eq!(reach(&[first, id(20, 30, 2, 9)]), at(9));
    assert_eq!(reach(&[first, id(20, 30, 6, YEAR_S), id(30, 40, 20, 25)]), at(5));
    assert_eq!(
        reach(&[first, id(20, 30, -YEAR_S, -YEAR_S), id(30, 40, 20, 25)]),
        at(5)
    );
    let disordered = SegmentId {
        from_ms: 0,
        ..id(20, 30, 6, 9)
    };
    assert_eq!(reach(&[first, disordered, id(30, 40, 20, 25)]), at(5));
}

#[test]
fn only_the_partitions_that_have_slots_limit_the_coverage() {
    let covered = |source: SegmentId, target: SegmentId| {
        let mut archive = archive(&[(0, &[id(10, 20, 1, 60)]), (1, &[source]), (2, &[target])]);
        archive.owner_changes =
            BTreeSet::from([(1, false), (2, true)].map(|(partition, has_slots)| OwnerChange {
                time_ms: at(20),
                has_slots,
                partition: PartitionId(partition),
            }));
        archive.covered_until_ms(&set(&[(0, 10), (1, 10)]), [0, 1].map(PartitionId).into())
    };
    assert_eq!(covered(id(10, 20, 1, 21), id(0, 9, 15, 50)), at(50));
    assert_eq!(covered(id(10, 20, 1, 18), id(0, 9, 15, 50)), at(18));
    assert_eq!(covered(id(10, 20, 1, 21), id(3, 9, 15, 50)), at(20) - 1);
}

#[tokio::test]
async fn trimming_keeps_what_follows_any_set_and_renamed_segments_are_refused() {
    let store = Arc::new(InMemory::new());
    let repository = Repository::with_store(
        store.clone(),
        &Config::default(),
        CLUSTER,
        &env::Env::production(),
    );
    let old = id(0, 9, -9, -5);
    let new = id(9, 20, -4, 5);
    // Partition 2 was retired before the sets, and partition 3 was created after them.
    for (partition, id) in [(1, old), (1, new), (2, old), (3, id(0, 9, 1, 5))] {
        let written = repository.put_segment(PartitionId(partition), id, Segment::default());
        written.await.unwrap();
    }
    assert_eq!(repository.trim_log_archive(&[]).await.unwrap(), []);
    let sets = [&set(&[(1, 10)]), &set(&[(1, 30)])];
    assert_eq!(repository.trim_log_archive(&sets).await.unwrap().len(), 2);
    let left = repository.log_archive(None).await.unwrap().segments;
    let left: Vec<_> = left
        .iter()
        .map(|(partition, segments)| (partition.0, segments.len()))
        .collect();
    assert_eq!(left, [(1, 1), (3, 1)]);

    let partition = PartitionId(1);
    repository.segment(partition, new).await.unwrap();
    let paths = [new, old].map(|id| repository.log_path(partition, id));
    store.copy(&paths[0], &paths[1]).await.unwrap();
    let error = repository.segment(partition, old).await.unwrap_err();
    assert!(matches!(error.cause, Cause::Corrupt(_)), "{error}");
}

fn in_memory() -> (Arc<InMemory>, Repository) {
    let store = Arc::new(InMemory::new());
    let repository = Repository::with_store(
        store.clone(),
        &Config::default(),
        CLUSTER,
        &env::Env::production(),
    );
    (store, repository)
}

fn marks(all: &[(u32, u64, i64)]) -> Marks {
    let mark = |&(partition, index, until_s): &(u32, u64, i64)| {
        let until_ms = at(until_s);
        (PartitionId(partition), Mark { index, until_ms })
    };
    all.iter().map(mark).collect()
}

#[tokio::test]
async fn shared_marks_extend_only_the_chains_that_reach_them() {
    let (store, repository) = in_memory();
    for partition in 1..=3 {
        let written = repository.put_segment(PartitionId(partition), id(5, 20, -3, 5), Segment::default());
        written.await.unwrap();
    }
    let first = marks(&[(1, 20, 50), (2, 20, 70), (3, 21, 90)]);
    repository.put_marks(NodeId(1), &first).await.unwrap();
    repository
        .put_marks(NodeId(2), &marks(&[(1, 20, 60)]))
        .await
        .unwrap();
    let set = set(&[(1, 10), (2, 10), (3, 10)]);
    let reaches = async || {
        let archive = repository.log_archive(Some(&set)).await.unwrap();
        [1, 2, 3].map(|id| archive.reach_ms(&set, PartitionId(id)))
    };
    assert_eq!(reaches().await, [at(60), at(70), at(5)]);
    assert_eq!(repository.trim_log_archive(&[&set]).await.unwrap(), []);

    let kept = PartitionId(2);
    repository.keep_mark(kept, first[&kept]).await.unwrap();
    store
        .put(&repository.log_path("marks", 1), "junk".into())
        .await
        .unwrap();
    assert_eq!(reaches().await, [at(60), at(70), at(5)]);
}

#[tokio::test]
async fn requests_to_check_an_idle_archive_do_not_depend_on_its_partitions() {
    let requests = async |partitions: u32| {
        let (_, repository) = in_memory();
        for partition in 0..partitions {
            let written =
                repository.put_segment(PartitionId(partition), id(5, 10, -3, -1), Segment::default());
            written.await.unwrap();
        }
        let idle: Vec<_> = (0..partitions).map(|id| (id, 10, 600)).collect();
        repository.put_marks(NodeId(1), &marks(&idle)).await.unwrap();
        let set = set(&(0..partitions).map(|id| (id, 10)).collect::<Vec<_>>());
        let before = repository.counts().requests;
        let archive = repository
            .log_archive_until(&set, at(590)..=at(610))
            .await
            .unwrap();
        let owners = (0..partitions).map(PartitionId).collect();
        assert_eq!(archive.covered_until_ms(&set, owners), at(600));
        repository.counts().requests - before
    };
    assert_eq!((requests(2).await, requests(200).await), (4, 4));
}

#[test]
fn partial_set_covers_only_its_own_partitions_and_leaves_the_log_of_the_others() {
    let log = [id(0, 9, -9, -5), id(9, 20, -4, -2)];
    let archive = archive(&[(0, &[id(10, 20, 1, 60)]), (1, &log)]);
    let partial = SetManifest {
        missing_partitions: vec![1],
        ..set(&[(0, 10)])
    };
    let lost = PartitionId(1);
    let owners = BTreeSet::from([PartitionId::META, lost]);
    assert_eq!(archive.covered_until_ms(&partial, owners.clone()), 0);
    assert_eq!(archive.covered_ignoring(&partial, owners, &[lost].into()), at(60));
    assert_eq!(archive.obsolete(lost, &[&partial]), []);
    assert_eq!(archive.obsolete(lost, &[&partial, &set(&[(1, 10)])]).len(), 1);
}
