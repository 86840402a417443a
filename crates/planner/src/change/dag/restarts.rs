//! The steps of an update or a restart: restarts, switchovers, and the gates between waves and components.

use std::cmp::Ordering;

use service_machine::{InstanceIntent, ServiceRecords, Spec};

use super::sizes::SizeSteps;
use super::{Dag, PlanStep, StepAction, StepState};
use crate::change::instances_of;
use crate::change::waves::{Member, Shard, Waves, can_hand_over};

/// What the steps of one component depend on.
struct Component<'a> {
    all: &'a ServiceRecords,
    waves: &'a Waves<'a>,
    sizes: &'a SizeSteps,
}

impl Component<'_> {
    /// Whether an instance gets the target without another process.
    fn reloads(&self, member: &Member<'_>) -> bool {
        let instance = member.instance;
        let Component { all, waves, .. } = self;
        if !member.is_stale {
            return waves.reloads || instance.is_reloading();
        }
        let own = all.part(instance.version, waves.name);
        (waves.reloads || !member.is_restarted)
            && own.is_some_and(|own| !waves.part.restarts_instance(own, instance.ordinal))
    }
}

impl Dag {
    pub(super) fn add_components(
        &mut self,
        all: &ServiceRecords,
        spec: &Spec,
        components: &[Waves],
        sizes: &SizeSteps,
    ) {
        let has_steps = |waves: &&Waves| waves.members() > 0;
        let mut ends: Vec<(&str, u32)> = Vec::new();
        for waves in components.iter().filter(has_steps) {
            let earlier = spec.predecessors(waves.name);
            let start = ends.iter().filter(|(name, _)| earlier.contains(name));
            let (last, steps) = self.add_waves(
                &Component { all, waves, sizes },
                start.map(|(_, gate)| *gate).collect(),
            );
            let mut others = components.iter().filter(has_steps);
            if others.any(|other| spec.predecessors(other.name).contains(waves.name)) {
                let state = StepState::new(self.are_done(&steps), waves.is_updated);
                ends.push((
                    waves.name,
                    self.push(
                        PlanStep::of_wave(StepAction::HealthGate, waves, last, state),
                        &steps,
                    ),
                ));
            }
        }
    }

    /// Adds the waves of a component after the steps `gates`. Returns the index and the steps of the last wave.
    fn add_waves(&mut self, component: &Component<'_>, mut gates: Vec<u32>) -> (usize, Vec<u32>) {
        let waves = component.waves;
        // An approval is needed even if no instance is left for its wave.
        let approval = waves
            .own
            .rules
            .iter()
            .rposition(|wave| wave.needs_approval && waves.is_gated && !waves.is_minor);
        let shards = waves.shards();
        let last = shards
            .iter()
            .flat_map(|shard| &shard.members)
            .map(|member| member.wave)
            .chain(approval)
            .max()
            .unwrap_or(0);
        let mut steps = Vec::new();
        let mut is_gated = false;
        for index in 0..=last {
            if waves.own.rules.get(index).is_some_and(|wave| wave.needs_approval) {
                let is_done =
                    index < waves.own.current || (index == waves.own.current && waves.own.is_approved);
                let state = StepState::new(index == waves.own.current && waves.is_due, is_done);
                gates = vec![self.push(
                    PlanStep::of_wave(StepAction::Approval, waves, index, state),
                    &gates,
                )];
                is_gated = true;
            }
            steps.clear();
            for shard in &shards {
                self.add_restarts(component, shard, index, &gates, is_gated, &mut steps);
            }
            if index < last && !steps.is_empty() {
                let state = StepState::new(self.are_done(&steps), index < waves.own.current);
                gates = vec![self.push(
                    PlanStep::of_wave(StepAction::HealthGate, waves, index, state),
                    &steps,
                )];
                is_gated = true;
            }
        }
        (last, steps)
    }

    /// Adds the steps of one shard in one wave, and appends them to `steps`. Unless `is_gated`, the `gates` only stand
    /// for earlier components.
    fn add_restarts(
        &mut self,
        component: &Component<'_>,
        shard: &Shard,
        index: usize,
        gates: &[u32],
        is_gated: bool,
        steps: &mut Vec<u32>,
    ) {
        let waves = component.waves;
        let sizes = shard.group.and_then(|group| component.sizes.get(&group.id));
        // With whether each is only reloaded, which holds up no restart.
        let mut online_replicas: Vec<(u32, bool)> = Vec::new();
        let wave = index as u32 + 1;
        let is_demoting = shard.is_demoting();
        let all_wait = (is_gated || shard.keeps_order || shard.waits_as_a_whole()) && !shard.is_exempt;
        let has_ended = shard
            .group
            .is_some_and(|group| group.status.rollout.is_none() && group.started);
        // A group with roles reaches its size first. The members that would be restarted first are the likeliest to leave.
        let size = waves.part.scaling.min as usize;
        let holders = instances_of(component.all, shard.group).filter(|instance| instance.holds_ordinal());
        let existing = if sizes.is_some() { holders.count() } else { size };
        let surplus = existing
            .saturating_sub(size)
            .min(shard.members.len().saturating_sub(1));
        let switches_over = match existing.cmp(&size) {
            Ordering::Less => can_hand_over(waves.part),
            Ordering::Equal => shard.can_switch_over(waves.part),
            Ordering::Greater => size > 1 && shard.can_switch_over(waves.part),
        };
        for member in shard.members[surplus..]
            .iter()
            .filter(|member| member.wave == index)
        {
            let waits = member.is_ready() || all_wait;
            let mut after = gates[..if waits { gates.len() } else { 0 }].to_vec();
            let reloads = component.reloads(member);
            if member.is_ready() && !member.has_started() && !reloads {
                after.extend(sizes.into_iter().flatten());
            }
            if member.is_primary && (member.is_ready() || is_demoting) && !member.has_started() {
                let awaited = online_replicas
                    .iter()
                    .filter(|(_, is_reload)| reloads || !is_reload);
                after.extend(awaited.map(|(id, _)| id));
                if !reloads && (is_demoting || switches_over) {
                    // An operator may have requested one before its time.
                    let is_running = is_demoting && self.are_done(&after);
                    let step = PlanStep::of_instance(
                        StepAction::Switchover,
                        member.instance,
                        StepState::new(is_running, false),
                    );
                    after = vec![self.push(PlanStep { wave, ..step }, &after)];
                }
            }
            let is_done = member.is_done(waves.reloads_secrets) || (has_ended && !member.is_stale);
            let step = PlanStep::of_instance(
                if reloads {
                    StepAction::Reload
                } else {
                    StepAction::Restart
                },
                member.instance,
                StepState::new(member.has_started(), is_done),
            );
            let id = self.push(PlanStep { wave, ..step }, &after);
            steps.push(id);
            online_replicas
                .extend((member.instance.intent() == InstanceIntent::Same).then_some((id, reloads)));
        }
    }
}
