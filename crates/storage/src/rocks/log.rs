//! The RocksDB log store. See `codec` for the layout, `writer` for group commit, `mirror` for caching.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rocksdb::{DB, DBRecoveryMode, ReadOptions};
use types::{ReplicaId, limits};

use super::counters::Counters;
use super::mirror::LogMirror;
use super::options::{Options, environment, rocks_error};
use super::tail::{self, Condition};
use super::writer::{self, LogOp, QueuedOp, WriteQueue};
use super::{codec, files, load};
use crate::{
    FatalHandler, LogRecord, LogState, LogStats, LogStore, WriteCallback, corrupt, invalid_input, lock,
};

/// The file that exists while [`LogStore::has_lost_tail`].
const LOST_TAIL: &str = "LOST-TAIL";

/// The production [`LogStore`]. Dropping it writes all queued operations and closes the database.
pub struct Log {
    shared: Arc<LogShared>,
    writer: Option<JoinHandle<()>>,
}

pub(super) struct LogShared {
    pub(super) db: DB,
    pub(super) dir: PathBuf,
    pub(super) options: Options,
    pub(super) queue: WriteQueue,
    pub(super) fatal: FatalHandler,
    pub(super) counters: Counters,
    pub(super) replicas: RwLock<BTreeMap<ReplicaId, Arc<Mutex<LogMirror>>>>,
}

impl Log {
    /// Opens or creates the log in `dir`. Fails with `InvalidData` if it is corrupt, `InvalidInput` if it has another
    /// owner, `Unsupported` if it has another format version, and `ResourceBusy` if another process has it open.
    pub fn open(dir: &Path, options: Options, fatal: FatalHandler) -> io::Result<Arc<dyn LogStore>> {
        Ok(Arc::new(Log::start(dir, options, fatal)?))
    }

    fn start(dir: &Path, options: Options, fatal: FatalHandler) -> io::Result<Log> {
        lock::create_dir(dir)?;
        let env = environment(&options)?;
        let mut settings = options.log(&env)?;
        settings.create_if_missing(!dir.join("CURRENT").exists());
        let db = open_db(&mut settings, dir)?;
        load::check_owner(&db, dir, options.owner)?;
        let replicas = load::replicas(&db, dir)?;
        let shared = Arc::new(LogShared {
            db,
            dir: dir.to_owned(),
            options,
            queue: WriteQueue::default(),
            fatal,
            counters: Counters::default(),
            replicas: RwLock::new(replicas),
        });
        let writer = spawn_writer(shared.clone())?;
        Ok(Log {
            shared,
            writer: Some(writer),
        })
    }

    /// Applies an operation to the mirror and enqueues it, atomically with respect to the same replica.
    fn submit(
        &self,
        replica: ReplicaId,
        done: WriteCallback,
        apply: impl FnOnce(&mut LogMirror) -> io::Result<Option<LogOp>>,
    ) {
        if !self.on_writer() {
            self.shared.queue.wait_for_capacity();
        }
        let completed = self
            .shared
            .with_mirror(replica, |mirror, state| match apply(state) {
                Ok(Some(op)) => {
                    let queued = QueuedOp {
                        replica,
                        mirror: mirror.clone(),
                        epoch: state.epoch(),
                        op,
                        done,
                    };
                    let pushed = self.shared.queue.push(queued);
                    pushed.err().map(|(done, error)| (done, Err(error)))
                }
                Ok(None) => Some((done, Ok(()))),
                Err(error) => Some((done, Err(error))),
            });
        if let Some((done, result)) = completed {
            done(result);
        }
    }

    fn on_writer(&self) -> bool {
        self.writer
            .as_ref()
            .is_some_and(|writer| writer.thread().id() == thread::current().id())
    }
}

/// Opens the database. Drops a last write that may have been torn, after recording that.
fn open_db(settings: &mut rocksdb::Options, dir: &Path) -> io::Result<DB> {
    match tail::inspect(dir)? {
        Condition::Intact => {}
        Condition::Torn(damage) => {
            tracing::warn!(
                damage,
                "dropping the last log write, which a crash or a power loss has probably torn"
            );
            files::write_sealed(&dir.join(LOST_TAIL), damage.as_bytes())?;
            settings.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        }
        Condition::Corrupt(damage) => {
            return Err(corrupt(format!(
                "cannot open the log {}: {damage}",
                dir.display()
            )));
        }
    }
    DB::open(settings, dir).map_err(|error| rocks_error(dir, "cannot open the log", &error))
}

