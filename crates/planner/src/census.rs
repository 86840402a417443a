//! What the decisions for a whole service need to know about its groups and instances.
//!
//! Those decisions are made in every pass, so they read counts instead of records. A group is counted from its own records
//! and a [`Basis`]. It is counted again when they change, and all groups are when the basis does. A service without
//! components counts as one group of the component with the empty name.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::group::{BACKUP_OPERATION, RolePhase, Stage};
use service_machine::upgrade::UpgradePhase;
use service_machine::workload::hook;
use service_machine::{
    Group, GroupId, Health, Instance, InstanceIntent, InstanceState, Phase, ReasonKind, ServiceRecords, Spec,
};

use crate::change::{instances_of, is_leaving, is_remnant, is_up};
use crate::services::is_replaced_loss;
use crate::sum::{Greatest, Least, Sum, SumTree, sum, sum_struct};

sum_struct! {
    /// Counts of groups. A group is *wanted* if the desired spec has its shard. Single groups are given by shard number.
    pub(crate) struct GroupCounts {
        pub(crate) all: usize,
        /// Not wanted, and [`is_remnant`]. It counts as stopped and updated.
        pub(crate) remnants: usize,
        pub(crate) wanted: usize,
        /// Wanted and in service.
        pub(crate) active: usize,
        /// Active, and it has been ready.
        pub(crate) available: usize,
        /// Wanted and ready.
        pub(crate) ready: usize,
        /// Wanted, and stopped or with all members offline.
        pub(crate) idle: usize,
        /// Wanted and degraded.
        pub(crate) degraded: usize,
        pub(crate) stopped: usize,
        /// It has the desired version and restart count, and no rollout.
        pub(crate) updated: usize,
        /// It lacks the desired restart count.
        pub(crate) unrestarted: usize,
        /// Its primary is changing.
        pub(crate) switching: usize,
        /// It runs a hook that has not failed, on an instance that is up.
        pub(crate) running_hook: usize,
        pub(crate) upgrading: usize,
        pub(crate) converting: usize,
        /// It has a problem, which is minor if it is an instance that is not ready, or that is lost and has been replaced.
        pub(crate) first_problem: Least<(bool, u32)>,
        /// It runs the hook that adds or removes it.
        pub(crate) first_resharding: Least<u32>,
        pub(crate) next_to_add: Least<u32>,
        pub(crate) next_to_remove: Greatest<u32>,
        /// It is being abandoned, and has instances that are still to be stopped.
        pub(crate) abandoned_and_running: usize,
        /// It runs its `dump` hook.
        pub(crate) dumping: usize,
        /// It has uploaded its part of the backup in progress.
        pub(crate) backed_up: usize,
        /// It has neither uploaded its part, nor is it doing so.
        pub(crate) next_to_back_up: Least<u32>,
        pub(crate) first_failed_dump: Least<u32>,
    }
}

sum_struct! {
    /// Counts of instances. A *holder* holds its ordinal, and a *sound* instance has no recent failures. Single instances
    /// are given by id.
    pub(crate) struct InstanceCounts {
        pub(crate) holders: usize,
        /// Holders that an operator has put offline.
        pub(crate) offline: usize,
        /// Holders that should run.
        pub(crate) running: usize,
        /// Holders that are up.
        pub(crate) up: usize,
        /// Holders with the desired version and restart count.
        pub(crate) current: usize,
        /// Those of them that serve with that version.
        pub(crate) serving: usize,
        pub(crate) serving_since_ms: Greatest<u64>,
        pub(crate) leaving: usize,
        /// Sound, and starting or stopping.
        pub(crate) in_flight: usize,
        /// When a sound instance last changed its state.
        pub(crate) active_ms: Greatest<u64>,
        /// A holder that is neither up nor sound.
        pub(crate) first_failing: Least<u64>,
        /// A holder that is not up, or an instance that is leaving.
        pub(crate) first_late: Least<u64>,
        /// Holders of the desired version that have exhausted their restarts.
        pub(crate) given_up: usize,
    }
}

sum_struct! {
    /// The counts of a group, a component or a service.
    pub(crate) struct Counts {
        pub(crate) groups: GroupCounts,
        pub(crate) instances: InstanceCounts,
        /// The oldest version and restart count of a group or a holder, other than the desired ones.
        pub(crate) oldest: Least<(u64, u64)>,
        /// Failures of the desired version in the rollout.
        pub(crate) failures: usize,
        /// The most of those in one group.
        pub(crate) group_failures: Greatest<usize>,
    }
}

/// What counting depends on, besides a group's own records.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Basis {
    version: u64,
    restarts: u64,
    rollout_started_ms: u64,
    /// The operation of the backup in progress.
    backup: Option<u64>,
}

