//! Decides on disruptions that Holdfast does not perform itself, such as the deletion of a Pod, and answers dry
//! runs. A decision reads the service, its spec, the guard's record and one group, whatever the service's size.

use super::{DENIED, Decision, Gate, Initiator, Tally, Verdict, action};
use crate::command::Admit;
use crate::group::RolePhase;
use crate::workload::{Election, REPLICA, hook};
use crate::{Group, Instance, InstanceIntent, InstanceState, Spec, instance_name, read};
use machine::record::Space;
use machine::view::{View, ViewError};

/// The usual duration of a switchover.
const SWITCHOVER_MS: u64 = 1000;

/// An instance with what the guard needs to know about its group.
#[derive(Debug, Clone)]
pub struct Target {
    /// The stored instance.
    pub instance: Instance,
    /// `None` in a service without components.
    pub group: Option<Group>,
    members: Vec<Instance>,
    /// Whether the group has a primary that Holdfast can move.
    can_switch_over: bool,
}

/// The result of [`Gate::admit`].
#[derive(Debug, Clone, Default)]
pub struct Admission {
    /// The result of the policies.
    pub verdict: Verdict,
    /// The denial of a disruption that is unsafe or has to wait, although the policies allow it.
    deferral: Option<Decision>,
    /// Whether to request the switchover that it waits for.
    pub starts_switchover: bool,
    /// Whether to grant a permit.
    pub takes_permit: bool,
}

impl Target {
    /// Reads an instance and its group.
    pub fn read(view: &dyn View, space: Space, id: u64) -> Result<Option<Target>, ViewError> {
        let Some(instance) = read::instance(view, space, id)? else {
            return Ok(None);
        };
        let Some(group) = read::group(view, space, &instance.group_id())? else {
            return Ok(Some(Target::new(instance, None, Vec::new(), None)));
        };
        let members = read::members(view, space, &group)?;
        let version = if group.replication.primary == id {
            read::version(view, space, group.version)?
        } else {
            None
        };
        let spec = version.as_ref().map(|version| &version.spec);
        Ok(Some(Target::new(instance, Some(group), members, spec)))
    }

    /// `members` are the instances of `group`. `spec` is the spec of its version, which matters only for its primary.
    pub fn new(
        instance: Instance,
        group: Option<Group>,
        members: Vec<Instance>,
        spec: Option<&Spec>,
    ) -> Target {
        let is_primary = group
            .as_ref()
            .is_some_and(|group| group.replication.primary == instance.id);
        let part = spec.and_then(|spec| spec.part(&instance.component));
        Target {
            can_switch_over: is_primary && part.is_some_and(has_switchover),
            instance,
            group,
            members,
        }
    }

    /// The tally to which the per-shard budget applies.
    pub fn shard(&self) -> Option<Tally> {
        let group = self.group.as_ref().filter(|group| !group.is_removed());
        group.map(|_| Tally::of(&self.members))
    }

    /// Denies the deletion of the instance's volume, unless another member is a ready primary and so has all of its data.
    fn keeps_last_copy(&self) -> Option<Decision> {
        let primary = self.group.as_ref().map_or(0, |group| group.replication.primary);
        let has_copy =
            |other: &Instance| other.id == primary && other.id != self.instance.id && !other.is_disrupted();
        if !self.instance.holds_ordinal() || self.members.iter().any(has_copy) {
            return None;
        }
        let reason = format!(
            "no ready primary has a copy of the data of {}; switch over first, or give the data up with `holdfast instance replace`",
            instance_name(&self.instance)
        );
        Some(Decision {
            retryable: false,
            ..deferral("last_copy", &reason, 0)
        })
    }

    /// Defers the disruption of a working member of a replicated group while another is down, which could stop its commits.
    fn waits_for_group(&self) -> Option<Decision> {
        let is_replicated = self.members.iter().any(|member| !member.role.is_empty());
        if !is_replicated || self.instance.is_disrupted() {
            return None;
        }
        let down = self.members.iter().find(|other| other.is_disrupted())?;
        let reason = format!("{} is not ready; retry when it is", instance_name(down));
        Some(deferral("group", &reason, 0))
    }

    /// If the instance has to hand over its role first, returns whether a switchover can start now.
    fn needs_switchover(&self, now_ms: u64) -> Option<bool> {
        let group = self.group.as_ref().filter(|_| self.can_switch_over)?;
        let replication = &group.replication;
        let mut peers = self.members.iter().filter(|other| {
            other.id != self.instance.id && other.holds_ordinal() && other.intent() == InstanceIntent::Same
        });
        peers.clone().next()?;
        let may_be_serving = self.instance.state() != InstanceState::Lost || self.instance.presumed_ready;
        match replication.phase() {
            RolePhase::Demoting | RolePhase::Promoting => Some(false),
            RolePhase::Serving if may_be_serving => {
                let has_candidate = peers.any(|other| other.role == REPLICA && !other.is_disrupted());
                Some(has_candidate && group.switchover.is_none() && replication.retry_ms <= now_ms)
            }
            RolePhase::Serving | RolePhase::Fencing | RolePhase::Vacant => None,
        }
    }
}

