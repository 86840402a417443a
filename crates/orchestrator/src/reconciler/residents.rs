//! Finds a service's instances by their host, without visiting the others.

use std::collections::BTreeSet;

use service_machine::{Instance, ServiceRecords};

use crate::capacity::is_unplaceable;

/// An index of the instances in a service's records.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Residents {
    /// Pairs of a host and an instance.
    pairs: BTreeSet<(u64, u64)>,
    /// The instances for which no host was found.
    unplaceable: BTreeSet<u64>,
}

impl Residents {
    pub(super) fn of(records: &ServiceRecords) -> Residents {
        let mut residents = Residents::default();
        records
            .instances
            .iter()
            .for_each(|instance| residents.insert(instance));
        residents
    }

    pub(super) fn insert(&mut self, instance: &Instance) {
        self.pairs.insert((instance.host, instance.id));
        self.unplaceable
            .extend(is_unplaceable(instance).then_some(instance.id));
    }

    pub(super) fn remove(&mut self, instance: &Instance) {
        self.pairs.remove(&(instance.host, instance.id));
        self.unplaceable.remove(&instance.id);
    }

    /// The instances on a host, by id.
    pub(super) fn on<'a>(
        &self,
        records: &'a ServiceRecords,
        host: u64,
    ) -> impl Iterator<Item = &'a Instance> {
        let pairs = self.pairs.range((host, 0)..=(host, u64::MAX));
        pairs.filter_map(|(_, id)| records.instance(*id))
    }

    pub(super) fn unplaceable<'a>(&self, records: &'a ServiceRecords) -> impl Iterator<Item = &'a Instance> {
        self.unplaceable.iter().filter_map(|id| records.instance(*id))
    }

    /// Whether a host has an instance or a volume.
    pub(super) fn uses(&self, records: &ServiceRecords, host: u64) -> bool {
        self.on(records, host).next().is_some() || records.volumes.iter().any(|volume| volume.id.host == host)
    }
}
