//! Decides which instance of a group is its primary.
//!
//! ```text
//! Vacant --bootstrap--> Promoting --confirmed--> Serving --primary failed--> Fencing --quorum--> Promoting
//!                                                   `--switchover--> Demoting --candidate caught up--^
//! ```
//!
//! A failover fences the replicas instead of waiting for a lease. Once N - W + 1 of N replicas have stopped
//! replicating, the old primary cannot collect W acknowledgements, and the most advanced of them has every
//! acknowledged write. No step depends on a clock or on reaching the old primary.
//!
//! Invariants:
//!
//! - The term is incremented and committed before any instance is assigned another role.
//! - A report counts only if it is about the recorded incarnation and the current term.
//! - A primary that is still running is deposed only if enough replicas are reachable to replace it.
//! - The silence of its agent deposes no primary that a replica can still reach.
//!
//! `failover` makes unplanned changes, `resumption` those without a quorum, and `switchover` planned ones. `members`
//! maintains who counts as a replica, `planned_restart` keeps one counting across a restart, `backlog` covers the time after
//! `acks` has risen from 0, and `observed` handles groups that elect their own primary. Their decisions are the events of
//! `event`. `outage` explains why a primary takes no writes. See docs/design/failover.md.

mod backlog;
mod event;
mod failover;
mod members;
mod observed;
mod outage;
mod planned_restart;
mod resumption;
mod switchover;

use service_machine::group::{Member, MemberEvent, RolePhase};
use service_machine::workload::{Election, PRIMARY, REPLICA, Roles};
use service_machine::{Instance, InstanceIntent, InstanceState};

use super::decision::{Decision, Field, GroupField};
use super::draft::Stage;
use super::{Context, Draft, Goal, ObservedInstance, ObservedRole, ProcessStatus, RoleAction, upgrade};
pub(super) use event::{RoleEvent, after};
pub(super) use members::{choose_first_primary, distrust_replicas, fence_for_leaving};
pub(super) use outage::{is_primary_dead, outage};
pub(super) use planned_restart::fence_for_restart;
pub(super) use switchover::{switchover_candidate, switchover_to};

/// Number of recent failures beyond which a member is not expected to run for long enough to be fenced.
const HAND_OVER_FAILURES: usize = 3;

/// The instance on which the group is bootstrapped, once it is running.
pub(super) fn seed(context: &Context<'_>, draft: &Draft<'_>) -> Option<u64> {
    let online = draft
        .holders()
        .filter(|instance| instance.intent() == InstanceIntent::Same);
    let first = online.min_by_key(|instance| instance.ordinal)?;
    live(context, draft, first.id).map(|_| first.id)
}

pub(super) const ELECT: &[Stage] = &[
    Stage::Once(members::recover_from_restore),
    Stage::Once(watch_hosts),
    Stage::Once(backlog::note_raised_acks),
    Stage::Once(members::expire_trust),
    Stage::Once(planned_restart::restore_trust),
    Stage::Once(members::note_divergence),
    Stage::Once(end_unless_electing),
    Stage::Once(confirm_promotion),
    Stage::Once(members::admit_successors),
    Stage::Once(advance_election),
    Stage::Once(observed::time_switchover),
    Stage::Once(switchover::take_switchover_request),
    Stage::Once(switchover::replace_ineligible_primary),
];

/// Whether a member that is about to stop has been fenced as far as that is needed.
pub(super) enum Fence {
    Done,
    /// With the members, if this begins the fence.
    Awaited(Option<Vec<Member>>),
}

/// The group's members after an event has happened to one of them.
fn members_after(draft: &Draft<'_>, id: u64, event: MemberEvent) -> Vec<Member> {
    let members = draft.group.replication.members.iter();
    let next = |member: &Member| {
        if member.instance == id {
            member.after(event)
        } else {
            *member
        }
    };
    members.map(next).collect()
}

/// Writes the members if they have changed.
fn set_members(draft: &Draft<'_>, members: Vec<Member>) -> Vec<Decision> {
    let has_changed = members != draft.group.replication.members;
    Vec::from_iter(has_changed.then_some(Decision::Group(GroupField::Members(members))))
}

/// Schedules a pass for when a silent host counts as failed. A group without roles has no election.
fn watch_hosts(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let Some(roles) = &context.spec.roles else {
        let replication = &draft.group.replication;
        let had_roles = replication.primary != 0 || replication.phase() != RolePhase::Vacant;
        let vacate = had_roles.then_some(Decision::Role(RoleEvent::Vacate));
        return vacate.into_iter().chain([Decision::EndSection]).collect();
    };
    for instance in draft.instances.values() {
        let host = context.input.hosts.get(&instance.host);
        let silent_ms = host.map_or(0, |host| host.silent_ms);
        if (1..roles.failover_after_ms).contains(&silent_ms) {
            draft.wake(context.input.now_ms + roles.failover_after_ms - silent_ms);
        }
    }
    Vec::new()
}

