//! Decides whether a launch can proceed on this host, and reserves what it needs.
//!
//! Controllers schedule independently and may have overcommitted the host. Capacity, fixed ports and devices
//! belong to an instance from its admission until it no longer runs.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::Launch;

use super::InstanceKey;
use super::driver_set::DriverSet;
use super::host::LocalHost;
use super::state::{HostState, InstanceView};
use crate::config::Config;
use crate::devices::{self, Device};
use crate::disk::PrepareError;
use crate::exec::user::InstanceUser;
use crate::ports;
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

/// Ends the assigned start without calling its driver.
pub fn deny(state: &mut HostState, key: InstanceKey, denial: Denial) {
    if let Some(start) = state.instance(key).map(InstanceView::start) {
        state.observations.deny(key, denial.outcome(start));
    }
}

/// Returns whether the driver's state is still unknown, or another instance still has the directory.
pub fn must_wait(state: &HostState, instance: InstanceView<'_>, launch: &Launch) -> bool {
    let drivers = &state.drivers;
    let is_unknown = if drivers.was_polled(&launch.driver) {
        drivers.supports_options(&launch.driver).is_none() && unsupported_option(launch).is_some()
    } else {
        drivers.get(&launch.driver).is_some()
    };
    let directory = instance.record.assigned_directory();
    let has_directory = |other: InstanceView<'_>| {
        other.key != instance.key
            && Some(other.directory()) == directory
            && (other.record.assignment.is_none() || other.is_active())
    };
    is_unknown || state.instances(instance.key.0).any(has_directory)
}

/// Admits the assigned start, and enters its driver, ports, devices and directory in the record. The record is
/// untouched if the start is denied.
pub async fn reserve(
    host: &LocalHost,
    state: &mut HostState,
    key: InstanceKey,
    launch: &Launch,
) -> Result<(), Denial> {
    let devices = check_resources(&host.config, state, key, launch).map_err(Denial::Refused)?;
    check_driver(&state.drivers, launch).map_err(Denial::Failed)?;
    let net = &*host.env.net;
    let is_sandboxed = state.drivers.is_sandboxed(&launch.driver);
    if !is_sandboxed {
        let checked = ports::check_fixed(net, &host.config.address, &launch.ports).await;
        checked.map_err(Denial::Refused)?;
        let instance = state.instance(key).expect("the instance exists");
        let user = host.user(
            instance,
            instance.record.assigned_directory().unwrap_or(key.1),
            launch,
        );
        if !matches!(user, InstanceUser::Host(_)) {
            let prepared = host.env.blocking.run(move || user.prepare()).await;
            prepared
                .map_err(|error| error.to_string())
                .flatten()
                .map_err(Denial::Failed)?;
        }
    }
    let taken: BTreeSet<u32> = state
        .all_instances()
        .flat_map(|instance| instance.record.ports.values().copied())
        .chain(launch.ports.iter().map(|port| port.port))
        .collect();
    let range = host.config.ports.clone();
    let first = host.env.rng.next_u64();
    let current = &state.services.instance(key).expect("the instance exists").ports;
    let assigned = ports::assign(net, &launch.ports, current, &taken, range, first).await;
    let assigned = assigned.map_err(Denial::Failed)?;

    let service = state.services.edit(key.0).expect("the instance exists");
    let instance = service.instances.get_mut(&key.1).expect("the instance exists");
    instance.ports = assigned;
    instance.driver = launch.driver.clone();
    instance.devices = devices;
    instance.template = if template::has_files(launch) {
        template::digest(launch)
    } else {
        0
    };
    instance.volume = instance.assignment.as_ref().map_or(0, |order| order.volume);
    if is_sandboxed && instance.needs_volume() {
        let directory = service.directories.entry(instance.directory(key.1)).or_default();
        directory.driver = launch.driver.clone();
    }
    service.has_shared = true;
    state.observations.admit(key, StartId(instance.start));
    Ok(())
}

/// Checks that the instance fits alongside the active ones, and picks its devices.
fn check_resources(
    config: &Config,
    state: &HostState,
    key: InstanceKey,
    launch: &Launch,
) -> Result<Vec<Device>, String> {
    let mut cpu_milli = launch.cpu_milli;
    let mut memory_bytes = launch.memory_bytes;
    let mut ports = BTreeMap::new();
    let mut devices = BTreeSet::new();
    for other in state.all_instances() {
        if other.key == key || !other.is_active() {
            continue;
        }
        if let Some(launch) = other.record.launch() {
            cpu_milli = cpu_milli.saturating_add(launch.cpu_milli);
            memory_bytes = memory_bytes.saturating_add(launch.memory_bytes);
        }
        if !other.is_sandboxed && !state.drivers.is_sandboxed(&launch.driver) {
            ports.extend(other.record.ports.values().map(|port| (*port, other)));
        }
        devices.extend(&other.record.devices);
    }
    if cpu_milli > config.cpu_milli || memory_bytes > config.memory_bytes {
        return Err("insufficient CPU or memory on the host".to_owned());
    }
    let conflict = launch
        .ports
        .iter()
        .find_map(|port| ports.get_key_value(&port.port));
    if let Some((port, other)) = conflict {
        return Err(format!(
            "port {port} is in use on the host by instance {} of {}/{}",
            other.key.1, other.service.namespace, other.service.name
        ));
    }
    devices::assign(&launch.devices, &config.devices, &devices)
}

/// Checks that the host has the driver, and that the driver supports all that the launch uses.
fn check_driver(drivers: &DriverSet, launch: &Launch) -> Result<(), String> {
    let driver = &launch.driver;
    if drivers.get(driver).is_none() {
        return Err(format!("driver {driver:?} is not configured on the host"));
    }
    let supports_options = drivers.supports_options(driver) == Some(true);
    if let Some(option) = unsupported_option(launch).filter(|_| !supports_options) {
        return Err(format!("driver {driver:?} does not support `{option}`"));
    }
    if drivers.is_sandboxed(driver) && !launch.artifacts.is_empty() {
        return Err(format!(
            "driver {driver:?} does not support `artifacts`, because its instances do not share the agent's files"
        ));
    }
    Ok(())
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
