//! A copy has what its source has, as far as it is not compacted; nobody sees half of it; no step counts twice.

use super::*;
use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::record::kv::{self, Pair};
use crate::record::lease as leases;
use crate::testing::refusal_of;

/// In another cluster, where others write to [`SPACE`].
const TARGET: Space = Space {
    slot: Slot(9),
    namespace: NamespaceId(7),
};
const TOKEN: u64 = 5;

/// All steps of a copy.
fn steps(source: &Machine, token: u64) -> Vec<Restore> {
    let copy = SpaceCopy::new(&source.view, SPACE, token).expect("memory never fails");
    let mut copy = copy.expect("it is open");
    std::iter::from_fn(|| copy.step(&source.view).expect("memory never fails")).collect()
}

fn at_target(machine: &mut Machine, body: Body) -> Done {
    machine.reply(command(TARGET, body)).done.expect("always done")
}

/// Takes a step; the refusal, if it is one.
fn take(machine: &mut Machine, step: &Restore) -> Option<RefusalKind> {
    refusal_of(&at_target(machine, Body::Restore(step.clone())))
}

/// Everything that a key space has of keys.
fn records(machine: &Machine, space: Space) -> Vec<(Kind, Vec<(Bytes, Bytes)>)> {
    let kinds = [Kind::Head, Kind::Version, Kind::Log, Kind::Attachment];
    let of = |kind| {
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
    kinds.map(of).into()
}

/// The same of a copy, whose pairs name no change before them: history stays behind.
fn copied(machine: &Machine) -> Vec<(Kind, Vec<(Bytes, Bytes)>)> {
    let mut all = records(machine, SPACE);
    let of_pairs = all
        .iter_mut()
        .filter(|(kind, _)| matches!(kind, Kind::Head | Kind::Log));
    for (_, value) in of_pairs.flat_map(|(_, records)| records) {
        let mut pair: Pair = crate::record::decode("a pair", value.clone()).expect("readable");
        pair.previous = None;
        *value = crate::record::encode(&pair);
    }
    all
}

/// Leases with what is left of them.
fn left(machine: &Machine, space: Space) -> Vec<(i64, i64, u64)> {
    let clock_ms = state::read(&machine.view).expect("memory never fails").clock_ms;
    let mut ids = leases::ids(&machine.view, space).expect("memory never fails");
    ids.sort_unstable();
    let of = |id| {
        let lease = leases::read(&machine.view, space, id)
            .expect("memory never fails")
            .expect("listed");
        (id, lease.ttl_s, lease.deadline_ms.saturating_sub(clock_ms))
    };
    ids.into_iter().map(of).collect()
}

fn numbers(machine: &Machine) -> kv::Namespace {
    kv::namespace(&machine.view, TARGET).expect("memory never fails")
}

/// Removes what a restore has left.
fn clear(machine: &mut Machine) {
    for _ in 0..1000 {
        match at_target(machine, Body::CompactStep(CompactStep { records: 2 })) {
            Done::Step(step) if step.remaining => {}
            Done::Step(_) => return,
            other => panic!("{other:?}"),
        }
    }
    panic!("it does not end");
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
    // With a byte that is escaped in some of the records.
    format!("k\0{key}")
}

/// A machine with a history. Some keys are in one revision with others, some hang on a lease.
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
                machine.done(put(&key_of(key), "v", lease));
                revision += 1;
            }
            Write::Two(a, b) if a != b => {
                let op = |key| match put(&key_of(key), "both", 0) {
                    Body::Put(put) => RequestOp {
                        operation: Some(Operation::Put(put)),
                    },
                    other => panic!("{other:?}"),
                };
                let success = vec![op(a), op(b)];
                machine.done(Body::Txn(TxnRequest {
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
                machine.done(Body::DeleteRange(request));
            }
            Write::Compact(back) => drop(machine.done(Body::Compact(Compact {
                revision: revision - back,
            }))),
            Write::CompactStep => drop(machine.done(Body::CompactStep(CompactStep { records: 2 }))),
            Write::Wait(ms) => machine.clock_ms += ms,
        }
    }
    machine.done(Body::Tick(Tick {}));
    machine
}

