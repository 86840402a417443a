//! Membership of a group whose primary Holdfast elects.
//!
//! The quorum of a failover is sound only if the members are everyone who may hold the only other copy of an
//! acknowledged write. An instance is therefore recorded before it is assigned to follow. It is removed only once it
//! can acknowledge nothing more, and enough other replicas have copied what it may have acknowledged.
//!
//! "Has copied everything so far" is established by a barrier: the group's round is incremented, the primary
//! reports its position in that round, and the replica reaches that position.

use std::collections::BTreeMap;

use service_machine::group::{Member, RolePhase, Stage, Tail};
use service_machine::workload::{Election, PRIMARY, Roles, hook};
use service_machine::{Instance, InstanceIntent, InstanceState, instance_name};
use types::injected_bug::{self, InjectedBug};

use super::{begin_failover, begin_term, choose, confirmed, live, planned_restart, probed, seed};
use types::epoch::RestoreJump;

use crate::reason::Reason;
use crate::services::{Context, Draft, ObservedRole, ProcessStatus, RoleAction};

/// Whether the instance's recorded incarnation is known to have ended, or is being stopped.
pub(super) fn has_stopped(context: &Context<'_>, instance: &Instance) -> bool {
    !instance.state().should_run() || has_exited(context, instance)
}

fn has_exited(context: &Context<'_>, instance: &Instance) -> bool {
    let report = context
        .input
        .reports
        .get(&instance.id)
        .filter(|report| report.incarnation == instance.incarnation);
    let is_launching = instance.state() == InstanceState::Provisioning;
    matches!(
        instance.state(),
        InstanceState::Pending | InstanceState::Offline | InstanceState::Failed
    ) || report.is_some_and(|report| match report.process {
        ProcessStatus::Running { .. } | ProcessStatus::Restarting { .. } => false,
        ProcessStatus::Stopped => !is_launching,
        _ => true,
    })
}

/// Ends the trust in members that have restarted, or whose position has fallen behind one that they had reached.
pub(super) fn expire_trust(context: &Context<'_>, draft: &mut Draft<'_>) {
    let is_serving = draft.group.replication.phase() == RolePhase::Serving;
    let mut members = std::mem::take(&mut draft.group.replication.members);
    for member in &mut members {
        let instance = draft.instances.get(&member.instance);
        let running = instance.filter(|instance| !has_exited(context, instance));
        let incarnation = running.map_or(0, |instance| instance.incarnation);
        if injected_bug::is_enabled(InjectedBug::RestartTrusted) && member.trusted != 0 {
            member.trusted = instance.map_or(0, |instance| instance.incarnation);
            member.target = None;
            continue;
        }
        let position = probed(context, draft, member.instance).map(|role| role.position);
        let has_regressed = member.in_sync
            && !member.leaving
            && position.is_some_and(|position| Some(position) < member.target);
        let has_restarted = [member.trusted, member.follows]
            .iter()
            .any(|known| ![0, incarnation].contains(known));
        if has_restarted || has_regressed {
            member.trusted = 0;
            member.in_sync = false;
            member.follows = 0;
            if !member.leaving {
                member.round = 0;
                member.target = None;
            }
        }
        // It still shows what it may have acknowledged, but it cannot be promoted. In a failover, it may yet finish applying.
        if member.in_sync
            && is_serving
            && probed(context, draft, member.instance).is_some_and(|role| role.broken)
        {
            member.in_sync = false;
            if !member.leaving {
                member.round = 0;
                member.target = None;
            }
        }
        let is_fenced =
            member.follows == 0 && confirmed(context, draft, member.instance, RoleAction::Fence).is_some();
        member.may_acknowledge &= running.is_some() && !is_fenced;
    }
    draft.group.replication.members = members;
}

/// Makes the instance that was bootstrapped the first primary.
pub(in crate::services) fn choose_first_primary(context: &Context<'_>, draft: &mut Draft<'_>, seed: u64) {
    let elects = context
        .spec
        .roles
        .as_ref()
        .is_some_and(|roles| roles.election() == Election::Holdfast);
    if elects && draft.group.replication.phase() == RolePhase::Vacant && draft.instances.contains_key(&seed) {
        draft.group.replication.members = vec![Member {
            instance: seed,
            ..Member::default()
        }];
        begin_term(context, draft, RolePhase::Vacant, "first primary");
        choose(context, draft, seed, BTreeMap::new(), "");
    }
}

