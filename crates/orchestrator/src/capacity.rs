//! Missing capacity: the instances of a service that another host would let start, and what that host needs.
//!
//! The metrics and `Scheduling.Capacity` both derive it from the records, in two steps. [`pending_instances`] needs
//! only the service, so a reconcile pass can keep its result. [`ClosedSites`] then removes the sites that take no
//! instance of any service, which changes without a pass over this one.

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::{ClusterMap, SITE_LABEL};
use proto::v1;
use service_machine::policy::{KUBERNETES_DRIVER, SiteShare};
use service_machine::{Instance, InstanceIntent, InstanceState, ServiceRecords, Spec};

use crate::reconciler::hosts::Hosts;

/// Whether the planner has looked for a host for the instance, and found none.
pub(crate) fn is_unplaceable(instance: &Instance) -> bool {
    instance.state() == InstanceState::Pending
        && instance.intent() == InstanceIntent::Same
        && (instance.unplaceable || has_unplaceable_text(instance))
}

/// In a record from before cluster version 14, the only evidence is the text, whose wording those versions fix. An instance that
/// has had a host also keeps a text during its backoff, and while it waits for its volume.
fn has_unplaceable_text(instance: &Instance) -> bool {
    let text = &instance.text;
    if instance.assigned_host().is_none() {
        !text.is_empty() && !text.starts_with("waiting for ")
    } else {
        text.starts_with("no host ")
    }
}

/// What determines the needs of an instance, apart from its service's records.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Shape<'a> {
    component: &'a str,
    version: u64,
    site: Option<&'a str>,
    /// Set if the ordinal has overrides.
    ordinal: Option<u32>,
}

/// Groups a service's unplaceable instances by their needs. The result lacks the namespace and the service's name.
pub(crate) fn pending_instances(records: &ServiceRecords) -> Vec<v1::PendingInstances> {
    group_by_needs(
        records,
        records.instances.iter().filter(|found| is_unplaceable(found)),
    )
}

/// Like [`pending_instances`], for a caller that knows which instances are unplaceable.
pub(crate) fn group_by_needs<'a>(
    records: &'a ServiceRecords,
    unplaceable: impl Iterator<Item = &'a Instance>,
) -> Vec<v1::PendingInstances> {
    let Some(root) = records.spec() else {
        return Vec::new();
    };
    let mut shapes: BTreeMap<Shape<'_>, Option<v1::PendingInstances>> = BTreeMap::new();
    for instance in unplaceable {
        let own = records.part(instance.version, &instance.component);
        let Some(spec) = own.or_else(|| root.part(&instance.component)) else {
            continue;
        };
        let has_overrides = spec.overrides_for(instance.ordinal).next().is_some();
        let shape = Shape {
            component: &instance.component,
            version: instance.version,
            site: root.site_of_ordinal(instance.ordinal),
            ordinal: has_overrides.then_some(instance.ordinal),
        };
        let entry = shapes.entry(shape);
        if let Some(pending) = entry.or_insert_with(|| needs(records, root, spec, instance)) {
            pending.count += 1;
        }
    }
    let mut merged: Vec<v1::PendingInstances> = Vec::new();
    for pending in shapes.into_values().flatten() {
        match merged.iter_mut().find(|other| has_same_needs(other, &pending)) {
            Some(other) => other.count += pending.count,
            None => merged.push(pending),
        }
    }
    merged
}

fn has_same_needs(first: &v1::PendingInstances, second: &v1::PendingInstances) -> bool {
    *first
        == v1::PendingInstances {
            count: first.count,
            reason: first.reason.clone(),
            ..second.clone()
        }
}

/// What a host needs for the instance, with a count of 0. Returns `None` if the service's own limits rule out every
/// site.
fn needs(
    records: &ServiceRecords,
    root: &Spec,
    spec: &Spec,
    instance: &Instance,
) -> Option<v1::PendingInstances> {
    let launch = spec.launch_for(instance.ordinal);
    let mut labels = spec.placement.labels.clone();
    for entry in spec.overrides_for(instance.ordinal) {
        labels.extend(entry.labels.clone());
    }
    let labelled_site = labels.get(SITE_LABEL);
    let sites = if root.sites.is_empty() {
        Vec::from_iter(labelled_site.cloned())
    } else {
        let bound = root.site_of_ordinal(instance.ordinal);
        let helps = |share: &&SiteShare| {
            bound.is_none_or(|site| site == share.name)
                && labelled_site.is_none_or(|site| *site == share.name)
                && is_below_maximum(records, share)
        };
        let helping = root.sites.iter().filter(helps);
        helping.map(|share| share.name.clone()).collect()
    };
    if sites.is_empty() && !root.sites.is_empty() {
        return None;
    }
    let is_only_an_image =
        launch.kubernetes.is_some() && launch.command.is_empty() && launch.driver == "exec";
    let driver = if is_only_an_image {
        KUBERNETES_DRIVER
    } else {
        &launch.driver
    };
    let ports = launch.ports.iter().map(|port| port.port);
    Some(v1::PendingInstances {
        component: instance.component.clone(),
        cpu_milli: launch.cpu_milli,
        memory_bytes: launch.memory_bytes,
        devices: launch.devices.clone(),
        labels,
        sites,
        driver: driver.to_owned(),
        ports: ports.filter(|port| *port != 0).collect(),
        anti_affinity: spec.placement.anti_affinity.clone(),
        preemptible: spec.placement.preemptible.is_some(),
        reason: instance.text.clone(),
        ..v1::PendingInstances::default()
    })
}

fn is_below_maximum(records: &ServiceRecords, share: &SiteShare) -> bool {
    let is_placed_there = |instance: &&Instance| {
        instance.site == share.name
            && instance.state() != InstanceState::Pending
            && instance.holds_ordinal()
            && !instance.moving
    };
    let placed = || records.instances.iter().filter(is_placed_there).count();
    share.max.is_none_or(|max| placed() < max as usize)
}

/// The sites in which a new host would get no instance, because they are draining or at their capacity.
pub(crate) struct ClosedSites(BTreeSet<String>);

impl ClosedSites {
    pub(crate) fn new(map: &ClusterMap, hosts: &Hosts) -> ClosedSites {
        let running = |site: &str| -> u32 {
            let members = map.hosts.iter().filter(|host| host.site() == site);
            members.map(|host| hosts.describe(host).instances).sum()
        };
        let closed = map
            .sites
            .iter()
            .filter(|site| site.draining || (site.capacity != 0 && running(&site.name) >= site.capacity));
        ClosedSites(closed.map(|site| site.name.clone()).collect())
    }

    /// Removes the closed sites from those of `pending`. Returns `None` if it had no other.
    pub(crate) fn exclude_from(&self, mut pending: v1::PendingInstances) -> Option<v1::PendingInstances> {
        let is_anywhere = pending.sites.is_empty();
        pending.sites.retain(|site| !self.0.contains(site));
        (is_anywhere || !pending.sites.is_empty()).then_some(pending)
    }
}

/// The hosts that have an instance of the service, are about to get one, or keep a volume that is not released.
pub(crate) fn occupied_hosts(records: &ServiceRecords) -> BTreeSet<u64> {
    let instances = records.instances.iter();
    let assigned = instances.flat_map(|instance| [instance.host, instance.destination]);
    let retained = records.volumes.iter().filter(|volume| !volume.released);
    assigned.chain(retained.map(|volume| volume.id.host)).collect()
}

#[cfg(test)]
mod tests;
