//! Enforces the guard, and applies its commands. See docs/design/guard.md.
//!
//! The checks run after a command's handler and before anything is written. A command that changes nothing is
//! therefore never denied, and a denial discards the whole edit. Every check uses the records from before the command,
//! so removing a policy is subject to that policy.
//!
//! Do not reword the events or the refusals: they are replicated state (see [`mod@machine::apply`]).

mod commands;

use std::collections::BTreeMap;

use types::injected_bug::{self, InjectedBug};

use super::{Edit, require_found};
use crate::change::ControlPlan;
use crate::command::Switchover;
use crate::group::RolePhase;
use crate::guard::{GUARD, Gate, GuardEvent, GuardEventKind, GuardState, Initiator, Tally, Verdict, action};
use crate::{Cause, Change, Desired, Family, GroupId, Instance, InstanceIntent, InstanceState, read};
use machine::apply::{CommandError, refusal_with_detail};
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::decode;

/// The guard's part of an [`Edit`].
pub(super) struct GuardEdit {
    stored: Option<GuardState>,
    /// The updated record. Its tallies are those of the stored instances until [`Edit::write_guard`].
    state: Option<GuardState>,
    requests: Vec<PermitRequest>,
    /// What to report to the leader once the edit has been written.
    pub(super) events: Vec<GuardEvent>,
}

/// A change to an instance that cannot be made without a permit.
struct PermitRequest {
    /// The stored record.
    instance: Instance,
    action: &'static str,
    /// `None` in a step, whose permits are attributed to the subject that requested the action.
    subject: Option<String>,
    /// Whether the permit is recorded even if no policy requires it.
    is_explicit: bool,
}

impl GuardEdit {
    pub(super) fn new(stored: Option<GuardState>) -> GuardEdit {
        GuardEdit {
            state: stored.clone(),
            stored,
            requests: Vec::new(),
            events: Vec::new(),
        }
    }
}

impl Edit<'_, '_> {
    pub(super) fn caller(&self) -> Initiator {
        self.initiator.clone().unwrap_or_else(Initiator::anonymous)
    }

    /// The gate as it was before this command.
    fn gate(&mut self) -> Result<Gate, CommandError> {
        let Some(number) = self.stored.as_ref().map(|service| service.version) else {
            return Ok(Gate::default());
        };
        let spec = require_found("version", number, self.spec(number))?;
        let service = self.stored.as_ref().unwrap_or(&self.service);
        let state = self.guard.stored.as_ref();
        let now_ms = self.context.clock_ms();
        let wall_ms = self.context.state.wall_ms;
        Ok(Gate::new(service, &spec, state, now_ms, wall_ms))
    }

    /// The guard's record. Creating it is the only time that the guard reads all instances.
    fn guard_state(&mut self) -> Result<&mut GuardState, CommandError> {
        let mut created = GuardState::default();
        if self.guard.state.is_none() {
            created.recount(&read::instances(&self.context.overlay, self.space)?);
        }
        Ok(self.guard.state.get_or_insert(created))
    }

    /// Runs the request check and the permit checks for what the handler of `change` has done.
    pub(super) fn enforce_guard(&mut self, change: &Change) -> Result<(), CommandError> {
        if let Change::Apply(request) = change
            && !GuardState::default().policies_with(&request.spec).is_empty()
        {
            self.guard_state()?;
        }
        if self.guard.state.is_some() && self.has_changes() {
            self.check_request(change)?;
        }
        self.grant_permits()
    }

