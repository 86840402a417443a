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
//! maintains who counts as a replica, `planned_restart` keeps one counting across a restart, and `observed` handles groups
//! that elect their own primary. `outage` explains why a primary takes no writes. See docs/design/failover.md.

mod failover;
mod members;
mod observed;
mod outage;
mod planned_restart;
mod resumption;
mod switchover;

use std::collections::BTreeMap;

use service_machine::group::{Member, PrimaryChange, RolePhase, Tail};
use service_machine::workload::{Election, PRIMARY, REPLICA, Roles};
use service_machine::{Instance, InstanceIntent, InstanceState, truncate_text};

use super::{Context, Draft, Goal, ObservedInstance, ObservedRole, ProcessStatus, RoleAction, upgrade};
pub(super) use members::{choose_first_primary, leave_membership};
pub(super) use outage::{is_primary_dead, outage};
pub(super) use planned_restart::fence_for_restart;
pub(super) use switchover::{begin_switchover, switchover_candidate};

/// Number of changes of primary that a group keeps for inspection.
const PRIMARY_CHANGES: usize = 8;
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

pub(super) fn elect(context: &Context<'_>, draft: &mut Draft<'_>) {
    let roles = context.spec.roles.as_ref();
    if context.directive.is_none()
        || (!is_record_current(context, draft) && !members::recover_from_restore(context, draft, roles))
    {
        return;
    }
    let Some(roles) = roles else {
        draft.group.replication.set_phase(RolePhase::Vacant);
        draft.group.replication.primary = 0;
        draft.group.replication.members = Vec::new();
        return;
    };
    for id in draft.ids(|_| true) {
        let silent_ms = context
            .input
            .hosts
            .get(&draft.instances[&id].host)
            .map_or(0, |host| host.silent_ms);
        if (1..roles.failover_after_ms).contains(&silent_ms) {
            draft.wake(context.input.now_ms + roles.failover_after_ms - silent_ms);
        }
    }
    members::expire_trust(context, draft);
    // `apply` checks a promotion against the stored record, so the trust is committed first.
    if planned_restart::restore_trust(context, draft) || upgrade::is_converting(draft) {
        return;
    }
    if !matches!(context.goal, Goal::Run(_)) {
        draft.group.switchover = None;
        return;
    }
    match roles.election() {
        Election::Holdfast => advance_election(context, draft, roles),
        Election::Instances => observed::observe_election(context, draft),
    }
    if draft.group.replication.phase() == RolePhase::Serving {
        switchover::take_switchover_request(context, draft);
        switchover::replace_ineligible_primary(context, draft);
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

/// Promotes the fenced primary again, with data that no other member has.
pub(super) fn resume_with_new_data(context: &Context<'_>, draft: &mut Draft<'_>) {
    let primary = draft.group.replication.primary;
    choose(context, draft, primary, BTreeMap::new(), "");
    let members = draft.group.replication.members.iter_mut();
    for member in members.filter(|member| member.instance != primary) {
        *member = Member {
            instance: member.instance,
            leaving: member.leaving,
            diverged: true,
            ..Member::default()
        };
    }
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
        Some("it has stopped applying the log")
    } else {
        role.refusing.then_some("refusing connections")
    }
}

/// Whether the instance is a primary, current or last, that its agent should restart although it is being removed. It may
/// have the only copy of some writes.
pub(super) fn must_hand_over(draft: &Draft<'_>, instance: &Instance) -> bool {
    draft.group.replication.primary == instance.id && instance.failures_ms.len() <= HAND_OVER_FAILURES
}

/// Sets the role that endpoints and operators see.
pub(super) fn label_roles(context: &Context<'_>, draft: &mut Draft<'_>) {
    let replication = &draft.group.replication;
    let has_roles = context.spec.roles.is_some();
    let elects_itself = context
        .spec
        .roles
        .as_ref()
        .is_some_and(|roles| roles.election() == Election::Instances);
    let is_serving = replication.phase() == RolePhase::Serving
        || (elects_itself && replication.phase() == RolePhase::Demoting);
    for instance in draft
        .instances
        .values_mut()
        .filter(|_| context.directive.is_some())
    {
        let is_up = instance.presumed_ready
            || matches!(instance.state(), InstanceState::Ready | InstanceState::Draining);
        let is_relay = replication.relays && context.priority(instance) == 0;
        let role = match replication.primary == instance.id {
            true if is_serving && instance.state().should_run() && !is_relay => PRIMARY,
            false if is_up && has_roles => REPLICA,
            _ => "",
        };
        role.clone_into(&mut instance.role);
    }
}

fn advance_election(context: &Context<'_>, draft: &mut Draft<'_>, roles: &Roles) {
    let primary = draft.group.replication.primary;
    if draft.group.replication.phase() == RolePhase::Promoting
        && confirmed(context, draft, primary, RoleAction::Promote).is_some()
    {
        enter(context, draft, RolePhase::Serving);
    }
    let is_forced = draft.group.switchover.is_some_and(|request| request.force);
    match draft.group.replication.phase() {
        RolePhase::Vacant => members::adopt_existing_data(context, draft),
        RolePhase::Fencing => failover::finish_failover(context, draft, roles),
        RolePhase::Promoting | RolePhase::Demoting if is_forced => {
            begin_failover(context, draft, "an operator is forcing another primary")
        }
        phase => {
            let diagnosis = failover::diagnose(context, draft, roles);
            let replication = &mut draft.group.replication;
            replication.checks_primary = diagnosis.checks_primary;
            replication.waiting_since_ms = diagnosis.waiting_since_ms;
            replication.retry_ms = diagnosis.retry_ms;
            match diagnosis.failure {
                Some(reason) => begin_failover(context, draft, reason),
                None if phase == RolePhase::Demoting => switchover::finish_switchover(context, draft),
                None if phase == RolePhase::Serving => members::update_members(context, draft, roles),
                None => {}
            }
        }
    }
}

fn enter(context: &Context<'_>, draft: &mut Draft<'_>, phase: RolePhase) {
    let replication = &mut draft.group.replication;
    replication.set_phase(phase);
    replication.since_ms = context.input.now_ms;
    replication.waiting_since_ms = 0;
    replication.checks_primary = false;
    if matches!(phase, RolePhase::Serving | RolePhase::Fencing | RolePhase::Vacant) {
        replication.candidate = 0;
    }
}

/// Starts a new term, which ends the role hooks of the previous one.
fn begin_term(context: &Context<'_>, draft: &mut Draft<'_>, phase: RolePhase, reason: &str) {
    let reported = context.input.reports.get(&draft.group.replication.primary);
    let position = reported
        .and_then(|report| report.role.as_ref())
        .map_or(0, |role| role.position);
    enter(context, draft, phase);
    resumption::note_unfollowed(context, draft);
    let replication = &mut draft.group.replication;
    replication.term += 1;
    replication.reason = truncate_text(reason);
    replication.position = position.max(replication.position);
    replication
        .members
        .iter_mut()
        .for_each(|member| member.follows = 0);
}

pub(super) fn begin_failover(context: &Context<'_>, draft: &mut Draft<'_>, reason: &str) {
    begin_term(context, draft, RolePhase::Fencing, reason);
}

/// Makes `to` the primary. A member stays trusted if its log is known to be a prefix of that of `to`.
fn choose(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    to: u64,
    positions: BTreeMap<u64, u64>,
    remark: &str,
) {
    let incarnation = draft
        .instances
        .get(&to)
        .map_or(0, |instance| instance.incarnation);
    let replication = &mut draft.group.replication;
    let is_trusted = replication.member(to).is_some_and(|member| member.trusted != 0);
    let has_whole_log = replication.phase() == RolePhase::Demoting || replication.primary == to;
    let acks = context.spec.roles.as_ref().map_or(0, |roles| roles.acks);
    let has_quorum = acks > 0
        && replication.phase() == RolePhase::Fencing
        && replication.may_promote(to, acks, &positions);
    for member in &mut replication.members {
        member.restart = None;
        let is_behind = positions
            .get(&member.instance)
            .is_some_and(|position| Some(position) <= positions.get(&to));
        let is_prefix = is_behind || (has_whole_log && is_trusted);
        if replication.primary != to && (!is_prefix || member.tail() != Tail::None) {
            member.diverged = true;
        }
        if !is_prefix {
            member.set_tail(member.tail().max(if has_quorum {
                Tail::Unacknowledged
            } else {
                Tail::Unknown
            }));
        }
        if member.instance == to {
            *member = Member {
                instance: to,
                trusted: incarnation,
                in_sync: true,
                ..Member::default()
            };
        } else if !is_trusted || !(has_whole_log || is_behind) {
            member.trusted = 0;
            member.in_sync = false;
        }
        if !member.in_sync || member.leaving {
            member.round = 0;
            member.target = None;
        }
    }
    let reason = format!("{}{remark}", replication.reason);
    record_change(context, draft, to, positions, &reason);
    let is_barred = draft
        .instances
        .get(&to)
        .is_some_and(|instance| context.priority(instance) == 0);
    let is_forced = draft
        .group
        .switchover
        .is_some_and(|request| request.force && request.to == to);
    let replication = &mut draft.group.replication;
    // A primary that resumes stays what it was.
    if replication.primary != to {
        replication.relays = is_barred && !is_forced && replication.phase() == RolePhase::Fencing;
    }
    draft.group.replication.primary = to;
    draft.group.replication.incarnation = incarnation;
    draft.group.switchover.take_if(|request| request.force);
    enter(context, draft, RolePhase::Promoting);
}

fn record_change(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    to: u64,
    positions: BTreeMap<u64, u64>,
    reason: &str,
) {
    let replication = &mut draft.group.replication;
    replication.changes.push(PrimaryChange {
        term: replication.term,
        wall_ms: context.input.wall_ms,
        from: replication.primary,
        to,
        reason: truncate_text(reason),
        lag: positions
            .get(&to)
            .map_or(0, |position| replication.position.saturating_sub(*position)),
        positions,
    });
    replication
        .changes
        .drain(..replication.changes.len().saturating_sub(PRIMARY_CHANGES));
    replication.reason = String::new();
    replication.position = 0;
}