/// Starts the only thread that writes the log. It blocks on syncs and never waits for an async task.
fn spawn_writer(shared: Arc<LogShared>) -> io::Result<JoinHandle<()>> {
    thread::Builder::new()
        .name("log-writer".into())
        .spawn(move || writer::run(&shared))
}

impl Drop for Log {
    fn drop(&mut self) {
        self.shared.queue.close();
        if !self.on_writer()
            && let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!(dir = %self.shared.dir.display(), "log writer thread panicked");
        }
    }
}

impl LogStore for Log {
    fn sequence(&self) -> u64 {
        self.shared.db.latest_sequence_number()
    }

    fn has_lost_tail(&self) -> bool {
        self.shared.dir.join(LOST_TAIL).exists()
    }

    fn forget_lost_tail(&self) -> io::Result<()> {
        std::fs::remove_file(self.shared.dir.join(LOST_TAIL))
    }

    fn append(&self, replica: ReplicaId, records: Vec<LogRecord>, done: WriteCallback) {
        self.submit(replica, done, |mirror| {
            mirror.check_intact()?;
            let Some(first) = records.first() else {
                return Ok(None);
            };
            let start = mirror.expected().unwrap_or(first.index);
            for (record, index) in records.iter().zip(start..) {
                if record.index != index {
                    let found = record.index;
                    return Err(invalid_input(format!(
                        "replica {replica}: cannot append entry {found}, expected index {index}"
                    )));
                }
            }
            let offset = mirror.append(&records);
            Ok(Some(LogOp::Append { records, offset }))
        });
    }

    fn save_vote(&self, replica: ReplicaId, vote: Bytes, done: WriteCallback) {
        self.submit(replica, done, |mirror| {
            mirror.check_intact()?;
            mirror.vote = Some(vote.clone());
            Ok(Some(LogOp::Vote(vote)))
        });
    }

    fn save_committed(&self, replica: ReplicaId, committed: Bytes) {
        self.shared.with_mirror(replica, |_, mirror| {
            mirror.committed = Some(committed.clone());
            self.shared.queue.push_committed(replica, committed);
        });
    }

    fn truncate_after(&self, replica: ReplicaId, last: Option<u64>, done: WriteCallback) {
        self.submit(replica, done, |mirror| {
            mirror.check_intact()?;
            let from = last.map_or(mirror.first(), |last| last + 1);
            let to = mirror.next();
            if from >= to {
                return Ok(None);
            }
            if from < mirror.first() {
                let first = mirror.first();
                return Err(invalid_input(format!(
                    "replica {replica}: cannot truncate at {from}, the log starts at {first}"
                )));
            }
            let offset = self.shared.offset_of(replica, mirror, from)?;
            mirror.truncate(from, offset);
            Ok(Some(LogOp::Truncate { from, to }))
        });
    }

    fn purge(&self, replica: ReplicaId, through: u64, id: Bytes, done: WriteCallback) {
        self.submit(replica, done, |mirror| {
            mirror.check_intact()?;
            if mirror
                .purged
                .as_ref()
                .is_some_and(|(purged, _)| *purged >= through)
            {
                return Ok(None);
            }
            let from = mirror.first();
            let offset = self.shared.offset_of(replica, mirror, through + 1)?;
            mirror.purge(through, id.clone(), offset);
            Ok(Some(LogOp::Purge {
                from: from.min(through),
                through,
                id,
            }))
        });
    }

    fn remove(&self, replica: ReplicaId, done: WriteCallback) {
        self.submit(replica, done, |mirror| {
            mirror.clear();
            Ok(Some(LogOp::Remove))
        });
    }

