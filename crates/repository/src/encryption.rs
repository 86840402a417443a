//! Encryption of the objects that hold or describe data. See `docs/design/snapshots.md`.
//!
//! Manifests, sets and the objects of backups are encrypted as a whole, behind a header whose format older builds
//! reject. Data files are encrypted and decrypted range by range. Markers, intents, condemned lists and tombstones
//! contain only names, and stay in plaintext.
//!
//! Invariants:
//!
//! - An object decrypts only under its own path.
//! - An encrypted data file is named by a keyed hash, so it is reused only by snapshots with the same key.
//! - An encrypted set or backup references only encrypted objects.
//! - A missing key is never reported as a missing object, so a sweep stops at it.

use std::sync::Arc;

use bytes::Bytes;
use keyring::{Encryptor, KEY_ID_BYTES, Key, KeyId, Keyring, SEGMENT_BYTES};
use object_store::path::Path;

use crate::error::{Cause, Error};
use crate::export::local_error;
use crate::repository::Repository;

/// The start of an object that is encrypted as a whole: the envelope's magic bytes, kind `E` and format 2.
const HEADER: &[u8] = b"holdfastE\x02\0\0\0";
/// The number of bytes that [`key_id`] needs.
pub(crate) const KEY_ID_END: u64 = (HEADER.len() + KEY_ID_BYTES) as u64;

/// The keys of a repository handle, and what it uses them for.
#[derive(Debug, Default)]
pub enum Keys {
    /// It reads and writes only plaintext.
    #[default]
    None,
    /// It also reads encrypted objects.
    Decrypt(Keyring),
    /// It also encrypts what it writes, with the first key.
    Encrypt(Keyring),
}

impl Keys {
    /// The key that encrypts, if any does.
    pub fn primary(&self) -> Option<&Key> {
        match self {
            Keys::Encrypt(keyring) => Some(keyring.primary()),
            Keys::None | Keys::Decrypt(_) => None,
        }
    }

    fn keyring(&self) -> Option<&Keyring> {
        match self {
            Keys::Encrypt(keyring) | Keys::Decrypt(keyring) => Some(keyring),
            Keys::None => None,
        }
    }

    /// The value of [`crate::File::keyed_hash`] for a new file with this content hash.
    pub(crate) fn keyed_hash(&self, hash: &[u8]) -> Bytes {
        let keyed = |key: &Key| blake3::keyed_hash(&key.derive("holdfast snapshot file name v1"), hash);
        let keyed = self.primary().map(keyed);
        keyed
            .map(|hash| Bytes::copy_from_slice(hash.as_bytes()))
            .unwrap_or_default()
    }

    /// Decrypts a range of a data file. It has the key of its manifest, so an unknown key means corruption. Blocks.
    pub(crate) fn decrypt_range(
        &self,
        path: &Path,
        offset: u64,
        range: &[u8],
        is_end: bool,
    ) -> Result<Bytes, Cause> {
        let decrypt = |keyring: &Keyring| {
            keyring
                .decrypt(path.as_ref().as_bytes(), offset, range, is_end)
                .ok()
        };
        self.keyring()
            .and_then(decrypt)
            .map(Bytes::from)
            .ok_or_else(modified)
    }
}

fn modified() -> Cause {
    Cause::Corrupt("decryption failed, so the object was modified, truncated or moved".into())
}

/// The key of an object that is encrypted as a whole, given its first bytes.
pub(crate) fn key_id(object: &[u8]) -> Option<KeyId> {
    KeyId::of_sealed(object.strip_prefix(HEADER)?)
}

/// Rounds the size of a file's parts up to full segments, if it is encrypted.
pub(crate) fn align(part_bytes: u64, is_encrypted: bool) -> u64 {
    if is_encrypted {
        part_bytes.next_multiple_of(SEGMENT_BYTES as u64)
    } else {
        part_bytes
    }
}

impl Repository {
    /// Returns a handle with these keys.
    pub fn with_keys(mut self, keys: Keys) -> Repository {
        self.keys = Arc::new(keys);
        self
    }

    /// Whether this handle encrypts what it writes.
    pub fn encrypts(&self) -> bool {
        self.keys.primary().is_some()
    }

    /// Whether this handle writes with one of these keys, or in plaintext if there is none.
    pub fn writes_with(&self, key_ids: &[String]) -> bool {
        let primary = self.keys.primary();
        primary.map_or(key_ids.is_empty(), |key| key_ids.contains(&key.id().to_string()))
    }

    /// Returns a handle that, if `required`, rejects plaintext manifests, which anyone with write access can forge.
    pub fn requiring_encryption(&self, required: bool) -> Repository {
        let mut repository = self.clone();
        repository.requires_encryption = required;
        repository
    }

    /// Starts one try at writing the object at `path`. `None` if this handle does not encrypt.
    pub(crate) fn encryptor(&self, path: &Path) -> Option<Arc<Encryptor>> {
        let key = self.keys.primary()?;
        Some(Arc::new(Encryptor::new(key, path.as_ref().as_bytes())))
    }

    /// Encrypts an object as a whole, if this handle encrypts.
    pub(crate) async fn encrypt(&self, path: &Path, object: Bytes) -> Result<Bytes, Error> {
        let Some(encryptor) = self.encryptor(path) else {
            return Ok(object);
        };
        let encrypt = move || Bytes::from([HEADER, &encryptor.encrypt(0, &object, true)].concat());
        let encrypted = self.env.blocking.run(encrypt).await;
        encrypted.map_err(|error| local_error("encrypt", path.as_ref(), error))
    }

    /// Reverses [`Repository::encrypt`]. Plaintext is returned as it is, unless this handle requires encryption.
    pub(crate) async fn decrypt(&self, path: &Path, object: Bytes) -> Result<Bytes, Cause> {
        let Some(id) = key_id(&object) else {
            return if self.requires_encryption {
                Err(Cause::Corrupt("it is not encrypted, but must be".into()))
            } else {
                Ok(object)
            };
        };
        let keys = self.keys.clone();
        let path = path.clone();
        let decrypt = move || {
            let keyring = keys.keyring().filter(|keyring| keyring.key(id).is_ok());
            keyring.ok_or(Cause::MissingKey(id))?;
            keys.decrypt_range(&path, 0, &object[HEADER.len()..], true)
        };
        let decrypted = self.env.blocking.run(decrypt).await;
        decrypted.map_err(|error| Cause::Local(error.to_string()))?
    }
}

#[cfg(test)]
mod tests;
