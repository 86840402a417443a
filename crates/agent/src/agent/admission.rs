//! Decides whether a launch can proceed on this host, and reserves what it needs.
//!
//! Controllers schedule independently and may have overcommitted the host. Capacity, fixed ports and devices
//! belong to an instance from its admission until it no longer runs.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::Launch;

use super::{Agent, InstanceKey};
use crate::devices::{self, Device};
use crate::disk::PrepareError;
use crate::ports;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;
use crate::template;

/// Why a start is not launched.
pub enum Denial {
    /// Another host may have what this one lacks.
    Refused(String),
    /// The start has failed.
    Failed(String),
}

impl Agent {
    /// Returns whether the assigned start can be launched now. If it never can, records the reason as the
    /// outcome of the start.
    pub(super) async fn admit(&mut self, key: InstanceKey) -> bool {
        let Some(launch) = self.instance(key).and_then(Instance::launch).cloned() else {
            return false;
        };
        let start = self.instance(key).map(|instance| StartId(instance.start));
        if self.runtime.entry(key).or_default().admitted != start {
            let has_secrets = self
                .instance(key)
                .is_some_and(|instance| self.has_secrets(key, instance));
            if self.must_wait(key, &launch) || !has_secrets {
                return false;
            }
            if launch.secrets.is_empty() && !self.secrets.get(key).values.references.is_empty() {
                self.erase_secrets(key).await;
            }
            // A prepared start already has its resources.
            let is_prepared =
                start.map(ObservedState::Prepared).as_ref() == Some(&self.runtime[&key].observed);
            if !is_prepared && let Err(denial) = self.reserve(key, &launch).await {
                self.deny(key, denial);
                return false;
            }
        }
        !self.needs_setup(key.0, &launch)
    }

    /// Ends the assigned start without calling its driver.
    pub(super) fn deny(&mut self, key: InstanceKey, denial: Denial) {
        let Some(start) = self.instance(key).map(|instance| StartId(instance.start)) else {
            return;
        };
        let live = self.runtime.entry(key).or_default();
        live.admitted = None;
        live.observed = denial.outcome(start);
    }

    /// Returns whether an instance has a process, or is about to, or might have one.
    pub(super) fn is_active(&self, key: InstanceKey, instance: &Instance) -> bool {
        let live = self.runtime.get(&key);
        let observed = super::reconcile::observed_state(instance, live);
        live.is_some_and(|live| live.admitted.is_some())
            || matches!(
                observed,
                ObservedState::Prepared(_) | ObservedState::Running(_) | ObservedState::Unknown
            )
    }

    /// Returns whether the driver's state is still unknown, or the directory is not free yet.
    fn must_wait(&self, (space, id): InstanceKey, launch: &Launch) -> bool {
        let is_unknown = match self.driver_options.get(&launch.driver) {
            None => self.drivers.contains_key(&launch.driver),
            Some(supports_options) => supports_options.is_none() && unsupported_option(launch).is_some(),
        };
        let instances = &self.services[&space].instances;
        let directory = instances[&id].assigned_directory();
        let has_directory = |(other_id, other): (&u64, &Instance)| {
            *other_id != id
                && Some(other.directory(*other_id)) == directory
                && (other.assignment.is_none() || self.is_active((space, *other_id), other))
        };
        is_unknown
            || directory.is_some_and(|directory| self.volumes.is_erasing(space, directory))
            || instances.iter().any(has_directory)
    }

