//! Checkpoints of a partition's state: created locally with hard links, or received from another node.
//!
//! A checkpoint has to be cheap to create, and a receiver must never install an incomplete or corrupt one.
//! RocksDB tables are immutable, so creating a checkpoint only flushes and hard-links them. A `CONTENTS` file
//! lists the size and hash of every other file, and the receiver compares it with the bytes it received.
//!
//! `CONTENTS` is written when the files are first listed, because most checkpoints are taken only to purge
//! the log. Each table is hashed once per generation.
//!
//! A received checkpoint may instead be a single-file image. An image has its own checksum and is unpacked
//! into a database here.
//!
//! Invariants:
//!
//! - Every block of a checkpoint is verified before any of its files is sent.
//! - A received checkpoint is checked and synced before it can be installed.
//! - A checkpoint's directory is deleted on drop, unless it was installed or quarantined.

use std::any::Any;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use machine::{Change, View, ViewError};
use parking_lot::Mutex;
use types::limits::SNAPSHOT_INLINE_BYTES;
use xxhash_rust::xxh3::Xxh3Default;

use super::blobs::is_blob_file;
use super::database::Database;
use super::files;
use super::generation::Generation;
use super::open::ReplicaPaths;
use super::options::{PartitionResources, rocks_error};
use super::reader::Reader;
use super::throttle::Throttle;
use crate::image::{self, Image};
use crate::{
    AppliedPosition, Checkpoint, CheckpointFile, IncomingCheckpoint, ScratchState, corrupt, invalid_input,
    seal, unsupported_format,
};

const CONTENTS: &str = "CONTENTS";
/// Precedes the format version in the first line of `CONTENTS`.
const CONTENTS_KIND: &str = "holdfast-checkpoint ";
/// The newest format, in which the database has a column family for its history. Older builds must refuse that.
const CONTENTS_FORMAT: u8 = 2;
/// The format of a database with one column family.
const SINGLE_FAMILY_FORMAT: u8 = 1;

/// A directory that is deleted on drop unless `keep` is set.
struct ScratchDir {
    dir: PathBuf,
    keep: bool,
    _shared: Arc<PartitionResources>,
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if !self.keep
            && let Err(error) = files::remove_dir(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to remove checkpoint directory");
        }
    }
}

pub(super) struct RocksCheckpoint {
    /// Declared before `scratch`, so that the database is closed before its directory is deleted.
    db: Database,
    scratch: ScratchDir,
    applied: AppliedPosition,
    /// Set once every record has been read, which verifies every block.
    verified: AtomicBool,
    files: Mutex<Option<Vec<CheckpointFile>>>,
    hashes: Arc<TableHashes>,
}

/// Cached table hashes by file name. RocksDB never reuses a name within a generation.
#[derive(Default)]
pub(super) struct TableHashes(Mutex<BTreeMap<String, u64>>);

impl TableHashes {
    fn get_or_compute(&self, dir: &Path, name: &str, throttle: &mut Throttle) -> io::Result<u64> {
        let table = is_immutable(name);
        if table && let Some(hash) = self.0.lock().get(name) {
            return Ok(*hash);
        }
        let hash = hash_file(&dir.join(name), throttle)?;
        if table {
            self.0.lock().insert(name.to_owned(), hash);
        }
        Ok(hash)
    }

    /// Evicts the hashes of all tables that are not in `names`.
    fn retain(&self, names: &[String]) {
        self.0.lock().retain(|name, _| names.contains(name));
    }
}

fn hash_file(path: &Path, throttle: &mut Throttle) -> io::Result<u64> {
    let mut file = File::open(path)?;
    let mut hasher = Xxh3Default::new();
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let mut buffer = vec![0; length.clamp(1, 256 << 10)];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest()),
            read => {
                hasher.update(&buffer[..read]);
                throttle.consume(read as u64);
            }
        }
    }
}

