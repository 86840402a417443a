//! Coordinates the groups of a service. Everything here is derived from the records in each pass, so there is no
//! stored plan that a failover could invalidate.
//!
//! | Change | Order |
//! |---|---|
//! | Start | A component starts once those that it comes after have been ready |
//! | Update | In the same order, `max_shards` shards at a time. A change of settings applies everywhere |
//! | Stop and delete | The reverse of the start order |
//! | Resharding | One shard per component at a time: new ones from the lowest, then old ones from the highest |
//! | Switchovers and resharding | Never together in a component that elects its own primaries |
//!
//! [`crate::change`] decides whose turn it is in an update or a restart.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::group::{Member, Replication, RolePhase, Stage};
use service_machine::workload::{Election, hook};
use service_machine::{
    Desired, Group, GroupId, Instance, InstanceIntent, InstanceState, Operation, OperationState, Phase,
    ServiceRecords, Spec,
};

use super::Directive;
use crate::change::{Changes, CommonHolds, instances_of};
use crate::driver::Snapshot;

/// Maximum number of groups that one step creates.
const NEW_GROUPS_PER_STEP: usize = 64;
/// Maximum number of groups that run their `dump` hook concurrently. The snapshot scheduler's permits usually
/// allow fewer.
const CONCURRENT_DUMPS: usize = 64;
const RESHARD_HOOKS: [&str; 2] = [hook::SHARD_ADD, hook::SHARD_REMOVE];
/// A resharding hook that has failed this often no longer holds up switchovers, because an update may have to repair it.
const RESHARD_FAILURES: u32 = 3;

/// The groups of one component, by shard.
pub fn groups_of<'a>(
    all: &'a ServiceRecords,
    component: &str,
) -> impl DoubleEndedIterator<Item = &'a Group> + Clone + use<'a> {
    let groups = all
        .groups
        .range(group_id(component, 0)..=group_id(component, u32::MAX));
    groups.map(|(_, group)| group)
}

pub(super) fn group_id(component: &str, shard: u32) -> GroupId {
    GroupId {
        component: component.to_owned(),
        shard,
    }
}

/// Whether the spec has the group's shard.
fn is_wanted(spec: &Spec, group: &Group) -> bool {
    spec.component(&group.id.component)
        .is_some_and(|component| group.id.shard < component.shards)
}

/// Returns initial records for some of the groups that the spec has and the service lacks.
pub(super) fn missing_groups(snapshot: Snapshot<'_>) -> Vec<Group> {
    let Snapshot { all, spec, .. } = snapshot;
    let mut missing = Vec::new();
    for component in spec
        .components
        .iter()
        .filter(|_| snapshot.desired() == Desired::Running)
        .filter(|component| {
            snapshot.census.component(&component.name).groups.wanted < component.shards as usize
        })
    {
        let existing = groups_of(all, &component.name);
        let initial = existing
            .clone()
            .next()
            .map_or(component.shards, |first| first.initial_shards);
        // A shard that is removed and added again is no longer one of the initial ones.
        let is_new = existing
            .clone()
            .all(|group| group.stage() == Stage::Bootstrapping)
            || all.part(all.service.status.last_good, &component.name).is_none();
        let mut existing = existing.map(|group| group.id.shard).peekable();
        let shards = (0..component.shards).filter(|shard| existing.next_if_eq(shard).is_none());
        missing.extend(shards.take(NEW_GROUPS_PER_STEP).map(|shard| {
            let initial_shards = if shard < initial && is_new { initial } else { 0 };
            new_group(all, group_id(&component.name, shard), initial_shards)
        }));
    }
    missing
}

pub(super) fn new_group(all: &ServiceRecords, id: GroupId, initial_shards: u32) -> Group {
    Group {
        id,
        version: all.service.version,
        restarts: all.service.restarts,
        initial_shards,
        restore_epoch: all.service.restore_epoch,
        replication: Replication {
            term: all.service.restore.as_ref().map_or(0, |restore| restore.term),
            ..Replication::default()
        },
        ..Group::default()
    }
}

/// The directives of one pass.
pub(super) struct Directives<'a> {
    coordinators: BTreeMap<&'a str, Coordinator<'a>>,
    /// The groups that may begin their `dump` hook.
    dumpers: BTreeSet<GroupId>,
}

