//! Tests of background work: compaction steps, revision samples and session expiry. Also covers lease id
//! allocation.

use super::*;
use crate::record::session::IDLE_UNIT_MS;
use crate::replay::LINKED_HISTORY_FORMAT;

fn step(replica: &mut Replica, records: u32) -> (bool, u64) {
    match replica.execute(Body::CompactStep(CompactStep { records })) {
        CommandResult::Step(step) => (step.remaining, step.removed),
        other => panic!("{other:?}"),
    }
}

#[test]
fn compaction_step_reports_the_removed_count() {
    let mut replica = Replica::default();
    for _ in 0..3 {
        replica.put("a", "v");
    }
    replica.execute(delete("a", b""));
    replica.put("b", "v");
    replica.execute(Body::Compact(Compact { revision: 6 }));
    // Three puts and the tombstone.
    assert_eq!(step(&mut replica, 100), (false, 4));
    assert_eq!(step(&mut replica, 100), (false, 0));
}

/// Writes two keys three times and then deletes the second. Each half of the batches uses one of the two
/// formats.
fn written(formats: [u32; 2]) -> Replica {
    let mut replica = Replica::default();
    let both = || txn(vec![op(put("a", "v", 0)), op(put("b", "v", 0))]);
    for (format, last) in formats.into_iter().zip([both(), delete("b", b"")]) {
        replica.format = Some(format);
        replica.execute(both());
        replica.execute(last);
    }
    replica
}

/// Back pointers must wait for the new format, because an older build would write different records. They
/// stay on even if a later leader, unaware of the upgrade, writes the old format.
#[test]
fn back_pointers_start_with_the_first_linked_batch() {
    let old = LINKED_HISTORY_FORMAT - 1;
    let new = LINKED_HISTORY_FORMAT;
    for (formats, expected) in [
        ([old, old], [None, None, None, None]),
        ([old, new], [None, None, Some((3, 1)), Some((4, 1))]),
        ([new, old], [None, Some((2, 1)), Some((3, 1)), Some((4, 1))]),
    ] {
        let replica = written(formats);
        let pointers = [(2, 1), (3, 1), (4, 1), (5, 0)].map(|(revision, sub)| {
            let event = record::kv::require_log(&replica.view, SPACE, revision, sub).expect("exists");
            event.previous.map(|position| (position.revision, position.sub))
        });
        assert_eq!(pointers, expected, "{formats:?}");
    }
}

/// A reverse scan costs a seek in every SST of the store.
#[test]
fn compaction_seeks_only_without_a_back_pointer() {
    for (formats, searches) in [([1, 1], 5), ([1, 2], 2), ([2, 2], 0)] {
        let mut replica = written(formats);
        replica.execute(Body::Compact(Compact { revision: 5 }));
        let view = CountingView::new(&replica.view);
        let batch = Batch {
            commands: vec![command(SPACE, Body::CompactStep(CompactStep { records: 0 }))],
            ..Default::default()
        };
        crate::Machine::CORE
            .apply(&view, LogPosition::default(), &batch)
            .expect("memory never fails");
        assert_eq!(view.scans.get(), 1 + searches, "{formats:?}");
        assert_eq!(step(&mut replica, 0), (false, 5));
    }
}

/// The history is three times the byte limit of a step, and is superseded by small records.
#[test]
fn compaction_steps_read_bounded_bytes_and_terminate() {
    let limit = limits::COMPACT_STEP_BYTES as usize;
    let value = "v".repeat(limit / 16);
    let mut replica = Replica::default();
    for n in 0..24 {
        replica.put("same", &value);
        replica.put(&format!("k{n:02}"), &value);
    }
    replica.execute(delete("k", b"l"));
    let revision = replica.put("same", "small");
    replica.execute(Body::Compact(Compact { revision }));
    let mut steps = 0;
    loop {
        let view = CountingView::new(&replica.view);
        let batch = Batch {
            format: BATCH_FORMAT,
            commands: vec![command(SPACE, Body::CompactStep(CompactStep { records: 0 }))],
            ..Default::default()
        };
        crate::Machine::CORE
            .apply(&view, LogPosition::default(), &batch)
            .expect("memory never fails");
        let read_bytes = view.value_bytes.get();
        assert!(read_bytes < 5 * limit / 2, "{read_bytes} bytes in step {steps}");
        steps += 1;
        if !step(&mut replica, 0).0 {
            break;
        }
    }
    assert!((3..20).contains(&steps), "{steps} steps");
    assert_eq!(namespace_info(&replica).total_bytes, "samesmall".len() as u64);
}

