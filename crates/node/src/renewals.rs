//! The lease renewals that this node's leaders have acknowledged without logging them.
//!
//! A leader may do that while the renewal lies within the lease's replicated cover. It needs the time of the last
//! one only to end the lease before the cover does. See `docs/design/leases.md`.
//!
//! Invariants:
//!
//! - A renewal is checked against the cover and recorded under one lock, at one reading of the clock. A report that
//!   was taken after the cover stopped admitting renewals is therefore final.
//! - A table answers for the renewals that it has not seen with the time of its own creation. That covers earlier
//!   leaders, and makes it safe to drop a table at any time.

use std::collections::BTreeMap;

use machine::command::LastRenewal;
use machine::record::Space;
use machine::record::lease::Lease;
use machine::record::ownership::Tenure;
use parking_lot::Mutex;
use types::PartitionId;
use types::injected_bug::{self, InjectedBug};
use types::limits::LEASES_RENEWED_IN_MEMORY;

/// Interval at which a table forgets the renewals that have run out.
const PRUNE_INTERVAL_MS: u64 = 10_000;

/// One table for each partition that this node leads.
#[derive(Default)]
pub struct Renewals {
    tables: Mutex<BTreeMap<PartitionId, Table>>,
}

impl Renewals {
    /// Records a renewal of each lease whose cover admits one now, and returns which those are. The leases must have
    /// been read after a ReadIndex of `term`.
    pub(crate) fn renew(
        &self,
        replica: &raft::Replica,
        term: u64,
        space: Space,
        tenure: Tenure,
        leases: &[Option<Lease>],
    ) -> Vec<bool> {
        let renewed = self.with_table(replica, |table| {
            let renew = |lease: &Option<Lease>| {
                table.term == term && lease.is_some_and(|lease| table.renew(space, tenure, &lease))
            };
            leases.iter().map(renew).collect()
        });
        renewed.unwrap_or_else(|| vec![false; leases.len()])
    }

    /// Reports the last renewal of each lease. Returns `None` unless the replica is an established leader.
    pub fn last(
        &self,
        replica: &raft::Replica,
        leases: impl IntoIterator<Item = (Space, i64)>,
    ) -> Option<Vec<LastRenewal>> {
        self.with_table(replica, |table| {
            leases.into_iter().map(|lease| table.last(lease)).collect()
        })
    }

    /// Frees the table of a partition that this node no longer leads.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.tables.lock().remove(&partition);
    }

    fn with_table<T>(&self, replica: &raft::Replica, action: impl FnOnce(&mut Table) -> T) -> Option<T> {
        let mut tables = self.tables.lock();
        let (term, clock_ms) = replica.leader_clock()?;
        let table = tables.entry(replica.partition()).or_default();
        table.advance(term, clock_ms);
        Some(action(table))
    }
}

/// The renewals of one leader. All times are on its partition clock.
#[derive(Default)]
struct Table {
    term: u64,
    created_ms: u64,
    clock_ms: u64,
    pruned_ms: u64,
    renewals: BTreeMap<(Space, i64), Renewal>,
}

#[derive(Default)]
struct Renewal {
    at_ms: u64,
    /// After this, the renewal no longer keeps its lease alive.
    until_ms: u64,
}

impl Table {
    fn advance(&mut self, term: u64, clock_ms: u64) {
        if self.term != term {
            *self = Table {
                term,
                created_ms: clock_ms,
                ..Table::default()
            };
            if injected_bug::is_enabled(InjectedBug::LeaseRenewalForgotten) {
                self.created_ms = 0;
            }
        }
        self.clock_ms = clock_ms;
        if clock_ms >= self.pruned_ms + PRUNE_INTERVAL_MS {
            self.pruned_ms = clock_ms;
            self.renewals.retain(|_, renewal| renewal.until_ms > clock_ms);
        }
    }

    fn renew(&mut self, space: Space, tenure: Tenure, lease: &Lease) -> bool {
        let key = (space, lease.id);
        let has_room = self.renewals.len() < LEASES_RENEWED_IN_MEMORY || self.renewals.contains_key(&key);
        if !has_room || !lease.covers_renewal(tenure.clock_ms(self.clock_ms)) {
            return false;
        }
        let renewal = self.renewals.entry(key).or_default();
        renewal.at_ms = self.clock_ms;
        // The id may have been revoked and granted again with another TTL.
        renewal.until_ms = renewal.until_ms.max(self.clock_ms.saturating_add(lease.ttl_ms()));
        true
    }

    fn last(&self, lease: (Space, i64)) -> LastRenewal {
        let renewal = self.renewals.get(&lease);
        LastRenewal {
            term: self.term,
            renewed_ms: renewal.map_or(self.created_ms, |renewal| renewal.at_ms),
            observed_ms: self.clock_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPACE: Space = Space::PARTITION;

    /// A lease of 20 s whose last logged renewal was at 1 s.
    fn lease(id: i64) -> Lease {
        Lease {
            id,
            ttl_s: 20,
            deadline_ms: 21_000,
            covered: true,
            ..Lease::default()
        }
    }

    #[test]
    fn renewals_are_remembered_until_they_run_out() {
        let mut table = Table::default();
        table.advance(1, 500);
        table.advance(1, 10_999);
        assert!(table.renew(SPACE, Tenure::default(), &lease(1)));
        table.advance(1, 11_000);
        assert!(
            !table.renew(SPACE, Tenure::default(), &lease(1)),
            "the cover is used up"
        );
        table.advance(1, 30_998);
        assert_eq!(table.last((SPACE, 1)).renewed_ms, 10_999);
        table.advance(1, 41_000);
        assert!(table.renewals.is_empty());
    }

    #[test]
    fn a_new_term_assumes_that_every_lease_was_just_renewed() {
        let mut table = Table::default();
        table.advance(1, 2_000);
        assert!(table.renew(SPACE, Tenure::default(), &lease(1)));
        table.advance(3, 9_000);
        table.advance(3, 21_000);
        for id in [1, 2] {
            let last = table.last((SPACE, id));
            assert_eq!((last.term, last.renewed_ms, last.observed_ms), (3, 9_000, 21_000));
        }
    }

    #[test]
    fn a_full_table_renews_only_the_leases_that_it_has() {
        let mut table = Table::default();
        table.advance(1, 2_000);
        let renewed = (1..)
            .take_while(|id| table.renew(SPACE, Tenure::default(), &lease(*id)))
            .count();
        assert_eq!(renewed, LEASES_RENEWED_IN_MEMORY);
        assert!(table.renew(SPACE, Tenure::default(), &lease(1)));
    }
}
