//! The directories of a service's templates on disk. All functions block.
//!
//! A template is a distinct launch spec. One that has `setup` or artifacts gets a directory of its own as
//! `HOLDFAST_SHARED`, so that preparing one version cannot change the files of another.
//!
//! ```text
//! DATA/templates/SPACE/NAME/          the files; NAME is new for each attempt
//! DATA/templates/SPACE/NAME.record    the template that they belong to, and their state
//! DATA/templates/SPACE/NAME.manifest  the files that the artifacts and `setup` left
//! DATA/templates/SPACE/artifacts/     the cache of downloads, by digest
//! ```
//!
//! A directory is filled at its final path, because virtual environments and build outputs contain that path. The record
//! is what makes it complete:
//!
//! ```text
//! Incomplete --> Ready --> Retired --> no record; what instances wrote remains
//!     |
//!     +--> erased
//! ```
//!
//! Invariants:
//!
//! - An instance runs only in a ready directory, whose files were synced before its record.
//! - Only an incomplete directory is erased as a whole. No instance has run in it.

mod manifest;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use prost::Message;
use proto::v1::Launch;
use xxhash_rust::xxh3::xxh3_64;

use crate::files::{self, FileError};
use crate::volume;
use manifest::Manifest;

const RECORD: &str = "record";
const MANIFEST: &str = "manifest";

/// Identifies a template. Released agents named their records of `setup` by the same value.
pub fn digest(launch: &Launch) -> u64 {
    xxh3_64(&launch.encode_to_vec())
}

/// Returns whether a template gets a directory of its own.
pub fn has_files(launch: &Launch) -> bool {
    launch.setup.is_some() || !launch.artifacts.is_empty()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum State {
    /// It is being filled, or the attempt has failed.
    Incomplete = 0,
    Ready = 1,
    /// It is being collected.
    Retired = 2,
    /// A released agent ran the `setup` in the service's directory, so that is the template's.
    Legacy = 3,
    /// Like `Legacy`, but the `setup` of another template ran there later.
    Overwritten = 4,
}

/// The persisted state of a template's directory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    #[prost(fixed64, tag = "1")]
    pub digest: u64,
    #[prost(enumeration = "State", tag = "2")]
    pub state: i32,
    /// Orders a service's templates by their last use. Only its value at creation is persisted.
    #[prost(uint64, tag = "3")]
    pub last_used: u64,
    /// The digests of its artifacts.
    #[prost(string, repeated, tag = "4")]
    pub artifacts: Vec<String>,
}

impl Record {
    /// Returns whether instances can start from it.
    pub fn is_usable(&self) -> bool {
        matches!(self.state(), State::Ready | State::Legacy | State::Overwritten)
    }
}

/// The records of a service, by the name of their directory.
pub type Records = BTreeMap<String, Record>;

/// Where a service's files are.
#[derive(Clone)]
pub struct TemplateStore {
    /// `DATA/templates/SPACE`.
    pub root: PathBuf,
    /// The directory that all versions share, `HOLDFAST_CACHE`.
    pub service: PathBuf,
    /// A released agent's records of the setups that it ran in `service`.
    pub legacy_records: PathBuf,
}

impl TemplateStore {
    pub fn directory(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn artifacts(&self) -> PathBuf {
        self.root.join("artifacts")
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.root.join(name).with_extension(extension)
    }

    /// Reads the records. A template whose record or directory is lost is set up again. `assigned` are the templates of
    /// the service's instances.
    pub fn load(&self, assigned: &[u64]) -> Records {
        let mut records = Records::new();
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let file_name = entry.file_name().to_string_lossy().into_owned();
            let Some((name, RECORD)) = file_name.split_once('.') else {
                continue;
            };
            match files::read::<Record>(&entry.path()) {
                Ok(record) => records.extend(record.map(|record| (name.to_owned(), record))),
                Err(error) => tracing::warn!(error = holdfast_client::chain(&error), "ignoring a template"),
            }
        }
        for (name, record) in &mut records {
            if record.state() == State::Ready && !self.directory(name).is_dir() {
                record.set_state(State::Retired);
            }
        }
        if let Err(error) = self.adopt_legacy(assigned, &mut records) {
            tracing::warn!(%error, "failed to convert the records of earlier setups");
        }
        records
    }

