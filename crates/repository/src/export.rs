//! Scans a checkpoint: hashes its files and loads the small ones. Large files are never held in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use env::Blocking;
use storage::{Checkpoint, CheckpointFile};
use types::limits;

use crate::duty_cycle::DutyCycle;
use crate::error::{Cause, Error};
use crate::hash::{Checksum, FileDigests, Hash, HashCache, Hasher};
use crate::manifest::File;

/// Chunk size for data that is processed more than once, chosen to fit in the CPU cache.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;

/// Runs blocking work on the blocking pool, under the duty cycle.
#[derive(Clone, Copy)]
pub(crate) struct BlockingRunner<'a> {
    pub blocking: Blocking,
    pub duty_cycle: &'a DutyCycle,
}

impl BlockingRunner<'_> {
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.duty_cycle.run(self.blocking, work).await
    }
}

/// Result of scanning a checkpoint.
pub(crate) struct Exported {
    /// All files, sorted by name. `attempt` stays 0 for inline files, and the upload sets it for the others.
    pub files: Vec<File>,
    /// The contents of the inline files, in the same order.
    pub inline: Vec<Bytes>,
    /// Indexes into `files` of the files that are not inline.
    pub large: Vec<usize>,
    /// Checksums of the files that are not inline, by content hash.
    pub checksums: BTreeMap<Hash, u128>,
}

/// Scans a checkpoint and reports each file's size when it is done. Files with a cached hash are not reread.
pub(crate) async fn export(
    checkpoint: &Arc<dyn Checkpoint>,
    hashes: &HashCache,
    inline_bytes: u64,
    runner: BlockingRunner<'_>,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<Exported, Error> {
    let source = checkpoint.clone();
    let listed = runner.run(move || source.list()).await.flatten();
    let listed = listed.map_err(|error| local_error("list files of", "the checkpoint", error))?;
    if listed.len() > limits::SNAPSHOT_FILES {
        let text = format!("more than {} files", limits::SNAPSHOT_FILES);
        return Err(Error::new("export", "the checkpoint", Cause::Invalid(text)));
    }
    let is_inline = select_inline(&listed, inline_bytes);
    let mut exported = Exported {
        files: Vec::with_capacity(listed.len()),
        inline: Vec::new(),
        large: Vec::new(),
        checksums: BTreeMap::new(),
    };
    let mut cache_entries = BTreeMap::new();
    for (index, file) in listed.into_iter().enumerate() {
        let hash = if is_inline[index] {
            let content = read(checkpoint, &file.name, 0, file.size_bytes as usize, runner).await?;
            let hash = Hash::of(&content);
            exported.inline.push(content);
            hash
        } else {
            let (cache_key, digests) = hash_file(checkpoint, &file, hashes, runner).await?;
            cache_entries.extend(cache_key.map(|cache_key| (cache_key, digests)));
            exported.large.push(index);
            exported.checksums.insert(digests.hash, digests.checksum);
            digests.hash
        };
        on_progress(file.size_bytes);
        exported.files.push(File {
            name: file.name,
            size_bytes: file.size_bytes,
            hash: Bytes::copy_from_slice(&hash.0),
            ..File::default()
        });
    }
    hashes.replace(cache_entries);
    Ok(exported)
}

/// Marks the files to store inline: the smallest ones that together fit in the budget.
fn select_inline(files: &[CheckpointFile], budget_bytes: u64) -> Vec<bool> {
    let mut order: Vec<usize> = (0..files.len()).collect();
    order.sort_by_key(|index| files[*index].size_bytes);
    let mut is_inline = vec![false; files.len()];
    let mut left = budget_bytes;
    for index in order {
        match left.checked_sub(files[index].size_bytes) {
            Some(rest) => left = rest,
            None => break,
        }
        is_inline[index] = true;
    }
    is_inline
}

/// Reads exactly `length` bytes of a checkpoint file.
pub(crate) async fn read(
    checkpoint: &Arc<dyn Checkpoint>,
    name: &str,
    offset: u64,
    length: usize,
    runner: BlockingRunner<'_>,
) -> Result<Bytes, Error> {
    let source = checkpoint.clone();
    let file = name.to_owned();
    let read = runner
        .run(move || source.read(&file, offset, length))
        .await
        .flatten();
    let content = read.map_err(|error| local_error("read", name, error))?;
    if content.len() != length {
        let cause = Cause::Corrupt("the file is shorter than its listed size".into());
        return Err(Error::new("read", name, cause));
    }
    Ok(content)
}

/// Returns a file's cache key, if the file is immutable, and its digests.
async fn hash_file(
    checkpoint: &Arc<dyn Checkpoint>,
    file: &CheckpointFile,
    hashes: &HashCache,
    runner: BlockingRunner<'_>,
) -> Result<(Option<Hash>, FileDigests), Error> {
    let failed = |error| local_error("hash", &file.name, error);
    let source = checkpoint.clone();
    let entry = file.clone();
    let cache_key = runner.run(move || HashCache::cache_key(&*source, &entry)).await;
    let cache_key = cache_key.flatten().map_err(failed)?;
    if let Some(hash) = cache_key.and_then(|cache_key| hashes.get(&cache_key)) {
        return Ok((cache_key, hash));
    }
    let source = checkpoint.clone();
    let entry = file.clone();
    let hash = runner.run(move || hash_content(&*source, &entry)).await;
    Ok((cache_key, hash.flatten().map_err(failed)?))
}

fn hash_content(checkpoint: &dyn Checkpoint, file: &CheckpointFile) -> io::Result<FileDigests> {
    let mut hasher = Hasher::default();
    let mut checksum = Checksum::new();
    let mut offset = 0;
    while offset < file.size_bytes {
        let chunk = checkpoint.read(&file.name, offset, CHUNK_BYTES)?;
        if chunk.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        hasher.update(&chunk);
        checksum.update(&chunk);
        offset += chunk.len() as u64;
    }
    Ok(FileDigests {
        hash: hasher.finish(),
        checksum: checksum.digest128(),
    })
}

/// Converts a local I/O error.
pub(crate) fn local_error(operation: &'static str, object: &str, error: io::Error) -> Error {
    let cause = match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Cause::Corrupt(error.to_string()),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Cause::Full,
        _ => Cause::Local(error.to_string()),
    };
    Error::new(operation, object, cause)
}