fn end_unless_electing(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if upgrade::is_converting(draft) {
        vec![Decision::EndSection]
    } else if !context.is_running() {
        vec![Decision::Group(GroupField::NoSwitchover), Decision::EndSection]
    } else {
        Vec::new()
    }
}

/// Whether the group's record is known to be the latest, which it is not after a cluster restore.
pub(super) fn is_record_current(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    draft.group.restore_epoch == context.input.records.service.restore_epoch
}

/// The report of an instance that is running, on a host that is responding.
pub(super) fn live<'a>(context: &Context<'a>, draft: &Draft<'_>, id: u64) -> Option<&'a ObservedInstance> {
    let instance = draft
        .instances
        .get(&id)
        .filter(|instance| instance.state().should_run())?;
    let limit_ms = context
        .spec
        .roles
        .as_ref()
        .map_or(u64::MAX, |roles| roles.failover_after_ms);
    let host = context.input.hosts.get(&instance.host)?;
    let report = context
        .input
        .reports
        .get(&id)
        .filter(|report| report.incarnation == instance.incarnation)?;
    let is_running = matches!(report.process, ProcessStatus::Running { .. });
    (is_running && host.is_reachable() && host.silent_ms < limit_ms).then_some(report)
}

/// Whether a live instance's host is shutting down.
pub(super) fn is_host_stopping(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    live(context, draft, id).is_some_and(|report| report.host_stopping)
}

/// The result of a live instance's role probe, if that works.
fn probed<'a>(context: &Context<'a>, draft: &Draft<'_>, id: u64) -> Option<&'a ObservedRole> {
    live(context, draft, id)?
        .role
        .as_ref()
        .filter(|role| !role.role.is_empty())
}

/// The probe that confirms that `action` has taken effect in the current term.
fn confirmed<'a>(
    context: &Context<'a>,
    draft: &Draft<'_>,
    id: u64,
    action: RoleAction,
) -> Option<&'a ObservedRole> {
    probed(context, draft, id)
        .filter(|role| role.action == action && role.term == draft.group.replication.term)
}

/// Whether an instance has confirmed its fence in the current term.
pub(super) fn is_fenced(context: &Context<'_>, draft: &Draft<'_>, id: u64) -> bool {
    confirmed(context, draft, id, RoleAction::Fence).is_some()
}

/// Whether a failover could promote a replica now, even one that is leaving the group.
pub(super) fn has_successor(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    draft.group.replication.replicas().any(|member| {
        let instance = draft.instances.get(&member.instance);
        member.in_sync
            && instance.is_some_and(|instance| context.priority(instance) > 0)
            && probed(context, draft, member.instance).is_some()
    })
}

/// Whether the primary's process has ended, or its host has been silent for as long as a failover waits.
pub(super) fn is_primary_gone(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let replication = &draft.group.replication;
    let limit_ms = context
        .spec
        .roles
        .as_ref()
        .map_or(0, |roles| roles.failover_after_ms);
    draft.instances.get(&replication.primary).is_none_or(|primary| {
        let host = context.input.hosts.get(&primary.host);
        primary.incarnation != replication.incarnation
            || members::has_stopped(context, primary)
            || host.is_none_or(|host| host.has_been_silent_for(limit_ms))
    })
}

/// The version of the data that the primary serves, if its probe reports one.
pub(super) fn served_data_version(context: &Context<'_>, draft: &Draft<'_>) -> Option<u32> {
    let role = confirmed(
        context,
        draft,
        draft.group.replication.primary,
        RoleAction::Promote,
    )?;
    Some(role.data_version).filter(|version| *version != 0)
}

/// Whether an instance is ready and, with roles, is the primary or is replicating it right now.
pub(super) fn is_healthy(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    let replication = &draft.group.replication;
    let has_role = match context.spec.roles.as_ref().map(Roles::election) {
        None => true,
        Some(_) if replication.phase() != RolePhase::Serving => false,
        Some(_) if replication.primary == instance.id => true,
        Some(Election::Instances) => {
            probed(context, draft, instance.id).is_some_and(|role| role.role == REPLICA && role.linked)
        }
        Some(Election::Holdfast) => {
            // A member that this pass has fenced for its restart still reports a link.
            let in_sync = replication
                .member(instance.id)
                .is_some_and(|member| member.in_sync && !member.leaving && member.restart.is_none());
            in_sync
                && confirmed(context, draft, instance.id, RoleAction::Follow).is_some_and(|role| role.linked)
        }
    };
    has_role && instance.state() == InstanceState::Ready && live(context, draft, instance.id).is_some()
}

