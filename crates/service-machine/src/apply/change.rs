//! Opens, controls and ends change plans.
//!
//! Do not reword the reasons, events or refusals: they are replicated state (see [`mod@machine::apply`]).

use std::rc::Rc;

use types::limits;

use super::{Edit, allocated, require_found};
use crate::change::{
    BeginRebalance, CANARY_TRACK, ChangePlan, ControlPlan, DesiredState, PLANS, PlanControl, PlanKind,
    PlanState, PlanUpdate, is_policy_track,
};
use crate::command::Scale;
use crate::guard::{ANONYMOUS, Initiator, action, class};
use crate::{Change, Desired, OperationState, ReasonKind, Spec, Step, read, truncate_text};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::decode;

/// The subject of the plans that no request has opened.
const CONTROLLER: &str = "controller:holdfast";

impl Edit<'_, '_> {
    /// Opens and ends plans according to what `change` has done to the desired state.
    pub(super) fn track_plans(&mut self, change: &Change) -> Result<(), CommandError> {
        let Some(stored) = &self.stored else {
            return Ok(());
        };
        let from = DesiredState::of(stored);
        let to = DesiredState::of(&self.service);
        let is_deleted = self.service.desired() == Desired::Deleted;
        if from == to && is_deleted == (stored.desired() == Desired::Deleted) {
            return Ok(());
        }
        let old = require_found("version", from.version, self.spec(from.version))?;
        let new = match change {
            Change::Apply(request) => Rc::new(request.spec.clone()),
            _ => self.desired_spec()?,
        };
        let plans = self.plans()?;
        if is_deleted || new.external || new.task.is_some() {
            let reason = if is_deleted {
                "the service was deleted"
            } else {
                "an external controller has taken over"
            };
            for plan in plans.into_iter().filter(ChangePlan::is_open) {
                self.end_plan(plan, PlanState::Aborted, reason);
            }
            return Ok(());
        }
        // Each of these shows that all replicas know about plans.
        let is_supported =
            self.has_rollouts() || self.initiator.is_some() || !plans.is_empty() || new.plan.is_some();
        let is_rollout =
            from.restarts != to.restarts || !new.has_template_of(&old) || self.is_unproven(&new)?;
        let is_wanted = (self.has_rollouts() && from.scaled == to.scaled && is_rollout)
            || old.has_change_plans()
            || new.has_change_plans()
            || plans.iter().any(ChangePlan::is_open)
            || read::guard(&self.context.overlay, self.space)?
                .is_some_and(|guard| !guard.policies.is_empty());
        if !is_supported || !is_wanted {
            return Ok(());
        }
        if from.scaled == to.scaled {
            return self.open_rollout(change, from, &old, to, &new);
        }
        let mut plan = ChangePlan::new(PlanKind::Scale, from, to);
        plan.is_rollback = matches!(change, Change::ControlPlan(_));
        self.open_plan(plan).map(drop)
    }

    fn open_rollout(
        &mut self,
        change: &Change,
        from: DesiredState,
        old: &Spec,
        to: DesiredState,
        new: &Spec,
    ) -> Result<(), CommandError> {
        let mut plans = self.plans()?.into_iter();
        let open = plans.find(|plan| plan.is_open() && plan.kind().is_rollout());
        let own = PlanKind::between(old, new, self.has_rollouts())
            .or((from.restarts != to.restarts).then_some(PlanKind::Restart));
        // An update that began below cluster version 14 may have no plan yet.
        let is_adopted = open.is_none() && self.is_unproven(old)? && self.is_unproven(new)?;
        let from = DesiredState {
            version: if is_adopted {
                self.service.status.last_good
            } else {
                from.version
            },
            ..from
        };
        let continued = open
            .as_ref()
            .map(ChangePlan::kind)
            .or(is_adopted.then_some(PlanKind::Update));
        let Some(kind) = own.into_iter().chain(continued).min() else {
            return Ok(());
        };
        let mut plan = ChangePlan::new(kind, from, to);
        plan.is_rollback = match change {
            Change::Apply(_) | Change::Rollback(_) | Change::ControlPlan(_)
                if self.has_rollouts() && !new.has_template_of(old) =>
            {
                // Until a version is stable, the one from before the aborted plan stands in for it.
                let is_early_abort =
                    matches!(change, Change::ControlPlan(_)) && self.service.status.last_good == 0;
                is_early_abort || self.is_rollback()?
            }
            // Without another template, it must not release an update that is waiting.
            Change::Rollback(_) if self.has_rollouts() && !self.is_stable(new)? => false,
            Change::Apply(_) | Change::Restart(_) => false,
            Change::Rollback(_) => to.version < from.version || to.version == self.service.status.last_good,
            _ => true,
        };
        match (open, change) {
            (Some(open), Change::Step(step)) => self.end_rolled_back(open, step, &mut plan),
            (Some(open), Change::Reconcile(request)) => self.end_rolled_back(open, &request.step, &mut plan),
            (Some(open), _) if !plan.is_rollback => {
                // Only a new program replaces what was paused. Any other change would roll that out as a side effect.
                let is_rotation = matches!(change, Change::Apply(request) if !request.rotation.is_empty());
                if own != Some(PlanKind::Update) || is_rotation {
                    plan.state = open.state;
                }
                let waves = |spec: &Spec| spec.plan.as_ref().map(|rules| rules.waves.clone());
                if own.is_none_or(|own| own > PlanKind::Restart) {
                    plan.is_rollback = open.is_rollback;
                    if waves(old) == waves(new) {
                        plan.progress.waves = open.progress.waves;
                        plan.approved = open.approved;
                    }
                }
                if !open.is_rollback {
                    plan.from = open.from;
                    plan.authors = open.authors;
                }
            }
            _ => {}
        }
        if self.has_rollouts() && (own == Some(PlanKind::Update) || is_adopted) && !plan.is_rollback {
            self.add_authors(&mut plan)?;
        }
        self.open_plan(plan).map(drop)
    }

