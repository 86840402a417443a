//! The steps that add and remove instances and shards.

use std::collections::BTreeMap;

use service_machine::change::ChangePlan;
use service_machine::group::Stage;
use service_machine::workload::hook;
use service_machine::{Group, GroupId, Instance, InstanceIntent, ServiceRecords, Spec};

use super::{Dag, PlanStep, StepAction, StepState};
use crate::change::{instances_of, is_leaving, is_up, parts};
use crate::components::groups_of;

/// The steps that change the size of each group.
pub(super) type SizeSteps = BTreeMap<GroupId, Vec<u32>>;

impl Dag {
    /// Adds the steps that change the number of instances in the existing groups of the selected components.
    pub(super) fn add_sizes(
        &mut self,
        all: &ServiceRecords,
        spec: &Spec,
        plan: &ChangePlan,
        selects: fn(&Spec) -> bool,
    ) -> SizeSteps {
        let mut steps = SizeSteps::new();
        let size = |part: &Spec, scaled: Option<u32>| {
            let scaling = &part.scaling;
            let current = all.service.status.instances;
            let bounded = current.min(scaling.max).max(scaling.min);
            scaled.unwrap_or(if part.schedule.is_empty() {
                bounded
            } else {
                current
            }) as usize
        };
        for (name, shards, part) in parts(spec).into_iter().filter(|(_, _, part)| selects(part)) {
            let old = all
                .part(plan.from.version, name)
                .map_or(0, |old| size(old, plan.from.scaled));
            let new = size(part, plan.to.scaled);
            let groups = groups_of(all, name).filter(|group| group.id.shard < shards);
            for group in groups.map(Some).chain(name.is_empty().then_some(None)) {
                if old != new && (old != 0 || name.is_empty()) {
                    let first = self.steps.len() as u32 + 1;
                    self.add_size(all, group, old, new);
                    let added = (first..=self.steps.len() as u32).collect();
                    steps.extend(group.map(|group| (group.id.clone(), added)));
                }
            }
        }
        steps
    }

    fn add_size(&mut self, all: &ServiceRecords, group: Option<&Group>, old: usize, new: usize) {
        let (name, shard) = group.map_or(("", 0), |group| (group.id.component.as_str(), group.id.shard));
        let holders = instances_of(all, group).filter(|instance| instance.holds_ordinal());
        let existing = holders.clone().count();
        let has_joined = |instance: &&Instance| {
            is_up(instance)
                || (group.is_some() && (instance.has_run || instance.intent() == InstanceIntent::Offline))
        };
        let up = holders.filter(has_joined).count();
        let leaving = instances_of(all, group)
            .filter(|instance| is_leaving(instance))
            .count();
        for size in old..new {
            self.push(
                PlanStep::of_shard(
                    StepAction::Add,
                    name,
                    shard,
                    StepState::new(existing > size, up > size),
                ),
                &[],
            );
        }
        // Which instances go is decided when they do, from their states at that time.
        for size in (new..old).rev() {
            let state = StepState::new(existing <= size, existing + leaving <= size);
            self.push(PlanStep::of_shard(StepAction::Remove, name, shard, state), &[]);
        }
    }

    /// Adds the steps that add and remove shards. Those with a hook run one at a time in each component.
    pub(super) fn add_shards(&mut self, all: &ServiceRecords, spec: &Spec, plan: &ChangePlan) {
        let from = all.version(plan.from.version).map(|version| &version.spec);
        let both = spec
            .components
            .iter()
            .chain(from.into_iter().flat_map(|from| &from.components));
        let mut names: Vec<&str> = both.map(|component| component.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let shards = |spec: Option<&Spec>| {
                spec.and_then(|spec| spec.component(name))
                    .map_or(0, |part| part.shards)
            };
            let (old, new, mut previous) = (shards(from), shards(Some(spec)), Vec::new());
            let mut is_previous_absent = false;
            for shard in (old..new).chain((new..old).rev()) {
                let group = all.groups.get(&GroupId {
                    component: name.to_owned(),
                    shard,
                });
                let stage = group.map(Group::stage);
                let (action, hook, is_done) = if shard < new {
                    (
                        StepAction::AddShard,
                        hook::SHARD_ADD,
                        stage == Some(Stage::Active),
                    )
                } else {
                    (
                        StepAction::RemoveShard,
                        hook::SHARD_REMOVE,
                        stage.is_none_or(|stage| stage == Stage::Removed),
                    )
                };
                let has_hook = spec.part(name).is_some_and(|part| part.hooks.contains_key(hook));
                let has_started = group.is_some_and(|group| {
                    if has_hook {
                        group.task.as_ref().is_some_and(|task| task.hook == hook)
                    } else {
                        shard < new
                    }
                });
                let step = PlanStep::of_shard(action, name, shard, StepState::new(has_started, is_done));
                // A shard whose hook is running keeps its turn, also if its addition or removal was taken back.
                let mut tasks = group.into_iter().flat_map(|group| &group.task);
                let has_turn = tasks.any(|task| [hook::SHARD_ADD, hook::SHARD_REMOVE].contains(&&*task.hook));
                // A shard that is added again after its removal has to wait for the end of that, and holds up no other.
                let has_overtaken = stage == Some(Stage::Adding) && is_previous_absent;
                let id = self.push(step, if has_turn || has_overtaken { &[] } else { &previous });
                is_previous_absent = stage.is_none_or(|stage| stage == Stage::Removed);
                previous = Vec::from_iter(has_hook.then_some(id));
            }
        }
    }
}
