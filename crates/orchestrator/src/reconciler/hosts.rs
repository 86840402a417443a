//! The hosts connected to this controller, and their latest status reports.
//!
//! A new leader needs to know what is running before it can plan. Every agent therefore keeps a stream to
//! every controller, and each controller tracks all hosts in memory, whichever partitions it leads.
//!
//! Invariants:
//!
//! - On each connection, the first report and the first assignment of a service carry its full state on that host.
//!   Later ones may be partial, because a stream loses and reorders nothing.
//! - A host has at most one connection. A new one closes the old one and clears the host's reports, which the
//!   agent then sends again.
//! - A disconnected host keeps its last reports. It counts as unreachable only after [`RECONNECT_GRACE`],
//!   which for a host that never connected is measured from this controller's start.
//! - A host whose heartbeats stop is silent at once, and disconnected after [`RECONNECT_GRACE`].
//! - An instance's status is taken only from the host that the records assign it to.

mod connection;
mod occupancy;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use machine::record::meta::{ClusterMap, Host, service_space};
use node::{Core, KeySpace};
use parking_lot::Mutex;
use planner::services::{HostReport, ObservedHost, ObservedInstance, Utilization, join_sites};
use proto::v1;
use service_machine::policy::KUBERNETES_DRIVER;
use service_machine::{Instance, Spec};
use tokio::time::Instant;

pub use connection::{HostConnection, PendingSession};
pub use occupancy::Occupancy;
pub use report::wire_action;
use report::{ServiceReport, Usage};

/// How long a host may be disconnected before it counts as unreachable. Broken streams reconnect sooner.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(5);
/// How long the other hosts of a site that was cut off have to follow the first one that returns.
const SITE_RETURN_GRACE: Duration = Duration::from_secs(10);

/// How long a host counts as silent once its driver fails. It exceeds any timeout, because the agent has waited already.
const DRIVER_SILENCE_MS: u64 = u32::MAX as u64;

/// This controller's view of the hosts.
pub struct Hosts {
    started_at: Instant,
    known: Mutex<BTreeMap<u64, HostState>>,
    /// Shared by all hosts that report nothing about a service.
    empty_report: Arc<HostReport>,
}

/// The connection and reports of one host.
struct HostState {
    /// The open connection, or the time when the host disconnected.
    connection: Result<Arc<HostConnection>, Instant>,
    /// The first hello of the connection, with the latest utilisation and drivers' errors.
    hello: v1::HostHello,
    connected_at: Instant,
    /// When it connected, if it was unreachable before.
    returned_at: Option<Instant>,
    last_message_at: Instant,
    /// Since when nothing has arrived, if a heartbeat is overdue or the stream has ended.
    silent_since: Option<Instant>,
    /// Whether the stream ended while heartbeats were arriving.
    has_exited: bool,
    /// The latest report for each service, by key space id.
    reports: BTreeMap<u32, ServiceReport>,
    /// What the orphans that no service of this cluster can adopt use, by key space id.
    foreign: BTreeMap<u32, Usage>,
    /// The sum over all reports. It is cached because every pass reads it for every host.
    total: Usage,
}

impl Default for Hosts {
    fn default() -> Hosts {
        Hosts {
            started_at: Instant::now(),
            known: Mutex::default(),
            empty_report: Arc::default(),
        }
    }
}

impl Hosts {
    /// Whether a later one of the agents that take turns to serve a host is connected.
    pub fn is_superseded(&self, host: u64, hello: &v1::HostHello) -> bool {
        let hosts = self.known.lock();
        hosts
            .get(&host)
            .is_some_and(|state| state.connection.is_ok() && state.hello.agent_epoch > hello.agent_epoch)
    }

    /// Registers a new connection from a host, and closes its previous one.
    pub fn connect(&self, host: u64, hello: v1::HostHello) -> Arc<HostConnection> {
        let connection = Arc::new(HostConnection::default());
        let state = HostState {
            connection: Ok(connection.clone()),
            hello,
            connected_at: Instant::now(),
            returned_at: self.is_unreachable(host).then(Instant::now),
            last_message_at: Instant::now(),
            silent_since: None,
            has_exited: false,
            // The agent sends all its reports again.
            reports: BTreeMap::new(),
            foreign: BTreeMap::new(),
            total: Usage::default(),
        };
        if let Some(old) = self.known.lock().insert(host, state) {
            old.close();
        }
        connection
    }

