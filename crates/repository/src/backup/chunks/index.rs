//! The index of a part. It is text, so that an unencrypted backup can be read without Holdfast, with a line for each chunk:
//!
//! ```text
//! NAME SIZE HASH STORED-SIZE CHECKSUM
//! ```

use std::fmt;

use crate::backup::{BackupName, BackupPart};
use crate::error::{Cause, Error};
use crate::hash::{Hash, Hasher};
use crate::repository::Repository;

/// The name of a chunk's object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChunkId {
    pub(super) attempt: u64,
    pub(super) number: u64,
}

impl ChunkId {
    pub(super) fn parse(text: &str) -> Option<ChunkId> {
        let (attempt, number) = text.split_once('-')?;
        Some(ChunkId {
            attempt: u64::from_str_radix(attempt, 16).ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.attempt, self.number)
    }
}

/// An entry of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub(super) id: ChunkId,
    /// The size of its content.
    pub size_bytes: u32,
    /// The hash of its content.
    pub hash: Hash,
    /// The size of its object.
    pub(super) stored_bytes: u64,
    /// The XXH3 hash of its zstd frame.
    pub(super) checksum: u64,
}

impl Chunk {
    pub(super) fn line(&self) -> String {
        let hash = blake3::Hash::from_bytes(self.hash.0);
        format!(
            "{} {} {hash} {} {:016x}\n",
            self.id, self.size_bytes, self.stored_bytes, self.checksum
        )
    }

    fn parse(line: &str) -> Option<Chunk> {
        let mut fields = line.split(' ');
        Some(Chunk {
            id: ChunkId::parse(fields.next()?)?,
            size_bytes: fields.next()?.parse().ok()?,
            hash: Hash(blake3::Hash::from_hex(fields.next()?).ok()?.into()),
            stored_bytes: fields.next()?.parse().ok()?,
            checksum: u64::from_str_radix(fields.next()?, 16).ok()?,
        })
    }
}

impl Repository {
    /// Reads and verifies the index of a part that has a [`BackupPart::summary`].
    pub async fn chunk_index(&self, name: &BackupName, part: &BackupPart) -> Result<Vec<Chunk>, Error> {
        let corrupt = |reason: &str| {
            let object = format!("{} of backup {name}", part.id());
            Error::new("read the index of", object, Cause::Corrupt(reason.to_owned()))
        };
        let mut hasher = Hasher::default();
        let mut chunks = Vec::new();
        let mut text = String::new();
        for path in part.chunk_paths(self.cluster(), name) {
            let page = self.download_backup_object(&path, part.encrypted).await?;
            hasher.update(&page);
            text.push_str(&String::from_utf8_lossy(&page));
            let rest = text.split_off(text.rfind('\n').map_or(0, |end| end + 1));
            for line in std::mem::replace(&mut text, rest).lines() {
                chunks.push(Chunk::parse(line).ok_or_else(|| corrupt("a line is malformed"))?);
            }
        }
        if Hash::from_slice(&part.hash) != Some(hasher.finish()) {
            return Err(corrupt("checksum mismatch"));
        }
        Ok(chunks)
    }
}
