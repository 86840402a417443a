//! The agent's data directory, which is locked while the agent runs.
//!
//! ```text
//! DATA/LOCK               held by the running agent
//! DATA/host               host id and startup count; incremented before any driver call
//! DATA/host-copy          the same, because instances and data belong to that id
//! DATA/services/SPACE     one service: its latest assignments, and its instances' ports and drivers
//! DATA/exec/              state of the `exec` driver
//! DATA/instances/SPACE-ID an instance's directory: `log`, the working directory `data`, and in a group also
//!                         `group` and `backup`; see also `docker::volumes`; ID is the instance that created it
//! DATA/secrets/SPACE-ID   the files of an instance that has secrets, and its `group`; removed with the instance
//! DATA/secret-values/     the secrets that a restart after a reboot needs
//! DATA/leases/            see `exec::watchdog`
//! DATA/shared/SPACE        the directory that all versions of a service share
//! DATA/templates/SPACE/   a directory for each template with `setup` or artifacts; see `template`
//! DATA/setups/SPACE/      a released agent's records of `setup`, which are converted at startup
//! ```
//!
//! Invariant: a service is persisted before the agent acts on it, so a restarted agent knows about every
//! operation it started. `Agent::reconcile` is the only place that acts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use env::{Blocking, Env};
use rustix::fs::{FlockOperation, flock};

use crate::cluster::{self, SharedRecords};
use crate::error::Error;
use crate::exec::record::StartRecord;
use crate::files::{self, FileError, io_error};
use crate::service::{Instance, Service, fence_key};
use crate::template::{self, Records, TemplateStore};
pub use crate::volume::DATA;

/// Name of the topology file within an instance's group directory.
pub const TOPOLOGY: &str = "topology.json";
/// Name of the directory of rendered files within an instance's group directory.
pub const FILES: &str = "files";
/// The directories in which the agent replaces files, and which are not erased with an instance or a service.
const RECORD_DIRECTORIES: [&str; 8] = [
    ".",
    "services",
    "exec",
    "exec/instances",
    "docker",
    "docker/instances",
    "leases",
    "secret-values",
];

/// The directories of one instance.
#[derive(Clone, Debug, Default)]
pub struct InstancePaths {
    pub home: PathBuf,
    /// The template's directory, or `cache` if it has none.
    pub shared: PathBuf,
    /// The directory that all versions of the service share.
    pub cache: PathBuf,
    /// `None` if the instance has no secrets.
    pub secrets: Option<PathBuf>,
}

impl InstancePaths {
    /// Returns the directory for the instance's own data.
    pub fn data(&self) -> PathBuf {
        self.home.join(DATA)
    }

    /// Returns the directory of the topology and the rendered files. Those can contain secrets, which a retained
    /// directory must not.
    pub fn group(&self) -> PathBuf {
        self.secrets.as_ref().unwrap_or(&self.home).join("group")
    }

    /// Returns the directory from which files are archived. It is part of the data, so it lasts as long as that.
    pub fn spool(&self) -> PathBuf {
        self.data().join("holdfast-spool")
    }

    /// Returns where `validate` finds the files of the next version.
    pub fn staged(&self) -> InstancePaths {
        InstancePaths {
            home: self.group().join("staged"),
            secrets: None,
            ..self.clone()
        }
    }

    /// Returns the directory that takes the place of the instance's own for hooks in a container, which has it mounted.
    pub fn exchange(&self) -> PathBuf {
        self.home.join("exchange")
    }

    /// Returns the directory of the file that `dump` writes and `load` reads.
    pub fn backup(&self) -> PathBuf {
        self.home.join("backup")
    }
}

/// The persistent identity of a host.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Host {
    /// Chosen at random when the data directory is created.
    #[prost(uint64, tag = "1")]
    pub uid: u64,
    /// Number of agent startups. Used as the epoch in driver calls.
    #[prost(uint64, tag = "2")]
    pub starts: u64,
}

/// A locked data directory.
pub struct Store {
    dir: PathBuf,
    blocking: Blocking,
    lock: File,
    /// Also receives each change to a service, if other agents may take over.
    pub shared_records: Option<Arc<dyn SharedRecords>>,
}

