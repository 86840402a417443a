//! Assigns the instances of an update or a restart to waves, and decides which of them are held.
//!
//! The plan stores which waves are open, and they define the *exposure*. Membership is derived: a wave of a given size takes
//! the instances that have the target first, so it never grows, whatever has failed over or been replaced since it began.
//! If it loses one, another takes its place.
//!
//! A shard is derived on demand, from its own records (`members`) and the cutoffs of the quotas for which shards compete
//! (`quota`, `assign`). The gates read sums over all shards (`tally`). `index` keeps the quotas and the sums between passes.

mod assign;
mod index;
mod members;
mod quota;
mod tally;

use std::borrow::Cow;
use std::collections::BTreeSet;

use service_machine::change::{ChangePlan, DesiredState, PlanState};
use service_machine::spec::Mode;
use service_machine::workload::Component;
use service_machine::{Group, GroupId, ServiceRecords, Spec};

use super::track::{Source, Track};
use super::{parts, waives_restart};
use crate::services::HostView;
pub(crate) use index::WaveIndex;
use members::{Extent, Scope, ShardReader};
pub(super) use members::{Member, Shard, can_hand_over};
use quota::Cutoff;
pub(super) use tally::Selection;
use tally::Tally;

/// One component in a plan.
pub(super) struct Waves<'a> {
    pub(super) name: &'a str,
    pub(super) part: &'a Spec,
    /// The service's own waves.
    pub(super) own: Track<'a>,
    /// The canary and the policies' waves.
    counting: Vec<Track<'a>>,
    /// See [`crate::change::Holds::stable`].
    pub(super) stable: u64,
    /// Whether its template differs from the stable one, so that every gate must pass even if no instance is left to wait.
    pub(super) is_gated: bool,
    /// See [`is_minor`].
    pub(super) is_minor: bool,
    /// Whether the change concerns only some ordinals.
    pub(super) spares_most: bool,
    /// Whether its instances take the target without a restart.
    pub(super) reloads: bool,
    /// Whether that reload brings only other secrets.
    pub(super) reloads_secrets: bool,
    /// See [`crate::change::Holds::is_partial`].
    pub(super) is_partial: bool,
    /// The number of members that it should have.
    pub(super) desired: usize,
    pub(super) desired_shards: u32,
    /// See [`Waves::yielding_shard`].
    pub(super) yielding: Option<u32>,
    /// Whether all of its groups have finished their rollouts, and its gates have passed.
    pub(super) is_updated: bool,
    /// Whether the components that it comes after are updated.
    pub(super) is_due: bool,
    is_paused: bool,
    pub(super) is_halted: bool,
    reader: ShardReader<'a>,
    pub(super) extent: Extent,
    pub(super) tally: Tally,
    /// Of each quota.
    cutoffs: Vec<Cutoff>,
    /// The shards whose members may be held differently than when the index was last updated.
    pub(super) affected: Vec<u32>,
}

/// Returns the waves of all components, each after those that it comes after. No groups but the `changed` ones may have
/// changed since the last call with this `index`, in their records or in what is observed of their instances.
pub(super) fn derive<'a>(
    all: &'a ServiceRecords,
    plan: &ChangePlan,
    hosts: &HostView,
    index: &mut WaveIndex,
    changed: &BTreeSet<GroupId>,
) -> Vec<Waves<'a>> {
    let Some(spec) = all.spec() else {
        return Vec::new();
    };
    index.retain(|name, _| spec.part(name).is_some());
    let mut components: Vec<Waves> = Vec::new();
    for (name, shards, part) in parts(spec) {
        let index = index.entry(name.to_owned()).or_default();
        let own = changed.iter().filter(|id| id.component == name);
        let changed: BTreeSet<u32> = own.map(|id| id.shard).collect();
        let base = base_version(all, plan);
        let scope = Scope {
            from: plan.from,
            to: DesiredState::of(&all.service),
            base,
            shards,
            has_stable: all.service.status.last_good != 0 && all.part(base, name).is_some(),
            is_rollback: plan.is_rollback,
            waives_restart: waives_restart(all),
        };
        let mut reader = ShardReader::new(all, name, scope);
        let extent = index.measure(&reader, &changed);
        reader.is_returning = extent.returning > 0;
        let mut waves = Waves::new(spec, name, part, plan, reader, extent);
        let earlier = spec.predecessors(name);
        let mut others = components.iter();
        waves.is_due = others.all(|other| other.is_updated || !earlier.contains(other.name));
        if waves.is_minor && waves.extent.stale == 0 {
            waves.own.current = waves.own.rules.len();
            waves.own.is_approved = true;
        }
        let is_open = waves.tracks().all(Track::is_open);
        waves.is_updated = waves.extent.unfinished_shards == 0 && (is_open || !waves.is_gated);
        waves.is_partial = waves.is_paused || !is_open || (waves.is_gated && !waves.is_due);
        index.assign(&mut waves, hosts, &changed);
        waves.yielding = waves
            .yielding_shard()
            .filter(|_| plan.state() == PlanState::Running);
        components.push(waves);
    }
    components
}

