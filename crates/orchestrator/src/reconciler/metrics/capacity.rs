//! The gauges of missing capacity and of idle hosts.

use std::collections::BTreeMap;

use node::{Core, MetricsPage};
use proto::v1;
use types::PartitionId;

use crate::capacity::ClosedSites;
use crate::reconciler::hosts::{Hosts, Occupancy};

/// The kind of host that some instances need: the labels of a series.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct HostKind {
    sites: String,
    labels: String,
}

impl HostKind {
    fn new(pending: &v1::PendingInstances) -> HostKind {
        let pairs = pending.labels.iter();
        let pairs: Vec<String> = pairs.map(|(name, value)| format!("{name}={value}")).collect();
        HostKind {
            sites: printable(&pending.sites.join(",")),
            labels: printable(&pairs.join(",")),
        }
    }
}

/// The sum of what the instances of one [`HostKind`] need.
#[derive(Default)]
struct Demand {
    instances: f64,
    cpu_cores: f64,
    memory_bytes: f64,
    devices: BTreeMap<String, f64>,
}

impl Demand {
    fn add(&mut self, pending: &v1::PendingInstances) {
        let count = f64::from(pending.count);
        self.instances += count;
        self.cpu_cores += count * pending.cpu_milli as f64 / 1000.0;
        self.memory_bytes += count * pending.memory_bytes as f64;
        for (kind, devices) in &pending.devices {
            *self.devices.entry(printable(kind)).or_default() += count * f64::from(*devices);
        }
    }
}

/// Replaces the characters that [`MetricsPage::sample`] does not accept.
fn printable(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?")
}

/// Writes what the services that this node leads lack.
pub(super) fn write_pending<'a>(
    core: &Core,
    hosts: &Hosts,
    pending: impl Iterator<Item = &'a v1::PendingInstances>,
    page: &mut MetricsPage,
) {
    let map = core.map();
    let closed = ClosedSites::new(&map, hosts);
    // One series always exists, so that a sum is absent only if nothing was scraped.
    let mut demands = BTreeMap::from([(HostKind::default(), Demand::default())]);
    for pending in pending.filter_map(|pending| closed.exclude_from(pending.clone())) {
        demands.entry(HostKind::new(&pending)).or_default().add(&pending);
    }
    let mut gauge = |name: &str, help: &str, value: fn(&Demand) -> f64| {
        page.describe(name, "gauge", help);
        for (kind, demand) in &demands {
            page.sample(
                name,
                &[("sites", &kind.sites), ("labels", &kind.labels)],
                value(demand),
            );
        }
    };
    let help = "Instances that are pending for lack of a host, in the services that this node leads";
    gauge("holdfast_unplaceable_instances", help, |demand| demand.instances);
    let help = "CPU that the unplaceable instances need";
    gauge("holdfast_unplaceable_cpu_cores", help, |demand| demand.cpu_cores);
    let help = "Memory that the unplaceable instances need";
    gauge("holdfast_unplaceable_memory_bytes", help, |demand| {
        demand.memory_bytes
    });
    let name = "holdfast_unplaceable_devices";
    page.describe(name, "gauge", "Devices that the unplaceable instances need");
    for (kind, demand) in &demands {
        for (device, count) in &demand.devices {
            let labels = [
                ("sites", kind.sites.as_str()),
                ("labels", &kind.labels),
                ("kind", device),
            ];
            page.sample(name, &labels, *count);
        }
    }
    let partitions = map.partitions.iter().map(|partition| PartitionId(partition.id));
    let leaderless = partitions.filter(|partition| !core.has_leader(*partition));
    let help = "Partitions without a leader, whose unplaceable instances no node counts";
    page.gauge(
        "holdfast_capacity_unknown_partitions",
        help,
        leaderless.count() as f64,
    );
}

/// Writes the number of hosts in each site that report nothing to this node.
pub(super) fn write_idle(core: &Core, hosts: &Hosts, page: &mut MetricsPage) {
    let mut idle = BTreeMap::from([(String::new(), 0.0)]);
    for host in &core.map().hosts {
        let count = idle.entry(printable(host.site())).or_default();
        if hosts.occupancy(host.id) == Occupancy::Empty {
            *count += 1.0;
        }
    }
    let help = "Hosts that are connected to this node and report neither an instance nor a volume";
    page.describe("holdfast_idle_hosts", "gauge", help);
    for (site, count) in &idle {
        page.sample("holdfast_idle_hosts", &[("site", site)], *count);
    }
}
