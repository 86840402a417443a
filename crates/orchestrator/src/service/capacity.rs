//! `Scheduling.Capacity`: what is pending for lack of a host, and which hosts are idle.
//!
//! A host is idle only if the records and its own reports agree. The records know of instances that it has not been
//! sent yet, and the reports of directories that no record has.

use std::collections::BTreeSet;

use machine::record::meta::{ClusterMap, Host};
use node::{KeySpace, ServerError};
use proto::v1;
use service_machine::ServiceRecords;

use super::{Service, view};
use crate::capacity::{ClosedSites, occupied_hosts, pending_instances};
use crate::reconciler::hosts::Occupancy;
use crate::service_name;

/// What one service lacks and uses.
struct ServiceCapacity {
    pending: Vec<v1::PendingInstances>,
    occupied: BTreeSet<u64>,
}

impl ServiceCapacity {
    fn new(space: &KeySpace, records: &ServiceRecords) -> ServiceCapacity {
        let (namespace, service) = service_name(space);
        let mut pending = pending_instances(records);
        for entry in &mut pending {
            namespace.clone_into(&mut entry.namespace);
            service.clone_into(&mut entry.service);
        }
        ServiceCapacity {
            pending,
            occupied: occupied_hosts(records),
        }
    }
}

impl Service {
    /// Fails if any service cannot be read, because it may have instances on any host.
    pub(super) async fn read_capacity(&self) -> Result<v1::CapacityResponse, ServerError> {
        let spaces = view::service_spaces(&self.core, "").await?;
        // Taken first, so that a host whose drain the response shows was draining while the services were read.
        let map = self.core.map();
        let select = |space: &KeySpace, records: &ServiceRecords| vec![ServiceCapacity::new(space, records)];
        let services = self.collect(spaces, select).await?;
        let closed = ClosedSites::new(&map, &self.services.hosts);
        let mut response = v1::CapacityResponse::default();
        let mut occupied = BTreeSet::new();
        for service in services {
            let pending = service.pending.into_iter();
            response
                .pending
                .extend(pending.filter_map(|entry| closed.exclude_from(entry)));
            occupied.extend(service.occupied);
        }
        for host in map.hosts.iter().filter(|host| !occupied.contains(&host.id)) {
            match self.services.hosts.occupancy(host.id) {
                Occupancy::Empty => response.idle.push(idle_host(&map, host)),
                Occupancy::Unknown => response.unknown_hosts.push(host.name.clone()),
                Occupancy::InUse => {}
            }
        }
        response
            .pending
            .sort_by(|a, b| (&a.namespace, &a.service).cmp(&(&b.namespace, &b.service)));
        response.idle.sort_by(|a, b| a.name.cmp(&b.name));
        response.unknown_hosts.sort();
        Ok(response)
    }
}

fn idle_host(map: &ClusterMap, host: &Host) -> v1::IdleHost {
    let site = map.site(host.site());
    let mut labels = site.map(|site| site.labels.clone()).unwrap_or_default();
    labels.extend(host.labels.clone());
    v1::IdleHost {
        id: host.id,
        name: host.name.clone(),
        site: host.site().to_owned(),
        labels,
        cpu_milli: host.cpu_milli,
        memory_bytes: host.memory_bytes,
        draining: host.leaving || site.is_some_and(|site| site.draining),
    }
}