/// The state loaded from the data directory at startup.
pub struct LoadedState {
    pub host: Host,
    pub services: BTreeMap<u32, Service>,
    pub templates: BTreeMap<u32, Records>,
}

/// Returns the instance directory with this id.
pub fn home(dir: &Path, space: u32, id: u64) -> PathBuf {
    dir.join("instances").join(format!("{space}-{id}"))
}

/// Adds the directories on disk to the records of their services. A record may be lost, or be from an agent
/// that did not list directories.
fn find_directories(dir: &Path, services: &mut BTreeMap<u32, Service>) -> Result<(), FileError> {
    services.values_mut().for_each(Service::track_directories);
    for name in names(&dir.join("instances"))? {
        let parsed = name
            .split_once('-')
            .and_then(|(space, id)| space.parse().ok().zip(id.parse().ok()));
        if let Some((space, id)) = parsed {
            services
                .entry(space)
                .or_default()
                .directories
                .entry(id)
                .or_default();
        }
    }
    let spaces = [names(&dir.join("shared"))?, names(&dir.join("templates"))?].concat();
    for space in spaces.iter().filter_map(|name| name.parse().ok()) {
        services.entry(space).or_default().has_shared = true;
    }
    Ok(())
}

/// Lists a directory, which is created if it is missing.
fn names(dir: &Path) -> Result<Vec<String>, FileError> {
    let entries = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir));
    let names = entries.and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    names.map_err(io_error("read", dir))
}

/// Locks a data directory for as long as the file is open.
pub fn lock(dir: &Path) -> Result<File, Error> {
    let path = dir.join("LOCK");
    let lock = File::create(&path).map_err(io_error("create", &path))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| Error::InUse(dir.to_owned()))?;
    Ok(lock)
}

/// Returns the identity in a data directory, if it has one.
pub fn read_host(dir: &Path) -> Result<Option<Host>, Error> {
    match (
        files::read(&dir.join("host")),
        files::read(&dir.join("host-copy")),
    ) {
        (Ok(Some(host)), _) | (_, Ok(Some(host))) => Ok(Some(host)),
        (Ok(None), _) => Ok(None),
        (Err(error), _) => Err(Error::Identity(error)),
    }
}

/// The fencing token of each service on a host, by cluster id and key space.
pub type FencingTokens = BTreeMap<(u64, u32), (u64, u64, u64)>;

/// Returns the fencing tokens in a data directory. An agent may be running in it.
pub fn read_fencing_tokens(dir: &Path) -> Result<FencingTokens, FileError> {
    let dir = dir.join("services");
    let mut tokens = FencingTokens::new();
    for name in names(&dir)? {
        if let Ok(space) = name.parse()
            && let Some(service) = files::read::<Service>(&dir.join(name))?
        {
            tokens.insert((service.cluster, space), fence_key(&service.fence));
        }
    }
    Ok(tokens)
}

