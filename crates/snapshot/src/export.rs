//! Reads a checkpoint once: its files' hashes, and the content of the small ones. Never keeps a large file in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use env::Blocking;
use storage::{Checkpoint, CheckpointFile};
use types::limits;

use crate::error::{Cause, Error};
use crate::hash::{Checksum, Hash, HashCache, Hasher, Sums};
use crate::manifest::File;
use crate::pace::Pace;

/// Bytes that are read at once where they are gone over more than once: a processor's own cache holds them.
pub(crate) const CACHED_BYTES: usize = 256 * 1024;

/// Where such work is done, and at which pace.
#[derive(Clone, Copy)]
pub(crate) struct Apart<'a> {
    pub blocking: Blocking,
    pub pace: &'a Pace,
}

impl Apart<'_> {
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.pace.run(self.blocking, work).await
    }
}

/// What a checkpoint has.
pub(crate) struct Exported {
    /// Its files, sorted by name; `attempt` is 0 in those that are in `inline`, and not yet set in others.
    pub files: Vec<File>,
    /// The small ones' content, in the same order.
    pub inline: Vec<Bytes>,
    /// Where the others stand in `files`.
    pub large: Vec<usize>,
    /// And their checksums, by hash.
    pub checksums: BTreeMap<Hash, u128>,
}

/// Reads all of it, and tells of each file when that is done. Files whose hash is known are not read.
pub(crate) async fn export(
    checkpoint: &Arc<dyn Checkpoint>,
    hashes: &HashCache,
    inline_bytes: u64,
    apart: Apart<'_>,
    told: &(dyn Fn(u64) + Sync),
) -> Result<Exported, Error> {
    let source = checkpoint.clone();
    let listed = apart.run(move || source.list()).await.flatten();
    let listed = listed.map_err(|error| local("list files of", "the checkpoint", error))?;
    if listed.len() > limits::SNAPSHOT_FILES {
        let text = format!("it has more than {} files", limits::SNAPSHOT_FILES);
        return Err(Error::new("export", "the checkpoint", Cause::Invalid(text)));
    }
    let small = smallest(&listed, inline_bytes);
    let mut exported = Exported {
        files: Vec::with_capacity(listed.len()),
        inline: Vec::new(),
        large: Vec::new(),
        checksums: BTreeMap::new(),
    };
    let mut known = BTreeMap::new();
    for (at, file) in listed.into_iter().enumerate() {
        let hash = if small[at] {
            let content = read(checkpoint, &file.name, 0, file.size_bytes as usize, apart).await?;
            let hash = Hash::of(&content);
            exported.inline.push(content);
            hash
        } else {
            let (identity, sums) = hash_file(checkpoint, &file, hashes, apart).await?;
            known.extend(identity.map(|identity| (identity, sums)));
            exported.large.push(at);
            exported.checksums.insert(sums.hash, sums.checksum);
            sums.hash
        };
        told(file.size_bytes);
        exported.files.push(File {
            name: file.name,
            size_bytes: file.size_bytes,
            hash: Bytes::copy_from_slice(&hash.0),
            attempt: 0,
        });
    }
    hashes.replace(known);
    Ok(exported)
}

/// Which files are small: the smallest, as many as have room together.
fn smallest(files: &[CheckpointFile], room_bytes: u64) -> Vec<bool> {
    let mut order: Vec<usize> = (0..files.len()).collect();
    order.sort_by_key(|at| files[*at].size_bytes);
    let mut small = vec![false; files.len()];
    let mut left = room_bytes;
    for at in order {
        match left.checked_sub(files[at].size_bytes) {
            Some(rest) => left = rest,
            None => break,
        }
        small[at] = true;
    }
    small
}

/// Reads a piece of a file, which must be as long as asked.
pub(crate) async fn read(
    checkpoint: &Arc<dyn Checkpoint>,
    name: &str,
    offset: u64,
    length: usize,
    apart: Apart<'_>,
) -> Result<Bytes, Error> {
    let (source, file) = (checkpoint.clone(), name.to_owned());
    let read = apart
        .run(move || source.read(&file, offset, length))
        .await
        .flatten();
    let content = read.map_err(|error| local("read", name, error))?;
    if content.len() != length {
        let cause = Cause::Damaged("it is shorter than it was".into());
        return Err(Error::new("read", name, cause));
    }
    Ok(content)
}

/// A file's identity, if it never changes, and its hash.
async fn hash_file(
    checkpoint: &Arc<dyn Checkpoint>,
    file: &CheckpointFile,
    hashes: &HashCache,
    apart: Apart<'_>,
) -> Result<(Option<Hash>, Sums), Error> {
    let failed = |error| local("hash", &file.name, error);
    let (source, wanted) = (checkpoint.clone(), file.clone());
    let identity = apart.run(move || HashCache::identify(&*source, &wanted)).await;
    let identity = identity.flatten().map_err(failed)?;
    if let Some(hash) = identity.and_then(|identity| hashes.get(&identity)) {
        return Ok((identity, hash));
    }
    let (source, wanted) = (checkpoint.clone(), file.clone());
    let hash = apart.run(move || hash_content(&*source, &wanted)).await;
    Ok((identity, hash.flatten().map_err(failed)?))
}

fn hash_content(checkpoint: &dyn Checkpoint, file: &CheckpointFile) -> io::Result<Sums> {
    let (mut hasher, mut checksum) = (Hasher::default(), Checksum::new());
    let mut offset = 0;
    while offset < file.size_bytes {
        let piece = checkpoint.read(&file.name, offset, CACHED_BYTES)?;
        if piece.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        hasher.update(&piece);
        checksum.update(&piece);
        offset += piece.len() as u64;
    }
    Ok(Sums {
        hash: hasher.finish(),
        checksum: checksum.digest128(),
    })
}

/// An error of the disk here.
pub(crate) fn local(doing: &'static str, object: &str, error: io::Error) -> Error {
    let cause = match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Cause::Damaged(error.to_string()),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Cause::Full,
        _ => Cause::Local(error.to_string()),
    };
    Error::new(doing, object, cause)
}
