//! Coordinates the groups of a service. Everything here is derived from the records in each pass, so there is no
//! stored plan that a failover could invalidate.
//!
//! | Change | Order |
//! |---|---|
//! | Start | A component starts once those that it comes after have been ready |
//! | Update | In the same order, `max_shards` shards at a time. A change of settings applies everywhere |
//! | Stop and delete | The reverse of the start order |
//! | Resharding | One shard per component at a time: new ones from the lowest, then old ones from the highest |
//!
//! [`crate::change`] decides whose turn it is in an update or a restart.

use std::collections::BTreeMap;

use service_machine::group::{BACKUP_OPERATION, RolePhase, Stage};
use service_machine::workload::{Election, hook};
use service_machine::{Desired, Group, GroupId, Operation, OperationState, Phase, ServiceRecords, Spec};

use super::Directive;
use crate::change::Changes;
use crate::driver::Snapshot;

/// Maximum number of groups that one step creates.
const NEW_GROUPS_PER_STEP: usize = 64;
/// Maximum number of groups that run their `dump` hook concurrently. The snapshot scheduler's permits usually
/// allow fewer.
const CONCURRENT_DUMPS: usize = 64;

/// The groups of one component, by shard.
pub(crate) fn groups_of<'a>(
    all: &'a ServiceRecords,
    component: &str,
) -> impl DoubleEndedIterator<Item = &'a Group> + Clone + use<'a> {
    let id = |shard| GroupId {
        component: component.to_owned(),
        shard,
    };
    all.groups.range(id(0)..=id(u32::MAX)).map(|(_, group)| group)
}

/// Whether the spec has the group's shard.
pub(super) fn is_wanted(spec: &Spec, group: &Group) -> bool {
    spec.component(&group.id.component)
        .is_some_and(|component| group.id.shard < component.shards)
}

/// Whether exactly the spec's shards exist, and all of them are in service.
pub(crate) fn has_all_shards(all: &ServiceRecords, spec: &Spec) -> bool {
    let shards: usize = spec
        .components
        .iter()
        .map(|component| component.shards as usize)
        .sum();
    all.groups.len() == shards
        && all
            .groups
            .values()
            .all(|group| group.stage() == Stage::Active && is_wanted(spec, group))
}

/// The backup in progress.
pub(super) fn open_backup(all: &ServiceRecords) -> Option<&Operation> {
    let mut operations = all.operations.iter();
    operations.find(|operation| operation.is_open(BACKUP_OPERATION))
}

/// The backup that began last.
pub(super) fn last_backup(all: &ServiceRecords) -> Option<&Operation> {
    let mut operations = all.operations.iter();
    operations.rfind(|operation| operation.kind == BACKUP_OPERATION)
}

/// Returns initial records for some of the groups that the spec has and the service lacks.
pub(super) fn missing_groups(snapshot: Snapshot<'_>) -> Vec<Group> {
    let Snapshot { all, spec, .. } = snapshot;
    let mut missing = Vec::new();
    for component in spec
        .components
        .iter()
        .filter(|_| snapshot.desired() == Desired::Running)
    {
        let existing = groups_of(all, &component.name);
        let initial = existing
            .clone()
            .next()
            .map_or(component.shards, |first| first.initial_shards);
        // A shard that is removed and added again is no longer one of the initial ones.
        let is_new = existing.clone().next().is_none()
            || all.part(all.service.status.last_good, &component.name).is_none();
        let mut existing = existing.map(|group| group.id.shard).peekable();
        let shards = (0..component.shards).filter(|shard| existing.next_if_eq(shard).is_none());
        missing.extend(shards.take(NEW_GROUPS_PER_STEP).map(|shard| Group {
            id: GroupId {
                component: component.name.clone(),
                shard,
            },
            version: all.service.version,
            restarts: all.service.restarts,
            initial_shards: if shard < initial && is_new { initial } else { 0 },
            restore_epoch: all.service.restore_epoch,
            ..Group::default()
        }));
    }
    missing
}

/// What the other components need to know about one.
#[derive(Default)]
struct Progress {
    /// All of its shards are in service and have been ready.
    is_available: bool,