    /// Adds the caller to the plan's authors, and whoever has applied the version to which the caller may be returning.
    fn add_authors(&self, plan: &mut ChangePlan) -> Result<(), CommandError> {
        let version = read::version(&self.context.overlay, self.space, plan.to.version)?;
        let applier = version
            .map(|version| version.principal)
            .filter(|principal| !principal.is_empty());
        for author in applier.into_iter().chain([self.caller().subject]) {
            if !plan.authors.contains(&author) {
                plan.authors.push(author);
            }
        }
        plan.authors
            .drain(..plan.authors.len().saturating_sub(limits::SERVICE_PLANS));
        Ok(())
    }

    /// Ends the plan whose version `step` takes back, and attributes the `rollback` to the same initiator.
    fn end_rolled_back(&mut self, plan: ChangePlan, step: &Step, rollback: &mut ChangePlan) {
        rollback.initiator = plan.initiator.clone();
        let mut operations = step.operations.iter();
        let ended = operations.find(|operation| operation.state().is_terminal());
        let state = match ended.map(|operation| operation.state()) {
            Some(OperationState::Cancelled) => PlanState::Aborted,
            _ => PlanState::Failed,
        };
        self.end_plan(
            plan,
            state,
            ended.map_or("rolled back", |operation| &operation.text),
        );
    }

    /// Stores a new plan, supersedes its open predecessor, and evicts the oldest plan beyond the limit.
    fn open_plan(&mut self, mut plan: ChangePlan) -> Result<u64, CommandError> {
        let plans = self.plans()?;
        plan.id = plans.last().map_or(0, |last| last.id) + 1;
        plan.started_wall_ms = self.context.state.wall_ms;
        plan.resumed_ms = self.context.clock_ms();
        if plan.initiator.subject.is_empty() {
            plan.initiator = self.initiator.clone().unwrap_or_else(|| Initiator {
                subject: CONTROLLER.to_owned(),
                class: class::INFRASTRUCTURE.to_owned(),
                groups: Vec::new(),
            });
        }
        let (open, ended): (Vec<_>, Vec<_>) = plans.into_iter().partition(ChangePlan::is_open);
        // An aborted drain goes last, because its record is what keeps the instances on their hosts.
        let oldest = ended.iter().min_by_key(|old| !old.progress.hosts.is_empty());
        if let Some(oldest) = oldest.filter(|_| open.len() + ended.len() >= limits::SERVICE_PLANS) {
            self.remove(oldest.key());
        }
        for old in open {
            if old.kind == plan.kind || (old.kind().is_rollout() && plan.kind().is_rollout()) {
                self.end_plan(
                    old,
                    PlanState::Superseded,
                    &format!("superseded by plan {}", plan.id),
                );
            }
        }
        self.put(plan.key(), &plan);
        Ok(plan.id)
    }