proptest! {
    /// Restored in place and compacted, or copied: it comes to the same. Steps may come again, and late.
    #[test]
    fn a_copy_has_what_a_compaction_leaves(
        writes in prop::collection::vec(write(), 0..40),
        again in prop::collection::vec(0usize..5, 5),
    ) {
        let source = source(&writes);
        let steps = steps(&source, TOKEN);
        let mut target = Machine::default();
        target.put("others", "write");
        for (n, step) in steps.iter().enumerate() {
            prop_assert_eq!(take(&mut target, step), None);
            target.clock_ms += 1_000 * u64::from(n < 3);
            for late in again.iter().filter(|late| **late <= n) {
                prop_assert_eq!(take(&mut target, &steps[*late]), None);
                prop_assert_eq!(target.outcome.changes.len(), 1, "only the clock: {}", late);
            }
        }
        let (held, revision) = (left(&source, SPACE), numbers(&target).revision);
        let mut expected = restored(source);
        compact(&mut expected);
        prop_assert_eq!(records(&target, TARGET), copied(&expected));
        prop_assert_eq!(left(&target, TARGET), held);
        let reply = target.reply(command(TARGET, put("k", "next", 0)));
        prop_assert_eq!((reply.revision, revision > REVISIONS as i64), (revision + 1, true));
    }

    /// Given up at any point, and begun by another.
    #[test]
    fn what_is_given_up_leaves_nothing(writes in prop::collection::vec(write(), 0..20), until in 1usize..5) {
        let source = source(&writes);
        let (first, second) = (steps(&source, TOKEN), steps(&source, TOKEN + 1));
        let mut target = Machine::default();
        for step in &first[..until.min(first.len() - 1)] {
            prop_assert_eq!(take(&mut target, step), None);
        }
        prop_assert_eq!(take(&mut target, &second[0]), Some(RefusalKind::Restoring));
        let give_up = Restore { token: TOKEN, number: 0, step: Some(RestoreStep::GiveUp(Default::default())) };
        prop_assert_eq!(take(&mut target, &give_up), None);
        prop_assert_eq!(take(&mut target, &second[0]), Some(RefusalKind::Restoring));
        prop_assert_eq!(take(&mut target, &first[until]), Some(RefusalKind::Stale));
        clear(&mut target);
        prop_assert!(records(&target, TARGET).iter().all(|(_, records)| records.is_empty()));
        prop_assert_eq!(left(&target, TARGET), vec![]);
        for step in &second {
            prop_assert_eq!(take(&mut target, step), None);
            // Both come too late.
            prop_assert_eq!(take(&mut target, &first[until]), Some(RefusalKind::Stale));
            prop_assert_eq!(take(&mut target, &give_up), None);
        }
        let restored = kv::namespace(&target.view, TARGET).expect("memory never fails");
        prop_assert!(restored.restoring().is_none());
        prop_assert_eq!(records(&target, TARGET)[0].1.len(), pairs(&source).len());
    }
}