    fn check_request(&mut self, change: &Change) -> Result<(), CommandError> {
        // No policy may keep the temporary service of a drill from deleting itself.
        if matches!(change, Change::SetDesired(_)) && self.desired_spec()?.drill.is_some() {
            return Ok(());
        }
        let action = match change {
            Change::Apply(request) if !request.rotation.is_empty() => {
                self.guard_state()?.initiators.remove(action::UPDATE);
                return Ok(());
            }
            Change::Apply(_) => return self.check_new_spec(),
            Change::Rollback(_) => return self.check_rollback(),
            Change::SetDesired(request) if request.desired() == Desired::Paused => action::PAUSE,
            Change::SetDesired(request) if request.desired() == Desired::Deleted => action::DELETE,
            Change::Instance(request) if request.intent() == InstanceIntent::Offline => action::PAUSE,
            Change::Instance(request) if request.intent() == InstanceIntent::Gone => action::REMOVE,
            Change::Remove(_) | Change::AttachVolume(_) => action::REMOVE,
            Change::DeleteVolume(_) => action::DELETE,
            Change::StartRestore(request) if request.last_lost_host == 0 => action::REMOVE,
            Change::Scale(_) => action::SCALE,
            Change::Restart(_) => action::RESTART,
            Change::BeginRebalance(_) => action::REBALANCE,
            Change::Switchover(request) => return self.check_switchover(request),
            Change::Promote(_) => return self.require(|gate, caller| gate.request(action::UPDATE, caller)),
            // Cancelling a rollout starts a rollback.
            Change::Cancel(request) => {
                let rollout = self.service.status.rollout.as_ref();
                let action = if self.has_rollouts() {
                    action::ROLLBACK
                } else {
                    action::UPDATE
                };
                return if rollout.is_some_and(|rollout| rollout.operation == request.operation) {
                    self.require(|gate, caller| gate.request(action, caller))
                } else {
                    Ok(())
                };
            }
            Change::Step(_) | Change::Reconcile(_) => return self.audit_autoscaler(),
            _ => return Ok(()),
        };
        self.begin_action(action)
    }

    /// A plan's action has to be looked up before an abort ends the plan. An abort that returns to another version
    /// is checked as a rollback.
    pub(super) fn control_plan_if_allowed(
        &mut self,
        request: &ControlPlan,
    ) -> Result<CommandResult, CommandError> {
        let action = self.plan_action(request)?;
        let version = self.service.version;
        let result = self.control_plan(request)?;
        // As for any other command, a hazard comes before a denial.
        self.check_command()?;
        match action.filter(|_| self.has_changes()) {
            _ if self.service.version != version => self.check_rollback()?,
            Some(action) => self.require(|gate, caller| gate.request(action, caller))?,
            None => {}
        }
        Ok(result)
    }

    /// Records the violations that were waived for a scale-down. The planner has made the check itself.
    fn audit_autoscaler(&mut self) -> Result<(), CommandError> {
        let before = self.stored.as_ref().map_or(0, |service| service.status.instances);
        if self.service.status.instances >= before || self.service.scaled.is_some() {
            return Ok(());
        }
        let (min, max) = self.desired_spec()?.bounds(self.context.state.wall_ms);
        let verdict = self.gate()?.request(action::SCALE, &Initiator::autoscaler());
        if min < max && before <= max && verdict.denial.is_none() {
            self.settle(verdict, 0)
        } else {
            Ok(())
        }
    }

    /// Checks a request for `action`, and attributes the permits that follow to the caller.
    fn begin_action(&mut self, action: &'static str) -> Result<(), CommandError> {
        self.require(|gate, caller| gate.request(action, caller))?;
        self.attribute(action);
        Ok(())
    }

    fn attribute(&mut self, action: &str) {
        let subject = self.caller().subject;
        if let Some(state) = &mut self.guard.state {
            state.initiators.insert(action.to_owned(), subject);
        }
    }

    /// Checks the return to an earlier version. Only one that is or was stable is exempt from freezes.
    fn check_rollback(&mut self) -> Result<(), CommandError> {
        let from = self.stored.as_ref().map_or(0, |service| service.version);
        let new = self.desired_spec()?;
        let is_earlier = self.service.version <= self.service.status.last_good;
        if !self.has_rollouts() || !(self.is_rollback()? || (is_earlier && self.is_stable(&new)?)) {
            return self.check_new_spec();
        }
        let old = require_found("version", from, self.spec(from))?;
        self.require(|gate, caller| gate.request_rollback(&old, &new, caller))?;
        crate::guard::actions_between(&old, &new)
            .into_iter()
            .for_each(|action| self.attribute(action));
        Ok(())
    }

    fn check_new_spec(&mut self) -> Result<(), CommandError> {
        let Some(number) = self.stored.as_ref().map(|service| service.version) else {
            return Ok(());
        };
        let old = require_found("version", number, self.spec(number))?;
        let new = self.desired_spec()?;
        self.require(|gate, caller| gate.request_spec(&old, &new, caller))?;
        crate::guard::actions_between(&old, &new)
            .into_iter()
            .for_each(|action| self.attribute(action));
        Ok(())
    }

