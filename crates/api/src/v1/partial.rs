//! Partial assignments and reports, which keep a change to one instance cheap on a host that has many.
//!
//! Both refer to the previous message on the same stream, and neither adds or removes an instance.

use super::{HostFacts, HostOrders, InstanceFact, InstancePosition};

impl HostOrders {
    /// Applies the service's next message on the same stream. Two partial messages combine into one.
    pub fn update(&mut self, next: HostOrders) {
        if !next.partial {
            *self = next;
            return;
        }
        self.fence = next.fence;
        for order in next.orders {
            match self
                .orders
                .iter_mut()
                .find(|known| known.instance == order.instance)
            {
                Some(known) => *known = order,
                None => self.orders.extend(self.partial.then_some(order)),
            }
        }
        for group in next.groups {
            let mut groups = self.groups.iter_mut();
            match groups.find(|known| known.shard == group.shard && known.component == group.component) {
                Some(known) => *known = group,
                None => self.groups.extend(self.partial.then_some(group)),
            }
        }
    }
}

impl HostFacts {
    /// Returns the partial report that turns `previous` into this one, if there is one.
    pub fn changes_since(&self, previous: &HostFacts) -> Option<HostFacts> {
        let HostFacts {
            space,
            instances,
            cpu_milli,
            memory_bytes,
            directories,
            erased,
            ports,
            devices,
            restore_epoch,
            lease_request,
            origin,
            driver_error,
            partial: _,
            positions: _,
        } = self;
        let is_otherwise_same = instances.len() == previous.instances.len()
            && *cpu_milli == previous.cpu_milli
            && *memory_bytes == previous.memory_bytes
            && *directories == previous.directories
            && *erased == previous.erased
            && *ports == previous.ports
            && *devices == previous.devices
            && *restore_epoch == previous.restore_epoch
            && *driver_error == previous.driver_error
            && *origin == previous.origin;
        if !is_otherwise_same {
            return None;
        }
        let mut changes = HostFacts {
            space: *space,
            restore_epoch: *restore_epoch,
            lease_request: *lease_request,
            origin: origin.clone(),
            partial: true,
            ..HostFacts::default()
        };
        let summary = |fact: &InstanceFact| (fact.instance, fact.state, fact.ready, fact.stopping);
        for (new, old) in instances
            .iter()
            .zip(&previous.instances)
            .filter(|(new, old)| new != old)
        {
            if summary(new) != summary(old) {
                return None;
            }
            match new.position_since(old) {
                Some(position) => changes.positions.push(position),
                None => changes.instances.push(new.clone()),
            }
        }
        Some(changes)
    }
}

impl InstanceFact {
    /// Returns the position if nothing else differs from `previous`.
    fn position_since(&self, previous: &InstanceFact) -> Option<InstancePosition> {
        let role = self.role.as_ref()?;
        let mut moved = previous.clone();
        let moved_role = moved.role.as_mut()?;
        moved_role.position = role.position;
        moved_role.applied = role.applied;
        (moved == *self).then_some(InstancePosition {
            instance: self.instance,
            position: role.position,
            applied: role.applied,
        })
    }
}