/// Chooses a primary for a group that has been given roles after it was bootstrapped.
pub(super) fn adopt_existing_data(context: &Context<'_>, draft: &mut Draft<'_>) {
    if let Some(seed) = seed(context, draft).filter(|_| draft.group.stage() != Stage::Bootstrapping) {
        choose_first_primary(context, draft, seed);
    }
}

/// Once no member can return, makes the instances that replaced them members, so that an operator can force
/// one of them. They are not trusted, so none is promoted automatically.
pub(super) fn admit_successors(context: &Context<'_>, draft: &mut Draft<'_>) {
    let may_return = |member: &Member| {
        let instance = draft.instances.get(&member.instance);
        instance.is_some_and(|instance| match instance.state() {
            InstanceState::Lost => context.input.hosts.contains_key(&instance.host),
            state => state.should_run() || instance.holds_ordinal(),
        })
    };
    if draft.group.replication.members.iter().any(may_return) {
        return;
    }
    let is_new = |id: u64| draft.group.replication.member(id).is_none();
    for instance in draft.ids(|instance| instance.holds_ordinal() && is_new(instance.id)) {
        draft.group.replication.members.push(Member {
            instance,
            ..Member::default()
        });
    }
}

/// Adds, synchronizes and removes replicas while the primary is serving.
pub(super) fn update_members(context: &Context<'_>, draft: &mut Draft<'_>, roles: &Roles) {
    let mut members = draft.group.replication.members.clone();
    for instance in draft
        .holders()
        .filter(|instance| instance.intent() == InstanceIntent::Same)
    {
        let is_new = draft.group.replication.member(instance.id).is_none()
            && instance.has_completed(hook::MEMBER_JOIN);
        if let Some(role) = probed(context, draft, instance.id).filter(|_| is_new) {
            members.push(Member {
                instance: instance.id,
                // An empty log is a prefix of any other.
                trusted: if role.empty { instance.incarnation } else { 0 },
                ..Member::default()
            });
        }
    }
    let primary = draft.group.replication.primary;
    let next_round = draft.group.replication.round + 1;
    for member in members.iter_mut().filter(|member| member.instance != primary) {
        update_member(context, draft, member, next_round);
    }
    let copies = |position: Option<u64>| {
        let staying = members.iter().filter(|member| member.in_sync && !member.leaving);
        let reported =
            staying.filter_map(|member| confirmed(context, draft, member.instance, RoleAction::Follow));
        reported.filter(|role| Some(role.position) >= position).count()
    };
    let has_left = |member: &&Member| {
        member.leaving && member.target.is_some() && copies(member.target) >= roles.acks as usize
    };
    let remaining: Vec<Member> = members
        .iter()
        .filter(|member| !has_left(member))
        .copied()
        .collect();
    let is_stuck =
        |member: &&Member| member.may_acknowledge && !(member.leaving && member.round != 0) && roles.acks > 0;
    let mut stuck = remaining
        .iter()
        .filter(is_stuck)
        .filter_map(|member| draft.instances.get(&member.instance));
    if let Some(lost) =
        stuck.find(|instance| instance.state() == InstanceState::Lost && !instance.holds_ordinal())
    {
        draft.blocked = Some(Reason::ReplacedMember {
            instance: instance_name(lost),
            host: context.host_name(lost.host),
        });
    }
    if remaining.iter().any(|member| member.round == next_round) {
        draft.group.replication.round = next_round;
    }
    draft.group.replication.members = remaining;
}

/// Returns whether an instance that is removed or taken offline may stop. A member is first fenced, and keeps
/// running until it has been dropped, because until then a failover may need it for its quorum.
pub(in crate::services) fn leave_membership(context: &Context<'_>, draft: &mut Draft<'_>, id: u64) -> bool {
    let is_working = live(context, draft, id).is_some_and(|report| report.hook_error.is_empty());
    // An earlier fence in this term must not pass for the one that is requested here.
    let follows = confirmed(context, draft, id, RoleAction::Follow).is_some();
    let replication = &mut draft.group.replication;
    let is_replica = |member: &&mut Member| member.instance == id && id != replication.primary;
    let Some(member) = replication
        .members
        .iter_mut()
        .find(is_replica)
        .filter(|_| is_working)
    else {
        return true;
    };
    if !member.leaving && (follows || !member.may_acknowledge) {
        set_leaving(member, true);
    }
    false
}

