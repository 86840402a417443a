//! The instances that a plan restarts, by shard.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use service_machine::change::DesiredState;
use service_machine::group::{RolePhase, Stage};
use service_machine::workload::{Election, hook};
use service_machine::{
    Group, GroupId, Instance, InstanceIntent, InstanceState, ServiceRecords, Spec, StopReason,
};

use super::is_at_target;
use crate::change::{instances_of, is_up};
use crate::components::groups_of;
use crate::reason::Reason;
use crate::sum::{Least, sum_struct};

/// The wave of a member that no wave has selected yet.
pub(super) const UNASSIGNED: usize = usize::MAX;

/// The order in which a wave of a given size takes members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// It has run the target.
    Updated,
    /// Its step has begun.
    Started,
    /// It has the target, and is due only for a restart.
    Exposed,
    /// It does not have the stable template either, so the wave exposes nothing new.
    Abandoned,
    Stable,
    /// It could show nothing for now.
    Absent,
}

/// An instance that the plan restarts or has restarted.
pub(in crate::change) struct Member<'a> {
    pub(in crate::change) instance: &'a Instance,
    /// Whether it has to be restarted, or is being stopped for that.
    pub(in crate::change) is_stale: bool,
    /// Whether a request for a restart concerns it.
    pub(in crate::change) is_restarted: bool,
    pub(in crate::change) is_primary: bool,
    pub(super) priority: Priority,
    /// Index of its wave among the service's own.
    pub(in crate::change) wave: usize,
    /// Whether each of the counting tracks has room for it.
    pub(super) is_counted: Vec<bool>,
    /// Whether every track has room for it.
    pub(in crate::change) is_exposed: bool,
    /// Whether it must stay on its version for now.
    pub(in crate::change) is_held: bool,
}

/// A group, or all instances of a service without components.
pub(in crate::change) struct Shard<'a> {
    pub(in crate::change) number: u32,
    pub(in crate::change) group: Option<&'a Group>,
    /// In the order of a rollout: those that are not ready, then from the highest ordinal down, the primary last.
    pub(in crate::change) members: Vec<Member<'a>>,
    /// Whether it has begun its rollout.
    pub(super) has_begun: bool,
    /// Whether a member that is not ready waits for the earlier components too. A rollback repairs it immediately.
    pub(in crate::change) keeps_order: bool,
    /// Whether it has never held data and no stable template could start it, so that no wave holds it.
    pub(in crate::change) is_exempt: bool,
}

/// Whether a primary with this spec can hand over its role to a replica.
pub(in crate::change) fn can_hand_over(part: &Spec) -> bool {
    let can_switch = |election| election == Election::Holdfast || part.hooks.contains_key(hook::SWITCHOVER);
    part.roles
        .as_ref()
        .is_some_and(|roles| can_switch(roles.election()))
}

/// What decides which instances of a component are members, besides their own records.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Scope {
    pub(super) from: DesiredState,
    pub(super) to: DesiredState,
    /// See [`super::base_version`].
    pub(super) base: u64,
    pub(super) shards: u32,
    pub(super) has_stable: bool,
    pub(super) is_rollback: bool,
    pub(super) waives_restart: bool,
}

sum_struct! {
    /// How much of a component a plan concerns.
    pub(in crate::change) struct Extent {
        /// Instances that go back to the template from before the plan.
        pub(super) returning: usize,
        /// The instances of the desired shards that hold an ordinal.
        pub(super) holders: usize,
        /// Those of them that are members even if none is returning.
        pub(super) concerned: usize,
        pub(in crate::change) stale: usize,
        /// Desired shards that have not finished their rollouts.
        pub(super) unfinished_shards: usize,
        pub(in crate::change) first_failed_switchover: Least<u32>,
    }
}

/// Reads single shards of a component.
pub(super) struct ShardReader<'a> {
    pub(super) all: &'a ServiceRecords,
    name: &'a str,
    pub(super) scope: Scope,
    /// Whether an instance is returning. One that has done so is a wave's evidence like any other, so all are members.
    pub(super) is_returning: bool,
    /// The results of [`ShardReader::differ`].
    differences: RefCell<BTreeMap<(u64, u64, u32), bool>>,
}