    /// Closes a connection. Marks the host as disconnected unless it has already reconnected.
    pub fn disconnect(&self, host: u64, connection: &Arc<HostConnection>) {
        connection.close();
        let mut hosts = self.known.lock();
        if let Some(state) = hosts.get_mut(&host).filter(|state| state.is_on(connection)) {
            state.has_exited = state.silent_since.is_none();
            state.connection = Err(*state.silent_since.get_or_insert_with(Instant::now));
        }
    }

    /// Closes all connections, when this controller is shutting down.
    pub fn close_all(&self) {
        self.known.lock().values().for_each(HostState::close);
    }

    /// Returns the hosts that are or were connected to this controller.
    pub fn known(&self) -> Vec<u64> {
        self.known.lock().keys().copied().collect()
    }

    /// Evicts a host that was removed from the cluster. If its agent still runs, it registers as a new host.
    pub fn remove(&self, host: u64) {
        if let Some(state) = self.known.lock().remove(&host) {
            state.close();
        }
    }

    /// Returns the hosts that are connected to this controller.
    pub fn connected(&self) -> Vec<u64> {
        let hosts = self.known.lock();
        let connected = hosts.iter().filter(|(_, state)| state.connection.is_ok());
        connected.map(|(host, _)| *host).collect()
    }

    /// Whether a host is connected to this controller.
    pub fn is_connected(&self, host: u64) -> bool {
        self.known
            .lock()
            .get(&host)
            .is_some_and(|state| state.connection.is_ok())
    }

    /// Whether a host has had no connection for at least [`RECONNECT_GRACE`].
    pub fn is_unreachable(&self, host: u64) -> bool {
        let since = match self.known.lock().get(&host) {
            Some(HostState {
                connection: Ok(_), ..
            }) => return false,
            Some(HostState {
                connection: Err(since),
                ..
            }) => *since,
            None => self.started_at,
        };
        since.elapsed() >= RECONNECT_GRACE
    }

    /// Stores a host's status report for one service. Returns whether it is routine: only positions have advanced.
    pub fn record_report(&self, host: u64, report: v1::HostFacts) -> bool {
        let mut hosts = self.known.lock();
        let Some(state) = hosts.get_mut(&host) else {
            return false;
        };
        let space = report.space;
        if report.partial {
            return state
                .reports
                .get_mut(&space)
                .is_some_and(|known| known.update(report));
        }
        let content = |state: &HostState| Some(state.reports.get(&space)?.content.clone());
        let before = content(state);
        state.record(report);
        let both = content(state).zip(before);
        both.is_some_and(|(after, before)| after != before && after.has_only_advanced(&before))
    }

    /// Counts the resources in a report about another cluster's service.
    pub fn record_foreign_report(&self, host: u64, report: v1::HostFacts) {
        if let Some(state) = self.known.lock().get_mut(&host) {
            let space = report.space;
            state.forget(space);
            let usage = ServiceReport::new(report).usage;
            state.total.add(&usage);
            state.foreign.insert(space, usage);
        }
    }

    /// Records that a message has arrived from a host. Returns whether it is a hello with other drivers' errors.
    pub fn record_message(&self, host: u64, hello: Option<&v1::HostHello>) -> bool {
        let mut hosts = self.known.lock();
        let Some(state) = hosts.get_mut(&host) else {
            return false;
        };
        state.last_message_at = Instant::now();
        let Some(hello) = hello else { return false };
        state.hello.utilization = hello.utilization.or(state.hello.utilization);
        std::mem::replace(&mut state.hello.driver_errors, hello.driver_errors.clone()) != hello.driver_errors
    }

    /// Returns a host's status for `Sites.List`.
    pub fn describe(&self, host: &Host) -> v1::SiteHost {
        let reachable = !self.is_unreachable(host.id);
        let hosts = self.known.lock();
        let state = hosts.get(&host.id);
        v1::SiteHost {
            id: host.id,
            name: host.name.clone(),
            reachable: reachable && state.is_some(),
            status_age_ms: state.map(|state| state.last_message_at.elapsed().as_millis() as u64),
            instances: state.map_or(0, |state| state.total.running as u32),
            utilization: state.and_then(|state| state.hello.utilization),
            kubernetes: state.is_some_and(|state| state.hello.drivers == [KUBERNETES_DRIVER]),
        }
    }

    /// Returns the number of instances that a host reports, across all services.
    pub fn instances_on(&self, host: u64) -> usize {
        let hosts = self.known.lock();
        let reported = hosts
            .get(&host)
            .into_iter()
            .flat_map(|state| state.reports.values());
        reported.map(|reported| reported.content.instances.len()).sum()
    }

