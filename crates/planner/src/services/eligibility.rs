//! Decides whether a host can take an instance, and explains why not.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use service_machine::policy::{KUBERNETES_DRIVER, SiteShare};
use service_machine::spec::Launch;
use service_machine::workload::BY_HOST;
use service_machine::{Cause, Instance, InstanceState, Spec};

use super::sites::SiteCounts;
use super::{Context, Draft, ObservedHost, relocate, sites};

/// The use of a disk at which a crash is blamed on the host.
const FULL_DISK_PERCENT: u32 = 99;

/// Why a host cannot take an instance. A later variant means that the host came closer to being suitable.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle<'a> {
    Unavailable,
    Forbidden,
    /// With the site that the instance's ordinal belongs to, if any.
    Site(Option<&'a str>),
    Preemptible,
    Labels,
    Driver(&'a str),
    /// With the driver's error.
    DriverFailing(String),
    Neighbor(&'a str),
    AntiAffinity(&'a str),
    SiteMaximum,
    SiteCapacity,
    Capacity,
    Devices(&'a str),
    Port(u32),
}

impl Obstacle<'_> {
    /// The reason why an instance is pending, if no host came closer. It is the same in every pass, so that
    /// later passes write nothing.
    pub(super) fn reason(&self) -> String {
        match self {
            Obstacle::Unavailable | Obstacle::Labels | Obstacle::Capacity => {
                "no host has enough free CPU and memory and the required labels".to_owned()
            }
            Obstacle::Forbidden => {
                "no host is available in the sites that the namespace is allowed".to_owned()
            }
            Obstacle::Site(Some(site)) => {
                format!("no host is available in site {site}, which has its ordinal")
            }
            Obstacle::Site(None) => "no host is available in the service's sites".to_owned(),
            Obstacle::Neighbor(name) => {
                format!("every suitable host runs service {name}, which is in `separate_from`")
            }
            Obstacle::SiteMaximum => "every site with a suitable host has the service's maximum".to_owned(),
            Obstacle::SiteCapacity => "every site with a suitable host is full".to_owned(),
            Obstacle::Preemptible => {
                "only preemptible hosts are available, and `placement.preemptible` is not set".to_owned()
            }
            Obstacle::Driver(name) => format!("no suitable host has the driver {name:?}"),
            Obstacle::DriverFailing(error) => {
                format!("the driver is failing on every suitable host: {error}")
            }
            Obstacle::AntiAffinity(label) => {
                format!("anti-affinity: every suitable {label} already has an instance")
            }
            Obstacle::Devices(kind) => format!("no suitable host has enough free devices of kind {kind:?}"),
            Obstacle::Port(port) => format!("port {port} is in use on every suitable host"),
        }
    }

    /// Whether it rules out every host of the same site and kind that agrees in the labels which the placement rules name.
    pub(super) fn follows_from_labels(&self) -> bool {
        use Obstacle::*;
        matches!(
            self,
            Forbidden | Site(_) | Preemptible | Labels | SiteMaximum | SiteCapacity
        ) || matches!(self, AntiAffinity(label) if *label != BY_HOST)
    }

    /// Why one host is ruled out.
    pub(super) fn on_host(&self, host: &ObservedHost) -> String {
        let site = host.site_name();
        match self {
            Obstacle::Forbidden => "not in a site that the namespace is allowed".to_owned(),
            Obstacle::Unavailable if !host.is_reachable() => "unreachable".to_owned(),
            Obstacle::Unavailable if host.draining => "draining".to_owned(),
            Obstacle::Unavailable => "a launch has timed out there".to_owned(),
            Obstacle::Site(Some(site)) => format!("not in site {site}, which has the instance's ordinal"),
            Obstacle::Site(None) => "not in one of the service's sites".to_owned(),
            Obstacle::Preemptible => "preemptible, and `placement.preemptible` is not set".to_owned(),
            Obstacle::Labels => "lacks a required label".to_owned(),
            Obstacle::Driver(_) if host.is_kubernetes() => {
                "a Kubernetes cluster, and the service has no `kubernetes.image`".to_owned()
            }
            Obstacle::Driver(name) => format!("lacks the driver {name:?}"),
            Obstacle::DriverFailing(error) => error.clone(),
            Obstacle::Neighbor(name) => format!("runs service {name}, which is in `separate_from`"),
            Obstacle::AntiAffinity(label) if *label != BY_HOST && !host.labels.contains_key(*label) => {
                format!("anti-affinity: lacks the label {label:?}")
            }
            Obstacle::AntiAffinity(label) => format!("anti-affinity: its {label} has another instance"),
            Obstacle::SiteMaximum => format!("site {site} has the service's maximum"),
            Obstacle::SiteCapacity => format!("site {site} is full"),
            Obstacle::Capacity => "not enough free CPU or memory".to_owned(),
            Obstacle::Devices(kind) => format!("not enough free devices of kind {kind:?}"),
            Obstacle::Port(port) => format!("port {port} is in use"),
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
    /// Reserves all that a start needs.
    pub(super) fn add(&mut self, launch: &Launch) {
        self.cpu_milli = self.cpu_milli.saturating_add(launch.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_add(launch.memory_bytes);
        self.add_exclusive(launch);
    }

    /// Reserves the fixed ports and the devices of a start.
    pub(super) fn add_exclusive(&mut self, launch: &Launch) {
        self.ports.extend(launch.ports.iter().map(|port| port.port));
        for (kind, count) in &launch.devices {
            let reserved = self.devices.entry(kind.clone()).or_default();
            *reserved = reserved.saturating_add(*count);
        }
    }

    /// Returns what the host lacks for a start, if anything.
    pub(super) fn shortage<'a>(&self, host: &ObservedHost, launch: &'a Launch) -> Option<Obstacle<'a>> {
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
            // Each Pod has its own address.
            .filter(|port| *port != 0 && !host.is_kubernetes());
        let taken = fixed.find(|port| host.ports.contains(port) || self.ports.contains(port));
        lacking
            .map(|(kind, _)| Obstacle::Devices(kind))
            .or(taken.map(Obstacle::Port))
    }
}

impl ObservedHost {
    /// Whether the instance's last start has failed for a cause that lies with this host, which is its previous one.
    pub(super) fn has_failed(&self, instance: &Instance) -> bool {
        let is_full = self
            .utilization
            .is_some_and(|used| used.disk >= FULL_DISK_PERCENT);
        instance.cause() == Cause::Launch || (instance.cause() == Cause::Exited && is_full)
    }
}

/// What a host must satisfy for one instance. Building it visits each instance once, so that checking a host visits
/// none.
pub(super) struct Constraints<'a> {
    pub(super) instance: &'a Instance,
    pub(super) spec: &'a Spec,
    pub(super) launch: Cow<'a, Launch>,
    /// The service's other instances.
    pub(super) counts: SiteCounts,
    shares: BTreeMap<&'a str, &'a SiteShare>,
    /// The only site that is allowed.
    site: Option<&'a str>,
    labels: BTreeMap<&'a String, &'a String>,
    /// Hosts that let one of the group's launches time out and have not reported the outcome yet.
    stuck: BTreeSet<u64>,
    /// The hosts of the instances that anti-affinity keeps this one from, and their values of its label.
    occupied: (BTreeSet<u64>, BTreeSet<&'a String>),
}

/// Returns the constraints for an instance, which with `site` may run only there.
pub(super) fn constraints<'c>(
    context: &'c Context<'_>,
    draft: &'c Draft<'_>,
    instance: &'c Instance,
    site: Option<&'c str>,
) -> Constraints<'c> {
    let spec = context.spec;
    let label = &context.spec.placement.anti_affinity;
    let overridden = spec
        .overrides_for(instance.ordinal)
        .flat_map(|entry| &entry.labels);
    let is_stuck =
        |other: &&Instance| other.state() == InstanceState::Terminating && other.cause() == Cause::Launch;
    // An instance that is being replaced does not count, or its replacement could not stay in its zone.
    let stays = |other: &&Instance| {
        let is_placed = other.state() != InstanceState::Pending || other.has_pinned_data();
        other.id != instance.id && is_placed && !relocate::is_leaving_host(context, other)
    };
    let hosts: BTreeSet<u64> = if label.is_empty() {
        BTreeSet::new()
    } else {
        draft.holders().filter(stays).map(|other| other.host).collect()
    };
    let values = hosts
        .iter()
        .filter_map(|id| context.input.hosts.get(id)?.labels.get(label))
        .collect();
    Constraints {
        instance,
        spec,
        launch: context.launch_of(instance),
        counts: sites::site_counts(context, draft, Some(instance.id).filter(|id| *id != 0)),
        shares: context
            .root
            .sites
            .iter()
            .map(|share| (share.name.as_str(), share))
            .collect(),
        site,
        labels: spec.placement.labels.iter().chain(overridden).collect(),
        stuck: draft
            .instances
            .values()
            .filter(is_stuck)
            .map(|other| other.host)
            .collect(),
        occupied: (hosts, values),
    }
}

impl Constraints<'_> {
    /// The service's share of the host's site.
    pub(super) fn share(&self, host: &ObservedHost) -> Option<&SiteShare> {
        if self.shares.is_empty() {
            None
        } else {
            self.shares.get(host.site_name()).copied()
        }
    }

    /// The obstacle to report if there is no host that comes closer.
    pub(super) fn no_host(&self) -> Obstacle<'_> {
        if self.shares.is_empty() {
            Obstacle::Unavailable
        } else {
            Obstacle::Site(self.site)
        }
    }

    /// Returns what keeps a host from taking the instance in addition to those that it has.
    pub(super) fn check(&self, id: u64, host: &ObservedHost, reserved: &Reserved) -> Option<Obstacle<'_>> {
        let has =
            |limit: Option<usize>| limit.is_some_and(|limit| self.counts.placed(host.site_name()) >= limit);
        self.obstacle(id, host)
            .or_else(|| has(self.share(host)?.max.map(|max| max as usize)).then_some(Obstacle::SiteMaximum))
            .or_else(|| has(host.site?.room).then_some(Obstacle::SiteCapacity))
            .or_else(|| reserved.shortage(host, &self.launch))
    }

    /// Returns what rules a host out, whatever its free capacity.
    pub(super) fn obstacle(&self, id: u64, host: &ObservedHost) -> Option<Obstacle<'_>> {
        let placement = &self.spec.placement;
        let is_in_site = match self.site {
            Some(site) => host.site_name() == site,
            None => self.shares.is_empty() || self.share(host).is_some(),
        };
        let mut separate = placement.separate_from.iter();
        if host.is_forbidden {
            Some(Obstacle::Forbidden)
        } else if let Some(error) = host.driver_errors.get(&self.launch.driver) {
            Some(Obstacle::DriverFailing(error.clone()))
        } else if !host.is_reachable() || host.draining || self.stuck.contains(&id) {
            Some(Obstacle::Unavailable)
        } else if !is_in_site {
            Some(Obstacle::Site(self.site))
        } else if host.is_preemptible() && placement.preemptible.is_none() {
            Some(Obstacle::Preemptible)
        } else if self
            .labels
            .iter()
            .any(|(name, value)| host.labels.get(*name) != Some(*value))
        {
            Some(Obstacle::Labels)
        } else if let Some(driver) = self.missing_driver(host) {
            Some(Obstacle::Driver(driver))
        } else if let Some(name) = separate.find(|name| host.neighbors.contains(*name)) {
            Some(Obstacle::Neighbor(name))
        } else {
            let violates = self.violates_anti_affinity(id, host);
            violates.then_some(Obstacle::AntiAffinity(&placement.anti_affinity))
        }
    }

    fn missing_driver(&self, host: &ObservedHost) -> Option<&str> {
        let launch = &self.launch;
        let has_image = launch.kubernetes.is_some();
        if host.is_kubernetes() {
            (!has_image).then_some(&launch.driver)
        } else if has_image && launch.command.is_empty() && launch.driver == "exec" {
            Some(KUBERNETES_DRIVER)
        } else {
            (!host.drivers.is_empty() && !host.drivers.contains(&launch.driver)).then_some(&launch.driver)
        }
    }

    fn violates_anti_affinity(&self, id: u64, host: &ObservedHost) -> bool {
        let (hosts, values) = &self.occupied;
        match self.spec.placement.anti_affinity.as_str() {
            "" => false,
            label if host.delegates(label) => false,
            BY_HOST => hosts.contains(&id),
            label => host.labels.get(label).is_none_or(|value| values.contains(value)),
        }
    }
}