impl<'a> ShardReader<'a> {
    pub(super) fn new(all: &'a ServiceRecords, name: &'a str, scope: Scope) -> ShardReader<'a> {
        ShardReader {
            all,
            name,
            scope,
            is_returning: false,
            differences: RefCell::default(),
        }
    }

    /// The shard numbers of all groups, desired or not.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> + use<'a> {
        let groups = groups_of(self.all, self.name).map(|group| group.id.shard);
        groups.chain(self.name.is_empty().then_some(0))
    }

    /// Looks up a group, which is `Some(None)` in a service without components.
    pub(super) fn group(&self, shard: u32) -> Option<Option<&'a Group>> {
        if self.name.is_empty() {
            return Some(None);
        }
        let component = self.name.to_owned();
        self.all.groups.get(&GroupId { component, shard }).map(Some)
    }

    /// Whether two versions have different templates for an ordinal.
    fn differ(&self, old: u64, new: u64, ordinal: u32) -> bool {
        let compare = || {
            let parts = self.all.part(new, self.name).zip(self.all.part(old, self.name));
            parts.is_none_or(|(new, old)| new.changes_instance(old, ordinal))
        };
        let mut known = self.differences.borrow_mut();
        old != new && *known.entry((old, new, ordinal)).or_insert_with(compare)
    }

    fn is_restarted(&self, restarts: u64) -> bool {
        restarts != self.scope.to.restarts && !self.scope.waives_restart
    }

    pub(super) fn extent(&self, number: u32) -> Extent {
        let Some(group) = self.group(number) else {
            return Extent::default();
        };
        let Scope { to, base, .. } = self.scope;
        let holders = instances_of(self.all, group).filter(|instance| instance.holds_ordinal());
        let returning = holders.clone().filter(|instance| {
            !self.scope.is_rollback
                && self.differ(instance.version, to.version, instance.ordinal)
                && !self.differ(base, to.version, instance.ordinal)
        });
        let returning = returning.count();
        let Some(shard) = self.read(number) else {
            return Extent {
                returning,
                ..Extent::default()
            };
        };
        let is_unfinished = |group: &Group| !is_at_target(self.all, group) || group.status.rollout.is_some();
        Extent {
            returning,
            holders: holders.count(),
            concerned: shard.members.len(),
            stale: shard.stale().count(),
            unfinished_shards: group.is_some_and(is_unfinished).into(),
            first_failed_switchover: Least(shard.failed_switchover().map(|_| number)),
        }
    }

    /// Returns a shard whose members have no waves yet, if it exists and is desired.
    pub(super) fn read(&self, number: u32) -> Option<Shard<'a>> {
        let Scope { has_stable, .. } = self.scope;
        let group = self.group(number).filter(|_| number < self.scope.shards)?;
        let holders = instances_of(self.all, group).filter(|instance| instance.holds_ordinal());
        let mut members: Vec<Member> = holders
            .filter_map(|instance| self.member(group, instance))
            .collect();
        members.sort_by_key(|member| {
            (
                member.is_primary,
                member.is_ready(),
                Reverse(member.instance.ordinal),
            )
        });
        // A primary is restarted after its replicas.
        let latest = members.iter().map(|member| member.priority).max();
        if let Some((primary, latest)) = members
            .last_mut()
            .filter(|last| last.follows_replicas() && !last.has_started())
            .zip(latest)
        {
            primary.priority = latest;
        }
        Some(Shard {
            number,
            group,
            members,
            has_begun: group
                .is_none_or(|group| group.status.rollout.is_some() || is_at_target(self.all, group)),
            keeps_order: !self.scope.is_rollback && group.is_some_and(|group| group.started || has_stable),
            is_exempt: !has_stable && group.is_some_and(|group| group.stage() == Stage::Bootstrapping),
        })
    }

    /// Returns `None` if the plan does not concern the instance.
    fn member(&self, group: Option<&Group>, instance: &'a Instance) -> Option<Member<'a>> {
        let Scope { from, to, base, .. } = self.scope;
        let differ = |old: u64, new: u64| self.differ(old, new, instance.ordinal);
        let is_stale = self.is_restarted(instance.restarts) || differ(instance.version, to.version);
        let is_member = is_stale
            || self.is_returning
            || self.is_restarted(from.restarts)
            || differ(from.version, to.version)
            || differ(base, to.version);
        let is_primary = group.is_some_and(|group| group.replication.primary == instance.id);
        let priority = if !is_stale || !differ(instance.version, base) {
            Priority::Stable
        } else if differ(instance.version, to.version) {
            Priority::Abandoned
        } else {
            Priority::Exposed
        };
        is_member.then(|| Member {
            is_restarted: self.is_restarted(instance.restarts),
            ..Member::new(instance, is_stale, is_primary, priority)
        })
    }
}