    fn read(&self, replica: ReplicaId, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<LogRecord>> {
        let Some(mirror) = self.shared.find(replica) else {
            return Ok(Vec::new());
        };
        loop {
            let mut records = Vec::new();
            let mut bytes = 0;
            let state = mirror.lock();
            state.check_intact()?;
            let first = state.first();
            let epoch = state.epoch();
            let range = range.start.max(first)..range.end.min(state.next());
            if range.is_empty() {
                return Ok(records);
            }
            let split = state.cached_from().max(range.start);
            if split > range.start {
                drop(state);
                let stored = range.start..range.end.min(split);
                let result = self.shared.read_stored(replica, stored.clone(), max_bytes);
                let state = mirror.lock();
                if state.first() != first || state.epoch() != epoch {
                    continue;
                }
                records = result?;
                bytes = records.iter().map(|record| record.data.len()).sum();
                if bytes >= max_bytes || (records.len() as u64) < stored.end - stored.start {
                    return Ok(records);
                }
                if state.cached_from() > split {
                    continue; // Entries were evicted while the lock was released.
                }
                take_cached(&state, split..range.end, max_bytes, &mut bytes, &mut records);
            } else {
                take_cached(&state, range, max_bytes, &mut bytes, &mut records);
            }
            return Ok(records);
        }
    }

    fn state(&self, replica: ReplicaId) -> io::Result<LogState> {
        let Some(mirror) = self.shared.find(replica) else {
            return Ok(LogState::default());
        };
        let mirror = mirror.lock();
        mirror.check_intact()?;
        let entry = |index| self.shared.entry(replica, &mirror, index);
        let last = mirror.last();
        Ok(LogState {
            first: last.map(|_| entry(mirror.first())).transpose()?,
            last: last.map(entry).transpose()?,
            purged: mirror.purged.clone(),
            vote: mirror.vote.clone(),
            committed: mirror.committed.clone(),
        })
    }

    fn replicas(&self) -> io::Result<Vec<ReplicaId>> {
        let replicas = self.shared.replicas.read();
        Ok(replicas
            .iter()
            .filter(|(_, mirror)| !mirror.lock().is_empty())
            .map(|(id, _)| *id)
            .collect())
    }

    fn size_bytes(&self, replica: ReplicaId) -> u64 {
        self.shared
            .find(replica)
            .map_or(0, |mirror| mirror.lock().size_bytes())
    }

    fn reclaim(&self, should_continue: &dyn Fn() -> bool) {
        self.shared.reclaim(should_continue);
    }

    fn stats(&self) -> LogStats {
        self.shared.counters.stats()
    }
}

fn take_cached(
    mirror: &LogMirror,
    range: Range<u64>,
    max_bytes: usize,
    bytes: &mut usize,
    records: &mut Vec<LogRecord>,
) {
    for cached in range.map_while(|index| mirror.cached(index)) {
        if !records.is_empty() && *bytes + cached.record.data.len() > max_bytes {
            return;
        }
        *bytes += cached.record.data.len();
        records.push(cached.record.clone());
    }
}

impl LogShared {
    fn find(&self, replica: ReplicaId) -> Option<Arc<Mutex<LogMirror>>> {
        self.replicas.read().get(&replica).cloned()
    }

    fn mirror(&self, replica: ReplicaId) -> Arc<Mutex<LogMirror>> {
        assert_ne!(replica, ReplicaId(u64::MAX), "this replica id is reserved");
        match self.find(replica) {
            Some(mirror) => mirror,
            None => self.replicas.write().entry(replica).or_default().clone(),
        }
    }

    fn with_mirror<T>(
        &self,
        replica: ReplicaId,
        action: impl FnOnce(&Arc<Mutex<LogMirror>>, &mut LogMirror) -> T,
    ) -> T {
        loop {
            let mirror = self.mirror(replica);
            let mut state = mirror.lock();
            if !state.removed {
                return action(&mirror, &mut state);
            }
        }
    }

    /// Evicts a replica's mirror once its removal is durable, unless it has received new writes.
    pub(super) fn evict_removed(&self, replica: ReplicaId, mirror: &Arc<Mutex<LogMirror>>) {
        let mut replicas = self.replicas.write();
        let mut state = mirror.lock();
        let is_current = replicas
            .get(&replica)
            .is_some_and(|found| Arc::ptr_eq(found, mirror));
        if is_current && state.is_empty() {
            state.removed = true;
            replicas.remove(&replica);
        }
    }

    /// Returns the entry cache size per replica, in bytes.
    pub(super) fn cache_budget(&self) -> usize {
        let replicas = self.replicas.read().len().max(1);
        limits::LOG_CACHE_BYTES.min(limits::LOG_CACHE_NODE_BYTES / replicas)
    }

    /// Returns the byte offset of entry `index` in the replica's log.
    fn offset_of(&self, replica: ReplicaId, mirror: &LogMirror, index: u64) -> io::Result<u64> {
        if let Some(cached) = mirror.cached(index) {
            return Ok(cached.offset);
        }
        if index >= mirror.next() {
            return Ok(mirror.next_offset());
        }
        self.stored(replica, index).map(|(_, offset)| offset)
    }

    fn entry(&self, replica: ReplicaId, mirror: &LogMirror, index: u64) -> io::Result<LogRecord> {
        match mirror.cached(index) {
            Some(cached) => Ok(cached.record.clone()),
            None => self
                .stored(replica, index)
                .map(|(data, _)| LogRecord { index, data }),
        }
    }