impl<'a> Waves<'a> {
    /// Fills in what does not depend on the gates or on other components.
    fn new(
        spec: &'a Spec,
        name: &'a str,
        part: &'a Spec,
        plan: &ChangePlan,
        reader: ShardReader<'a>,
        extent: Extent,
    ) -> Waves<'a> {
        let all = reader.all;
        let scope = reader.scope;
        let base = all.part(scope.base, name);
        let is_changed = base.is_some_and(|base| part.changes_any(base));
        let spares_most = is_changed && base.is_some_and(|base| !part.changes_instance(base, u32::MAX));
        let total = if name.is_empty() {
            all.service.status.instances
        } else {
            scope.shards * part.scaling.min
        };
        let unaffected = if reader.is_returning {
            0
        } else {
            extent.holders - extent.concerned
        };
        let has_members = extent.holders > unaffected;
        let is_gated = scope.has_stable && is_changed && !plan.is_rollback && (has_members || !spares_most);
        let has_waves = !plan.is_rollback
            && base.is_some()
            && !plan.initiator.subject.is_empty()
            && part.update.mode() == Mode::Rolling;
        let rules = spec.plan.as_ref().filter(|_| has_waves);
        let rules = rules.map_or(&[][..], |rules| &rules.waves);
        let holds_for_old_versions = |condition: &dyn Fn(&Spec) -> bool| {
            [plan.from.version, scope.base]
                .iter()
                .all(|version| all.part(*version, name).is_some_and(condition))
        };
        let reloads =
            plan.from.restarts == plan.to.restarts && holds_for_old_versions(&|old| !part.restarts_any(old));
        Waves {
            name,
            part,
            own: Track::new(Source::Service, name.to_owned(), Cow::Borrowed(rules), plan),
            counting: if is_gated {
                Track::counting(all, plan, name, part)
            } else {
                Vec::new()
            },
            stable: if is_changed {
                scope.base
            } else {
                all.service.version
            },
            is_gated,
            spares_most,
            reloads,
            reloads_secrets: reloads && holds_for_old_versions(&|old| part.changes_only_secrets(old)),
            is_minor: is_gated && is_minor(all, spec, name),
            is_partial: false,
            desired: (total as usize).saturating_sub(unaffected),
            desired_shards: scope.shards,
            yielding: None,
            is_updated: false,
            is_due: false,
            is_paused: plan.state() == PlanState::Paused,
            is_halted: false,
            reader,
            extent,
            tally: Tally::default(),
            cutoffs: Vec::new(),
            affected: Vec::new(),
        }
    }

    /// The service's own track, and then the counting ones.
    pub(super) fn tracks(&self) -> impl Iterator<Item = &Track<'a>> {
        std::iter::once(&self.own).chain(&self.counting)
    }

    /// The number of members.
    pub(super) fn members(&self) -> usize {
        if self.reader.is_returning {
            self.extent.holders
        } else {
            self.extent.concerned
        }
    }

    /// Derives one of the desired shards.
    pub(super) fn shard(&self, number: u32) -> Option<Shard<'a>> {
        let mut shard = self.reader.read(number)?;
        self.assign(&mut shard, &mut |quota, _, _| self.cutoffs[quota]);
        if self.is_halted {
            shard
                .members
                .iter_mut()
                .for_each(|member| member.is_held = member.is_stale);
        }
        Some(shard)
    }

    /// Derives all desired shards, by number.
    pub(super) fn shards(&self) -> Vec<Shard<'a>> {
        self.reader
            .numbers()
            .filter_map(|number| self.shard(number))
            .collect()
    }

    /// The shard whose primary has to hand over its role, because the current wave selects a site that has only primaries.
    /// Each would otherwise wait for its replicas in later waves, and the wave could show nothing.
    fn yielding_shard(&self) -> Option<u32> {
        let is_needed = self.own.is_approved && self.is_due && self.tally.tracks[0].in_site == 0;
        self.tally.first_to_yield.0.filter(|_| is_needed)
    }

    /// How many members should be ready.
    pub(super) fn expected_ready(&self) -> usize {
        self.desired.saturating_sub(self.tally.offline)
    }

    /// Holds every member that does not have the target yet.
    pub(super) fn halt(&mut self) {
        self.is_halted = true;
        self.is_partial = true;
        self.yielding = None;
    }

    /// How messages refer to a wave.
    pub(super) fn wave_name(&self, track: &Track<'_>, index: usize) -> String {
        let wave = match track.source {
            Source::Service => format!("wave {}", index + 1),
            Source::Canary(_) => return "the canary".to_owned(),
            Source::Policy(policy) if policy.name.is_empty() => format!("the guard's wave {}", index + 1),
            Source::Policy(policy) => format!("policy {}'s wave {}", policy.name, index + 1),
        };
        match self.name {
            "" => wave,
            name => format!("{wave} of {name}"),
        }
    }
}

/// Whether a larger component changes too, and this one has not shrunk. Once all of its instances are updated, it then
/// leaves the remaining gates to that one, so that a single proxy needs no approval of its own.
fn is_minor(all: &ServiceRecords, spec: &Spec, name: &str) -> bool {
    let size = |component: &Component| component.shards * component.spec.scaling.min;
    let stable = |name: &str| all.stable_spec()?.component(name);
    let Some((own, before)) = spec.component(name).zip(stable(name)) else {
        return false;
    };
    let is_changed =
        |other: &Component| stable(&other.name).is_some_and(|old| other.spec.changes_any(&old.spec));
    size(own) >= size(before)
        && spec
            .components
            .iter()
            .any(|other| size(other) > size(own) && is_changed(other))
}

/// The stable version. Until a service has one, the version from before the plan stands in for it.
fn base_version(all: &ServiceRecords, plan: &ChangePlan) -> u64 {
    match all.service.status.last_good {
        0 if plan.is_rollback => all.service.version,
        0 => plan.from.version,
        stable => stable,
    }
}

fn is_at_target(all: &ServiceRecords, group: &Group) -> bool {
    (group.version, group.restarts) == (all.service.version, all.service.restarts)
}