    fn end_plan(&mut self, mut plan: ChangePlan, state: PlanState, reason: &str) {
        plan.set_state(state);
        plan.ended_wall_ms = self.context.state.wall_ms;
        plan.progress.reason = truncate_text(reason);
        plan.progress.is_blocked = false;
        plan.progress.set_reason_kind(ReasonKind::Unspecified);
        plan.progress.unapproved.clear();
        plan.moves.clear();
        if state != PlanState::Aborted {
            plan.progress.hosts.clear();
        }
        self.put(plan.key(), &plan);
    }

    /// Reads all plans, as this command has left them so far.
    pub(super) fn plans(&self) -> Result<Vec<ChangePlan>, CommandError> {
        let mut plans = read::plans(&self.context.overlay, self.space)?;
        plans.retain(|plan| !self.records.contains_key(&plan.key()));
        let range = bytes::Bytes::from_static(PLANS.0)..bytes::Bytes::from_static(PLANS.1);
        for value in self.records.range(range).filter_map(|(_, value)| value.clone()) {
            plans.push(decode("a change plan", value)?);
        }
        plans.sort_by_key(|plan| plan.id);
        Ok(plans)
    }

    /// Reads a plan by id, or with 0 the newest open one.
    fn find_plan(&self, id: u64) -> Result<ChangePlan, CommandError> {
        let mut plans = self.plans()?.into_iter();
        match id {
            0 => plans
                .rfind(ChangePlan::is_open)
                .ok_or_else(|| refusal(RefusalKind::Stale, "the service has no change in progress").into()),
            id => require_found("plan", id, Ok(plans.find(|plan| plan.id == id))),
        }
    }

    /// Reads the plan that an operator means. Without an id, an approval or a resumption goes to the plan that is waiting
    /// for it, even if a scale or a drain has begun since, and an abort passes over rollbacks.
    fn select_plan(&self, request: &ControlPlan) -> Result<ChangePlan, CommandError> {
        let is_waiting = |plan: &ChangePlan| match request.control() {
            PlanControl::Approve => plan.is_open() && !plan.progress.unapproved.is_empty(),
            PlanControl::Resume => plan.state() == PlanState::Paused,
            PlanControl::Abort => plan.is_open() && !plan.is_rollback,
            PlanControl::Pause => false,
        };
        match self.plans()?.into_iter().rfind(is_waiting) {
            Some(plan) if request.id == 0 && self.has_rollouts() => Ok(plan),
            _ => self.find_plan(request.id),
        }
    }

    /// Stores the planner's progress.
    pub(super) fn update_plans(&mut self, updates: &[PlanUpdate]) -> Result<(), CommandError> {
        for update in updates {
            let mut progress = update.progress.clone();
            progress.reason = truncate_text(&progress.reason);
            if update.id == 0 {
                let desired = DesiredState::of(&self.service);
                let plan = ChangePlan::new(PlanKind::Drain, desired, desired);
                self.open_plan(ChangePlan { progress, ..plan })?;
                continue;
            }
            let mut plan = self.find_plan(update.id)?;
            if plan.is_open() {
                plan.progress = progress
            } else {
                plan.progress.hosts = progress.hosts
            }
            if update.is_done && plan.is_open() {
                self.end_plan(plan, PlanState::Done, "")
            } else {
                self.put(plan.key(), &plan)
            }
        }
        Ok(())
    }

    pub(super) fn begin_rebalance(
        &mut self,
        request: &BeginRebalance,
    ) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let moves = request.moves.len();
        let limit = limits::REBALANCE_MOVES;
        if !(1..=limit).contains(&moves) {
            let text = format!("a rebalance must have 1 to {limit} moves, got {moves}");
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        if self.desired_spec()?.external {
            let text = "cannot rebalance a service that an external controller manages";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        for (id, host) in &request.moves {
            let instance = read::instance(&self.context.overlay, self.space, *id);
            let instance = require_found("instance", *id, instance)?;
            if !instance.holds_ordinal() || [0, instance.host].contains(host) {
                let text = format!(
                    "cannot move instance {id} to host {host}: it is being replaced, or is there already"
                );
                return Err(refusal(RefusalKind::Stale, text).into());
            }
        }
        let desired = DesiredState::of(&self.service);
        let mut plan = ChangePlan::new(PlanKind::Rebalance, desired, desired);
        plan.moves.clone_from(&request.moves);
        Ok(allocated(self.open_plan(plan)?, 0))
    }

    /// The action as which the guard checks `request`. `None` if the request only stops a plan, which is never denied.
    pub(super) fn plan_action(&self, request: &ControlPlan) -> Result<Option<&'static str>, CommandError> {
        let plan = self.select_plan(request)?;
        let starts_steps = match request.control() {
            PlanControl::Pause => false,
            PlanControl::Resume | PlanControl::Approve => true,
            PlanControl::Abort => plan.kind() == PlanKind::Scale || plan.from.version != plan.to.version,
        };
        let is_rollback = self.has_rollouts() && plan.is_rollback && plan.kind() == PlanKind::Update;
        let action = if is_rollback {
            action::ROLLBACK
        } else {
            plan.kind().action()
        };
        Ok((starts_steps && plan.is_open()).then_some(action))
    }

