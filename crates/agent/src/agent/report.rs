//! Publishes status reports for controllers.

use std::sync::Arc;

use proto::v1::{HostFacts, InstanceFact, ProcessState};

use super::reconcile::observed_state;
use super::{Agent, InstanceKey};
use crate::service::{Instance, Service};
use crate::status::instance_status;

impl Agent {
    /// Publishes a service's status report if it has changed.
    pub(super) fn publish_status(&self, space: u32) {
        let service = self
            .services
            .get(&space)
            .filter(|service| !service.is_tombstone());
        let instances = service.iter().flat_map(|service| &service.instances);
        let mut attached = self.attached_volumes.lock();
        attached.retain(|(other, _), _| *other != space);
        attached.extend(
            instances
                .filter(|(_, instance)| instance.volume != 0)
                .map(|(id, instance)| ((space, *id), instance.volume)),
        );
        drop(attached);
        let Some(report) = service.map(|service| self.report(space, service)) else {
            self.reports.send_if_modified(|all| all.remove(&space).is_some());
            return;
        };
        self.reports.send_if_modified(|all| {
            let is_new = all.get(&space).is_none_or(|published| **published != report);
            if is_new {
                all.insert(space, Arc::new(report));
            }
            is_new
        });
    }

    fn report(&self, space: u32, service: &Service) -> HostFacts {
        let (cpu_milli, memory_bytes) = service.requested_resources();
        let mut report = HostFacts {
            space,
            cpu_milli,
            memory_bytes,
            directories: self.volumes.statuses(space, service),
            erased: service.erased(),
            restore_epoch: Some(service.fence.restore_epoch),
            lease_request: self.leases.request(space),
            origin: Some(proto::v1::ServiceOrigin {
                cluster_id: service.cluster,
                service: if service.is_assigned() {
                    format!("{}/{}", service.namespace, service.name)
                } else {
                    String::new()
                },
            }),
            ..HostFacts::default()
        };
        for (id, instance) in &service.instances {
            report
                .instances
                .extend(self.instance_report((space, *id), instance));
            if !self.is_active((space, *id), instance) {
                continue;
            }
            // An unassigned instance has no launch spec to say which of its ports are fixed.
            let is_fixed = |number: &u32| match instance.launch() {
                Some(launch) => launch.ports.iter().any(|port| port.port == *number),
                None => !self.config.ports.contains(number),
            };
            if !self.sandboxed.contains(&instance.driver) {
                report
                    .ports
                    .extend(instance.ports.values().copied().filter(is_fixed));
            }
            for device in &instance.devices {
                *report.devices.entry(device.kind.clone()).or_default() += 1;
            }
        }
        report
    }

    fn instance_report(&self, key: InstanceKey, instance: &Instance) -> Option<InstanceFact> {
        let live = self.runtime.get(&key);
        let watchers = live.and_then(|live| live.watchers.as_ref());
        let watchers = watchers.filter(|watchers| watchers.start.0 == instance.start);
        let ready = watchers.and_then(|watchers| watchers.ready.as_ref());
        let observed = observed_state(instance, live);
        let is_busy = live.is_some_and(|live| live.is_busy);
        let mut status = instance_status(
            key.1,
            instance,
            observed,
            is_busy,
            ready,
            self.address(key, instance),
        )?;
        if let Some(sandbox) = self.sandbox(key, instance).map(|state| &state.listed) {
            status.node = sandbox.node.clone();
            status.zone = sandbox.zone.clone();
            if status.state() == ProcessState::ProcessRunning && !sandbox.problem.is_empty() {
                status.ready = false;
                status.text = sandbox.problem.clone();
            }
        }
        let redactor = self.secrets.get(key).redactor;
        status.text = match status.state() {
            ProcessState::ProcessEnded => self.exit_text(key, instance, &status.text),
            _ => redactor.text(&status.text),
        };
        status.host_stopping = self.shutdown.is_some() && !self.sandboxed.contains(&instance.driver);
        if status.state() != ProcessState::ProcessRunning {
            return Some(status);
        }

        status.prefetch = self.prefetch_status(key.0, instance);
        status.idle = live.is_some_and(|live| live.is_idle) && instance.drain_port().is_some();
        if let Some(watchers) = watchers {
            let group = watchers.group.clone()?;
            status.role = group.role;
            status.task = group.task;
            status.needs_restart = group.needs_restart;
            status.applied_version = Some(group.applied_version);
            status.hook_error = redactor.text(&group.hook_error);
            status.running_hook = group.running_hook;
            status.archive = group.archive;
        }
        Some(status)
    }
}
