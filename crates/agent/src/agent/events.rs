//! Applies events to the agent's state. Acting on the new state is left to the reconcile pass.

use std::collections::{BTreeMap, BTreeSet};

use proto::driver::Process;
use proto::v1::to_host::What;
use proto::v1::{HostForget, HostOrders, ReleaseOrphanRequest};
use tokio::time::Instant;
use types::limits::HOST_DELETED_SERVICES;

use super::watchers::Watchers;
use super::{Agent, Event, InstanceKey, RETRY_DELAY};
use crate::config::KUBERNETES;
use crate::drivers;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::{ObservedState, Step};

impl Agent {
    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Controller { cluster, what } => match what {
                // Handled by the controller stream itself.
                What::Welcome(_) | What::Log(_) => {}
                What::Orders(assignments) => self.apply_assignments(cluster, assignments),
                What::Forget(deleted) => self.delete_services(cluster, deleted),
                What::Lease(lease) => self.receive_lease(cluster, &lease),
                What::Release(request) => self.release_orphan(cluster, &request),
            },
            Event::Polled {
                driver,
                poll_iteration,
                listed,
            } => {
                self.polling.remove(&driver);
                let supports_options = self.driver_options.entry(driver.clone()).or_default();
                match listed {
                    Ok(listed) => {
                        *supports_options = Some(listed.supports_options);
                        self.apply_sandboxes(&driver, poll_iteration, &listed);
                        self.apply_poll(&driver, poll_iteration, listed.processes);
                    }
                    Err(error) => tracing::warn!(
                        driver,
                        error = error.message(),
                        "failed to list the driver's instances"
                    ),
                }
                // Reconcile every service, which also retries failed steps.
                self.dirty.extend(self.services.keys());
            }
            Event::StepFinished { key, step, outcome } => self.finish_step(key, step, outcome),
            Event::ReadinessChanged { key, start, ready } => {
                let mut has_passed = false;
                self.change_watchers(key, start, |watchers| {
                    has_passed = ready.is_ok();
                    watchers.ready = Some(ready);
                });
                if let Some(live) = self.runtime.get_mut(&key) {
                    live.ready_since = has_passed.then(Instant::now);
                }
                if let Some(service) = self.services.get_mut(&key.0).filter(|_| has_passed)
                    && let Some(instance) = service.instances.get(&key.1)
                    && service.last_ready_template != instance.template
                {
                    service.last_ready_template = instance.template;
                    self.unsaved.insert(key.0);
                }
            }
            Event::GroupChanged { key, start, status } => {
                self.change_watchers(key, start, |watchers| watchers.group = Some(*status));
            }
            Event::SecretsFetched { key, start, outcome } => self.finish_fetch(key, start, outcome),
            Event::SetupFinished { space, outcome } => self.finish_setup(space, outcome),
            Event::ErasureFinished {
                space,
                target,
                is_erased,
            } => self.finish_erasure(space, target, is_erased),
            Event::Measured { space, measurements } => self.finish_measurement(space, measurements),
        }
    }

    /// Records a result of a start's watchers, unless they have been cancelled since.
    fn change_watchers(&mut self, key: InstanceKey, start: StartId, change: impl FnOnce(&mut Watchers)) {
        let watchers = self.runtime.get_mut(&key).and_then(|live| live.watchers.as_mut());
        if let Some(watchers) = watchers.filter(|watchers| watchers.start == start) {
            change(watchers);
            self.dirty.insert(key.0);
        }
    }

    fn apply_assignments(&mut self, cluster: u64, mut assignments: HostOrders) {
        if self.drivers.keys().eq([KUBERNETES]) {
            // `launch.driver` names the driver for other hosts.
            let launches = assignments
                .orders
                .iter_mut()
                .filter_map(|order| order.launch.as_mut());
            let launches = launches.filter(|launch| launch.kubernetes.is_some());
            launches.for_each(|launch| launch.driver = KUBERNETES.to_owned());
        }
        let space = assignments.space;
        let mut service = self.services.get(&space).cloned().unwrap_or_default();
        let namespace = assignments.namespace.clone();
        let name = assignments.name.clone();
        if let Err(error) = service.apply(cluster, assignments) {
            tracing::warn!(namespace, name, refused = %error, "rejected assignments");
            return;
        }
        self.orphaned.remove(&space);
        self.confirmed.insert(space);
        if self.services.get(&space) != Some(&service) {
            self.services.insert(space, service);
            self.unsaved.insert(space);
            self.dirty.insert(space);
        }
    }

    /// Stops a service that `cluster` has not assigned.
    fn release_orphan(&mut self, cluster: u64, request: &ReleaseOrphanRequest) {
        let space = request.space;
        let service = self.services.get_mut(&space);
        let Some(service) =
            service.filter(|service| service.cluster == request.cluster_id && service.cluster != cluster)
        else {
            return;
        };
        tracing::warn!(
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
        self.unsaved.insert(space);
        self.dirty.insert(space);
    }

    fn delete_services(&mut self, cluster: u64, deleted: HostForget) {
        for space in deleted.spaces {
            let Some(service) = self.services.get_mut(&space) else {
                continue;
            };
            if !service.is_assigned() {
                // The instances can stop without further delay, but the data may be another cluster's.
                if self.orphaned.remove(&space) {
                    tracing::warn!(
                        space,
                        "keeping the directories of a deleted service, because the host has no record of \
                         which cluster assigned it; remove them by hand"
                    );
                    self.dirty.insert(space);
                }
            } else if service.cluster == cluster && !service.is_deleted() {
                // A service of another cluster may still exist there, as after a restore elsewhere.
                service.mark_deleted();
                self.unsaved.insert(space);
                self.dirty.insert(space);
            }
        }
        let deleted: Vec<u32> = self
            .services
            .iter()
            .filter(|(_, service)| service.is_tombstone())
            .map(|(space, _)| *space)
            .collect();
        // Evict the oldest tombstones. Key spaces are allocated in ascending order, so those are the lowest.
        for space in &deleted[..deleted.len().saturating_sub(HOST_DELETED_SERVICES)] {
            self.services.remove(space);
            self.confirmed.remove(space);
            self.unsaved.insert(*space);
            self.dirty.insert(*space);
        }
    }

    /// Records a driver's poll result, except for instances with a step since the poll was sent.
    fn apply_poll(&mut self, driver: &str, poll_iteration: u64, processes: Vec<Process>) {
        let idle = processes.iter().filter(|process| process.idle == Some(true));
        let idle: BTreeSet<InstanceKey> = idle
            .filter_map(|process| process.start)
            .map(|start| (start.space, start.instance))
            .collect();
        let mut observed: BTreeMap<InstanceKey, ObservedState> =
            processes.into_iter().filter_map(drivers::parse_process).collect();
        for (space, service) in &mut self.services {
            for (id, instance) in &mut service.instances {
                let key = (*space, *id);
                let observed = observed.remove(&key);
                let live = self.runtime.entry(key).or_default();
                if live.is_busy || live.changed_iteration > poll_iteration {
                    continue;
                }
                if instance.driver.is_empty() && observed.is_some() {
                    // An earlier agent started this instance, and its records were lost.
                    instance.driver = driver.to_owned();
                    instance.ports = self.store.exec_ports(key);
                    self.unsaved.insert(*space);
                }
                if instance.driver == driver {
                    live.observed.update(observed.unwrap_or(ObservedState::Absent));
                    live.is_idle = idle.contains(&key);
                }
            }
        }
        if self.removed_iteration <= poll_iteration {
            observed
                .into_iter()
                .for_each(|(key, observed)| self.record_orphan(driver, key, observed));
        }
    }

    /// Records an orphan: an instance that a driver reports but that has no assignment.
    fn record_orphan(&mut self, driver: &str, (space, id): InstanceKey, observed: ObservedState) {
        let service = self.services.entry(space).or_default();
        if !service.is_assigned() {
            self.orphaned.insert(space);
        }
        tracing::warn!(
            space,
            instance = id,
            driver,
            "found an instance without an assignment"
        );
        let instance = Instance {
            start: observed.start().map_or(0, |start| start.0),
            driver: driver.to_owned(),
            ports: self.store.exec_ports((space, id)),
            ..Instance::default()
        };
        service.instances.insert(id, instance);
        service.track_directories();
        self.runtime.entry((space, id)).or_default().observed = observed;
        self.unsaved.insert(space);
    }

    fn finish_step(&mut self, key: InstanceKey, step: Step, outcome: Result<ObservedState, String>) {
        let (space, id) = key;
        self.dirty.insert(space);
        let live = self.runtime.entry(key).or_default();
        live.is_busy = false;
        live.changed_iteration = self.iteration;
        live.admitted = None;
        live.is_idle = false;
        match outcome {
            Ok(observed @ ObservedState::Prepared(_)) => {
                live.observed = observed;
                // The sandbox's address comes with the next poll.
                live.retry_at = Some(Instant::now() + self.config.poll_interval / 4);
            }
            Ok(observed) => {
                self.monitor.launches.inc_by(u64::from(step == Step::Launch));
                live.launched = observed
                    .start()
                    .filter(|_| step == Step::Launch)
                    .or(live.launched);
                live.observed = observed;
            }
            Err(error) => {
                self.monitor.step_failures.inc();
                tracing::warn!(space, instance = id, ?step, error, "step failed; retrying");
                live.observed = ObservedState::Unknown;
                live.retry_at = Some(Instant::now() + RETRY_DELAY);
            }
        }
    }
}
