//! Presents the hosts to the planner: a roster that all services share, and the rest host by host, on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use machine::record::meta::{Allowances, ClusterMap, Host, Site, service_space};
use node::{Core, KeySpace};
use planner::services::{HostSource, HostView, ObservedHost, Roster, Utilization, join_sites};
use service_machine::Spec;
use tokio::time::Instant;

use super::{HostState, Hosts, RECONNECT_GRACE};

/// How long the other hosts of a site that was cut off have to follow the first one that returns.
const SITE_RETURN_GRACE: Duration = Duration::from_secs(10);
/// How much longer that may take to end, so that a thousand hosts that have returned do not need a new roster each.
const SITE_RETURN_SLACK: Duration = Duration::from_secs(1);
/// How long a host counts as silent once its driver fails. It exceeds any timeout, because the agent has waited already.
const DRIVER_SILENCE_MS: u64 = u32::MAX as u64;

/// A roster, and what it was built from.
pub(super) struct SharedRoster {
    /// The latest map that is known to have these `hosts` and `sites`.
    map: Weak<ClusterMap>,
    hosts: Vec<Host>,
    sites: Vec<Site>,
    /// See [`Hosts::connection_changes`].
    connection_changes: u64,
    /// When the next grace period ends.
    expires_at: Option<Instant>,
    /// The hosts that are neither connected nor unreachable.
    reconnecting: Vec<u64>,
    roster: Arc<Roster>,
}

/// Completes the roster for one pass over one service.
struct ServiceSource {
    hosts: Arc<Hosts>,
    service: u32,
    /// The running instances of other services in each site that has a capacity.
    others: BTreeMap<String, usize>,
    allowances: Option<Allowances>,
    /// The services that the placement rules name, with their key space ids.
    neighbors: Vec<(String, u32)>,
}

impl Hosts {
    /// Returns the hosts in the cluster map, each with its report on one service.
    pub fn observe(self: &Arc<Hosts>, map: &Arc<ClusterMap>, service: u32) -> HostView {
        let (roster, source) = self.source(map, service);
        HostView::new(roster, Some(Arc::new(source)))
    }

    /// Like [`Hosts::observe`], with the sites that the service is allowed, and the services that the rules of `spec` name.
    pub fn observe_service(
        self: &Arc<Hosts>,
        core: &Core,
        space: &KeySpace,
        spec: Option<&Spec>,
    ) -> HostView {
        let map = core.map();
        let namespace = crate::service_name(space).0;
        let rules = spec.iter().flat_map(|spec| {
            let components = spec.components.iter().map(|component| &component.spec.placement);
            components.chain([&spec.placement])
        });
        let names: BTreeSet<&String> = rules
            .flat_map(|rule| rule.colocate_with.iter().chain(&rule.separate_from))
            .collect();
        let neighbors = names.into_iter().filter_map(|name| {
            let neighbor = core.key_space(&service_space(namespace, name)).ok()?;
            Some((name.clone(), neighbor.id.0))
        });
        let (roster, mut source) = self.source(&map, space.id.0);
        source.allowances = map.allowances(namespace).cloned();
        source.neighbors = neighbors.collect();
        HostView::new(roster, Some(Arc::new(source)))
    }

    /// The hosts that were neither connected nor unreachable when they were last observed.
    pub fn reconnecting(&self) -> Vec<u64> {
        let shared = self.roster.lock();
        shared
            .as_ref()
            .map(|shared| shared.reconnecting.clone())
            .unwrap_or_default()
    }

    fn source(self: &Arc<Hosts>, map: &Arc<ClusterMap>, service: u32) -> (Arc<Roster>, ServiceSource) {
        let roster = self.roster(map);
        let limited = map.sites.iter().filter(|site| site.capacity != 0);
        let mut others: BTreeMap<String, usize> = limited.map(|site| (site.name.clone(), 0)).collect();
        if !others.is_empty() {
            let known = self.known.lock();
            for (id, host) in roster.iter() {
                if let Some((count, state)) = others.get_mut(host.site_name()).zip(known.get(&id)) {
                    *count += state.other_instances(service);
                }
            }
        }
        let source = ServiceSource {
            hosts: self.clone(),
            service,
            others,
            allowances: None,
            neighbors: Vec::new(),
        };
        (roster, source)
    }

    fn roster(&self, map: &Arc<ClusterMap>) -> Arc<Roster> {
        let mut slot = self.roster.lock();
        let current = slot.take().filter(|shared| {
            let is_same_map = std::ptr::eq(shared.map.as_ptr(), Arc::as_ptr(map));
            shared.connection_changes == self.connection_changes.load(Ordering::SeqCst)
                && shared.expires_at.is_none_or(|at| Instant::now() < at)
                && (is_same_map || (shared.hosts == map.hosts && shared.sites == map.sites))
        });
        let shared = slot.insert(current.unwrap_or_else(|| self.build_roster(map)));
        shared.map = Arc::downgrade(map);
        // On a busy network that happens all the time, so it must not cost a new roster.
        let known = self.known.lock();
        let changed = std::mem::take(&mut self.index.lock().silence_changes);
        for id in changed {
            let silent_ms = known.get(&id).map_or(0, HostState::silent_ms);
            Arc::make_mut(&mut shared.roster).set_silence(id, silent_ms);
        }
        shared.roster.clone()
    }

