//! The values of the secrets that this host's instances refer to.
//!
//! Assignments name secrets but never contain values. The agent fetches them before a launch, and keeps them until
//! the instance is removed, because its probes and hooks need them too:
//!
//! ```text
//! memory                            the values
//! /dev/shm/holdfast-OWNER-SPACE-ID  a copy for the next agent process, which may find no controller
//! DATA/secret-values/SPACE-ID       a copy for the next boot, unless `secrets_on_disk` is off
//! DATA/secrets/SPACE-ID/values/      the secrets that the instance wants as files, by variable
//! DATA/secrets/SPACE-ID/group/      its rendered files, which can contain values
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_client::{Client, Error};
use holdfast_file::WriteOptions;
use parking_lot::Mutex;
use prost::Message;
use proto::v1::{ResolveSecretsRequest, SecretRef};
use rustix::fs::OFlags;
use types::workload_tls::IDENTITY_SECRET;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::config::Config;
use crate::exec::{marker, user};
use crate::redact::Redactor;
use crate::renewal::Renewal;
use crate::service::Instance;
use crate::start::StartId;
use crate::variables::Environment;
use crate::volume;

/// A file system that is held in memory.
const MEMORY_DIRECTORY: &str = "/dev/shm";
/// The copies on disk, below the data directory.
const DISK_DIRECTORY: &str = "secret-values";
/// Name of the directory of the files, within an instance's directory of secrets.
pub const VALUES: &str = "values";
/// Maximum total size of an instance's earlier values that are still masked.
const MAX_EARLIER_BYTES: usize = 256 * 1024;

/// The service's key space and the instance id.
type InstanceKey = (u32, u64);

/// The secrets of one instance.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct SecretValues {
    #[prost(message, repeated, tag = "1")]
    pub references: Vec<SecretRef>,
    /// A restored cluster can give a version's number to another value.
    #[prost(uint64, tag = "2")]
    pub restore_epoch: u64,
    /// By the secret's name.
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub values: BTreeMap<String, Vec<u8>>,
    /// The values of earlier starts, which the log may still contain. Newest first.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub earlier: Vec<Vec<u8>>,
    /// Set if one of the values is the instance's certificate.
    #[prost(message, optional, tag = "5")]
    pub renewal: Option<Renewal>,
}

impl std::fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.references.fmt(f)
    }
}

impl SecretValues {
    /// Adds the values that these replace to the earlier ones.
    fn remember(&mut self, old: &SecretValues) {
        let mut bytes = 0;
        for value in old.values.values().chain(&old.earlier) {
            if !self
                .values
                .values()
                .chain(&self.earlier)
                .any(|kept| kept == value)
            {
                bytes += value.len();
                self.earlier
                    .extend((bytes <= MAX_EARLIER_BYTES).then(|| value.clone()));
            }
        }
    }

    /// Whether these are the secrets of an instance's assigned start.
    pub fn belong_to(&self, instance: &Instance) -> bool {
        self.references == instance.secrets() && self.restore_epoch == StartId(instance.start).restore_epoch()
    }

    /// Whether they differ from those of an instance's assigned start at most in secrets that need no restart.
    pub fn can_run(&self, instance: &Instance) -> bool {
        let fixed = |secret: &&SecretRef| !secret.reload && !secret.registry;
        let assigned = instance.secrets().iter().filter(fixed);
        !self.references.is_empty()
            && self.references.iter().filter(fixed).eq(assigned)
            && self.restore_epoch == StartId(instance.start).restore_epoch()
    }

    /// A digest of the secrets that are reloaded. It is 0 without any.
    pub fn reload_digest(&self) -> u64 {
        let reloaded = self.each().filter(|(secret, _)| secret.reload);
        reloaded.fold(0, |digest, (secret, value)| {
            digest ^ xxh3_64_with_seed(value, xxh3_64(secret.variable.as_bytes()))
        })
    }

