//! The hazards of another desired state. The planner carries out a target over many steps, and by then the operator has
//! left, so everything that those steps will do to the data is judged here.

use std::collections::BTreeSet;

use types::injected_bug::{self, InjectedBug};

use super::{GroupState, Hazard, State, Target};
use crate::group::Stage;
use crate::spec::Mode;
use crate::workload::hook;
use crate::{GroupId, Instance, Spec, instance_name};

pub(super) fn hazards(before: &State<'_>, new: &Target<'_>) -> Vec<Hazard> {
    let old = &before.target;
    if old.spec.volume.is_none() && old.spec.components.is_empty() {
        return Vec::new();
    }
    let mut found = raised_acks(old.spec, new.spec);
    found.extend(stranded_keys(before, new.spec));
    for group in &before.groups {
        let hazard = abandoned(old, new, group).or_else(|| missing_hook(old, new, group));
        found.extend(hazard.or_else(|| abandoned_again(old, new, group)));
    }
    if injected_bug::is_enabled(InjectedBug::ShardRemovedEarly) {
        return found;
    }
    let returning = abandoned_shards(before, new).into_iter();
    let returning = returning.filter(|id| new.wants(id) && !old.wants(id));
    found.extend(returning.map(Hazard::RestartsEmpty));
    found
}

/// A higher `acks` shrinks the quorum of a failover, which is safe only once every write has that many copies.
fn raised_acks(old: &Spec, new: &Spec) -> Vec<Hazard> {
    let acks = |spec: &Spec, name: &str| Some(spec.part(name)?.roles.as_ref()?.acks);
    let raised = new.components.iter().filter_map(|component| {
        let (from, to) = acks(old, &component.name).zip(acks(new, &component.name))?;
        (to > from.max(1)).then(|| Hazard::AcksRaised {
            component: component.name.clone(),
            from,
            to,
        })
    });
    raised.collect()
}

/// The components with data whose fixed number of shards would change. The new spec may be the first to declare that.
fn stranded_keys(before: &State<'_>, new: &Spec) -> Vec<Hazard> {
    let has_data = |name: &str| {
        let mut groups = before.groups.iter().filter(|group| group.id.component == name);
        groups.any(|group| group.holders().any(Instance::has_pinned_data))
    };
    let stranded = new.components.iter().filter_map(|component| {
        let old = before.target.spec.component(&component.name)?;
        let is_fixed = old.fixed_shards || component.fixed_shards;
        (is_fixed && old.shards != component.shards && has_data(&component.name)).then(|| {
            Hazard::KeysStranded {
                component: component.name.clone(),
                from: old.shards,
                to: component.shards,
            }
        })
    });
    stranded.collect()
}

fn abandoned(old: &Target<'_>, new: &Target<'_>, group: &GroupState<'_>) -> Option<Hazard> {
    let with_data = group.holders().filter(|instance| instance.has_pinned_data());
    let last = with_data.max_by_key(|instance| instance.ordinal)?;
    Some(Hazard::Abandoned {
        action: abandoning_action(old, new, group)?,
        instance: instance_name(last),
    })
}

/// After a removal has been taken back, the instances hold no ordinals until the planner's next step has revived them.
fn abandoned_again(old: &Target<'_>, new: &Target<'_>, group: &GroupState<'_>) -> Option<Hazard> {
    if injected_bug::is_enabled(InjectedBug::AbandonedAgain) {
        return None;
    }
    let is_returning = group.record?.is_being_abandoned()
        && old.wants(&group.id)
        && group.instances.iter().any(|one| one.has_pinned_data());
    let is_abandoned = || !new.wants(&group.id) || abandoning_action(old, new, group).is_some();
    (is_returning && is_abandoned()).then(|| Hazard::AbandonedAgain(group.id.clone()))
}

fn abandoning_action(from: &Target<'_>, to: &Target<'_>, group: &GroupState<'_>) -> Option<&'static str> {
    let old = from.spec.part(&group.id.component)?;
    let Some(new) = to.spec.part(&group.id.component) else {
        return Some("removing its component");
    };
    if !to.wants(&group.id) {
        let is_emptied = has_hook(to, &group.id) || !from.wants(&group.id);
        return (!is_emptied).then_some("removing a shard without a `shard_remove` hook");
    }
    let size = group.holders().count();
    let count = to.scaled.unwrap_or(new.scaling.min) as usize;
    let has_copies = new.is_replicated() && size > 1 && count > 0;
    let has_new_strategy = new.update.mode != old.update.mode || new.update.max_surge > old.update.max_surge;
    let restarts =
        to.restarts != from.restarts || new.restarts_any(old) || (from.is_updating && has_new_strategy);
    let election = |spec: &Spec| spec.roles.as_ref().map(|roles| roles.election);
    if new.volume.is_none() {
        old.volume.as_ref().map(|_| "removing `volume`")
    } else if election(new).is_some() && election(new) != election(old) && size > 1 {
        Some("electing a primary among instances that have data")
    } else if count < size && !has_copies {
        Some("scaling down")
    } else if restarts && new.update.mode() == Mode::BlueGreen {
        Some("a blue-green update")
    } else {
        (restarts && new.update.max_surge > 0 && !has_copies).then_some("an update with `max_surge`")
    }
}

fn has_hook(target: &Target<'_>, id: &GroupId) -> bool {
    let part = target.spec.part(&id.component);
    part.is_some_and(|part| part.hooks.contains_key(hook::SHARD_REMOVE))
}

/// A shard that is removed gets no update, unless that has begun. So the hook has to be both in its version and in the target.
fn missing_hook(old: &Target<'_>, new: &Target<'_>, group: &GroupState<'_>) -> Option<Hazard> {
    let keeps_data = |target: &Target<'_>| {
        target.wants(&group.id) || (has_hook(target, &group.id) && group.can_hand_off_data)
    };
    let has_data = group.holders().any(Instance::has_pinned_data);
    (has_data && keeps_data(old) && !keeps_data(new)).then(|| Hazard::HookMissing(group.id.clone()))
}

/// The shards whose removal is final and has moved no data. Once a shard's records are gone, only a return to an earlier
/// version counts: a new file that adds the shard asks for an empty one.
fn abandoned_shards(before: &State<'_>, new: &Target<'_>) -> BTreeSet<GroupId> {
    let is_abandoned = |group: &&GroupState<'_>| {
        let is_final = group
            .record
            .is_some_and(|record| record.stage() == Stage::Removed);
        is_final && !group.can_hand_off_data && group.instances.iter().any(|one| one.has_pinned_data())
    };
    let removed = before.groups.iter().filter(is_abandoned);
    let mut shards: BTreeSet<GroupId> = removed.map(|group| group.id.clone()).collect();
    if new.is_return {
        let existing: BTreeSet<&GroupId> = before.groups.iter().map(|group| &group.id).collect();
        let retained = before.volumes.iter().filter(|volume| volume.stateful);
        let ids = retained.map(|volume| GroupId {
            component: volume.component.clone(),
            shard: volume.shard,
        });
        shards.extend(ids.filter(|id| !existing.contains(id) && !has_hook(&before.target, id)));
    }
    shards
}
