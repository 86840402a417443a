//! Copies of one partition's state: frozen here by hard links, or received from elsewhere.
//!
//! A copy carries a file `CONTENTS` that lists the others with sizes and hashes, so that an incomplete or damaged copy
//! is told from a whole one. It is made when the files are first asked for: most copies are only taken to purge the
//! log. Tables never change, so each is hashed once per generation.
//!
//! What is received may be an image instead, which carries its own checksum, and becomes a database here.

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
use rocksdb::DB;
use types::limits::SNAPSHOT_INLINE_BYTES;
use xxhash_rust::xxh3::Xxh3Default;

use super::files;
use super::generation::{Generation, Still, read_applied, verify};
use super::open::Places;
use super::options::{Shared, rocks_error};
use super::rest::Rests;
use crate::image::{self, Image};
use crate::{Applied, Checkpoint, CheckpointFile, Incoming, damaged, misuse, other_format, seal};

const CONTENTS: &str = "CONTENTS";
/// Before the version in the first line of CONTENTS.
const CONTENTS_KIND: &str = "holdfast-checkpoint ";
const CONTENTS_FORMAT: u8 = 1;

/// A directory that goes away with its owner.
struct Scratch {
    dir: PathBuf,
    keep: bool,
    _shared: Arc<Shared>,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.keep
            && let Err(error) = files::remove_dir(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "a copy stays until the next start");
        }
    }
}

pub(super) struct RocksCheckpoint {
    /// Declared before its directory, so closed before that goes.
    copy: DB,
    scratch: Scratch,
    applied: Applied,
    /// Every record was read, and with it every block.
    verified: AtomicBool,
    files: Mutex<Option<Vec<CheckpointFile>>>,
    hashes: Arc<Hashes>,
}

/// Hashes of tables, by name. Names are not used twice within a generation.
#[derive(Default)]
pub(super) struct Hashes(Mutex<BTreeMap<String, u64>>);

impl Hashes {
    fn of(&self, dir: &Path, name: &str, rests: &mut Rests) -> io::Result<u64> {
        let table = name.ends_with(".sst");
        if table && let Some(hash) = self.0.lock().get(name) {
            return Ok(*hash);
        }
        let hash = hash_file(&dir.join(name), rests)?;
        if table {
            self.0.lock().insert(name.to_owned(), hash);
        }
        Ok(hash)
    }

    /// Forgets tables that are no more.
    fn keep(&self, names: &[String]) {
        self.0.lock().retain(|name, _| names.contains(name));
    }
}

fn hash_file(path: &Path, rests: &mut Rests) -> io::Result<u64> {
    let mut file = File::open(path)?;
    let mut hasher = Xxh3Default::new();
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let mut buffer = vec![0; length.clamp(1, 256 << 10)];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest()),
            read => {
                hasher.update(&buffer[..read]);
                rests.after(read as u64);
            }
        }
    }
}

impl RocksCheckpoint {
    /// Flushes, and links all tables of `generation` into `dir`.
    pub(super) fn take(
        shared: &Arc<Shared>,
        generation: &Generation,
        dir: PathBuf,
    ) -> io::Result<RocksCheckpoint> {
        let failed =
            |error: rocksdb::Error| rocks_error(generation.dir(), "cannot freeze the state in", &error);
        let scratch = Scratch {
            dir,
            keep: false,
            _shared: shared.clone(),
        };
        let dir = &scratch.dir;
        let maker = rocksdb::checkpoint::Checkpoint::new(&generation.db).map_err(failed)?;
        // No crash leaves anything of it behind, so its name need not be durable, nor what is written into it.
        maker.create_checkpoint(dir).map_err(failed)?;
        let (copy, applied) = open_copy(shared, dir)?;
        Ok(RocksCheckpoint {
            copy,
            scratch,
            applied,
            verified: AtomicBool::new(false),
            files: Mutex::default(),
            hashes: generation.hashes(),
        })
    }

    /// Leaves it where it is.
    pub(super) fn keep(mut self) {
        self.scratch.keep = true;
    }

