//! What an instance's record implies. The stored fields use 0 for "none", and these accessors return options instead.

use super::group::GroupId;
use super::record::{Endpoint, Instance, InstanceIntent, Status};
use super::spec::Spec;
use super::state::{Cause, InstanceState};

impl Instance {
    /// Whether the instance counts towards the desired number and holds its ordinal exclusively.
    pub fn holds_ordinal(&self) -> bool {
        let is_replaced = match self.state() {
            InstanceState::Lost => !self.pinned,
            state => state == InstanceState::Quarantined,
        };
        self.intent() != InstanceIntent::Gone && !is_replaced
    }

    /// Whether it is ready, is not about to go offline, and its host is not known to be unreachable.
    pub fn is_serving(&self) -> bool {
        self.state() == InstanceState::Ready
            && self.intent() != InstanceIntent::Offline
            && self.unreachable_since().is_none()
    }

    /// Whether its host may have a process for it.
    pub fn may_run(&self) -> bool {
        self.state().should_run() || self.state() == InstanceState::Terminating
    }

    /// Whether it has exited, and its agent starts it again after a backoff.
    pub fn is_backing_off(&self) -> bool {
        self.state() == InstanceState::Provisioning && self.cause() == Cause::Exited
    }

    /// Whether it has been given another version without a restart, which is not in effect yet.
    pub fn is_reloading(&self) -> bool {
        self.reloading_since_ms != 0
    }

    /// Whether its host was lost while stopping it. Such an instance keeps the cause of that stop, which remains in
    /// effect.
    pub fn is_lost_while_stopping(&self) -> bool {
        self.state() == InstanceState::Lost && !matches!(self.cause(), Cause::None | Cause::HostLost)
    }

    /// The host that a rebalance has chosen for it or for its replacement.
    pub fn destination_host(&self) -> Option<u64> {
        unless_zero(self.destination)
    }

    /// Its host, unless it has never had one.
    pub fn assigned_host(&self) -> Option<u64> {
        unless_zero(self.host)
    }

    /// The partition clock since which its host has been unreachable.
    pub fn unreachable_since(&self) -> Option<u64> {
        unless_zero(self.unreachable_since_ms)
    }

    /// For a lost instance with a lease, the partition clock by which it has certainly stopped.
    pub fn stopped_by(&self) -> Option<u64> {
        unless_zero(self.stopped_by_ms)
    }

    /// The data directory that it took over from an earlier instance.
    pub fn inherited_directory(&self) -> Option<u64> {
        unless_zero(self.volume)
    }

    /// The job that it is working on.
    pub fn claimed_job(&self) -> Option<u64> {
        unless_zero(self.job)
    }

    /// The instance's group. Its component is empty in a service without components.
    pub fn group_id(&self) -> GroupId {
        GroupId {
            component: self.component.clone(),
            shard: self.shard,
        }
    }

    /// Whether one of the hooks that run once per instance has succeeded.
    pub fn has_completed(&self, hook: &str) -> bool {
        self.completed_hooks.iter().any(|completed| completed == hook)
    }

    /// The instance's endpoint, or `None` if load balancers should not see it. `status` and `spec` are
    /// those of its group, if it has one.
    pub fn endpoint(&self, status: &Status, spec: &Spec) -> Option<Endpoint> {
        let draining = match self.state() {
            InstanceState::Ready => false,
            InstanceState::Draining => true,
            InstanceState::NotReady | InstanceState::Lost if self.presumed_ready => false,
            _ => return None,
        };
        if !status.routes_to(self) {
            return None;
        }
        let port = match spec.traffic.port.as_str() {
            "" => spec.launch.ports.first()?.name.as_str(),
            name => name,
        };
        let canary = status
            .rollout
            .as_ref()
            .filter(|rollout| rollout.canary_weight != 0);
        let weight = canary.map(|rollout| {
            if rollout.includes(self) {
                rollout.canary_weight
            } else {
                rollout.stable_weight
            }
        });
        let grouped = Some(self).filter(|_| !self.component.is_empty() || !spec.traffic.listeners.is_empty());
        Some(Endpoint {
            instance: self.id,
            incarnation: self.incarnation,
            address: self.addresses.get(port)?.clone(),
            zone: self.zone.clone(),
            version: self.version,
            draining,
            // During its host's grace period it keeps its share of the traffic.
            unknown: self.presumed_ready && self.state() != InstanceState::Ready,
            weight: weight.unwrap_or(spec.traffic.weight),
            component: self.component.clone(),
            shard: self.shard,
            role: self.role.clone(),
            tls: spec.launch.tls.clone(),
            ordinal: grouped.map_or(0, |instance| instance.ordinal),
            addresses: grouped
                .map(|instance| instance.addresses.clone())
                .unwrap_or_default(),
        })
    }
}

fn unless_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}
