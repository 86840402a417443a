//! Decides whether a host can take an instance, and explains why not.

use std::collections::{BTreeMap, BTreeSet};

use machine::service::spec::Launch;
use machine::service::workload::BY_HOST;
use machine::service::{Cause, Instance, InstanceState};

use super::{ObservedHost, ServicePlanner};

/// Why a host cannot take an instance. A later variant means that the host came closer to being suitable.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    Unavailable,
    Preemptible,
    Labels,
    LegacyAgent,
    Driver(String),
    AntiAffinity(String),
    Capacity,
    Devices(String),
    Port(u32),
}

impl Obstacle {
    /// The reason why an instance is pending, if no host came closer. It is the same in every pass, so that
    /// later passes write nothing.
    pub(super) fn reason(&self) -> String {
        match self {
            Obstacle::Unavailable | Obstacle::Labels | Obstacle::Capacity => {
                "no host has enough free CPU and memory and the required labels".to_owned()
            }
            Obstacle::Preemptible => {
                "only preemptible hosts are available, and `placement.preemptible` is not set".to_owned()
            }
            Obstacle::LegacyAgent => {
                "the agents of the suitable hosts are too old for this service; upgrade them".to_owned()
            }
            Obstacle::Driver(name) => format!("no suitable host has the driver {name:?}"),
            Obstacle::AntiAffinity(label) => {
                format!("anti-affinity: no suitable host is in a {label} without another instance")
            }
            Obstacle::Devices(kind) => format!("no suitable host has enough free devices of kind {kind:?}"),
            Obstacle::Port(port) => format!("port {port} is in use on every suitable host"),
        }
    }
}

/// Resources that are spoken for on a host, but that its reports do not show yet.
#[derive(Debug, Clone, Default)]
pub(super) struct Reserved {
    pub(super) cpu_milli: u64,
    pub(super) memory_bytes: u64,
    ports: BTreeSet<u32>,
    devices: BTreeMap<String, u32>,
}

impl Reserved {
    /// Reserves the fixed ports and the devices of a start.
    pub(super) fn add_exclusive(&mut self, launch: &Launch) {
        self.ports.extend(launch.ports.iter().map(|port| port.port));
        for (kind, count) in &launch.devices {
            let reserved = self.devices.entry(kind.clone()).or_default();
            *reserved = reserved.saturating_add(*count);
        }
    }

    /// Returns what the host lacks for a start, if anything.
    pub(super) fn shortage(&self, host: &ObservedHost, launch: &Launch) -> Option<Obstacle> {
        if host.free_cpu_milli.saturating_sub(self.cpu_milli) < launch.cpu_milli
            || host.free_memory_bytes.saturating_sub(self.memory_bytes) < launch.memory_bytes
        {
            return Some(Obstacle::Capacity);
        }
        let count = |devices: &BTreeMap<String, u32>, kind: &String| devices.get(kind).copied().unwrap_or(0);
        let mut devices = launch.devices.iter();
        let lacking = devices.find(|(kind, needed)| {
            count(&host.free_devices, kind).saturating_sub(count(&self.devices, kind)) < **needed
        });
        let mut fixed = launch
            .ports
            .iter()
            .map(|port| port.port)
            .filter(|port| *port != 0);
        let taken = fixed.find(|port| host.ports.contains(port) || self.ports.contains(port));
        lacking
            .map(|(kind, _)| Obstacle::Devices(kind.clone()))
            .or(taken.map(Obstacle::Port))
    }
}

impl ObservedHost {
    /// Whether its agent would ignore one of the settings.
    pub(super) fn is_too_old_for(&self, launch: &Launch) -> bool {
        (self.legacy && launch.has_newer_fields()) || (self.ignores_secrets && !launch.secrets.is_empty())
    }
}

impl ServicePlanner<'_> {
    /// Returns what rules a host out for an instance, whatever its free capacity.
    pub(super) fn obstacle(&self, instance: &Instance, id: u64, host: &ObservedHost) -> Option<Obstacle> {
        let (spec, placement) = (self.spec, &self.spec.placement);
        let overridden = spec
            .overrides_for(instance.ordinal)
            .flat_map(|entry| &entry.labels);
        let required: BTreeMap<&String, &String> = placement.labels.iter().chain(overridden).collect();
        if !host.is_reachable() || host.draining || self.has_stuck_launch(id) {
            Some(Obstacle::Unavailable)
        } else if host.is_preemptible() && placement.preemptible.is_none() {
            Some(Obstacle::Preemptible)
        } else if required
            .into_iter()
            .any(|(name, value)| host.labels.get(name) != Some(value))
        {
            Some(Obstacle::Labels)
        } else if host.is_too_old_for(&spec.launch)
            || (host.legacy && (instance.pinned || self.directive.is_some()))
        {
            Some(Obstacle::LegacyAgent)
        } else if !host.drivers.is_empty() && !host.drivers.contains(&spec.launch.driver) {
            Some(Obstacle::Driver(spec.launch.driver.clone()))
        } else {
            let violates = self.violates_anti_affinity(instance, id, host);
            violates.then(|| Obstacle::AntiAffinity(placement.anti_affinity.clone()))
        }
    }

    /// An instance that is being replaced does not count, or its replacement could not stay in its zone.
    fn violates_anti_affinity(&self, instance: &Instance, id: u64, host: &ObservedHost) -> bool {
        let label = &self.spec.placement.anti_affinity;
        if label.is_empty() {
            return false;
        }
        let stays = |other: &&Instance| {
            let is_placed = other.state() != InstanceState::Pending || other.has_pinned_data();
            other.id != instance.id && is_placed && !self.is_leaving_host(other)
        };
        let mut others = self.holders().filter(stays);
        if label == BY_HOST {
            return others.any(|other| other.host == id);
        }
        let value_of = |other: &Instance| self.input.hosts.get(&other.host)?.labels.get(label);
        host.labels
            .get(label)
            .is_none_or(|value| others.any(|other| value_of(other) == Some(value)))
    }

    /// Whether the host let one of this service's launches time out and has not reported the outcome yet.
    fn has_stuck_launch(&self, host: u64) -> bool {
        let mut instances = self.instances.values().filter(|instance| instance.host == host);
        instances.any(|other| other.state() == InstanceState::Terminating && other.cause() == Cause::Launch)
    }
}
