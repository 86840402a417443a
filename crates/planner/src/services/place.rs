//! Assigns pending instances to hosts.
//!
//! A stateful instance waits for the host of its volume. Another returns to its previous host unless that is
//! unavailable or has rejected it. Otherwise the candidates are the hosts that `eligibility` allows. They are
//! ranked by whether they are preemptible, by the service's instance count in their zone, then on the host, then
//! by free capacity. Recent host losses and launch failures count as extra instances.
//!
//! Services are planned independently and can pick the same free capacity, so the host makes the final
//! admission check and may reject a start. A plan never exceeds the per-service and per-host limits on
//! concurrent starts.

use std::collections::BTreeMap;

use machine::service::{Cause, HostFailure, Instance, InstanceIntent, InstanceState};
use types::limits::HOST_FAILURE_TTL_MS;

use super::eligibility::{Obstacle, Reserved};
use super::{Goal, HOST_LIMIT_RECHECK_MS, InFlightCounts, ObservedHost, ProcessStatus, ServicePlanner};

/// Outcome of choosing a host for an instance.
enum HostChoice {
    On(u64),
    /// Retry later: the suitable hosts are at their start limit, or a host's reachability is still unknown.
    Later,
    /// With the reason.
    Nowhere(String),
}

/// The service's weight in a zone or on a host. Lower is better, and ties go to fewer actual instances.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SpreadWeight {
    /// Instances plus recent host failures.
    weight: usize,
    instances: usize,
}

impl SpreadWeight {
    fn add(&mut self, instances: usize) {
        self.weight += instances;
        self.instances += instances;
    }
}

/// Per-host usage and free capacity, updated as instances are placed during a pass.
struct HostCapacity {
    /// Instances of the service by host.
    instance_counts: BTreeMap<u64, usize>,
    /// By host.
    reserved: BTreeMap<u64, Reserved>,
    starting: InFlightCounts,
}

