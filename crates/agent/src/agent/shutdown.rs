//! Stops the instances in order when the host shuts down, and decides when a stopping agent may exit.
//!
//! ```text
//! report it -> primaries hand over -> connections drain -> dependents stop -> the rest stops
//! ```
//!
//! The assignments stay as they are, so the instances run again after the boot, also without a controller. The first two
//! waits need one, and are skipped without.

use std::time::Duration;

use proto::v1::RoleAction;

use super::{Agent, InstanceKey};
use crate::service::{Instance, Service};
use crate::step::ObservedState;

/// Time limit for a primary to hand over its role.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for an instance's connections to close.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a change of primary to finish when only the agent stops.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the port that an instance drains before a shutdown. A primary serves until it has handed over.
pub(super) fn drain_port(service: &Service, instance: &Instance) -> Option<u32> {
    let port = instance
        .launch()?
        .ports
        .first()
        .filter(|_| !service.is_primary(instance))?;
    instance.ports.get(&port.name).copied()
}

impl Agent {
    /// Returns whether the host is shutting down, and it is the instance's turn to stop.
    pub(super) fn stops_for_shutdown(&self, key: InstanceKey, instance: &Instance) -> bool {
        let (Some(began), Some(live)) = (self.shutdown, self.runtime.get(&key)) else {
            return false;
        };
        if !matches!(live.observed, ObservedState::Running(_)) || self.sandboxed.contains(&instance.driver) {
            return false;
        }
        let service = &self.services[&key.0];
        let group = |instance: &Instance| instance.assignment.as_ref().and_then(|order| order.group.clone());
        let is_handing_over = service.is_primary(instance)
            && service
                .group_of(instance)
                .is_some_and(|view| view.peers.len() > 1)
            && began.elapsed() < HANDOVER_TIMEOUT;
        let is_draining = drain_port(service, instance).is_some()
            && !live.is_idle
            && live
                .draining_since
                .is_none_or(|since| since.elapsed() < DRAIN_TIMEOUT);
        let component = group(instance).unwrap_or_default().component;
        let is_needed = service.instances.iter().any(|(id, other)| {
            group(other).is_some_and(|other| other.after.contains(&component))
                && self.is_active((key.0, *id), other)
        });
        let has_controller = self.monitor.controllers_attached.get() > 0;
        !is_needed && !(has_controller && (is_handing_over || is_draining))
    }

    /// Returns whether the agent is stopping, and has nothing left to wait for.
    pub(super) fn may_exit(&self) -> bool {
        match self.exit_requested {
            Some(since) => since.elapsed() >= ROLE_CHANGE_TIMEOUT || !self.awaits_role_change(),
            None => self.has_shut_down(),
        }
    }

    /// Returns whether a change of primary needs this agent. Without it, the group would have none until it returns.
    pub(super) fn awaits_role_change(&self) -> bool {
        self.monitor.controllers_attached.get() > 0
            && self.runtime.keys().any(|key| self.is_changing_role(*key))
    }

    fn is_changing_role(&self, key: InstanceKey) -> bool {
        let assignment = self
            .instance(key)
            .and_then(|instance| instance.assignment.as_ref());
        let assigned = assignment.and_then(|assignment| assignment.group.as_ref());
        let Some((assigned, watchers)) = assigned.zip(self.runtime[&key].watchers.as_ref()) else {
            return false;
        };
        match assigned.action() {
            RoleAction::RoleObserve => false,
            RoleAction::RoleWatch | RoleAction::RoleFence | RoleAction::RoleDemote => true,
            RoleAction::RolePromote | RoleAction::RoleFollow => {
                let probed = watchers.group.as_ref().and_then(|group| group.role.as_ref());
                probed.is_none_or(|role| role.action != assigned.action || role.term != assigned.term)
            }
        }
    }

    /// Returns whether the host is shutting down, and none of its instances runs any longer.
    fn has_shut_down(&self) -> bool {
        let runs = |(key, live): (&InstanceKey, &super::RuntimeState)| {
            let is_local = |instance: &Instance| !self.sandboxed.contains(&instance.driver);
            (live.is_busy || matches!(live.observed, ObservedState::Running(_)))
                && self.instance(*key).is_some_and(is_local)
        };
        self.shutdown.is_some()
            && self.driver_options.len() == self.drivers.len()
            && !self.runtime.iter().any(runs)
    }
}