    /// In a group without a primary, a switchover is an operator's failover, which no freeze or halt may delay.
    fn check_switchover(&mut self, request: &Switchover) -> Result<(), CommandError> {
        let group = read::group(&self.context.overlay, self.space, &request.group)?;
        let is_serving = group.is_some_and(|group| {
            group.replication.phase() == RolePhase::Serving
                && group.restore_epoch == self.service.restore_epoch
        });
        self.require(|gate, caller| {
            if is_serving {
                gate.request(action::SWITCHOVER, caller)
            } else {
                gate.request_repair(action::SWITCHOVER, caller)
            }
        })
    }

    /// Rejects the command unless `check` allows it.
    fn require(&mut self, check: impl FnOnce(&Gate, &Initiator) -> Verdict) -> Result<(), CommandError> {
        let verdict = check(&self.gate()?, &self.caller());
        self.settle(verdict, 0)
    }

    /// Turns a denial into a refusal, and records the violations that have been waived.
    fn settle(&mut self, verdict: Verdict, instance: u64) -> Result<(), CommandError> {
        if let Some(denial) = verdict.denial {
            let retry_ms = denial.retry_ms().unwrap_or(0);
            return Err(refusal_with_detail(RefusalKind::Stale, denial.message(), retry_ms as i64).into());
        }
        for violation in verdict.waived {
            let kind = match violation.exemption {
                Some(_) => GuardEventKind::Override,
                None => GuardEventKind::AuditOnly,
            };
            self.report_guard(
                kind,
                &violation.subject,
                violation.action,
                instance,
                violation.message(),
            );
        }
        Ok(())
    }

    fn report_guard(
        &mut self,
        kind: GuardEventKind,
        subject: &str,
        action: &'static str,
        instance: u64,
        text: String,
    ) {
        if kind != GuardEventKind::Permit {
            self.record_event(instance, "", "", &format!("{action} by {subject}: {text}"));
        }
        self.guard.events.push(GuardEvent {
            kind,
            subject: subject.to_owned(),
            action,
            instance,
            text,
        });
    }

    /// Requires a permit for the caller's request to stop `instance`, which is the stored record.
    pub(super) fn require_permit(&mut self, instance: &Instance, action: &'static str) {
        if instance.state() == InstanceState::Ready && !instance.has_permit() {
            self.guard.requests.push(PermitRequest {
                instance: instance.clone(),
                action,
                subject: Some(self.caller().subject),
                is_explicit: false,
            });
        }
    }

    /// Decides the permit of an instance that a step changes from `existing` to `next`. The step can ask for a permit
    /// but cannot drop one, which ends only when a later incarnation is ready.
    pub(super) fn carry_permit(
        &mut self,
        existing: &Instance,
        next: &mut Instance,
    ) -> Result<(), CommandError> {
        use InstanceState::{Draining, Ready, Terminating};
        let asked = next
            .permit
            .take()
            .filter(|permit| permit.incarnation == existing.incarnation);
        let is_stopped = next.state() == Draining
            || (next.state() == Terminating && matches!(next.cause(), Cause::None | Cause::Requested));
        // The attempt of a task serves no client.
        let is_voluntary = is_stopped && existing.run == 0;
        if !existing.has_permit()
            && (asked.is_some()
                || (existing.state() == Ready && is_voluntary && self.gets_traffic(existing)?))
        {
            let named = asked.as_ref().and_then(|permit| action::parse(&permit.action));
            self.guard.requests.push(PermitRequest {
                instance: existing.clone(),
                action: named.unwrap_or(match next.intent() {
                    InstanceIntent::Same if next.version != self.service.version => action::UPDATE,
                    InstanceIntent::Same => action::RESTART,
                    InstanceIntent::Offline => action::PAUSE,
                    InstanceIntent::Gone => action::REMOVE,
                }),
                subject: None,
                is_explicit: asked.is_some(),
            });
        }
        let has_recovered =
            next.state() == Ready && (!existing.has_permit() || next.incarnation > existing.incarnation);
        next.permit = existing.permit.clone().filter(|_| !has_recovered);
        if injected_bug::is_enabled(InjectedBug::PermitExpires) && next.state() == Terminating {
            next.permit = None;
        }
        Ok(())
    }

