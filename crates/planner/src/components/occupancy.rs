//! Where the instances of a service with components are: on which hosts, and in which sites.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::{GroupId, Instance, InstanceState, ServiceRecords, Spec};

use crate::services::HostView;
use crate::services::sites::SiteCounts;

/// The sum of the groups' footprints. The [`HostView`] has each host's load.
#[derive(Debug, Default)]
pub(super) struct Occupancy {
    footprints: BTreeMap<GroupId, Footprint>,
    /// Pairs of a host and an instance.
    residents: BTreeSet<(u64, u64)>,
    pub(super) sites: SiteCounts,
}

#[derive(Debug, Default, PartialEq)]
struct Footprint {
    seats: Vec<Seat>,
    sites: SiteCounts,
}

#[derive(Debug, PartialEq)]
struct Seat {
    host: u64,
    instance: u64,
    is_provisioning: bool,
}

impl Occupancy {
    /// Replaces the footprint of a group by that of `instances`.
    pub(super) fn set<'a>(
        &mut self,
        id: &GroupId,
        instances: impl Iterator<Item = &'a Instance> + Clone,
        spec: &Spec,
        hosts: &mut HostView,
    ) {
        let placed = instances
            .clone()
            .filter(|instance| instance.assigned_host().is_some());
        let seats = placed.map(|instance| Seat {
            host: instance.host,
            instance: instance.id,
            is_provisioning: instance.state() == InstanceState::Provisioning,
        });
        let new = Footprint {
            seats: seats.collect(),
            sites: SiteCounts::new(spec, hosts, instances),
        };
        let old = self.footprints.remove(id).unwrap_or_default();
        for seat in old.seats.iter().filter(|seat| !new.seats.contains(seat)) {
            self.residents.remove(&(seat.host, seat.instance));
            hosts.add_load(seat.host, seat.is_provisioning, -1);
        }
        for seat in new.seats.iter().filter(|seat| !old.seats.contains(seat)) {
            self.residents.insert((seat.host, seat.instance));
            hosts.add_load(seat.host, seat.is_provisioning, 1);
        }
        self.sites.replace(&old.sites, &new.sites);
        if new != Footprint::default() {
            self.footprints.insert(id.clone(), new);
        }
    }

    /// The instances on a host.
    pub(super) fn on_host<'a>(
        &self,
        all: &'a ServiceRecords,
        host: u64,
    ) -> impl Iterator<Item = &'a Instance> {
        let residents = self.residents.range((host, 0)..=(host, u64::MAX));
        residents.filter_map(|(_, id)| all.instance(*id))
    }

    /// Whether this is what counting all instances gives.
    pub(super) fn matches(&self, all: &ServiceRecords, spec: &Spec, hosts: &HostView) -> bool {
        let placed = all
            .instances
            .iter()
            .filter(|instance| instance.assigned_host().is_some());
        let residents: BTreeSet<(u64, u64)> = placed.map(|instance| (instance.host, instance.id)).collect();
        let has_load = |(id, _): &(u64, u64)| {
            let host = hosts.get(id);
            host.is_none_or(|host| host.load == self.on_host(all, *id).count())
        };
        self.residents == residents
            && self.sites == SiteCounts::new(spec, hosts, &all.instances)
            && residents.iter().all(has_load)
    }
}
