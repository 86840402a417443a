//! Executes change plans, and derives their steps for display. See docs/design/change-plans.md.
//!
//! A plan does not drive the reconciler; it restrains it. The stages of [`crate::services`] converge on the desired
//! state as they do without a plan, except for what a plan's `Holds` forbid. Those are derived from the committed
//! records in every pass, so a new leader continues at the same step, and a failover changes only the remainder.
//!
//! ```text
//! records --> waves --+--> Holds ------> the stages of each group
//!                     +--> gates ------> the next wave, approvals, evidence
//!                     +--> progress ---> PlanUpdate: blocked, done
//!                     `--> dag --------> what users see
//! ```
//!
//! Invariant: a step starts only if its predecessors in the DAG of the committed records are done. The DAG and the
//! holds come from the same `waves`, and a wave is released only after the step that opens it has been committed.

mod dag;
mod gates;
mod order;
mod progress;
#[cfg(test)]
pub(crate) mod tests;
mod track;
mod traffic;
mod waves;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use service_machine::change::{ChangePlan, DesiredState, PlanKind, PlanState};
use service_machine::group::Stage;
use service_machine::{Group, GroupId, Instance, InstanceIntent, InstanceState, ServiceRecords, Spec};

use crate::driver::Snapshot;
use crate::reason::Reason;
use crate::services::HostView;
pub use dag::{Dag, PlanStep, Proposal, StepAction, StepState, dag, dag_with_hosts, preview};
pub(crate) use gates::Gates;
pub use order::order;
pub(crate) use waves::WaveIndex;
use waves::Waves;

/// What the plans of a service ask of one group, or of a service without components.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Holds {
    /// The instances that stay on their version and restart count.
    pub(crate) versions: BTreeSet<u64>,
    /// Whether the exposure is limited: a gate is closed, or the plan is paused. New instances then get `stable`, and the
    /// next pass gives them the target if a wave has room.
    pub(crate) is_partial: bool,
    /// The version of a start outside the exposure, or 0 without a rollout.
    pub(crate) stable: u64,
    /// The instances that have the target although no open wave has room for them.
    pub(crate) excess: BTreeSet<u64>,
    /// Whether the exposure depends on an instance's site.
    pub(crate) is_by_site: bool,
    /// Whether the group takes no part in the rollout yet. Its own version may then be an abandoned target.
    pub(crate) is_waiting: bool,
    pub(crate) is_rollback: bool,
    /// This pass decides a rollback, so a start would expose the abandoned target.
    pub(crate) defers_starts: bool,
    /// Whether the primary hands over its role before its turn.
    pub(crate) demotes_primary: bool,
    /// Whether the old instances of a blue-green update stay, because the gate on traffic has not passed.
    pub(crate) keeps_blue: bool,
    /// The restart has been aborted: instances take the new restart count without restarting.
    pub(crate) waives_restart: bool,
    /// No instance is removed to reach a smaller size.
    pub(crate) keeps_size: bool,
    /// The plan of an update is paused.
    pub(crate) is_paused: bool,
    /// The instances that stay on their host although it is draining.
    pub(crate) hosts: BTreeSet<u64>,
    /// The moves of a running rebalance: the destination host by instance id.
    pub(crate) moves: BTreeMap<u64, u64>,
}

/// What the holds of all groups of a component depend on, besides their own records and [`Changes::affected`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CommonHolds {
    /// Those of a group without instances.
    holds: Holds,
    /// `None` without waves.
    is_halted: Option<bool>,
    pauses_drain: bool,
    kept_hosts: BTreeSet<u64>,
    /// The plan's id.
    rebalance: Option<u64>,
}

/// The plans of a service, as one pass sees them.
pub(crate) struct Changes<'a> {
    all: &'a ServiceRecords,
    /// See [`rollout_plan`].
    rollout: Option<Cow<'a, ChangePlan>>,
    /// The waves of each component in `rollout`.
    components: Vec<Waves<'a>>,
    /// See [`Holds::waives_restart`].
    pub(crate) waives_restart: bool,
    /// Whether a plan that can change the number of instances or shards is paused.
    pub(crate) keeps_size: bool,
    /// See [`Gates::awaits_traffic`].
    pub(crate) awaits_traffic: bool,
    /// See [`Holds::defers_starts`].
    pub(crate) defers_starts: bool,
    pauses_drain: bool,
    /// The hosts whose drain has been aborted.
    kept_hosts: BTreeSet<u64>,
    rebalance: Option<&'a ChangePlan>,
}

