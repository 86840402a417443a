//! Commands that set a service's desired state. Each states a target rather than a delta, so it is
//! idempotent.
//!
//! Do not reword the event texts: they are replicated state (see [`mod@machine::apply`]).

use std::collections::BTreeSet;
use std::rc::Rc;

use types::limits;

use super::{Edit, allocated, require_found};
use crate::command::{Apply, Remove, Restart, Rollback, Scale, SetDesired, SetInstanceIntent};
use crate::guard::action;
use crate::managed::{ManagingResource, Requester, Verdict};
use crate::record::TRAFFIC;
use crate::secret::rejected_rotation;
use crate::{Desired, Family, InstanceIntent, InstanceState, Spec, Version, read};
use machine::apply::{CommandError, kv_write, refusal, refusal_with_detail};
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
        let number = match self.check_spec(&request.spec) {
            Ok(()) => {
                if self.stored.is_none() {
                    self.load_volumes(&request.spec);
                }
                let reason = match request.rotation.as_str() {
                    "" => "applied".to_owned(),
                    rotation => format!("applied for {rotation}"),
                };
                self.new_version(request.spec.clone(), request.principal.clone(), &reason)?
            }
            Err(CommandError::Refused(refusal)) if !request.rotation.is_empty() && self.stored.is_some() => {
                let text = rejected_rotation(&request.rotation, &refusal.text);
                self.record_event(0, "", "", &text);
                self.service.rotation_error = text;
                desired
            }
            Err(error) => return Err(error),
        };
        Ok(allocated(number, self.service.generation + 1))
    }

    fn check_spec(&mut self, spec: &Spec) -> Result<(), CommandError> {
        if let Some(error) = spec.validate().first() {
            return Err(refusal(RefusalKind::Invalid, error.to_string()).into());
        }
        if self.stored.is_some() {
            self.check_same_kind(spec)?;
            self.check_change(spec, self.service.scaled, false)?;
        }
        let bytes = prost::Message::encoded_len(spec) as u64;
        kv_write::check_quota(self.context.metadata(self.space)?, bytes)?;
        Ok(())
    }

    fn new_version(&mut self, spec: Spec, principal: String, reason: &str) -> Result<u64, CommandError> {
        self.service.last.version += 1;
        let number = self.service.last.version;
        let version = Version {
            number,
            spec,
            created_wall_ms: self.context.state.wall_ms,
            principal,
        };
        self.put(Family::Version.key(number), &version);
        self.specs.insert(number, Some(Rc::new(version.spec.clone())));
        self.set_desired_version(&version, reason)?;
        self.prune_versions()?;
        Ok(number)
    }

    /// Makes the desired settings with the template of `stable` the desired version.
    pub(super) fn restore_template(&mut self, stable: Version, reason: &str) -> Result<(), CommandError> {
        let text = || {
            format!(
                "the desired settings do not fit the template of version {}",
                stable.number
            )
        };
        let spec = self.desired_spec()?.with_template_of(&stable.spec);
        let spec = spec.ok_or_else(|| refusal(RefusalKind::Invalid, text()))?;
        let retained = read::versions(&self.context.overlay, self.space)?;
        let reason_for_new = format!(
            "the template of version {} with the settings of version {}",
            stable.number, self.service.version
        );
        match retained
            .iter()
            .chain([&stable])
            .rfind(|version| version.spec == spec)
        {
            Some(version) => self.set_desired_version(version, reason),
            None => self
                .new_version(spec, stable.principal.clone(), &reason_for_new)
                .map(drop),
        }
    }

    /// Records whether the version that stops being desired has become stable.
    fn note_if_unproven(&mut self, number: u64) -> Result<(), CommandError> {
        let Some(spec) = self.spec(number)?.filter(|_| self.has_rollouts()) else {
            return Ok(());
        };
        let is_stable = self.is_stable(&spec)?;
        // A rollback that is abandoned takes nothing from what its version has proven.
        let is_new = number > self.service.status.last_good;
        match self.service.unproven.binary_search(&number) {
            Ok(index) if is_stable => drop(self.service.unproven.remove(index)),
            Err(index) if !is_stable && is_new => self.service.unproven.insert(index, number),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn set_desired_version(
        &mut self,
        version: &Version,
        reason: &str,
    ) -> Result<(), CommandError> {
        let from = self.service.version;
        let to = version.number;
        self.note_if_unproven(from)?;
        self.service.version = to;
        self.service.rotation_error.clear();
        // A component that is removed and added again starts empty.
        if let Some(restore) = &mut self.service.restore {
            restore
                .components
                .retain(|name| version.spec.component(name).is_some());
        }
        self.record_event(0, &format!("version {from}"), &format!("version {to}"), reason);
        let traffic = &version.spec.published_traffic();
        if read::traffic(&self.context.overlay, self.space)?.as_ref() != Some(traffic) {
            self.put(TRAFFIC.into(), traffic);
        }
        Ok(())
    }

    /// Removes old versions, except those that are in use or are a rollback target.
    fn prune_versions(&mut self) -> Result<(), CommandError> {
        let overlay = &self.context.overlay;
        let space = self.space;
        let old = self.service.last.version.saturating_sub(limits::SERVICE_VERSIONS);
        let numbers = read::versions(overlay, space)?
            .into_iter()
            .map(|version| version.number);
        let mut unused: BTreeSet<u64> = numbers.filter(|number| *number <= old).collect();
        // This saves reading every instance.
        if unused.is_empty() {
            return Ok(());
        }
        let status = &self.service.status;
        let rollout = status
            .rollout
            .iter()
            .flat_map(|rollout| [rollout.from, rollout.to]);
        let instances = read::instances(overlay, space)?
            .into_iter()
            .map(|instance| instance.version);
        let groups = read::groups(overlay, space)?
            .into_iter()
            .map(|group| group.version);
        let targets = rollout.chain([self.service.version, status.serving, status.last_good]);
        for number in instances.chain(groups).chain(targets) {
            unused.remove(&number);
        }
        for number in &unused {
            self.remove(Family::Version.key(*number));
        }
        self.service.unproven.retain(|number| !unused.contains(number));
        Ok(())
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
            let spec = self.desired_spec()?;
            self.check_change(&spec, request.instances, false)?;
            let text =
                |scaled: Option<u32>| scaled.map_or("as specified".to_owned(), |n| format!("{n} instances"));
            let from = text(self.service.scaled);
            let to = text(request.instances);
            self.service.scaled = request.instances;
            self.record_event(0, &from, &to, "scaled");
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// The stable version. If that is the desired one and has changed only settings, it is the one before.
    fn default_rollback(&mut self) -> Result<u64, CommandError> {
        let stable = self.service.status.last_good;
        if !self.has_rollouts() || stable != self.service.version || stable != self.service.last.version {
            return Ok(stable);
        }
        // An equal one is an earlier attempt at the same update.
        let desired = self.spec(stable)?;
        let previous = self
            .spec(stable - 1)?
            .filter(|previous| previous.components.is_empty() && Some(previous) != desired.as_ref());
        let has_same_template = previous.map(|previous| self.is_stable(&previous)).transpose()?;
        Ok(if has_same_template == Some(true) {
            stable - 1
        } else {
            stable
        })
    }

    pub(super) fn rollback(&mut self, request: &Rollback) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let number = match (request.version, self.default_rollback()?) {
            (0, good) if good == 0 || good == self.service.version => {
                let text = "the desired version is the last good one, or none is good yet; specify the version to roll back to";
                return Err(refusal(RefusalKind::Stale, text).into());
            }
            (0, good) => good,
            (number, _) => number,
        };
        let stored = read::version(&self.context.overlay, self.space, number);
        let version = require_found("version", number, stored)?;
        if number != self.service.version {
            self.check_return(number)?;
            self.check_change(&version.spec, self.service.scaled, false)?;
            self.set_desired_version(&version, "rolled back")?;
        }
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
            let spec = self.desired_spec()?;
            self.check_change(&spec, self.service.scaled, true)?;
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
                InstanceIntent::Gone => {
                    self.check_removal(&instance)?;
                    self.require_permit(&instance, action::REMOVE);
                }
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
            self.check_removal(&instance)?;
            self.scale_down_by_one(id)?;
            self.require_permit(&instance, action::REMOVE);
            instance.set_intent(InstanceIntent::Gone);
            instance.removed_permanently = true;
            self.put(Family::Instance.key(id), &instance);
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
