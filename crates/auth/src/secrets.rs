//! The stored form of secrets. Crate `orchestrator` serves them, because it knows which versions are in use.
//!
//! The node that receives a value encrypts it before proposing it, so the log, the state and snapshots hold only
//! ciphertext. The ciphertext is bound to the secret's name and version. It is not bound to the namespace, because
//! a restore copies the entries under another id.

use std::collections::BTreeSet;

use keyring::Keyring;
use machine::record::auth::{self, Entry, EntryKey};
use node::ServerError;
use tonic::Status;
use types::limits::{SECRET_BYTES, SECRET_VERSIONS};

use crate::policy::Policy;
use crate::records::{Changes, Class, Secret, SecretVersion};
use crate::store::Store;

/// Size of the values after which [`Vault::reencrypt`] ends a batch.
const BATCH_BYTES: usize = 256 * 1024;

/// Names a secret: the id of its namespace, and its name.
#[derive(Debug, Clone, Copy)]
pub struct SecretId<'a>(pub u32, pub &'a str);

impl SecretId<'_> {
    /// The secret's retained versions, oldest first. There are none if it does not exist.
    pub fn versions(self, policy: &Policy) -> &[SecretVersion] {
        let secret = policy.secrets.get(&(self.0, self.1.to_owned()));
        secret.map_or(&[], |secret| &secret.versions)
    }

    /// The changes that delete the secret.
    pub fn delete(self, policy: &Policy) -> Changes {
        let values = self
            .versions(policy)
            .iter()
            .map(|old| self.value_key(old.version));
        values
            .chain([self.key()])
            .fold(Changes::default(), Changes::with_delete)
    }

    fn key(self) -> EntryKey {
        Class::Secret.key(self.0, self.1)
    }

    /// The name in this key is also the context of the encryption.
    fn value_key(self, version: u64) -> EntryKey {
        Class::SecretValue.key(self.0, &format!("{}/{version}", self.1))
    }
}

/// Reads an entry from the meta partition.
type ReadEntry<'a> = Box<dyn Fn(&EntryKey) -> Result<Option<Entry>, ServerError> + Send + Sync + 'a>;

/// Encrypts and decrypts secrets for one request.
pub struct Vault<'a> {
    keyring: Keyring,
    read: ReadEntry<'a>,
}

impl<'a> Vault<'a> {
    /// Reads the keyring. Each request does, so keys change without a restart.
    pub async fn load(store: &'a Store) -> Result<Vault<'a>, Status> {
        let core = store.core();
        let unusable = |cause: String| {
            Status::failed_precondition(format!("node {} cannot use secrets: {cause}", core.node_id()))
        };
        Ok(Vault {
            keyring: store.keyring().await.map_err(unusable)?,
            read: Box::new(move |key: &EntryKey| {
                Ok(core.read_meta(|view| auth::entry(view, key))?.flatten())
            }),
        })
    }

    /// The id of the key that encrypts.
    pub fn key_id(&self) -> String {
        self.keyring.primary().id().to_string()
    }

    /// Decrypts one version of a secret.
    pub fn open(&self, id: SecretId<'_>, version: u64) -> Result<Vec<u8>, Status> {
        let key = id.value_key(version);
        let name = id.1;
        let Some(entry) = (self.read)(&key)? else {
            let text =
                format!("version {version} of secret {name} no longer exists; apply the service again");
            return Err(Status::not_found(text));
        };
        self.keyring
            .open(key.name.as_bytes(), &entry.value)
            .map_err(|error| {
                Status::failed_precondition(format!(
                    "cannot decrypt version {version} of secret {name}: {error}"
                ))
            })
    }

    fn seal(&self, id: SecretId<'_>, version: u64, value: &[u8]) -> Entry {
        let key = id.value_key(version);
        let value = self.keyring.seal(key.name.as_bytes(), value).into();
        Entry { key, value }
    }

    /// Adds a version with the time and the principal of `new`, unless the current one has this value. Returns
    /// the version that is current afterwards.
    ///
    /// `pinned` has the versions that services refer to. They are retained. Their numbers are never reused, even if
    /// the secret was deleted or a restore has lost them.
    pub fn set(
        &self,
        policy: &Policy,
        id: SecretId<'_>,
        value: &[u8],
        new: SecretVersion,
        pinned: &BTreeSet<u64>,
    ) -> Result<(Changes, SecretVersion), Status> {
        if !(1..=SECRET_BYTES).contains(&value.len()) {
            let text = format!("a secret must be 1 to {SECRET_BYTES} bytes, got {}", value.len());
            return Err(Status::invalid_argument(text));
        }
        let old = id.versions(policy);
        let current = old.last();
        let highest_pin = pinned.last().copied().unwrap_or(0);
        let has_value =
            |current: &&SecretVersion| self.open(id, current.version).is_ok_and(|old| old == value);
        if let Some(current) = current
            .filter(|current| current.version >= highest_pin)
            .filter(has_value)
        {
            return Ok((Changes::default(), current.clone()));
        }
        let new = SecretVersion {
            version: current.map_or(0, |current| current.version).max(highest_pin) + 1,
            key_id: self.key_id(),
            ..new
        };
        let mut changes = Changes::default();
        let mut versions = Vec::new();
        for (index, version) in old.iter().enumerate() {
            if old.len() - index < SECRET_VERSIONS || pinned.contains(&version.version) {
                versions.push(version.clone())
            } else {
                changes.delete.push(id.value_key(version.version))
            }
        }
        versions.push(new.clone());
        changes.put.push(self.seal(id, new.version, value));
        Ok((changes.with_put(id.key(), &Secret { versions }), new))
    }

    /// Encrypts a batch of the versions that another key encrypts. Returns their number, which is 0 once none is
    /// left.
    pub fn reencrypt(&self, policy: &Policy) -> Result<(Changes, u64), Status> {
        let mut changes = Changes::default();
        let key_id = self.key_id();
        let mut count = 0;
        let mut bytes = 0;
        for ((namespace, name), old) in &policy.secrets {
            let id = SecretId(*namespace, name);
            let mut secret = old.clone();
            for version in &mut secret.versions {
                if version.key_id != key_id && bytes < BATCH_BYTES {
                    let entry = self.seal(id, version.version, &self.open(id, version.version)?);
                    count += 1;
                    bytes += prost::Message::encoded_len(&entry);
                    changes.put.push(entry);
                    version.key_id.clone_from(&key_id);
                }
            }
            if secret != *old {
                changes = changes.with_put(id.key(), &secret);
            }
        }
        Ok((changes, count))
    }
}

#[cfg(test)]
mod tests;
