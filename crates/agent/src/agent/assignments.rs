//! Applies the controllers' assignments and deletions to the records, and tracks the services that lack them.

use std::collections::BTreeSet;

use proto::v1::{HostForget, HostOrders, ReleaseOrphanRequest};
use types::limits::HOST_DELETED_SERVICES;

use super::InstanceKey;
use super::events::LOG_TARGET;
use super::services::Services;
use super::state::HostState;
use crate::config::KUBERNETES;
use crate::service::Instance;
use crate::step::ObservedState;
use crate::store::Store;

/// How far the agent can rely on each service's record to say what should run.
pub struct Assignments {
    /// Services that have instances here but no assignments. Those keep running until a controller says what they are.
    orphaned: BTreeSet<u32>,
    /// Services whose assignments this process has received.
    confirmed: BTreeSet<u32>,
}

impl Assignments {
    pub fn new(services: &Services) -> Assignments {
        let orphaned = services.iter().filter(|(_, service)| !service.is_assigned());
        Assignments {
            orphaned: orphaned.map(|(space, _)| space).collect(),
            confirmed: BTreeSet::new(),
        }
    }

    /// Returns whether a service's instances must be left as they are, because it has no assignments.
    pub fn is_orphaned(&self, space: u32) -> bool {
        self.orphaned.contains(&space)
    }

    /// Returns whether this process has received a service's assignments.
    pub fn is_confirmed(&self, space: u32) -> bool {
        self.confirmed.contains(&space)
    }

    /// Replaces a service's assignments, unless they are rejected. Returns its key space if it has changed.
    pub fn apply(&mut self, state: &mut HostState, cluster: u64, mut assignments: HostOrders) -> Option<u32> {
        if state.drivers.names().eq([KUBERNETES]) {
            // `launch.driver` names the driver for other hosts.
            let launches = assignments
                .orders
                .iter_mut()
                .filter_map(|order| order.launch.as_mut());
            let launches = launches.filter(|launch| launch.kubernetes.is_some());
            launches.for_each(|launch| launch.driver = KUBERNETES.to_owned());
        }
        let space = assignments.space;
        let mut service = state.services.get(space).cloned().unwrap_or_default();
        let namespace = assignments.namespace.clone();
        let name = assignments.name.clone();
        if let Err(error) = service.apply(cluster, assignments) {
            tracing::warn!(target: LOG_TARGET, namespace, name, refused = %error, "rejected assignments");
            return None;
        }
        self.orphaned.remove(&space);
        self.confirmed.insert(space);
        state.services.replace(space, service).then_some(space)
    }

    /// Stops a service that `cluster` has not assigned. Returns its key space if it has changed.
    pub fn release_orphan(
        &mut self,
        services: &mut Services,
        cluster: u64,
        request: &ReleaseOrphanRequest,
    ) -> Option<u32> {
        let space = request.space;
        let origin = services.get(space)?.cluster;
        if origin != request.cluster_id || origin == cluster {
            return None;
        }
        let service = services.edit(space)?;
        tracing::warn!(
            target: LOG_TARGET,
            space,
            service.namespace,
            service.name,
            erase = request.erase,
            "stopping an orphaned service"
        );
        if request.erase && service.is_assigned() {
            service.mark_deleted();
        } else {
            service.unassign();
        }
        self.orphaned.remove(&space);
        Some(space)
    }

    /// Marks the services that `cluster` has deleted. Returns the key spaces that need a reconcile pass.
    pub fn delete(&mut self, services: &mut Services, cluster: u64, deleted: HostForget) -> Vec<u32> {
        let mut affected = Vec::new();
        for space in deleted.spaces {
            let Some(service) = services.get(space) else {
                continue;
            };
            if !service.is_assigned() {
                // The instances can stop without further delay, but the data may be another cluster's.
                if self.orphaned.remove(&space) {
                    tracing::warn!(
                        target: LOG_TARGET,
                        space,
                        "keeping the directories of a deleted service, because the host has no record of \
                         which cluster assigned it; remove them by hand"
                    );
                    affected.push(space);
                }
            } else if service.cluster == cluster && !service.is_deleted() {
                // A service of another cluster may still exist there, as after a restore elsewhere.
                services.edit(space).expect("the service exists").mark_deleted();
                affected.push(space);
            }
        }
        let tombstones: Vec<u32> = services
            .iter()
            .filter(|(_, service)| service.is_tombstone())
            .map(|(space, _)| space)
            .collect();
        // Evict the oldest tombstones. Key spaces are allocated in ascending order, so those are the lowest.
        for space in &tombstones[..tombstones.len().saturating_sub(HOST_DELETED_SERVICES)] {
            services.remove(*space);
            self.confirmed.remove(space);
            affected.push(*space);
        }
        affected
    }

    /// Records an orphan: an instance that a driver reports but that has no assignment.
    pub fn record_orphan(
        &mut self,
        state: &mut HostState,
        driver: &str,
        key: InstanceKey,
        observed: ObservedState,
        store: &Store,
    ) {
        let (space, id) = key;
        let service = state.services.edit_or_create(space);
        if !service.is_assigned() {
            self.orphaned.insert(space);
        }
        tracing::warn!(
            target: LOG_TARGET,
            space,
            instance = id,
            driver,
            "found an instance without an assignment"
        );
        let instance = Instance {
            start: observed.start().map_or(0, |start| start.0),
            driver: driver.to_owned(),
            ports: store.exec_ports(key),
            ..Instance::default()
        };
        service.instances.insert(id, instance);
        service.track_directories();
        state.observations.record_listed(key, observed, false);
    }

    /// Drops a service that was never assigned, once nothing of it is left on the host.
    pub fn discard_if_empty(&mut self, services: &mut Services, space: u32) {
        if services.discard_if_empty(space) {
            self.orphaned.remove(&space);
        }
    }
}