impl RocksCheckpoint {
    /// Flushes `generation` and hard-links all its tables into `dir`.
    pub(super) fn create(
        shared: &Arc<PartitionResources>,
        generation: &Generation,
        dir: PathBuf,
    ) -> io::Result<RocksCheckpoint> {
        let failed =
            |error: rocksdb::Error| rocks_error(generation.dir(), "cannot checkpoint the state in", &error);
        let scratch = ScratchDir {
            dir,
            keep: false,
            _shared: shared.clone(),
        };
        let dir = &scratch.dir;
        let builder = rocksdb::checkpoint::Checkpoint::new(&generation.database.db).map_err(failed)?;
        // A checkpoint is discarded after a crash, so neither its directory entry nor its files need a sync.
        builder.create_checkpoint(dir).map_err(failed)?;
        let (copy, applied) = open_checkpoint(shared, dir)?;
        Ok(RocksCheckpoint {
            db: copy,
            scratch,
            applied,
            verified: AtomicBool::new(false),
            files: Mutex::default(),
            hashes: generation.hashes(),
        })
    }

    /// Closes the checkpoint without deleting its directory.
    pub(super) fn keep(mut self) {
        self.scratch.keep = true;
    }

    /// Verifies the checkpoint, writes `CONTENTS` and lists the files.
    ///
    /// Receivers would reject a corrupt checkpoint on every retry, so corruption has to be detected before
    /// sending. File hashes cannot detect it, because they are computed from the same bytes on disk.
    fn verify_and_list(&self) -> io::Result<Vec<CheckpointFile>> {
        let dir = &self.scratch.dir;
        // A checkpoint that is already verified belongs to a snapshot, which does its own throttling.
        let mut throttle = Throttle::unlimited();
        if !self.verified.load(Ordering::Relaxed) {
            Reader::verify(&self.db)?;
            throttle = Throttle::new();
        }
        let names: Vec<String> = files::names(dir)?
            .into_iter()
            .filter(|name| is_checkpoint_file(name))
            .collect();
        let hash = |name: &str| self.hashes.get_or_compute(dir, name, &mut throttle);
        let format = if self.db.history().is_some() {
            CONTENTS_FORMAT
        } else {
            SINGLE_FAMILY_FORMAT
        };
        let contents = format_contents(dir, format, &names, hash)?;
        fs::write(dir.join(CONTENTS), seal::sealed(contents.as_bytes()))?;
        self.hashes.retain(&names);
        let mut listed = Vec::new();
        for name in names.into_iter().chain([CONTENTS.to_owned()]) {
            let size_bytes = fs::metadata(dir.join(&name))?.len();
            listed.push(CheckpointFile { name, size_bytes });
        }
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }
}

impl Checkpoint for RocksCheckpoint {
    fn applied(&self) -> AppliedPosition {
        self.applied.clone()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        Box::new(Reader::read_only(&self.db))
    }

    fn compute_state_hash(&self) -> Result<u128, ViewError> {
        let hash = machine::record::state::recompute(&*self.view())?;
        self.verified.store(true, Ordering::Relaxed);
        Ok(hash)
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        let mut files = self.files.lock();
        if let Some(listed) = &*files {
            return Ok(listed.clone());
        }
        let listed = self.verify_and_list()?;
        *files = Some(listed.clone());
        Ok(listed)
    }

    fn checksum(&self, name: &str) -> Option<u64> {
        self.hashes.0.lock().get(name).copied()
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> io::Result<Bytes> {
        if !self.list()?.iter().any(|file| file.name == name) {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("checkpoint has no file {name:?}"),
            ));
        }
        let mut file = File::open(self.scratch.dir.join(name))?;
        let left = usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(usize::MAX);
        // Reading into spare capacity avoids zeroing the buffer first.
        let length = left.min(len);
        let mut data = Vec::with_capacity(length);
        file.seek(SeekFrom::Start(offset))?;
        file.take(length as u64).read_to_end(&mut data)?;
        Ok(data.into())
    }
}

/// The RocksDB implementation of [`IncomingCheckpoint`].
pub(super) struct RocksIncoming {
    /// Set once the checkpoint is finished. Declared before `scratch`, so that the database is closed before
    /// its directory is deleted.
    db: Option<Database>,
    scratch: ScratchDir,
    shared: Arc<PartitionResources>,
    files: BTreeMap<String, IncomingFile>,
    writing: Option<(String, File)>,
}

/// Size and running hash of the bytes received so far for one file.
#[derive(Default)]
struct IncomingFile {
    size_bytes: u64,
    hasher: Xxh3Default,
}

