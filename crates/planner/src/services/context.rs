//! What the stages read. Nothing in it changes during a pass.

use std::borrow::Cow;

use service_machine::spec::Launch;
use service_machine::workload::{Election, Roles};
use service_machine::{Desired, Group, Instance, Spec, Status};

use super::sites::SiteCounts;
use super::{ObservedHost, ServiceInput, ServiceLimits};
use crate::change::{Holds, instances_of};
use crate::components::Directive;

/// The desired state of a group's instances as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// Run this many instances.
    Run(usize),
    /// Stop all instances, but keep their records and data.
    Pause,
    /// Stop and delete all instances.
    Delete,
}

/// One group, or all instances of a service without components.
#[derive(Clone)]
pub(crate) struct Context<'a> {
    /// The records are those of the whole service, and the reports those of the group.
    pub(super) input: ServiceInput<'a>,
    pub(super) limits: &'a ServiceLimits,
    /// The spec that the group is to run: that of its component, or of the service without components.
    pub(super) spec: &'a Spec,
    /// The desired spec of the whole service.
    pub(super) root: &'a Spec,
    pub(super) goal: Goal,
    /// What the rest of the service allows the group to do.
    pub(super) directive: &'a Directive,
    /// Those of the directive.
    pub(super) holds: &'a Holds,
    /// The group's stored record, or its first. `None` in a service without components.
    pub(super) record: Option<&'a Group>,
    /// The group's stored instances.
    pub(super) stored: Vec<&'a Instance>,
    /// In a component, the whole service's instances by site, with those of this group as they are stored.
    pub(super) service_sites: Option<&'a SiteCounts>,
    /// Whether the pass makes no voluntary change, because one of those had a hazard.
    pub(super) holds_still: bool,
}

impl<'a> Context<'a> {
    /// The context of a service without components that should have this many `instances`.
    pub(super) fn of_service(
        input: ServiceInput<'a>,
        limits: &'a ServiceLimits,
        spec: &'a Spec,
        directive: &'a Directive,
        instances: u32,
    ) -> Context<'a> {
        let goal = match directive.desired {
            Desired::Deleted => Goal::Delete,
            Desired::Paused => Goal::Pause,
            Desired::Running if spec.in_downtime(input.wall_ms) => Goal::Pause,
            Desired::Running => Goal::Run(instances as usize),
        };
        let is_plain = input.records.groups.is_empty();
        Context {
            input,
            limits,
            spec,
            root: input.records.spec().unwrap_or(spec),
            goal,
            directive,
            holds: &directive.holds,
            record: None,
            stored: if is_plain {
                input.records.instances.iter().collect()
            } else {
                Vec::new()
            },
            service_sites: None,
            holds_still: false,
        }
    }

    /// The context of a group that is to run `spec`.
    pub(crate) fn of_group(
        input: ServiceInput<'a>,
        limits: &'a ServiceLimits,
        spec: &'a Spec,
        directive: &'a Directive,
        group: &'a Group,
        sites: &'a SiteCounts,
    ) -> Context<'a> {
        Context {
            record: Some(group),
            stored: instances_of(input.records, Some(group)).collect(),
            service_sites: Some(sites),
            ..Context::of_service(input, limits, spec, directive, spec.scaling.min)
        }
    }

    /// Whether this is a group of a component, as opposed to a service without components.
    pub(super) fn is_shard(&self) -> bool {
        self.record.is_some()
    }

    /// The number of instances that should run, unless all stop.
    pub(super) fn desired(&self) -> Option<usize> {
        match self.goal {
            Goal::Run(desired) => Some(desired),
            Goal::Pause | Goal::Delete => None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.desired().is_some()
    }

    pub(super) fn stored_status(&self) -> &'a Status {
        self.record
            .map_or(&self.input.records.service.status, |group| &group.status)
    }

    /// The group's spec in a version.
    pub(super) fn part(&self, version: u64) -> Option<&'a Spec> {
        if version == self.directive.version {
            return Some(self.spec);
        }
        let component = self.record.map_or("", |group| &group.id.component);
        self.input.records.part(version, component)
    }

    /// Who chooses the primary; `None` without roles.
    pub(super) fn election(&self) -> Option<Election> {
        self.spec.roles.as_ref().map(Roles::election)
    }

    pub(super) fn is_reachable(&self, host: u64) -> bool {
        self.input
            .hosts
            .get(&host)
            .is_some_and(ObservedHost::is_reachable)
    }

    /// A host's name, or its ID if it has been removed.
    pub(super) fn host_name(&self, host: u64) -> String {
        let name = self.input.hosts.get(&host).map(|host| host.name.clone());
        name.filter(|name| !name.is_empty())
            .unwrap_or_else(|| host.to_string())
    }

    /// Why a host cannot tell what has become of the service's instances, although its agent is heard from.
    pub(super) fn driver_error(&self, host: u64) -> Option<String> {
        let observed = self.input.hosts.get(&host)?;
        let error = &observed.report.driver_error;
        (!error.is_empty()).then(|| format!("host {}: {error}", observed.name))
    }

    /// Whether the instance has the desired version and restart count.
    pub(super) fn is_current(&self, instance: &Instance) -> bool {
        instance.version == self.directive.version && instance.restarts == self.directive.restarts
    }

    /// How the instance is started, in its own version.
    pub(super) fn launch_of(&self, instance: &Instance) -> Cow<'a, Launch> {
        self.part(instance.version)
            .unwrap_or(self.spec)
            .launch_for(instance.ordinal)
    }

    /// Whether the instance must not get the target, even if it is restarted for another reason.
    pub(super) fn is_held(&self, id: u64) -> bool {
        self.holds.is_waiting || self.holds.versions.contains(&id)
    }

    /// Whether a move of the instance may start. That of a paused or aborted drain may not.
    pub(super) fn may_move(&self, instance: &Instance) -> bool {
        let host = self.input.hosts.get(&instance.host);
        !(self.holds.hosts.contains(&instance.id) && host.is_some_and(|host| host.draining))
    }

    /// The host to which a running rebalance moves the instance.
    pub(super) fn planned_move(&self, id: u64) -> Option<u64> {
        self.holds.moves.get(&id).copied()
    }

    /// Whether an operator has suspended the group's failovers and voluntary stops.
    pub(super) fn is_in_maintenance(&self) -> bool {
        self.input.records.service.maintenance && self.election() == Some(Election::Holdfast)
    }

    /// The instance's failover priority. 0 means that it must not serve as the primary.
    pub(super) fn priority(&self, instance: &Instance) -> u32 {
        let roles = self.spec.roles.as_ref();
        roles.map_or(1, |roles| roles.priority(instance.ordinal, &instance.site))
    }

    /// How many ready instances the group needs to serve: one, or a primary and the replicas that acknowledge its writes.
    pub(super) fn needed_to_serve(&self) -> usize {
        1 + self.spec.roles.as_ref().map_or(0, |roles| roles.acks as usize)
    }
}
