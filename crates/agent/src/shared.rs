//! What the agents of a Kubernetes cluster share, so that they can take turns without a volume.
//!
//! ```text
//! leading agent --save--> shared records --> standby: fetches the secrets that they refer to
//!                                       \--> successor: fills a new data directory with them
//! ```
//!
//! The records are those of `store`, and are opaque to whatever keeps them.
//!
//! Invariant: a record is shared before the agent acts on it, so a successor knows of every operation that was started.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use env::Env;
use proto::v1::ResolveSecretsRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub use crate::cluster::{HostListeners, ServiceListeners, SharedRecords};
use crate::cluster::{decode, encode};
use crate::config::Config;
use crate::error::Error;
use crate::files::{self, FileError, io_error};
use crate::renewal::Renewal;
use crate::secrets::{SecretStore, SecretValues};
use crate::service::Service;
use crate::start::StartId;
use crate::store::{self, Host};
use crate::{links, volume};

/// Name of the data directory of one turn, within the configured one.
const TURN_DIRECTORY: &str = "turn";
/// Delay before a standby asks for missing secrets again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// All that a host has persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRecords {
    /// The host's ID.
    pub uid: u64,
    /// The fencing token of the agent that has them.
    pub epoch: u64,
    /// The record of each service, by key space.
    pub services: BTreeMap<u32, Vec<u8>>,
}

impl HostRecords {
    /// Reads the data directory of an agent that had its own, if `dir` is one. Fails while that agent runs. Blocks.
    pub fn read(dir: &Path) -> Result<Option<HostRecords>, Error> {
        if store::read_host(dir)?.is_none() {
            return Ok(None);
        }
        let _lock = store::lock(dir)?;
        let host = store::read_host(dir)?.unwrap_or_default();
        let services = files::read_all::<Service>(&dir.join("services"))?.into_iter();
        let services = services.filter_map(|(name, service)| Some((name.parse().ok()?, encode(&service))));
        Ok(Some(HostRecords {
            uid: host.uid,
            epoch: host.starts,
            services: services.collect(),
        }))
    }

    /// Creates a data directory below `parent`, in place of that of an earlier turn, and returns it. Blocks.
    pub(crate) fn write(&self, parent: &Path) -> Result<PathBuf, FileError> {
        let dir = parent.join(TURN_DIRECTORY);
        let services = dir.join("services");
        volume::erase(&dir).map_err(io_error("erase", &dir))?;
        std::fs::create_dir_all(&services).map_err(io_error("create", &services))?;
        let host = Host {
            uid: self.uid,
            // Opening the directory counts this start.
            starts: self.epoch.saturating_sub(1),
        };
        files::write(&dir.join("host"), &host)?;
        for (space, service) in self.decoded() {
            let path = services.join(space.to_string());
            files::write_unsynced(&path, &service).map_err(io_error("write", &path))?;
        }
        Ok(dir)
    }

    /// A corrupt record counts as missing, as it does in a data directory.
    fn decoded(&self) -> impl Iterator<Item = (u32, Service)> {
        self.services.iter().filter_map(|(space, record)| {
            let service = decode(record)
                .inspect_err(|error| tracing::error!(space, %error, "ignoring a corrupt record"));
            Some((*space, service.ok()?))
        })
    }
}

/// Keeps the secrets of the assigned instances in this machine's memory, where [`crate::run_kubernetes`] finds them. A successor can
/// then run hooks and restart instances while the controllers are down. Returns only if the configuration is invalid.
pub async fn keep_secrets(config: &Config, env: &Env, mut records: watch::Receiver<HostRecords>) -> Error {
    let client = match links::client(config, env) {
        Ok(client) => client,
        Err(error) => return Error::Controllers(error),
    };
    let mut store: Option<SecretStore> = None;
    let mut held = BTreeSet::new();
    loop {
        let latest = records.borrow_and_update().clone();
        let mut is_complete = true;
        if latest.uid != 0 {
            let store = store
                .get_or_insert_with(|| SecretStore::open(client.clone(), latest.uid, config, [].into_iter()));
            let mut needed = BTreeSet::new();
            for (space, service) in latest.decoded() {
                needed.extend(service.instances.keys().map(|id| (space, *id)));
                is_complete &= fetch_missing(store, env, &config.name, space, &service).await;
            }
            held.difference(&needed).for_each(|key| store.remove(*key));
            held = needed;
        }
        // A certificate becomes due without a change of the records.
        if !is_complete || matches!(timeout(RETRY_DELAY, records.changed()).await, Ok(Err(_))) {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns whether the store now has the secrets of all of a service's assigned instances.
async fn fetch_missing(store: &SecretStore, env: &Env, host: &str, space: u32, service: &Service) -> bool {
    for (id, instance) in &service.instances {
        let key = (space, *id);
        let held = store.get(key).values;
        let is_due = held
            .renewal
            .as_ref()
            .is_some_and(|renewal| renewal.is_due("", env.clock.wall_ms()));
        let is_missing = !instance.secrets().is_empty() && (is_due || !held.belong_to(instance));
        let Some(order) = instance.assignment.as_ref().filter(|_| is_missing) else {
            continue;
        };
        let request = ResolveSecretsRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instance: *id,
            version: order.version,
            host: host.to_owned(),
            prefetch: false,
            address: String::new(),
        };
        let fetched = store.fetch(request).await.map_err(|error| error.to_string());
        let checked = fetched.and_then(|values| {
            let values = SecretValues {
                renewal: Renewal::of(&values, "", env.clock.wall_ms())?,
                references: instance.secrets().to_vec(),
                restore_epoch: StartId(instance.start).restore_epoch(),
                values,
                earlier: Vec::new(),
            };
            values.check().map(|()| values)
        });
        match checked {
            Ok(values) => store.insert(key, values),
            Err(error) => {
                tracing::warn!(space, instance = id, error, "cannot get an instance's secrets");
                return false;
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;

    #[tokio::test]
    async fn a_successor_continues_from_a_volume_that_its_agent_has_released() {
        let env = Env::production();
        let volume = tempfile::tempdir().unwrap();
        assert_eq!(HostRecords::read(volume.path()).unwrap(), None);
        let (store, first) = Store::open(volume.path(), &env).unwrap();
        let service = Service {
            name: "db".to_owned(),
            ..Service::default()
        };
        store.save(7, &service).await.unwrap();
        assert!(matches!(HostRecords::read(volume.path()), Err(Error::InUse(_))));
        drop(store);

        let mut records = HostRecords::read(volume.path()).unwrap().unwrap();
        records.epoch = 9;
        let other = tempfile::tempdir().unwrap();
        let (_, next) = Store::open(&records.write(other.path()).unwrap(), &env).unwrap();
        assert_eq!((next.host.uid, next.host.starts), (first.host.uid, 9));
        assert_eq!(next.services, BTreeMap::from([(7, service)]));
    }
}