impl<'a> Changes<'a> {
    /// See [`waves::derive`] for the `index` and the `changed` groups.
    pub(crate) fn new(
        snapshot: Snapshot<'a>,
        hosts: &HostView,
        index: &mut WaveIndex,
        changed: &BTreeSet<GroupId>,
    ) -> Changes<'a> {
        let all = snapshot.all;
        let in_state = |state| all.plans.iter().filter(move |plan| plan.state() == state);
        let rollout = rollout_plan(snapshot);
        if rollout.is_none() {
            index.clear();
        }
        Changes {
            all,
            components: rollout
                .as_ref()
                .map_or_else(Vec::new, |plan| waves::derive(all, plan, hosts, index, changed)),
            rollout,
            waives_restart: waives_restart(all),
            keeps_size: in_state(PlanState::Paused)
                .any(|plan| !matches!(plan.kind(), PlanKind::Drain | PlanKind::Rebalance)),
            awaits_traffic: false,
            defers_starts: false,
            pauses_drain: in_state(PlanState::Paused).any(|plan| plan.kind() == PlanKind::Drain),
            kept_hosts: in_state(PlanState::Aborted)
                .flat_map(|plan| plan.progress.hosts.iter().copied())
                .collect(),
            rebalance: in_state(PlanState::Running).find(|plan| plan.kind() == PlanKind::Rebalance),
        }
    }

    /// Keeps the target from every instance that does not have it yet.
    pub(crate) fn halt(&mut self) {
        self.components.iter_mut().for_each(Waves::halt);
    }

    /// The newest paused plan.
    pub(crate) fn paused(&self) -> Option<Reason> {
        let paused = self
            .all
            .plans
            .iter()
            .rfind(|plan| plan.state() == PlanState::Paused);
        paused.map(|plan| Reason::ChangePaused(plan.id))
    }

    fn component(&self, group: Option<&Group>) -> Option<&Waves<'a>> {
        let name = group.map_or("", |group| group.id.component.as_str());
        self.components.iter().find(|waves| waves.name == name)
    }

    /// The groups whose holds may have changed although their records have not.
    pub(crate) fn affected(&self) -> impl Iterator<Item = GroupId> {
        self.components.iter().flat_map(|waves| {
            waves.affected.iter().map(|shard| GroupId {
                component: waves.name.to_owned(),
                shard: *shard,
            })
        })
    }

    /// The groups whose primary hands over its role before its turn.
    pub(crate) fn yielding(&self) -> impl Iterator<Item = GroupId> {
        self.components.iter().filter_map(|waves| {
            Some(GroupId {
                component: waves.name.to_owned(),
                shard: waves.yielding?,
            })
        })
    }

    pub(crate) fn common_holds(&self, component: &str) -> CommonHolds {
        let mut group = Group::default();
        group.id.component = component.to_owned();
        group.id.shard = u32::MAX;
        CommonHolds {
            holds: self.holds(Some(&group), false),
            is_halted: self.component(Some(&group)).map(|waves| waves.is_halted),
            pauses_drain: self.pauses_drain,
            kept_hosts: self.kept_hosts.clone(),
            rebalance: self.rebalance.map(|plan| plan.id),
        }
    }

    /// Whether a group may begin its rollout. `None` if it is not one of the desired shards.
    pub(crate) fn may_begin(&self, group: &Group) -> Option<bool> {
        let shard = self.component(Some(group))?.shard(group.id.shard)?;
        let mut stale = shard.stale().peekable();
        Some(stale.peek().is_none() || stale.any(|member| !member.is_held))
    }

    /// The holds of a group, or with `None` of a service without components. `is_behind` says whether the group stays on an
    /// earlier version in this pass.
    pub(crate) fn holds(&self, group: Option<&Group>, is_behind: bool) -> Holds {
        let mut holds = Holds {
            waives_restart: self.waives_restart,
            keeps_size: self.keeps_size,
            defers_starts: self.defers_starts,
            is_paused: self
                .rollout
                .as_ref()
                .is_some_and(|plan| plan.state() == PlanState::Paused),
            ..Holds::default()
        };
        if let Some(waves) = self.component(group) {
            let number = group.map_or(0, |group| group.id.shard);
            for member in waves.shard(number).into_iter().flat_map(|shard| shard.members) {
                holds
                    .versions
                    .extend((member.is_stale && member.is_held).then_some(member.instance.id));
                holds
                    .excess
                    .extend((member.has_target() && !member.is_exposed).then_some(member.instance.id));
            }
            holds.stable = waves.stable;
            holds.demotes_primary = waves.yielding == Some(number);
            holds.keeps_blue = self.awaits_traffic && waves.is_gated;
            holds.is_partial = waves.is_partial || is_behind;
            holds.is_by_site = waves.own.is_by_site();
            holds.is_waiting = is_behind || (waves.is_partial && number >= waves.desired_shards);
            holds.is_rollback = self.rollout.as_ref().is_some_and(|plan| plan.is_rollback);
        }
        if self.pauses_drain || !self.kept_hosts.is_empty() || self.rebalance.is_some() {
            for instance in instances_of(self.all, group) {
                if self.pauses_drain || self.kept_hosts.contains(&instance.host) {
                    holds.hosts.insert(instance.id);
                }
                holds.moves.extend(
                    self.rebalance
                        .and_then(|plan| plan.moves.get_key_value(&instance.id)),
                );
            }
        }
        holds
    }
}