    fn build_roster(&self, map: &ClusterMap) -> SharedRoster {
        let known = self.known.lock();
        let now = Instant::now();
        let mut expiries = Vec::new();
        let mut reconnecting = Vec::new();
        let mut hosts = BTreeMap::new();
        for host in &map.hosts {
            let state = known.get(&host.id);
            let unreachable_at = self.disconnected_at(state).map(|at| at + RECONNECT_GRACE);
            let unreachable = unreachable_at.is_some_and(|at| at <= now);
            if let Some(at) = unreachable_at.filter(|_| !unreachable) {
                reconnecting.push(host.id);
                expiries.push(at);
            }
            let settled_at = state.and_then(|state| Some(state.returned_at? + SITE_RETURN_GRACE));
            let settled_at = settled_at.filter(|at| *at > now);
            expiries.extend(settled_at.map(|at| at.max(now + SITE_RETURN_SLACK)));
            let observed = ObservedHost {
                name: host.name.clone(),
                labels: host.labels.clone(),
                free_cpu_milli: host.cpu_milli,
                free_memory_bytes: host.memory_bytes,
                draining: host.leaving,
                unreachable,
                reachability_unknown: state.is_none() && !unreachable,
                just_connected: settled_at.is_some(),
                report: self.empty_report.clone(),
                ..state.map(HostState::standing).unwrap_or_default()
            };
            hosts.insert(host.id, observed);
        }
        let connection_changes = self.connection_changes.load(Ordering::SeqCst);
        drop(known);
        join_sites(&map.sites, &mut hosts);
        SharedRoster {
            map: Weak::new(),
            hosts: map.hosts.clone(),
            sites: map.sites.clone(),
            connection_changes,
            expires_at: expiries.into_iter().min(),
            reconnecting,
            roster: Arc::new(hosts.into()),
        }
    }
}

impl HostState {
    fn silent_ms(&self) -> u64 {
        self.silent_since
            .map_or(0, |since| (since.elapsed().as_millis() as u64).max(1))
    }

    /// What changes only with the connection.
    fn standing(&self) -> ObservedHost {
        ObservedHost {
            silent_ms: self.silent_ms(),
            agent_exited: self.has_exited,
            drivers: self.hello.drivers.clone(),
            ..ObservedHost::default()
        }
    }

    /// The running instances of all services but one.
    fn other_instances(&self, service: u32) -> usize {
        self.total.running
            - self
                .reports
                .get(&service)
                .map_or(0, |report| report.usage.running)
    }

    /// Fills in what changes with the host's reports.
    fn complete(&self, service: u32, host: &mut ObservedHost) {
        let used = &self.total;
        host.free_cpu_milli = host.free_cpu_milli.saturating_sub(used.cpu_milli);
        host.free_memory_bytes = host.free_memory_bytes.saturating_sub(used.memory_bytes);
        for (kind, count) in &self.hello.devices {
            let free = count.saturating_sub(used.devices.get(kind).copied().unwrap_or(0));
            host.free_devices.insert(kind.clone(), free);
        }
        // Whether it is silent is left to the roster, whose changes the planner follows.
        if host.silent_ms > 0 {
            host.silent_ms = self.silent_ms().max(1);
        }
        host.starting = used.starting;
        host.stopping = used.stopping;
        host.ports = used.ports.keys().copied().collect();
        host.driver_errors = self.hello.driver_errors.clone();
        host.other_instances = self.other_instances(service);
        host.utilization = self.hello.utilization.map(|used| Utilization {
            cpu: used.cpu_percent,
            memory: used.memory_percent,
            disk: used.disk_percent,
        });
        if let Some(report) = self.reports.get(&service) {
            host.report = report.content.clone();
        }
    }
}

impl HostSource for ServiceSource {
    fn complete(&self, id: u64, host: &mut ObservedHost) {
        if let Some(state) = self.hosts.known.lock().get(&id) {
            state.complete(self.service, host);
            let runs = |service: &u32| {
                state
                    .reports
                    .get(service)
                    .is_some_and(|report| report.usage.running > 0)
            };
            let neighbors = self.neighbors.iter().filter(|(_, service)| runs(service));
            host.neighbors = neighbors.map(|(name, _)| name.clone()).collect();
        }
        // This is not in the roster, because failed engines do not mean that a site is cut off.
        if !host.report.driver_error.is_empty() {
            host.unreachable = true;
            host.silent_ms = host.silent_ms.max(DRIVER_SILENCE_MS);
        }
        let allowances = self.allowances.as_ref();
        host.is_forbidden = allowances.is_some_and(|allowances| !allowances.allows_site(host.site_name()));
        let others = self.others.get(host.site_name()).copied().unwrap_or(0);
        if let Some(room) = host.site.as_mut().and_then(|site| site.room.as_mut()) {
            *room = room.saturating_sub(others);
        }
    }

    fn retaining(&self) -> Vec<u64> {
        self.hosts.index.lock().retaining(self.service).collect()
    }

    fn has_newer_reports(&self) -> bool {
        let index = self.hosts.index.lock();
        let changes = index.changes.get(&self.service).map(|changes| &changes.reported);
        changes.is_some_and(|reported| !reported.instances.is_empty() || !reported.hosts.is_empty())
    }
}