/// The counts of a service.
#[derive(Debug, Default)]
pub(crate) struct Census {
    basis: Option<Basis>,
    components: BTreeMap<String, SumTree<Counts>>,
    total: Counts,
    /// The counts of a component without groups.
    none: Counts,
}

impl Census {
    /// Counts everything.
    pub(crate) fn of(all: &ServiceRecords, spec: &Spec) -> Census {
        let mut census = Census::default();
        census.update(all, spec, &BTreeSet::new());
        census
    }

    /// Brings the counts up to date, given that no groups but the `changed` ones have changed since the last call.
    pub(crate) fn update(&mut self, all: &ServiceRecords, spec: &Spec, changed: &BTreeSet<GroupId>) {
        let basis = Basis::of(all);
        let mut ids: Vec<&GroupId> = changed.iter().collect();
        if self.basis.replace(basis) != Some(basis) {
            self.components.clear();
            ids = all.groups.keys().collect();
        }
        if spec.components.is_empty() {
            let tree = self.components.entry(String::new()).or_default();
            tree.update([(0, basis.count(all, None, 0))]);
        }
        for ids in ids.chunk_by(|a, b| a.component == b.component) {
            let name = &ids[0].component;
            let shards = spec.component(name).map_or(0, |component| component.shards);
            let count = |id: &&GroupId| {
                let counts = all
                    .groups
                    .get(id)
                    .map(|group| basis.count(all, Some(group), shards));
                (id.shard, counts.unwrap_or_default())
            };
            let tree = self.components.entry(name.clone()).or_default();
            tree.update(ids.iter().map(count));
            if tree.total().groups.all == 0 {
                self.components.remove(name);
            }
        }
        self.total = sum(self.components.values().map(SumTree::total));
    }

    pub(crate) fn total(&self) -> &Counts {
        &self.total
    }

    pub(crate) fn component(&self, name: &str) -> &Counts {
        self.components.get(name).map_or(&self.none, SumTree::total)
    }

    /// The components that have groups, by name.
    pub(crate) fn components(&self) -> impl Iterator<Item = (&str, &Counts)> + Clone {
        let components = self.components.iter();
        components.map(|(name, tree)| (name.as_str(), tree.total()))
    }

    /// Whether exactly the spec's shards exist, and all of them are in service.
    pub(crate) fn has_all_shards(&self, spec: &Spec) -> bool {
        let groups = &self.total.groups;
        groups.all - groups.remnants == spec.shard_count() && groups.active == spec.shard_count()
    }
}

impl Basis {
    fn of(all: &ServiceRecords) -> Basis {
        let service = &all.service;
        let rollout = service.status.rollout.as_ref();
        let mut operations = all.operations.iter();
        let backup = operations.find(|operation| operation.is_open(BACKUP_OPERATION));
        Basis {
            version: service.version,
            restarts: service.restarts,
            rollout_started_ms: rollout.map_or(0, |rollout| rollout.started_ms),
            backup: backup.map(|backup| backup.id),
        }
    }

    /// Counts a group of a component that should have `shards`, or with `None` a service without components.
    fn count(self, all: &ServiceRecords, group: Option<&Group>, shards: u32) -> Counts {
        let mut counts = Counts::default();
        if group.is_some_and(|group| group.id.shard >= shards && is_remnant(all, group)) {
            counts.groups = GroupCounts {
                all: 1,
                remnants: 1,
                stopped: 1,
                updated: 1,
                ..GroupCounts::default()
            };
            return counts;
        }
        for instance in instances_of(all, group) {
            counts.instances.add(&self.count_instance(instance));
            if instance.holds_ordinal() {
                counts
                    .oldest
                    .add(&self.if_old(instance.version, instance.restarts));
            }
            // An instance that was reconfigured in place still has the failures of its earlier version.
            if instance.holds_ordinal() && instance.version == self.version {
                let failures = instance.failures_ms.iter();
                counts.failures += failures
                    .filter(|at_ms| **at_ms >= self.rollout_started_ms)
                    .count();
            }
        }
        // A group's own count ends with its rollout, so those of its instances count too.
        let status = group.map_or(&all.service.status, |group| &group.status);
        let rollout = status.rollout.as_ref().filter(|own| own.to == self.version);
        counts.failures = counts
            .failures
            .max(rollout.map_or(0, |own| own.failures as usize));
        counts.group_failures = Greatest(Some(counts.failures));
        if let Some(group) = group {
            counts.oldest.add(&self.if_old(group.version, group.restarts));
            counts.groups = self.count_group(all, group, group.id.shard < shards);
        }
        counts
    }

    fn is_current(self, version: u64, restarts: u64) -> bool {
        version == self.version && restarts == self.restarts
    }

