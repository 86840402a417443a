//! Retains, measures and erases data directories.
//!
//! Invariants:
//!
//! - Data is erased only if the persisted state says so ([`Service::must_erase`]), and only while no instance
//!   uses its directory. An instance is not launched while its directory is being erased.
//! - A directory stays in the service's record, and so in its report, until it is gone from the disk.
//! - If a driver's volume holds the data, the directory has only the log, and it stands for that volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proto::driver::{EraseVolumeRequest, Volume};
use proto::v1::DirectoryStatus;
use tokio::time::Instant;
use tonic::Request;

use super::driver_set::describe_status;
use super::events::{Event, Jobs};
use super::host::LocalHost;
use super::reserve::Reserve;
use super::services::Services;
use super::setup::Setups;
use super::state::{HostState, InstanceView};
use crate::service::Service;
use crate::start::StartId;
use crate::volume;

/// Delay before a new directory is first measured, and the time between later measurements.
const FIRST_MEASUREMENT_DELAY: Duration = Duration::from_secs(3);
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before a failed erasure is retried.
const ERASE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// A directory of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Data(u64),
    /// The directory that all versions share, with the directories of the templates.
    Shared,
}

/// The result of measuring a data directory.
pub struct Measurement {
    id: u64,
    /// `None` if the directory does not exist.
    bytes: Option<u64>,
    was_retained: bool,
}

/// The state of directories that is kept only in memory.
pub struct Volumes {
    host: Arc<LocalHost>,
    /// The last measured size, and when to measure again.
    sizes: BTreeMap<(u32, u64), (u64, Instant)>,
    /// Services with a measurement in flight.
    measuring: BTreeSet<u32>,
    erasing: BTreeSet<(u32, Target)>,
    /// The sizes of the volumes that each driver has last listed.
    listed: BTreeMap<String, BTreeMap<(u32, u64), u64>>,
    reserve: Reserve,
}

impl Volumes {
    pub fn new(host: Arc<LocalHost>) -> Volumes {
        Volumes {
            host,
            sizes: BTreeMap::new(),
            measuring: BTreeSet::new(),
            erasing: BTreeSet::new(),
            listed: BTreeMap::new(),
            reserve: Reserve::default(),
        }
    }

    /// Returns whether a directory that the assigned start needs is being erased.
    pub fn is_erasing(&self, instance: InstanceView<'_>) -> bool {
        let Some(id) = instance.record.assigned_directory() else {
            return false;
        };
        let space = instance.key.0;
        [Target::Data(id), Target::Shared]
            .iter()
            .any(|target| self.erasing.contains(&(space, *target)))
    }

    /// Why an instance must not run, if its volume is filling the disk.
    pub fn objection(&self, instance: InstanceView<'_>) -> Option<String> {
        if instance.is_sandboxed {
            return None;
        }
        self.reserve.objection((instance.key.0, instance.directory()))
    }

    /// Returns the status of a service's directories.
    pub fn statuses(&self, space: u32, service: &Service) -> Vec<DirectoryStatus> {
        let used = service.used_directories();
        let statuses = service.directories.iter().map(|(id, directory)| DirectoryStatus {
            id: *id,
            bytes: self.sizes.get(&(space, *id)).map_or(0, |(bytes, _)| *bytes),
            retained: !used.contains(id),
            ordinal: directory.ordinal,
            component: directory.component.clone(),
            shard: directory.shard,
        });
        statuses.collect()
    }

    /// Records a driver's volumes, including those whose records were lost.
    pub fn apply_poll(
        &mut self,
        state: &mut HostState,
        driver: &str,
        poll_iteration: u64,
        volumes: &[Volume],
    ) {
        let may_list_removed = state.observations.may_list_removed(poll_iteration);
        for Volume { space, id, .. } in volumes {
            if !may_list_removed && volume_driver(&state.services, *space, *id).is_none() {
                let service = state.services.edit_or_create(*space);
                service.directories.entry(*id).or_default().driver = driver.to_owned();
            }
        }
        let sizes = volumes
            .iter()
            .map(|volume| ((volume.space, volume.id), volume.bytes));
        self.listed.insert(driver.to_owned(), sizes.collect());
    }