fn update_member(context: &Context<'_>, draft: &Draft<'_>, member: &mut Member, next_round: u64) {
    let replication = &draft.group.replication;
    let id = member.instance;
    let instance = draft.instances.get(&id);
    let is_unwanted = instance.is_none_or(|instance| instance.intent() != InstanceIntent::Same);
    let is_expelled = instance.is_some_and(|instance| instance.has_completed(hook::MEMBER_LEAVE));
    let is_down = !member.may_acknowledge && live(context, draft, id).is_none();
    let leaving = is_unwanted && (member.leaving || is_expelled || is_down);
    if leaving != member.leaving {
        set_leaving(member, leaving);
    }
    let has_joined = instance.is_some_and(|instance| instance.has_completed(hook::MEMBER_JOIN));
    // One that is backing off has its role in advance, in case the controllers are gone when it starts.
    let is_up = |instance: &&Instance| instance.is_backing_off() || live(context, draft, id).is_some();
    let is_restarting = planned_restart::stays_fenced(context, draft, member);
    if let Some(instance) = instance
        .filter(is_up)
        .filter(|_| has_joined && !leaving && !is_restarting)
    {
        member.follows = instance.incarnation;
        member.may_acknowledge = true;
        member.diverged = false;
    }
    let needs_barrier = if leaving {
        is_expelled || !member.may_acknowledge
    } else {
        member.follows != 0 && !member.in_sync
    };
    if member.round == 0 && needs_barrier {
        member.round = next_round;
    }
    let is_fresh = |role: &&ObservedRole| member.round != 0 && role.round >= member.round;
    let reported = confirmed(context, draft, replication.primary, RoleAction::Promote).filter(is_fresh);
    member.target = member.target.or(reported.map(|role| role.position));
    let role =
        confirmed(context, draft, id, RoleAction::Follow).filter(|role| role.linked && member.follows != 0);
    if let Some((role, target)) = role
        .zip(member.target)
        .filter(|(role, target)| role.position >= *target)
    {
        member.trusted = member.follows;
        member.in_sync |= role.applied() >= target;
        member.set_tail(Tail::None);
    }
}

/// Rebuilds the record from the instances' own reports, because the primary may have changed since the
/// snapshot. Returns false while it is waiting for them.
pub(super) fn recover_from_restore(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    roles: Option<&Roles>,
) -> bool {
    let elects = roles.is_some_and(|roles| roles.election() == Election::Holdfast)
        && draft.group.stage() != Stage::Bootstrapping;
    let running = draft.ids(|instance| !has_stopped(context, instance));
    let is_forced = draft.group.switchover.is_some_and(|request| request.force);
    if elects && !is_forced && running.iter().any(|id| probed(context, draft, *id).is_none()) {
        draft.blocked = Some(Reason::AwaitingRoles);
        return false;
    }
    // Terms and task ids pass any that can have been allocated since the snapshot.
    let jump = RestoreJump {
        from: draft.group.restore_epoch,
        to: context.input.records.service.restore_epoch,
    };
    draft.group.restore_epoch = jump.to;
    draft.group.task = None;
    draft.group.last_task = jump.advance(draft.group.last_task, RestoreJump::FAST);
    draft.group.replication.term = jump.advance(draft.group.replication.term, RestoreJump::FAST);
    if !elects {
        return true;
    }
    let member = |instance: &Instance| Member {
        instance: instance.id,
        may_acknowledge: true,
        ..Member::default()
    };
    draft.group.replication.members = draft.instances.values().map(member).collect();
    draft.group.replication.primary = 0;
    begin_failover(context, draft, "the cluster was restored from a snapshot");
    let claims =
        |id: &u64| !is_forced && probed(context, draft, *id).is_some_and(|role| role.role == PRIMARY);
    if let [primary] = running.into_iter().filter(claims).collect::<Vec<u64>>()[..] {
        choose(
            context,
            draft,
            primary,
            BTreeMap::new(),
            "; the running primary was kept",
        );
    }
    true
}

/// Starts or cancels a member's departure. Either way it needs a new barrier.
fn set_leaving(member: &mut Member, leaving: bool) {
    member.leaving = leaving;
    member.restart = None;
    member.follows = 0;
    member.round = 0;
    member.target = None;
    member.in_sync &= leaving;
}