    /// What is damaged here would be refused by every receiver, without an end: it is found before it is sent. The hashes
    /// are of what is on the disk, so each block is verified beside them.
    fn describe_all(&self) -> io::Result<Vec<CheckpointFile>> {
        let dir = &self.scratch.dir;
        // What was summed is for a snapshot, which has a pace of its own.
        let mut rests = Rests::none();
        if !self.verified.load(Ordering::Relaxed) {
            verify(&self.copy, dir)?;
            rests = Rests::new();
        }
        let names: Vec<String> = files::names(dir)?
            .into_iter()
            .filter(|name| belongs(name))
            .collect();
        let hash = |name: &str| self.hashes.of(dir, name, &mut rests);
        let contents = describe(dir, &names, hash)?;
        fs::write(dir.join(CONTENTS), seal::sealed(contents.as_bytes()))?;
        self.hashes.keep(&names);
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
    fn applied(&self) -> Applied {
        self.applied.clone()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        Box::new(Still {
            db: &self.copy,
            dir: &self.scratch.dir,
        })
    }

    fn sum(&self) -> Result<u128, ViewError> {
        let sum = machine::record::state::recompute(&*self.view())?;
        self.verified.store(true, Ordering::Relaxed);
        Ok(sum)
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        let mut files = self.files.lock();
        if let Some(listed) = &*files {
            return Ok(listed.clone());
        }
        let listed = self.describe_all()?;
        *files = Some(listed.clone());
        Ok(listed)
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> io::Result<Bytes> {
        if !self.list()?.iter().any(|file| file.name == name) {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("the checkpoint has no file {name:?}"),
            ));
        }
        let mut file = File::open(self.scratch.dir.join(name))?;
        let left = usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(usize::MAX);
        // Read so, the memory need not be cleared before.
        let length = left.min(len);
        let mut data = Vec::with_capacity(length);
        file.seek(SeekFrom::Start(offset))?;
        file.take(length as u64).read_to_end(&mut data)?;
        Ok(data.into())
    }
}

/// A copy being received. See the crate's [`Incoming`].
pub(super) struct RocksIncoming {
    /// Open once it is finished. Declared before its directory, so closed before that goes.
    copy: Option<DB>,
    scratch: Scratch,
    shared: Arc<Shared>,
    files: BTreeMap<String, Arriving>,
    writing: Option<(String, File)>,
}

/// One of its files, as far as that has come.
#[derive(Default)]
struct Arriving {
    size_bytes: u64,
    hasher: Xxh3Default,
}

impl RocksIncoming {
    pub(super) fn begin(shared: &Arc<Shared>, dir: PathBuf) -> io::Result<RocksIncoming> {
        fs::create_dir(&dir)?;
        let scratch = Scratch {
            dir,
            keep: false,
            _shared: shared.clone(),
        };
        Ok(RocksIncoming {
            scratch,
            shared: shared.clone(),
            files: BTreeMap::new(),
            writing: None,
            copy: None,
        })
    }

    /// What was received for the replica at these places.
    pub(super) fn of(incoming: Box<dyn Incoming>, places: &Places) -> io::Result<Box<RocksIncoming>> {
        match incoming.into_any().downcast::<RocksIncoming>() {
            Ok(incoming) if places.owns(&incoming.scratch.dir) => Ok(incoming),
            _ => Err(misuse("only what this store received can be installed")),
        }
    }

    /// Moves the finished copy to `to`, durably.
    pub(super) fn rename(mut self, to: &Path) -> io::Result<()> {
        if self.copy.take().is_none() {
            return Err(misuse("a copy is finished before it is installed"));
        }
        fs::rename(&self.scratch.dir, to)?;
        self.scratch.keep = true;
        to.parent().map_or(Ok(()), files::sync_dir)
    }