#[test]
fn nobody_is_served_before_all_is_there() {
    let mut machine = source(&[Write::Put(1, true)]);
    let steps = steps(&machine, TOKEN);
    let ask = |machine: &Machine| {
        let query = crate::Query {
            slot: u32::from(TARGET.slot.0),
            namespace: TARGET.namespace.0,
            ask: Some(Ask::Namespace(Default::default())),
            clock_ms: 0,
        };
        match crate::answer(&machine.view, &query)
            .expect("memory never fails")
            .told
        {
            Some(Told::Namespace(info)) => Ok(info.keys),
            Some(Told::Refused(refusal)) => Err(refusal.kind()),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ask(&machine), Ok(0));
    for step in &steps {
        assert_eq!(take(&mut machine, step), None);
        let open = matches!(step.step, Some(RestoreStep::Publish(_)));
        let told = [&machine.outcome.events[..]].concat();
        assert_eq!(told.iter().any(|told| told.cut && told.namespace == 7), open);
        let written = refusal_of(&at_target(&mut machine, put("k", "v", 0)));
        match open {
            true => assert_eq!((ask(&machine), written), (Ok(2), None)),
            false => assert_eq!(
                (ask(&machine), written),
                (Err(RefusalKind::Restoring), Some(RefusalKind::Restoring))
            ),
        }
        assert_eq!(machine.refusal(put("beside", "it", 0)), None);
    }
}

#[test]
fn a_silent_restore_is_told_and_one_that_is_over_is_not() {
    let mut machine = source(&[Write::Put(1, false)]);
    let steps = steps(&machine, TOKEN);
    let silent = |machine: &Machine, ms| {
        let clock_ms = machine.clock_ms + ms;
        kv::abandoned(&machine.view, clock_ms).expect("memory never fails")
    };
    assert_eq!(take(&mut machine, &steps[0]), None);
    assert_eq!(silent(&machine, limits::RESTORE_SILENT_MS - 1), vec![]);
    assert_eq!(silent(&machine, limits::RESTORE_SILENT_MS), vec![(TARGET, TOKEN)]);
    let due = |machine: &Machine| {
        let due = leases::due(&machine.view, u64::MAX / 2, 100).expect("memory never fails");
        due.iter().filter(|lease| lease.space == TARGET).count()
    };
    for step in &steps[1..] {
        assert_eq!(due(&machine), 0);
        assert_eq!(take(&mut machine, step), None);
    }
    assert_eq!((silent(&machine, u64::MAX / 2), due(&machine)), (vec![], 2));
}

#[test]
fn what_is_there_is_not_covered() {
    let mut machine = source(&[]);
    let steps = steps(&machine, TOKEN);
    at_target(&mut machine, put("mine", "v", 0));
    assert_eq!(take(&mut machine, &steps[0]), Some(RefusalKind::AlreadyExists));
    let half = SpaceCopy::new(&machine.view, SPACE, TOKEN).expect("memory never fails");
    assert!(half.is_some());
}

#[test]
fn what_does_not_agree_is_refused_as_a_whole() {
    let begin = Restore {
        token: TOKEN,
        number: 0,
        step: Some(RestoreStep::Begin(RestoreBegin { revision: 10 })),
    };
    let pair = |key: &str, mod_revision, sub, lease| Pair {
        kv: KeyValue {
            key: key.to_owned().into(),
            create_revision: 1,
            mod_revision,
            version: 1,
            lease,
            ..KeyValue::default()
        },
        sub,
        ..Pair::default()
    };
    let linked = Pair {
        previous: Some(pair("a", 2, 0, 0).place()),
        ..pair("z", 9, 0, 0)
    };
    let deleted = Pair {
        delete: true,
        ..pair("z", 9, 0, 0)
    };
    let mut machine = Machine::default();
    assert_eq!(take(&mut machine, &begin), None);
    let fill = |number, pairs, leases| Restore {
        token: TOKEN,
        number,
        step: Some(RestoreStep::Fill(RestoreFill { leases, pairs })),
    };
    let lease = RestoredLease {
        id: 3,
        ttl_s: 10,
        remaining_ms: 5,
    };
    let first = fill(1, vec![pair("a", 2, 0, 3), pair("b", 2, 1, 0)], vec![lease]);
    assert_eq!(take(&mut machine, &first), None);
    for pairs in [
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
        let step = fill(2, pairs, Vec::new());
        assert_eq!(take(&mut machine, &step), Some(RefusalKind::Invalid), "{step:?}");
    }
    let none = RestoredLease { id: 0, ..lease };
    let step = fill(2, Vec::new(), vec![none]);
    assert_eq!(take(&mut machine, &step), Some(RefusalKind::Invalid));
    assert_eq!(
        take(&mut machine, &fill(3, Vec::new(), Vec::new())),
        Some(RefusalKind::Stale)
    );
    assert_eq!((numbers(&machine).keys, numbers(&machine).leases), (2, 1));
}
