//! Commands for the groups of a service with components. A step reads and writes only the groups that it changes.

use std::collections::BTreeMap;

use super::{Edit, allocated, require_found};
use crate::command::Switchover;
use crate::group::RolePhase;
use crate::record::SERVICE;
use crate::safety::GroupState;
use crate::workload::{Election, REPLICA, Roles, hook};
use crate::{
    Desired, Group, GroupId, GroupStep, Instance, InstanceState, Phase, Reconcile, instance_name, read,
};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, Empty, Refusal, RefusalKind};
use machine::record::encode;

impl Edit<'_, '_> {
    pub(super) fn reconcile(&mut self, request: &Reconcile) -> Result<CommandResult, CommandError> {
        let step = &request.step;
        if self.desired_spec()?.components.is_empty() {
            self.step(step)?;
        } else {
            self.check_step(step)?;
            for group in &request.groups {
                self.group_step(group)?;
            }
            let terminates = step
                .status
                .as_ref()
                .is_some_and(|status| status.phase() == Phase::Terminated);
            let is_empty = terminates && read::groups(&self.context.overlay, self.space)?.is_empty();
            self.change_service(step, is_empty && request.groups.is_empty())?;
        }
        self.change_volumes(&request.volumes, &request.removed_volumes)?;
        self.update_plans(&request.plans)?;
        // The owner relies on exactly one new generation per step to keep its copy of the records current.
        self.records.insert(SERVICE.into(), Some(encode(&self.service)));
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Rejects a command that works only without components.
    pub(super) fn check_no_components(&mut self, what: &str) -> Result<(), CommandError> {
        if self.desired_spec()?.components.is_empty() {
            return Ok(());
        }
        let text = format!("{what} does not apply to a service with components; change the component's size");
        Err(refusal(RefusalKind::Invalid, text).into())
    }

    /// Reads the instances of a group.
    pub(super) fn members(&self, group: &Group) -> Result<BTreeMap<u64, Instance>, CommandError> {
        let read = |id: &u64| {
            let instance = read::instance(&self.context.overlay, self.space, *id);
            Ok((*id, require_found("instance", *id, instance)?))
        };
        group.instances.iter().map(read).collect()
    }

    fn group_step(&mut self, request: &GroupStep) -> Result<(), CommandError> {
        let mut next = request.group.clone();
        let stored = read::group(&self.context.overlay, self.space, &next.id)?.unwrap_or_default();
        if let Some(roles) = self.roles(&next)? {
            check_primary(&stored, &next, &roles)?;
        }
        if let Some(foreign) = request
            .instances
            .iter()
            .find(|instance| instance.group_id() != next.id)
        {
            let text = format!("{} is not in group {}", instance_name(foreign), next.id);
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let mut instances = self.members(&stored)?;
        let old = GroupState {
            id: next.id.clone(),
            record: Some(&stored),
            instances: instances.values().collect(),
            ..GroupState::default()
        };
        if !self.admits_step(old, Some(&next), &request.instances, &request.removed)? {
            return Ok(());
        }
        let endpoints = self.endpoints(&instances, &stored.status)?;
        self.change_instances(&mut instances, &request.removed, &request.instances)?;
        self.change_endpoints(&endpoints, &instances, &next.status)?;
        let change = next.replication.changes.last();
        if let Some(change) = change.filter(|change| Some(*change) != stored.replication.changes.last()) {
            let text = format!(
                "primary of {} in term {}: {}",
                next.id, change.term, change.reason
            );
            self.record_event(change.to, "", "primary", &text);
        }
        next.instances = instances.into_keys().collect();
        if next.status.phase() == Phase::Terminated && next.instances.is_empty() {
            self.remove(next.id.key())
        } else {
            self.put(next.id.key(), &next)
        }
        Ok(())
    }

    fn roles(&mut self, group: &Group) -> Result<Option<Roles>, CommandError> {
        let spec = require_found("version", group.version, self.spec(group.version))?;
        Ok(spec.part(&group.id.component).and_then(|part| part.roles.clone()))
    }

    fn existing_group(&self, id: &GroupId) -> Result<Group, CommandError> {
        let group = read::group(&self.context.overlay, self.space, id)?;
        let text = || format!("component {:?} has no shard {}", id.component, id.shard);
        group.ok_or_else(|| refusal(RefusalKind::NotFound, text()).into())
    }

    pub(super) fn switchover(&mut self, command: &Switchover) -> Result<CommandResult, CommandError> {
        let mut group = self.existing_group(&command.group)?;
        let request = command.request;
        let replication = &group.replication;
        let id = &group.id;
        let instances = self.members(&group)?;
        if request.to != 0 && !instances.contains_key(&request.to) {
            let text = format!("instance {} is not in group {id}", request.to);
            return Err(refusal(RefusalKind::NotFound, text).into());
        }
        let is_candidate = |instance: &Instance| {
            let is_replica = instance.role == REPLICA && instance.state() == InstanceState::Ready;
            is_replica && instance.holds_ordinal() && (request.to == 0 || request.to == instance.id)
        };
        let is_outdated = group.restore_epoch != self.service.restore_epoch;
        let is_serving = replication.phase() == RolePhase::Serving && !is_outdated;
        let desired = self.desired_spec()?;
        let priorities = desired.part(&id.component).and_then(|part| part.roles.as_ref());
        let is_barred = priorities
            .zip(instances.get(&request.to))
            .is_some_and(|(roles, to)| roles.priority(to.ordinal, &to.site) == 0);
        let problem = match self.roles(&group)? {
            None => Some("it has no roles"),
            _ if is_barred && !request.force => Some("that instance has the priority `never`"),
            _ if self.service.desired() != Desired::Running => Some("the service is not running"),
            Some(roles) if !is_serving && request.force && roles.election() == Election::Holdfast => {
                let is_member = replication.member(request.to).is_some();
                (!is_member).then_some("--force needs --to with an instance that has replicated before")
            }
            _ if !is_serving => Some("it has no primary; see `holdfast service topology`"),
            _ if request.to == replication.primary => Some("that instance is the primary already"),
            _ if !instances.values().any(is_candidate) => Some("the candidate must be a ready replica"),
            Some(_) => None,
        };
        if let Some(problem) = problem {
            return Err(refusal(RefusalKind::Stale, format!("cannot switch over {id}: {problem}")).into());
        }
        group.switchover = Some(request);
        self.put(group.id.key(), &group);
        Ok(allocated(group.replication.term, 0))
    }

    pub(super) fn set_maintenance(&mut self, enabled: bool) -> Result<CommandResult, CommandError> {
        let spec = self.desired_spec()?;
        let mut roles = spec
            .components
            .iter()
            .filter_map(|component| component.spec.roles.as_ref());
        if enabled && !roles.any(|roles| roles.election() == Election::Holdfast) {
            let text = "Holdfast elects no primary in this service, so it has no failover to suspend";
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        if std::mem::replace(&mut self.service.maintenance, enabled) != enabled {
            let text = if enabled {
                "maintenance started"
            } else {
                "maintenance ended"
            };
            self.record_event(0, "", "", text);
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn skip_hook(&mut self, id: &GroupId) -> Result<CommandResult, CommandError> {
        let mut group = self.existing_group(id)?;
        let task = group.task.as_mut();
        let Some(task) = task.filter(|task| ![hook::DUMP, hook::UPGRADE].contains(&task.hook.as_str()))
        else {
            let text = format!("group {id} is not waiting for a hook that can be skipped");
            return Err(refusal(RefusalKind::Stale, text).into());
        };
        task.skipped = true;
        self.record_event(
            task.instance,
            "",
            "",
            &format!("hook {} of {id} skipped", task.hook),
        );
        self.put(id.key(), &group);
        Ok(CommandResult::Empty(Empty {}))
    }
}

/// Rejects a change of primary that could lose an acknowledged write, unless an operator has forced it.
fn check_primary(stored: &Group, next: &Group, roles: &Roles) -> Result<(), Refusal> {
    let old = &stored.replication;
    let new = &next.replication;
    let is_forced = stored
        .switchover
        .is_some_and(|request| request.force && request.to == new.primary);
    let change = new.changes.last().filter(|change| change.term == new.term);
    let is_safe = new.primary == old.primary
        || roles.election() == Election::Instances
        || stored.restore_epoch != next.restore_epoch
        || is_forced
        || change.is_some_and(|change| old.may_promote(new.primary, roles.acks, &change.positions));
    if is_safe && new.term >= old.term {
        return Ok(());
    }
    let text = format!(
        "cannot promote instance {} of {} in term {}: the most advanced of {} fenced replicas is required",
        new.primary,
        next.id,
        new.term,
        old.quorum(roles.acks)
    );
    Err(refusal(RefusalKind::IllegalTransition, text))
}
