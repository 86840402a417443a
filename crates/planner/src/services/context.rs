//! What the stages read. Nothing in it changes during a pass.

use std::borrow::Cow;

use service_machine::spec::Launch;
use service_machine::workload::Election;
use service_machine::{Desired, Instance, Spec};

use super::sites::SiteCounts;
use super::{ObservedHost, ServiceInput, ServiceLimits};
use crate::change::Holds;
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

pub(super) struct Context<'a> {
    pub(super) input: ServiceInput<'a>,
    pub(super) limits: &'a ServiceLimits,
    /// The desired version's specification.
    pub(super) spec: &'a Spec,
    /// The desired specification of the whole service. It differs from `spec` only in a component.
    pub(super) root: &'a Spec,
    pub(super) goal: Goal,
    /// What the service's change plans forbid.
    pub(super) holds: &'a Holds,
    /// In a component, the whole service's instances by site, with those of this group as they are stored.
    pub(super) service_sites: Option<&'a SiteCounts>,
    /// What the rest of the service allows the group to do. `None` for a service without components.
    pub(super) directive: Option<&'a Directive>,
}

impl<'a> Context<'a> {
    /// The context of a service without components that should have this many `instances`.
    pub(super) fn new(
        input: ServiceInput<'a>,
        limits: &'a ServiceLimits,
        spec: &'a Spec,
        holds: &'a Holds,
        instances: u32,
    ) -> Context<'a> {
        let goal = match input.records.service.desired() {
            Desired::Deleted => Goal::Delete,
            Desired::Paused => Goal::Pause,
            Desired::Running if spec.in_downtime(input.wall_ms) => Goal::Pause,
            Desired::Running => Goal::Run(instances as usize),
        };
        Context {
            input,
            limits,
            spec,
            root: spec,
            goal,
            holds,
            service_sites: None,
            directive: None,
        }
    }

    /// Whether this is a group of a component, as opposed to a service without components.
    pub(super) fn is_shard(&self) -> bool {
        !self.root.components.is_empty()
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
        let service = &self.input.records.service;
        instance.version == service.version && instance.restarts == service.restarts
    }

    /// How the instance is started, in its own version.
    pub(super) fn launch_of(&self, instance: &Instance) -> Cow<'a, Launch> {
        let version = self.input.records.version(instance.version);
        version
            .map_or(self.spec, |version| &version.spec)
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
        let roles = self.spec.roles.as_ref();
        self.input.records.service.maintenance
            && roles.is_some_and(|roles| roles.election() == Election::Holdfast)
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
