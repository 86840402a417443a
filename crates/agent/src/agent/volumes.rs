//! Retains, measures and erases data directories.
//!
//! Invariants:
//!
//! - Data is erased only if the persisted state says so ([`Service::must_erase`]), and only while no instance
//!   uses its directory. An instance is not launched while its directory is being erased.
//! - A directory stays in the service's record, and so in its report, until it is gone from the disk.
//! - If a driver's volume holds the data, the directory has only the log, and it stands for that volume.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::driver::{EraseVolumeRequest, Volume};
use proto::v1::DirectoryStatus;
use tokio::time::Instant;
use tonic::Request;

use super::job::describe_status;
use super::{Agent, Event};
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
#[derive(Default)]
pub struct Volumes {
    /// The last measured size, and when to measure again.
    sizes: BTreeMap<(u32, u64), (u64, Instant)>,
    /// Services with a measurement in flight.
    measuring: BTreeSet<u32>,
    erasing: BTreeSet<(u32, Target)>,
    /// The sizes of the volumes that each driver has last listed.
    listed: BTreeMap<String, BTreeMap<(u32, u64), u64>>,
}

impl Volumes {
    /// Returns whether a directory that an instance needs is being erased.
    pub fn is_erasing(&self, space: u32, id: u64) -> bool {
        [Target::Data(id), Target::Shared]
            .iter()
            .any(|target| self.erasing.contains(&(space, *target)))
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
}

impl Agent {
    /// Returns the driver whose volume holds a directory's data.
    fn volume_driver(&self, space: u32, id: u64) -> Option<&String> {
        let directory = self.services.get(&space)?.directories.get(&id)?;
        Some(&directory.driver).filter(|driver| !driver.is_empty())
    }

    /// Records a driver's volumes, including those whose records were lost.
    pub(super) fn apply_volumes(&mut self, driver: &str, poll_iteration: u64, volumes: &[Volume]) {
        for Volume { space, id, .. } in volumes {
            if self.removed_iteration <= poll_iteration && self.volume_driver(*space, *id).is_none() {
                let service = self.services.entry(*space).or_default();
                service.directories.entry(*id).or_default().driver = driver.to_owned();
                self.unsaved.insert(*space);
            }
        }
        let sizes = volumes
            .iter()
            .map(|volume| ((volume.space, volume.id), volume.bytes));
        self.volumes.listed.insert(driver.to_owned(), sizes.collect());
    }

    /// Erases the volume that holds a directory's data, if there is one.
    fn erase_volume(&self, space: u32, target: Target) -> impl Future<Output = Result<(), String>> + use<> {
        let volume = match target {
            Target::Data(id) => self.volume_driver(space, id).map(|name| {
                let request = EraseVolumeRequest {
                    call: self.call((space, id), StartId(0), "erase").0,
                    volume: Some(Volume { space, id, bytes: 0 }),
                };
                (name.clone(), self.sandbox_driver(name), request)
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

    /// Removes a directory that an instance has left if it is empty, and otherwise retains it.
    pub(super) async fn release_directory(&mut self, space: u32, id: u64) {
        if self.services[&space].used_directories().contains(&id) {
            return;
        }
        let home = self.store.paths(space, id).home;
        let is_local = self.volume_driver(space, id).is_none();
        match self
            .env
            .blocking
            .run(move || {
                if is_local {
                    volume::remove_if_empty(&home)
                } else {
                    Ok(false)
                }
            })
            .await
            .flatten()
        {
            Ok(true) => return self.drop_directory(space, id),
            Ok(false) => tracing::info!(space, directory = id, "retaining the data of a removed instance"),
            Err(error) => {
                tracing::warn!(space, directory = id, %error, "failed to remove an empty directory")
            }
        }
        self.volumes
            .sizes
            .entry((space, id))
            .or_insert((0, Instant::now()))
            .1 = Instant::now();
    }

    /// Starts the erasures and measurements that are due. The service must have been persisted.
    pub(super) fn sync_volumes(&mut self, space: u32) {
        let Some(service) = self.services.get(&space) else {
            return;
        };
        let used = service.used_directories();
        let now = Instant::now();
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
            } else if self.volumes.sizes.entry((space, id)).or_insert((0, first)).1 <= now {
                due.push((id, is_retained));
            }
        }
        if service.has_shared
            && service.is_deleted()
            && service.instances.is_empty()
            && !self.setups.is_busy(space)
        {
            targets.push(Target::Shared);
        }
        // If records were lost, only a driver knows which instances are still running.
        if self.driver_options.len() == self.drivers.len() {
            targets.into_iter().for_each(|target| self.erase(space, target));
        }
        if !due.is_empty() && self.volumes.measuring.insert(space) {
            self.measure(space, due);
        }
    }

    pub(super) fn finish_erasure(&mut self, space: u32, target: Target, is_erased: bool) {
        self.volumes.erasing.remove(&(space, target));
        if matches!(target, Target::Data(id) if self.volume_driver(space, id).is_some()) {
            self.removed_iteration = self.iteration;
        }
        self.dirty.insert(space);
        let Some(service) = self.services.get_mut(&space).filter(|_| is_erased) else {
            return;
        };
        match target {
            // An instance has been assigned to the directory in the meantime.
            Target::Data(id) if service.used_directories().contains(&id) => {}
            Target::Data(id) => self.drop_directory(space, id),
            Target::Shared => {
                service.has_shared = false;
                self.unsaved.insert(space);
            }
        }
    }

    pub(super) fn finish_measurement(&mut self, space: u32, measurements: Vec<Measurement>) {
        self.volumes.measuring.remove(&space);
        self.dirty.insert(space);
        let used = self
            .services
            .get(&space)
            .map(Service::used_directories)
            .unwrap_or_default();
        for Measurement {
            id,
            bytes,
            was_retained,
        } in measurements
        {
            if bytes.is_none() && was_retained && !used.contains(&id) {
                // An operator has deleted it.
                self.drop_directory(space, id);
            } else if let Some(size) = self.volumes.sizes.get_mut(&(space, id)) {
                size.0 = bytes.unwrap_or(0);
            }
        }
    }

    fn drop_directory(&mut self, space: u32, id: u64) {
        self.volumes.sizes.remove(&(space, id));
        if let Some(service) = self.services.get_mut(&space) {
            service.directories.remove(&id);
            self.unsaved.insert(space);
        }
    }

    fn erase(&mut self, space: u32, target: Target) {
        if !self.volumes.erasing.insert((space, target)) {
            return;
        }
        let home = match target {
            Target::Data(id) => Some(self.store.paths(space, id).home),
            Target::Shared => {
                self.setups.reset(space);
                None
            }
        };
        let templates = self.store.templates(space);
        let setup_tag = home.is_none().then(|| self.setup_tag(space));
        let blocking = self.env.blocking;
        let runner = self.runner.clone();
        let erase_volume = self.erase_volume(space, target);
        self.spawn_job(async move {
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

    fn measure(&mut self, space: u32, due: Vec<(u64, bool)>) {
        let mut homes = Vec::new();
        let mut listed = Vec::new();
        for (id, was_retained) in due {
            if let Some(size) = self.volumes.sizes.get_mut(&(space, id)) {
                size.1 = Instant::now() + MEASUREMENT_INTERVAL;
            }
            match self
                .volume_driver(space, id)
                .map(|driver| self.volumes.listed.get(driver))
            {
                None => homes.push((id, was_retained, self.store.paths(space, id).home)),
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
        let blocking = self.env.blocking;
        self.spawn_job(async move {
            let measurements = blocking.run(measure).await.unwrap_or_default();
            Event::Measured { space, measurements }
        });
    }
}
