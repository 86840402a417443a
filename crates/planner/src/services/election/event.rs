//! The events that change a group's primary, term or phase, and the group's record after each.

use std::collections::BTreeMap;

use service_machine::group::{Member, MemberEvent, PrimaryChange, RolePhase, Tail};
use service_machine::workload::REPLICA;
use service_machine::{Group, Instance, truncate_text};
use types::epoch::RestoreJump;

use super::probed;
use crate::services::{Context, Draft};

/// Number of changes of primary that a group keeps for inspection.
const PRIMARY_CHANGES: usize = 8;

/// The positions that a choice has compared, by instance id.
pub(super) type Positions = BTreeMap<u64, u64>;

/// See the diagram in [`super`].
pub(in crate::services) enum RoleEvent {
    /// The component has no roles.
    Vacate,
    /// The record is from before a restore of the cluster. With `elects`, any instance may have been a member since.
    Restore {
        elects: bool,
    },
    /// Changes only the phase.
    Enter(RolePhase),
    /// The instance that was bootstrapped becomes the first primary.
    ChooseFirst(u64),
    BeginFailover(&'static str),
    BeginSwitchover {
        to: u64,
        reason: &'static str,
    },
    /// With a remark for the reason of the change.
    Choose(u64, Positions, &'static str),
    /// A switchover has failed for this reason, and the fenced primary resumes.
    Resume(String, Positions),
    /// The fenced primary resumes with data that no other member has.
    ResumeWithNewData,
    /// An operator's request has failed for this reason before it has begun.
    RefuseSwitchover(&'static str),
    /// A group that elects its own primary has another.
    Believe(u64),
    /// Such a group has not carried out a switchover.
    GiveUpSwitchover,
}

/// The group's record after an event.
pub(in crate::services) fn after(context: &Context<'_>, draft: &Draft<'_>, event: RoleEvent) -> Group {
    let mut next = Next {
        context,
        draft,
        group: draft.group.clone(),
    };
    let primary = draft.group.replication.primary;
    match event {
        RoleEvent::Vacate => {
            let replication = &mut next.group.replication;
            replication.set_phase(RolePhase::Vacant);
            replication.primary = 0;
            replication.members = Vec::new();
        }
        RoleEvent::Restore { elects } => next.restore(elects),
        RoleEvent::Enter(phase) => next.enter(phase),
        RoleEvent::ChooseFirst(seed) => {
            next.group.replication.members = vec![Member::new(seed)];
            next.begin_term(RolePhase::Vacant, "first primary");
            next.choose(seed, Positions::new(), "");
        }
        RoleEvent::BeginFailover(reason) => next.begin_term(RolePhase::Fencing, reason),
        RoleEvent::BeginSwitchover { to, reason } => {
            next.begin_term(RolePhase::Demoting, reason);
            next.group.replication.candidate = to;
        }
        RoleEvent::Choose(to, positions, remark) => next.choose(to, positions, remark),
        RoleEvent::Resume(reason, positions) => {
            next.group.replication.reason = reason;
            next.choose(primary, positions, "");
        }
        RoleEvent::ResumeWithNewData => {
            next.choose(primary, Positions::new(), "");
            let members = next.group.replication.members.iter_mut();
            for member in members.filter(|member| member.instance != primary) {
                *member = member.after(MemberEvent::Outdate);
            }
        }
        RoleEvent::RefuseSwitchover(failure) => {
            next.group.replication.term += 1;
            next.record_change(
                primary,
                Positions::new(),
                &format!("switchover failed: {failure}"),
            );
        }
        RoleEvent::Believe(id) => next.believe(id),
        RoleEvent::GiveUpSwitchover => {
            let reason = "switchover failed: no other instance became primary";
            next.record_change(primary, Positions::new(), reason);
            next.enter(RolePhase::Serving);
        }
    }
    next.group
}

/// A group's next record, while it is being derived.
struct Next<'a> {
    context: &'a Context<'a>,
    draft: &'a Draft<'a>,
    group: Group,
}

impl Next<'_> {
    fn enter(&mut self, phase: RolePhase) {
        let replication = &mut self.group.replication;
        replication.set_phase(phase);
        replication.since_ms = self.context.input.now_ms;
        replication.waiting_since_ms = 0;
        replication.checks_primary = false;
        if matches!(phase, RolePhase::Serving | RolePhase::Fencing | RolePhase::Vacant) {
            replication.candidate = 0;
        }
    }

    /// Starts a new term, which ends the role hooks of the previous one.
    fn begin_term(&mut self, phase: RolePhase, reason: &str) {
        self.enter(phase);
        let replication = &mut self.group.replication;
        let reported = self.context.input.reports.get(&replication.primary);
        let role = reported.and_then(|report| report.role.as_ref());
        replication.term += 1;
        replication.reason = truncate_text(reason);
        replication.position = role.map_or(0, |role| role.position).max(replication.position);
        for member in &mut replication.members {
            let instance = self.draft.instances.get(&member.instance);
            let has_not_begun = instance.is_some_and(Instance::is_backing_off)
                || probed(self.context, self.draft, member.instance).is_some_and(|role| role.role != REPLICA);
            *member = member.after(MemberEvent::EndTerm { has_not_begun });
        }
    }

    /// Terms and task ids pass any that can have been allocated since the snapshot.
    fn restore(&mut self, elects: bool) {
        let group = &mut self.group;
        let jump = RestoreJump {
            from: group.restore_epoch,
            to: self.context.input.records.service.restore_epoch,
        };
        group.restore_epoch = jump.to;
        group.task = None;
        group.last_task = jump.advance(group.last_task, RestoreJump::FAST);
        group.replication.term = jump.advance(group.replication.term, RestoreJump::FAST);
        if elects {
            let member = |id: &u64| Member::new(*id).after(MemberEvent::JoinUnseen);
            group.replication.members = self.draft.instances.keys().map(member).collect();
            group.replication.primary = 0;
            self.begin_term(RolePhase::Fencing, "the cluster was restored from a snapshot");
        }
    }

    /// Makes `to` the primary. A member stays trusted if its log is known to be a prefix of that of `to`.
    fn choose(&mut self, to: u64, positions: Positions, remark: &str) {
        let chosen = self.draft.instances.get(&to);
        let incarnation = chosen.map_or(0, |instance| instance.incarnation);
        let replication = &mut self.group.replication;
        let is_new_primary = replication.primary != to;
        let is_failover = replication.phase() == RolePhase::Fencing;
        let is_trusted = replication.member(to).is_some_and(|member| member.trusted != 0);
        let has_whole_log = replication.phase() == RolePhase::Demoting || !is_new_primary;
        let acks = self.context.spec.roles.as_ref().map_or(0, |roles| roles.acks);
        let has_quorum = !replication.is_asynchronous(acks)
            && is_failover
            && replication.may_promote(to, acks, &positions);
        let has_backlog = replication.has_backlog();
        for member in &mut replication.members {
            if member.instance == replication.primary {
                *member = member.after(MemberEvent::EndBacklog);
            }
            let position = positions.get(&member.instance);
            let is_behind = position.is_some() && position <= positions.get(&to);
            let tail = match has_quorum {
                _ if is_behind || (has_whole_log && is_trusted) => Tail::None,
                true => Tail::Unacknowledged,
                false => Tail::Unknown,
            };
            *member = member.after(if member.instance == to {
                MemberEvent::Promote(incarnation)
            } else {
                MemberEvent::Yield {
                    is_new_primary,
                    tail,
                    keeps_trust: is_trusted && (has_whole_log || is_behind),
                }
            });
            if member.instance == to && has_backlog {
                *member = member.after(MemberEvent::BeginBacklog);
            }
        }
        let reason = format!("{}{remark}", replication.reason);
        self.record_change(to, positions, &reason);
        let forced = self.group.switchover.take_if(|request| request.force);
        let replication = &mut self.group.replication;
        // A primary that resumes stays what it was.
        if is_new_primary {
            let is_barred = chosen.is_some_and(|instance| self.context.priority(instance) == 0);
            replication.relays = is_barred && is_failover && forced.is_none_or(|request| request.to != to);
        }
        replication.primary = to;
        replication.incarnation = incarnation;
        self.enter(RolePhase::Promoting);
    }

    fn believe(&mut self, id: u64) {
        if self.group.replication.phase() != RolePhase::Demoting {
            self.begin_term(RolePhase::Serving, "elected by the instances");
        }
        let position = |id: &u64| Some((*id, probed(self.context, self.draft, *id)?.position));
        let positions = self.draft.instances.keys().filter_map(position).collect();
        self.record_change(id, positions, &self.group.replication.reason.clone());
        self.group.replication.primary = id;
        self.enter(RolePhase::Serving);
    }

    fn record_change(&mut self, to: u64, positions: Positions, reason: &str) {
        let replication = &mut self.group.replication;
        replication.changes.push(PrimaryChange {
            term: replication.term,
            wall_ms: self.context.input.wall_ms,
            from: replication.primary,
            to,
            reason: truncate_text(reason),
            lag: positions
                .get(&to)
                .map_or(0, |position| replication.position.saturating_sub(*position)),
            positions,
        });
        let surplus = replication.changes.len().saturating_sub(PRIMARY_CHANGES);
        replication.changes.drain(..surplus);
        replication.reason = String::new();
        replication.position = 0;
    }
}