/// Why an instance must not count as ready because of its role, although its readiness probe succeeds.
pub(super) fn role_gate(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Option<&'static str> {
    let roles = context.spec.roles.as_ref()?;
    let replication = &draft.group.replication;
    let is_serving = replication.phase() == RolePhase::Serving;
    let is_unresponsive = live(context, draft, instance.id)
        .is_none_or(|report| report.role.as_ref().is_some_and(|role| role.unresponsive));
    if is_serving && replication.primary == instance.id {
        // Nothing could replace it, or it would have been deposed. Clients may still be able to reach it.
        None
    } else if is_unresponsive {
        Some("its host or its role probe is not responding")
    } else if roles.election() == Election::Instances {
        observed::observed_role_gate(context, draft, instance)
    } else if replication.primary == instance.id && replication.phase() == RolePhase::Promoting {
        Some("being promoted")
    } else if replication.primary == instance.id {
        Some("waiting for the change of primary")
    } else if replication
        .member(instance.id)
        .is_some_and(|member| member.leaving)
    {
        Some("leaving the group")
    } else if !replication
        .member(instance.id)
        .is_some_and(|member| member.in_sync && !member.leaving)
    {
        Some(if is_serving {
            "catching up with the primary"
        } else {
            "waiting for a primary"
        })
    } else if let Some(role) = confirmed(context, draft, instance.id, RoleAction::Follow) {
        replica_fault(role)
    } else {
        // A `follow` that is repeated, or keeps failing, has not cured it.
        (is_serving && instance.state() == InstanceState::NotReady).then_some("not connected to the primary")
    }
}

/// Why a replica that has caught up is of no use to clients.
fn replica_fault(role: &ObservedRole) -> Option<&'static str> {
    if !role.linked {
        Some("not connected to the primary")
    } else if role.stalled {
        Some("it has stopped applying the log, or is too far behind")
    } else {
        role.refusing.then_some("refusing connections")
    }
}

/// Whether the instance is a primary, current or last, that its agent should restart although it is being removed. It may
/// have the only copy of some writes.
pub(super) fn must_hand_over(draft: &Draft<'_>, instance: &Instance) -> bool {
    draft.group.replication.primary == instance.id && instance.failures_ms.len() <= HAND_OVER_FAILURES
}

/// Whether the instance is being removed, but has to run again because no other member has succeeded it as the primary.
pub(super) fn has_to_resume(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    instance.intent() == InstanceIntent::Gone
        && instance.state() != InstanceState::Failed
        && must_hand_over(draft, instance)
        && context.election() == Some(Election::Holdfast)
        && context.goal != Goal::Delete
        && context.input.hosts.contains_key(&instance.host)
}

/// Sets the role that endpoints and operators see.
pub(super) fn label_role(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let elects_itself = context.election() == Some(Election::Instances);
    let is_serving = replication.phase() == RolePhase::Serving
        || (elects_itself && replication.phase() == RolePhase::Demoting);
    let is_up =
        instance.presumed_ready || matches!(instance.state(), InstanceState::Ready | InstanceState::Draining);
    let is_relay = replication.relays && context.priority(instance) == 0;
    let role = match replication.primary == instance.id {
        true if is_serving && instance.state().should_run() && !is_relay => PRIMARY,
        false if is_up && context.spec.roles.is_some() => REPLICA,
        _ => "",
    };
    let has_changed = context.is_shard() && instance.role != role;
    Vec::from_iter(has_changed.then_some(Decision::Set(instance.id, Field::Role(role))))
}

fn confirm_promotion(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let is_confirmed = context.election() == Some(Election::Holdfast)
        && replication.phase() == RolePhase::Promoting
        && confirmed(context, draft, replication.primary, RoleAction::Promote).is_some();
    Vec::from_iter(is_confirmed.then_some(Decision::Role(RoleEvent::Enter(RolePhase::Serving))))
}

fn advance_election(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let roles = context.spec.roles.as_ref();
    let Some(roles) = roles.filter(|roles| roles.election() == Election::Holdfast) else {
        return observed::observe_election(context, draft);
    };
    let is_forced = draft.group.switchover.is_some_and(|request| request.force);
    let fail_over = |reason| vec![Decision::Role(RoleEvent::BeginFailover(reason))];
    match draft.group.replication.phase() {
        RolePhase::Vacant => members::adopt_existing_data(context, draft),
        RolePhase::Fencing => failover::finish_failover(context, draft, roles),
        RolePhase::Promoting | RolePhase::Demoting if is_forced => {
            fail_over("an operator is forcing another primary")
        }
        phase => {
            let diagnosis = failover::diagnose(context, draft, roles);
            let mut decisions = vec![
                Decision::Group(GroupField::ChecksPrimary(diagnosis.checks_primary)),
                Decision::Group(GroupField::WaitingSince(diagnosis.waiting_since_ms)),
                Decision::Group(GroupField::RetryAt(diagnosis.retry_ms)),
            ];
            decisions.extend(match diagnosis.failure {
                Some(reason) => fail_over(reason),
                None if phase == RolePhase::Demoting => switchover::finish_switchover(context, draft),
                None if phase == RolePhase::Serving => members::update_members(context, draft, roles),
                None => Vec::new(),
            });
            decisions
        }
    }
}
