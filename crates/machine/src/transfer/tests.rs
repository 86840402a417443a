//! Moves slots between two replicas, in the order in which the leader of the source would.

use types::{NamespaceId, PartitionId, Slot};

use super::*;
use crate::command::{
    Body, Command, DeleteRangeRequest, LastRenewal, LeaseExpire, LeaseGrant, LeaseIds, SessionOpen,
    TransferBegin, TransferClear, TransferCommand, TransferFill, TransferStep,
};
use crate::outcome::{CommandResult, Empty, RefusalKind};
use crate::query::{LeaseQuery, QueryKind, QueryResult};
use crate::record::meta::{ClusterMap, Location, SlotMap};
use crate::record::slot_set::all_slots;
use crate::record::{Space, kv, lease};
use crate::restore::{locate_slots, partition};
use crate::testing::{Replica, SPACE, command, put, refusal_of};

mod decisions;

/// A key space in the source that never moves, and one in the target.
const STAYING: Space = Space {
    slot: Slot(9),
    namespace: NamespaceId(7),
};
const RESIDENT: Space = Space {
    slot: Slot(3000),
    namespace: NamespaceId(8),
};

fn moving() -> SlotSet {
    (0..5).map(Slot).collect()
}

fn step(replica: &mut Replica, epoch: u64, step: TransferStep) -> Option<RefusalKind> {
    let step = Some(step);
    let body = Body::Transfer(TransferCommand { epoch, step });
    refusal_of(&replica.reply(command(Space::PARTITION, body)).result.unwrap())
}

