//! Keeps a host's records in ConfigMaps: one for the host, and one for each service.
//!
//! Each has the host's ID and the epoch of its last writer, so the host keeps its identity while any of them is left. An imported
//! service record has epoch 0 and proves nothing, because the import may be incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent::shared::{HostRecords, SharedRecords};
use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use kube::api::{DeleteParams, ListParams, PostParams, Preconditions};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::api::{ApiError, CONFLICT, NOT_FOUND, except, request, request_within};
use crate::{Cache, DriverConfig, labels};

/// Time limit for a request. The agent's loop waits for a save.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of attempts at a write that meets other writes.
const CONFLICT_ATTEMPTS: u32 = 4;
const CONCURRENT_WRITES: usize = 16;
/// What an import adds to the epoch, so that the agent with the volume stays fenced if it is started again.
const IMPORT_EPOCHS: u64 = 1_000_000;

/// The content of one ConfigMap.
#[derive(Clone, Debug, Default)]
struct Entry {
    uid: u64,
    epoch: u64,
    /// The service's key space, or `None` for the host's own entry.
    space: Option<u32>,
    record: Vec<u8>,
    /// `None` if the ConfigMap does not exist.
    version: Option<String>,
}

impl Entry {
    fn parse(object: &ConfigMap) -> Entry {
        let text = |key: &str| object.data.as_ref()?.get(key);
        let record = object.binary_data.as_ref().and_then(|data| data.get("record"));
        Entry {
            uid: text("host")
                .and_then(|uid| u64::from_str_radix(uid, 16).ok())
                .unwrap_or(0),
            epoch: text("epoch").and_then(|epoch| epoch.parse().ok()).unwrap_or(0),
            space: text("space").and_then(|space| space.parse().ok()),
            record: record.map(|record| record.0.clone()).unwrap_or_default(),
            version: object.resource_version(),
        }
    }
}

/// Combines the entries of a host. Its ID is 0 if they establish none.
fn combine(entries: impl Iterator<Item = Entry>) -> HostRecords {
    let mut all = HostRecords::default();
    for entry in entries {
        if entry.epoch > all.epoch {
            (all.uid, all.epoch) = (entry.uid, entry.epoch);
        }
        all.services
            .extend(entry.space.map(|space| (space, entry.record)));
    }
    all
}

fn failure(message: String) -> ApiError {
    ApiError {
        code: CONFLICT,
        message,
    }
}

/// The ConfigMaps of one host.
pub struct Records {
    api: Api<ConfigMap>,
    claims: Api<PersistentVolumeClaim>,
    /// Name of the host's own ConfigMap, and the value of [`labels::AGENT`].
    name: String,
    /// The host's ID and this agent's epoch, once it leads.
    turn: Mutex<(u64, u64)>,
    /// The version of each service's ConfigMap after this agent's last write.
    versions: Mutex<BTreeMap<u32, String>>,
}

impl Records {
    pub fn new(config: &DriverConfig, name: String) -> Records {
        Records {
            api: Api::namespaced(config.client.clone(), &config.namespace),
            claims: Api::namespaced(config.client.clone(), &config.namespace),
            name,
            turn: Mutex::default(),
            versions: Mutex::default(),
        }
    }

    /// Keeps `latest` up to date.
    pub async fn follow(&self, latest: watch::Sender<HostRecords>) -> Infallible {
        let cache = Cache::start(self.api.clone(), (), &self.selector()).await;
        let mut changes = cache.changes();
        loop {
            latest.send_replace(combine(cache.objects().iter().map(|object| Entry::parse(object))));
            // The sender lives as long as the cache.
            let _ = changes.changed().await;
        }
    }

    /// Stores the records from a volume, unless the host has an identity here.
    pub async fn import(&self, records: &HostRecords) -> Result<(), ApiError> {
        let entries = self.list().await?;
        if combine(entries.iter().cloned()).uid != 0 {
            tracing::info!("the host's records are already shared; the data directory's are not needed");
            return Ok(());
        }
        let services = records.services.iter().map(|(space, record)| Entry {
            uid: records.uid,
            epoch: 0,
            space: Some(*space),
            record: record.clone(),
            version: entries
                .iter()
                .find(|old| old.space == Some(*space))
                .and_then(|old| old.version.clone()),
        });
        let host = Entry {
            uid: records.uid,
            epoch: records.epoch + IMPORT_EPOCHS,
            ..Entry::default()
        };
        for entry in services.chain([host]) {
            self.write(&entry).await?;
        }
        tracing::info!(
            services = records.services.len(),
            "imported the data directory's records"
        );
        Ok(())
    }

    /// Raises the host's epoch, stamps all records with it, and returns them. A new host gets `new_uid`.
    pub async fn take_over(&self, new_uid: u64) -> Result<HostRecords, ApiError> {
        let entries = self.list().await?;
        let known = combine(entries.iter().cloned());
        if known.uid == 0 {
            self.check_no_lost_host().await?;
        }
        let own = entries.into_iter().find(|entry| entry.space.is_none());
        let host = Entry {
            uid: if known.uid == 0 { new_uid } else { known.uid },
            epoch: known.epoch + 1,
            ..own.unwrap_or_default()
        };
        self.write(&host).await?;
        *self.turn.lock() = (host.uid, host.epoch);
        let stamp = |entry: Entry| async move {
            if entry.epoch > host.epoch {
                return Err(self.superseded(&entry));
            }
            let entry = Entry {
                uid: host.uid,
                epoch: host.epoch,
                ..entry
            };
            self.write(&entry).await.map(|()| entry)
        };
        let services = self
            .list()
            .await?
            .into_iter()
            .filter(|entry| entry.space.is_some());
        let stamped = futures::stream::iter(services)
            .map(stamp)
            .buffer_unordered(CONCURRENT_WRITES);
        let stamped: Vec<Entry> = stamped.try_collect().await?;
        Ok(combine(stamped.into_iter().chain([host.clone()])))
    }

