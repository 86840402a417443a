//! BLAKE3 content hashes, which name data files and verify their integrity.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::str::FromStr;

use parking_lot::Mutex;
use storage::{Checkpoint, CheckpointFile};

/// Length of a hash.
const HASH_BYTES: usize = 32;

/// A BLAKE3 content hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hash(pub [u8; HASH_BYTES]);

impl Hash {
    /// Hashes a byte slice.
    pub fn of(content: &[u8]) -> Hash {
        Hash(*blake3::hash(content).as_bytes())
    }

    /// Converts a protobuf field. Returns `None` if it has the wrong length.
    pub fn from_slice(bytes: &[u8]) -> Option<Hash> {
        bytes.try_into().ok().map(Hash)
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Hash {
    type Err = ();

    /// Accepts only lowercase hexadecimal, so that each name has one canonical spelling.
    fn from_str(text: &str) -> Result<Hash, ()> {
        let digits = text.as_bytes();
        let is_hex = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if digits.len() != 2 * HASH_BYTES || !digits.iter().all(is_hex) {
            return Err(());
        }
        let mut hash = [0; HASH_BYTES];
        for (byte, offset) in hash.iter_mut().zip((0..text.len()).step_by(2)) {
            *byte = u8::from_str_radix(&text[offset..offset + 2], 16).map_err(|_| ())?;
        }
        Ok(Hash(hash))
    }
}

/// An incremental hasher.
#[derive(Debug, Clone, Default)]
pub struct Hasher(blake3::Hasher);

impl Hasher {
    /// Adds a chunk.
    pub fn update(&mut self, chunk: &[u8]) {
        self.0.update(chunk);
    }

    /// Returns the hash of all chunks so far.
    pub fn finish(&self) -> Hash {
        Hash(*self.0.finalize().as_bytes())
    }
}

/// Detects that a file changed after it was hashed, at a fifth of the cost of hashing it again. Never stored.
pub(crate) type Checksum = xxhash_rust::xxh3::Xxh3Default;

/// A file's hash and checksum, computed in the same pass.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileDigests {
    pub hash: Hash,
    pub checksum: u128,
}

/// Length of the SST file suffix that identifies the file.
const TAIL_BYTES: usize = 16 * 1024;

/// Caches the hashes of one replica's SST and blob files between snapshots.
///
/// Name and size do not identify an SST file: file numbers restart in each database, and a replica gets a new
/// database when it installs a snapshot. The key is derived from the last 16 KiB instead, where RocksDB
/// stores the database id, session id, file number and the index with a checksum of each block. Losing the
/// cache costs one read of the files. A wrong entry would be detected by the checkpoint's own file list when
/// the checkpoint is opened.
#[derive(Debug, Default)]
pub struct HashCache(Mutex<BTreeMap<Hash, FileDigests>>);

impl HashCache {
    /// Computes the cache key of an immutable file, or returns `None` for any other. Blocks.
    pub fn cache_key(checkpoint: &dyn Checkpoint, file: &CheckpointFile) -> io::Result<Option<Hash>> {
        if !file.name.ends_with(".sst") {
            // The tail of a blob file does not identify it.
            let key = |checksum| Hash::of(format!("{} {} {checksum}", file.name, file.size_bytes).as_bytes());
            return Ok(checkpoint.checksum(&file.name).map(key));
        }
        let from = file.size_bytes.saturating_sub(TAIL_BYTES as u64);
        let mut hasher = Hasher::default();
        hasher.update(&file.size_bytes.to_le_bytes());
        hasher.update(&checkpoint.read(&file.name, from, TAIL_BYTES)?);
        Ok(Some(hasher.finish()))
    }

    /// Looks up a file's digests.
    pub(crate) fn get(&self, cache_key: &Hash) -> Option<FileDigests> {
        self.0.lock().get(cache_key).copied()
    }

    /// Replaces all entries with those of one checkpoint, which bounds the cache's size.
    pub(crate) fn replace(&self, entries: BTreeMap<Hash, FileDigests>) {
        *self.0.lock() = entries;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_hash_parses() {
        let hash = Hash::of(b"holdfast");
        let text = hash.to_string();
        assert_eq!(text.parse(), Ok(hash));
        for wrong in [&text[1..], &text.to_uppercase(), &format!("+{}", &text[1..]), ""] {
            assert_eq!(wrong.parse::<Hash>(), Err(()), "{wrong}");
        }
        let mut hasher = Hasher::default();
        hasher.update(b"hold");
        hasher.update(b"fast");
        assert_eq!(hasher.finish(), hash);
    }
}