    /// Makes a database of the image that has come, durably.
    fn unpack(&self) -> io::Result<()> {
        if self.files.len() > 1 || self.files[image::FILE].size_bytes > SNAPSHOT_INLINE_BYTES {
            return Err(damaged("the copy has more than the image of a small state"));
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
        unpacked.flush()
    }

    fn check_contents(&self) -> io::Result<()> {
        let dir = &self.scratch.dir;
        let content = files::read_sealed(&dir.join(CONTENTS))?
            .ok_or_else(|| damaged("the copy is incomplete: it has no CONTENTS"))?;
        let names = self.files.keys().filter(|name| *name != CONTENTS);
        let names: Vec<String> = names.cloned().collect();
        let expected = String::from_utf8_lossy(&content);
        let first = expected.lines().next().unwrap_or_default();
        match first.strip_prefix(CONTENTS_KIND) {
            Some(format) if format != CONTENTS_FORMAT.to_string() => {
                return Err(other_format("the copy", format, CONTENTS_FORMAT));
            }
            Some(_) | None => {}
        }
        // Of what was written, which is not read again for it: whoever opens it reads what is there.
        let found = describe(dir, &names, |name| Ok(self.files[name].hasher.digest()))?;
        if expected == found {
            return Ok(());
        }
        let differs = |a: &str, b: &str| {
            a.lines()
                .find(|line| !b.lines().any(|other| other == *line))
                .map(str::to_owned)
        };
        let wanted = differs(&expected, &found).unwrap_or_else(|| "nothing".into());
        let got = differs(&found, &expected).unwrap_or_else(|| "nothing".into());
        Err(damaged(format!(
            "the copy is incomplete or damaged: CONTENTS lists {wanted:?}, received {got:?}"
        )))
    }
}

impl Incoming for RocksIncoming {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if name != CONTENTS && name != image::FILE && !belongs(name) {
            return Err(misuse(format!("{name:?} is not a file of a checkpoint")));
        }
        let arriving = self.files.entry(name.to_owned()).or_default();
        let size = arriving.size_bytes;
        if size != offset {
            return Err(misuse(format!("{name}: writing at {offset}, expected {size}")));
        }
        self.copy = None;
        let file = match self.writing.take() {
            Some((open, file)) if open == name => file,
            _ => OpenOptions::new()
                .create(true)
                .append(true)
                .open(self.scratch.dir.join(name))?,
        };
        file.write_all_at(data, offset)?;
        files::write_behind(&file);
        arriving.size_bytes += data.len() as u64;
        arriving.hasher.update(data);
        self.writing = Some((name.to_owned(), file));
        Ok(())
    }

    fn finish(&mut self) -> io::Result<Applied> {
        let applied = self.open()?;
        if let Some(copy) = &self.copy
            && let Err(error) = verify(copy, &self.scratch.dir)
        {
            self.copy = None;
            return Err(error);
        }
        Ok(applied)
    }

    fn open(&mut self) -> io::Result<Applied> {
        self.writing = None;
        if !self.files.contains_key(image::FILE) {
            self.check_contents()?;
            for name in self.files.keys() {
                File::open(self.scratch.dir.join(name))?.sync_all()?;
            }
        } else if self.copy.is_none() {
            self.unpack()?;
        }
        files::sync_dir(&self.scratch.dir)?;
        let (db, applied) = open_copy(&self.shared, &self.scratch.dir)?;
        self.copy = Some(db);
        Ok(applied)
    }

    fn view(&self) -> io::Result<Box<dyn View + Send + '_>> {
        let unfinished = || misuse("a copy is finished before it is read");
        let db = self.copy.as_ref().ok_or_else(unfinished)?;
        let dir = self.scratch.dir.as_path();
        Ok(Box::new(Still { db, dir }))
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
}

/// Whether a file is part of a copy: tables and what names them, never a lock, an info log or a path.
fn belongs(name: &str) -> bool {
    let plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'-');
    let known = name == "CURRENT" || name.starts_with("MANIFEST-") || name.starts_with("OPTIONS-");
    plain && (known || name.ends_with(".sst"))
}

fn describe(
    dir: &Path,
    names: &[String],
    mut hash: impl FnMut(&str) -> io::Result<u64>,
) -> io::Result<String> {
    let mut text = format!("{CONTENTS_KIND}{CONTENTS_FORMAT}\n");
    for name in names {
        let size = fs::metadata(dir.join(name))?.len();
        let hash = hash(name)?;
        text.push_str(&format!("{name} {size} {hash:016x}\n"));
    }
    Ok(text)
}

fn open_copy(shared: &Shared, dir: &Path) -> io::Result<(DB, Applied)> {
    let db = DB::open_for_read_only(&shared.copy()?, dir, false)
        .map_err(|error| rocks_error(dir, "cannot open the copy in", &error))?;
    match read_applied(&db, dir)? {
        Some(applied) => Ok((db, applied)),
        None => Err(damaged(format!(
            "the copy in {} has no position: nothing was committed",
            dir.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They would be kept for ever.
    #[test]
    fn hashes_of_tables_that_are_gone_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let hashes = Hashes::default();
        let hash = |content: &str| {
            std::fs::write(dir.path().join("1.sst"), content).unwrap();
            hashes.of(dir.path(), "1.sst", &mut Rests::none()).unwrap()
        };
        let first = hash("one");
        assert_eq!(hash("two"), first, "a table never changes, and is read once");
        hashes.keep(&["2.sst".to_owned()]);
        assert_ne!(hash("two"), first);
    }
}