impl RocksIncoming {
    pub(super) fn begin(shared: &Arc<PartitionResources>, dir: PathBuf) -> io::Result<RocksIncoming> {
        fs::create_dir(&dir)?;
        let scratch = ScratchDir {
            dir,
            keep: false,
            _shared: shared.clone(),
        };
        Ok(RocksIncoming {
            scratch,
            shared: shared.clone(),
            files: BTreeMap::new(),
            writing: None,
            db: None,
        })
    }

    /// Downcasts `incoming` and checks that it was received for the replica at `paths`.
    pub(super) fn downcast(
        incoming: Box<dyn IncomingCheckpoint>,
        paths: &ReplicaPaths,
    ) -> io::Result<Box<RocksIncoming>> {
        match incoming.into_any().downcast::<RocksIncoming>() {
            Ok(incoming) if paths.owns(&incoming.scratch.dir) => Ok(incoming),
            _ => Err(invalid_input(
                "cannot install a checkpoint received by another store",
            )),
        }
    }

    /// Durably moves the finished checkpoint to `to`.
    pub(super) fn rename(mut self, to: &Path) -> io::Result<()> {
        if self.db.take().is_none() {
            return Err(invalid_input("cannot install an unfinished checkpoint"));
        }
        fs::rename(&self.scratch.dir, to)?;
        self.scratch.keep = true;
        to.parent().map_or(Ok(()), files::sync_dir)
    }

    /// Converts the received image into a database and flushes it.
    fn unpack(&self) -> io::Result<()> {
        if self.files.len() > 1 || self.files[image::FILE].size_bytes > SNAPSHOT_INLINE_BYTES {
            return Err(corrupt("checkpoint image is too large or has extra files"));
        }
        let dir = &self.scratch.dir;
        let Image { applied, records } = Image::decode(&fs::read(dir.join(image::FILE))?)?;
        let change = |(key, value)| Change {
            key,
            value: Some(value),
        };
        let changes: Vec<Change> = records.into_iter().map(change).collect();
        fs::remove_file(dir.join(image::FILE))?;
        let unpacked = Generation::open(&self.shared, dir.clone(), 0, true)?;
        unpacked.commit(&changes, &applied.unwrap_or_default())?;
        unpacked.database.flush()
    }

    fn check_contents(&self) -> io::Result<()> {
        let dir = &self.scratch.dir;
        let content = files::read_sealed(&dir.join(CONTENTS))?
            .ok_or_else(|| corrupt("checkpoint is incomplete: CONTENTS is missing"))?;
        let names = self.files.keys().filter(|name| *name != CONTENTS);
        let names: Vec<String> = names.cloned().collect();
        let expected = String::from_utf8_lossy(&content);
        let first = expected.lines().next().unwrap_or_default();
        let format = match first.strip_prefix(CONTENTS_KIND) {
            Some(text) => match text.parse() {
                Ok(format @ (SINGLE_FAMILY_FORMAT | CONTENTS_FORMAT)) => format,
                _ => return Err(unsupported_format("checkpoint", text, CONTENTS_FORMAT)),
            },
            None => CONTENTS_FORMAT,
        };
        // Uses the hashes computed while receiving, to avoid rereading the files. RocksDB checks the bytes on
        // disk when they are read.
        let found = format_contents(dir, format, &names, |name| Ok(self.files[name].hasher.digest()))?;
        if expected == found {
            return Ok(());
        }
        let differs = |a: &str, b: &str| {
            a.lines()
                .find(|line| !b.lines().any(|other| other == *line))
                .map(str::to_owned)
        };
        let listed = differs(&expected, &found).unwrap_or_else(|| "nothing".into());
        let got = differs(&found, &expected).unwrap_or_else(|| "nothing".into());
        Err(corrupt(format!(
            "checkpoint is incomplete or corrupt: CONTENTS lists {listed:?}, received {got:?}"
        )))
    }
}