    /// Removes a directory that an instance has left if it is empty, and otherwise retains it.
    pub async fn release(&mut self, services: &mut Services, space: u32, id: u64) {
        if used_directories(services, space).contains(&id) {
            return;
        }
        let home = self.host.store.paths(space, id).home;
        let is_local = volume_driver(services, space, id).is_none();
        let remove = move || {
            if is_local {
                volume::remove_if_empty(&home)
            } else {
                Ok(false)
            }
        };
        match self.host.env.blocking.run(remove).await.flatten() {
            Ok(true) => return self.drop_directory(services, space, id),
            Ok(false) => tracing::info!(space, directory = id, "retaining the data of a removed instance"),
            Err(error) => {
                tracing::warn!(space, directory = id, %error, "failed to remove an empty directory")
            }
        }
        self.sizes.entry((space, id)).or_insert((0, Instant::now())).1 = Instant::now();
    }

    /// Starts the erasures and measurements that are due. The service must have been persisted.
    pub fn sync(&mut self, state: &HostState, space: u32, setups: &mut Setups, jobs: &mut Jobs) {
        let Some(service) = state.services.get(space) else {
            return;
        };
        let used = service.used_directories();
        let now = Instant::now();
        let disk = crate::disk::space(&self.host.store.paths(space, 0).home);
        if disk.is_some_and(|(free, total)| self.reserve.observe(free, total)) {
            self.sizes.values_mut().for_each(|(_, due)| *due = now);
        }
        let mut targets = Vec::new();
        let mut due = Vec::new();
        for id in service.directories.keys().copied() {
            let is_retained = !used.contains(&id);
            let first = if is_retained {
                now
            } else {
                now + FIRST_MEASUREMENT_DELAY
            };
            if is_retained && service.must_erase(id) {
                targets.push(Target::Data(id));
            } else if self.sizes.entry((space, id)).or_insert((0, first)).1 <= now {
                due.push((id, is_retained));
            }
        }
        if service.has_shared
            && service.is_deleted()
            && service.instances.is_empty()
            && !setups.is_busy(space)
        {
            targets.push(Target::Shared);
        }
        // If records were lost, only a driver knows which instances are still running.
        if state.drivers.were_all_polled() {
            for target in targets {
                self.erase(state, space, target, setups, jobs);
            }
        }
        if !due.is_empty() && self.measuring.insert(space) {
            self.measure(&state.services, space, due, jobs);
        }
    }

    pub fn finish_erasure(&mut self, state: &mut HostState, space: u32, target: Target, is_erased: bool) {
        self.erasing.remove(&(space, target));
        let services = &mut state.services;
        if matches!(target, Target::Data(id) if volume_driver(services, space, id).is_some()) {
            state.observations.record_removal();
        }
        let Some(service) = services.get(space).filter(|_| is_erased) else {
            return;
        };
        match target {
            // An instance has been assigned to the directory in the meantime.
            Target::Data(id) if service.used_directories().contains(&id) => {}
            Target::Data(id) => self.drop_directory(services, space, id),
            Target::Shared => services.edit(space).expect("the service exists").has_shared = false,
        }
    }

    pub fn finish_measurement(
        &mut self,
        services: &mut Services,
        space: u32,
        measurements: Vec<Measurement>,
    ) {
        self.measuring.remove(&space);
        let used = used_directories(services, space);
        for Measurement {
            id,
            bytes,
            was_retained,
        } in measurements
        {
            if bytes.is_none() && was_retained && !used.contains(&id) {
                // An operator has deleted it.
                self.drop_directory(services, space, id);
            } else if let Some(size) = self.sizes.get_mut(&(space, id)) {
                size.0 = bytes.unwrap_or(0);
                self.reserve.record((space, id), size.0);
            }
        }
    }

    fn drop_directory(&mut self, services: &mut Services, space: u32, id: u64) {
        self.sizes.remove(&(space, id));
        if let Some(service) = services.edit(space) {
            service.directories.remove(&id);
        }
    }

