//! Compares what the planner has kept up to date with what a new one would derive.

use std::collections::BTreeSet;

use super::agenda::Agenda;
use super::occupancy::Occupancy;
use super::order::Directives;
use super::summary;
use crate::census::Census;
use crate::change::WaveIndex;
use crate::driver::{Pass, Snapshot};
use crate::services::HostView;

/// Larger services are not checked, because a debug build could no longer keep up with them.
const MAX_INSTANCES: usize = 2000;

/// Panics if anything differs.
pub(super) fn against_recomputation(
    pass: &Pass<'_>,
    agenda: &Agenda,
    occupancy: &Occupancy,
    hosts: &HostView,
) {
    let Snapshot {
        all, spec, now_ms, ..
    } = pass.snapshot;
    if all.instances.len() > MAX_INSTANCES {
        return;
    }
    let census = Census::of(all, spec);
    let kept = pass.snapshot.census;
    assert_eq!(
        Vec::from_iter(kept.components()),
        Vec::from_iter(census.components())
    );
    let snapshot = Snapshot {
        census: &census,
        ..pass.snapshot
    };
    let mut status = summary::health(snapshot);
    let fresh = Pass::begin(
        snapshot,
        hosts,
        &mut WaveIndex::new(),
        &BTreeSet::new(),
        &mut status,
    );
    let directives = Directives::new(snapshot, &fresh.changes);
    for group in all.groups.values() {
        assert!(
            agenda.is_sound(group, &directives, now_ms),
            "group {} has missed its directive",
            group.id
        );
        assert_eq!(
            pass.changes.holds(Some(group), false),
            fresh.changes.holds(Some(group), false)
        );
    }
    // These depend on reports, and one that has just arrived counts as a change only in the next pass.
    let is_same = pass.gates == fresh.gates && occupancy.matches(all, spec, hosts);
    assert!(
        is_same || hosts.has_newer_reports(),
        "outdated {:?} or {occupancy:?}; expected {:?}",
        pass.gates,
        fresh.gates
    );
}