impl IncomingCheckpoint for RocksIncoming {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if name != CONTENTS && name != image::FILE && !is_checkpoint_file(name) {
            return Err(invalid_input(format!(
                "{name:?} is not a valid checkpoint file name"
            )));
        }
        let progress = self.files.entry(name.to_owned()).or_default();
        let size = progress.size_bytes;
        if size != offset {
            return Err(invalid_input(format!(
                "{name}: cannot write at offset {offset}, expected offset {size}"
            )));
        }
        self.db = None;
        let file = match self.writing.take() {
            Some((open, file)) if open == name => file,
            _ => OpenOptions::new()
                .create(true)
                .append(true)
                .open(self.scratch.dir.join(name))?,
        };
        file.write_all_at(data, offset)?;
        files::start_writeback(&file);
        progress.size_bytes += data.len() as u64;
        progress.hasher.update(data);
        self.writing = Some((name.to_owned(), file));
        Ok(())
    }

    fn finish(&mut self) -> io::Result<AppliedPosition> {
        let applied = self.open()?;
        if let Some(copy) = &self.db
            && let Err(error) = Reader::verify(copy)
        {
            self.db = None;
            return Err(error);
        }
        Ok(applied)
    }

    fn open(&mut self) -> io::Result<AppliedPosition> {
        self.writing = None;
        if !self.files.contains_key(image::FILE) {
            self.check_contents()?;
            for name in self.files.keys() {
                File::open(self.scratch.dir.join(name))?.sync_all()?;
            }
        } else if self.db.is_none() {
            self.unpack()?;
        }
        files::sync_dir(&self.scratch.dir)?;
        let (db, applied) = open_checkpoint(&self.shared, &self.scratch.dir)?;
        self.db = Some(db);
        Ok(applied)
    }

    fn view(&self) -> io::Result<Box<dyn View + Send + '_>> {
        let unfinished = || invalid_input("cannot read an unfinished checkpoint");
        let db = self.db.as_ref().ok_or_else(unfinished)?;
        Ok(Box::new(Reader::read_only(db)))
    }

    fn into_scratch(mut self: Box<Self>) -> io::Result<Box<dyn ScratchState>> {
        let is_empty = self.files.is_empty();
        if self.db.take().is_none() && !is_empty {
            return Err(invalid_input("cannot change an unfinished checkpoint"));
        }
        let generation = Generation::open(&self.shared, self.scratch.dir.clone(), 0, is_empty)?;
        generation.retire();
        self.scratch.keep = true;
        Ok(Box::new(generation))
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
}

/// Accepts tables, blob files and RocksDB's metadata files. Rejects lock files, info logs and anything with a path
/// separator.
fn is_checkpoint_file(name: &str) -> bool {
    let plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'-');
    let known = name == "CURRENT" || name.starts_with("MANIFEST-") || name.starts_with("OPTIONS-");
    plain && (known || is_immutable(name))
}

/// Whether `name` is the name of a table or a blob file.
fn is_immutable(name: &str) -> bool {
    name.ends_with(".sst") || is_blob_file(name)
}

fn format_contents(
    dir: &Path,
    format: u8,
    names: &[String],
    mut hash: impl FnMut(&str) -> io::Result<u64>,
) -> io::Result<String> {
    let mut text = format!("{CONTENTS_KIND}{format}\n");
    for name in names {
        let size = fs::metadata(dir.join(name))?.len();
        let hash = hash(name)?;
        text.push_str(&format!("{name} {size} {hash:016x}\n"));
    }
    Ok(text)
}

fn open_checkpoint(shared: &PartitionResources, dir: &Path) -> io::Result<(Database, AppliedPosition)> {
    let db = Database::open_read_only(dir, &shared.checkpoint_options())
        .map_err(|error| rocks_error(dir, "cannot open the checkpoint in", &error))?;
    match db.applied()? {
        Some(applied) => Ok((db, applied)),
        None => Err(corrupt(format!(
            "checkpoint in {} has no applied position: nothing was committed",
            dir.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the cache would grow without bound.
    #[test]
    fn hashes_of_deleted_tables_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let hashes = TableHashes::default();
        let hash = |content: &str| {
            std::fs::write(dir.path().join("1.sst"), content).unwrap();
            hashes
                .get_or_compute(dir.path(), "1.sst", &mut Throttle::unlimited())
                .unwrap()
        };
        let first = hash("one");
        assert_eq!(hash("two"), first, "tables are immutable and hashed only once");
        hashes.retain(&["2.sst".to_owned()]);
        assert_ne!(hash("two"), first);
    }
}
