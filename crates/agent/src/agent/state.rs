//! The state from which every part of the agent decides: the persisted records, the drivers, and what those
//! have said about each instance.

use std::collections::{BTreeMap, BTreeSet};

use proto::driver::{Draining, Process, Start};

use super::InstanceKey;
use super::driver_set::DriverSet;
use super::observations::{Observation, Observations};
use super::services::Services;
use crate::drivers;
use crate::service::{Instance, Service};
use crate::start::StartId;
use crate::step::{ObservedState, Step, next};
use crate::store::Store;

/// The desired and the observed state of the host. Each field guards its own invariants.
pub struct HostState {
    pub services: Services,
    pub observations: Observations,
    pub drivers: DriverSet,
}

/// One instance of the [`HostState`].
#[derive(Clone, Copy)]
pub struct InstanceView<'a> {
    pub key: InstanceKey,
    pub service: &'a Service,
    pub record: &'a Instance,
    pub observation: &'a Observation,
    /// Whether the driver that has or last had the instance has sandboxes.
    pub is_sandboxed: bool,
}

impl HostState {
    pub fn instance(&self, key: InstanceKey) -> Option<InstanceView<'_>> {
        let service = self.services.get(key.0)?;
        Some(self.view(key, service, service.instances.get(&key.1)?))
    }

    /// Returns the instances of one service, in ascending order of their ids.
    pub fn instances(&self, space: u32) -> impl Iterator<Item = InstanceView<'_>> {
        self.services.get(space).into_iter().flat_map(move |service| {
            let records = service.instances.iter();
            records.map(move |(id, record)| self.view((space, *id), service, record))
        })
    }

    /// Returns the instances of all services, in ascending order of their keys.
    pub fn all_instances(&self) -> impl Iterator<Item = InstanceView<'_>> {
        self.services.iter().flat_map(|(space, _)| self.instances(space))
    }

    /// Returns the starts that have been draining for long enough to be idle, by driver.
    pub fn track_drains(&mut self, is_host_stopping: bool) -> BTreeMap<String, Vec<Draining>> {
        let mut all: BTreeMap<String, Vec<Draining>> = BTreeMap::new();
        for (space, service) in self.services.iter() {
            for (id, instance) in &service.instances {
                let port = instance
                    .drain_port()
                    .or_else(|| service.shutdown_drain_port(instance).filter(|_| is_host_stopping));
                let drained = self.observations.track_drain((space, *id), port.is_some());
                let Some((start, port)) = drained.zip(port) else {
                    continue;
                };
                let start = Some(Start {
                    space,
                    instance: *id,
                    number: start.0,
                });
                all.entry(instance.driver.clone())
                    .or_default()
                    .push(Draining { start, port });
            }
        }
        all
    }

    /// Records a driver's poll result, except for instances with a step since the poll was sent. Returns the
    /// orphans: the instances that the driver has, but that have no record.
    pub fn apply_poll(
        &mut self,
        driver: &str,
        poll_iteration: u64,
        processes: Vec<Process>,
        store: &Store,
    ) -> BTreeMap<InstanceKey, ObservedState> {
        let idle = processes.iter().filter(|process| process.idle == Some(true));
        let idle: BTreeSet<InstanceKey> = idle
            .filter_map(|process| process.start)
            .map(|start| (start.space, start.instance))
            .collect();
        let mut listed: BTreeMap<InstanceKey, ObservedState> =
            processes.into_iter().filter_map(drivers::parse_process).collect();
        let mut adopted = Vec::new();
        for (space, service) in self.services.iter() {
            for (id, instance) in &service.instances {
                let key = (space, *id);
                let observed = listed.remove(&key);
                if self.observations.is_poll_stale(key, poll_iteration) {
                    continue;
                }
                if instance.driver.is_empty() && observed.is_some() {
                    // An earlier agent started this instance, and its records were lost.
                    adopted.push(key);
                } else if instance.driver != driver {
                    continue;
                }
                let observed = observed.unwrap_or(ObservedState::Absent);
                self.observations
                    .record_listed(key, observed, idle.contains(&key));
            }
        }
        for key in adopted {
            let instance = self.services.edit_instance(key).expect("the instance exists");
            instance.driver = driver.to_owned();
            instance.ports = store.exec_ports(key);
        }
        if self.observations.may_list_removed(poll_iteration) {
            listed.clear();
        }
        listed
    }

    fn view<'a>(&'a self, key: InstanceKey, service: &'a Service, record: &'a Instance) -> InstanceView<'a> {
        InstanceView {
            key,
            service,
            record,
            observation: self.observations.get(key),
            is_sandboxed: self.drivers.is_sandboxed(&record.driver),
        }
    }
}

impl<'a> InstanceView<'a> {
    /// Returns the assigned start.
    pub fn start(self) -> StartId {
        StartId(self.record.start)
    }

    /// Returns the assigned start as drivers name it.
    pub fn driver_start(self) -> Start {
        Start {
            space: self.key.0,
            instance: self.key.1,
            number: self.record.start,
        }
    }

    /// Returns the id of the latest start's directory.
    pub fn directory(self) -> u64 {
        self.record.directory(self.key.1)
    }

    /// Returns the observed state. An instance that was never handed to a driver is absent, except that the
    /// reason it was not launched is kept while it remains assigned.
    pub fn observed(self) -> &'a ObservedState {
        let has_driver = !self.record.driver.is_empty();
        match &self.observation.state {
            ObservedState::Unknown if !has_driver => &ObservedState::Absent,
            _ if !has_driver && self.record.assignment.is_none() => &ObservedState::Absent,
            observed => observed,
        }
    }

    /// Returns the step that moves the instance towards its assignment.
    pub fn next_step(self) -> Step {
        next(self.record, self.observed())
    }

    /// Returns whether resources are reserved for the assigned start, whose launch has yet to finish.
    pub fn is_admitted(self) -> bool {
        self.observation.admitted == Some(self.start())
    }

    /// Returns whether the instance has a process, or is about to, or might have one.
    pub fn is_active(self) -> bool {
        self.observation.admitted.is_some()
            || matches!(
                self.observed(),
                ObservedState::Prepared(_) | ObservedState::Running(_) | ObservedState::Unknown
            )
    }
}
