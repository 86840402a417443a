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
mod index;
mod occupancy;
mod report;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use machine::record::meta::Host;
use parking_lot::Mutex;
use planner::services::{HostReport, ObservedInstance};
use proto::v1;
use service_machine::Instance;
use service_machine::policy::KUBERNETES_DRIVER;
use tokio::time::Instant;

pub use connection::{HostConnection, PendingSession};
pub use index::HostChanges;
use index::ReportIndex;
pub use occupancy::Occupancy;
pub use report::wire_action;
use report::{ServiceReport, Usage};
use view::SharedRoster;

/// How long a host may be disconnected before it counts as unreachable. Broken streams reconnect sooner.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(5);

/// This controller's view of the hosts. Its locks are taken in the order of their fields.
pub struct Hosts {
    started_at: Instant,
    roster: Mutex<Option<SharedRoster>>,
    known: Mutex<BTreeMap<u64, HostState>>,
    /// It is updated while `known` is locked.
    index: Mutex<ReportIndex>,
    /// Incremented, while `known` is locked, whenever a host connects, disconnects or is removed.
    connection_changes: AtomicU64,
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
    /// The sum over all reports.
    total: Usage,
}

impl Default for Hosts {
    fn default() -> Hosts {
        Hosts {
            started_at: Instant::now(),
            roster: Mutex::default(),
            known: Mutex::default(),
            index: Mutex::default(),
            connection_changes: AtomicU64::default(),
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
        let mut hosts = self.known.lock();
        let old = hosts.insert(host, state);
        self.discard(host, old);
        self.index.lock().connect(host);
        connection
    }

    /// Closes the connection of a state that has been replaced or removed, and drops its reports.
    fn discard(&self, host: u64, old: Option<HostState>) {
        self.connection_changes.fetch_add(1, Ordering::SeqCst);
        let Some(old) = old else { return };
        old.close();
        let mut index = self.index.lock();
        for (service, report) in &old.reports {
            index.replace(*service, host, Some(&report.content), None);
        }
    }

    /// Closes a connection. Marks the host as disconnected unless it has already reconnected.
    pub fn disconnect(&self, host: u64, connection: &Arc<HostConnection>) {
        connection.close();
        let mut hosts = self.known.lock();
        if let Some(state) = hosts.get_mut(&host).filter(|state| state.is_on(connection)) {
            state.has_exited = state.silent_since.is_none();
            state.connection = Err(*state.silent_since.get_or_insert_with(Instant::now));
            self.connection_changes.fetch_add(1, Ordering::SeqCst);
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
        let mut hosts = self.known.lock();
        self.discard(host, hosts.remove(&host));
    }

    /// Returns the hosts that are connected to this controller.
    pub fn connected(&self) -> Vec<u64> {
        let hosts = self.known.lock();
        let connected = hosts.iter().filter(|(_, state)| state.connection.is_ok());
        connected.map(|(host, _)| *host).collect()
    }

    /// Whether a host has had no connection for at least [`RECONNECT_GRACE`].
    pub fn is_unreachable(&self, host: u64) -> bool {
        let since = self.disconnected_at(self.known.lock().get(&host));
        since.is_some_and(|since| since.elapsed() >= RECONNECT_GRACE)
    }

    fn disconnected_at(&self, state: Option<&HostState>) -> Option<Instant> {
        state.map_or(Some(self.started_at), |state| {
            state.connection.as_ref().err().copied()
        })
    }

    /// Stores a host's status report for one service. Returns whether it is routine: only positions have advanced.
    pub fn record_report(&self, host: u64, report: v1::HostFacts) -> bool {
        let mut hosts = self.known.lock();
        let Some(state) = hosts.get_mut(&host) else {
            return false;
        };
        let space = report.space;
        let mut index = self.index.lock();
        if report.partial {
            let Some(known) = state.reports.get_mut(&space) else {
                return false;
            };
            let reported = report.positions.len() + report.instances.len();
            let changed = known.update(report);
            if let Some(changes) = index.changes.get_mut(&space) {
                changes.reported.instances.extend(&changed);
                changes
                    .reported
                    .advanced
                    .extend((reported > changed.len()).then_some(host));
            }
            return changed.is_empty();
        }
        let content = |state: &HostState| Some(state.reports.get(&space)?.content.clone());
        let before = content(state);
        state.record(report);
        let after = content(state);
        index.replace(space, host, before.as_deref(), after.as_deref());
        let both = after.zip(before);
        both.is_some_and(|(after, before)| after != before && after.has_only_advanced(&before))
    }

    /// Counts the resources in a report about another cluster's service.
    pub fn record_foreign_report(&self, host: u64, report: v1::HostFacts) {
        if let Some(state) = self.known.lock().get_mut(&host) {
            let space = report.space;
            if let Some(own) = state.reports.get(&space) {
                self.index.lock().replace(space, host, Some(&own.content), None);
            }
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

    /// Returns what has happened since the last call for this service, and collects that from now on. Call it before
    /// reading the reports, so that no change is missed.
    pub fn take_changes(&self, service: u32) -> HostChanges {
        std::mem::take(self.index.lock().changes.entry(service).or_default())
    }

    /// Stops collecting changes for a service.
    pub fn stop_tracking(&self, service: u32) {
        self.index.lock().changes.remove(&service);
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
        self.index.lock().silence_changes.insert(host);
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
        self.index.lock().reporting(service).collect()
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
