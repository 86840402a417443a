//! Tests that a restored key space equals its compacted source, is never visible in part, and applies each
//! step once.

mod in_place;

use super::*;
use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::record::kv::{self, KvRecord};
use crate::record::lease as leases;
use crate::testing::refusal_of;

/// The key space to restore into. [`SPACE`] stands for other tenants of the target cluster.
const TARGET: Space = Space {
    slot: Slot(9),
    namespace: NamespaceId(7),
};
const TOKEN: u64 = 5;

/// Returns all steps of a copy.
fn steps(source: &Machine, token: u64) -> Vec<Restore> {
    let copy = SpaceCopy::new(&source.view, SPACE, token).expect("memory never fails");
    let mut copy = copy.expect("the source is open");
    std::iter::from_fn(|| copy.step(&source.view).expect("memory never fails")).collect()
}

fn at_target(machine: &mut Machine, body: Body) -> CommandResult {
    machine
        .reply(command(TARGET, body))
        .result
        .expect("a reply has a result")
}

/// Applies a step and returns the kind of refusal, if any.
fn apply_step(machine: &mut Machine, step: &Restore) -> Option<RefusalKind> {
    refusal_of(&at_target(machine, Body::Restore(step.clone())))
}

/// All of a key space's records that concern keys.
fn records(machine: &Machine, space: Space) -> Vec<(Kind, Vec<(Bytes, Bytes)>)> {
    let kinds = [Kind::Head, Kind::Version, Kind::Log, Kind::Attachment];
    let scan_family = |kind| {
        let (from, to) = key::family(space, kind);
        let mut found = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            let key = Bytes::copy_from_slice(&key[key::PREFIX_BYTES..]);
            found.push((key, Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        };
        machine
            .view
            .scan(&from, &to, false, visit)
            .expect("memory never fails");
        (kind, found)
    };
    kinds.map(scan_family).into()
}

/// The records expected in a copy of [`SPACE`]: the same, but with all values, without back pointers, and all indexed.
fn copied(machine: &Machine) -> Vec<(Kind, Vec<(Bytes, Bytes)>)> {
    let mut all = records(machine, SPACE);
    let kv_families = all
        .iter_mut()
        .filter(|(kind, _)| matches!(kind, Kind::Head | Kind::Log));
    for (_, value) in kv_families.flat_map(|(_, records)| records) {
        let mut pair = kv::decode_head(&machine.view, SPACE, value).expect("readable");
        pair.unlink();
        *value = crate::record::encode(&pair);
    }
    let index_entry = |(_, head): &(Bytes, Bytes)| {
        let head = kv::decode_head(&machine.view, SPACE, head).expect("readable");
        let entry_key = key::version(SPACE, &head.kv.key, head.kv.mod_revision);
        (
            entry_key.slice(key::PREFIX_BYTES..),
            crate::record::encode(&head.version()),
        )
    };
    all[1].1 = all[0].1.iter().map(index_entry).collect();
    all
}

/// Each lease as `(id, ttl_s, remaining_ms)`.
fn remaining_leases(machine: &Machine, space: Space) -> Vec<(i64, i64, u64)> {
    let clock_ms = state::read(&machine.view).expect("memory never fails").clock_ms;
    let mut ids = leases::ids(&machine.view, space).expect("memory never fails");
    ids.sort_unstable();
    let read_by_id = |id| {
        let lease = leases::read(&machine.view, space, id)
            .expect("memory never fails")
            .expect("listed");
        (id, lease.ttl_s, lease.deadline_ms.saturating_sub(clock_ms))
    };
    ids.into_iter().map(read_by_id).collect()
}

fn target_metadata(machine: &Machine) -> kv::Namespace {
    kv::namespace(&machine.view, TARGET).expect("memory never fails")
}

/// Runs cleanup steps until an aborted restore's data is removed.
fn clear(machine: &mut Machine) {
    for _ in 0..1000 {
        match at_target(machine, Body::CompactStep(CompactStep { records: 2 })) {
            CommandResult::Step(step) if step.remaining => {}
            CommandResult::Step(_) => return,
            other => panic!("{other:?}"),
        }
    }
    panic!("cleanup does not terminate");
}

#[derive(Debug, Clone)]
enum Write {
    Put(u8, bool),
    Two(u8, u8),
    Delete(u8),
    Compact(i64),
    CompactStep,
    Wait(u64),
}

fn write() -> impl Strategy<Value = Write> {
    prop_oneof![
        6 => (0u8..6, any::<bool>()).prop_map(|(key, leased)| Write::Put(key, leased)),
        2 => (0u8..6, 0u8..6).prop_map(|(a, b)| Write::Two(a, b)),
        2 => (0u8..6).prop_map(Write::Delete),
        1 => (0i64..6).prop_map(Write::Compact),
        1 => Just(Write::CompactStep),
        1 => (0u64..9_000).prop_map(Write::Wait),
    ]
}

fn key_of(key: u8) -> String {
    // Contains a byte that version keys escape.
    format!("k\0{key}")
}

/// A replica with a history in which some keys share a revision and some are attached to a lease.
fn source(writes: &[Write]) -> Machine {
    let mut machine = Machine {
        clock_ms: 70_000,
        ..Machine::default()
    };
    let lease = grant(&mut machine);
    grant(&mut machine);
    let mut revision = 1;
    for write in writes {
        match *write {
            Write::Put(key, leased) => {
                let lease = if leased { lease } else { 0 };
                machine.execute(put(&key_of(key), "v", lease));
                revision += 1;
            }
            Write::Two(a, b) if a != b => {
                let large = "v".repeat(kv::LARGE_VALUE_BYTES);
                let op = |key| match put(&key_of(key), &large, 0) {
                    Body::Put(put) => RequestOp {
                        operation: Some(Operation::Put(put)),
                    },
                    other => panic!("{other:?}"),
                };
                let success = vec![op(a), op(b)];
                machine.execute(Body::Txn(TxnRequest {
                    success,
                    ..Default::default()
                }));
                revision += 1;
            }
            Write::Two(..) => {}
            Write::Delete(key) => {
                let key = key_of(key).into();
                let request = DeleteRangeRequest {
                    key,
                    ..Default::default()
                };
                machine.execute(Body::DeleteRange(request));
            }
            Write::Compact(revisions_ago) => drop(machine.execute(Body::Compact(Compact {
                revision: revision - revisions_ago,
            }))),
            Write::CompactStep => drop(machine.execute(Body::CompactStep(CompactStep { records: 2 }))),
            Write::Wait(ms) => machine.clock_ms += ms,
        }
    }
    machine.execute(Body::Tick(Tick {}));
    machine
}

proptest! {
    /// A copy equals a cluster restore followed by compaction, even if steps are repeated or delayed.
    #[test]
    fn copy_equals_the_compacted_source(
        writes in prop::collection::vec(write(), 0..40),
        again in prop::collection::vec(0usize..5, 5),
    ) {
        let source = source(&writes);
        let steps = steps(&source, TOKEN);
        let mut target = Machine::default();
        target.put("others", "write");
        for (n, step) in steps.iter().enumerate() {
            prop_assert_eq!(apply_step(&mut target, step), None);
            target.clock_ms += 1_000 * u64::from(n < 3);
            for late in again.iter().filter(|late| **late <= n) {
                prop_assert_eq!(apply_step(&mut target, &steps[*late]), None);
                prop_assert_eq!(target.outcome.changes.len(), 1, "only the state record changes: {}", late);
            }
        }
        let (held, revision) = (remaining_leases(&source, SPACE), target_metadata(&target).revision);
        let mut expected = restored(source);
        compact(&mut expected);
        prop_assert_eq!(records(&target, TARGET), copied(&expected));
        prop_assert_eq!(remaining_leases(&target, TARGET), held);
        let reply = target.reply(command(TARGET, put("k", "next", 0)));
        prop_assert_eq!((reply.revision, revision > REVISION_JUMP as i64), (revision + 1, true));
    }

    /// A restore can be aborted at any point and followed by another.
    #[test]
    fn aborted_restore_leaves_no_records(writes in prop::collection::vec(write(), 0..20), until in 1usize..5) {
        let source = source(&writes);
        let (first, second) = (steps(&source, TOKEN), steps(&source, TOKEN + 1));
        let mut target = Machine::default();
        for step in &first[..until.min(first.len() - 1)] {
            prop_assert_eq!(apply_step(&mut target, step), None);
        }
        prop_assert_eq!(apply_step(&mut target, &second[0]), Some(RefusalKind::Restoring));
        let give_up = Restore { token: TOKEN, number: 0, step: Some(RestoreStep::Abort(Default::default())) };
        prop_assert_eq!(apply_step(&mut target, &give_up), None);
        prop_assert_eq!(apply_step(&mut target, &second[0]), Some(RefusalKind::Restoring));
        prop_assert_eq!(apply_step(&mut target, &first[until]), Some(RefusalKind::Stale));
        clear(&mut target);
        prop_assert!(records(&target, TARGET).iter().all(|(_, records)| records.is_empty()));
        prop_assert_eq!(remaining_leases(&target, TARGET), vec![]);
        for step in &second {
            prop_assert_eq!(apply_step(&mut target, step), None);
            // Late commands of the aborted restore have no effect.
            prop_assert_eq!(apply_step(&mut target, &first[until]), Some(RefusalKind::Stale));
            prop_assert_eq!(apply_step(&mut target, &give_up), None);
        }
        let restored = kv::namespace(&target.view, TARGET).expect("memory never fails");
        prop_assert!(restored.restoring().is_none());
        prop_assert_eq!(records(&target, TARGET)[0].1.len(), all_kvs(&source).len());
    }
}

#[test]
fn clients_are_rejected_until_publish() {
    let mut machine = source(&[Write::Put(1, true)]);
    let steps = steps(&machine, TOKEN);
    let count_keys = |machine: &Machine| {
        let query = crate::Query {
            slot: u32::from(TARGET.slot.0),
            namespace: TARGET.namespace.0,
            kind: Some(QueryKind::Namespace(Default::default())),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        match crate::execute_query(&machine.view, &query)
            .expect("memory never fails")
            .result
        {
            Some(QueryResult::Namespace(info)) => Ok(info.keys),
            Some(QueryResult::Refused(refusal)) => Err(refusal.kind()),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(count_keys(&machine), Ok(0));
    for step in &steps {
        assert_eq!(apply_step(&mut machine, step), None);
        let open = matches!(step.step, Some(RestoreStep::Publish(_)));
        let events = [&machine.outcome.events[..]].concat();
        assert_eq!(
            events
                .iter()
                .any(|events| events.prev_kvs_omitted && events.namespace == 7),
            open
        );
        let written = refusal_of(&at_target(&mut machine, put("k", "v", 0)));
        if open {
            assert_eq!((count_keys(&machine), written), (Ok(2), None))
        } else {
            assert_eq!(
                (count_keys(&machine), written),
                (Err(RefusalKind::Restoring), Some(RefusalKind::Restoring))
            )
        }
        assert_eq!(machine.refusal(put("beside", "it", 0)), None);
    }
}

#[test]
fn only_unfinished_restores_time_out() {
    let mut machine = source(&[Write::Put(1, false)]);
    let steps = steps(&machine, TOKEN);
    let timed_out = |machine: &Machine, ms| {
        let clock_ms = machine.clock_ms + ms;
        kv::abandoned_restores(&machine.view, clock_ms).expect("memory never fails")
    };
    assert_eq!(apply_step(&mut machine, &steps[0]), None);
    assert_eq!(timed_out(&machine, limits::RESTORE_IDLE_TIMEOUT_MS - 1), vec![]);
    assert_eq!(
        timed_out(&machine, limits::RESTORE_IDLE_TIMEOUT_MS),
        vec![(TARGET, TOKEN)]
    );
    let due = |machine: &Machine| {
        let due = leases::expired(&machine.view, u64::MAX / 2, 100).expect("memory never fails");
        due.iter().filter(|lease| lease.space == TARGET).count()
    };
    for step in &steps[1..] {
        assert_eq!(due(&machine), 0);
        assert_eq!(apply_step(&mut machine, step), None);
    }
    assert_eq!((timed_out(&machine, u64::MAX / 2), due(&machine)), (vec![], 2));
}

#[test]
fn restore_into_a_nonempty_key_space_is_rejected() {
    let mut machine = source(&[]);
    let steps = steps(&machine, TOKEN);
    at_target(&mut machine, put("mine", "v", 0));
    assert_eq!(
        apply_step(&mut machine, &steps[0]),
        Some(RefusalKind::AlreadyExists)
    );
    let half = SpaceCopy::new(&machine.view, SPACE, TOKEN).expect("memory never fails");
    assert!(half.is_some());
}

#[test]
fn inconsistent_step_is_rejected_atomically() {
    let begin = Restore {
        token: TOKEN,
        number: 0,
        step: Some(RestoreStep::Begin(RestoreBegin { revision: 10 })),
    };
    let pair = |key: &str, mod_revision, sub, lease| KvRecord {
        kv: KeyValue {
            key: key.to_owned().into(),
            create_revision: 1,
            mod_revision,
            version: 1,
            lease,
            ..KeyValue::default()
        },
        sub,
        ..KvRecord::default()
    };
    let linked = KvRecord {
        previous: Some(pair("a", 2, 0, 0).position()),
        ..pair("z", 9, 0, 0)
    };
    let deleted = KvRecord {
        delete: true,
        ..pair("z", 9, 0, 0)
    };
    let mut machine = Machine::default();
    assert_eq!(apply_step(&mut machine, &begin), None);
    let fill = |number, kvs, leases| Restore {
        token: TOKEN,
        number,
        step: Some(RestoreStep::Fill(RestoreFill { leases, records: kvs })),
    };
    let lease = RestoredLease {
        id: 3,
        ttl_s: 10,
        remaining_ms: 5,
    };
    let first = fill(1, vec![pair("a", 2, 0, 3), pair("b", 2, 1, 0)], vec![lease]);
    assert_eq!(apply_step(&mut machine, &first), None);
    for kvs in [
        vec![pair("", 3, 0, 0)],
        vec![pair("a", 3, 0, 0)],
        vec![pair("c", 2, 1, 0)],
        vec![pair("d", 3, 0, 0), pair("c", 4, 0, 0)],
        vec![pair("c", 3, 0, 0), pair("d", 3, 0, 0)],
        vec![pair("c", 0, 0, 0)],
        vec![pair("c", i64::MAX, 0, 0)],
        vec![pair("c", 3, 0, 4)],
        vec![pair("c", 3, 0, 0), deleted],
        vec![linked],
    ] {
        let step = fill(2, kvs, Vec::new());
        assert_eq!(
            apply_step(&mut machine, &step),
            Some(RefusalKind::Invalid),
            "{step:?}"
        );
    }
    let none = RestoredLease { id: 0, ..lease };
    let step = fill(2, Vec::new(), vec![none]);
    assert_eq!(apply_step(&mut machine, &step), Some(RefusalKind::Invalid));
    assert_eq!(
        apply_step(&mut machine, &fill(3, Vec::new(), Vec::new())),
        Some(RefusalKind::Stale)
    );
    assert_eq!(
        (target_metadata(&machine).keys, target_metadata(&machine).leases),
        (2, 1)
    );
}
