//! The guard's own commands: policies, admission, resets and overrides.

use types::limits;

use crate::apply::{Edit, allocated, check_size, require_found};
use crate::command::{Admit, CheckRequest, OverrideId, RequestOverride, SetPolicies};
use crate::group::SwitchoverRequest;
use crate::guard::{ANONYMOUS, Gate, GuardEventKind, Override, Target, Verdict, action};
use crate::read;
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, Empty, RefusalKind};

/// Not one of the actions that a policy can list, so only the `allow` of policies for all actions applies to it.
const RESET: &str = "reset";

impl Edit<'_, '_> {
    pub(in crate::apply) fn set_policies(
        &mut self,
        request: &SetPolicies,
    ) -> Result<CommandResult, CommandError> {
        let copied = (request.restore_epoch, request.map_revision);
        let applies = match &self.guard.state {
            Some(state) => (state.restore_epoch, state.map_revision) <= copied,
            None => !request.policies.is_empty(),
        };
        if applies {
            let state = self.guard_state()?;
            (state.restore_epoch, state.map_revision) = copied;
            state.policies.clone_from(&request.policies);
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(in crate::apply) fn check_external_request(
        &mut self,
        request: &CheckRequest,
    ) -> Result<CommandResult, CommandError> {
        let text = format!("unknown action {:?}", request.action);
        self.begin_action(action::parse(&request.action).ok_or(refusal(RefusalKind::Invalid, text))?)?;
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(in crate::apply) fn admit(&mut self, request: &Admit) -> Result<CommandResult, CommandError> {
        let mut actions = [action::EVICT, action::DELETE].into_iter();
        let Some(action) = actions.find(|action| *action == request.action) else {
            let text = format!("action must be `evict` or `delete`, got {:?}", request.action);
            return Err(refusal(RefusalKind::Invalid, text).into());
        };
        if request.bypassed {
            return self.report_bypass(request, action);
        }
        let target = Target::read(&self.context.overlay, self.space, request.instance)?;
        let mut gate = self.gate()?;
        let caller = self.caller();
        let admission = gate.admit(request, &caller, target.as_ref());
        let decision = admission.decision();
        // Events alone must not invalidate the planner's step, which may be a failover.
        self.bumps_generation = admission.takes_permit || admission.starts_switchover;
        if decision.allowed {
            self.settle(admission.verdict, request.instance)?;
        }
        match target {
            Some(target) if admission.takes_permit => {
                self.grant(&mut gate, action, &caller.subject, &target.instance)?;
                self.record_event(
                    request.instance,
                    "",
                    "",
                    &format!("{action} by {} admitted", caller.subject),
                );
            }
            Some(Target {
                group: Some(mut group),
                ..
            }) if admission.starts_switchover => {
                group.switchover = Some(SwitchoverRequest {
                    for_eviction: request.marks_switchover,
                    ..SwitchoverRequest::default()
                });
                self.put(group.id.key(), &group);
            }
            _ => {}
        }
        Ok(CommandResult::Decision(decision))
    }

    fn report_bypass(
        &mut self,
        request: &Admit,
        action: &'static str,
    ) -> Result<CommandResult, CommandError> {
        let instance = read::instance(&self.context.overlay, self.space, request.instance)?;
        let permit = instance.and_then(|instance| instance.permit);
        if permit.is_none_or(|permit| permit.incarnation != request.incarnation) {
            let text = format!("instance {} was disrupted without a permit", request.instance);
            self.report_guard(
                GuardEventKind::Bypassed,
                &self.caller().subject,
                action,
                request.instance,
                text,
            );
        }
        self.bumps_generation = false;
        Ok(CommandResult::Decision(Verdict::default().decision()))
    }

    pub(in crate::apply) fn reset_guard(&mut self) -> Result<CommandResult, CommandError> {
        let state = self.guard.state.as_mut();
        if let Some(state) = state.filter(|state| !state.halted.is_empty() || !state.windows.is_empty()) {
            (state.halted, state.halted_by, state.windows) = Default::default();
            self.require(|gate: &Gate, caller| gate.request_repair(RESET, caller))?;
            self.record_event(0, "", "", &format!("guard reset by {}", self.caller().subject));
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(in crate::apply) fn request_override(
        &mut self,
        request: &RequestOverride,
    ) -> Result<CommandResult, CommandError> {
        let requested_by = self.override_caller("request")?;
        check_size("subject", request.subject.len(), limits::POLICY_TEXT_BYTES)?;
        check_size("reason", request.reason.len(), limits::POLICY_TEXT_BYTES)?;
        if request.reason.trim().is_empty() {
            return Err(refusal(RefusalKind::Invalid, "an override needs a reason").into());
        }
        let ttl_ms = match request.ttl_ms {
            0 => limits::OVERRIDE_TTL_MS,
            ttl_ms @ 1..=limits::OVERRIDE_TTL_MAX_MS => ttl_ms,
            ttl_ms => {
                let text = format!(
                    "ttl must be at most {} ms, got {ttl_ms}",
                    limits::OVERRIDE_TTL_MAX_MS
                );
                return Err(refusal(RefusalKind::Invalid, text).into());
            }
        };
        let subject = match request.subject.as_str() {
            "" => requested_by.clone(),
            subject => subject.to_owned(),
        };
        let wall_ms = self.context.state.wall_ms;
        let state = self.guard_state()?;
        state
            .overrides
            .retain(|exemption| exemption.expires_wall_ms > wall_ms);
        if state.overrides.len() >= limits::OVERRIDES {
            let text = format!(
                "the service has {} overrides already; revoke one",
                limits::OVERRIDES
            );
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        state.last_override += 1;
        let id = state.last_override;
        let text = format!(
            "override {id} for {subject} requested by {requested_by}: {}",
            request.reason
        );
        state.overrides.push(Override {
            id,
            subject,
            requested_by,
            approved_by: String::new(),
            reason: request.reason.clone(),
            expires_wall_ms: wall_ms.saturating_add(ttl_ms),
            lifts_budgets: request.lifts_budgets,
        });
        self.record_event(0, "", "", &text);
        Ok(allocated(id, 0))
    }

    pub(in crate::apply) fn approve_override(
        &mut self,
        OverrideId { id }: OverrideId,
    ) -> Result<CommandResult, CommandError> {
        let approver = self.override_caller("approve")?;
        let found = self.find_override(id)?;
        if approver == ANONYMOUS && found.requested_by != ANONYMOUS {
            return Err(unauthenticated("approve"));
        }
        // Only a cluster that lets anyone administer it admits an anonymous approver, and it has no second principal.
        let is_unsecured = approver == ANONYMOUS && found.requested_by == ANONYMOUS;
        if !is_unsecured && [&found.requested_by, &found.subject].contains(&&approver) {
            let text =
                format!("override {id} needs a second principal: {approver} requested it or is its subject");
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        if found.approved_by.is_empty() {
            let text = format!("override {id} approved by {approver}");
            found.approved_by = approver;
            self.record_event(0, "", "", &text);
        }
        Ok(allocated(id, 0))
    }

    pub(in crate::apply) fn revoke_override(
        &mut self,
        OverrideId { id }: OverrideId,
    ) -> Result<CommandResult, CommandError> {
        self.find_override(id)?;
        self.guard_state()?
            .overrides
            .retain(|exemption| exemption.id != id);
        self.record_event(
            0,
            "",
            "",
            &format!("override {id} revoked by {}", self.caller().subject),
        );
        Ok(allocated(id, 0))
    }

    /// Looks up an override that has not expired.
    fn find_override(&mut self, id: u64) -> Result<&mut Override, CommandError> {
        let wall_ms = self.context.state.wall_ms;
        let mut overrides = self.guard.state.iter_mut().flat_map(|state| &mut state.overrides);
        require_found(
            "override",
            id,
            Ok(overrides.find(|exemption| exemption.id == id && exemption.expires_wall_ms > wall_ms)),
        )
    }

    /// The caller's subject. An override is the only way out of a policy's `allow`, so it cannot depend on credentials.
    fn override_caller(&self, verb: &str) -> Result<String, CommandError> {
        let subject = self.caller().subject;
        if subject == ANONYMOUS && !self.has_rollouts() {
            return Err(unauthenticated(verb));
        }
        Ok(subject)
    }
}

fn unauthenticated(verb: &str) -> CommandError {
    let text = format!("only an authenticated caller can {verb} an override; use a certificate or a token");
    refusal(RefusalKind::Stale, text).into()
}
