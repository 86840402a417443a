//! The one check of whether a change endangers data. See docs/design/data-safety.md.
//!
//! Data is lost where two ordinary changes meet, so a rule that each command or stage applies by itself is always missing
//! from one of them. [`hazards`] instead compares the records before a change with those after it, whatever has made it:
//!
//! ```text
//! an operator's command --.                          .--> apply: refuses the command, or drops the group's step
//! a planner's step -------+--> hazards(before, after)+--> a dry run: shows the refusal
//! a dry run --------------'                          '--> the planner: plans the group without voluntary changes
//! ```
//!
//! Invariants:
//!
//! - The result depends only on the arguments, so every replica reaches the same verdict.
//! - A change of primary has no hazard, so the check never holds up a failover.
//! - A step is judged from its own groups alone.

mod group;
mod hazard;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::workload::hook;
use crate::{Desired, Group, GroupId, Instance, Service, ServiceRecords, Spec, Volume};
pub use group::{has_asynchronous_successor, last_copy, planned_removal};
pub use hazard::{CHECKS_EVERY_CHANGE, Hazard, SafetyCheck, describe, token};

/// What a service is meant to become.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// The desired spec.
    pub spec: &'a Spec,
    /// The override of the number of instances.
    pub scaled: Option<u32>,
    /// See [`Service::restarts`].
    pub restarts: u64,
    /// Whether the service is being deleted.
    pub is_deleted: bool,
    /// Whether an earlier change is still replacing instances, and would continue with a new strategy.
    pub is_updating: bool,
    /// Whether the spec is an earlier one, so that the operator expects its shards back with their data.
    pub is_return: bool,
}

impl<'a> Target<'a> {
    /// The target of a service with the desired `spec`, at rest.
    pub fn new(service: &Service, spec: &'a Spec) -> Target<'a> {
        Target {
            spec,
            scaled: service.scaled,
            restarts: service.restarts,
            is_deleted: service.desired() == Desired::Deleted,
            is_updating: false,
            is_return: false,
        }
    }

    /// Whether it has the group. A service without components has one, with an empty name.
    pub fn wants(&self, id: &GroupId) -> bool {
        let component = self.spec.component(&id.component);
        id.component.is_empty() || component.is_some_and(|component| id.shard < component.shards)
    }
}

/// The records of one group, or of all instances of a service without components.
#[derive(Debug, Clone, Default)]
pub struct GroupState<'a> {
    /// Its component is empty in a service without components.
    pub id: GroupId,
    /// `None` in a service without components, and before the group's first step.
    pub record: Option<&'a Group>,
    /// Its component's spec, in the version that the group runs.
    pub part: Option<&'a Spec>,
    /// A new one has the id 0.
    pub instances: Vec<&'a Instance>,
    /// Whether the group and all of its instances run versions with a `shard_remove` hook. Only a new target needs this.
    pub can_hand_off_data: bool,
}

impl<'a> GroupState<'a> {
    /// The group after a change that writes `record` and the `changed` instances, and deletes the `removed` ones.
    pub fn with(
        &self,
        record: Option<&'a Group>,
        changed: &'a [Instance],
        removed: &[u64],
    ) -> GroupState<'a> {
        let mut replaced: Vec<u64> = changed.iter().map(|next| next.id).collect();
        replaced.extend(removed);
        replaced.sort_unstable();
        let is_kept = |old: &&Instance| replaced.binary_search(&old.id).is_err();
        let kept = self.instances.iter().copied().filter(is_kept);
        GroupState {
            id: self.id.clone(),
            record,
            instances: kept.chain(changed).collect(),
            ..*self
        }
    }

    fn holders(&self) -> impl Iterator<Item = &'a Instance> + Clone {
        let instances = self.instances.iter().copied();
        instances.filter(|instance| instance.holds_ordinal())
    }

    fn instance(&self, id: u64) -> Option<&'a Instance> {
        self.instances.iter().copied().find(|instance| instance.id == id)
    }
}

