//! Tests of selecting a cluster and a set, and of the errors when that fails.

use machine::record::meta::{Cluster, Partition};
use repository::{CatalogEntry, SetId, SetMember};

use super::*;
use crate::snapshotter::encode_map;

const URL: &str = "file:///backup";

/// Returns a set with `members` of a cluster's two partitions. Its creation time equals its number.
fn set(number: u64, members: u32) -> SetManifest {
    let partition = |id| Partition {
        id,
        ..Partition::default()
    };
    let map = ClusterMap {
        cluster: Some(Cluster {
            partitions: 1,
            version: 1,
            ..Cluster::default()
        }),
        partitions: vec![partition(0), partition(1)],
        ..ClusterMap::default()
    };
    let member = |id| SetMember {
        partition: id,
        ..SetMember::default()
    };
    SetManifest {
        number,
        map: encode_map(&map),
        snapshots: (0..members).map(member).collect(),
        created_wall_ms: number,
        ..SetManifest::default()
    }
}

fn found(number: u64, content: Result<SetManifest, Cause>) -> CatalogEntry<SetId, SetManifest> {
    CatalogEntry {
        id: SetId { number, attempt: 1 },
        published_ms: 0,
        content: content.map_err(|cause| Error::new("read set", number, cause)),
    }
}

/// Sets 9 and 4 are truncated, and set 8 lacks a partition.
fn all() -> Vec<CatalogEntry<SetId, SetManifest>> {
    let truncated = || Err(Cause::Corrupt("truncated".to_owned()));
    vec![
        found(9, truncated()),
        found(8, Ok(set(8, 1))),
        found(7, Ok(set(7, 2))),
        found(5, Ok(set(5, 2))),
        found(4, truncated()),
        found(2, Ok(set(2, 2))),
    ]
}

#[test]
fn selects_latest_complete_set_and_its_predecessor() {
    let check = |selector, number, before, skipped| {
        let chosen = choose(URL, all(), Scope::Cluster, selector).expect("a set matches");
        let actual = (chosen.set.number, chosen.before, chosen.passed_over.len());
        assert_eq!(actual, (number, before, skipped), "{selector:?}");
    };
    check(SetSelector::Latest, 7, Some(5), 2);
    check(SetSelector::Number(SnapshotSetId(5)), 5, Some(2), 0);
    check(SetSelector::Until(6), 5, Some(2), 2);
    check(SetSelector::Until(4), 2, None, 3);
}

#[test]
fn error_names_the_unusable_set() {
    let check = |found, selector, text: &str| {
        let error = choose(URL, found, Scope::Cluster, selector).expect_err("no usable set");
        assert!(error.to_string().contains(text), "{error}");
        match error {
            RestoreError::UnusableSet { before, .. } => before,
            _ => None,
        }
    };
    let number = |number| SetSelector::Number(SnapshotSetId(number));
    assert_eq!(check(all(), number(9), "set 9"), Some(7));
    assert_eq!(check(all(), number(8), "set 8"), Some(7));
    assert_eq!(check(all(), number(4), "set 4"), Some(2));
    assert_eq!(check(all(), number(6), "no set 6"), None);
    assert_eq!(
        check(all(), SetSelector::Until(1), "at or before that time"),
        None
    );
    assert_eq!(check(Vec::new(), SetSelector::Latest, "no snapshot set"), None);
    let corrupt = vec![found(3, Err(Cause::Missing))];
    assert_eq!(check(corrupt, SetSelector::Latest, "set 3"), None);
}

#[test]
fn transient_error_does_not_fall_back_to_older_set() {
    let mut sets = all();
    sets.insert(0, found(10, Err(Cause::Unavailable)));
    let error = choose(URL, sets, Scope::Cluster, SetSelector::Latest).expect_err("transient error");
    assert!(matches!(error, RestoreError::Repository(_)), "{error}");
}

#[test]
fn cluster_must_be_selected_if_there_are_several() {
    let a = ClusterId(0xa);
    let b = ClusterId(0xb);
    assert_eq!(choose_cluster(URL, vec![a], None).expect("unambiguous"), a);
    assert_eq!(choose_cluster(URL, vec![a, b], Some(b)).expect("selected"), b);
    let both = choose_cluster(URL, vec![a, b], None)
        .expect_err("ambiguous")
        .to_string();
    assert!(
        both.contains(&a.to_string()) && both.contains(&b.to_string()),
        "{both}"
    );
    assert!(choose_cluster(URL, vec![a], Some(b)).is_err() && choose_cluster(URL, Vec::new(), None).is_err());
}

#[test]
fn partial_set_is_selected_only_by_number_or_for_a_partition_that_it_has() {
    let choose = |missing, scope, selector| {
        let mut partial = set(6, 2);
        partial.snapshots.retain(|member| member.partition != missing);
        partial.missing_partitions = vec![missing];
        let sets = vec![found(6, Ok(partial)), found(5, Ok(set(5, 2)))];
        choose(URL, sets, scope, selector).expect("a set matches")
    };
    let slot = Scope::Slot(Slot(7));
    for scope in [Scope::Cluster, slot] {
        let latest = choose(1, scope, SetSelector::Latest);
        assert_eq!(latest.set.number, 5);
        assert!(latest.passed_over[0].contains("lacks partition 1"), "{latest:?}");
        assert_eq!(choose(1, scope, SetSelector::Until(9)).set.number, 5);
        assert_eq!(
            choose(1, scope, SetSelector::Number(SnapshotSetId(6))).set.number,
            6
        );
    }
    assert_eq!(choose(2, slot, SetSelector::Latest).set.number, 6);
}