/// The open plan of an update or a restart. One that began below cluster version 14 may have none, and then gets a plan
/// that is never stored.
fn rollout_plan(snapshot: Snapshot<'_>) -> Option<Cow<'_, ChangePlan>> {
    let all = snapshot.all;
    if let Some(stored) = all
        .plans
        .iter()
        .find(|plan| plan.is_open() && plan.kind().is_rollout())
    {
        return Some(Cow::Borrowed(stored));
    }
    let service = &all.service;
    let to = DesiredState::of(service);
    let oldest = snapshot.census.total().oldest.0;
    let stable = service.status.last_good;
    let (version, restarts) =
        oldest.or((stable != 0 && stable != to.version).then_some((stable, to.restarts)))?;
    let mut plan = ChangePlan::new(
        PlanKind::Update,
        DesiredState {
            version,
            restarts,
            ..to
        },
        to,
    );
    plan.is_rollback = service
        .status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_rollback);
    Some(Cow::Owned(plan))
}

/// Whether the plan that requested the latest restart has been aborted.
fn waives_restart(all: &ServiceRecords) -> bool {
    all.plans.iter().any(|plan| {
        plan.state() == PlanState::Aborted
            && plan.from.restarts < plan.to.restarts
            && plan.to.restarts == all.service.restarts
    })
}

/// The name, the number of shards and the spec of each component, each after those that it comes after. A service
/// without components has one, with an empty name.
fn parts(spec: &Spec) -> Vec<(&str, u32, &Spec)> {
    let components = spec.components.iter();
    let mut parts: Vec<_> = components
        .map(|part| (part.name.as_str(), part.shards, &part.spec))
        .collect();
    parts.sort_by_cached_key(|(name, ..)| spec.predecessors(name).len());
    if parts.is_empty() {
        parts.push(("", 1, spec));
    }
    parts
}

/// The instances of a group, or with `None` of the whole service.
pub(crate) fn instances_of<'a>(
    all: &'a ServiceRecords,
    group: Option<&'a Group>,
) -> impl Iterator<Item = &'a Instance> + Clone {
    let members = group.into_iter().flat_map(|group| &group.instances);
    let ungrouped = if group.is_none() { &all.instances[..] } else { &[] };
    members.filter_map(|id| all.instance(*id)).chain(ungrouped)
}

/// Whether an instance is as available as it is meant to be.
pub(crate) fn is_up(instance: &Instance) -> bool {
    (instance.state() == InstanceState::Ready && !instance.is_reloading())
        || instance.intent() == InstanceIntent::Offline
}

/// Whether an instance has given up its ordinal, and the planner has yet to stop and delete it.
pub(crate) fn is_leaving(instance: &Instance) -> bool {
    !instance.holds_ordinal() && !matches!(instance.state(), InstanceState::Lost | InstanceState::Quarantined)
}

/// Whether a shard has been removed, and only the records of lost instances are left of it. They stay until their hosts
/// return or are removed, which nothing else may wait for.
pub(crate) fn is_remnant(all: &ServiceRecords, group: &Group) -> bool {
    let is_lost = |id: &u64| {
        all.instance(*id)
            .is_some_and(|member| member.state() == InstanceState::Lost && !member.holds_ordinal())
    };
    group.stage() == Stage::Removed && !group.instances.is_empty() && group.instances.iter().all(is_lost)
}

/// Whether a drain of the instance's host has to wait for the instance.
pub(crate) fn needs_move(instance: &Instance) -> bool {
    let is_bound = instance.pinned || instance.state().should_run();
    is_leaving(instance)
        || (instance.holds_ordinal() && instance.intent() == InstanceIntent::Same && is_bound)
}