impl<'a> Member<'a> {
    /// `priority` is that of its template.
    fn new(instance: &'a Instance, is_stale: bool, is_primary: bool, priority: Priority) -> Member<'a> {
        let mut member = Member {
            instance,
            is_stale,
            is_restarted: false,
            is_primary,
            priority,
            wave: UNASSIGNED,
            is_counted: Vec::new(),
            is_exposed: true,
            is_held: false,
        };
        if !is_stale && (instance.was_ready || instance.state().should_run()) {
            member.priority = Priority::Updated;
        } else if member.has_started() {
            member.priority = Priority::Started;
        } else if priority != Priority::Exposed
            && (instance.intent() == InstanceIntent::Offline || instance.unreachable_since().is_some())
        {
            member.priority = Priority::Absent;
        }
        member
    }
    /// Whether it is a primary that joins the last wave of its replicas. One that has the target already stays in the wave
    /// whose room it takes.
    pub(super) fn follows_replicas(&self) -> bool {
        self.is_primary && self.priority != Priority::Exposed
    }

    /// Whether it has the target, although it may be due for a restart.
    pub(in crate::change) fn has_target(&self) -> bool {
        !self.is_stale || self.priority == Priority::Exposed
    }

    /// Whether its step is running or done.
    pub(in crate::change) fn has_started(&self) -> bool {
        let is_stopping = matches!(
            self.instance.state(),
            InstanceState::Draining | InstanceState::Terminating
        );
        !self.is_stale || (is_stopping && self.instance.stopped_for() == StopReason::Rollout)
    }

    pub(in crate::change) fn is_ready(&self) -> bool {
        self.instance.state() == InstanceState::Ready
    }

    /// Whether it has been restarted and is available again.
    pub(in crate::change) fn has_finished(&self) -> bool {
        !self.is_stale && is_up(self.instance)
    }

    /// Whether its step no longer holds the primary. A replica with new secrets may be unready just because the primary
    /// lacks them.
    pub(in crate::change) fn is_done(&self, reloads_secrets: bool) -> bool {
        self.has_finished() || (reloads_secrets && !self.is_stale && !self.instance.is_reloading())
    }
}

impl<'a> Shard<'a> {
    /// Stands in for a shard that does not exist or is not desired.
    pub(super) fn empty(number: u32) -> Shard<'a> {
        Shard {
            number,
            group: None,
            members: Vec::new(),
            has_begun: false,
            keeps_order: false,
            is_exempt: false,
        }
    }

    pub(in crate::change) fn stale(&self) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.members.iter().filter(|member| member.is_stale)
    }

    /// Whether the primary hands over its role before it is restarted.
    pub(in crate::change) fn can_switch_over(&self, part: &Spec) -> bool {
        let mut replicas = self.members.iter().filter(|member| !member.is_primary);
        replicas.any(|member| member.instance.intent() == InstanceIntent::Same) && can_hand_over(part)
    }

    /// Whether its primary is handing over its role.
    pub(in crate::change) fn is_demoting(&self) -> bool {
        self.group
            .is_some_and(|group| group.replication.phase() == RolePhase::Demoting)
    }

    /// Whether it has been ready, so that restarting it counts against `max_shards`.
    pub(super) fn is_started(&self) -> bool {
        self.group.is_some_and(|group| group.started)
    }

    /// Whether a member that is not ready has to wait for the shard's turn too. Otherwise it has nothing to lose.
    pub(in crate::change) fn waits_as_a_whole(&self) -> bool {
        self.is_started() && !self.has_begun
    }

    /// Whether a step is in progress in it, or it is baking.
    pub(super) fn is_busy(&self) -> bool {
        let mut members = self.members.iter();
        self.group.is_some_and(|group| {
            group.status.rollout.is_some()
                && (self.stale().next().is_none()
                    || members.any(|member| member.has_started() && !member.has_finished())
                    || matches!(
                        group.replication.phase(),
                        RolePhase::Demoting | RolePhase::Promoting
                    ))
        })
    }

    /// Why the primary could not hand over its role during this rollout, if it still has to.
    pub(in crate::change) fn failed_switchover(&self) -> Option<Reason> {
        let group = self.group?;
        let replication = &group.replication;
        let rollout = group.status.rollout.as_ref()?;
        let is_needed =
            self.stale().all(|member| member.is_primary) && self.stale().any(|member| !member.has_started());
        let change = replication.changes.last()?;
        (is_needed && replication.retry_ms > rollout.started_ms && change.from == change.to)
            .then(|| Reason::SwitchoverFailed(format!("{}: {}", group.id, change.reason)))
    }
}