    fn if_old(self, version: u64, restarts: u64) -> Least<(u64, u64)> {
        Least((!self.is_current(version, restarts)).then_some((version, restarts)))
    }

    fn count_instance(self, instance: &Instance) -> InstanceCounts {
        let is_holder = instance.holds_ordinal();
        let is_sound = instance.failures_ms.is_empty();
        let is_current = is_holder && self.is_current(instance.version, instance.restarts);
        let is_serving = is_current && instance.is_serving() && !instance.is_reloading();
        let is_down = is_holder && !is_up(instance);
        let has_given_up = !is_sound && instance.state() == InstanceState::Failed;
        InstanceCounts {
            holders: is_holder.into(),
            offline: (is_holder && instance.intent() == InstanceIntent::Offline).into(),
            running: (is_holder && instance.state().should_run()).into(),
            up: (is_holder && is_up(instance)).into(),
            current: is_current.into(),
            serving: is_serving.into(),
            serving_since_ms: Greatest(is_serving.then_some(instance.since_ms)),
            leaving: is_leaving(instance).into(),
            in_flight: (is_sound && is_in_flight(instance)).into(),
            active_ms: Greatest(is_sound.then_some(instance.since_ms)),
            first_failing: Least((is_down && !is_sound).then_some(instance.id)),
            first_late: Least((is_down || is_leaving(instance)).then_some(instance.id)),
            given_up: (is_holder && instance.version == self.version && has_given_up).into(),
        }
    }

    fn count_group(self, all: &ServiceRecords, group: &Group, is_wanted: bool) -> GroupCounts {
        let shard = group.id.shard;
        let status = &group.status;
        let task = group.task.as_ref();
        let runs = |name: &str| task.is_some_and(|task| task.hook == name);
        let is_active = is_wanted && group.stage() == Stage::Active;
        let is_backed_up = Some(group.backup) == self.backup;
        let is_minor_problem = status.reason_kind() == ReasonKind::InstanceUnready
            || is_replaced_loss(status.health(), status.reason_kind());
        let has_failed_dump = task.is_some_and(|task| {
            Some(task.backup) == self.backup && task.failures >= crate::backups::DUMP_ATTEMPTS
        });
        let runs_hook =
            task.is_some_and(|task| task.failures == 0 && all.instance(task.instance).is_some_and(is_up));
        let upgrade = group.upgrade.as_ref();
        let mut members = instances_of(all, Some(group));
        GroupCounts {
            all: 1,
            remnants: 0,
            wanted: is_wanted.into(),
            active: is_active.into(),
            available: (is_active && group.started).into(),
            ready: (is_wanted && status.health() == Health::Ready).into(),
            idle: (is_wanted && status.health() == Health::Idle).into(),
            degraded: (is_wanted && status.health() == Health::Degraded).into(),
            stopped: (status.phase() == Phase::Stopped).into(),
            updated: (self.is_current(group.version, group.restarts) && status.rollout.is_none()).into(),
            unrestarted: (group.restarts != self.restarts).into(),
            switching: matches!(
                group.replication.phase(),
                RolePhase::Demoting | RolePhase::Promoting
            )
            .into(),
            running_hook: runs_hook.into(),
            upgrading: upgrade.is_some().into(),
            converting: upgrade
                .is_some_and(|upgrade| upgrade.phase() == UpgradePhase::Converting)
                .into(),
            first_problem: Least((!status.reason.is_empty()).then_some((is_minor_problem, shard))),
            first_resharding: Least((runs(hook::SHARD_ADD) || runs(hook::SHARD_REMOVE)).then_some(shard)),
            next_to_add: Least((is_wanted && !is_active).then_some(shard)),
            next_to_remove: Greatest((!is_wanted && group.stage() != Stage::Removed).then_some(shard)),
            abandoned_and_running: (group.is_being_abandoned() && members.any(is_running)).into(),
            dumping: runs(hook::DUMP).into(),
            backed_up: is_backed_up.into(),
            next_to_back_up: Least((!is_backed_up && !runs(hook::DUMP)).then_some(shard)),
            first_failed_dump: Least(has_failed_dump.then_some(shard)),
        }
    }
}

/// Whether an instance runs or is stopping, as far as is known.
fn is_running(instance: &Instance) -> bool {
    use InstanceState::*;
    !matches!(instance.state(), Pending | Offline | Failed | Lost)
}

/// Whether an instance is starting or stopping.
fn is_in_flight(instance: &Instance) -> bool {
    use InstanceState::*;
    match instance.state() {
        Pending => instance.assigned_host().is_some() || instance.text.is_empty(),
        Provisioning | Starting | NotReady | Draining | Terminating => true,
        Ready | Offline | Failed | Lost | Quarantined => false,
    }
}