/// The invariant check after each batch verifies that no tombstone remains below the compact revision.
#[test]
fn next_compaction_removes_tombstones_at_the_old_compact_revision() {
    let mut replica = Replica::default();
    replica.put("a", "v");
    replica.put("b", "v");
    // One revision: a deletion, then two puts.
    replica.execute(txn(vec![
        op(delete("a", b"")),
        op(put("b", "w", 0)),
        op(put("c", "w", 0)),
    ]));
    replica.put("d", "v");
    for records in 1..8 {
        let mut replica = Replica {
            view: replica.view.clone(),
            ..Replica::default()
        };
        replica.execute(Body::Compact(Compact { revision: 4 }));
        step(&mut replica, records);
        replica.execute(Body::Compact(Compact { revision: 5 }));
        while step(&mut replica, records).0 {}
    }
}

fn samples(replica: &Replica) -> Vec<(u64, i64)> {
    let samples = record::kv::samples(&replica.view, SPACE).expect("memory never fails");
    let samples = samples.samples.iter();
    samples.map(|sample| (sample.clock_ms, sample.revision)).collect()
}

fn retain(replica: &mut Replica, retain_revisions: i64, retain_ms: u64) {
    replica.execute(Body::NamespaceConfigure(NamespaceSettings {
        retain_revisions,
        retain_ms,
        ..Default::default()
    }));
}

/// Samples are spaced so that half of the maximum number spans the retention period.
#[test]
fn sample_interval_follows_the_retention_period() {
    let interval_ms = 5000;
    let mut replica = Replica::default();
    retain(&mut replica, 0, interval_ms * record::kv::MAX_SAMPLES as u64 / 2);
    for at_s in 1..=21 {
        replica.clock_ms = at_s * 1000;
        replica.put("a", "v");
    }
    let expected = [(1000, 2), (6000, 7), (11_000, 12), (16_000, 17), (21_000, 22)];
    assert_eq!(samples(&replica), expected);
    // Samples of compacted revisions are dropped when the next sample is taken.
    replica.execute(Body::Compact(Compact { revision: 12 }));
    replica.clock_ms = 26_000;
    replica.put("a", "v");
    assert_eq!(samples(&replica), [(16_000, 17), (21_000, 22), (26_000, 23)]);
}

#[test]
fn samples_are_halved_at_the_limit() {
    let mut replica = Replica::default();
    retain(&mut replica, 0, 64_000);
    let limit = record::kv::MAX_SAMPLES as u64;
    for at_s in 1..=limit {
        replica.clock_ms = at_s * 1000;
        replica.put("a", "v");
    }
    assert_eq!(samples(&replica).len() as u64, limit);
    replica.clock_ms = (limit + 1) * 1000;
    replica.put("a", "v");
    let kept = samples(&replica);
    assert_eq!(kept.len() as u64, limit / 2 + 1);
    assert_eq!(kept[..3], [(1000, 2), (3000, 4), (5000, 6)]);
}

#[test]
fn auto_compaction_allows_ten_percent_slack() {
    let mut replica = Replica::default();
    retain(&mut replica, 20, 0);
    let targets = |replica: &Replica| {
        record::kv::auto_compaction_targets(&replica.view, 0).expect("memory never fails")
    };
    for _ in 1..22 {
        replica.put("a", "v");
    }
    assert_eq!(targets(&replica), [], "22 revisions");
    replica.put("a", "v");
    assert_eq!(targets(&replica), [(SPACE, 3)], "20 of 23 are retained");
    replica.execute(Body::Compact(Compact { revision: 3 }));
    replica.put("a", "v");
    assert_eq!(targets(&replica), [], "21 more");
}

#[test]
fn idle_sessions_expire_in_bounded_steps() {
    let mut replica = Replica::default();
    let open = |client_id| Command {
        client_id,
        ..command(SPACE, Body::SessionOpen(SessionOpen {}))
    };
    replica.clock_ms = 3 * IDLE_UNIT_MS + 7;
    replica.batch((1..=600).map(open).collect());
    replica.clock_ms += IDLE_UNIT_MS;
    let expire = |replica: &mut Replica| {
        let idle_since_ms = replica.clock_ms;
        match replica.execute(Body::SessionExpire(SessionExpire { idle_since_ms })) {
            CommandResult::Step(step) => (step.remaining, step.removed),
            other => panic!("{other:?}"),
        }
    };
    let all = [(true, 256), (true, 256), (false, 88), (false, 0)];
    assert_eq!(all.map(|_| expire(&mut replica)), all);
    replica.batch((1..=256).map(open).collect());
    replica.clock_ms += 1;
    assert_eq!(expire(&mut replica), (false, 256));
}