    /// Whether a ready instance got traffic before this command. The idle side of a blue-green update needs no permits.
    fn gets_traffic(&self, instance: &Instance) -> Result<bool, CommandError> {
        if !self.has_rollouts() || self.guard.stored.is_none() {
            return Ok(true);
        }
        let group = read::group(&self.context.overlay, self.space, &instance.group_id())?;
        let stored = self.stored.as_ref().unwrap_or(&self.service);
        Ok(group
            .as_ref()
            .map_or(&stored.status, |group| &group.status)
            .routes_to(instance))
    }

    /// Grants the permits that the command needs, or rejects it. Each is checked against the stored instances and the
    /// permits before it, so the result does not depend on what else a step changes.
    fn grant_permits(&mut self) -> Result<(), CommandError> {
        let mut requests = std::mem::take(&mut self.guard.requests);
        requests.retain(|request| request.is_explicit || self.guard.stored.is_some());
        if requests.is_empty() {
            return Ok(());
        }
        let mut gate = self.gate()?;
        requests.retain(|request| request.is_explicit || gate.requires_permits());
        let subject = |gate: &Gate, request: &PermitRequest| {
            let requested = request.subject.as_deref();
            requested.unwrap_or(gate.principal(request.action)).to_owned()
        };
        // Exempted permits go last, or they could use up what the planner had given to the others before them.
        requests.sort_by_cached_key(|request| {
            gate.exemption(&subject(&gate, request))
                .map(|exemption| exemption.lifts_budgets)
        });
        let mut shards: BTreeMap<GroupId, Option<Tally>> = BTreeMap::new();
        for request in &requests {
            let instance = &request.instance;
            let subject = subject(&gate, request);
            let id = instance.group_id();
            let mut shard = match shards.get(&id) {
                Some(known) => *known,
                None => read::shard_tally(&self.context.overlay, self.space, &id)?,
            };
            self.settle(
                gate.permit(request.action, &subject, instance, shard),
                instance.id,
            )?;
            self.grant(&mut gate, request.action, &subject, instance)?;
            if let Some(shard) = &mut shard {
                shard.disrupted += u32::from(!instance.is_disrupted());
            }
            shards.insert(id, shard);
        }
        Ok(())
    }

    /// Adds a permit to the updated record of `stored`.
    fn grant(
        &mut self,
        gate: &mut Gate,
        action: &'static str,
        subject: &str,
        stored: &Instance,
    ) -> Result<(), CommandError> {
        let key = Family::Instance.key(stored.id);
        let mut instance = match self.records.get(&key).cloned().flatten() {
            Some(updated) => decode("an instance", updated)?,
            None => stored.clone(),
        };
        instance.permit = Some(gate.grant(action, subject, stored));
        self.put(key, &instance);
        self.report_guard(GuardEventKind::Permit, subject, action, stored.id, String::new());
        let (Some(state), granted) = (&mut self.guard.state, gate.state()) else {
            return Ok(());
        };
        state.windows.clone_from(&granted.windows);
        if state.halted != granted.halted {
            state.halted = granted.halted.clone();
            state.halted_by = granted.halted_by.clone();
            let text = format!("changes are halted because {}", granted.halted);
            self.report_guard(GuardEventKind::Halted, subject, action, 0, text);
        }
        Ok(())
    }

    /// Adds the guard's record to the edit if it has changed. Its tallies follow the instances that are written.
    pub(super) fn write_guard(&mut self) -> Result<(), CommandError> {
        let Some(mut state) = self.guard.state.take() else {
            return Ok(());
        };
        let (from, to) = Family::Instance.range();
        for (key, value) in self.records.range(from..to) {
            let id = Family::Instance.number(key).unwrap_or(0);
            if let Some(old) = read::instance(&self.context.overlay, self.space, id)? {
                state.count(&old, u32::saturating_sub);
            }
            if let Some(value) = value {
                state.count(&decode("an instance", value.clone())?, u32::saturating_add);
            }
        }
        // A halt ends with the limit that caused it.
        if !state.halted.is_empty() {
            let mut policies = state.policies_with(&*self.desired_spec()?).into_iter();
            if !policies.any(|policy| {
                policy.name == state.halted_by && policy.blast_radius.is_some() && !policy.audit_only
            }) {
                (state.halted, state.halted_by) = Default::default();
            }
        }
        if self.guard.stored.as_ref() != Some(&state) {
            self.put(GUARD.into(), &state);
        }
        Ok(())
    }
}