/// The records that a change concerns, before or after it.
#[derive(Debug, Clone)]
pub struct State<'a> {
    /// The desired state.
    pub target: Target<'a>,
    /// All groups if the target changes, and otherwise the changed ones. Both sides have them in the same order.
    pub groups: Vec<GroupState<'a>>,
    /// The unattached volumes, sorted by id. Those that the change does not concern may be missing.
    pub volumes: &'a [Volume],
}

impl<'a> State<'a> {
    /// One group of a service.
    pub fn of_group(target: Target<'a>, group: GroupState<'a>) -> State<'a> {
        State {
            target,
            groups: vec![group],
            volumes: &[],
        }
    }

    /// The whole service; `None` if it has no desired version.
    pub fn of(all: &'a ServiceRecords) -> Option<State<'a>> {
        let status = &all.service.status;
        let mut groups: BTreeMap<(&str, u32), Vec<&Instance>> = BTreeMap::new();
        for instance in &all.instances {
            let group = groups.entry((&instance.component, instance.shard));
            group.or_default().push(instance);
        }
        let group = |instances: Vec<&'a Instance>| {
            let id = instances[0].group_id();
            let record = all.groups.get(&id);
            let version = record.map_or(all.service.version, |group| group.version);
            let has_hook = |version: u64| {
                let part = all.part(version, &id.component);
                part.is_some_and(|part| part.hooks.contains_key(hook::SHARD_REMOVE))
            };
            GroupState {
                can_hand_off_data: has_hook(version) && instances.iter().all(|one| has_hook(one.version)),
                part: all.part(version, &id.component),
                id,
                record,
                instances,
            }
        };
        Some(State {
            target: Target {
                is_updating: status.last_good != 0 && (status.rollout.is_some() || !all.is_proven()),
                ..Target::new(&all.service, all.spec()?)
            },
            groups: groups.into_values().map(group).collect(),
            volumes: &all.volumes,
        })
    }

    /// The hazards of giving the service another target.
    pub fn hazards_of(&self, target: Target<'a>) -> Vec<Hazard> {
        let after = State {
            target,
            ..self.clone()
        };
        hazards(self, &after, Author::Operator { removed_hosts: &[] })
    }
}

/// Who makes a change.
#[derive(Debug, Clone, Copy)]
pub enum Author<'a> {
    /// A command.
    Operator {
        /// See [`SafetyCheck::removed_hosts`].
        removed_hosts: &'a [u64],
    },
    /// A step, which may carry out what the target has been allowed to ask for.
    Planner {
        /// The partition clock.
        now_ms: u64,
    },
}

/// Names everything that the change from `before` to `after` would endanger.
pub fn hazards(before: &State<'_>, after: &State<'_>, author: Author<'_>) -> Vec<Hazard> {
    let mut found = Vec::new();
    if after.target.is_deleted {
        return found;
    }
    for (old, new) in before.groups.iter().zip(&after.groups) {
        match author {
            Author::Operator { removed_hosts } => {
                found.extend(group::of_command(&before.target, old, new, removed_hosts))
            }
            Author::Planner { .. } => found.extend(group::of_step(&before.target, old, new)),
        }
    }
    if let Author::Planner { now_ms } = author {
        found.extend(erased_volumes(before, after, now_ms));
    }
    let (old, new) = (&before.target, &after.target);
    if !std::ptr::eq(old.spec, new.spec) || old.scaled != new.scaled || old.restarts != new.restarts {
        found.extend(target::hazards(before, new));
    }
    found
}

/// The volumes that a step releases although they have not expired.
fn erased_volumes(before: &State<'_>, after: &State<'_>, now_ms: u64) -> Vec<Hazard> {
    let is_erased_early = |volume: &&Volume| {
        let mut stored = before.volumes.iter();
        volume.released
            && volume
                .expires_ms(after.target.spec)
                .is_none_or(|at_ms| at_ms > now_ms)
            && !stored.any(|old| old.id == volume.id && old.released)
    };
    let erased = after.volumes.iter().filter(is_erased_early);
    erased.map(|volume| Hazard::VolumeErased(volume.id)).collect()
}
