//! Test fixture for a single plan from records that the test builds directly, without a state machine.

use std::collections::BTreeMap;

use service_machine::spec::{Port, Probe, ProbeAction};
use service_machine::{Health, Instance, InstanceState, Owner, Phase, ServiceRecords, Spec, Step, Version};

use crate::services::{
    ObservedHost, ObservedInstance, ProcessStatus, ServiceInput, ServiceLimits, ServicePlan, plan_service,
};

/// The initial time of every fixture.
pub const NOW_MS: u64 = 1_000_000;

pub struct Scene {
    pub records: ServiceRecords,
    pub hosts: BTreeMap<u64, ObservedHost>,
    pub reports: BTreeMap<u64, ObservedInstance>,
    pub now_ms: u64,
    pub wall_ms: u64,
    pub limits: ServiceLimits,
}

impl Scene {
    /// Creates a running service with one host and the given desired count. Version 1 is its last good
    /// version.
    pub fn new(desired: u32) -> Scene {
        let mut scene = Scene {
            records: ServiceRecords::default(),
            hosts: BTreeMap::from([(1, ObservedHost::default())]),
            reports: BTreeMap::new(),
            now_ms: NOW_MS,
            wall_ms: NOW_MS,
            limits: ServiceLimits::default(),
        };
        let mut spec = Spec::default();
        spec.launch.command = vec!["version 1".into()];
        spec.launch.ports.push(Port {
            name: "http".into(),
            port: 0,
        });
        spec.launch.probe = Some(Probe {
            action: Some(ProbeAction::Tcp(String::new())),
            deadline_ms: 30_000,
            ..Probe::default()
        });
        spec.traffic.drain_ms = Some(10_000);
        spec = spec.with_defaults();
        spec.scaling.min = desired;
        spec.scaling.max = desired;
        scene.records.versions.push(Version {
            number: 1,
            spec,
            ..Version::default()
        });
        let service = &mut scene.records.service;
        service.version = 1;
        service.generation = 7;
        service.owner = Some(Owner {
            epoch: 3,
            ..Owner::default()
        });
        service.status.last_good = 1;
        service.status.instances = desired;
        service.status.set_phase(Phase::Running);
        service.status.set_health(Health::Ready);
        scene
    }

    /// Returns the desired version's specification.
    pub fn spec(&mut self) -> &mut Spec {
        &mut self.records.versions.last_mut().expect("a version exists").spec
    }

    /// Adds a version with a different command and makes it the desired one.
    pub fn update(&mut self) -> &mut Spec {
        let mut version = self.records.versions.last().expect("a version exists").clone();
        version.number += 1;
        version.spec.launch.command = vec![format!("version {}", version.number)];
        self.records.service.version = version.number;
        self.records.versions.push(version);
        self.spec()
    }

    /// Adds an instance of the desired version with the next ordinal. It is on host 1 unless it is pending.
    pub fn add(&mut self, state: InstanceState) -> &mut Instance {
        let ordinal = self.records.instances.len() as u32;
        let started = u64::from(state != InstanceState::Pending);
        self.records.instances.push(Instance {
            id: u64::from(ordinal) + 1,
            ordinal,
            incarnation: started,
            host: started,
            state: state as i32,
            version: self.records.service.version,
            restarts: self.records.service.restarts,
            since_ms: NOW_MS,
            ..Instance::default()
        });
        self.records.instances.last_mut().expect("just added")
    }

    /// Sets the host's report for the instance's current incarnation.
    pub fn report(&mut self, id: u64, process: ProcessStatus) {
        let incarnation = self.records.instances[id as usize - 1].incarnation;
        let report = ObservedInstance {
            incarnation,
            process,
            ..ObservedInstance::default()
        };
        self.reports.insert(id, report);
    }

    pub fn plan(&self) -> ServicePlan {
        let input = ServiceInput {
            records: &self.records,
            hosts: &self.hosts.clone().into(),
            reports: &self.reports,
            now_ms: self.now_ms,
            wall_ms: self.wall_ms,
        };
        plan_service(input, &self.limits)
    }

    /// Returns the next step, which is empty if there is nothing to do.
    pub fn step(&self) -> Step {
        self.plan().step.unwrap_or_default()
    }

    /// Returns all instances after the next step, with new ones last.
    pub fn next(&self) -> Vec<Instance> {
        let step = self.step();
        let mut next = self.records.instances.clone();
        next.retain(|instance| !step.removed.contains(&instance.id));
        for changed in step.instances {
            match next.iter_mut().find(|instance| instance.id == changed.id) {
                Some(existing) if changed.id != 0 => *existing = changed,
                _ => next.push(changed),
            }
        }
        next
    }

    pub fn states(&self) -> Vec<InstanceState> {
        self.next().iter().map(Instance::state).collect()
    }
}
