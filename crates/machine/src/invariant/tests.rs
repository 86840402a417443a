//! Tests that each invariant check detects corruption.

use crate::MemView;
use crate::command::{Body, Compact, DeleteRangeRequest, LeaseGrant};
use crate::record::key::{self, Kind};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::lease::Deadline;
use crate::record::session::{REPLY_WINDOW, Session};
use crate::record::versions::Version;
use crate::record::{Space, encode};
use crate::testing::{Replica, SPACE, command, put};

mod map;
mod snapshots;

fn replica() -> Replica {
    let mut replica = Replica::default();
    replica.execute(Body::LeaseGrant(LeaseGrant { id: 4, ttl_s: 60 }));
    replica.execute(put("a", "1", 4));
    replica.put("b", "1");
    replica.put("a", "2");
    replica.reply(crate::Command {
        client_id: 5,
        ..command(SPACE, Body::SessionOpen(crate::command::SessionOpen {}))
    });
    replica
}

/// Whether the check reports a violation containing `text`.
fn found(view: &MemView, text: &str) -> bool {
    let violations = crate::Machine::CORE.check(view).expect("readable");
    violations.iter().any(|violation| violation.contains(text))
}

/// Checks that `valid` has no violations, and that overwriting one record causes one containing `text`.
fn check(valid: &MemView, key: bytes::Bytes, value: bytes::Bytes, text: &str) {
    assert_eq!(
        crate::Machine::CORE.check(valid).expect("readable"),
        Vec::<String>::new()
    );
    let mut corrupt = valid.clone();
    corrupt.put(key.clone(), value);
    let violations = crate::Machine::CORE.check(&corrupt).expect("readable");
    assert!(
        found(&corrupt, text),
        "{key:02x?} corrupted, but {text:?} not in {violations:?}"
    );
}

#[test]
fn detects_any_missing_record() {
    let valid = replica().view;
    let keys: Vec<_> = valid.iter().map(|(key, _)| key.clone()).collect();
    assert!(keys.len() > 10);
    for key in keys {
        let mut corrupt = valid.clone();
        corrupt.remove(&key);
        let violations = crate::Machine::CORE.check(&corrupt).expect("readable");
        let kind = key[key::PREFIX_BYTES - 1];
        // The loss of these records shows only in the state hash.
        let least = if kind == Kind::Samples as u8 || kind == Kind::State as u8 {
            1
        } else {
            2
        };
        assert!(
            violations.len() >= least,
            "{key:02x?} removed, but the only violations are {violations:?}"
        );
    }
}

#[test]
fn detects_wrong_records() {
    let valid = replica().view;
    let cases = [
        (
            key::single(SPACE, Kind::Namespace),
            encode(&Namespace {
                revision: 4,
                keys: 2,
                ..Default::default()
            }),
        ),
        (
            key::version(SPACE, b"b", 3),
            encode(&Version {
                sub: 1,
                ..Default::default()
            }),
        ),
        (key::attachment(SPACE, 4, b"b"), bytes::Bytes::new()),
        (key::deadline(SPACE, 1, 4), bytes::Bytes::new()),
        (key::numbers(SPACE, Kind::SessionIdle, 9, 5), bytes::Bytes::new()),
        (key::number(Space::PARTITION, Kind::Node, 1), bytes::Bytes::new()),
    ];
    for (key, value) in cases {
        let mut corrupt = valid.clone();
        corrupt.put(key.clone(), value);
        let violations = crate::Machine::CORE.check(&corrupt).expect("readable");
        assert!(
            violations.len() >= 2,
            "{key:02x?} corrupted, but the only violations are {violations:?}"
        );
    }
}

#[test]
fn violation_list_is_bounded() {
    let mut corrupt = replica().view;
    for deadline_ms in 1..400 {
        corrupt.put(key::deadline(SPACE, deadline_ms, 4), bytes::Bytes::new());
    }
    assert_eq!(crate::Machine::CORE.check(&corrupt).expect("readable").len(), 300);
}

#[test]
fn detects_impossible_revisions() {
    let valid = replica().view;
    let metadata = kv::namespace(&valid, SPACE).expect("readable");
    for (revision, compact_revision) in [(4, 5), (0, 0)] {
        let wrong = Namespace {
            revision,
            compact_revision,
            ..metadata.clone()
        };
        let key = key::single(SPACE, Kind::Namespace);
        check(&valid, key, encode(&wrong), "impossible revisions");
    }
}

