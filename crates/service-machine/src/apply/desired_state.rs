//! Commands that set a service's desired state. Each states a target rather than a delta, so it is
//! idempotent.
//!
//! Do not reword the event texts: they are replicated state (see [`mod@machine::apply`]).

use types::limits;

use super::version::Origin;
use super::{Edit, allocated, require_found};
use crate::command::{Apply, Remove, Restart, Rollback, Scale, SetDesired, SetInstanceIntent};
use crate::guard::action;
use crate::managed::{ManagingResource, Requester, Verdict};
use crate::secret::rejected_rotation;
use crate::{Desired, Family, InstanceIntent, InstanceState, ServiceRecords, Version, read};
use machine::apply::{CommandError, refusal, refusal_with_detail};
use machine::outcome::{CommandResult, Empty, Refusal, RefusalKind};

impl Edit<'_, '_> {
    /// Applies a specification if the service's managing resource allows that, and records a change of that resource.
    pub(super) fn apply_as(
        &mut self,
        requester: Requester<'_>,
        request: &Apply,
    ) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let stored = self.service.managed_by.clone();
        let is_managed = stored.is_some() || requester.resource.is_some();
        let verdict = if is_managed && self.stored.is_some() && request.rotation.is_empty() {
            requester.apply(stored.as_ref(), &*self.desired_spec()?, &request.spec)?
        } else {
            Verdict::Apply
        };
        let unchanged = allocated(self.service.version, self.service.generation);
        let (result, version) = match verdict {
            Verdict::Ignore => return Ok(unchanged),
            Verdict::Record => (unchanged, stored.as_ref().map_or(0, |stored| stored.version)),
            Verdict::Apply => (self.apply(request)?, self.service.version),
        };
        if let Some(resource) = requester.resource {
            self.service.managed_by = Some(ManagingResource {
                version,
                taken_over: false,
                ..resource.clone()
            });
        } else if let Some(stored) = stored.filter(|stored| requester.takes_over && !stored.taken_over) {
            self.record_event(0, "", "", &format!("taken over from {stored}"));
            self.service.managed_by = Some(ManagingResource {
                taken_over: true,
                ..stored
            });
        }
        Ok(result)
    }

    fn apply(&mut self, request: &Apply) -> Result<CommandResult, CommandError> {
        let desired = self.service.version;
        let overlay = &self.context.overlay;
        // Checked first, so that a retry succeeds even though its preconditions no longer hold.
        if read::version(overlay, self.space, desired)?.is_some_and(|stored| stored.spec == request.spec) {
            return Ok(allocated(desired, self.service.generation));
        }
        if let Some(refusal) = request.check_preconditions(self.stored.is_some().then_some(desired)) {
            return Err(refusal.into());
        }
        match self.apply_spec(request) {
            Err(CommandError::Refused(refusal)) if !request.rotation.is_empty() && self.stored.is_some() => {
                let text = rejected_rotation(&request.rotation, &refusal.text);
                self.record_event(0, "", "", &text);
                self.service.rotation_error = text;
            }
            result => result?,
        }
        Ok(allocated(self.service.version, self.service.generation + 1))
    }

    fn apply_spec(&mut self, request: &Apply) -> Result<(), CommandError> {
        if let Some(error) = request.spec.validate().first() {
            return Err(refusal(RefusalKind::Invalid, error.to_string()).into());
        }
        if self.stored.is_some() {
            self.check_same_kind(&request.spec)?;
        } else {
            self.load_volumes(&request.spec);
        }
        let reason = match request.rotation.as_str() {
            "" => "applied".to_owned(),
            rotation => format!("applied for {rotation}"),
        };
        let version = Version {
            spec: request.spec.clone(),
            principal: request.principal.clone(),
            ..Version::default()
        };
        self.set_desired_version(version, Origin::File, &reason)
    }

    pub(super) fn set_desired(
        &mut self,
        requester: Requester<'_>,
        request: &SetDesired,
    ) -> Result<CommandResult, CommandError> {
        let desired = request.desired();
        let old = self.service.desired();
        if desired != Desired::Deleted {
            self.check_not_deleted()?;
        } else if old != desired {
            requester.delete(self.service.managed_by.as_ref())?;
        }
        if old != desired {
            self.service.set_desired(desired);
            self.record_event(0, &format!("{old:?}"), &format!("{desired:?}"), "wanted");
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn check_not_deleted(&self) -> Result<(), Refusal> {
        match self.service.desired() {
            Desired::Running | Desired::Paused => Ok(()),
            Desired::Deleted => Err(refusal(RefusalKind::Stale, "the service is being deleted")),
        }
    }

    pub(super) fn scale(&mut self, request: &Scale) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        check_instances(request.instances.unwrap_or(0))?;
        if self.service.scaled != request.instances {
            self.check_no_components("`scale` without a component")?;
            let text =
                |scaled: Option<u32>| scaled.map_or("as specified".to_owned(), |n| format!("{n} instances"));
            let from = text(self.service.scaled);
            let to = text(request.instances);
            self.service.scaled = request.instances;
            self.record_event(0, &from, &to, "scaled");
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn rollback(&mut self, request: &Rollback) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let versions = ServiceRecords {
            service: self.service.clone(),
            versions: read::versions(&self.context.overlay, self.space)?,
            ..ServiceRecords::default()
        };
        let number = versions.rollback_target_in(request.version, self.has_rollouts())?;
        self.return_to(number)?;
        Ok(allocated(number, self.service.generation))
    }

    pub(super) fn restart(&mut self, request: &Restart) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let current = self.service.restarts;
        if request.restarts > current + 1 {
            let text = format!(
                "restarts must be at most {} (the current count plus one), got {}",
                current + 1,
                request.restarts
            );
            return Err(refusal_with_detail(RefusalKind::Invalid, text, current as i64).into());
        }
        if request.restarts == current + 1 {
            self.service.restarts = request.restarts;
            self.record_event(0, "", "", "to be restarted");
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn set_instance_intent(
        &mut self,
        request: &SetInstanceIntent,
    ) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let id = request.instance;
        let overlay = &self.context.overlay;
        let mut instance = require_found("instance", id, read::instance(overlay, self.space, id))?;
        let old = instance.intent();
        let intent = request.intent();
        if old == InstanceIntent::Gone && intent != old {
            let text = format!("instance {id} is being removed");
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        let failed = instance.state() == InstanceState::Failed;
        if old != intent || (failed && intent == InstanceIntent::Same) {
            match intent {
                InstanceIntent::Same => {}
                InstanceIntent::Offline => self.require_permit(&instance, action::PAUSE),
                InstanceIntent::Gone => self.require_permit(&instance, action::REMOVE),
            }
            instance.set_intent(intent);
            // An explicit request resets the instance's restart budget.
            instance.failures_ms.clear();
            self.put(Family::Instance.key(id), &instance);
            self.record_event(id, &format!("{old:?}"), &format!("{intent:?}"), "wanted");
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Promotes the canary. It is an alias of an approval, so it also gives any other that is due.
    pub(super) fn promote(&mut self) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let is_approved = self.has_rollouts() && self.approve_rollout()?;
        let rollout = self.service.status.rollout.as_ref();
        match rollout.filter(|rollout| rollout.canary && rollout.to == self.service.version) {
            Some(rollout) => {
                let operation = rollout.operation;
                let version = rollout.to;
                if std::mem::replace(&mut self.service.promoted, operation) != operation {
                    self.record_event(0, "", "", &format!("version {version} promoted"));
                }
            }
            None if is_approved => {}
            None => {
                return Err(refusal(RefusalKind::Stale, "no canary update is waiting to be promoted").into());
            }
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Removes an instance and scales down in one command, so that the planner neither replaces it nor
    /// removes a second one.
    pub(super) fn remove_and_scale_down(&mut self, request: &Remove) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let id = request.instance;
        let overlay = &self.context.overlay;
        let mut instance = require_found("instance", id, read::instance(overlay, self.space, id))?;
        if !instance.removed_permanently {
            if !instance.holds_ordinal() {
                let text = format!("cannot remove instance {id}: it no longer holds its ordinal");
                return Err(refusal(RefusalKind::Stale, text).into());
            }
            self.check_no_components("`instance remove`")?;
            self.require_permit(&instance, action::REMOVE);
            instance.set_intent(InstanceIntent::Gone);
            instance.removed_permanently = true;
            self.put(Family::Instance.key(id), &instance);
            self.scale_down_by_one(id)?;
            self.record_event(id, "", "", "removed");
        }
        let desired = self.service.scaled.unwrap_or(self.service.status.instances);
        Ok(allocated(desired.into(), self.service.generation))
    }

    /// Lowers the desired number of instances by one. An autoscaled service continues from the lower number,
    /// within its bounds. A fixed number becomes a manual override.
    fn scale_down_by_one(&mut self, instance: u64) -> Result<(), CommandError> {
        let desired = self.service.version;
        let stored = read::version(&self.context.overlay, self.space, desired);
        let version = require_found("version", desired, stored)?;
        let (min, max) = version.spec.bounds(self.context.state.wall_ms);
        let by_load = self.service.status.instances.max(min).min(max);
        let current = self.service.scaled.unwrap_or(by_load);
        if self.service.scaled.is_some() || min == max {
            let instances = Some(current.saturating_sub(1));
            return self.scale(&Scale { instances }).map(drop);
        }
        if current == min {
            // A hazard says more, and is what earlier releases have answered.
            self.check_command()?;
            let text =
                format!("cannot scale below instances.min ({min}); lower it or scale the service manually");
            return Err(refusal_with_detail(RefusalKind::Stale, text, min.into()).into());
        }
        self.service.status.instances = current - 1;
        let from = format!("{current} instances");
        let to = format!("{} instances", current - 1);
        self.record_event(0, &from, &to, &format!("instance {instance} was removed"));
        Ok(())
    }
}

/// Rejects a number of instances above the limit.
pub(super) fn check_instances(number: u32) -> Result<(), Refusal> {
    let limit = limits::SERVICE_INSTANCES;
    if number > limit {
        let text = format!("a service can have at most {limit} instances, got {number}");
        // `Invalid` rather than `LimitReached`, because a retry cannot succeed.
        return Err(refusal(RefusalKind::Invalid, text));
    }
    Ok(())
}
