//! Renewals of several leases in one command, and the index entries that they leave in place.

use super::*;
use crate::command::LastRenewal;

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
    match replica.execute(Body::LeaseRenew(LeaseIds {
        ids: ids.to_vec(),
        covered: false,
    })) {
        CommandResult::Renewed(renewed) => renewed.ttls_s,
        other => panic!("{other:?}"),
    }
}

/// Runs one round of expiry, as the leader does. Returns the number of commands and the leases that remain.
fn expire(replica: &mut Replica, clock_ms: u64) -> (usize, Vec<i64>) {
    replica.clock_ms = clock_ms;
    let due = record::lease::expired(&replica.view, clock_ms, 9).unwrap();
    for record::lease::DeadlineEntry { id, generation, .. } in due.iter().copied() {
        replica.execute(Body::LeaseExpire(LeaseExpire {
            id,
            generation,
            renewed: None,
        }));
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
    replica.execute(Body::LeaseExpire(LeaseExpire {
        id: 1,
        generation: 1,
        renewed: None,
    }));
    assert_eq!(replica.outcome.changes.len(), 1);
}

/// Lease 1 with a covering renewal at 2 s: its deadline is at 12 s, and its cover at 18 s.
fn covered() -> Replica {
    let mut replica = replica();
    replica.execute(Body::LeaseRevoke(LeaseId { id: 2 }));
    replica.clock_ms = 2_000;
    replica.execute(Body::LeaseRenew(LeaseIds {
        ids: vec![1],
        covered: true,
    }));
    replica
}

fn stored(replica: &Replica) -> Option<record::lease::Lease> {
    record::lease::read(&replica.view, SPACE, 1).unwrap()
}

/// Applies an expiry at `clock_ms`, and returns the cover that is left.
fn report(replica: &mut Replica, clock_ms: u64, last: LastRenewal) -> Option<u64> {
    replica.clock_ms = clock_ms;
    replica.execute(Body::LeaseExpire(LeaseExpire {
        id: 1,
        generation: 1,
        renewed: Some(last),
    }));
    stored(replica).map(|lease| lease.cover_ms())
}

fn last(renewed_ms: u64, observed_ms: u64) -> LastRenewal {
    LastRenewal {
        term: 1,
        renewed_ms,
        observed_ms,
    }
}

#[test]
fn a_cover_admits_renewals_from_memory_for_half_a_ttl() {
    assert!(!stored(&replica()).unwrap().covers_renewal(0));
    let lease = stored(&covered()).unwrap();
    assert_eq!((lease.deadline_ms, lease.cover_ms()), (12_000, 18_000));
    assert!(lease.covers_renewal(6_999) && !lease.covers_renewal(7_000));
}

#[test]
fn a_covered_lease_ends_one_ttl_after_its_last_renewal() {
    assert_eq!(report(&mut covered(), 12_000, last(0, 12_000)), None);

    let mut replica = covered();
    assert_eq!(report(&mut replica, 12_000, last(6_000, 12_000)), Some(16_000));
    assert_eq!(expire(&mut replica, 15_999), (0, vec![1]));
    assert_eq!(expire(&mut replica, 16_000), (1, vec![]));
}

#[test]
fn no_election_extends_a_lease_beyond_its_cover() {
    let mut replica = covered();
    for elected_ms in [12_000, 15_000, 17_999] {
        assert_eq!(
            report(&mut replica, elected_ms, last(elected_ms, elected_ms)),
            Some(18_000)
        );
    }
    assert_eq!(report(&mut replica, 18_000, last(18_000, 18_000)), None);
}

#[test]
fn an_outdated_report_leaves_the_cover() {
    let other_term = LastRenewal {
        term: 2,
        ..last(0, 12_000)
    };
    for outdated in [other_term, last(0, 11_999)] {
        let mut replica = covered();
        assert_eq!(report(&mut replica, 12_000, outdated), Some(18_000));
        assert_eq!(expire(&mut replica, 17_999), (1, vec![1]));
        assert_eq!(expire(&mut replica, 18_000), (1, vec![]));
    }
}

#[test]
fn every_kind_of_logged_renewal_keeps_the_cover() {
    let mut replica = covered();
    assert_eq!(renew(&mut replica, 13_000, &[1]), [10]);
    assert_eq!(stored(&replica).unwrap().cover_ms(), 29_000);
    replica.clock_ms = 24_000;
    replica.execute(Body::LeaseKeepAlive(LeaseId { id: 1 }));
    assert_eq!(stored(&replica).unwrap().cover_ms(), 40_000);
    assert_eq!(renew(&mut replica, 40_000, &[1]), [0]);
}
