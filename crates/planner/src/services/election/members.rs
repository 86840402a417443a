//! Membership of a group whose primary Holdfast elects.
//!
//! The quorum of a failover is sound only if the members are everyone who may hold the only other copy of an
//! acknowledged write. An instance is therefore recorded before it is assigned to follow. It is removed only once it
//! can acknowledge nothing more, and enough other replicas have copied what it may have acknowledged.
//!
//! "Has copied everything so far" is established by a barrier: the group's round is incremented, the primary
//! reports its position in that round, and the replica reaches that position.

use service_machine::group::{Member, MemberEvent, RolePhase, Stage, Tail};
use service_machine::safety::has_asynchronous_successor;
use service_machine::workload::{Election, PRIMARY, Roles, hook};
use service_machine::{Cause, Instance, InstanceIntent, InstanceState, instance_name};
use types::injected_bug::{self, InjectedBug};

use super::event::Positions;
use super::{
    Fence, RoleEvent, backlog, confirmed, is_record_current, live, members_after, planned_restart, probed,
    seed, set_members,
};
use crate::reason::Reason;
use crate::services::decision::{Decision, GroupField};
use crate::services::{Context, Draft, ProcessStatus, RoleAction};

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
pub(super) fn expire_trust(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let members = draft.group.replication.members.iter();
    set_members(
        draft,
        members
            .map(|member| with_current_trust(context, draft, *member))
            .collect(),
    )
}

fn with_current_trust(context: &Context<'_>, draft: &Draft<'_>, mut member: Member) -> Member {
    let instance = draft.instances.get(&member.instance);
    let running = instance.filter(|instance| !has_exited(context, instance));
    let incarnation = running.map_or(0, |instance| instance.incarnation);
    if injected_bug::is_enabled(InjectedBug::RestartTrusted) && member.trusted != 0 {
        return Member {
            trusted: instance.map_or(0, |instance| instance.incarnation),
            target: None,
            ..member
        };
    }
    let role = probed(context, draft, member.instance);
    let has_regressed =
        member.in_sync && !member.leaving && role.is_some_and(|role| Some(role.position) < member.target);
    let has_restarted = [member.trusted, member.follows]
        .iter()
        .any(|known| ![0, incarnation].contains(known));
    if has_restarted || has_regressed {
        member = member.after(MemberEvent::LoseTrust);
        let replication = &draft.group.replication;
        if member.instance == replication.primary && replication.has_backlog() {
            member = member.after(MemberEvent::BeginBacklog);
        }
    }
    // It still shows what it may have acknowledged, but it cannot be promoted. In a failover, it may yet finish applying.
    let is_serving = draft.group.replication.phase() == RolePhase::Serving;
    if member.in_sync && is_serving && role.is_some_and(|role| role.broken) {
        member = member.after(MemberEvent::Break);
    }
    let is_fenced =
        member.follows == 0 && confirmed(context, draft, member.instance, RoleAction::Fence).is_some();
    if running.is_none() || is_fenced {
        member = member.after(MemberEvent::StopAcknowledging);
    }
    member
}

/// Ends the trust in the replicas in the step that stops an asynchronous primary without a switchover, as a pause does. The
/// stop looks like a failure, and one of them would otherwise succeed it without its last writes. Now only it can resume.
pub(in crate::services) fn distrust_replicas(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let is_stopped = draft.instances.get(&replication.primary).is_some_and(|primary| {
        (primary.state(), primary.cause()) == (InstanceState::Terminating, Cause::Requested)
            && draft.has_transitioned(primary.id)
    });
    // A primary that has failed must not hold up its own failover.
    let has_failed = replication.phase() == RolePhase::Fencing
        && (context.is_running()
            || replication
                .member(replication.primary)
                .is_none_or(|own| own.trusted == 0));
    if !is_stopped || has_failed || !has_asynchronous_successor(context.spec, &draft.group) {
        return Vec::new();
    }
    let distrusted = |member: &Member| {
        if member.instance == replication.primary {
            return *member;
        }
        member
            .after(MemberEvent::LoseTrust)
            .after(MemberEvent::EndRestart)
    };
    set_members(draft, replication.members.iter().map(distrusted).collect())
}

/// Before a group stops, notes the replicas that are ahead of the primary with an earlier one's tail. They would otherwise veto
/// its resumption.
pub(super) fn note_divergence(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    if context.is_running() {
        return Vec::new();
    }
    let Some(primary) = confirmed(context, draft, replication.primary, RoleAction::Promote) else {
        return Vec::new();
    };
    let noted = |member: &Member| match probed(context, draft, member.instance) {
        Some(role) if member.tail() != Tail::None && !role.linked && role.position > primary.position => {
            member.after(MemberEvent::EndTerm { has_not_begun: true })
        }
        _ => *member,
    };
    set_members(draft, replication.members.iter().map(noted).collect())
}

