//! Gives the members of one shard their waves, and decides which of them are held.
//!
//! Wherever shards compete, the shard files its claims with a [`Quota`](super::quota::Quota) and learns the cutoff. Its claims
//! to one quota depend only on the cutoffs of earlier ones: first those of the service's waves in order, then those of the
//! counting tracks, and last that of `max_shards`. Repeating this for the shards that gain or lose a place therefore ends.

use service_machine::policy::{Wave, WaveKind};
use service_machine::workload::PRIMARY;
use types::injected_bug::{self, InjectedBug};

use super::members::{Priority, UNASSIGNED};
use super::quota::{Claim, Cutoff};
use super::{Member, Shard, Waves};
use crate::change::track::size;

/// Takes a quota's index, its number of places and the shard's claims.
pub(super) type Compete<'a> = dyn FnMut(usize, usize, &[Claim]) -> Cutoff + 'a;

fn is_free(member: &Member<'_>) -> bool {
    member.wave == UNASSIGNED
}

impl Waves<'_> {
    pub(super) fn assign(&self, shard: &mut Shard<'_>, compete: &mut Compete<'_>) {
        for (index, rule) in self.own.rules.iter().enumerate() {
            for position in self.select(shard, index, rule, compete) {
                shard.members[position].wave = index;
            }
        }
        self.expose(shard);
        self.count_towards_tracks(shard, compete);
        self.hold(shard, compete);
    }

    /// Returns the indexes of the unassigned members that the wave `index` takes. Percentages refer to the desired numbers, so
    /// that they do not change while instances are missing or surplus.
    fn select(&self, shard: &Shard<'_>, index: usize, rule: &Wave, compete: &mut Compete<'_>) -> Vec<usize> {
        let members = &shard.members;
        let claim = |position: usize| Claim {
            order: [members[position].priority as u16, 0, 0],
            shard: shard.number,
            member: position as u32,
        };
        let mut free: Vec<usize> = (0..members.len())
            .filter(|position| is_free(&members[*position]))
            .collect();
        let has_roles = self.part.roles.is_some();
        match rule.kind() {
            Some(WaveKind::Shards) => {
                let best = free.iter().copied().map(claim).min();
                let cutoff = compete(index, size(rule, self.desired_shards as usize), best.as_slice());
                free.retain(|_| best.is_some_and(|best| cutoff.admits(best)));
            }
            Some(WaveKind::Instances) => {
                let claims: Vec<Claim> = free.iter().copied().map(claim).collect();
                let cutoff = compete(index, size(rule, self.desired), &claims);
                free.retain(|position| cutoff.admits(claim(*position)));
            }
            Some(WaveKind::Role) if has_roles && rule.value != PRIMARY => {
                // One instance of each shard is left out, also if an updated replica has become the primary.
                let taken = members.len() - free.len();
                free.retain(|position| !members[*position].is_primary || members[*position].has_started());
                free.sort_by_key(|position| members[*position].priority);
                free.truncate((self.part.scaling.min as usize).saturating_sub(1 + taken));
            }
            Some(WaveKind::Role) => free.retain(|position| has_roles && members[*position].is_primary),
            Some(WaveKind::Site) => free.retain(|position| members[*position].instance.site == rule.value),
            _ => {}
        }
        free
    }

    /// Settles each member's wave, and decides whether the service's own waves have room for it.
    fn expose(&self, shard: &mut Shard<'_>) {
        let own = &self.own;
        let mut open_waves = own.open_waves();
        if injected_bug::is_enabled(InjectedBug::WaveSkipped) {
            open_waves += 1;
        }
        // The members end with the primary, so it follows the last of its replicas.
        let mut latest = 0;
        for member in &mut shard.members {
            let mut wave = member.wave.min(own.rules.len());
            // Roles change, so a wave by role that has ended takes no former primary.
            let rule = own.rules.get(wave);
            let is_by_role = rule.is_some_and(|rule| rule.kind() == Some(WaveKind::Role));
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

    /// Decides which members the canary and the policies' waves have room for.
    fn count_towards_tracks(&self, shard: &mut Shard<'_>, compete: &mut Compete<'_>) {
        for (index, track) in self.counting.iter().enumerate() {
            let members = shard.members.iter().enumerate();
            let claims = members.map(|(position, member)| Claim {
                order: [
                    member.priority.min(Priority::Abandoned) as u16,
                    member.wave as u16,
                    member.priority as u16,
                ],
                shard: shard.number,
                member: position as u32,
            });
            let claims: Vec<Claim> = claims.collect();
            let quota = self.own.rules.len() + index;
            let cutoff = (!track.is_open()).then(|| compete(quota, track.room(self.desired), &claims));
            for (member, claim) in shard.members.iter_mut().zip(claims) {
                let is_counted = cutoff.is_none_or(|cutoff| cutoff.admits(claim));
                member.is_counted.push(is_counted);
                member.is_exposed &= is_counted;
            }
        }
    }

    fn hold(&self, shard: &mut Shard<'_>, compete: &mut Compete<'_>) {
        let may_start = !self.is_paused && (self.is_due || !shard.keeps_order);
        for member in &mut shard.members {
            member.is_exposed |= shard.is_exempt;
            member.is_held = member.is_stale
                && !shard.is_exempt
                && (!member.is_exposed || !(may_start || member.has_started()));
        }
        let has_turn = self.has_turn(shard, compete);
        let waits_as_a_whole = shard.waits_as_a_whole();
        let is_demoting = shard.is_demoting();
        let mut are_replicas_done = true;
        let skips_later = shard.members.last().is_some_and(|last| !last.follows_replicas());
        for member in &mut shard.members {
            let waits_for_turn = !has_turn && (member.is_ready() || waits_as_a_whole);
            let waits_for_replicas =
                member.is_primary && (is_demoting || (member.is_ready() && !are_replicas_done));
            member.is_held |= !member.has_started() && (waits_for_turn || waits_for_replicas);
            are_replicas_done &= member.is_done(self.reloads_secrets) || (skips_later && !member.is_exposed);
        }
    }

    /// Whether the shard is among the `max_shards` that may restart instances. A shard whose remaining instances
    /// are all in later waves needs no turn. After a failed switchover, no other shard gets one.
    fn has_turn(&self, shard: &Shard<'_>, compete: &mut Compete<'_>) -> bool {
        let is_blocked = self.extent.first_failed_switchover.0.is_some();
        let priority = match shard.stale().any(|member| !member.is_held) {
            _ if !shard.is_started() || !self.is_due => None,
            _ if shard.is_busy() || shard.failed_switchover().is_some() => Some(0),
            true if !is_blocked => Some(1 + u16::from(!shard.has_begun)),
            _ => None,
        };
        let claim = priority.map(|priority| Claim {
            order: [priority, 0, 0],
            shard: shard.number,
            member: 0,
        });
        let quota = self.own.rules.len() + self.counting.len();
        let cutoff = compete(quota, self.part.update.max_shards as usize, claim.as_slice());
        claim.map_or(self.is_due && !shard.is_started(), |claim| cutoff.admits(claim))
    }
}
