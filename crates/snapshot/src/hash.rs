//! Content hashes (BLAKE3): what names a data file, and what tells that it is whole.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::str::FromStr;

use parking_lot::Mutex;
use storage::{Checkpoint, CheckpointFile};

/// Bytes of a hash.
const HASH_BYTES: usize = 32;

/// The hash of some content.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hash(pub [u8; HASH_BYTES]);

impl Hash {
    /// Hashes what is in memory.
    pub fn of(content: &[u8]) -> Hash {
        Hash(*blake3::hash(content).as_bytes())
    }

    /// From the bytes of a message; `None` if there are not as many as there must be.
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

    /// Lower case only: a name has one spelling.
    fn from_str(text: &str) -> Result<Hash, ()> {
        let digits = text.as_bytes();
        let plain = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if digits.len() != 2 * HASH_BYTES || !digits.iter().all(plain) {
            return Err(());
        }
        let mut hash = [0; HASH_BYTES];
        for (byte, at) in hash.iter_mut().zip((0..text.len()).step_by(2)) {
            *byte = u8::from_str_radix(&text[at..at + 2], 16).map_err(|_| ())?;
        }
        Ok(Hash(hash))
    }
}

/// Hashes content that comes in pieces.
#[derive(Debug, Clone, Default)]
pub struct Hasher(blake3::Hasher);

impl Hasher {
    /// Takes the next piece.
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// The hash of all pieces.
    pub fn finish(&self) -> Hash {
        Hash(*self.0.finalize().as_bytes())
    }
}

/// What tells that content is still what was hashed, at a fifth of the cost of hashing it again. Never leaves the process.
pub(crate) type Checksum = xxhash_rust::xxh3::Xxh3Default;

/// Of the same reading of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sums {
    pub hash: Hash,
    pub checksum: u128,
}

/// Bytes at the end of a table that identify it.
const TAIL_BYTES: usize = 16 * 1024;

/// Hashes of the tables of one replica, remembered from one snapshot to the next.
///
/// What identifies a table is not its name and size: numbers begin anew in each database, and a replica gets a new one
/// when it installs a snapshot. It is its last 16 KiB, where RocksDB writes the database's and the session's id, the
/// file's number in it, and the index with a checksum of each block. A cache that is lost costs one reading of the files;
/// one that were wrong would be found by the checkpoint's own list when it is opened.
#[derive(Debug, Default)]
pub struct HashCache(Mutex<BTreeMap<Hash, Sums>>);

impl HashCache {
    /// What identifies a file, if it is one that never changes. Reads its end: blocks.
    pub fn identify(checkpoint: &dyn Checkpoint, file: &CheckpointFile) -> io::Result<Option<Hash>> {
        if !file.name.ends_with(".sst") {
            return Ok(None);
        }
        let from = file.size_bytes.saturating_sub(TAIL_BYTES as u64);
        let mut hasher = Hasher::default();
        hasher.update(&file.size_bytes.to_le_bytes());
        hasher.update(&checkpoint.read(&file.name, from, TAIL_BYTES)?);
        Ok(Some(hasher.finish()))
    }

    /// The content's hash, if it is known.
    pub(crate) fn get(&self, identity: &Hash) -> Option<Sums> {
        self.0.lock().get(identity).copied()
    }

    /// Replaces all it knows by what one checkpoint has, so that it never outgrows that.
    pub(crate) fn replace(&self, known: BTreeMap<Hash, Sums>) {
        *self.0.lock() = known;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_has_one_spelling() {
        let hash = Hash::of(b"holdfast");
        let text = hash.to_string();
        assert_eq!(text.parse(), Ok(hash));
        for wrong in [&text[1..], &text.to_uppercase(), &format!("+{}", &text[1..]), ""] {
            assert_eq!(wrong.parse::<Hash>(), Err(()), "{wrong}");
        }
        let mut pieces = Hasher::default();
        pieces.update(b"hold");
        pieces.update(b"fast");
        assert_eq!(pieces.finish(), hash);
    }
}