    /// The approvals that the plan is waiting for and that the caller may give.
    fn approvable(&self, plan: &ChangePlan) -> Vec<String> {
        let caller = self.caller().subject;
        let is_second = caller != ANONYMOUS && !plan.authors.contains(&caller);
        let tracks = plan.progress.unapproved.iter();
        tracks
            .filter(|track| is_second || !is_policy_track(track))
            .cloned()
            .collect()
    }

    /// Gives the open rollout plan the approvals that the caller may give. Returns whether there were any.
    pub(super) fn approve_rollout(&mut self) -> Result<bool, CommandError> {
        let plans = self.plans()?;
        let Some(plan) = plans
            .iter()
            .find(|plan| plan.is_open() && !self.approvable(plan).is_empty())
        else {
            return Ok(false);
        };
        self.control_plan(&ControlPlan {
            id: plan.id,
            control: PlanControl::Approve.into(),
        })?;
        Ok(true)
    }

    pub(super) fn control_plan(&mut self, request: &ControlPlan) -> Result<CommandResult, CommandError> {
        let stored = self.select_plan(request)?;
        let mut plan = stored.clone();
        let id = stored.id;
        let stale = |problem: &str| Err(refusal(RefusalKind::Stale, format!("plan {id} {problem}")).into());
        let verb = match request.control() {
            _ if !plan.is_open() => return stale(&format!("has ended: it is {}", plan.state_name())),
            PlanControl::Pause => {
                plan.set_state(PlanState::Paused);
                "paused"
            }
            PlanControl::Resume => {
                plan.set_state(PlanState::Running);
                "resumed"
            }
            PlanControl::Approve if plan.progress.unapproved.is_empty() => {
                return stale("is not waiting for an approval");
            }
            PlanControl::Approve if self.approvable(&plan).is_empty() => {
                return stale(
                    "needs the approval of a second principal: one with credentials, who has not written the update",
                );
            }
            PlanControl::Approve => {
                for track in self.approvable(&plan) {
                    plan.progress.unapproved.retain(|other| *other != track);
                    if let Some(rollout) = self
                        .service
                        .status
                        .rollout
                        .as_ref()
                        .filter(|_| track == CANARY_TRACK && self.has_rollouts())
                    {
                        self.service.promoted = rollout.operation;
                    }
                    let wave = plan.progress.waves.get(&track).copied().unwrap_or(0);
                    plan.approved.insert(track, wave);
                }
                "approved"
            }
            PlanControl::Abort if plan.is_rollback => {
                return stale("is a rollback, which cannot be aborted; pause it, or make another change");
            }
            PlanControl::Abort => {
                self.revert(&plan)?;
                plan.set_state(PlanState::Aborted);
                "aborted"
            }
        };
        if plan != stored {
            let subject = self
                .initiator
                .as_ref()
                .map_or("anonymous", |initiator| &initiator.subject);
            let text = format!("{verb} by {subject}");
            self.record_event(0, "", "", &format!("plan {id} {text}"));
            if plan.is_open() {
                plan.progress.reason = truncate_text(&text);
                plan.progress.is_blocked = false;
                let is_paused = self.has_rollouts() && plan.state() == PlanState::Paused;
                plan.progress.set_reason_kind(if is_paused {
                    ReasonKind::ChangePaused
                } else {
                    ReasonKind::Unspecified
                });
                plan.resumed_ms = self.context.clock_ms();
                self.put(plan.key(), &plan);
            } else {
                self.end_plan(plan, PlanState::Aborted, &text);
            }
        }
        Ok(allocated(id, 0))
    }

    /// Returns to the version or the size from before a plan. The planner cancels the rest of a restart.
    fn revert(&mut self, plan: &ChangePlan) -> Result<(), CommandError> {
        let number = plan.from.version;
        let instances = plan.from.scaled;
        if plan.kind() == PlanKind::Scale {
            self.scale(&Scale { instances })?;
        } else if plan.kind().is_rollout() && number != self.service.version {
            self.return_to(number)?;
        }
        Ok(())
    }
}