    /// Returns the CPU and the memory that a host's instances reserve, and their number by key space id.
    pub fn usage(&self, host: u64) -> (u64, u64, Vec<(u32, usize)>) {
        let hosts = self.known.lock();
        let Some(HostState { total, reports, .. }) = hosts.get(&host) else {
            return Default::default();
        };
        let counts = reports
            .iter()
            .map(|(space, report)| (*space, report.content.instances.len()));
        (total.cpu_milli, total.memory_bytes, counts.collect())
    }

    /// Returns the planner's observed state of each host in the cluster map, with its report on one service.
    pub fn observe(&self, map: &[Host], service: u32) -> BTreeMap<u64, ObservedHost> {
        let hosts = map.iter().map(|host| (host.id, self.observe_host(host, service)));
        hosts.collect()
    }

    /// Like [`Hosts::observe`], with what the hosts inherit from their sites.
    pub fn observe_sites(&self, map: &ClusterMap, service: u32) -> BTreeMap<u64, ObservedHost> {
        let mut hosts = self.observe(&map.hosts, service);
        join_sites(&map.sites, &mut hosts);
        // Only now, because failed engines do not mean that a site is cut off.
        for host in hosts
            .values_mut()
            .filter(|host| !host.report.driver_error.is_empty())
        {
            host.unreachable = true;
            host.silent_ms = host.silent_ms.max(DRIVER_SILENCE_MS);
        }
        hosts
    }

    /// Like [`Hosts::observe_sites`], and finds the services that the placement rules of `spec` name.
    pub fn observe_service(
        &self,
        core: &Core,
        space: &KeySpace,
        spec: Option<&Spec>,
    ) -> BTreeMap<u64, ObservedHost> {
        let map = core.map();
        let mut hosts = self.observe_sites(&map, space.id.0);
        if let Some(allowances) = map.allowances(crate::service_name(space).0) {
            for host in hosts.values_mut() {
                host.is_forbidden = !allowances.allows_site(host.site_name());
            }
        }
        let components = spec.iter().flat_map(|spec| &spec.components);
        let rules = components
            .map(|component| &component.spec)
            .chain(spec)
            .map(|part| &part.placement);
        let names: BTreeSet<&String> = rules
            .flat_map(|rule| rule.colocate_with.iter().chain(&rule.separate_from))
            .collect();
        for name in names {
            let Ok(neighbor) = core.key_space(&service_space(crate::service_name(space).0, name)) else {
                continue;
            };
            let known = self.known.lock();
            for (id, host) in &mut hosts {
                let report = known.get(id).and_then(|state| state.reports.get(&neighbor.id.0));
                if report.is_some_and(|report| report.usage.running > 0) {
                    host.neighbors.insert(name.clone());
                }
            }
        }
        hosts
    }

    fn observe_host(&self, host: &Host, service: u32) -> ObservedHost {
        let unreachable = self.is_unreachable(host.id);
        let registered = ObservedHost {
            name: host.name.clone(),
            labels: host.labels.clone(),
            free_cpu_milli: host.cpu_milli,
            free_memory_bytes: host.memory_bytes,
            unreachable,
            draining: host.leaving,
            ..ObservedHost::default()
        };
        let hosts = self.known.lock();
        let Some(state) = hosts.get(&host.id) else {
            return ObservedHost {
                reachability_unknown: !unreachable,
                ..registered
            };
        };
        let used = &state.total;
        let report = state.reports.get(&service);
        let free = |(kind, count): (&String, &u32)| {
            (
                kind.clone(),
                count.saturating_sub(used.devices.get(kind).copied().unwrap_or(0)),
            )
        };
        ObservedHost {
            free_cpu_milli: host.cpu_milli.saturating_sub(used.cpu_milli),
            free_memory_bytes: host.memory_bytes.saturating_sub(used.memory_bytes),
            starting: used.starting,
            stopping: used.stopping,
            silent_ms: state
                .silent_since
                .map_or(0, |since| (since.elapsed().as_millis() as u64).max(1)),
            agent_exited: state.has_exited,
            legacy: state.hello.protocol == 0,
            ignores_secrets: state.hello.protocol < 2,
            lacks_protocol_4: state.hello.protocol < 4,
            lacks_protocol_5: state.hello.protocol < 5,
            drivers: state.hello.drivers.clone(),
            driver_errors: state.hello.driver_errors.clone(),
            ports: used.ports.keys().copied().collect(),
            free_devices: state.hello.devices.iter().map(free).collect(),
            report: report
                .map_or(&self.empty_report, |report| &report.content)
                .clone(),
            other_instances: used.running - report.map_or(0, |report| report.usage.running),
            utilization: state.hello.utilization.map(|used| Utilization {
                cpu: used.cpu_percent,
                memory: used.memory_percent,
                disk: used.disk_percent,
            }),
            just_connected: state
                .returned_at
                .is_some_and(|at| at.elapsed() < SITE_RETURN_GRACE),
            ..registered
        }
    }

