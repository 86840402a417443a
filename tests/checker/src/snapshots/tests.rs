//! A short valid history with two snapshots. Each test mutates one part of it.

use crate::history::Outcome;
use crate::revision::Body;

use super::*;

fn pair(revision: i64) -> KvPair {
    KvPair {
        key: "k".into(),
        value: format!("v{revision}"),
        created: 2,
        modified: revision,
        version: revision - 1,
        lease: 0,
    }
}

struct Scenario {
    history: Vec<Operation>,
    log: Log,
    published: RepositoryContents,
}

fn put(revision: i64) -> (Request, Response) {
    let request = revision::Request::Put {
        key: "k".into(),
        value: format!("v{revision}"),
        lease: 0,
    };
    let body = Body::Put(None);
    (
        Request::Store(request),
        Response::Store(revision::Response { revision, body }),
    )
}

fn take(seq: u64, at_least: u64, job: Job) -> (Request, Response) {
    let order = TakeRequest {
        session: 7,
        seq,
        min_index: at_least,
    };
    (Request::Take(order), Response::Taken(job))
}

/// Revisions 2, 3 and 4 are at Raft indexes 10, 11 and 12. The snapshots are at indexes 10 and 11.
fn valid_scenario() -> Scenario {
    let job = |id, set, taken| Job {
        ids: vec![id],
        set,
        taken: vec![taken],
    };
    let operations = [
        put(2),
        (
            Request::ReadAppliedIndex,
            Response::AppliedIndex {
                revision: 2,
                index: 10,
            },
        ),
        take(1, 10, job(1, 0, (1, 10))),
        put(3),
        (
            Request::ReadAppliedIndex,
            Response::AppliedIndex {
                revision: 3,
                index: 11,
            },
        ),
        take(2, 0, job(2, 5, (1, 11))),
        (Request::Pin(5), Response::Done),
        put(4),
        (Request::Prune, Response::Done),
    ];
    let history = (0..).zip(operations).map(|(at, (request, response))| Operation {
        client: at + 1,
        node: 1,
        call_ns: at * 10,
        return_ns: at * 10 + 5,
        request,
        outcome: Outcome::Ok(response),
    });
    let snapshot = |index: u64, revision: i64| Snapshot {
        name: format!("1/{index}"),
        index,
        space: Some((revision, vec![pair(revision)])),
        ..Snapshot::default()
    };
    let meta = Snapshot {
        name: "0/30".into(),
        index: 30,
        jobs: vec![(7, 1)],
        sessions: vec![(7, 1)],
        ..Snapshot::default()
    };
    Scenario {
        history: history.collect(),
        log: (2..=4)
            .map(|revision| (revision, vec![Event::Put(pair(revision))]))
            .collect(),
        published: RepositoryContents {
            snapshots: vec![snapshot(10, 2), snapshot(11, 3), meta],
            sets: vec![5],
            restored: None,
        },
    }
}

/// Applies `change` and asserts that there is one finding per entry of `expected`, in order, containing that
/// text.
fn assert_findings(expected: &[&str], change: impl FnOnce(&mut Scenario)) {
    let mut scenario = valid_scenario();
    change(&mut scenario);
    let found = match check(&scenario.history, &scenario.log, &scenario.published) {
        Verdict::Valid => Vec::new(),
        Verdict::Violated(found) => found.into_iter().map(|found| found.text).collect(),
        Verdict::Unknown(reason) => vec![reason],
    };
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (found, expected) in found.iter().zip(expected) {
        assert!(found.contains(expected), "{found}: not {expected:?}");
    }
}

fn response_mut(scenario: &mut Scenario, at: usize) -> &mut Response {
    match &mut scenario.history[at].outcome {
        Outcome::Ok(response) => response,
        other => panic!("{other:?}"),
    }
}