fn records(replica: &Replica) -> Vec<(Bytes, Bytes)> {
    let moved = replica.view.iter().filter(|(key, _)| moving().contains_key(key));
    moved.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn is_served(replica: &mut Replica) -> bool {
    let is_read = !matches!(
        replica.query(QueryKind::Namespace(Empty {})),
        QueryResult::Refused(_)
    );
    let request = DeleteRangeRequest {
        key: "missing".into(),
        ..Default::default()
    };
    assert_eq!(
        replica.refusal(Body::DeleteRange(request)),
        (!is_read).then_some(RefusalKind::Moved)
    );
    is_read
}

fn clear(replica: &mut Replica) {
    while ownership::read(&replica.view).unwrap().clear_from.is_some() {
        assert_eq!(
            step(replica, 0, TransferStep::Clear(TransferClear::default())),
            None
        );
    }
}

/// Two partitions, and what the source's leader keeps during an attempt.
struct Move {
    source: Replica,
    target: Replica,
    epoch: u64,
    copy: SlotCopy,
    base_hash: u128,
    steps: u64,
}

impl Move {
    fn new() -> Move {
        let mut source = Replica::default();
        let mut target = Replica::default();
        source.reply(command(STAYING, put("staying", "1", 0)));
        target.reply(command(RESIDENT, put("resident", "1", 0)));
        Move {
            source,
            target,
            epoch: 0,
            copy: SlotCopy::new(&moving()),
            base_hash: 0,
            steps: 0,
        }
    }

    fn request(mapped: std::ops::Range<u16>) -> TransferBegin {
        TransferBegin {
            slots: moving(),
            mapped: mapped.map(Slot).collect(),
        }
    }

    fn begin(&mut self) {
        self.epoch += 1;
        let receive = TransferStep::Receive(Move::request(2048..4096));
        assert_eq!(step(&mut self.target, self.epoch, receive), None);
        let send = TransferStep::Send(Move::request(0..2048));
        assert_eq!(step(&mut self.source, self.epoch, send), None);
        self.source.put("before the hash", "1");
        let mut hash = BaseHash::new(&self.source.view, self.epoch).unwrap();
        self.base_hash = std::iter::repeat_with(|| hash.step(&self.source.view).unwrap())
            .find_map(|sum| sum)
            .unwrap();
        self.copy = SlotCopy::new(&moving());
        self.steps = 0;
    }

    fn write(&mut self, commands: Vec<Command>) {
        self.source.batch(commands);
        for change in &self.source.outcome.changes {
            if moving().contains_key(&change.key) {
                self.copy.mark_changed(change.key.clone());
            }
        }
    }

    /// Every step is sent twice.
    fn copy_step(&mut self) {
        let fill = TransferFill {
            number: self.steps,
            records: self.copy.step(&self.source.view).unwrap(),
        };
        for _ in 0..2 {
            assert_eq!(
                step(&mut self.target, self.epoch, TransferStep::Fill(fill.clone())),
                None
            );
        }
        self.steps += 1;
    }

    fn freeze_and_verify(&mut self) -> Option<RefusalKind> {
        assert_eq!(
            step(&mut self.source, self.epoch, TransferStep::Freeze(Empty {})),
            None
        );
        while !self.copy.is_complete() {
            self.copy_step();
        }
        let verify = verification(&self.source.view, self.epoch, self.base_hash).unwrap();
        step(&mut self.target, self.epoch, TransferStep::Verify(verify))
    }

    fn settle(&mut self, has_moved: bool) {
        for replica in [&mut self.source, &mut self.target] {
            assert_eq!(step(replica, self.epoch, TransferStep::Settle(has_moved)), None);
            clear(replica);
        }
    }

    fn complete(&mut self) {
        self.begin();
        assert_eq!(self.freeze_and_verify(), None);
        self.settle(true);
    }

    fn reverse(&mut self) {
        std::mem::swap(&mut self.source, &mut self.target);
    }
}

#[test]
fn records_that_change_during_the_copy_arrive_byte_for_byte() {
    let mut moved = Move::new();
    let large = "x".repeat(MOVE_STEP_BYTES / 3);
    for number in 0..12 {
        moved.source.put(&format!("key-{number:02}"), &large);
    }
    let deleted = Space::new(Slot(1), NamespaceId(5));
    moved
        .source
        .reply(command(deleted, Body::NamespaceDelete(Empty {})));
    moved.begin();
    let mut round = 0;
    while !moved.copy.has_scanned() {
        moved.copy_step();
        round += 1;
        let delete = DeleteRangeRequest {
            key: format!("key-{round:02}").into(),
            ..Default::default()
        };
        moved.write(vec![
            command(SPACE, put("key-00", &round.to_string(), 0)),
            command(SPACE, Body::DeleteRange(delete)),
            command(STAYING, put("staying", "2", 0)),
            Command {
                client_id: round,
                ..command(SPACE, Body::SessionOpen(SessionOpen {}))
            },
        ]);
    }
    assert!(round > 2);
    assert!(is_served(&mut moved.source) && !is_served(&mut moved.target));
    assert_eq!(moved.freeze_and_verify(), None);
    assert!(!is_served(&mut moved.source) && !is_served(&mut moved.target));
    let frozen = records(&moved.source);
    moved.settle(true);

    assert!(!is_served(&mut moved.source) && is_served(&mut moved.target));
    assert_eq!(
        (records(&moved.source), records(&moved.target)),
        (Vec::new(), frozen)
    );
    assert!(kv::namespace(&moved.target.view, deleted).unwrap().deleted);
    assert_eq!(state::read(&moved.target.view).unwrap().sessions, round);
    assert!(
        kv::head(&moved.source.view, STAYING, b"staying")
            .unwrap()
            .is_some()
    );
    assert!(
        kv::head(&moved.target.view, RESIDENT, b"resident")
            .unwrap()
            .is_some()
    );
}

#[test]
fn throttled_steps_remove_the_moved_records_a_few_at_a_time() {
    let mut moved = Move::new();
    for number in 0..300 {
        moved.source.put(&format!("key-{number}"), "1");
    }
    moved.begin();
    assert_eq!(moved.freeze_and_verify(), None);
    assert_eq!(step(&mut moved.source, 1, TransferStep::Settle(true)), None);
    let before = records(&moved.source).len();
    let throttled = TransferStep::Clear(TransferClear { is_throttled: true });
    assert_eq!(step(&mut moved.source, 0, throttled), None);
    assert_eq!(before - records(&moved.source).len(), 250);
    clear(&mut moved.source);
    assert_eq!(records(&moved.source), []);
}

#[test]
fn missed_change_fails_the_verification() {
    let mut moved = Move::new();
    moved.begin();
    moved.copy_step();
    moved.source.put("unnoticed", "1");
    assert_eq!(moved.freeze_and_verify(), Some(RefusalKind::Invalid));
    let activate = TransferStep::Settle(true);
    assert_eq!(step(&mut moved.target, 1, activate), Some(RefusalKind::Invalid));
}

#[test]
fn aborted_attempt_leaves_nothing_and_its_late_steps_are_refused() {
    let mut moved = Move::new();
    moved.begin();
    assert_eq!(moved.freeze_and_verify(), None);
    moved.settle(false);
    assert!(is_served(&mut moved.source) && !is_served(&mut moved.target));
    assert_eq!(records(&moved.target), []);
    let stale = Some(RefusalKind::Stale);
    assert_eq!(step(&mut moved.source, 1, TransferStep::Freeze(Empty {})), stale);
    assert_eq!(
        step(&mut moved.target, 1, TransferStep::Receive(Move::request(0..0))),
        stale
    );
    moved.complete();
    assert_eq!(step(&mut moved.target, 1, TransferStep::Settle(false)), None);
    assert!(is_served(&mut moved.target));
}

#[test]
fn replica_that_has_not_seen_the_slot_arrive_refuses_queries() {
    let query = crate::Query {
        slot: SPACE.slot.0.into(),
        namespace: SPACE.namespace.0,
        slot_epoch: 1,
        ..Default::default()
    };
    let mut moved = Move::new();
    assert_eq!(query.tenure(&moved.target.view), Ok(None));
    moved.complete();
    assert!(query.tenure(&moved.target.view).unwrap().is_some());
}

fn remaining_ms(replica: &Replica) -> i64 {
    let query = LeaseQuery {
        id: 4,
        ..Default::default()
    };
    match replica.query(QueryKind::Lease(query)) {
        QueryResult::Lease(lease) => lease.remaining_ms,
        other => panic!("{other:?}"),
    }
}

fn advance(replica: &mut Replica, by_ms: u64) {
    replica.clock_ms += by_ms;
    replica.batch(Vec::new());
}

#[test]
fn lease_keeps_its_remaining_time_on_any_clock_and_while_frozen() {
    for (source_ms, target_ms) in [(1_000, 9_000_000), (9_000_000, 1_000)] {
        let mut moved = Move::new();
        advance(&mut moved.source, source_ms);
        advance(&mut moved.target, target_ms);
        moved
            .source
            .execute(Body::LeaseGrant(LeaseGrant { id: 4, ttl_s: 60 }));
        advance(&mut moved.source, 10_000);
        moved.begin();
        assert_eq!(moved.freeze_and_verify(), None);
        advance(&mut moved.source, 500_000);
        moved.settle(false);
        assert_eq!(remaining_ms(&moved.source), 50_000);

        moved.complete();
        advance(&mut moved.target, 10_000);
        assert_eq!(remaining_ms(&moved.target), 40_000);
        moved.reverse();
        moved.complete();
        let due = |by_ms| lease::expired(&moved.target.view, moved.target.clock_ms + by_ms, 9).unwrap();
        assert_eq!((due(39_999).len(), due(40_000).len()), (0, 1));
    }
}

#[test]
fn new_owner_allows_for_renewals_from_the_memory_of_the_old_one() {
    let mut moved = Move::new();
    moved
        .source
        .execute(Body::LeaseGrant(LeaseGrant { id: 4, ttl_s: 60 }));
    let renewal = LeaseIds {
        ids: vec![4],
        covered: true,
    };
    moved.source.execute(Body::LeaseRenew(renewal));
    advance(&mut moved.source, 20_000);
    moved.complete();
    advance(&mut moved.target, 45_000);
    let generation = lease::read(&moved.target.view, SPACE, 4)
        .unwrap()
        .unwrap()
        .generation;
    let renewed = LastRenewal {
        term: 1,
        renewed_ms: 0,
        observed_ms: moved.target.clock_ms,
    };
    let expiry = LeaseExpire {
        id: 4,
        generation,
        renewed: Some(renewed),
    };
    assert_eq!(
        moved.target.execute(Body::LeaseExpire(expiry)),
        CommandResult::Empty(Empty {})
    );
    assert_eq!(remaining_ms(&moved.target), 15_000);
}

/// The map of two partitions, before or after attempt 1 has moved the slots.
fn map(has_moved: bool) -> ClusterMap {
    let before = SlotMap::spread(2);
    let after = Location {
        partition: PartitionId(2),
        epoch: 1,
    };
    let locate = |slot| {
        let moved = (has_moved && moving().contains(slot)).then_some(after);
        moved.or(before.locate(slot)).unwrap()
    };
    ClusterMap {
        slots: SlotMap::collect(locate),
        ..ClusterMap::default()
    }
}

fn restore(replica: &mut Replica, map: &ClusterMap, id: u32, lost: &SlotSet) -> Result<(), ViewError> {
    let jump = types::epoch::RestoreJump { from: 1, to: 2 };
    let changes = partition(&replica.view, map, PartitionId(id), lost, jump)?;
    replica.view.commit(&changes);
    clear(replica);
    Ok(())
}

#[test]
fn restore_in_the_middle_of_a_move_follows_the_map() {
    for has_moved in [false, true] {
        let mut moved = Move::new();
        moved.begin();
        assert_eq!(moved.freeze_and_verify(), None);
        for (replica, id) in [(&mut moved.source, 1), (&mut moved.target, 2)] {
            restore(replica, &map(has_moved), id, &SlotSet::default()).unwrap();
            let is_owner = has_moved == (id == 2);
            assert_eq!(is_served(replica), is_owner);
            assert_eq!(
                kv::head(&replica.view, SPACE, b"before the hash")
                    .unwrap()
                    .is_some(),
                is_owner
            );
        }
    }
}

#[test]
fn restore_never_serves_a_partial_copy() {
    let mut moved = Move::new();
    moved.begin();
    moved.copy_step();
    let error = restore(&mut moved.target, &map(true), 2, &SlotSet::default()).unwrap_err();
    assert!(error.to_string().contains("slots 0-4"), "{error}");
    restore(&mut moved.target, &map(true), 2, &moving()).unwrap();
    assert_eq!(records(&moved.target), []);
    assert!(is_served(&mut moved.target));
}

#[test]
fn recovery_picks_the_newest_complete_copy_whatever_the_map_says() {
    let read = |replica: &Replica| ownership::read(&replica.view).unwrap();
    let mut moved = Move::new();
    moved.begin();
    let sending = read(&moved.source);
    let receiving = read(&moved.target);
    assert_eq!(moved.freeze_and_verify(), None);
    let received = read(&moved.target);
    let mut aborted = Replica {
        view: moved.source.view.clone(),
        ..Replica::default()
    };
    step(&mut aborted, 1, TransferStep::Settle(false));
    moved.settle(true);
    let released = read(&moved.source);
    let active = read(&moved.target);
    let none = SlotSet::default;
    for (has_moved, source, target, owner, lost, outdated) in [
        (false, &sending, &active, 2, none(), none()),
        (false, &read(&aborted), &received, 1, none(), none()),
        (true, &sending, &receiving, 1, none(), moving()),
        (true, &released, &received, 2, none(), moving()),
        (true, &released, &receiving, 2, moving(), none()),
    ] {
        let mut map = map(has_moved);
        let holding = |id: PartitionId, slot| if id.0 == 1 { source } else { target }.holding(slot);
        let losses = locate_slots(&mut map, &[PartitionId(1), PartitionId(2)], holding);
        assert_eq!(
            (map.partition_of(SPACE.slot).0, losses.lost, losses.outdated),
            (owner, lost, outdated)
        );
        let mut others = all_slots().filter(|slot| !moving().contains(*slot));
        assert!(others.all(|slot| map.partition_of(slot).0 == 1 + u32::from(slot.0 >= 2048)));
    }
}