    is_stopped: bool,

    /// The shard that is added or removed next.
    resharding: Option<u32>,
}

fn progress(all: &ServiceRecords, spec: &Spec, name: &str, is_paused: bool) -> Progress {
    let groups = groups_of(all, name);
    let service = &all.service;
    let shards = spec.component(name).map_or(0, |component| component.shards);
    let wanted = groups.clone().filter(|group| group.id.shard < shards);
    let is_resharding = |group: &&Group| {
        let task = group.task.as_ref();
        task.is_some_and(|task| [hook::SHARD_ADD, hook::SHARD_REMOVE].contains(&task.hook.as_str()))
    };
    let is_complete = wanted.clone().count() == shards as usize;
    let next_added = wanted.clone().find(|group| group.stage() != Stage::Active);
    let next_removed = groups
        .clone()
        .rev()
        .find(|group| is_complete && group.id.shard >= shards && group.stage() != Stage::Removed);
    Progress {
        is_available: is_complete
            && wanted
                .clone()
                .all(|group| group.started && group.stage() == Stage::Active),
        is_stopped: groups
            .clone()
            .all(|group| group.status.phase() == Phase::Stopped && service.desired() != Desired::Deleted),
        resharding: groups
            .clone()
            .find(is_resharding)
            .or(next_added.or(next_removed).filter(|_| !is_paused))
            .map(|group| group.id.shard),
    }
}

/// Returns every existing or `created` group with its directive.
pub(super) fn directives<'a>(
    snapshot: Snapshot<'a>,
    created: &'a [Group],
    changes: &Changes,
) -> Vec<(&'a Group, Directive)> {
    let Snapshot { all, spec, .. } = snapshot;
    let mut names: Vec<&str> = all.groups.keys().map(|id| id.component.as_str()).collect();
    names.dedup();
    names.extend(spec.components.iter().map(|component| component.name.as_str()));
    let mut components: BTreeMap<&str, Progress> = BTreeMap::new();
    for name in names {
        components
            .entry(name)
            .or_insert_with(|| progress(all, spec, name, changes.keeps_size));
    }
    let backup = open_backup(all)
        .filter(|backup| backup.state() == OperationState::Running && has_all_shards(all, spec));
    let is_dumping = |group: &Group| group.task.as_ref().is_some_and(|task| task.hook == hook::DUMP);
    let mut dumps =
        CONCURRENT_DUMPS.saturating_sub(all.groups.values().filter(|group| is_dumping(group)).count());
    let mut directives = Vec::with_capacity(all.groups.len() + created.len());
    for name in components.keys() {
        let mut coordinator = Coordinator::new(snapshot, name, &components);
        let has_dump = spec
            .part(name)
            .is_some_and(|part| part.hooks.contains_key(hook::DUMP));
        for group in groups_of(all, name).chain(created.iter().filter(|group| group.id.component == *name)) {
            let mut directive = coordinator.directive(group, changes);
            let backup = backup
                .map(|backup| backup.id)
                .filter(|id| has_dump && *id != group.backup);
            if backup.is_some() && (is_dumping(group) || dumps > 0) {
                dumps -= usize::from(!is_dumping(group));
                directive.backup = backup;
            }
            directives.push((group, directive));
        }
    }
    directives
}

/// Hands out the directives of one component.
struct Coordinator<'a> {
    all: &'a ServiceRecords,
    spec: &'a Spec,
    /// The component's desired spec; `None` if it has been removed.
    part: Option<&'a Spec>,
    desired: Desired,
    waits_for: Option<&'a str>,
    may_stop: bool,
    resharding: Option<u32>,

    /// Whether updating from a version changes the template.
    restarts: BTreeMap<u64, bool>,
}