/// Makes the instance that was bootstrapped the first primary.
pub(in crate::services) fn choose_first_primary(
    context: &Context<'_>,
    draft: &Draft<'_>,
    seed: u64,
) -> Option<Decision> {
    let is_first = context.election() == Some(Election::Holdfast)
        && draft.group.replication.phase() == RolePhase::Vacant
        && draft.instances.contains_key(&seed);
    is_first.then_some(Decision::Role(RoleEvent::ChooseFirst(seed)))
}

/// Chooses a primary for a group that has been given roles after it was bootstrapped.
pub(super) fn adopt_existing_data(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if draft.group.stage() == Stage::Bootstrapping {
        return Vec::new();
    }
    Vec::from_iter(seed(context, draft).and_then(|seed| choose_first_primary(context, draft, seed)))
}

/// Once no member can return, makes the instances that replaced them members, so that an operator can force
/// one of them. They are not trusted, so none is promoted automatically.
pub(super) fn admit_successors(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let may_return = |member: &Member| {
        let instance = draft.instances.get(&member.instance);
        instance.is_some_and(|instance| match instance.state() {
            InstanceState::Lost => context.input.hosts.contains_key(&instance.host),
            state => {
                state.should_run()
                    || instance.holds_ordinal()
                    || super::has_to_resume(context, draft, instance)
            }
        })
    };
    let is_failing_over =
        context.election() == Some(Election::Holdfast) && replication.phase() == RolePhase::Fencing;
    if !is_failing_over || replication.members.iter().any(may_return) {
        return Vec::new();
    }
    let new = draft
        .holders()
        .filter(|instance| replication.member(instance.id).is_none());
    let new = new.map(|instance| Member::new(instance.id));
    set_members(draft, replication.members.iter().copied().chain(new).collect())
}

/// The instances that have joined and are no members yet.
fn newcomers<'a>(context: &'a Context<'_>, draft: &'a Draft<'_>) -> impl Iterator<Item = Member> {
    let joined = draft.holders().filter(|instance| {
        instance.intent() == InstanceIntent::Same
            && draft.group.replication.member(instance.id).is_none()
            && instance.has_completed(hook::MEMBER_JOIN)
    });
    joined.filter_map(|instance| {
        let member = Member::new(instance.id);
        // An empty log is a prefix of any other.
        Some(if probed(context, draft, instance.id)?.empty {
            member.after(MemberEvent::JoinEmpty(instance.incarnation))
        } else if instance.inherited_directory().is_some() {
            member.after(MemberEvent::JoinWithVolume)
        } else {
            member
        })
    })
}

/// Adds, synchronizes and removes replicas while the primary is serving.
pub(super) fn update_members(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let next_round = replication.round + 1;
    let update = |member: Member| {
        if member.instance == replication.primary {
            return learn_barrier(context, draft, member);
        }
        let member = update_member(context, draft, member, next_round);
        pass_barrier(context, draft, learn_barrier(context, draft, member))
    };
    let members = replication
        .members
        .iter()
        .copied()
        .chain(newcomers(context, draft));
    let mut members: Vec<Member> = members.map(update).collect();
    let staying = members.iter().filter(|member| member.in_sync && !member.leaving);
    let reported =
        staying.filter_map(|member| confirmed(context, draft, member.instance, RoleAction::Follow));
    let positions: Vec<u64> = reported.map(|role| role.position).collect();
    let is_copied =
        |target: u64| positions.iter().filter(|own| **own >= target).count() >= roles.acks as usize;
    members.retain(|member| !(member.leaving && member.target.is_some_and(is_copied)) || context.holds_still);
    for primary in members
        .iter_mut()
        .filter(|member| member.instance == replication.primary)
    {
        *primary = backlog::advance(context, draft, roles, *primary, is_copied);
    }
    let is_stuck =
        |member: &&Member| member.may_acknowledge && !(member.leaving && member.round != 0) && roles.acks > 0;
    let mut stuck = members
        .iter()
        .filter(is_stuck)
        .filter_map(|member| draft.instances.get(&member.instance));
    let lost = stuck.find(|instance| instance.state() == InstanceState::Lost && !instance.holds_ordinal());
    let mut decisions = Vec::from_iter(lost.map(|lost| {
        Decision::Wait(Reason::ReplacedMember {
            instance: instance_name(lost),
            host: context.host_name(lost.host),
        })
    }));
    if members.iter().any(|member| member.round == next_round) {
        decisions.push(Decision::Group(GroupField::Round(next_round)));
    }
    decisions.extend(set_members(draft, members));
    decisions
}

