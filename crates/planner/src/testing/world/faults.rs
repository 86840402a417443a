//! The faults of the model, and the losses that they excuse.

use checker::database::Loss;
use service_machine::instance_name;

use super::World;

/// How long after its end a fault can still cause a failover.
const AFTERMATH_MS: u64 = 6000;

impl World {
    /// Moves the service to a controller that has not received any report yet, or only older ones.
    pub fn crash_controller(&mut self) {
        self.change_owner();
        self.controller.started_ms = self.now_ms();
        self.hosts.values_mut().for_each(|host| host.received = None);
    }

    /// Disconnects a host of an instant world, and drops its report.
    pub fn disconnect(&mut self, host: u64) {
        if let Some(host) = self.hosts.get_mut(&host) {
            host.is_disconnected = true;
            host.received = None;
        }
    }

    /// Sets the delay between the controllers and an instance's host, in both directions.
    pub fn delay(&mut self, instance: u64, delay_ms: u64) {
        let host = self.host(self.instance(instance).host);
        host.assignment_delay_ms = delay_ms;
        host.report_delay_ms = delay_ms;
    }

    pub fn kill(&mut self, instance: u64, loss: Loss) {
        self.troubled.insert(instance, self.now_ms() + AFTERMATH_MS);
        self.excuse_faults();
        for host in self.hosts.values_mut() {
            host.agent.kill(|id| id == instance, loss, &mut self.programs);
        }
    }

    pub fn power_off(&mut self, id: u64, loss: Loss) {
        self.hosts.entry(id).and_modify(|host| host.is_off = true);
        self.excuse_faults();
        if let Some(host) = self.hosts.get_mut(&id) {
            host.agent.kill(|_| true, loss, &mut self.programs);
        }
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        for host in self.hosts.values_mut() {
            host.is_off = false;
            host.is_disconnected = false;
            host.is_isolated = false;
            host.assignment_delay_ms = 0;
            host.report_delay_ms = 0;
        }
        self.stalled.clear();
        self.programs.hanging.clear();
        self.programs.failing.clear();
    }

    /// Excuses the writes of an asynchronous primary while it has a fault, and those that a forced increase of `acks` has
    /// found with fewer copies.
    pub(super) fn excuse_faults(&mut self) {
        let now_ms = self.now_ms();
        for instance in &self.records.instances {
            let has_host_fault = self.hosts.get(&instance.host).is_none_or(|host| {
                !host.is_reachable()
                    || host.is_isolated
                    || host.assignment_delay_ms > 0
                    || host.report_delay_ms > 0
            });
            let mut hanging = self.programs.hanging.iter();
            if instance.host != 0
                && (has_host_fault || hanging.any(|(name, _)| *name == instance_name(instance)))
            {
                self.troubled.insert(instance.id, now_ms + AFTERMATH_MS);
            }
        }
        for group in self.records.groups.values() {
            let part = self.records.part(group.version, &group.id.component);
            let Some(roles) = part.and_then(|part| part.roles.as_ref()) else {
                continue;
            };
            let database = self.programs.ledger.shard(&group.id);
            for id in &group.instances {
                let has_fault = self.troubled.get(id).is_some_and(|until_ms| now_ms <= *until_ms);
                let is_asynchronous = roles.acks == 0 || (has_fault && database.is_asynchronous(*id));
                let is_forced = roles.acks > 1 && database.acks(*id) < roles.acks;
                database.excuse(*id, (has_fault && is_asynchronous) || is_forced);
            }
        }
    }
}