impl<'a> Coordinator<'a> {
    fn new(snapshot: Snapshot<'a>, name: &str, components: &BTreeMap<&str, Progress>) -> Coordinator<'a> {
        let Snapshot { all, spec, .. } = snapshot;
        let earlier = spec.predecessors(name);
        let part = spec.part(name);
        let own = &components[name];
        let mut later = spec
            .components
            .iter()
            .filter(|other| spec.predecessors(&other.name).contains(name));
        Coordinator {
            all,
            spec,
            part,
            desired: snapshot.desired(),
            waits_for: earlier.into_iter().find(|name| !components[name].is_available),
            may_stop: later.all(|other| components[other.name.as_str()].is_stopped),
            resharding: own.resharding,

            restarts: BTreeMap::new(),
        }
    }

    fn directive(&mut self, group: &Group, changes: &Changes) -> Directive {
        let service = &self.all.service;
        let retires = !is_wanted(self.spec, group);
        let is_stopping = matches!(group.status.phase(), Phase::Stopping | Phase::Stopped);
        // A pause would delete a primary that is being replaced, and no member could then resume. It hands over first.
        let is_primary_leaving = self.desired == Desired::Paused
            && !is_stopping
            && matches!(
                group.replication.phase(),
                RolePhase::Serving | RolePhase::Demoting | RolePhase::Promoting
            )
            && self
                .all
                .instance(group.replication.primary)
                .is_some_and(|primary| !primary.holds_ordinal());
        let desired = match self.desired {
            _ if group.stage() == Stage::Removed || group.status.phase() == Phase::Terminating => {
                Desired::Deleted
            }
            Desired::Running => Desired::Running,
            Desired::Paused if is_primary_leaving => Desired::Running,
            desired if self.may_stop => desired,
            _ if is_stopping || !group.started => Desired::Paused,
            _ => Desired::Running,
        };
        let (version, restarts) = if self.may_update(group, retires, changes) {
            (service.version, service.restarts)
        } else {
            (group.version, group.restarts)
        };
        let mut holds = changes.holds(
            Some(group),
            version != service.version || restarts != service.restarts,
        );
        holds.demotes_primary |= is_primary_leaving;
        Directive {
            version,
            restarts,
            desired,
            waits_for: self.waits_for.filter(|_| !group.started).map(str::to_owned),
            retires: retires && (!changes.keeps_size || group.stage() >= Stage::Removing),
            abandons: self.part.is_none(),
            erases: self.desired == Desired::Deleted,
            may_reshard: self.resharding == Some(group.id.shard),
            restores: !self.spec.restore_from.is_empty(),
            backup: None,
            last_backup: group
                .upgrade
                .as_ref()
                .and_then(|_| last_backup(self.all))
                .cloned(),
            holds,
        }
    }

    /// Whether `part` would make a primary wait for acknowledgements that no replica can give yet. The group takes its new
    /// size meanwhile.
    fn awaits_first_replica(&self, group: &Group, part: &Spec) -> bool {
        let acks = |part: &Spec| {
            let roles = part.roles.as_ref()?;
            (roles.election() == Election::Holdfast).then_some(roles.acks)
        };
        let current = self.all.part(group.version, &group.id.component);
        current.and_then(acks) == Some(0)
            && acks(part).is_some_and(|acks| acks > 0)
            && group.started
            && group.replication.phase() == RolePhase::Serving
            && !group.replication.replicas().any(|replica| replica.in_sync)
    }

    fn may_update(&mut self, group: &Group, retires: bool, changes: &Changes) -> bool {
        let all = self.all;
        let service = &self.all.service;
        let Some(part) = self
            .part
            .filter(|_| (group.version, group.restarts) != (service.version, service.restarts))
        else {
            return false;
        };
        if self.awaits_first_replica(group, part) {
            return false;
        }
        let changes_launch = || {
            all.part(group.version, &group.id.component)
                .is_none_or(|old| part.changes_any(old))
        };
        let restarts = *self.restarts.entry(group.version).or_insert_with(changes_launch)
            || (group.restarts != service.restarts && !changes.waives_restart);
        // A group that has never been ready, or is already in a rollout, has nothing more to lose.
        let may_begin = changes.may_begin(group);
        if !restarts || group.status.rollout.is_some() || (!group.started && may_begin != Some(false)) {
            return true;
        }
        may_begin == Some(true) && !retires && self.desired == Desired::Running
    }
}