    fn erase(&mut self, state: &HostState, space: u32, target: Target, setups: &mut Setups, jobs: &mut Jobs) {
        if !self.erasing.insert((space, target)) {
            return;
        }
        let home = match target {
            Target::Data(id) => Some(self.host.store.paths(space, id).home),
            Target::Shared => {
                setups.reset(space);
                None
            }
        };
        let templates = self.host.store.templates(space);
        let setup_tag = home.is_none().then(|| self.host.setup_tag(space));
        let blocking = self.host.env.blocking;
        let runner = self.host.runner.clone();
        let erase_volume = erase_volume(state, space, target);
        jobs.spawn(async move {
            let records = templates.root.clone();
            if let Some(tag) = setup_tag
                && blocking.run(move || records.exists()).await.unwrap_or(true)
            {
                runner.kill_tagged(tag).await;
            }
            let erase = move || home.map_or_else(|| templates.erase(), |home| volume::erase(&home));
            let erased = match erase_volume.await {
                Ok(()) => blocking
                    .run(erase)
                    .await
                    .flatten()
                    .map_err(|error| error.to_string()),
                failed => failed,
            };
            match &erased {
                Ok(()) => tracing::info!(space, directory = ?target, "erased a directory"),
                Err(error) => {
                    tracing::warn!(space, directory = ?target, %error, "erasure failed; retrying");
                    tokio::time::sleep(ERASE_RETRY_DELAY).await;
                }
            }
            Event::ErasureFinished {
                space,
                target,
                is_erased: erased.is_ok(),
            }
        });
    }

    fn measure(&mut self, services: &Services, space: u32, due: Vec<(u64, bool)>, jobs: &mut Jobs) {
        let mut homes = Vec::new();
        let mut listed = Vec::new();
        for (id, was_retained) in due {
            if let Some(size) = self.sizes.get_mut(&(space, id)) {
                size.1 = Instant::now() + MEASUREMENT_INTERVAL;
            }
            match volume_driver(services, space, id).map(|driver| self.listed.get(driver)) {
                None => homes.push((id, was_retained, self.host.store.paths(space, id).home)),
                Some(Some(sizes)) => listed.push(Measurement {
                    id,
                    bytes: sizes.get(&(space, id)).copied(),
                    was_retained,
                }),
                // The driver has not responded yet.
                Some(None) => {}
            }
        }
        let measure = move || {
            let each = homes.into_iter().map(|(id, was_retained, home)| Measurement {
                id,
                bytes: volume::disk_usage(&home),
                was_retained,
            });
            each.chain(listed).collect()
        };
        let blocking = self.host.env.blocking;
        jobs.spawn(async move {
            let measurements = blocking.run(measure).await.unwrap_or_default();
            Event::Measured { space, measurements }
        });
    }
}

fn used_directories(services: &Services, space: u32) -> BTreeSet<u64> {
    services
        .get(space)
        .map(Service::used_directories)
        .unwrap_or_default()
}

/// Returns the driver whose volume holds a directory's data.
fn volume_driver(services: &Services, space: u32, id: u64) -> Option<&String> {
    let directory = services.get(space)?.directories.get(&id)?;
    Some(&directory.driver).filter(|driver| !driver.is_empty())
}

/// Erases the volume that holds a directory's data, if there is one.
fn erase_volume(
    state: &HostState,
    space: u32,
    target: Target,
) -> impl Future<Output = Result<(), String>> + use<> {
    let volume = match target {
        Target::Data(id) => volume_driver(&state.services, space, id).map(|name| {
            let request = EraseVolumeRequest {
                call: state.drivers.call((space, id), StartId(0), "erase").0,
                volume: Some(Volume { space, id, bytes: 0 }),
            };
            (name.clone(), state.drivers.sandbox_driver(name), request)
        }),
        Target::Shared => None,
    };
    async move {
        if let Some((name, driver, request)) = volume {
            let driver = driver.ok_or_else(|| format!("driver {name:?} is not available"))?;
            driver
                .erase_volume(Request::new(request))
                .await
                .map_err(describe_status)?;
        }
        Ok(())
    }
}
