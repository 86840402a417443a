//! Service ownership and fencing.
//!
//! A deposed leader or a stalled external controller may still believe that it owns a service, and its steps
//! can reach the log after a new owner's. Even the current owner plans from a state that may change before
//! its step commits. Two checks at apply time handle this:
//!
//! - The *owner epoch* is a fencing token. Each change of owner increments it, and a step must carry the
//!   current one.
//! - The *generation* is an optimistic concurrency check. Each change that affects planning increments it,
//!   and a step must carry the current one.
//!
//! Invariant: in whatever order steps arrive, none takes effect that comes from a former owner or was planned
//! from an outdated state. The claim's TTL only delays takeover; safety does not depend on it.
//!
//! Do not reword the event texts: they are replicated state (see [`mod@machine::apply`]).

use std::collections::{BTreeMap, BTreeSet};

use types::injected_bug::{self, InjectedBug};
use types::limits;

use super::desired_state::check_instances;
use super::{Edit, allocated, require_found, truncate_text};
use crate::command::{Claim, Step};
use crate::record::LOAD;
use crate::safety::GroupState;
use crate::{Desired, Endpoint, Family, Instance, InstanceState, Owner, Phase, Status, read};
use machine::apply::{CommandError, refusal, refusal_with_detail};
use machine::outcome::{CommandResult, Empty, Refusal, RefusalKind};
use machine::replay::BOUNDED_RANGES_FORMAT;
use types::epoch::RestoreJump;

