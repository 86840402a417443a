//! The keys that encrypt secrets and snapshots. They live in a file that the operator gives to every controller,
//! and never in the log, the state or a snapshot.
//!
//! The file has one key per line, as 32 bytes in base64. Empty lines and lines that start with `#` are ignored. The
//! first key encrypts and all keys decrypt, so a key is rotated by adding the new one last on every controller, and
//! then moving it to the top. Ciphertexts name their key by an id, which is derived from the key.
//!
//! The cipher is XChaCha20-Poly1305, whose nonces are long enough to be chosen at random.

mod stream;

use std::fmt;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chacha20poly1305::aead::{Aead, Generate, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};

pub use self::stream::{Encryptor, SEGMENT_BYTES, encrypted_bytes};

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
/// Length of a [`KeyId`].
pub const KEY_ID_BYTES: usize = 8;

/// The reason that a keyring cannot be loaded, or data cannot be decrypted. It never contains a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the keyring {path}: {cause}")]
    Read {
        /// The file.
        path: String,
        /// The I/O error or the syntax error.
        cause: String,
    },
    /// A line is not a key.
    #[error("line {0} is not 32 bytes in base64")]
    Syntax(usize),
    /// The file has no key.
    #[error("it contains no key")]
    Empty,
    /// The data was encrypted with a key that is not in the keyring.
    #[error("it is encrypted with key {0}, which is not in the keyring")]
    UnknownKey(KeyId),
    /// Authentication failed.
    #[error("the encrypted data is corrupt or was modified")]
    Corrupt,
}

/// Names a key without revealing it. It is displayed in hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId(pub [u8; KEY_ID_BYTES]);

impl KeyId {
    /// The id of the key that encrypted the result of [`Keyring::seal`].
    pub fn of_sealed(sealed: &[u8]) -> Option<KeyId> {
        sealed.first_chunk().copied().map(KeyId)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// One key of a keyring. It is used only through the subkeys that it derives.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; KEY_BYTES]);

impl Key {
    /// The key's id.
    pub fn id(&self) -> KeyId {
        let derived = self.derive("holdfast key id v1");
        KeyId(std::array::from_fn(|index| derived[index]))
    }

    /// Derives an independent key for one purpose.
    pub fn derive(&self, purpose: &'static str) -> [u8; KEY_BYTES] {
        blake3::derive_key(purpose, &self.0)
    }

    fn sealing_cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.derive("holdfast sealed value v1").into())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// One or more keys, of which the first encrypts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring(Vec<Key>);

impl Keyring {
    /// Returns a line for a keyring file, with a new key from the operating system's generator.
    pub fn generate_line() -> String {
        format!("{}\n", BASE64_STANDARD.encode(<[u8; KEY_BYTES]>::generate()))
    }

    /// Parses the contents of a keyring file.
    pub fn parse(text: &str) -> Result<Keyring, Error> {
        let lines = text.lines().map(str::trim).zip(1..);
        let keys = lines
            .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
            .map(|(line, number)| {
                let bytes = BASE64_STANDARD.decode(line).ok();
                let key = bytes.and_then(|bytes| bytes.try_into().ok());
                key.map(Key).ok_or(Error::Syntax(number))
            });
        let keys: Vec<Key> = keys.collect::<Result<_, _>>()?;
        if keys.is_empty() {
            Err(Error::Empty)
        } else {
            Ok(Keyring(keys))
        }
    }

    /// Reads a keyring file.
    pub fn load(path: &Path) -> Result<Keyring, Error> {
        let text = holdfast_file::read(path).map_err(|error| error.to_string());
        let parsed = text.and_then(|text| Keyring::parse(&text).map_err(|error| error.to_string()));
        parsed.map_err(|cause| Error::Read {
            path: path.display().to_string(),
            cause,
        })
    }

    /// The key that encrypts.
    pub fn primary(&self) -> &Key {
        &self.0[0]
    }

    /// All keys, starting with the primary one.
    pub fn keys(&self) -> &[Key] {
        &self.0
    }

    /// The key with an id.
    pub fn key(&self, id: KeyId) -> Result<&Key, Error> {
        self.0
            .iter()
            .find(|key| key.id() == id)
            .ok_or(Error::UnknownKey(id))
    }

    /// Encrypts a small value as key id, nonce and ciphertext. It opens only with the same `context`.
    pub fn seal(&self, context: &[u8], value: &[u8]) -> Vec<u8> {
        let key = self.primary();
        let nonce = XNonce::generate();
        let aad = context;
        let msg = value;
        let ciphertext = key.sealing_cipher().encrypt(&nonce, Payload { aad, msg });
        let ciphertext = ciphertext.expect("a value in memory is within the cipher's limit of 256 GiB");
        [&key.id().0[..], &nonce[..], &ciphertext].concat()
    }

    /// Decrypts the result of [`Keyring::seal`].
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Error> {
        let (id, rest) = sealed.split_first_chunk().ok_or(Error::Corrupt)?;
        let (nonce, msg) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(Error::Corrupt)?;
        let cipher = self.key(KeyId(*id))?.sealing_cipher();
        let opened = cipher.decrypt(&XNonce::from(*nonce), Payload { aad: context, msg });
        opened.map_err(|_| Error::Corrupt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_value_opens_only_unmodified_with_its_key_and_context() {
        let old = Keyring::generate_line();
        let new = Keyring::generate_line();
        let keyring = Keyring::parse(&old).unwrap();
        let sealed = keyring.seal(b"a", b"hunter2");
        assert_ne!(sealed, keyring.seal(b"a", b"hunter2"));
        let rotated = Keyring::parse(&format!("{new}{old}")).unwrap();
        assert_eq!(rotated.open(b"a", &sealed).unwrap(), b"hunter2");
        assert_eq!(rotated.open(b"b", &sealed), Err(Error::Corrupt));
        let unknown = Error::UnknownKey(keyring.primary().id());
        assert_eq!(Keyring::parse(&new).unwrap().open(b"a", &sealed), Err(unknown));
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert!(keyring.open(b"a", &modified).is_err());
            assert!(keyring.open(b"a", &sealed[..index]).is_err());
        }
    }

    #[test]
    fn file_allows_comments_and_windows_conventions_and_errors_reveal_nothing() {
        let line = Keyring::generate_line();
        let text = format!("\u{feff}# primary\r\n\r\n {} \r\n", line.trim());
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, text.into_bytes()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Keyring::load(file.path()), Keyring::parse(&line));
        }
        assert_eq!(Keyring::parse("# nothing\n"), Err(Error::Empty));
        assert_eq!(Keyring::parse(&format!("{line}c2hvcnQ=")), Err(Error::Syntax(2)));
        assert!(!format!("{:?}", Keyring::parse(&line)).contains(line.trim()));
    }
}
