//! The hosts as one pass over one service sees them.
//!
//! A cluster has thousands of hosts, and most passes concern a few. What changes rarely is in a [`Roster`] that all services
//! share. The rest, such as a host's report and its free capacity, is read from a [`HostSource`] when the pass first looks at
//! that host, and then stays the same until the pass ends.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use service_machine::spec::Placement;

use super::shortlist::Shortlist;
use super::{HostReport, ObservedHost};

/// The registered hosts, with at least their labels, sites and reachability.
#[derive(Debug, Clone, Default)]
pub struct Roster {
    /// Sorted.
    ids: Vec<u64>,
    /// Successive rosters share the hosts that have not changed.
    hosts: Vec<Arc<ObservedHost>>,
    draining: Vec<u64>,
    has_sites: bool,
    has_unknown: bool,
}

/// Completes the hosts of a [`Roster`] for one service.
pub trait HostSource: Send + Sync {
    /// Fills in what the roster lacks.
    fn complete(&self, id: u64, host: &mut ObservedHost);
    /// The hosts that report a retained directory of the service, in ascending order.
    fn retaining(&self) -> Vec<u64>;
    /// Whether a report has changed since the [`ReportChanges`] for this pass were taken.
    fn has_newer_reports(&self) -> bool;
}

/// How the reports on a service have changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportChanges {
    /// The instances whose report differs in more than a routine advance of its position.
    pub instances: BTreeSet<u64>,
    /// The hosts with such a routine advance.
    pub advanced: BTreeSet<u64>,
    /// The hosts whose driver has failed or recovered.
    pub hosts: BTreeSet<u64>,
}

/// The instances of a service with components on each host.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostLoads {
    by_host: BTreeMap<u64, Load>,
    shortlists: Vec<Shortlist>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Load {
    instances: usize,
    /// Those that the host has not launched yet, so that its own count of starts lacks them.
    provisioning: usize,
}

/// The registered hosts, by id.
#[derive(Clone, Default)]
pub struct HostView {
    roster: Arc<Roster>,
    /// `None` if the roster is complete.
    source: Option<Arc<dyn HostSource>>,
    /// In the roster's order.
    observed: Vec<OnceCell<Box<ObservedHost>>>,
    /// See [`HostView::take_searched`].
    is_searched: Cell<bool>,
    /// The planner lends this for a pass.
    pub(crate) loads: HostLoads,
}

impl From<BTreeMap<u64, ObservedHost>> for Roster {
    fn from(hosts: BTreeMap<u64, ObservedHost>) -> Roster {
        let draining = hosts.iter().filter(|(_, host)| host.draining);
        Roster {
            ids: hosts.keys().copied().collect(),
            draining: draining.map(|(id, _)| *id).collect(),
            has_sites: hosts.values().any(|host| host.site.is_some()),
            has_unknown: hosts.values().any(|host| host.reachability_unknown),
            hosts: hosts.into_values().map(Arc::new).collect(),
        }
    }
}

