//! Renewals of several leases in one command, and the index entries that they leave in place.

use super::*;

/// A replica with leases 1 and 2, whose deadline is at 10 s.
fn replica() -> Replica {
    let mut replica = Replica::default();
    for id in [1, 2] {
        replica.execute(Body::LeaseGrant(LeaseGrant { id, ttl_s: 10 }));
    }
    replica
}

fn renew(replica: &mut Replica, clock_ms: u64, ids: &[i64]) -> Vec<i64> {
    replica.clock_ms = clock_ms;
    match replica.execute(Body::LeaseRenew(LeaseIds { ids: ids.to_vec() })) {
        CommandResult::Renewed(renewed) => renewed.ttls_s,
        other => panic!("{other:?}"),
    }
}

/// Runs one round of expiry, as the leader does. Returns the number of commands and the leases that remain.
fn expire(replica: &mut Replica, clock_ms: u64) -> (usize, Vec<i64>) {
    replica.clock_ms = clock_ms;
    let due = record::lease::expired(&replica.view, clock_ms, 9).unwrap();
    for record::lease::DeadlineEntry { id, generation, .. } in due.iter().copied() {
        replica.execute(Body::LeaseExpire(LeaseExpire { id, generation }));
    }
    (due.len(), record::lease::ids(&replica.view, SPACE).unwrap())
}

#[test]
fn unknown_and_overdue_leases_do_not_fail_the_others() {
    let mut replica = replica();
    assert_eq!(renew(&mut replica, 1_000, &[1, 7, 1]), [10, 0, 10]);
    assert_eq!(renew(&mut replica, 10_000, &[2, 1]), [0, 10]);
}

#[test]
fn a_renewal_writes_one_record_until_half_of_the_ttl_has_passed() {
    let mut replica = replica();
    // Each batch also writes the state record.
    for (clock_ms, changes) in [(1_000, 2), (5_000, 2), (5_001, 4), (6_000, 2)] {
        renew(&mut replica, clock_ms, &[1]);
        assert_eq!(replica.outcome.changes.len(), changes, "at {clock_ms}");
    }
}

#[test]
fn a_lease_with_a_stale_index_entry_expires_exactly_at_its_deadline() {
    let mut replica = replica();
    renew(&mut replica, 3_000, &[1]);
    assert_eq!(expire(&mut replica, 9_999), (0, vec![2, 1]));
    assert_eq!(expire(&mut replica, 10_000), (2, vec![1]));
    assert_eq!(expire(&mut replica, 12_999), (0, vec![1]));
    assert_eq!(expire(&mut replica, 13_000), (1, vec![]));
}

#[test]
fn an_expiry_that_was_proposed_before_a_renewal_has_no_effect() {
    let mut replica = replica();
    renew(&mut replica, 9_999, &[1]);
    replica.clock_ms = 10_000;
    replica.execute(Body::LeaseExpire(LeaseExpire { id: 1, generation: 1 }));
    assert_eq!(replica.outcome.changes.len(), 1);
}