    /// Fails if a value is missing or cannot be given to a process.
    pub fn check(&self) -> Result<(), String> {
        self.references.iter().try_for_each(|secret| {
            let name = &secret.name;
            let variable = &secret.variable;
            match self.values.get(name) {
                None => Err(format!("the controller sent no value for secret {name}")),
                _ if !variable.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') => {
                    Err(format!("invalid variable {variable:?}"))
                }
                Some(value) if !secret.file && (value.contains(&0) || str::from_utf8(value).is_err()) => Err(
                    format!("secret {name} is not text, so {variable} cannot hold it; set `file = true`"),
                ),
                Some(_) => Ok(()),
            }
        })
    }

    /// The secrets that the instance gets.
    fn each(&self) -> impl Iterator<Item = (&SecretRef, &Vec<u8>)> {
        let references = self.references.iter().filter(|secret| !secret.registry);
        references.filter_map(|secret| Some((secret, self.values.get(&secret.name)?)))
    }

    /// The credentials for the image's registry, which the instance does not get. Empty without any.
    pub fn registry_credentials(&self) -> Vec<u8> {
        let secret = self.references.iter().find(|secret| secret.registry);
        secret
            .and_then(|secret| self.values.get(&secret.name))
            .cloned()
            .unwrap_or_default()
    }

    /// The variables of an instance whose directory of secrets is `dir`.
    pub fn variables(&self, dir: &Path) -> Environment {
        let variable = |(secret, value): (&SecretRef, &Vec<u8>)| {
            let text = if secret.file {
                file_path(dir, secret).to_string_lossy().into_owned()
            } else {
                String::from_utf8_lossy(value).into_owned()
            };
            (secret.variable.clone(), text)
        };
        self.each().map(variable).collect()
    }

    /// Creates `dir` with the files, for `user` or else for the agent's own. Blocks.
    pub fn write_files(&self, dir: &Path, user: &str) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        // The directories stay the agent's, so that an instance cannot make it follow a link.
        fs::set_permissions(
            dir,
            Permissions::from_mode(if user.is_empty() { 0o700 } else { 0o711 }),
        )?;
        volume::erase(&dir.join(VALUES))?;
        fs::create_dir(dir.join(VALUES))?;
        let mut files = self.each().filter(|(secret, _)| secret.file);
        files.try_for_each(|(secret, value)| write_private(&file_path(dir, secret), value, user))
    }

    /// Removes the file of a certificate that was issued without the instance's address, as a standby's is. A running sandbox
    /// then keeps the one that it has. Blocks.
    pub fn withhold_incomplete_certificate(&self, dir: &Path) -> io::Result<()> {
        if self.renewal.as_ref().is_none_or(Renewal::has_address) {
            return Ok(());
        }
        let mut certificates = self.each().filter(|(secret, _)| secret.name == IDENTITY_SECRET);
        certificates.try_for_each(|(secret, _)| fs::remove_file(file_path(dir, secret)))
    }

    /// Atomically replaces the files of a running instance that have changed. Those that it no longer refers to stay until its
    /// next start, because its program may still be configured with them. Blocks.
    pub fn update_files(&self, dir: &Path, user: &str) -> io::Result<()> {
        for (secret, value) in self.each().filter(|(secret, _)| secret.file && secret.reload) {
            let path = file_path(dir, secret);
            if !fs::read(&path).is_ok_and(|old| old == *value) {
                write_private(&path, value, user)?;
            }
        }
        Ok(())
    }
}

/// The file of a secret, within an instance's directory of secrets.
pub fn file_path(dir: &Path, secret: &SecretRef) -> PathBuf {
    dir.join(VALUES).join(&secret.variable)
}

/// Atomically replaces a file by one that only `user` can read, without a sync. If that user is unknown or out of reach, the
/// driver says so.
pub fn write_private(path: &Path, content: &[u8], user: &str) -> io::Result<()> {
    let options = WriteOptions {
        mode: Some(0o400),
        owner: user::lookup(user).ok().flatten().map(|user| user.ids()),
        skip_sync: true,
    };
    holdfast_file::replace(path, content, options)
}

/// What the agent has of one instance's secrets.
#[derive(Clone, Default)]
pub struct HeldSecrets {
    pub values: Arc<SecretValues>,
    /// Also masks the earlier values.
    pub redactor: Arc<Redactor>,
}

impl PartialEq for HeldSecrets {
    fn eq(&self, other: &HeldSecrets) -> bool {
        self.values == other.values
    }
}

impl std::fmt::Debug for HeldSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.values.fmt(f)
    }
}

/// The secrets of all instances. Clones share their state.
#[derive(Clone)]
pub struct SecretStore {
    /// Supplies the configured addresses and the credentials.
    client: Client,
    /// The host's id.
    uid: u64,
    /// The directory of the copies on disk, if they are kept.
    disk: Option<PathBuf>,
    advertised: Arc<Mutex<BTreeSet<String>>>,
    held: Arc<Mutex<BTreeMap<InstanceKey, HeldSecrets>>>,
}

