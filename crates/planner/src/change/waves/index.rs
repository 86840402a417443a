//! What a leader keeps of a component's waves between passes, so that it derives only the shards that may have changed.
//!
//! Each sum is stored with everything that it depends on, besides a shard's own records and hosts. If any of that differs, it
//! is built again from all shards, by the same code.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::policy::Wave;

use super::Waves;
use super::members::{Extent, Scope, ShardReader};
use super::quota::{Claim, Quota};
use super::tally::Tally;
use crate::services::HostView;
use crate::sum::SumTree;

/// The index of each component, by name.
pub(crate) type WaveIndex = BTreeMap<String, ComponentIndex>;

/// The index of one component.
#[derive(Debug, Default)]
pub(crate) struct ComponentIndex {
    scope: Option<Scope>,
    extents: SumTree<Extent>,
    terms: Option<Terms>,
    quotas: Vec<Quota>,
    tallies: SumTree<Tally>,
}

/// What [`Waves::assign`] reads, besides the scope and the cutoffs.
#[derive(Debug, PartialEq)]
struct Terms {
    /// The rules of each track, its current wave, and whether that is approved.
    tracks: Vec<(Vec<Wave>, usize, bool)>,
    desired: usize,
    is_returning: bool,
    reloads_secrets: bool,
    is_paused: bool,
    is_due: bool,
    is_blocked: bool,
}

impl ComponentIndex {
    /// Returns the extent of the plan, given the shards that have `changed` since the last call.
    pub(super) fn measure(&mut self, reader: &ShardReader<'_>, changed: &BTreeSet<u32>) -> Extent {
        let mut numbers = changed.clone();
        if self.scope != Some(reader.scope) {
            *self = ComponentIndex {
                scope: Some(reader.scope),
                ..ComponentIndex::default()
            };
            numbers = reader.numbers().collect();
        }
        let extents = numbers.into_iter().map(|number| (number, reader.extent(number)));
        self.extents.update(extents);
        self.extents.total().clone()
    }

    /// Fills in the cutoffs and the tally of `waves`, and which shards they affect.
    pub(super) fn assign(&mut self, waves: &mut Waves<'_>, hosts: &HostView, changed: &BTreeSet<u32>) {
        let tracks = waves
            .tracks()
            .map(|track| (track.rules.to_vec(), track.current, track.is_approved));
        let terms = Some(Terms {
            tracks: tracks.collect(),
            desired: waves.desired,
            is_returning: waves.reader.is_returning,
            reloads_secrets: waves.reloads_secrets,
            is_paused: waves.is_paused,
            is_due: waves.is_due,
            is_blocked: waves.extent.first_failed_switchover.0.is_some(),
        });
        let mut pending = changed.clone();
        if self.terms != terms {
            self.terms = terms;
            self.quotas.clear();
            self.tallies = SumTree::default();
            pending = waves.reader.numbers().collect();
        }
        let mut tallies = BTreeMap::new();
        while let Some(number) = pending.pop_first() {
            let mut compete = |index: usize, places: usize, claims: &[Claim]| {
                self.quotas
                    .resize_with(self.quotas.len().max(index + 1), Quota::default);
                self.quotas[index].replace(number, claims, places, &mut pending);
                self.quotas[index].cutoff()
            };
            let mut shard = waves.reader.read(number);
            // One that is gone, or not desired, has no members and so withdraws all its claims.
            waves.assign(
                shard.as_mut().unwrap_or(&mut super::Shard::empty(number)),
                &mut compete,
            );
            tallies.insert(number, waves.count(number, shard.as_ref(), hosts));
        }
        waves.affected = tallies.keys().copied().collect();
        self.tallies.update(tallies);
        waves.tally = self.tallies.total().clone();
        waves
            .tally
            .tracks
            .resize(waves.tracks().count(), Default::default());
        waves.cutoffs = self.quotas.iter().map(Quota::cutoff).collect();
    }
}