#[test]
fn detects_misplaced_log_record() {
    let valid = replica().view;
    let event = kv::require_log(&valid, SPACE, 3, 0).expect("readable");
    let misplaced = |revision, sub| (key::log(SPACE, revision, sub), encode(&event));
    for (key, value) in [misplaced(3, 1), misplaced(2, 0)] {
        check(&valid, key, value, "mismatched contents");
    }
    let mut late = event.clone();
    late.kv.mod_revision = 5;
    check(
        &valid,
        key::log(SPACE, 5, 0),
        encode(&late),
        "mismatched contents",
    );
}

#[test]
fn detects_wrong_back_pointer() {
    let valid = replica().view;
    // "a" was written at 2 and 4, "b" at 3.
    let mut event = kv::require_log(&valid, SPACE, 4, 0).expect("readable");
    event.previous = Some(kv::EventPosition { revision: 3, sub: 0 });
    check(
        &valid,
        key::log(SPACE, 4, 0),
        encode(&event),
        "follows EventPosition { revision: 2",
    );
}

#[test]
fn detects_unrecorded_gap_in_the_index() {
    let mut replica = replica();
    replica.execute(Body::DeleteRange(DeleteRangeRequest {
        key: "b".into(),
        ..Default::default()
    }));
    let mut event = kv::require_log(&replica.view, SPACE, 5, 0).expect("readable");
    event.gap_created = None;
    check(
        &replica.view,
        key::log(SPACE, 5, 0),
        encode(&event),
        "misstates the gap",
    );
}

#[test]
fn detects_head_with_wrong_key_or_tombstone() {
    let valid = replica().view;
    let head = kv::head(&valid, SPACE, b"b").expect("readable").expect("exists");
    let mut other = head.clone();
    other.kv.key = "a".into();
    let deleted = KvRecord { delete: true, ..head };
    for wrong in [other, deleted] {
        let message = format!(
            "the head of {:?} has mismatched contents",
            bytes::Bytes::from("b")
        );
        check(&valid, key::head(SPACE, b"b"), encode(&wrong), &message);
    }
}

#[test]
fn detects_versions_that_survived_compaction() {
    let mut replica = replica();
    replica.execute(Body::DeleteRange(DeleteRangeRequest {
        key: "b".into(),
        ..Default::default()
    }));
    // "a" was written at 2 and 4, "b" at 3 and deleted at 5.
    let finished = |revision| Namespace {
        compact_revision: revision,
        ..kv::namespace(&replica.view, SPACE).expect("readable")
    };
    let key = key::single(SPACE, Kind::Namespace);
    let kept = |name: &'static str| format!("{:?} still has versions", bytes::Bytes::from(name));
    for (revision, a, b) in [(3, false, false), (4, true, false), (5, true, true)] {
        let mut corrupt = replica.view.clone();
        corrupt.put(key.clone(), encode(&finished(revision)));
        assert_eq!(found(&corrupt, &kept("a")), a, "compacted at {revision}");
        assert_eq!(found(&corrupt, &kept("b")), b, "compacted at {revision}");
    }
    // No tombstone may remain below the compact revision.
    replica.put("c", "1");
    replica.execute(Body::Compact(Compact { revision: 6 }));
    replica.execute(Body::CompactStep(crate::command::CompactStep { records: 100 }));
    let tombstone = KvRecord {
        kv: crate::command::KeyValue {
            key: "b".into(),
            mod_revision: 5,
            ..Default::default()
        },
        delete: true,
        ..Default::default()
    };
    check(
        &replica.view,
        key::log(SPACE, 5, 0),
        encode(&tombstone),
        &kept("b"),
    );
}

#[test]
fn detects_stale_deadline_entry() {
    let valid = replica().view;
    for (deadline_ms, generation) in [(60_000, 2), (60_001, 1)] {
        let key = key::deadline(SPACE, deadline_ms, 4);
        check(&valid, key, encode(&Deadline { generation }), "is stale");
    }
}

#[test]
fn detects_attachment_to_missing_lease() {
    let valid = replica().view;
    let key = key::attachment(SPACE, 9, b"b");
    check(&valid, key, bytes::Bytes::new(), "refers to missing lease");
}

#[test]
fn detects_reply_outside_the_session_window() {
    let mut valid = replica().view;
    let last_seq = REPLY_WINDOW + 10;
    let stored = crate::record::session::read(&valid, SPACE, 5).expect("readable");
    let session = Session {
        last_seq,
        ..stored.expect("opened")
    };
    valid.put(key::number(SPACE, Kind::Session, 5), encode(&session));
    for (seq, outlived) in [(10, true), (11, false), (last_seq, false), (last_seq + 1, true)] {
        let mut view = valid.clone();
        view.put(
            key::numbers(SPACE, Kind::SessionReply, 5, seq),
            bytes::Bytes::new(),
        );
        assert_eq!(
            found(&view, "outlived its session's window"),
            outlived,
            "reply {seq}"
        );
    }
}