impl Edit<'_, '_> {
    pub(super) fn claim(&mut self, request: &Claim) -> Result<CommandResult, CommandError> {
        if request.owner.is_empty() || request.owner.len() > limits::SERVICE_TEXT_BYTES {
            let text = format!(
                "owner must be 1 to {} bytes, got {}",
                limits::SERVICE_TEXT_BYTES,
                request.owner.len()
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let now_ms = self.context.clock_ms();
        let known_epoch = self.service.restore_epoch;
        if request.restore_epoch > known_epoch {
            self.service.restore_epoch = request.restore_epoch;
            // Epoch 0 means that this is the first claim, so there are no earlier ids to jump past.
            if known_epoch != 0 {
                // The runs that were due since the snapshot may have happened.
                self.service.status.scheduled_wall_ms = 0;
                self.service.last.jump(RestoreJump {
                    from: known_epoch,
                    to: request.restore_epoch,
                });
            }
        }
        let existing = self.service.owner.take();
        let until_ms = match request.ttl_ms {
            0 => 0,
            ttl_ms => now_ms.saturating_add(ttl_ms),
        };
        let epoch = match &existing {
            Some(owner) if owner.name == request.owner => owner.epoch,
            Some(owner) if owner.until_ms > now_ms => {
                let left_ms = owner.until_ms - now_ms;
                let text = format!("service is owned by {} for another {left_ms} ms", owner.name);
                return Err(refusal_with_detail(RefusalKind::Stale, text, left_ms as i64).into());
            }
            _ => {
                if injected_bug::is_enabled(InjectedBug::FailuresReset) {
                    for mut instance in read::instances(&self.context.overlay, self.space)? {
                        instance.failures_ms.clear();
                        self.put(Family::Instance.key(instance.id), &instance);
                    }
                }
                self.service.last.epoch += 1;
                self.service.last.epoch
            }
        };
        self.service.owner = Some(Owner {
            name: request.owner.clone(),
            epoch,
            until_ms,
        });
        Ok(allocated(epoch, epoch))
    }

    pub(super) fn step(&mut self, request: &Step) -> Result<CommandResult, CommandError> {
        self.check_step(request)?;
        self.check_no_components("a step without groups")?;
        let mut instances: BTreeMap<u64, Instance> = BTreeMap::new();
        for instance in read::instances(&self.context.overlay, self.space)? {
            instances.insert(instance.id, instance);
        }
        let endpoints = self.endpoints(&instances, &self.service.status.clone())?;
        let stored = GroupState {
            instances: instances.values().collect(),
            ..GroupState::default()
        };
        if self.admits_step(stored, None, &request.instances, &request.removed)? {
            self.change_instances(&mut instances, &request.removed, &request.instances)?;
        }
        self.change_service(request, instances.is_empty())?;
        self.change_endpoints(&endpoints, &instances, &self.service.status.clone())?;
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Rejects a step from a former owner or from an outdated state.
    pub(super) fn check_step(&self, request: &Step) -> Result<(), Refusal> {
        self.check_epoch(request.epoch)?;
        let current = self.service.generation;
        if request.generation != current {
            let text = format!(
                "stale step: planned from generation {}, but the service is at generation {current}",
                request.generation
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, current as i64));
        }
        Ok(())
    }

    /// Changes the instances of a service or of one group.
    pub(super) fn change_instances(
        &mut self,
        instances: &mut BTreeMap<u64, Instance>,
        removed: &[u64],
        changed: &[Instance],
    ) -> Result<(), CommandError> {
        for id in removed {
            self.remove_instance(instances, *id)?;
        }
        for instance in changed {
            self.update_instance(instances, instance)?;
        }
        Ok(check_unique_ordinals(instances)?)
    }

    /// Applies the parts of a step that concern the whole service.
    pub(super) fn change_service(&mut self, request: &Step, is_empty: bool) -> Result<(), CommandError> {
        if let Some(status) = &request.status {
            self.update_status(status, is_empty)?;
        }
        for operation in &request.operations {
            self.put_operation(operation)?;
        }
        if let Some(load) = &request.load {
            self.put(LOAD.into(), load);
        }
        if request.version != 0 {
            self.take_back(request)?;
        }
        Ok(())
    }

    fn remove_instance(
        &mut self,
        instances: &mut BTreeMap<u64, Instance>,
        id: u64,
    ) -> Result<(), CommandError> {
        let existing = require_found("instance", id, Ok(instances.remove(&id)))?;
        if !existing.state().is_removable() {
            let text = format!("cannot remove instance {id} in state {:?}", existing.state());
            return Err(refusal(RefusalKind::IllegalTransition, text).into());
        }
        self.remove(Family::Instance.key(id));
        self.record_event(id, &format!("{:?}", existing.state()), "gone", &existing.text);
        Ok(())
    }

    /// Creates an instance, or updates it if the transition is allowed.
    pub(super) fn update_instance(
        &mut self,
        instances: &mut BTreeMap<u64, Instance>,
        requested: &Instance,
    ) -> Result<(), CommandError> {
        let mut next = requested.clone();
        next.text = truncate_text(&next.text);
        let now_ms = self.context.clock_ms();
        let state = next.state();
        let keeps_spec = |old: &Instance| (old.version, &old.component) == (next.version, &next.component);
        if !instances.get(&next.id).is_some_and(keeps_spec) {
            self.check_spec_exists(&next)?;
        }
        if next.id == 0 {
            if state != InstanceState::Pending || next.incarnation != 0 {
                let text = format!(
                    "a new instance must be Pending with incarnation 0, got {state:?} with incarnation {}",
                    next.incarnation
                );
                return Err(refusal(RefusalKind::Invalid, text).into());
            }
            self.service.last.instance += 1;
            next.id = self.service.last.instance;
            next.since_ms = now_ms;
            next.permit = None;
            self.record_event(next.id, "", &format!("{state:?}"), &next.text);
        } else {
            let existing = require_found("instance", next.id, Ok(instances.get(&next.id)))?;
            let old = existing.state();
            check_transition(existing, &next, self.has_rollouts())?;
            self.carry_permit(existing, &mut next)?;
            self.finish_load(&next);
            next.job = existing.job;
            let has_reloaded =
                state == InstanceState::Ready && existing.is_reloading() && !next.is_reloading();
            let has_changed = old != state || existing.incarnation != next.incarnation;
            next.since_ms = if has_changed || has_reloaded {
                now_ms
            } else {
                existing.since_ms
            };
            if has_changed {
                self.record_event(next.id, &format!("{old:?}"), &format!("{state:?}"), &next.text);
            }
        }
        self.put(Family::Instance.key(next.id), &next);
        instances.insert(next.id, next);
        check_instances(instances.len() as u32)?;
        Ok(())
    }

    /// Rejects an instance that no host could start. An external controller may use any version, as it could in the
    /// release, because it starts its instances itself.
    fn check_spec_exists(&mut self, instance: &Instance) -> Result<(), CommandError> {
        if self.context.state.format < BOUNDED_RANGES_FORMAT || self.desired_spec()?.external {
            return Ok(());
        }
        let spec = self.spec(instance.version)?;
        let part = spec.as_ref().and_then(|spec| spec.part(&instance.component));
        require_found("version", instance.version, Ok(part)).map(drop)
    }

    fn update_status(&mut self, next: &Status, is_empty: bool) -> Result<(), CommandError> {
        let old = self.service.status.phase();
        let new = next.phase();
        if !old.can_transition_to(new) {
            return Err(illegal("the service", &format!("{old:?}"), &format!("{new:?}")).into());
        }
        let is_deleted = self.service.desired() == Desired::Deleted;
        if new == Phase::Terminated && !(is_empty && is_deleted) {
            let text = "a service can be Terminated only after it is deleted and has no instances";
            return Err(refusal(RefusalKind::IllegalTransition, text).into());
        }
        if self.desired_spec()?.components.is_empty() {
            check_instances(next.instances)?;
        }
        if old != new {
            self.record_event(0, &format!("{old:?}"), &format!("{new:?}"), &next.reason);
        }
        self.service.status = Status {
            reason: truncate_text(&next.reason),
            ..next.clone()
        };
        Ok(())
    }

    /// Computes the endpoints that load balancers should see, by instance id.
    pub(super) fn endpoints(
        &mut self,
        instances: &BTreeMap<u64, Instance>,
        status: &Status,
    ) -> Result<BTreeMap<u64, Endpoint>, CommandError> {
        let mut endpoints = BTreeMap::new();
        for instance in instances.values() {
            let spec = self.spec(instance.version)?;
            let part = spec.as_ref().and_then(|spec| spec.part(&instance.component));
            let endpoint = part.and_then(|part| instance.endpoint(status, part));
            endpoints.extend(endpoint.map(|endpoint| (instance.id, endpoint)));
        }
        Ok(endpoints)
    }

    pub(super) fn change_endpoints(
        &mut self,
        before: &BTreeMap<u64, Endpoint>,
        instances: &BTreeMap<u64, Instance>,
        status: &Status,
    ) -> Result<(), CommandError> {
        let after = self.endpoints(instances, status)?;
        for (id, endpoint) in &after {
            if before.get(id) != Some(endpoint) {
                self.put(Family::Endpoint.key(*id), endpoint);
            }
        }
        for id in before.keys().filter(|id| !after.contains_key(id)) {
            self.remove(Family::Endpoint.key(*id));
        }
        Ok(())
    }
}

/// Rejects an illegal change of an instance's state, ordinal, incarnation or host. With `has_local_restarts`, an agent
/// may have started a later incarnation.
fn check_transition(existing: &Instance, next: &Instance, has_local_restarts: bool) -> Result<(), Refusal> {
    let what = || format!("instance {}", existing.id);
    let old = existing.state();
    let new = next.state();
    let is_restarted = has_local_restarts && existing.may_run() && next.incarnation > existing.incarnation;
    let needs_restart = new == InstanceState::Provisioning && old != new && old != InstanceState::Pending;
    if !old.can_transition_to(new) || (needs_restart && !is_restarted) {
        return Err(illegal(&what(), &format!("{old:?}"), &format!("{new:?}")));
    }
    if existing.ordinal != next.ordinal {
        let from = existing.ordinal.to_string();
        let to = next.ordinal.to_string();
        return Err(illegal(
            &what(),
            &format!("ordinal {from}"),
            &format!("ordinal {to}"),
        ));
    }
    // Every start needs a higher incarnation, and the host can change only with a start.
    let starts = old == InstanceState::Pending && new == InstanceState::Provisioning;
    let is_numbered = if starts {
        next.incarnation > existing.incarnation
    } else {
        next.incarnation == existing.incarnation || is_restarted
    };
    if !is_numbered || (next.host != existing.host && !starts) {
        let describe =
            |instance: &Instance| format!("incarnation {} on host {}", instance.incarnation, instance.host);
        return Err(illegal(&what(), &describe(existing), &describe(next)));
    }
    Ok(())
}

/// Rejects two instances with the same ordinal.
fn check_unique_ordinals(instances: &BTreeMap<u64, Instance>) -> Result<(), Refusal> {
    let mut taken = BTreeSet::new();
    for instance in instances.values().filter(|instance| instance.holds_ordinal()) {
        if !taken.insert(instance.ordinal) {
            let text = format!("two instances have ordinal {}", instance.ordinal);
            return Err(refusal(RefusalKind::IllegalTransition, text));
        }
    }
    Ok(())
}

fn illegal(what: &str, from: &str, to: &str) -> Refusal {
    refusal(
        RefusalKind::IllegalTransition,
        format!("{what} cannot transition from {from} to {to}"),
    )
}