#[test]
fn accepts_a_valid_history() {
    assert_findings(&[], |_| {});
    // A set whose requests have an unknown outcome may or may not exist.
    assert_findings(&[], |scenario| {
        scenario.history[6].outcome = Outcome::Unknown("no response".into());
        scenario.history[5].outcome = Outcome::Unknown("no response".into());
        scenario.published.sets.clear();
    });
}

#[test]
fn contents_must_match_the_log() {
    let space = |scenario: &mut Scenario| {
        scenario.published.snapshots[1]
            .space
            .take()
            .expect("the snapshot holds the key space")
    };
    assert_findings(
        &["key k is missing but should be at revision 3, version 2"],
        |scenario| {
            let (revision, _) = space(scenario);
            scenario.published.snapshots[1].space = Some((revision, Vec::new()));
        },
    );
    assert_findings(&["key k is at revision 3"], |scenario| {
        let (revision, mut pairs) = space(scenario);
        pairs[0].value = "other".into();
        scenario.published.snapshots[1].space = Some((revision, pairs));
    });
    assert_findings(&["revision is 3, but the log ends at 2"], |scenario| {
        scenario.log.split_off(&3);
    });
    assert_findings(&["snapshot 1/11: file is truncated"], |scenario| {
        space(scenario);
        scenario.published.snapshots[1].damage = Some("file is truncated".into());
    });
}

#[test]
fn revision_must_match_the_raft_index() {
    // The state is one entry older than its index claims.
    assert_findings(&["has revision 2, but log index 11 had 3"], |scenario| {
        scenario.published.snapshots[0].index = 11;
    });
    // The state is one entry newer.
    assert_findings(
        &["has revision 3, but 3 was requested after log index 10"],
        |scenario| {
            scenario.published.snapshots[1].index = 10;
        },
    );
    // A put may get a lower revision than one that was requested before it.
    assert_findings(
        &["has revision 4, but 4 was requested after log index 11"],
        |scenario| {
            scenario.published.snapshots[1].space = Some((4, vec![pair(4)]));
        },
    );
}

#[test]
fn requests_are_recorded_and_run_once() {
    assert_findings(&["started by request 1 of session 7"], |scenario| {
        scenario.published.snapshots[2].sessions.clear();
    });
    assert_findings(&["started by request 2 of session 7"], |scenario| {
        scenario.published.snapshots[2].jobs.push((7, 2));
    });
    assert_findings(&["one request started the jobs [1, 2]"], |scenario| {
        if let Response::Taken(job) = response_mut(scenario, 2) {
            job.ids.push(2);
        }
    });
    assert_findings(
        &["partition 1 was snapshotted too early, at log index 9"],
        |scenario| {
            if let Response::Taken(job) = response_mut(scenario, 2) {
                job.taken[0].1 = 9;
            }
        },
    );
}

#[test]
fn restored_cluster_matches_its_snapshot_at_a_higher_revision() {
    let restored = |scenario: &mut Scenario, change: fn(&mut RestoredState)| {
        let restored = scenario.published.restored.insert(RestoredState {
            index: 11,
            revision: 1000,
            pairs: vec![pair(3)],
        });
        change(restored);
    };
    assert_findings(&[], |scenario| restored(scenario, |_| {}));
    assert_findings(
        &["cluster: key k is missing but should be at revision 3"],
        |scenario| {
            restored(scenario, |it| it.pairs.clear());
        },
    );
    assert_findings(
        &["revision 3 is not above the snapshot's revision 3"],
        |scenario| {
            restored(scenario, |it| it.revision = 3);
        },
    );
    assert_findings(&["no snapshot exists at log index 12"], |scenario| {
        restored(scenario, |it| it.index = 12);
    });
}

#[test]
fn pinned_and_newest_sets_must_exist() {
    assert_findings(
        &[
            "set 5 is pinned but does not exist",
            "set 5 is the newest but does not exist",
        ],
        |scenario| {
            scenario.published.sets = vec![4];
        },
    );
    assert_findings(&["no snapshot contains the key space"], |scenario| {
        for snapshot in &mut scenario.published.snapshots {
            snapshot.space = None;
        }
    });
}