/// The invariant check after each batch verifies that no reply outlives the window.
#[test]
fn replies_are_cached_only_within_the_window() {
    let window = record::session::REPLY_WINDOW;
    let mut replica = Replica::default();
    let send = |replica: &mut Replica, seq, body| {
        let sent = Command {
            client_id: 9,
            seq,
            ..command(SPACE, body)
        };
        replica.reply(sent)
    };
    send(&mut replica, 0, Body::SessionOpen(SessionOpen {}));
    let kept = |replica: &Replica| {
        let reply = |seq: &u64| record::session::reply(&replica.view, SPACE, 9, *seq);
        (1..=2 * window)
            .filter(|seq| reply(seq).expect("memory never fails").is_some())
            .collect::<Vec<_>>()
    };
    for seq in 1..=window {
        send(&mut replica, seq, put("a", "v", 0));
        assert_eq!(kept(&replica), (1..=seq).collect::<Vec<_>>());
    }
    send(&mut replica, window + 1, put("a", "v", 0));
    assert_eq!(kept(&replica), (2..=window + 1).collect::<Vec<_>>());
    // Unused sequence numbers leave the window too.
    send(&mut replica, window + 10, put("a", "v", 0));
    let used = (11..=window + 1).chain([window + 10]);
    assert_eq!(kept(&replica), used.collect::<Vec<_>>());
}

#[test]
fn allocated_lease_ids_are_positive_and_unique() {
    let allocate =
        |replica: &mut Replica| match replica.execute(Body::LeaseGrant(LeaseGrant { id: 0, ttl_s: 9 })) {
            CommandResult::Lease(lease) => lease.id,
            other => panic!("{other:?}"),
        };
    let mut replica = Replica::default();
    let ids: Vec<i64> = (0..20).map(|_| allocate(&mut replica)).collect();
    assert!(ids.iter().all(|id| *id > 0), "{ids:?}");
    assert_eq!(namespace_info(&replica).leases, 20, "all different");
    // An id that a client has chosen is skipped.
    let mut other = Replica::default();
    let body = Body::LeaseGrant(LeaseGrant { id: ids[0], ttl_s: 9 });
    assert_eq!(other.refusal(body), None);
    assert_eq!(allocate(&mut other), ids[1]);
}

#[test]
fn expired_lease_limit_applies_across_key_spaces() {
    let mut replica = Replica::default();
    let other = Space::new(types::Slot(4), SPACE.namespace);
    for space in [SPACE, other] {
        for id in [7, 8, 9] {
            replica.reply(command(
                space,
                Body::LeaseGrant(LeaseGrant { id, ttl_s: 10 - id }),
            ));
        }
    }
    let expired = |limit| {
        let expired = record::lease::expired(&replica.view, 2500, limit).expect("memory never fails");
        expired
            .iter()
            .map(|expired| (expired.space.slot.0, expired.id, expired.deadline_ms))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        expired(9),
        [(3, 8, 2000), (3, 9, 2000), (4, 8, 2000), (4, 9, 2000)]
    );
    assert_eq!(expired(3), [(3, 8, 2000), (3, 9, 2000), (4, 8, 2000)]);
    assert_eq!(expired(2), [(3, 8, 2000), (3, 9, 2000)]);
    assert_eq!(record::lease::next_deadline(&replica.view), Ok(Some(2000)));
    let QueryResult::Leases(list) = replica.query(QueryKind::Leases(Empty {})) else {
        panic!("expected a lease list")
    };
    assert_eq!(list.ids, [8, 9, 7], "earliest deadline first");
}

#[test]
fn writing_an_identical_record_is_no_change() {
    let mut replica = Replica::default();
    retain(&mut replica, 5, 0);
    retain(&mut replica, 5, 0);
    let changed: Vec<_> = replica.outcome.changes.iter().map(|change| &change.key).collect();
    assert_eq!(changed, [&record::state::state_key()]);
    let overlay = crate::overlay::Overlay::new(&replica.view);
    let (key, value) = replica.view.iter().next().expect("not empty");
    overlay
        .put(key.clone(), value.clone())
        .expect("memory never fails");
    assert_eq!(overlay.finish(5), (Vec::new(), 5));
}
