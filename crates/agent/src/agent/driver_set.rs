//! The agent's drivers, their polls, and what those have revealed about their capabilities.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::driver::driver_server::Driver;
use proto::driver::{Call, Draining, ListRequest, ListResponse, Start};
use tokio::sync::{Notify, watch};
use tonic::{Request, Status};
use types::limits::SERVICE_TEXT_BYTES;

use super::InstanceKey;
use super::events::{Event, Jobs, LOG_TARGET};
use crate::access::InstanceAccess;
use crate::drivers::{Backends, Drivers};
use crate::sandbox::SandboxDriver;
use crate::start::StartId;

/// The configured drivers, by name.
pub struct DriverSet {
    drivers: Drivers,
    /// The drivers that may serve `Sandboxes`, and the names of those that are known to.
    extensions: BTreeMap<String, Arc<dyn SandboxDriver>>,
    sandboxed: BTreeSet<String>,
    /// For each driver whose first poll has finished, its `supports_options` once a poll has succeeded.
    options: BTreeMap<String, Option<bool>>,
    access: BTreeMap<String, Arc<dyn InstanceAccess>>,
    /// Why a driver cannot reach its engine.
    errors: watch::Sender<BTreeMap<String, String>>,
    /// Drivers with a poll in flight.
    polling: BTreeSet<String>,
    /// Fencing token for drivers, incremented at each agent startup. Drivers reject calls with a lower epoch.
    epoch: u64,
    exited: Arc<Notify>,
}

impl DriverSet {
    pub fn new(backends: Backends, epoch: u64) -> DriverSet {
        DriverSet {
            drivers: backends.drivers,
            extensions: backends.extensions,
            sandboxed: backends.sandboxed,
            options: BTreeMap::new(),
            access: backends.access,
            errors: watch::Sender::default(),
            polling: BTreeSet::new(),
            epoch,
            exited: backends.exited,
        }
    }

    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.drivers.keys()
    }

    pub fn get(&self, name: &str) -> Option<Arc<dyn Driver>> {
        self.drivers.get(name).cloned()
    }

    pub fn access(&self, name: &str) -> Option<Arc<dyn InstanceAccess>> {
        self.access.get(name).cloned()
    }

    /// Returns why a driver cannot reach its engine.
    pub fn error(&self, name: &str) -> Option<String> {
        self.errors.borrow().get(name).cloned()
    }

    /// Follows [`DriverSet::error`] for all drivers.
    pub fn errors(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.errors.subscribe()
    }

    /// Returns whether a driver is known to have sandboxes.
    pub fn is_sandboxed(&self, name: &str) -> bool {
        self.sandboxed.contains(name)
    }

    /// Returns a driver if it has sandboxes.
    pub fn sandbox_driver(&self, name: &str) -> Option<Arc<dyn SandboxDriver>> {
        self.extensions
            .get(name)
            .filter(|_| self.is_sandboxed(name))
            .cloned()
    }

    /// Returns whether a driver's first poll has finished, even if it has failed.
    pub fn was_polled(&self, name: &str) -> bool {
        self.options.contains_key(name)
    }

    /// Like [`DriverSet::was_polled`] for all drivers.
    pub fn were_all_polled(&self) -> bool {
        self.options.len() == self.drivers.len()
    }

    /// Returns a driver's `supports_options`, once a poll has succeeded.
    pub fn supports_options(&self, name: &str) -> Option<bool> {
        self.options.get(name).copied().flatten()
    }

    /// See [`Backends::exited`].
    pub fn exited(&self) -> Arc<Notify> {
        self.exited.clone()
    }

    /// Returns the fields that identify an operation on a start in a request.
    pub fn call(
        &self,
        (space, id): InstanceKey,
        start: StartId,
        operation: &str,
    ) -> (Option<Call>, Option<Start>) {
        let call = Call {
            operation: format!("{operation}-{space}-{id}-{start}"),
            epoch: self.epoch,
        };
        let number = Start {
            space,
            instance: id,
            number: start.0,
        };
        (Some(call), Some(number))
    }

    /// Polls each driver for its instances, unless its previous poll is still in flight. `draining` has the
    /// starts whose connections each driver is to check.
    pub fn poll(
        &mut self,
        poll_iteration: u64,
        mut draining: BTreeMap<String, Vec<Draining>>,
        jobs: &mut Jobs,
    ) {
        for (name, driver) in self.drivers.clone() {
            if !self.polling.insert(name.clone()) {
                continue;
            }
            let request = ListRequest {
                call: Some(Call {
                    operation: format!("look-{poll_iteration}"),
                    epoch: self.epoch,
                }),
                draining: draining.remove(&name).unwrap_or_default(),
            };
            jobs.spawn(async move {
                let response = driver.list(Request::new(request)).await;
                Event::Polled {
                    driver: name,
                    poll_iteration,
                    listed: response.map(tonic::Response::into_inner),
                }
            });
        }
    }

    /// Records what a poll says about the driver itself.
    pub fn finish_poll(&mut self, driver: &str, listed: &Result<ListResponse, Status>) {
        self.polling.remove(driver);
        let supports_options = self.options.entry(driver.to_owned()).or_default();
        match listed {
            Ok(listed) => {
                *supports_options = Some(listed.supports_options);
                let error = &listed.error[..listed.error.floor_char_boundary(SERVICE_TEXT_BYTES)];
                self.errors.send_modify(|errors| {
                    errors.remove(driver);
                    errors.extend((!error.is_empty()).then(|| (driver.to_owned(), error.to_owned())));
                });
                if listed.has_sandboxes && self.extensions.contains_key(driver) {
                    self.sandboxed.insert(driver.to_owned());
                }
            }
            Err(error) => tracing::warn!(
                target: LOG_TARGET,
                driver,
                error = error.message(),
                "failed to list the driver's instances"
            ),
        }
    }
}

pub fn describe_status(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
