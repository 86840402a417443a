//! The instances that a plan restarts, by shard, and which of them a wave selects.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use service_machine::change::ChangePlan;
use service_machine::group::{RolePhase, Stage};
use service_machine::policy::{Wave, WaveKind};
use service_machine::workload::{Election, PRIMARY, hook};
use service_machine::{Group, Instance, InstanceIntent, InstanceState, ServiceRecords, Spec, StopReason};

use super::{base_version, is_at_target};
use crate::change::track::size;
use crate::change::{instances_of, is_up, waives_restart};
use crate::components::groups_of;
use crate::reason::Reason;

/// The wave of a member that no wave has selected yet.
const UNASSIGNED: usize = usize::MAX;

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
    pub(in crate::change) is_primary: bool,
    pub(super) priority: Priority,
    /// Index of its wave among the service's own.
    pub(in crate::change) wave: usize,
    /// Its position in the order in which the other tracks count.
    pub(in crate::change) rank: usize,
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

/// Returns the shards of a component, and the number of its instances that the plan does not concern.
pub(super) fn read_shards<'a>(
    all: &'a ServiceRecords,
    plan: &ChangePlan,
    name: &str,
    shards: u32,
    has_stable: bool,
) -> (Vec<Shard<'a>>, usize) {
    let service = &all.service;
    let base = base_version(all, plan);
    let waives_restart = waives_restart(all);
    let is_restarted = |restarts: u64| restarts != service.restarts && !waives_restart;
    let mut cache: BTreeMap<(u64, u64, u32), bool> = BTreeMap::new();
    let mut differ = |old: u64, new: u64, ordinal: u32| {
        let compare = || {
            all.part(new, name)
                .zip(all.part(old, name))
                .is_none_or(|(new, old)| new.changes_instance(old, ordinal))
        };
        old != new && *cache.entry((old, new, ordinal)).or_insert_with(compare)
    };
    // An instance that has returned to the template from before the plan is a wave's evidence like any other.
    let is_returning = !plan.is_rollback
        && all.instances.iter().any(|instance| {
            instance.component == name
                && instance.holds_ordinal()
                && differ(instance.version, service.version, instance.ordinal)
                && !differ(base, service.version, instance.ordinal)
        });
    let mut unaffected = 0;
    let groups = groups_of(all, name).filter(|group| group.id.shard < shards);
    let groups = groups.map(Some).chain(name.is_empty().then_some(None));
    let read = |group: Option<&'a Group>| {
        let mut members = Vec::new();
        for instance in instances_of(all, group).filter(|instance| instance.holds_ordinal()) {
            let ordinal = instance.ordinal;
            let is_stale =
                is_restarted(instance.restarts) || differ(instance.version, service.version, ordinal);
            if is_stale
                || is_returning
                || is_restarted(plan.from.restarts)
                || differ(plan.from.version, service.version, ordinal)
                || differ(base, service.version, ordinal)
            {
                let is_primary = group.is_some_and(|group| group.replication.primary == instance.id);
                let priority = if !is_stale || !differ(instance.version, base, ordinal) {
                    Priority::Stable
                } else if differ(instance.version, service.version, ordinal) {
                    Priority::Abandoned
                } else {
                    Priority::Exposed
                };
                members.push(Member::new(instance, is_stale, is_primary, priority));
            } else {
                unaffected += 1;
            }
        }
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
        Shard {
            number: group.map_or(0, |group| group.id.shard),
            group,
            members,
            has_begun: group.is_none_or(|group| group.status.rollout.is_some() || is_at_target(all, group)),
            keeps_order: !plan.is_rollback && group.is_some_and(|group| group.started || has_stable),
            is_exempt: !has_stable && group.is_some_and(|group| group.stage() == Stage::Bootstrapping),
        }
    };
    let read = groups.map(read).collect();
    (read, unaffected)
}

impl<'a> Member<'a> {
    /// `priority` is that of its template.
    fn new(instance: &'a Instance, is_stale: bool, is_primary: bool, priority: Priority) -> Member<'a> {
        let mut member = Member {
            instance,
            is_stale,
            is_primary,
            priority,
            wave: UNASSIGNED,
            rank: 0,
            is_exposed: true,
            is_held: false,
        };
        if !is_stale && (instance.was_ready || instance.state().should_run()) {
            member.priority = Priority::Updated;
        } else if member.has_started() {
            member.priority = Priority::Started;
        } else if priority != Priority::Exposed
            && (instance.intent() == InstanceIntent::Offline || instance.unreachable_since_ms != 0)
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
    pub(in crate::change) fn stale(&self) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.members.iter().filter(|member| member.is_stale)
    }

    /// Whether the primary hands over its role before it is restarted.
    pub(in crate::change) fn can_switch_over(&self, part: &Spec) -> bool {
        let can_switch =
            |election| election == Election::Holdfast || part.hooks.contains_key(hook::SWITCHOVER);
        let mut replicas = self.members.iter().filter(|member| !member.is_primary);
        replicas.any(|member| member.instance.intent() == InstanceIntent::Same)
            && part
                .roles
                .as_ref()
                .is_some_and(|roles| can_switch(roles.election()))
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

/// Puts the unassigned members that `rule` selects in wave `index`. Percentages refer to the desired `instances` and
/// `shard_count`, so that they do not change while instances are missing or surplus.
pub(super) fn select(
    shards: &mut [Shard<'_>],
    index: usize,
    rule: &Wave,
    part: &Spec,
    instances: usize,
    shard_count: u32,
) {
    let is_free = |member: &&mut Member| member.wave == UNASSIGNED;
    let kind = rule.kind();
    if kind == Some(WaveKind::Shards) {
        let priority = |shard: &Shard| {
            shard
                .members
                .iter()
                .filter(|member| member.wave == UNASSIGNED)
                .map(|member| member.priority)
                .min()
        };
        let mut order: Vec<(Priority, usize)> = shards
            .iter()
            .enumerate()
            .filter_map(|(position, shard)| Some((priority(shard)?, position)))
            .collect();
        order.sort_unstable();
        for (_, position) in order.into_iter().take(size(rule, shard_count as usize)) {
            shards[position]
                .members
                .iter_mut()
                .filter(is_free)
                .for_each(|member| member.wave = index);
        }
        return;
    }
    if kind == Some(WaveKind::Role) && rule.value != PRIMARY && part.roles.is_some() {
        // One instance of each shard is left out, also if an updated replica has become the primary.
        for shard in shards {
            let taken = shard
                .members
                .iter()
                .filter(|member| member.wave != UNASSIGNED)
                .count();
            let free = shard.members.iter_mut().filter(is_free);
            let mut replicas: Vec<&mut Member> = free
                .filter(|member| !member.is_primary || member.has_started())
                .collect();
            replicas.sort_by_key(|member| member.priority);
            replicas.truncate((part.scaling.min as usize).saturating_sub(1 + taken));
            replicas.into_iter().for_each(|member| member.wave = index);
        }
        return;
    }
    let mut free: Vec<&mut Member> = shards
        .iter_mut()
        .flat_map(|shard| &mut shard.members)
        .filter(is_free)
        .collect();
    match kind {
        Some(WaveKind::Instances) => {
            free.sort_by_key(|member| member.priority);
            free.truncate(size(rule, instances));
        }
        Some(WaveKind::Site) => free.retain(|member| member.instance.site == rule.value),
        Some(WaveKind::Role) => free.retain(|member| part.roles.is_some() && member.is_primary),
        _ => {}
    }
    free.into_iter().for_each(|member| member.wave = index);
}
