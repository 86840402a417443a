//! Assigns the instances of an update or a restart to waves, and decides which of them are held.
//!
//! The plan stores which waves are open, and they define the *exposure*. Membership is derived: a wave of a given size takes
//! the instances that have the target first, so it never grows, whatever has failed over or been replaced since it began.
//! If it loses one, another takes its place.

mod members;

use std::borrow::Cow;

use service_machine::change::{ChangePlan, PlanState};
use service_machine::policy::WaveKind;
use service_machine::spec::Mode;
use service_machine::workload::Component;
use service_machine::{Group, InstanceIntent, ServiceRecords, Spec};
use types::injected_bug::{self, InjectedBug};

use super::parts;
use super::track::{Source, Track};
pub(super) use members::{Member, Shard};
use members::{Priority, read_shards, select};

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
    /// By number.
    pub(super) shards: Vec<Shard<'a>>,
}

/// Returns the waves of all components, each after those that it comes after.
pub(super) fn derive<'a>(all: &'a ServiceRecords, plan: &ChangePlan) -> Vec<Waves<'a>> {
    let Some(spec) = all.spec() else {
        return Vec::new();
    };
    let mut components: Vec<Waves> = Vec::new();
    for (name, shards, part) in parts(spec) {
        let base = all.part(base_version(all, plan), name);
        let has_stable = all.service.status.last_good != 0 && base.is_some();
        let is_changed = base.is_some_and(|base| part.changes_any(base));
        let spares_most = is_changed && base.is_some_and(|base| !part.changes_instance(base, u32::MAX));
        let (read, unaffected) = read_shards(all, plan, name, shards, has_stable);
        let total = if name.is_empty() {
            all.service.status.instances
        } else {
            shards * part.scaling.min
        };
        let has_members = read.iter().any(|shard| !shard.members.is_empty());
        let is_gated = has_stable && is_changed && !plan.is_rollback && (has_members || !spares_most);
        let has_waves = !plan.is_rollback
            && base.is_some()
            && !plan.initiator.subject.is_empty()
            && part.update.mode() == Mode::Rolling;
        let rules = spec
            .plan
            .as_ref()
            .filter(|_| has_waves)
            .map_or(&[][..], |rules| &rules.waves);
        let earlier = spec.predecessors(name);
        let holds_for_old_versions = |condition: &dyn Fn(&Spec) -> bool| {
            [plan.from.version, base_version(all, plan)]
                .iter()
                .all(|version| all.part(*version, name).is_some_and(condition))
        };
        let reloads =
            plan.from.restarts == plan.to.restarts && holds_for_old_versions(&|old| !part.restarts_any(old));
        let mut waves = Waves {
            name,
            part,
            own: Track::new(Source::Service, name.to_owned(), Cow::Borrowed(rules), plan),
            counting: if is_gated {
                Track::counting(all, plan, name, part)
            } else {
                Vec::new()
            },
            stable: if is_changed {
                base_version(all, plan)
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
            desired_shards: shards,
            yielding: None,
            is_updated: false,
            is_due: components
                .iter()
                .all(|other| other.is_updated || !earlier.contains(other.name)),
            shards: read,
        };
        if waves.is_minor && !waves.members().any(|member| member.is_stale) {
            waves.own.current = waves.own.rules.len();
            waves.own.is_approved = true;
        }
        let is_open = waves.tracks().all(Track::is_open);
        let mut groups = waves.shards.iter().filter_map(|shard| shard.group);
        waves.is_updated = groups.all(|group| is_at_target(all, group) && group.status.rollout.is_none())
            && (is_open || !is_gated);
        waves.is_partial = plan.state() == PlanState::Paused || !is_open || (is_gated && !waves.is_due);
        waves.assign();
        waves.hold(plan);
        waves.yielding = waves
            .yielding_shard()
            .filter(|_| plan.state() == PlanState::Running)
            .map(|shard| shard.number);
        components.push(waves);
    }
    components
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

impl<'a> Waves<'a> {
    pub(super) fn members(&self) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.shards.iter().flat_map(|shard| &shard.members)
    }

    pub(super) fn tracks(&self) -> impl Iterator<Item = &Track<'a>> {
        std::iter::once(&self.own).chain(&self.counting)
    }

    pub(super) fn shard(&self, number: u32) -> Option<&Shard<'a>> {
        let index = self.shards.binary_search_by_key(&number, |shard| shard.number);
        self.shards.get(index.ok()?)
    }

    /// The shard whose primary has to hand over its role, because the current wave selects a site that has only primaries.
    /// Each would otherwise wait for its replicas in later waves, and the wave could show nothing.
    fn yielding_shard(&self) -> Option<&Shard<'a>> {
        let own = &self.own;
        let rule = own
            .rules
            .get(own.current)
            .filter(|rule| rule.kind() == Some(WaveKind::Site) && own.is_approved && self.is_due)?;
        let is_in_site = |member: &Member| member.instance.site == rule.value;
        if self
            .members()
            .any(|member| is_in_site(member) && member.wave <= own.current)
        {
            return None;
        }
        let has_primary_there = |shard: &&Shard| {
            shard
                .members
                .last()
                .is_some_and(|last| last.is_primary && is_in_site(last))
        };
        self.shards
            .iter()
            .filter(has_primary_there)
            .find(|shard| shard.can_switch_over(self.part))
    }

    /// How many members should be ready.
    pub(super) fn expected_ready(&self) -> usize {
        let offline = self
            .members()
            .filter(|member| member.instance.intent() == InstanceIntent::Offline);
        self.desired.saturating_sub(offline.count())
    }

    /// Gives each member its wave and its rank, and decides whether the exposure has room for it.
    fn assign(&mut self) {
        for (index, rule) in self.own.rules.iter().enumerate() {
            select(
                &mut self.shards,
                index,
                rule,
                self.part,
                self.desired,
                self.desired_shards,
            );
        }
        let own = &self.own;
        let mut open_waves = own.open_waves();
        if injected_bug::is_enabled(InjectedBug::WaveSkipped) {
            open_waves += 1;
        }
        for shard in &mut self.shards {
            // The members end with the primary, so it follows the last of its replicas.
            let mut latest = 0;
            for member in &mut shard.members {
                let mut wave = member.wave.min(own.rules.len());
                // Roles change, so a wave by role that has ended takes no former primary.
                let is_by_role = own
                    .rules
                    .get(wave)
                    .is_some_and(|rule| rule.kind() == Some(WaveKind::Role));
                if !member.has_started() {
                    wave = wave
                        .max(if is_by_role { own.current } else { 0 })
                        .max(if member.follows_replicas() { latest } else { 0 });
                }
                member.is_exposed = wave < open_waves || own.is_open();
                member.wave = if member.has_started() && (member.is_exposed || !member.is_stale) {
                    wave.min(own.current)
                } else {
                    wave
                };
                latest = latest.max(member.wave);
            }
        }
        if let Some(room) = self
            .counting
            .iter()
            .map(|track| track.room(self.desired))
            .min()
            .filter(|room| *room != usize::MAX)
        {
            let mut members: Vec<&mut Member> = self
                .shards
                .iter_mut()
                .flat_map(|shard| &mut shard.members)
                .collect();
            members.sort_by_key(|member| {
                (
                    member.priority.min(Priority::Abandoned),
                    member.wave,
                    member.priority,
                )
            });
            for (rank, member) in members.into_iter().enumerate() {
                member.rank = rank;
                member.is_exposed &= rank < room;
            }
        }
    }

    /// Holds every member that does not have the target yet.
    pub(super) fn halt(&mut self) {
        self.is_partial = true;
        self.yielding = None;
        for member in self.shards.iter_mut().flat_map(|shard| &mut shard.members) {
            member.is_held = member.is_stale;
        }
    }

    fn hold(&mut self, plan: &ChangePlan) {
        for shard in &mut self.shards {
            let may_start = plan.state() != PlanState::Paused && (self.is_due || !shard.keeps_order);
            for member in &mut shard.members {
                member.is_exposed |= shard.is_exempt;
                member.is_held = member.is_stale
                    && !shard.is_exempt
                    && (!member.is_exposed || !(may_start || member.has_started()));
            }
        }
        let turns = self.turns();
        for (shard, has_turn) in self.shards.iter_mut().zip(turns) {
            let waits_as_a_whole = shard.waits_as_a_whole();
            let is_demoting = shard.is_demoting();
            let mut are_replicas_done = true;
            let skips_later = shard.members.last().is_some_and(|last| !last.follows_replicas());
            for member in &mut shard.members {
                let waits_for_turn = !has_turn && (member.is_ready() || waits_as_a_whole);
                let waits_for_replicas =
                    member.is_primary && (is_demoting || (member.is_ready() && !are_replicas_done));
                member.is_held |= !member.has_started() && (waits_for_turn || waits_for_replicas);
                are_replicas_done &=
                    member.is_done(self.reloads_secrets) || (skips_later && !member.is_exposed);
            }
        }
    }

    /// Whether each shard is among the `max_shards` that may restart instances. A shard whose remaining instances
    /// are all in later waves needs no turn. After a failed switchover, no other shard gets one.
    fn turns(&self) -> Vec<bool> {
        let mut turns: Vec<bool> = self
            .shards
            .iter()
            .map(|shard| self.is_due && !shard.is_started())
            .collect();
        let is_blocked = self
            .shards
            .iter()
            .any(|shard| shard.failed_switchover().is_some());
        let priority = |shard: &Shard| match shard.stale().any(|member| !member.is_held) {
            _ if !shard.is_started() || !self.is_due => None,
            _ if shard.is_busy() || shard.failed_switchover().is_some() => Some(0),
            true if !is_blocked => Some(1 + u8::from(!shard.has_begun)),
            _ => None,
        };
        let shards = self.shards.iter().enumerate();
        let mut queue: Vec<(u8, usize)> = shards
            .filter_map(|(index, shard)| Some((priority(shard)?, index)))
            .collect();
        queue.sort_unstable();
        for (_, index) in queue.into_iter().take(self.part.update.max_shards as usize) {
            turns[index] = true;
        }
        turns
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