    /// Lets the assigned templates keep the files that a released agent set up. Any other one gets a new directory,
    /// because a later `setup` may have overwritten its files.
    fn adopt_legacy(&self, assigned: &[u64], records: &mut Records) -> io::Result<()> {
        let entries = fs::read_dir(&self.legacy_records).into_iter().flatten().flatten();
        let setups = entries.filter_map(|entry| {
            let digest = u64::from_str_radix(entry.file_name().to_str()?, 16).ok()?;
            Some((entry.metadata().ok()?.modified().ok()?, digest))
        });
        let setups: Vec<_> = setups.collect();
        let latest = setups.iter().max();
        let mut adopted = Records::new();
        for setup @ (_, digest) in setups.iter().filter(|(_, digest)| assigned.contains(digest)) {
            let state = if Some(setup) == latest {
                State::Legacy
            } else {
                State::Overwritten
            };
            let record = Record {
                digest: *digest,
                state: state.into(),
                ..Record::default()
            };
            adopted.insert(format!("{digest:016x}"), record);
        }
        // On a full disk, these apply all the same, and the next agent converts them again.
        records.extend(adopted.clone());
        for (name, record) in &adopted {
            self.save(name, record)?;
        }
        volume::erase(&self.legacy_records)
    }

    fn save(&self, name: &str, record: &Record) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        files::write(&self.file(name, RECORD), record).map_err(into_io)
    }

    fn save_as(&self, name: &str, record: &Record, state: State) -> io::Result<()> {
        let mut record = record.clone();
        record.set_state(state);
        self.save(name, &record)
    }

    /// Creates an empty, incomplete directory.
    pub fn create(&self, name: &str, record: &Record) -> io::Result<()> {
        self.save_as(name, record, State::Incomplete)?;
        fs::create_dir(self.directory(name))
    }

    /// Makes a filled directory ready. It gets links to what instances have added to the directories `earlier`, most
    /// recent first, and to the service's directory.
    pub fn complete(&self, name: &str, record: &Record, earlier: &[String]) -> io::Result<()> {
        let dir = self.directory(name);
        files::write(&self.file(name, MANIFEST), &Manifest::scan(&dir)).map_err(into_io)?;
        for other in earlier {
            if let Some(manifest) = self.manifest(other) {
                manifest.link_additions(&self.directory(other), &dir)?;
            }
        }
        Manifest::default().link_additions(&self.service, &dir)?;
        rustix::fs::syncfs(File::open(&dir)?)?;
        self.save_as(name, record, State::Ready)
    }

    fn manifest(&self, name: &str) -> Option<Manifest> {
        files::read(&self.file(name, MANIFEST)).ok().flatten()
    }

    /// Removes a template's files and its record. It can be repeated after a crash.
    pub fn collect(&self, name: &str, record: &Record) -> io::Result<()> {
        let dir = self.directory(name);
        match record.state() {
            State::Incomplete => volume::erase(&dir)?,
            State::Legacy | State::Overwritten => {}
            State::Ready | State::Retired => {
                // Without room for the new record, removing the old one also keeps the directory from being used.
                if self.save_as(name, record, State::Retired).is_err() {
                    files::remove(&self.file(name, RECORD)).map_err(into_io)?;
                }
                if let Some(manifest) = self.manifest(name) {
                    manifest.remove_files(&dir);
                }
                if fs::remove_dir(&dir).is_err() && dir.exists() {
                    tracing::info!(path = %dir.display(), "keeping what instances wrote until the service is deleted");
                }
            }
        }
        files::remove(&self.file(name, MANIFEST)).map_err(into_io)?;
        files::remove(&self.file(name, RECORD)).map_err(into_io)
    }

    /// Erases everything of a deleted service.
    pub fn erase(&self) -> io::Result<()> {
        // The records go first, so that none outlasts the files that it stands for.
        volume::erase(&self.legacy_records)?;
        for entry in fs::read_dir(&self.root).into_iter().flatten() {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == RECORD) {
                fs::remove_file(path)?;
            }
        }
        volume::erase(&self.root)?;
        volume::erase(&self.service)
    }
}

/// Keeps the kind of the cause, which shows a full disk.
fn into_io(error: FileError) -> io::Error {
    let kind = match &error {
        FileError::Io { source, .. } => source.kind(),
        FileError::Corrupt(_) => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, holdfast_client::chain(&error))
}