impl Roster {
    /// The hosts, by id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &ObservedHost)> {
        self.ids.iter().copied().zip(self.hosts.iter().map(Arc::as_ref))
    }

    /// Changes how long a host has been silent.
    pub fn set_silence(&mut self, id: u64, silent_ms: u64) {
        if let Ok(index) = self.ids.binary_search(&id) {
            Arc::make_mut(&mut self.hosts[index]).silent_ms = silent_ms;
        }
    }

    /// The hosts that may differ from those of an `earlier` roster, each with its entry there.
    pub(crate) fn differences<'a>(
        &'a self,
        earlier: &'a Roster,
    ) -> impl Iterator<Item = (u64, Option<&'a ObservedHost>, &'a ObservedHost)> {
        let hosts = self.ids.iter().zip(&self.hosts).enumerate();
        let changed = hosts.filter(|(index, (_, host))| {
            earlier
                .hosts
                .get(*index)
                .is_none_or(|old| !Arc::ptr_eq(old, host))
        });
        changed.map(|(_, (id, host))| (*id, earlier.get(*id), host.as_ref()))
    }

    /// The hosts of an `earlier` roster that this one lacks.
    pub(crate) fn removed(&self, earlier: &Roster) -> Vec<u64> {
        let candidates = if self.ids == earlier.ids {
            &[][..]
        } else {
            &earlier.ids
        };
        candidates
            .iter()
            .copied()
            .filter(|id| self.get(*id).is_none())
            .collect()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&ObservedHost> {
        Some(&self.hosts[self.ids.binary_search(&id).ok()?])
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn draining(&self) -> &[u64] {
        &self.draining
    }

    /// Whether a host is in a registered site.
    pub(crate) fn has_sites(&self) -> bool {
        self.has_sites
    }

    /// Whether a host's reachability is unknown.
    pub(crate) fn has_unknown(&self) -> bool {
        self.has_unknown
    }
}

impl ReportChanges {
    /// Adds the differences between two reports of a host.
    pub fn compare(&mut self, host: u64, old: &HostReport, new: &HostReport) {
        self.hosts
            .extend((old.driver_error != new.driver_error).then_some(host));
        let removed = old.instances.keys().filter(|id| !new.instances.contains_key(id));
        self.instances.extend(removed);
        for (id, report) in &new.instances {
            match old.instances.get(id) {
                Some(previous) if report == previous => false,
                Some(previous) if report.has_only_advanced(previous) => self.advanced.insert(host),
                _ => self.instances.insert(*id),
            };
        }
    }
}

/// A view of hosts that have been observed completely.
impl From<BTreeMap<u64, ObservedHost>> for HostView {
    fn from(hosts: BTreeMap<u64, ObservedHost>) -> HostView {
        HostView::new(Arc::new(hosts.into()), None)
    }
}

impl HostView {
    /// Without a `source`, the roster has to be complete.
    pub fn new(roster: Arc<Roster>, source: Option<Arc<dyn HostSource>>) -> HostView {
        HostView {
            observed: vec![OnceCell::new(); roster.len()],
            roster,
            source,
            is_searched: Cell::default(),
            loads: HostLoads::default(),
        }
    }

    /// Looks up a host.
    pub fn get(&self, id: &u64) -> Option<&ObservedHost> {
        Some(self.at(self.roster.ids.binary_search(id).ok()?))
    }

    /// Whether a host is registered.
    pub fn contains_key(&self, id: &u64) -> bool {
        self.roster.ids.binary_search(id).is_ok()
    }

    /// All hosts. This costs as much as the cluster is large.
    pub fn iter(&self) -> impl Iterator<Item = (&u64, &ObservedHost)> + Clone {
        self.is_searched.set(true);
        let ids = self.roster.ids.iter().enumerate();
        ids.map(|(index, id)| (id, self.at(index)))
    }

    /// Observes all hosts.
    pub fn into_map(self) -> BTreeMap<u64, ObservedHost> {
        self.iter().map(|(id, host)| (*id, host.clone())).collect()
    }

    pub(crate) fn roster(&self) -> &Arc<Roster> {
        &self.roster
    }

    /// Whether anything has searched the hosts since the last call, so that another host could change its result.
    pub(crate) fn take_searched(&self) -> bool {
        self.is_searched.take()
    }

    /// Lets a pass deduct what it has planned.
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut ObservedHost> {
        let index = self.roster.ids.binary_search(&id).ok()?;
        self.at(index);
        self.observed[index].get_mut().map(Box::as_mut)
    }

    /// The hosts that may report a retained directory.
    pub(crate) fn retaining(&self) -> Vec<u64> {
        let source = self.source.as_ref();
        source.map_or_else(|| self.roster.ids.clone(), |source| source.retaining())
    }

    /// See [`HostSource::has_newer_reports`].
    pub(crate) fn has_newer_reports(&self) -> bool {
        self.source
            .as_ref()
            .is_some_and(|source| source.has_newer_reports())
    }

    /// Counts an instance on its host, or with a `change` of -1 no longer.
    pub(crate) fn add_load(&mut self, id: u64, is_provisioning: bool, change: isize) {
        let starts = if is_provisioning { change } else { 0 };
        let load = self.loads.by_host.entry(id).or_default();
        let before = load.instances;
        load.instances = before.saturating_add_signed(change);
        load.provisioning = load.provisioning.saturating_add_signed(starts);
        let after = load.instances;
        if after == 0 {
            self.loads.by_host.remove(&id);
        }
        for shortlist in &mut self.loads.shortlists {
            shortlist.move_host(id, before, after);
        }
        let index = self.roster.ids.binary_search(&id).ok();
        if let Some(host) = index.and_then(|index| self.observed[index].get_mut()) {
            host.load = host.load.saturating_add_signed(change);
            host.starting = host.starting.saturating_add_signed(starts);
        }
    }

    /// Orders the hosts by load for each of these placement rules, and for no others.
    pub(crate) fn prepare_shortlists<'a>(&mut self, rules: impl Iterator<Item = &'a Placement>) {
        let HostLoads { by_host, shortlists } = &mut self.loads;
        let load = |id: u64| by_host.get(&id).map_or(0, |load| load.instances);
        let new = rules.filter_map(|placement| Shortlist::new(placement, &self.roster, load));
        *shortlists = new.collect();
    }

    pub(super) fn shortlist(&self, placement: &Placement) -> Option<&Shortlist> {
        self.is_searched.set(true);
        let mut shortlists = self.loads.shortlists.iter();
        shortlists.find(|shortlist| shortlist.is_for(placement))
    }

    fn at(&self, index: usize) -> &ObservedHost {
        self.observed[index].get_or_init(|| {
            let id = self.roster.ids[index];
            let mut host = ObservedHost::clone(&self.roster.hosts[index]);
            if let Some(source) = &self.source {
                source.complete(id, &mut host);
            }
            let load = self.loads.by_host.get(&id).copied().unwrap_or_default();
            host.load += load.instances;
            host.starting += load.provisioning;
            Box::new(host)
        })
    }
}

impl std::ops::Index<&u64> for HostView {
    type Output = ObservedHost;

    fn index(&self, id: &u64) -> &ObservedHost {
        self.get(id).expect("the host is registered")
    }
}

impl std::fmt::Debug for HostView {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}