    /// Returns the hello of a host that is or was connected to this controller.
    pub fn hello(&self, host: u64) -> Option<v1::HostHello> {
        Some(self.known.lock().get(&host)?.hello.clone())
    }

    /// Returns a host's latest report on a service.
    pub fn report(&self, host: u64, service: u32) -> Option<Arc<HostReport>> {
        Some(
            self.known
                .lock()
                .get(&host)?
                .reports
                .get(&service)?
                .content
                .clone(),
        )
    }

    /// Records that a connection's heartbeats have been missing for `overdue`, or with `None` that they have
    /// resumed. Returns the services that the host reports.
    pub fn set_silent(
        &self,
        host: u64,
        connection: &Arc<HostConnection>,
        overdue: Option<Duration>,
    ) -> Vec<u32> {
        let mut hosts = self.known.lock();
        let Some(state) = hosts.get_mut(&host).filter(|state| state.is_on(connection)) else {
            return Vec::new();
        };
        // Counted back from now, so that a pause of this process does not count against the host.
        let now = Instant::now();
        state.silent_since = overdue.map(|overdue| now.checked_sub(overdue).unwrap_or(now));
        state.reports.keys().copied().collect()
    }

    /// Returns the observed state of a service's instances, each as reported by its assigned host.
    pub fn instances(&self, service: u32, instances: &[Instance]) -> BTreeMap<u64, ObservedInstance> {
        let hosts = self.known.lock();
        let lookup = |instance: &Instance| {
            let reported = hosts.get(&instance.host)?.reports.get(&service)?;
            Some((instance.id, reported.content.instances.get(&instance.id)?.clone()))
        };
        instances.iter().filter_map(lookup).collect()
    }

    /// Returns the hosts that report instances or directories of a service.
    pub fn hosts_with(&self, service: u32) -> BTreeSet<u64> {
        let hosts = self.known.lock();
        let matching = hosts
            .iter()
            .filter(|(_, state)| state.reports.contains_key(&service));
        matching.map(|(host, _)| *host).collect()
    }

    /// Returns the connection of a host that reports this instance. With `only`, no other host is considered.
    pub fn connection_for_instance(
        &self,
        service: u32,
        instance: u64,
        only: Option<u64>,
    ) -> Option<Arc<HostConnection>> {
        let hosts = self.known.lock();
        let has = |state: &&HostState| {
            let reported = state.reports.get(&service);
            reported.is_some_and(|reported| reported.content.instances.contains_key(&instance))
        };
        hosts
            .iter()
            .filter_map(|(host, state)| only.is_none_or(|only| only == *host).then_some(state))
            .filter(has)
            .find_map(|state| state.connection.as_ref().ok().cloned())
    }

    /// Returns a host's connection, if it is connected.
    pub fn connection(&self, host: u64) -> Option<Arc<HostConnection>> {
        self.known.lock().get(&host)?.connection.as_ref().ok().cloned()
    }
}

impl HostState {
    fn forget(&mut self, space: u32) {
        let own = self.reports.remove(&space).map(|before| before.usage);
        for usage in own.into_iter().chain(self.foreign.remove(&space)) {
            self.total.subtract(&usage);
        }
    }

    fn record(&mut self, report: v1::HostFacts) {
        self.forget(report.space);
        if !report.instances.is_empty() || !report.directories.is_empty() || !report.erased.is_empty() {
            let space = report.space;
            let reported = ServiceReport::new(report);
            self.total.add(&reported.usage);
            self.reports.insert(space, reported);
        }
    }

    fn is_on(&self, connection: &Arc<HostConnection>) -> bool {
        self.connection
            .as_ref()
            .is_ok_and(|current| Arc::ptr_eq(current, connection))
    }

    fn close(&self) {
        if let Ok(connection) = &self.connection {
            connection.close();
        }
    }
}

#[cfg(test)]
mod tests;