impl Drop for Store {
    fn drop(&mut self) {
        // Closing the file is not enough while a child that has just been forked still shares it.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

impl Store {
    /// Creates the directory if needed, locks it, and increments the startup count.
    pub fn open(dir: &Path, env: &Env) -> Result<(Store, LoadedState), Error> {
        fs::create_dir_all(dir).map_err(io_error("create", dir))?;
        // Instance records hold this path, so it must not depend on the next agent's working directory.
        let dir = dir.canonicalize().map_err(io_error("resolve", dir))?;
        let lock = lock(&dir)?;
        for name in RECORD_DIRECTORIES {
            holdfast_file::remove_temporaries(&dir.join(name));
        }
        let mut host = read_host(&dir)?.unwrap_or_default();
        if host.uid == 0 {
            host.uid = env.rng.nonzero();
        }
        host.starts += 1;
        files::write(&dir.join("host-copy"), &host)?;
        files::write(&dir.join("host"), &host)?;
        let records = files::read_all(&dir.join("services"))?.into_iter();
        let mut services = records
            .filter_map(|(name, service)| Some((name.parse().ok()?, service)))
            .collect();
        find_directories(&dir, &mut services)?;
        crate::privacy::protect(&dir, &services, home);
        let store = Store {
            dir,
            blocking: env.blocking,
            lock,
            shared_records: None,
        };
        let templates = store.load_templates(&services);
        Ok((
            store,
            LoadedState {
                host,
                services,
                templates,
            },
        ))
    }

    fn load_templates(&self, services: &BTreeMap<u32, Service>) -> BTreeMap<u32, Records> {
        let with_files = services.iter().filter(|(_, service)| service.has_shared);
        let loaded = with_files.map(|(space, service)| {
            let launches = service.instances.values().filter_map(Instance::launch);
            let assigned: Vec<u64> = launches.map(template::digest).collect();
            (*space, self.templates(*space).load(&assigned))
        });
        loaded.filter(|(_, records)| !records.is_empty()).collect()
    }

    /// Returns the data directory.
    pub fn root(&self) -> &Path {
        &self.dir
    }

    /// Returns the ports with which the `exec` driver has last started an instance.
    pub fn exec_ports(&self, (space, instance): (u32, u64)) -> BTreeMap<String, u32> {
        let record = files::read::<StartRecord>(&self.exec().join(format!("instances/{space}-{instance}")));
        record
            .ok()
            .flatten()
            .map(|record| record.ports)
            .unwrap_or_default()
    }

    /// Returns the `exec` driver's directory.
    pub fn exec(&self) -> PathBuf {
        self.dir.join("exec")
    }

    /// Returns the paths of an instance that uses the directory with this id.
    pub fn paths(&self, space: u32, id: u64) -> InstancePaths {
        InstancePaths {
            home: home(&self.dir, space, id),
            shared: self.shared(space),
            cache: self.shared(space),
            secrets: None,
        }
    }

    /// Returns the directory of an instance's secrets.
    pub fn secrets(&self, space: u32, instance: u64) -> PathBuf {
        self.dir.join("secrets").join(format!("{space}-{instance}"))
    }

    /// Returns the place of a service's templates.
    pub fn templates(&self, space: u32) -> TemplateStore {
        TemplateStore {
            root: self.dir.join("templates").join(space.to_string()),
            service: self.shared(space),
            legacy_records: self.dir.join("setups").join(space.to_string()),
        }
    }

    fn shared(&self, space: u32) -> PathBuf {
        self.dir.join("shared").join(space.to_string())
    }

    /// Persists a service.
    pub async fn save(&self, space: u32, service: &Service) -> Result<(), FileError> {
        self.share(space, Some(service)).await?;
        let path = self.path(space);
        let service = service.clone();
        self.run(&path, move |path| files::write(path, &service)).await
    }

    /// Deletes a service's record.
    pub async fn remove(&self, space: u32) -> Result<(), FileError> {
        self.share(space, None).await?;
        self.run(&self.path(space), files::remove).await
    }

    async fn share(&self, space: u32, service: Option<&Service>) -> Result<(), FileError> {
        let Some(records) = &self.shared_records else {
            return Ok(());
        };
        let saved = records.save(space, service.map(cluster::encode)).await;
        saved.map_err(io_error("share", &self.path(space)))
    }

    fn path(&self, space: u32) -> PathBuf {
        self.dir.join("services").join(space.to_string())
    }

    async fn run(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> Result<(), FileError> + Send + 'static,
    ) -> Result<(), FileError> {
        let owned_path = path.to_owned();
        let done = self.blocking.run(move || work(&owned_path)).await;
        done.map_err(io_error("write", path))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_writes_are_removed_at_startup() {
        let dir = tempfile::tempdir().expect("temp dir");
        let leftovers = [".", "services", "exec/instances", "secret-values"].map(|name| {
            fs::create_dir_all(dir.path().join(name)).expect("created");
            let path = dir.path().join(name).join(".holdfast-a.tmp");
            fs::write(&path, "half").expect("written");
            path
        });
        let record = dir.path().join("secret-values/1-1");
        fs::write(&record, "kept").expect("written");
        Store::open(dir.path(), &Env::production()).expect("opened");
        assert!(record.exists() && !leftovers.iter().any(|path| path.exists()));
    }
}