/// What the directives of all groups of a component depend on, besides their own records and [`Directives::singled_out`].
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Rules {
    version: u64,
    restarts: u64,
    desired: Desired,
    waits_for: Option<String>,
    may_stop: bool,
    may_finish_removal: bool,
    keeps_primaries: bool,
    /// The operation of the backup to which the component contributes.
    backup: Option<u64>,
    /// While a group is being upgraded, the service's latest backup.
    last_backup: Option<Operation>,
    holds: CommonHolds,
}

/// Hands out the directives of one component.
struct Coordinator<'a> {
    all: &'a ServiceRecords,
    spec: &'a Spec,
    /// The component's desired spec; `None` if it has been removed.
    part: Option<&'a Spec>,
    changes: &'a Changes<'a>,
    rules: Rules,
    /// The shard that is added or removed next.
    resharding: Option<u32>,
    /// Whether that shard may run its hook now.
    may_run_hook: bool,
}

impl<'a> Directives<'a> {
    pub(super) fn new(snapshot: Snapshot<'a>, changes: &'a Changes<'a>) -> Directives<'a> {
        let Snapshot {
            all, spec, census, ..
        } = snapshot;
        let desired = spec.components.iter().map(|component| component.name.as_str());
        let names = census.components().map(|(name, _)| name).chain(desired);
        let coordinators: BTreeMap<&str, Coordinator> = names
            .map(|name| (name, Coordinator::new(snapshot, name, changes)))
            .collect();
        let waiting = coordinators.iter().filter_map(|(name, coordinator)| {
            let backup = coordinator.rules.backup?;
            let first = group_id(name, census.component(name).groups.next_to_back_up.0?);
            let groups = all.groups.range(first..=group_id(name, u32::MAX));
            Some(groups.filter(move |(_, group)| {
                group.backup != backup && !is_dumping(group) && !group.is_removed()
            }))
        });
        let room = CONCURRENT_DUMPS.saturating_sub(census.total().groups.dumping);
        Directives {
            dumpers: waiting.flatten().take(room).map(|(id, _)| id.clone()).collect(),
            coordinators,
        }
    }

    /// The directive of an existing group, or of one that is being created.
    pub(super) fn of(&self, group: &Group) -> Directive {
        let coordinator = &self.coordinators[group.id.component.as_str()];
        let may_dump = is_dumping(group) || self.dumpers.contains(&group.id);
        Directive {
            backup: coordinator
                .rules
                .backup
                .filter(|id| may_dump && *id != group.backup),
            ..coordinator.directive(group)
        }
    }

    /// The groups whose turn it is to reshard or to back up.
    pub(super) fn singled_out(&self) -> impl Iterator<Item = GroupId> {
        let coordinators = self.coordinators.iter();
        let resharding = coordinators.filter_map(|(name, own)| Some(group_id(name, own.resharding?)));
        resharding.chain(self.dumpers.iter().cloned())
    }

    /// The rules of each component.
    pub(super) fn rules(&self) -> impl Iterator<Item = (&'a str, &Rules)> {
        self.coordinators.iter().map(|(name, own)| (*name, &own.rules))
    }
}

fn is_dumping(group: &Group) -> bool {
    group.task.as_ref().is_some_and(|task| task.hook == hook::DUMP)
}

/// Whether a component elects its own primaries, and has a hook that moves data between its shards.
fn moves_data_by_itself(part: &Spec) -> bool {
    let elects_itself = part
        .roles
        .as_ref()
        .is_some_and(|roles| roles.election() == Election::Instances);
    elects_itself && RESHARD_HOOKS.iter().any(|name| part.hooks.contains_key(*name))
}

/// Whether the shard whose turn it is runs its hook, or waits for nothing else to begin with it.
fn is_resharding_due(all: &ServiceRecords, group: &Group) -> bool {
    let mut tasks = group.task.iter();
    if let Some(task) = tasks.find(|task| RESHARD_HOOKS.contains(&&*task.hook)) {
        return task.failures < RESHARD_FAILURES;
    }
    let is_awaited = |instance: &Instance| {
        instance.holds_ordinal()
            && instance.intent() == InstanceIntent::Same
            && instance.state() != InstanceState::Ready
    };
    group.replication.phase() == RolePhase::Serving
        && match group.stage() {
            Stage::Adding => !instances_of(all, Some(group)).any(is_awaited),
            Stage::Removing => group.status.phase() != Phase::Terminating,
            Stage::Bootstrapping | Stage::Active | Stage::Removed => false,
        }
}

impl<'a> Coordinator<'a> {
    fn new(snapshot: Snapshot<'a>, name: &str, changes: &'a Changes<'a>) -> Coordinator<'a> {
        let Snapshot {
            all, spec, census, ..
        } = snapshot;
        let shards = |name: &str| {
            spec.component(name)
                .map_or(0, |component| component.shards as usize)
        };
        let is_available = |name: &str| census.component(name).groups.available == shards(name);
        let is_stopped = |name: &str| {
            let groups = &census.component(name).groups;
            groups.all == 0 || (groups.stopped == groups.all && all.service.desired() != Desired::Deleted)
        };
        let others = spec.components.iter();
        let mut later = others.filter(|other| spec.predecessors(&other.name).contains(name));
        let waits_for = spec
            .predecessors(name)
            .into_iter()
            .find(|name| !is_available(name));
        let part = spec.part(name);
        let backup = all.open_backup().filter(|backup| {
            backup.state() == OperationState::Running
                && census.has_all_shards(spec)
                && part.is_some_and(|part| part.hooks.contains_key(hook::DUMP))
        });
        let own = &census.component(name).groups;
        let next_removed = own.next_to_remove.0.filter(|_| own.wanted == shards(name));
        let next = own.next_to_add.0.or(next_removed).filter(|_| !changes.keeps_size);
        let turn = own.first_resharding.0.or(next);
        // Such members also keep the map of the keys, and a change of primary during a move can split a shard in it. Both
        // sides decide from the committed records, so they cannot begin in the same step.
        let excludes_switchovers = part.is_some_and(moves_data_by_itself);
        let group = turn.and_then(|shard| all.groups.get(&group_id(name, shard)));
        let keeps_primaries =
            excludes_switchovers && group.is_some_and(|group| is_resharding_due(all, group));
        let may_begin = !excludes_switchovers || (keeps_primaries && own.switching == 0);
        Coordinator {
            all,
            spec,
            part,
            changes,
            resharding: turn,
            may_run_hook: may_begin || own.first_resharding.0.is_some(),
            rules: Rules {
                version: all.service.version,
                restarts: all.service.restarts,
                desired: snapshot.desired(),
                waits_for: waits_for.map(str::to_owned),
                may_stop: later.all(|other| is_stopped(&other.name)),
                may_finish_removal: own.abandoned_and_running == 0,
                keeps_primaries,
                backup: backup.map(|backup| backup.id),
                last_backup: all.last_backup().filter(|_| own.upgrading > 0).cloned(),
                holds: changes.common_holds(name),
            },
        }
    }

    fn directive(&self, group: &Group) -> Directive {
        let changes = self.changes;
        let service = &self.all.service;
        let retires = !is_wanted(self.spec, group);
        let is_stopping = matches!(group.status.phase(), Phase::Stopping | Phase::Stopped);
        let desired = match self.rules.desired {
            _ if group.stage() == Stage::Removed || group.status.phase() == Phase::Terminating => {
                Desired::Deleted
            }
            Desired::Running => Desired::Running,
            desired if self.rules.may_stop => desired,
            _ if is_stopping || !group.started => Desired::Paused,
            _ => Desired::Running,
        };
        let may_update = self.may_update(group, retires, changes);
        let needs_sign_of_life = may_update && self.awaits_sign_of_life(group);
        let (version, restarts) = if may_update && !needs_sign_of_life {
            (service.version, service.restarts)
        } else {
            (group.version, group.restarts)
        };
        let holds = changes.holds(
            Some(group),
            version != service.version || restarts != service.restarts,
        );
        Directive {
            version,
            restarts,
            desired,
            waits_for: self.rules.waits_for.clone().filter(|_| !group.started),
            // A paused plan must not let a shard get its first data, because no check has seen its removal abandon any.
            retires: retires
                && !(changes.keeps_size && matches!(group.stage(), Stage::Adding | Stage::Active)),
            abandons: self.part.is_none(),
            erases: self.rules.desired == Desired::Deleted,
            may_finish_removal: self.rules.may_finish_removal,
            may_reshard: self.resharding == Some(group.id.shard) && self.may_run_hook,
            keeps_primary: self.rules.keeps_primaries,
            defers_acks: needs_sign_of_life || self.awaits_primary(group),
            needs_sign_of_life,
            restores: self.all.backup_to_load(&group.id.component).is_some(),
            backup: None,
            last_backup: group
                .upgrade
                .as_ref()
                .and_then(|_| self.rules.last_backup.clone()),
            holds,
        }
    }

    /// The group's `acks` and the desired ones, if Holdfast elects its primary in both versions.
    fn acks(&self, group: &Group) -> Option<(usize, usize)> {
        let acks = |part: &Spec| {
            let roles = part.roles.as_ref()?;
            (roles.election() == Election::Holdfast).then_some(roles.acks as usize)
        };
        let current = self.all.part(group.version, &group.id.component);
        current.and_then(acks).zip(self.part.and_then(acks))
    }

    /// Whether the desired `acks` would make a primary wait for acknowledgements that its replicas cannot give yet. The group
    /// grows first.
    fn awaits_replicas(&self, group: &Group) -> bool {
        let is_ready = |instance: &Instance| instance.state() == InstanceState::Ready;
        let replicas = group.replication.replicas();
        let in_sync = replicas
            .filter(|replica| replica.in_sync && self.all.instance(replica.instance).is_some_and(is_ready));
        self.acks(group)
            .is_some_and(|(old, new)| new > old.max(in_sync.count()))
            && group.started
            && group.replication.phase() == RolePhase::Serving
    }

    /// Whether `acks` would change while no primary serves. The next one has to be chosen by the `acks` under which the writes
    /// so far were acknowledged.
    fn awaits_primary(&self, group: &Group) -> bool {
        let replication = &group.replication;
        let is_running = |primary: &Instance| {
            primary.incarnation == replication.incarnation
                && matches!(primary.state(), InstanceState::Ready | InstanceState::NotReady)
        };
        let is_serving = || {
            replication.phase() == RolePhase::Serving
                && self.rules.desired == Desired::Running
                && self.all.instance(replication.primary).is_some_and(is_running)
        };
        self.acks(group).is_some_and(|(old, new)| new != old)
            && group.stage() != Stage::Bootstrapping
            && replication.phase() != RolePhase::Vacant
            && !is_serving()
    }

    /// Whether `acks` would fall to 0 before the primary has reported a position. It may have failed unnoticed, and one replica
    /// would then suffice for its failover, even one that lacks acknowledged writes.
    fn awaits_sign_of_life(&self, group: &Group) -> bool {
        let replication = &group.replication;
        let is_silent = |primary: &Member| primary.target.is_none() && !primary.has_open_backlog();
        self.acks(group).is_some_and(|(old, new)| old > 0 && new == 0)
            && replication.phase() == RolePhase::Serving
            && replication.member(replication.primary).is_some_and(is_silent)
    }

    fn may_update(&self, group: &Group, retires: bool, changes: &Changes) -> bool {
        let all = self.all;
        let service = &self.all.service;
        let Some(part) = self
            .part
            .filter(|_| (group.version, group.restarts) != (service.version, service.restarts))
        else {
            return false;
        };
        if self.awaits_replicas(group) || self.awaits_primary(group) {
            return false;
        }
        let changes_launch = || {
            all.part(group.version, &group.id.component)
                .is_none_or(|old| part.changes_any(old))
        };
        let restarts = changes_launch() || (group.restarts != service.restarts && !changes.waives_restart);
        // A group that has never been ready, or is already in a rollout, has nothing more to lose.
        let may_begin = changes.may_begin(group);
        if !restarts || group.status.rollout.is_some() || (!group.started && may_begin != Some(false)) {
            return true;
        }
        may_begin == Some(true) && !retires && self.rules.desired == Desired::Running
    }
}