fn has_switchover(spec: &Spec) -> bool {
    let roles = spec.roles.as_ref();
    roles.is_some_and(|roles| {
        roles.election() == Election::Holdfast || spec.hooks.contains_key(hook::SWITCHOVER)
    })
}

fn deferral(rule: &str, reason: &str, retry_after_ms: u64) -> Decision {
    Decision {
        rule: rule.to_owned(),
        message: format!("{DENIED}: rule {rule}: {reason}"),
        retryable: true,
        retry_after_ms,
        ..Decision::default()
    }
}

impl Admission {
    /// The admission as the API reports it.
    pub fn decision(&self) -> Decision {
        self.deferral.clone().unwrap_or_else(|| self.verdict.decision())
    }
}

impl Gate {
    /// Decides whether `initiator` may request `action`, and whether `target` would then get a permit.
    pub fn check(&self, action: &'static str, initiator: &Initiator, target: Option<&Target>) -> Verdict {
        let verdict = self.request(action, initiator);
        match target.filter(|target| self.requires_permits() && !target.instance.has_permit()) {
            Some(target) => {
                verdict.and(self.permit(action, &initiator.subject, &target.instance, target.shard()))
            }
            None => verdict,
        }
    }

    /// Decides on a disruption by the infrastructure. `target` is `None` if the instance no longer exists.
    pub fn admit(&self, request: &Admit, initiator: &Initiator, target: Option<&Target>) -> Admission {
        let erases = request.action == action::DELETE;
        let action = if erases { action::DELETE } else { action::EVICT };
        let last_copy = target.and_then(Target::keeps_last_copy);
        // Unlike a process, a volume outlives its incarnation, and is protected even without an instance.
        let target = target.filter(|Target { instance, .. }| {
            if erases {
                instance.holds_ordinal() || instance.is_active()
            } else {
                instance.incarnation == request.incarnation && instance.state().should_run()
            }
        });
        let target = target.filter(|_| self.is_running());
        let is_permitted = target.is_some_and(|target| target.instance.has_permit());
        // An instance that has been replaced and counts for nothing needs no budget.
        let counted =
            target.filter(|Target { instance, .. }| instance.holds_ordinal() || instance.is_active());
        let verdict = match target {
            None if !erases => Verdict::default(),
            // A retry must not be denied by the halt that its own permit has caused.
            Some(_) if is_permitted && !erases => self.request_repair(action, initiator),
            _ => self.check(action, initiator, counted),
        };
        if request.protects_data && verdict.denial.is_none() {
            // A budget per shard replaces the default of one member at a time.
            let has_budget = self.limit(|budgets| budgets.shard, 1).is_some();
            let denial = match last_copy {
                Some(denial) if erases => Some(denial),
                _ if has_budget => None,
                _ => counted.and_then(Target::waits_for_group),
            };
            if denial.is_some() {
                return Admission {
                    verdict,
                    deferral: denial,
                    ..Admission::default()
                };
            }
        }
        let allowed = counted.filter(|_| verdict.denial.is_none());
        // A lost instance can return to its ordinal before the disruption happens, and has to count from then on.
        let may_return = target.is_some_and(|Target { instance, .. }| {
            instance.state() == InstanceState::Lost && instance.intent() != InstanceIntent::Gone
        });
        let needs_permit = verdict.denial.is_none() && (counted.is_some() || may_return);
        if let Some(Target { instance, .. }) = allowed
            && self.is_in_maintenance(instance)
            && instance.state().should_run()
            && !is_permitted
        {
            let name = instance_name(instance);
            let reason = format!("{name} is not stopped during maintenance; retry when it has ended");
            return Admission {
                verdict,
                deferral: Some(deferral("maintenance", &reason, 0)),
                ..Admission::default()
            };
        }
        let switchover = allowed.and_then(|target| target.needs_switchover(self.now_ms()));
        Admission {
            deferral: allowed.zip(switchover).map(|(target, _)| {
                let name = instance_name(&target.instance);
                let reason = format!("{name} must hand over to a ready replica first; retry in 1 s");
                deferral("primary", &reason, SWITCHOVER_MS)
            }),
            starts_switchover: switchover == Some(true),
            takes_permit: needs_permit && switchover.is_none() && !is_permitted,
            verdict,
        }
    }
}