    fn stored(&self, replica: ReplicaId, index: u64) -> io::Result<(Bytes, u64)> {
        let key = codec::key(replica, codec::ENTRY, index);
        match self
            .db
            .get_pinned(key)
            .map_err(|error| self.read_error(replica, index, &error))?
        {
            Some(value) => self.parse(replica, index, &key, &value),
            None => Err(self.corruption(replica, index, "is missing")),
        }
    }

    fn read_stored(&self, replica: ReplicaId, range: Range<u64>, max: usize) -> io::Result<Vec<LogRecord>> {
        let mut options = ReadOptions::default();
        let from = codec::key(replica, codec::ENTRY, range.start);
        let to = codec::key(replica, codec::ENTRY, range.end);
        options.set_iterate_range(from.to_vec()..to.to_vec());
        options.set_readahead_size(256 << 10);
        let mut iterator = self.db.raw_iterator_opt(options);
        iterator.seek(from);
        let mut records: Vec<LogRecord> = Vec::new();
        let mut bytes = 0;
        for index in range {
            iterator
                .status()
                .map_err(|error| self.read_error(replica, index, &error))?;
            let expected = codec::key(replica, codec::ENTRY, index);
            let Some((_, value)) = iterator.item().filter(|(key, _)| *key == expected) else {
                return Err(self.corruption(replica, index, "is missing"));
            };
            let (data, _) = self.parse(replica, index, &expected, value)?;
            if !records.is_empty() && bytes + data.len() > max {
                break;
            }
            bytes += data.len();
            records.push(LogRecord { index, data });
            iterator.next();
        }
        Ok(records)
    }

    fn parse(&self, replica: ReplicaId, index: u64, key: &[u8], value: &[u8]) -> io::Result<(Bytes, u64)> {
        codec::parse_entry(key, value).map_err(|reason| self.corruption(replica, index, &reason.to_string()))
    }

    fn read_error(&self, replica: ReplicaId, index: u64, error: &rocksdb::Error) -> io::Error {
        let operation = format!("cannot read entry {index} of replica {replica} in");
        rocks_error(&self.dir, &operation, error)
    }

    /// Builds a corruption error that lists the tables that may hold the entry, newest level first.
    fn corruption(&self, replica: ReplicaId, index: u64, reason: &str) -> io::Error {
        let key = codec::key(replica, codec::ENTRY, index);
        let covers = |from: &Option<Vec<u8>>, to: &Option<Vec<u8>>| {
            from.as_deref() <= Some(&key[..]) && Some(&key[..]) <= to.as_deref()
        };
        let files: Vec<String> = match self.db.live_files() {
            Ok(files) => files
                .iter()
                .filter(|f| covers(&f.start_key, &f.end_key))
                .map(|f| f.name.clone())
                .collect(),
            Err(error) => vec![error.to_string()],
        };
        let dir = self.dir.display();
        corrupt(format!(
            "log {dir}: entry {index} of replica {replica} {reason} (files {})",
            files.join(" ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn removed_replicas_release_their_cache_budget() {
        let dir = tempfile::tempdir().unwrap();
        let fatal: FatalHandler = Arc::new(|error| panic!("{error}"));
        let log = Log::start(dir.path(), Options::default(), fatal).unwrap();
        let (sender, receiver) = channel();
        let callback = || -> WriteCallback {
            let sender = sender.clone();
            Box::new(move |result| sender.send(result).unwrap())
        };
        let full_budget = log.shared.cache_budget();
        for id in 1..=200 {
            log.save_vote(ReplicaId(id), Bytes::from_static(b"vote"), callback());
            log.remove(ReplicaId(id), callback());
        }
        (0..400).for_each(|_| receiver.recv().unwrap().unwrap());
        assert_eq!(log.shared.cache_budget(), full_budget);
        assert_eq!(log.shared.replicas.read().len(), 0);
        // A replica that is written again before its removal is durable keeps the new data.
        for _ in 0..200 {
            log.remove(ReplicaId(7), callback());
            log.save_vote(ReplicaId(7), Bytes::from_static(b"again"), callback());
            assert_eq!(log.state(ReplicaId(7)).unwrap().vote.unwrap(), "again");
        }
        (0..400).for_each(|_| receiver.recv().unwrap().unwrap());
        assert_eq!(log.state(ReplicaId(7)).unwrap().vote.unwrap(), "again");
    }
}
