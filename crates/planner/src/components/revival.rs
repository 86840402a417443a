//! Brings back a shard that is wanted again before the records of its removal are gone.
//!
//! A shard without a `shard_remove` hook takes its data with it, and the guard can draw out its removal for any length of
//! time. So that an abort loses nothing, that removal has two parts:
//!
//! ```text
//! Active --> Removing: instances stop --all of the component's have stopped--> Removed: records are deleted
//!   ^            | wanted again                                                    | wanted again
//!   '-- Adding <-'  the same instances, with their data                            '--> a new, empty shard
//! ```

use std::collections::BTreeMap;

use service_machine::group::Stage;
use service_machine::workload::hook;
use service_machine::{Group, GroupStep, Instance, InstanceIntent, Phase, ServiceRecords};

use super::{Directive, order};
use crate::change::{instances_of, is_remnant};

/// Returns the step that ends the removal of a shard that is wanted again, if it need not run its course.
pub(super) fn revive(all: &ServiceRecords, group: &Group, directive: &Directive) -> Option<GroupStep> {
    if directive.retires || directive.erases {
        None
    } else if group.is_being_abandoned() {
        Some(cancel_removal(all, group))
    } else {
        may_start_afresh(all, group).then(|| GroupStep {
            group: order::new_group(all, group.id.clone(), 0),
            ..GroupStep::default()
        })
    }
}

/// Gives the instances their ordinals back. Those that have stopped then start as they do after a pause.
fn cancel_removal(all: &ServiceRecords, group: &Group) -> GroupStep {
    let had_left = |instance: &Instance| {
        let member = group.replication.member(instance.id);
        instance.removed_permanently
            || instance.has_completed(hook::MEMBER_LEAVE)
            || member.is_some_and(|member| member.leaving)
    };
    // Instances are ordered by id, so a replacement takes precedence over the instance that it replaced.
    let holders: BTreeMap<u32, &Instance> = instances_of(all, Some(group))
        .map(|instance| (instance.ordinal, instance))
        .collect();
    let reinstate = |instance: &Instance| {
        let mut next = instance.clone();
        next.set_intent(InstanceIntent::Same);
        next.completed_hooks.retain(|name| name != hook::PRE_TERMINATE);
        next
    };
    let returning = holders
        .into_values()
        .filter(|instance| instance.intent() == InstanceIntent::Gone && !had_left(instance));
    let mut next = group.clone();
    next.set_stage(Stage::Adding);
    next.status.set_phase(Phase::Initializing);
    GroupStep {
        group: next,
        instances: returning.map(reinstate).collect(),
        removed: Vec::new(),
    }
}

/// Whether a removed shard need not wait for its lost instances. It must if one of them has the old shard's data, or may
/// still act as its primary.
fn may_start_afresh(all: &ServiceRecords, group: &Group) -> bool {
    is_remnant(all, group)
        && group.replication.term == 0
        && !instances_of(all, Some(group)).any(|member| member.pinned)
}