    /// A new identity would leave the Pods of the old one running, and start their replacements empty.
    async fn check_no_lost_host(&self) -> Result<(), ApiError> {
        let any_agent = ListParams::default().labels(labels::AGENT);
        let shared = request("list the agents' records", || self.api.list(&any_agent)).await?;
        let entries = shared.iter().map(Entry::parse).filter(|entry| entry.epoch > 0);
        let known: BTreeSet<String> = entries.map(|entry| format!("{:016x}", entry.uid)).collect();
        let any_host = ListParams::default().labels(labels::HOST);
        let claims = request("list claims", || self.claims.list_metadata(&any_host)).await?;
        let others = request("list ConfigMaps", || self.api.list_metadata(&any_host)).await?;
        let all = claims
            .iter()
            .map(ResourceExt::labels)
            .chain(others.iter().map(ResourceExt::labels));
        match all
            .filter_map(|all| all.get(labels::HOST))
            .find(|host| !known.contains(*host))
        {
            None => Ok(()),
            Some(host) => Err(failure(format!(
                "the namespace has instances of host {host}, whose records are on an agent's volume; waiting for their \
                 import with --kubernetes-import, which the chart's `agent.importClaim` runs"
            ))),
        }
    }

    fn selector(&self) -> String {
        format!("{}={}", labels::AGENT, self.name)
    }

    fn name_of(&self, space: Option<u32>) -> String {
        space.map_or(self.name.clone(), |space| format!("{}-{space}", self.name))
    }

    fn superseded(&self, entry: &Entry) -> ApiError {
        failure(format!(
            "an agent with epoch {} has taken over {}",
            entry.epoch,
            self.name_of(entry.space)
        ))
    }

    async fn list(&self) -> Result<Vec<Entry>, ApiError> {
        let selected = ListParams::default().labels(&self.selector());
        let listed = request("list the host's records", || self.api.list(&selected)).await?;
        Ok(listed.iter().map(Entry::parse).collect())
    }

    /// Creates an entry, or replaces the version that it names.
    async fn write(&self, entry: &Entry) -> Result<(), ApiError> {
        let name = self.name_of(entry.space);
        let mut object = ConfigMap::default();
        object.metadata.name = Some(name.clone());
        object.metadata.resource_version.clone_from(&entry.version);
        object
            .labels_mut()
            .insert(labels::AGENT.to_owned(), self.name.clone());
        let data = object.data.insert(BTreeMap::new());
        data.insert("host".to_owned(), format!("{:016x}", entry.uid));
        data.insert("epoch".to_owned(), entry.epoch.to_string());
        if let Some(space) = entry.space {
            data.insert("space".to_owned(), space.to_string());
            object.binary_data = Some([("record".to_owned(), ByteString(entry.record.clone()))].into());
        }
        let options = PostParams::default();
        let send = || async {
            match entry.version {
                Some(_) => self.api.replace(&name, &options, &object).await,
                None => self.api.create(&options, &object).await,
            }
        };
        let written = request_within(REQUEST_TIMEOUT, &format!("write ConfigMap {name}"), send).await?;
        self.versions
            .lock()
            .extend(entry.space.zip(written.resource_version()));
        Ok(())
    }

    async fn delete(&self, space: u32, version: String) -> Result<(), ApiError> {
        let name = self.name_of(Some(space));
        let options = DeleteParams::default().preconditions(Preconditions {
            resource_version: Some(version),
            uid: None,
        });
        let operation = format!("delete ConfigMap {name}");
        request_within(REQUEST_TIMEOUT, &operation, || {
            self.api.delete_opt(&name, &options)
        })
        .await
        .map(drop)
    }

    /// Returns the version of a service's entry, if it exists. Fails if a later agent has written it.
    async fn read_version(&self, space: u32, epoch: u64) -> Result<Option<String>, ApiError> {
        let name = self.name_of(Some(space));
        let operation = format!("read ConfigMap {name}");
        let found = request_within(REQUEST_TIMEOUT, &operation, || self.api.get_opt(&name)).await?;
        let entry = found.as_ref().map(Entry::parse).unwrap_or_default();
        if entry.epoch > epoch {
            return Err(self.superseded(&entry));
        }
        Ok(entry.version)
    }

    async fn replace(&self, space: u32, record: Option<Vec<u8>>) -> Result<(), ApiError> {
        let (uid, epoch) = *self.turn.lock();
        for _ in 0..CONFLICT_ATTEMPTS {
            let known = self.versions.lock().remove(&space);
            let version = match known {
                Some(version) => Some(version),
                None => self.read_version(space, epoch).await?,
            };
            let written = match (&record, version) {
                (None, None) => Ok(()),
                (None, Some(version)) => self.delete(space, version).await,
                (Some(record), version) => {
                    let entry = Entry {
                        uid,
                        epoch,
                        space: Some(space),
                        record: record.clone(),
                        version,
                    };
                    self.write(&entry).await
                }
            };
            if except(NOT_FOUND, except(CONFLICT, written))?.flatten().is_some() {
                return Ok(());
            }
        }
        Err(failure(format!(
            "ConfigMap {} keeps changing",
            self.name_of(Some(space))
        )))
    }
}

#[async_trait]
impl SharedRecords for Records {
    async fn save(&self, space: u32, record: Option<Vec<u8>>) -> io::Result<()> {
        self.replace(space, record).await.map_err(io::Error::other)
    }
}
