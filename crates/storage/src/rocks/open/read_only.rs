//! Read-only access to the stores of a stopped node, for recovery.
//!
//! Nothing here creates, changes or removes a file in the directory, so it may be on a read-only mount. The caller
//! must make sure that no controller runs on it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use machine::view::Visit;
use machine::{View, ViewError};
use rocksdb::{DB, DBRecoveryMode, Env};
use types::{PartitionId, ReplicaId};

use super::ReplicaPaths;
use crate::rocks::database::Database;
use crate::rocks::options::{Options, STATE_FILES, rocks_error};
use crate::rocks::reader::Reader;
use crate::rocks::tail::{self, Condition};
use crate::rocks::{codec, files, load};
use crate::{AppliedPosition, LogOwner, corrupt, partitions_path};

/// The Raft log of a stopped node.
pub struct ReadOnlyLog {
    db: DB,
    dir: PathBuf,
    corruption: Option<io::Error>,
}

impl ReadOnlyLog {
    /// Opens the log in `data_dir`. Fails with `InvalidData` if it is missing or unreadable, and with
    /// `InvalidInput` if it has another owner.
    pub fn open(data_dir: &Path, owner: LogOwner) -> io::Result<ReadOnlyLog> {
        let dir = data_dir.join("log");
        let mut settings = Options::default().log(&Env::new().map_err(io::Error::other)?)?;
        let open = |settings: &rocksdb::Options| {
            let opened = DB::open_for_read_only(settings, &dir, false);
            opened.map_err(|error| rocks_error(&dir, "cannot open the log", &error))
        };
        let condition = tail::inspect(&dir)?;
        // RocksDB reads the copies only while it opens the database.
        let copies = (condition != Condition::Intact)
            .then(tempfile::tempdir)
            .transpose()?;
        if let Some(copies) = &copies {
            tail::copy_intact_part(&dir, copies.path())?;
            settings.set_wal_dir(copies.path());
            settings.set_track_and_verify_wals_in_manifest(false);
        }
        let corruption = match condition {
            Condition::Intact => open(&settings).err(),
            // The other survivors have whatever of it was committed.
            Condition::Torn(_) => None,
            Condition::Corrupt(damage) => Some(corrupt(format!("cannot read the end of the log: {damage}"))),
        };
        settings.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        let db = open(&settings)?;
        load::check_owner(&db, &dir, Some(owner))?;
        Ok(ReadOnlyLog { db, dir, corruption })
    }

    /// The corruption at which the log ends early, if any. The writes before it are readable.
    pub fn corruption(&self) -> Option<&io::Error> {
        self.corruption.as_ref()
    }

    /// Returns the index of a replica's last entry.
    pub fn last_index(&self, replica: ReplicaId) -> io::Result<Option<u64>> {
        let mut keys = self.db.raw_iterator();
        keys.seek_for_prev(codec::key(replica, codec::ENTRY, u64::MAX));
        keys.status().map_err(|error| self.read_error(&error))?;
        Ok(match keys.key().and_then(codec::parse_key) {
            Some((found, codec::ENTRY, index)) if found == replica => Some(index),
            Some(_) | None => None,
        })
    }

    /// Reads an encoded entry.
    pub fn entry(&self, replica: ReplicaId, index: u64) -> io::Result<Option<Bytes>> {
        let key = codec::key(replica, codec::ENTRY, index);
        let value = self.db.get_pinned(key).map_err(|error| self.read_error(&error))?;
        let entry = value.map(|value| codec::parse_entry(&key, &value).map(|(data, _)| data));
        let what = || format!("log {}: entry {index} of replica {replica}", self.dir.display());
        entry.transpose().map_err(|error| error.error(&what()))
    }

    /// Reads a replica's encoded committed log id, which may lag. Returns `None` if it is missing or corrupt.
    pub fn committed(&self, replica: ReplicaId) -> Option<Bytes> {
        let key = codec::key(replica, codec::MARK, codec::COMMITTED);
        codec::parse_mark(&key, &self.db.get_pinned(key).ok()??).ok()
    }

    fn read_error(&self, error: &rocksdb::Error) -> io::Error {
        rocks_error(&self.dir, "cannot read the log", error)
    }
}

/// The flushed state of one replica of a stopped node.
pub struct ReadOnlyState(Database);

impl ReadOnlyState {
    /// Lists the replicas of a partition that have a state in `data_dir`.
    pub fn list(data_dir: &Path, partition: PartitionId) -> io::Result<Vec<ReplicaId>> {
        let names = files::names(&partitions_path(data_dir).join(partition.to_string()))?;
        let replica = |name: &String| name.strip_suffix(".current")?.parse().ok();
        Ok(names.iter().filter_map(replica).collect())
    }

    /// Opens a replica's current generation, or returns `None` if it has none. Fails with `InvalidData` if it
    /// is corrupt.
    pub fn open(
        data_dir: &Path,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> io::Result<Option<ReadOnlyState>> {
        let dir = partitions_path(data_dir).join(partition.to_string());
        let paths = ReplicaPaths { dir, replica };
        let Some(number) = paths.read_marker()? else {
            return Ok(None);
        };
        let dir = paths.generation(number);
        let mut settings = rocksdb::Options::default();
        settings.set_max_open_files(STATE_FILES as i32);
        let db = Database::open_read_only(&dir, &settings)
            .map_err(|error| rocks_error(&dir, "cannot open the state in", &error))?;
        Ok(Some(ReadOnlyState(db)))
    }

    /// Returns the applied position, or `None` if nothing was flushed.
    pub fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        self.0.applied()
    }

    /// Returns the size of the state's tables and blob files.
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }
}

impl View for ReadOnlyState {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Reader::read_only(&self.0).get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        Reader::read_only(&self.0).scan(from, to, reverse, visit)
    }
}