    async fn reserve(&mut self, key: InstanceKey, launch: &Launch) -> Result<(), Denial> {
        if self.shutdown.is_some() {
            return Err(Denial::Refused("the host is shutting down".to_owned()));
        }
        if launch.on_disconnect.is_none() {
            self.leases.remove(key);
        }
        let devices = self.check_resources(key, launch).map_err(Denial::Refused)?;
        let driver = &launch.driver;
        if !self.drivers.contains_key(driver) {
            return Err(Denial::Failed(format!(
                "driver {driver:?} is not configured on the host"
            )));
        }
        let supports_options = self.driver_options.get(driver) == Some(&Some(true));
        if let Some(option) = unsupported_option(launch).filter(|_| !supports_options) {
            return Err(Denial::Failed(format!(
                "driver {driver:?} does not support `{option}`"
            )));
        }
        let net = self.env.net.clone();
        let is_sandboxed = self.sandboxed.contains(driver);
        if is_sandboxed && !launch.artifacts.is_empty() {
            return Err(Denial::Failed(format!(
                "driver {driver:?} does not support `artifacts`, because its instances do not share the agent's files"
            )));
        }
        if !is_sandboxed {
            let checked = ports::check_fixed(&*net, &self.config.address, &launch.ports).await;
            checked.map_err(Denial::Refused)?;
        }
        let all = self
            .services
            .values()
            .flat_map(|service| service.instances.values());
        let fixed = launch.ports.iter().map(|port| port.port);
        let taken: BTreeSet<u32> = all
            .flat_map(|instance| instance.ports.values().copied())
            .chain(fixed)
            .collect();
        let range = self.config.ports.clone();
        let first = self.env.rng.next_u64();
        let service = self.services.get_mut(&key.0).expect("the instance exists");
        let instance = service.instances.get_mut(&key.1).expect("the instance exists");
        let assigned = ports::assign(&*net, &launch.ports, &instance.ports, &taken, range, first).await;
        instance.ports = assigned.map_err(Denial::Failed)?;
        instance.driver = driver.clone();
        instance.devices = devices;
        instance.template = if template::has_files(launch) {
            template::digest(launch)
        } else {
            0
        };
        instance.volume = instance.assignment.as_ref().map_or(0, |order| order.volume);
        if is_sandboxed && instance.needs_volume() {
            let directory = service.directories.entry(instance.directory(key.1)).or_default();
            directory.driver = driver.clone();
        }
        service.has_shared = true;
        self.unsaved.insert(key.0);
        let live = self.runtime.entry(key).or_default();
        live.admitted = Some(StartId(instance.start));
        if live.observed == ObservedState::Unknown {
            // No driver has had the instance so far.
            live.observed = ObservedState::Absent;
        }
        Ok(())
    }

    /// Checks that the instance fits alongside the active ones, and picks its devices.
    fn check_resources(&self, key: InstanceKey, launch: &Launch) -> Result<Vec<Device>, String> {
        let mut cpu_milli = launch.cpu_milli;
        let mut memory_bytes = launch.memory_bytes;
        let mut ports = BTreeMap::new();
        let mut devices = BTreeSet::new();
        for (space, service) in &self.services {
            for (id, instance) in &service.instances {
                if (*space, *id) == key || !self.is_active((*space, *id), instance) {
                    continue;
                }
                if let Some(launch) = instance.launch() {
                    cpu_milli = cpu_milli.saturating_add(launch.cpu_milli);
                    memory_bytes = memory_bytes.saturating_add(launch.memory_bytes);
                }
                if !self.sandboxed.contains(&instance.driver) && !self.sandboxed.contains(&launch.driver) {
                    ports.extend(instance.ports.values().map(|port| (*port, (service, id))));
                }
                devices.extend(&instance.devices);
            }
        }
        if cpu_milli > self.config.cpu_milli || memory_bytes > self.config.memory_bytes {
            return Err("insufficient CPU or memory on the host".to_owned());
        }
        let conflict = launch
            .ports
            .iter()
            .find_map(|port| ports.get_key_value(&port.port));
        if let Some((port, (service, id))) = conflict {
            return Err(format!(
                "port {port} is in use on the host by instance {id} of {}/{}",
                service.namespace, service.name
            ));
        }
        devices::assign(&launch.devices, &self.config.devices, &devices)
    }
}

impl Denial {
    /// Returns the state in which this leaves a start.
    pub fn outcome(self, start: StartId) -> ObservedState {
        let (Denial::Refused(text) | Denial::Failed(text)) = &self;
        let text = text[..text.floor_char_boundary(types::limits::SERVICE_TEXT_BYTES)].to_owned();
        match self {
            Denial::Refused(_) => ObservedState::Rejected { start, text },
            Denial::Failed(_) => ObservedState::Finished {
                start,
                has_run: false,
                text,
            },
        }
    }
}

impl From<&PrepareError> for Denial {
    fn from(error: &PrepareError) -> Denial {
        match error {
            PrepareError::DiskFull(_) => Denial::Refused(error.to_string()),
            PrepareError::Failed(_) => Denial::Failed(error.to_string()),
        }
    }
}

/// Returns the name of a setting that a driver without `supports_options` would silently ignore.
fn unsupported_option(launch: &Launch) -> Option<&'static str> {
    let options = [
        ("user", !launch.user.is_empty()),
        ("limits", launch.limits.unwrap_or_default() != Default::default()),
        (
            "stop_signal",
            !matches!(launch.stop_signal.as_str(), "" | "SIGTERM"),
        ),
    ];
    options
        .into_iter()
        .find_map(|(name, is_set)| is_set.then_some(name))
}