impl ServicePlanner<'_> {
    pub(super) fn place(&mut self) {
        if !matches!(self.goal(), Goal::Run(_)) {
            return;
        }
        let waiting: Vec<(u64, u64)> = self
            .instances
            .values()
            .filter(|instance| {
                instance.state() == InstanceState::Pending && instance.intent() == InstanceIntent::Same
            })
            .filter(|instance| !self.has_transitioned(instance.id))
            .map(|instance| (instance.id, instance.start_ms))
            .collect();
        if waiting.is_empty() {
            return;
        }
        let mut capacity = self.host_capacity();
        for (id, start_ms) in waiting {
            if capacity.starting.in_service >= self.limits.starting {
                break;
            }
            if !self.has_elapsed(start_ms, 0) {
                continue;
            }
            let instance = &self.instances[&id];
            let choice = self.start_blocker(instance).map(HostChoice::Nowhere);
            match choice.unwrap_or_else(|| self.choose_host(instance, &capacity)) {
                HostChoice::On(host) => self.start(id, host, &mut capacity),
                HostChoice::Later => self.wake(self.input.now_ms.saturating_add(HOST_LIMIT_RECHECK_MS)),
                HostChoice::Nowhere(reason) => {
                    self.edit(id, |waiting| waiting.text = reason);
                    // Other services release ports and devices without notifying this one.
                    if self.directive.is_some()
                        || self.spec.launch.has_newer_fields()
                        || self.spec.launch.ports.iter().any(|port| port.port != 0)
                    {
                        self.wake(self.input.now_ms.saturating_add(5 * HOST_LIMIT_RECHECK_MS));
                    }
                }
            }
        }
    }

    /// Returns what an instance has to wait for before it starts, on any host.
    fn start_blocker(&self, instance: &Instance) -> Option<String> {
        if let Some(component) = self.directive.and_then(|directive| directive.waits_for.as_ref()) {
            return Some(format!("waiting for component {component}"));
        }
        let is_predecessor = |other: &Instance| {
            let may_run = other.state().should_run() || other.state() == InstanceState::Terminating;
            other.id != instance.id
                && other.ordinal == instance.ordinal
                && may_run
                && other.state() != InstanceState::Lost
        };
        if instance.pinned && !self.spec.is_replicated() && self.instances.values().any(is_predecessor) {
            return Some("waiting for the instance that it replaces to stop".to_owned());
        }
        // Readiness can depend on a primary with a higher ordinal, so only the probe counts.
        let is_up = |other: &&Instance| {
            self.live(other.id)
                .is_some_and(|report| report.process == ProcessStatus::Running { ready: true })
        };
        let is_earlier =
            |other: &&Instance| other.ordinal < instance.ordinal && other.intent() == InstanceIntent::Same;
        let first = self
            .holders()
            .filter(|_| self.spec.ordered_start)
            .filter(is_earlier)
            .find(|other| !is_up(other));
        first.map(|other| format!("waiting for ordinal {} to start", other.ordinal))
    }

    /// Why a stateful instance cannot run while `host` is away.
    pub(super) fn waiting_for_volume(&self, host: u64) -> String {
        match self.input.hosts.contains_key(&host) {
            true => format!("waiting for host {host}, which has its volume"),
            false => format!(
                "host {host} was removed with its volume; use `holdfast instance replace` or `holdfast volume attach`"
            ),
        }
    }

    fn host_capacity(&self) -> HostCapacity {
        let mut instance_counts: BTreeMap<u64, usize> = BTreeMap::new();
        let is_placed = |instance: &&Instance| instance.host != 0 && instance.holds_ordinal();
        for instance in self.instances.values().filter(is_placed) {
            if instance.state() != InstanceState::Pending {
                *instance_counts.entry(instance.host).or_default() += 1;
            }
        }
        let being_started = |instance: &&Instance| {
            matches!(
                instance.state(),
                InstanceState::Provisioning | InstanceState::Starting
            )
        };
        let starting = self.instances.values().filter(being_started);
        let mut reserved: BTreeMap<u64, Reserved> = BTreeMap::new();
        let is_launching = |instance: &&Instance| instance.state() == InstanceState::Provisioning;
        for instance in self.instances.values().filter(is_launching) {
            reserved
                .entry(instance.host)
                .or_default()
                .add_exclusive(&self.spec.launch);
        }
        HostCapacity {
            instance_counts,
            reserved,
            starting: InFlightCounts::new(starting, self.input.hosts, |host| host.starting),
        }
    }

    fn choose_host(&self, instance: &Instance, capacity: &HostCapacity) -> HostChoice {
        let (hosts, launch, nothing) = (
            self.input.hosts,
            self.spec.launch_for(instance.ordinal),
            Reserved::default(),
        );
        let reserved = |id: u64| capacity.reserved.get(&id).unwrap_or(&nothing);
        let shortage = |id: u64, host: &ObservedHost| reserved(id).shortage(host, &launch);
        let below_start_limit = |id: u64| capacity.starting.on_host(id) < self.limits.starting_on_host;
        // The previous host checks capacity itself, because its last report may still count this instance.
        let launch_failed = instance.cause() == Cause::Launch;
        let is_bound = instance.has_pinned_data() || (instance.incarnation == 0 && instance.volume != 0);
        let previous = hosts
            .get(&instance.host)
            .filter(|_| instance.incarnation > 0 || is_bound);
        if previous.is_some_and(|previous| previous.reachability_unknown) {
            return HostChoice::Later;
        }
        let is_reusable = |host: &ObservedHost| match is_bound {
            true => {
                host.is_reachable() && !host.is_too_old_for(&launch) && (!host.legacy || instance.volume == 0)
            }
            false => {
                let may_retry = || instance.has_run && shortage(instance.host, host).is_none();
                self.obstacle(instance, instance.host, host).is_none() && (!launch_failed || may_retry())
            }
        };
        match previous {
            Some(host) if is_reusable(host) && below_start_limit(instance.host) => {
                return HostChoice::On(instance.host);
            }
            Some(host) if is_reusable(host) => return HostChoice::Later,
            Some(host) if is_bound && host.is_reachable() => {
                return HostChoice::Nowhere(Obstacle::LegacyAgent.reason());
            }
            _ if is_bound => return HostChoice::Nowhere(self.waiting_for_volume(instance.host)),
            _ => {}
        }
        let (by_zone, by_host) = self.spread_weights(capacity);
        let (prefers_preemptible, mut closest) = (self.prefers_preemptible(), Obstacle::Unavailable);
        let mut eligible = Vec::new();
        for (id, host) in hosts {
            match self.obstacle(instance, *id, host).or_else(|| shortage(*id, host)) {
                Some(obstacle) => closest = closest.max(obstacle),
                None => eligible.push((*id, host)),
            }
        }
        let free = eligible.iter().filter(|(id, _)| below_start_limit(*id));
        let best = free.min_by_key(|(id, host)| {
            let cpu_milli = host.free_cpu_milli.saturating_sub(reserved(*id).cpu_milli);
            let memory_bytes = host.free_memory_bytes.saturating_sub(reserved(*id).memory_bytes);
            (
                launch_failed && *id == instance.host,
                host.is_preemptible() != prefers_preemptible,
                by_zone.get(&self.zone(host)).copied().unwrap_or_default(),
                by_host.get(id).copied().unwrap_or_default(),
                host.load,
                std::cmp::Reverse((cpu_milli, memory_bytes)),
                *id,
            )
        });
        match best {
            Some((id, _)) => HostChoice::On(*id),
            None if !eligible.is_empty() || hosts.values().any(|host| host.reachability_unknown) => {
                HostChoice::Later
            }
            None => HostChoice::Nowhere(closest.reason()),
        }
    }

    /// Returns the host's value of the `spread_by` label.
    fn zone<'h>(&self, host: &'h ObservedHost) -> Option<&'h str> {
        host.labels
            .get(&self.spec.placement.spread_by)
            .map(String::as_str)
    }

    /// Returns the service's weight per zone and per host. Each recent host failure counts as one more
    /// instance, so unreliable locations get fewer instances but are never excluded.
    fn spread_weights(
        &self,
        capacity: &HostCapacity,
    ) -> (BTreeMap<Option<&str>, SpreadWeight>, BTreeMap<u64, SpreadWeight>) {
        let mut by_zone: BTreeMap<Option<&str>, SpreadWeight> = BTreeMap::new();
        let mut by_host: BTreeMap<u64, SpreadWeight> = BTreeMap::new();
        for (id, instances) in &capacity.instance_counts {
            by_host.entry(*id).or_default().add(*instances);
            if let Some(host) = self.input.hosts.get(id) {
                by_zone.entry(self.zone(host)).or_default().add(*instances);
            }
        }
        let now_ms = self.input.now_ms;
        let is_recent = |failure: &&HostFailure| failure.at_ms.saturating_add(HOST_FAILURE_TTL_MS) > now_ms;
        for failure in self.status.host_failures.iter().filter(is_recent) {
            let zone = Some(failure.zone.as_str()).filter(|zone| !zone.is_empty());
            by_zone.entry(zone).or_default().weight += 1;
            by_host.entry(failure.host).or_default().weight += 1;
        }
        (by_zone, by_host)
    }

    fn start(&mut self, id: u64, host: u64, capacity: &mut HostCapacity) {
        let spread_by = &self.spec.placement.spread_by;
        let name = if spread_by.is_empty() { "zone" } else { spread_by };
        let zone = self
            .input
            .hosts
            .get(&host)
            .and_then(|host| host.labels.get(name))
            .cloned();
        if let Some(moved) = self
            .instances
            .get(&id)
            .filter(|instance| instance.host != host)
            .cloned()
        {
            self.leave_volume(&moved);
        }
        let Some(instance) = self.instances.get_mut(&id) else {
            return;
        };
        let launch = self.spec.launch_for(instance.ordinal);
        if instance.host != host {
            // On a new host the instance has different ports and no data.
            instance.addresses.clear();
            (instance.has_run, instance.volume, instance.moving) = (false, 0, false);
            instance.completed_hooks.clear();
        }
        instance.host = host;
        instance.zone = zone.unwrap_or_default();
        let reported = self
            .input
            .reports
            .get(&id)
            .map_or(0, |reported| reported.incarnation);
        instance.incarnation = instance.incarnation.max(reported) + 1;
        instance.was_ready = false;
        self.transition(id, InstanceState::Provisioning, Cause::None, "");
        *capacity.instance_counts.entry(host).or_default() += 1;
        capacity.starting.add(host);
        let reserved = capacity.reserved.entry(host).or_default();
        reserved.cpu_milli = reserved.cpu_milli.saturating_add(launch.cpu_milli);
        reserved.memory_bytes = reserved.memory_bytes.saturating_add(launch.memory_bytes);
        reserved.add_exclusive(&launch);
    }
}