impl SecretStore {
    /// Takes over what an earlier agent process held for these instances.
    pub fn open(
        client: Client,
        uid: u64,
        config: &Config,
        instances: impl Iterator<Item = InstanceKey>,
    ) -> SecretStore {
        let disk = config.data_dir.join(DISK_DIRECTORY);
        let store = SecretStore {
            client,
            uid,
            disk: config.secrets_on_disk.then(|| disk.clone()),
            advertised: Arc::default(),
            held: Arc::default(),
        };
        for key in instances {
            let on_disk = read_copy(&disk.join(file_name(key)));
            match read_copy(&store.copy_path(key)).or(on_disk.clone()) {
                Some(values) if on_disk.as_ref() == Some(&values) && store.disk.is_some() => {
                    store.hold(key, values)
                }
                Some(values) => store.insert(key, values),
                None => {}
            }
        }
        let kept: BTreeSet<String> = store
            .held
            .lock()
            .keys()
            .filter(|_| store.disk.is_some())
            .map(|key| file_name(*key))
            .collect();
        for entry in fs::read_dir(&disk).into_iter().flatten().flatten() {
            if !kept.contains(&*entry.file_name().to_string_lossy()) {
                let _ = fs::remove_file(entry.path());
            }
        }
        store
    }

    /// Sets the controllers to try after the configured ones.
    pub fn set_controllers(&self, advertised: &BTreeSet<String>) {
        self.advertised.lock().clone_from(advertised);
    }

    /// Requests an instance's values from a controller.
    pub async fn fetch(&self, request: ResolveSecretsRequest) -> Result<BTreeMap<String, Vec<u8>>, Error> {
        self.client()?.resolve_secrets(request).await
    }

    /// Returns a new client for all known controllers.
    pub fn client(&self) -> Result<Client, Error> {
        let mut endpoints = self.client.endpoints();
        let mut others = self.advertised.lock().clone();
        others.retain(|address| !endpoints.contains(address));
        endpoints.extend(others);
        self.client.with_endpoints(endpoints)
    }

    /// Returns an instance's secrets. They are empty if it has none.
    pub fn get(&self, key: InstanceKey) -> HeldSecrets {
        self.held.lock().get(&key).cloned().unwrap_or_default()
    }

    /// Keeps an instance's values, also for the next agent process.
    pub fn insert(&self, key: InstanceKey, mut values: SecretValues) {
        values.remember(&self.get(key).values);
        let path = self.copy_path(key);
        if let Err(error) = write_private(&path, &values.encode_to_vec(), "") {
            tracing::warn!(path = %path.display(), %error, "cannot keep secrets; a restarted agent will need a controller");
        }
        if let Some(Err(error)) = self.disk.as_ref().map(|dir| write_to_disk(dir, key, &values)) {
            tracing::warn!(%error, "cannot keep secrets on disk; a restart after a reboot will need a controller");
        }
        self.hold(key, values);
    }

    /// Drops an instance's values.
    pub fn remove(&self, key: InstanceKey) {
        self.held.lock().remove(&key);
        // Most instances have no secrets.
        let _ = fs::remove_file(self.copy_path(key));
        if let Some(dir) = &self.disk {
            let _ = fs::remove_file(dir.join(file_name(key)));
        }
    }

    fn hold(&self, key: InstanceKey, values: SecretValues) {
        let mut redactor = Redactor::default();
        values
            .values
            .values()
            .chain(&values.earlier)
            .for_each(|value| redactor.add(value));
        let values = Arc::new(values);
        let redactor = Arc::new(redactor);
        self.held.lock().insert(key, HeldSecrets { values, redactor });
    }

    fn copy_path(&self, (space, id): InstanceKey) -> PathBuf {
        Path::new(MEMORY_DIRECTORY).join(format!("holdfast-{}-{space}-{id}", marker::owner(self.uid)))
    }
}

fn file_name((space, id): InstanceKey) -> String {
    format!("{space}-{id}")
}

fn write_to_disk(dir: &Path, key: InstanceKey, values: &SecretValues) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let path = dir.join(file_name(key));
    holdfast_file::replace(&path, values.encode_to_vec(), WriteOptions::with_mode(0o400))
}

/// Any user can create files next to the copy, so only one of the agent's own is accepted.
fn read_copy(path: &Path) -> Option<SecretValues> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .ok()?;
    let mut bytes = Vec::new();
    if file.metadata().ok()?.uid() == rustix::process::geteuid().as_raw() {
        file.read_to_end(&mut bytes).ok()?;
    }
    let values = SecretValues::decode(bytes.as_slice()).ok();
    values.filter(|values| !values.references.is_empty() && values.check().is_ok())
}
