//! Publishes status reports for controllers.

use std::sync::Arc;

use proto::v1::{HostFacts, InstanceFact, ProcessState};
use tokio::sync::watch;

use super::host::LocalHost;
use super::leases::Leases;
use super::sandboxes::Sandboxes;
use super::secrets::Secrets;
use super::setup::Setups;
use super::shutdown::Shutdown;
use super::state::{HostState, InstanceView};
use super::volumes::Volumes;
use super::watchers::Watchers;
use crate::links::AttachedVolumes;
use crate::monitor::StatusReports;
use crate::service::Service;
use crate::status::instance_status;

/// Shares the reports, and the places of the instances' logs, with the streams to the controllers.
pub struct Reporter {
    reports: watch::Sender<StatusReports>,
    attached_volumes: AttachedVolumes,
}

/// Assembles a report from the parts of the agent that contribute to it.
pub struct ReportBuilder<'a> {
    pub host: &'a LocalHost,
    pub state: &'a HostState,
    pub leases: &'a Leases,
    pub sandboxes: &'a Sandboxes,
    pub secrets: &'a Secrets,
    pub setups: &'a Setups,
    pub shutdown: &'a Shutdown,
    pub volumes: &'a Volumes,
    pub watchers: &'a Watchers,
}

impl Reporter {
    pub fn new(reports: watch::Sender<StatusReports>, attached_volumes: AttachedVolumes) -> Reporter {
        Reporter {
            reports,
            attached_volumes,
        }
    }

    /// Publishes a service's status report if it has changed.
    pub fn publish(&self, space: u32, builder: &ReportBuilder<'_>) {
        let service = builder
            .state
            .services
            .get(space)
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
        let Some(report) = service.map(|service| builder.report(space, service)) else {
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
}

impl ReportBuilder<'_> {
    fn report(&self, space: u32, service: &Service) -> HostFacts {
        let (cpu_milli, memory_bytes) = service.requested_resources();
        let mut report = HostFacts {
            space,
            cpu_milli,
            memory_bytes,
            directories: self.volumes.statuses(space, service),
            erased: service.erased(),
            restore_epoch: Some(service.fence.restore_epoch),
            lease_request: self.leases.latest_request(space),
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
        for instance in self.state.instances(space) {
            report.instances.extend(self.instance_report(instance));
            if !instance.is_active() {
                continue;
            }
            if let Some(error) = self.state.drivers.error(&instance.record.driver) {
                report.driver_error = error;
            }
            // An unassigned instance has no launch spec to say which of its ports are fixed.
            let is_fixed = |number: &u32| match instance.record.launch() {
                Some(launch) => launch.ports.iter().any(|port| port.port == *number),
                None => !self.host.config.ports.contains(number),
            };
            if !instance.is_sandboxed {
                report
                    .ports
                    .extend(instance.record.ports.values().copied().filter(is_fixed));
            }
            for device in &instance.record.devices {
                *report.devices.entry(device.kind.clone()).or_default() += 1;
            }
        }
        report
    }

    fn instance_report(&self, instance: InstanceView<'_>) -> Option<InstanceFact> {
        let InstanceView {
            key,
            record,
            observation,
            ..
        } = instance;
        let verdicts = self.watchers.verdicts(key);
        let verdicts = verdicts.filter(|verdicts| verdicts.start == instance.start());
        let mut status = instance_status(
            key.1,
            record,
            instance.observed(),
            observation.is_busy,
            verdicts.and_then(|verdicts| verdicts.ready.as_ref()),
            self.sandboxes.address(instance),
        )?;
        if let Some(sandbox) = self.sandboxes.listed(instance) {
            status.node = sandbox.node.clone();
            status.zone = sandbox.zone.clone();
            if status.state() == ProcessState::ProcessRunning && !sandbox.problem.is_empty() {
                status.ready = false;
                status.text = sandbox.problem.clone();
            }
        }
        let redactor = self.secrets.get(key).redactor;
        status.text = match status.state() {
            ProcessState::ProcessEnded => self.secrets.exit_text(instance, &status.text),
            _ => redactor.text(&status.text),
        };
        status.host_stopping = self.shutdown.is_host_stopping() && !instance.is_sandboxed;
        if status.state() != ProcessState::ProcessRunning {
            return Some(status);
        }

        status.prefetch = self.setups.prefetch_status(instance);
        status.idle = observation.is_idle && record.drain_port().is_some();
        if let Some(verdicts) = verdicts {
            let group = verdicts.group.clone()?;
            status.role = group.role;
            status.task = group.task;
            status.needs_restart = group.needs_restart;
            status.applied_version = Some(group.applied_version);
            status.hook_error = redactor.text(&group.hook_error);
            status.running_hook = group.running_hook;
            status.archive = group.archive;
            status.metrics = group.metrics;
        }
        Some(status)
    }
}
