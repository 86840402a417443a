//! Tests of imports. The test replica checks all invariants after each step.

use proptest::prelude::*;

use crate::command::{
    Body, Compact, CompactStep, KeyValue, NamespaceSettings, Restore, RestoreFill, RestoreImport,
    RestoreStep, RestoredLease,
};
use crate::outcome::{Empty, RefusalKind};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::restore::REVISION_JUMP;
use crate::testing::{Replica, SPACE};

fn event(key: &str, revision: i64, version: i64, lease: i64) -> KvRecord {
    let delete = version == 0;
    let kv = KeyValue {
        key: key.to_owned().into(),
        mod_revision: revision,
        create_revision: i64::from(!delete),
        version,
        lease: if delete { 0 } else { lease },
        ..KeyValue::default()
    };
    KvRecord {
        kv,
        delete,
        ..KvRecord::default()
    }
}

fn begin(revision: i64, compact_revision: i64, bump_revision: bool) -> RestoreStep {
    RestoreStep::Import(RestoreImport {
        revision,
        compact_revision,
        bump_revision,
    })
}

/// A step with lease 7 and these events.
fn fill(records: Vec<KvRecord>) -> RestoreStep {
    let leases = vec![RestoredLease {
        id: 7,
        ttl_s: 60,
        remaining_ms: 60_000,
    }];
    RestoreStep::Fill(RestoreFill { leases, records })
}

fn step(token: u64, number: u64, step: RestoreStep) -> Body {
    Body::Restore(Restore {
        token,
        number,
        step: Some(step),
    })
}

fn run(replica: &mut Replica, token: u64, steps: Vec<RestoreStep>) {
    for (number, next) in (0..).zip(steps) {
        assert_eq!(replica.refusal(step(token, number, next)), None);
    }
}

fn metadata(replica: &Replica) -> Namespace {
    kv::namespace(&replica.view, SPACE).unwrap()
}

fn finish_compaction(replica: &mut Replica) {
    while metadata(replica).compaction_pending {
        replica.execute(Body::CompactStep(CompactStep { records: 2 }));
    }
}

fn history() -> Vec<KvRecord> {
    vec![
        event("deleted", 9, 0, 0),
        event("orphan", 8, 1, 99),
        event("leased", 7, 2, 7),
        event("deleted", 6, 1, 7),
        event("leased", 5, 1, 99),
    ]
}

const PUBLISH: RestoreStep = RestoreStep::Publish(Empty {});

#[test]
fn import_keeps_revisions_history_and_leases() {
    let mut replica = Replica::default();
    run(
        &mut replica,
        1,
        vec![begin(9, 5, false), fill(history()), PUBLISH],
    );
    finish_compaction(&mut replica);
    let found = metadata(&replica);
    assert_eq!(
        (found.revision, found.compact_revision, found.keys, found.leases),
        (9, 5, 2, 1)
    );
    let at = |key: &str, revision| {
        crate::record::versions::record_at(&replica.view, SPACE, key.as_bytes(), revision).unwrap()
    };
    assert_eq!(at("leased", 6), Some(event("leased", 5, 1, 99)));
    assert_eq!(at("leased", 9), Some(event("leased", 7, 2, 7)));
    assert_eq!(at("deleted", 8), Some(event("deleted", 6, 1, 7)));
    assert_eq!(at("deleted", 9), None);
    assert_eq!(at("orphan", 9), Some(event("orphan", 8, 1, 0)));
    assert_eq!(replica.put("leased", "new"), 10);
}

#[test]
fn aborted_import_leaves_the_revisions_unused() {
    let mut replica = Replica::default();
    run(
        &mut replica,
        1,
        vec![begin(20, 9, false), fill(history()), RestoreStep::Abort(Empty {})],
    );
    finish_compaction(&mut replica);
    assert_eq!(
        (metadata(&replica).total_bytes, metadata(&replica).leases),
        (0, 0)
    );
    run(
        &mut replica,
        2,
        vec![begin(9, 0, false), fill(history()), PUBLISH],
    );
    assert_eq!(
        (metadata(&replica).revision, metadata(&replica).compact_revision),
        (9, 0)
    );
}

#[test]
fn revision_jumps_on_request_or_if_the_target_was_used() {
    for used in [false, true] {
        let mut replica = Replica::default();
        if used {
            run(&mut replica, 5, vec![begin(3, 3, false), PUBLISH]);
        }
        run(
            &mut replica,
            1,
            vec![begin(9, 0, !used), fill(history()), PUBLISH],
        );
        finish_compaction(&mut replica);
        let found = metadata(&replica);
        let jumped = 9 + REVISION_JUMP as i64;
        assert_eq!(
            (found.revision, found.compact_revision, found.keys),
            (jumped, jumped, 2)
        );
        assert_eq!(found.total_bytes, found.live_bytes);
    }
}

#[test]
fn invalid_steps_are_rejected() {
    let mut replica = Replica::default();
    let invalid = Some(RefusalKind::Invalid);
    assert_eq!(replica.refusal(step(1, 0, begin(9, 10, false))), invalid);
    run(
        &mut replica,
        1,
        vec![begin(9, 0, false), fill(vec![event("a", 5, 1, 0)])],
    );
    for events in [
        vec![event("b", 5, 1, 0)],
        vec![event("b", 3, 1, 0), event("c", 4, 1, 0)],
        vec![event("", 4, 1, 0)],
        vec![event("b", 0, 0, 0)],
        vec![event("b", 4, -1, 0)],
    ] {
        assert_eq!(replica.refusal(step(1, 2, fill(events))), invalid);
    }
    assert_eq!(replica.refusal(step(1, 2, begin(9, 0, false))), invalid);
    replica.execute(Body::NamespaceConfigure(NamespaceSettings {
        quota_bytes: 10,
        ..NamespaceSettings::default()
    }));
    let refused = replica.refusal(step(1, 2, fill(vec![event("b", 4, 1, 0)])));
    assert_eq!(refused, Some(RefusalKind::NoSpace));
}

proptest! {
    #[test]
    fn any_ordered_history_keeps_the_invariants(
        events in prop::collection::vec((0..3u8, 0..2i64, 0..3i64, 6..8i64), 0..20),
        compact_revision in 0..30i64,
    ) {
        let (mut revision, mut records) = (30, Vec::new());
        for (sub, (key, gap, version, lease)) in (0..20).rev().zip(events) {
            revision -= gap;
            records.push(KvRecord { sub, ..event(&key.to_string(), revision, version, lease) });
        }
        let mut steps = vec![begin(30, compact_revision, false)];
        steps.extend(records.chunks(3).map(|chunk| fill(chunk.to_vec())));
        steps.push(PUBLISH);
        let mut replica = Replica::default();
        run(&mut replica, 1, steps);
        finish_compaction(&mut replica);
        replica.execute(Body::Compact(Compact { revision: 30 }));
        finish_compaction(&mut replica);
    }
}