/// A member that is removed or taken offline is first fenced, and keeps running until it has been dropped, because until then
/// a failover may need it for its quorum.
pub(in crate::services) fn fence_for_leaving(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Fence {
    let id = instance.id;
    let is_working = live(context, draft, id).is_some_and(|report| report.hook_error.is_empty());
    let mut replicas = draft.group.replication.replicas();
    let Some(member) = replicas.find(|member| is_working && member.instance == id) else {
        return Fence::Done;
    };
    // An earlier fence in this term must not pass for the one that is requested here.
    let follows = confirmed(context, draft, id, RoleAction::Follow).is_some();
    let begins = !member.leaving && (follows || !member.may_acknowledge);
    Fence::Awaited(begins.then(|| members_after(draft, id, MemberEvent::Leave)))
}

/// Decides whether a replica stays, whom it follows, and whether it needs a barrier in the next round.
fn update_member(context: &Context<'_>, draft: &Draft<'_>, mut member: Member, next_round: u64) -> Member {
    let id = member.instance;
    let instance = draft.instances.get(&id);
    let is_unwanted = instance.is_none_or(|instance| instance.intent() != InstanceIntent::Same);
    let is_expelled = instance.is_some_and(|instance| instance.has_completed(hook::MEMBER_LEAVE));
    let is_down = !member.may_acknowledge && live(context, draft, id).is_none();
    let leaving = is_unwanted && (member.leaving || is_expelled || is_down);
    if leaving != member.leaving {
        member = member.after(if leaving {
            MemberEvent::Leave
        } else {
            MemberEvent::Stay
        });
    }
    let (mut member, is_restarting) = planned_restart::follow_restart(context, draft, member);
    // One that is backing off has its role in advance, in case the controllers are gone when it starts.
    let can_follow = |instance: &&Instance| {
        instance.has_completed(hook::MEMBER_JOIN)
            && (instance.is_backing_off() || live(context, draft, id).is_some())
    };
    if !leaving
        && !is_restarting
        && let Some(instance) = instance.filter(can_follow)
    {
        // Once it follows, its position counts as one in the primary's log, and could veto that one's resumption. So a barrier
        // first shows that the primary is there to be copied.
        let has_foreign_log = member.diverged && instance.inherited_directory().is_some();
        if !has_foreign_log || member.target.is_some() {
            member = member.after(MemberEvent::Follow(instance.incarnation));
        } else if member.round == 0 {
            member = member.after(MemberEvent::AwaitBarrier(next_round));
        }
    }
    let needs_barrier = if leaving {
        is_expelled || !member.may_acknowledge
    } else {
        member.follows != 0 && !member.in_sync
    };
    if member.round == 0 && needs_barrier {
        member = member.after(MemberEvent::AwaitBarrier(next_round));
    }
    member
}

/// Takes the position of a member's barrier from the primary's report.
fn learn_barrier(context: &Context<'_>, draft: &Draft<'_>, mut member: Member) -> Member {
    let primary = confirmed(
        context,
        draft,
        draft.group.replication.primary,
        RoleAction::Promote,
    );
    if member.round != 0
        && member.target.is_none()
        && let Some(role) = primary.filter(|role| role.round >= member.round)
    {
        member = member.after(MemberEvent::LearnBarrier(role.position));
    }
    member
}

/// Notes when a replica has reached its barrier.
fn pass_barrier(context: &Context<'_>, draft: &Draft<'_>, member: Member) -> Member {
    let role = confirmed(context, draft, member.instance, RoleAction::Follow);
    match role.zip(member.target) {
        Some((role, target)) if role.linked && member.follows != 0 && role.position >= target => {
            let has_applied = role.applied() >= target;
            member.after(MemberEvent::PassBarrier { has_applied })
        }
        _ => member,
    }
}

/// Rebuilds the record from the instances' own reports, because the primary may have changed since the
/// snapshot. There is no election until they have arrived.
pub(super) fn recover_from_restore(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !context.is_shard() {
        return vec![Decision::EndSection];
    }
    if is_record_current(context, draft) {
        return Vec::new();
    }
    let elects =
        context.election() == Some(Election::Holdfast) && draft.group.stage() != Stage::Bootstrapping;
    let mut decisions = vec![Decision::Role(RoleEvent::Restore { elects })];
    if !elects || draft.group.switchover.is_some_and(|request| request.force) {
        return decisions;
    }
    let mut running = draft.ids(|instance| !has_stopped(context, instance));
    if running.iter().any(|id| probed(context, draft, *id).is_none()) {
        return vec![Decision::Wait(Reason::AwaitingRoles), Decision::EndSection];
    }
    running.retain(|id| probed(context, draft, *id).is_some_and(|role| role.role == PRIMARY));
    if let [primary] = running[..] {
        let remark = "; the running primary was kept";
        decisions.push(Decision::Role(RoleEvent::Choose(
            primary,
            Positions::new(),
            remark,
        )));
    }
    decisions
}
