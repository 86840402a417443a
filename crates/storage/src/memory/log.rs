//! The in-memory log: a synced image plus the unsynced operations that a crash may lose.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use types::ReplicaId;

use super::disk::{Chooser, MemoryDisk};
use crate::{LogRecord, LogState, LogStats, LogStore, WriteCallback, corrupt, invalid_input};

/// A mutation of a replica's log.
#[derive(Debug, Clone)]
pub(super) enum LogOp {
    Append(Vec<LogRecord>),
    Vote(Bytes),
    Committed(Bytes),
    Truncate(Option<u64>),
    Purge(u64, Bytes),
    Remove,
}

/// One replica's log.
#[derive(Debug, Clone, Default)]
struct LogImage {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    entries: BTreeMap<u64, Bytes>,
}

type LogImages = BTreeMap<ReplicaId, LogImage>;

/// The operations of one synced write.
type LogWrite = Vec<(ReplicaId, LogOp)>;

/// The last synced writes, which damage at the end of the log can undo.
#[derive(Clone, Default)]
struct Tail {
    /// The log without them.
    before: LogImages,
    writes: VecDeque<LogWrite>,
}

#[derive(Default)]
pub(super) struct LogDisk {
    synced: LogImages,
    tail: Tail,
    /// The number of synced writes.
    sequence: u64,
    has_lost_tail: bool,
    /// Whether the log cannot be opened.
    pub(super) is_corrupt: bool,
    current: LogImages,
    pub(super) unsynced: VecDeque<(ReplicaId, LogOp, Option<WriteCallback>)>,
    pub(super) corrupt_entries: BTreeSet<(ReplicaId, u64)>,
    stats: LogStats,
}

impl LogImage {
    fn next(&self) -> Option<u64> {
        let last = self.entries.keys().next_back().copied();
        last.or(self.purged.as_ref().map(|(index, _)| *index))
            .map(|index| index + 1)
    }

    /// Checks `op` against the [`LogStore`] contract. Returns `false` if it is a no-op.
    fn validate(&self, replica: ReplicaId, op: &LogOp) -> io::Result<bool> {
        match op {
            LogOp::Append(records) => {
                let Some(first) = records.first() else {
                    return Ok(false);
                };
                let start = self.next().unwrap_or(first.index);
                match records
                    .iter()
                    .zip(start..)
                    .find(|(record, index)| record.index != *index)
                {
                    Some((record, index)) => {
                        let found = record.index;
                        Err(invalid_input(format!(
                            "replica {replica}: cannot append entry {found}, expected index {index}"
                        )))
                    }
                    None => Ok(true),
                }
            }
            LogOp::Truncate(last) => {
                let from = last.map_or(0, |last| last + 1);
                let Some((&first, _)) = self.entries.first_key_value() else {
                    return Ok(false);
                };
                if last.is_some() && from < first {
                    return Err(invalid_input(format!(
                        "replica {replica}: cannot truncate at {from}, the log starts at {first}"
                    )));
                }
                Ok(self.entries.range(from..).next().is_some())
            }
            LogOp::Purge(through, _) => Ok(self.purged.as_ref().is_none_or(|(purged, _)| purged < through)),
            LogOp::Vote(_) | LogOp::Committed(_) | LogOp::Remove => Ok(true),
        }
    }

    fn apply(&mut self, op: &LogOp) {
        match op {
            LogOp::Append(records) => {
                self.entries
                    .extend(records.iter().map(|record| (record.index, record.data.clone())));
            }
            LogOp::Vote(vote) => self.vote = Some(vote.clone()),
            LogOp::Committed(committed) => self.committed = Some(committed.clone()),
            LogOp::Truncate(last) => drop(self.entries.split_off(&last.map_or(0, |last| last + 1))),
            LogOp::Purge(through, id) => {
                self.entries = self.entries.split_off(&(through + 1));
                self.purged = Some((*through, id.clone()));
            }
            LogOp::Remove => *self = LogImage::default(),
        }
    }

    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.vote.is_none() && self.committed.is_none() && self.purged.is_none()
    }
}

fn apply_write(images: &mut LogImages, write: &LogWrite) {
    for (replica, op) in write {
        images.entry(*replica).or_default().apply(op);
    }
}

impl LogDisk {
    fn persist(&mut self, write: LogWrite) {
        if write.is_empty() {
            return;
        }
        apply_write(&mut self.synced, &write);
        self.sequence += 1;
        self.tail.writes.push_back(write);
        if self.tail.writes.len() > MemoryDisk::MAX_LOST_WRITES
            && let Some(oldest) = self.tail.writes.pop_front()
        {
            apply_write(&mut self.tail.before, &oldest);
        }
    }

    /// Undoes the last synced writes. Nothing may be unsynced.
    pub(super) fn lose_tail(&mut self, writes: usize) {
        let lost = writes.min(self.tail.writes.len());
        self.tail.writes.truncate(self.tail.writes.len() - lost);
        self.sequence -= lost as u64;
        self.synced = self.tail.before.clone();
        for write in &self.tail.writes {
            apply_write(&mut self.synced, write);
        }
        self.current = self.synced.clone();
        self.has_lost_tail = true;
    }

    /// Returns a log with the synced contents of this one.
    pub(super) fn copy(&self) -> LogDisk {
        LogDisk {
            synced: self.synced.clone(),
            tail: self.tail.clone(),
            current: self.synced.clone(),
            unsynced: VecDeque::new(),
            corrupt_entries: self.corrupt_entries.clone(),
            stats: LogStats::default(),
            ..*self
        }
    }

    /// Applies `op` and queues it for the next sync. Returns `false` if it is a no-op and needs no sync.
    fn enqueue(
        &mut self,
        replica: ReplicaId,
        op: LogOp,
        done: &mut Option<WriteCallback>,
    ) -> io::Result<bool> {
        let image = self.current.entry(replica).or_default();
        if !image.validate(replica, &op)? {
            return Ok(false);
        }
        if let LogOp::Append(records) = &op {
            self.stats.bytes += records.iter().map(|record| record.data.len() as u64).sum::<u64>();
        }
        // Entries that later replace the removed ones must not inherit their corruption.
        match &op {
            LogOp::Truncate(last) => self
                .corrupt_entries
                .retain(|(owner, index)| *owner != replica || last.is_some_and(|last| *index <= last)),
            LogOp::Remove => self.corrupt_entries.retain(|(owner, _)| *owner != replica),
            LogOp::Append(_) | LogOp::Vote(_) | LogOp::Committed(_) | LogOp::Purge(..) => {}
        }
        image.apply(&op);
        self.unsynced.push_back((replica, op, done.take()));
        Ok(true)
    }

    fn image_of(&self, replica: ReplicaId, synced: bool) -> Option<&LogImage> {
        let images = if synced { &self.synced } else { &self.current };
        images.get(&replica)
    }

    pub(super) fn entry(&self, replica: ReplicaId, index: u64, synced: bool) -> Option<Bytes> {
        self.image_of(replica, synced)?.entries.get(&index).cloned()
    }

    pub(super) fn purged(&self, replica: ReplicaId, synced: bool) -> u64 {
        let image = self.image_of(replica, synced);
        let purged = image.and_then(|image| image.purged.as_ref());
        purged.map_or(0, |(index, _)| *index)
    }

    /// Syncs all operations, or discards them if `succeeds` is false. Returns the callbacks to run.
    pub(super) fn sync(&mut self, succeeds: bool) -> Vec<WriteCallback> {
        // Committed log ids alone do not trigger a sync.
        if !self.unsynced.iter().any(|(_, _, done)| done.is_some()) {
            return Vec::new();
        }
        self.stats.syncs += 1;
        self.stats.operations += self.unsynced.len() as u64;
        let mut callbacks = Vec::new();
        let mut write = Vec::new();
        for (replica, op, done) in self.unsynced.drain(..) {
            write.push((replica, op));
            callbacks.extend(done);
        }
        if succeeds {
            self.persist(write);
        }
        callbacks
    }

    /// Returns the callbacks that will never run, so that the caller can drop them outside the lock.
    pub(super) fn crash(&mut self, choose: Chooser<'_>) -> Vec<WriteCallback> {
        let mut lost: Vec<_> = self.unsynced.drain(..).collect();
        let count = lost.len();
        let kept = choose(count + 1);
        assert!(kept <= count, "choose(n) must return less than n");
        let survivors = lost[..kept].iter().map(|(replica, op, _)| (*replica, op.clone()));
        let mut write: LogWrite = survivors.collect();
        if let Some((replica, LogOp::Append(records), _)) = lost.get(kept) {
            let torn = choose(records.len());
            write.push((*replica, LogOp::Append(records[..torn].to_vec())));
        }
        self.persist(write);
        self.current = self.synced.clone();
        self.stats = LogStats::default();
        lost.iter_mut().filter_map(|(_, _, done)| done.take()).collect()
    }
}

/// A log store that is valid for one boot.
pub(super) struct MemoryLog {
    pub(super) disk: Arc<MemoryDisk>,
    pub(super) boot: u64,
}

impl MemoryLog {
    fn submit(&self, replica: ReplicaId, op: LogOp, done: WriteCallback) {
        let mut done = Some(done);
        let enqueued = self.disk.with(self.boot, |disk| match disk.failed.clone() {
            Some(failed) => Err(io::Error::other(failed)),
            None => disk.log.enqueue(replica, op, &mut done),
        });
        match (enqueued, done) {
            (Ok(true), _) => self.disk.sync_unless_held(),
            (Ok(false), Some(done)) => self.disk.complete(done, None),
            (Err(error), Some(done)) => done(Err(error)),
            (Ok(false) | Err(_), None) => {}
        }
    }

    fn image<T>(&self, replica: ReplicaId, read: impl FnOnce(&LogImage) -> T) -> io::Result<T> {
        let empty = LogImage::default();
        self.disk.with(self.boot, |disk| {
            disk.read_error()?;
            Ok(read(disk.log.current.get(&replica).unwrap_or(&empty)))
        })
    }

    fn check_corruption(&self, replica: ReplicaId, records: &[LogRecord]) -> io::Result<()> {
        self.disk.with(self.boot, |disk| {
            match records
                .iter()
                .find(|record| disk.log.corrupt_entries.contains(&(replica, record.index)))
            {
                Some(LogRecord { index, .. }) => Err(corrupt(format!(
                    "in-memory log: entry {index} of replica {replica} fails its checksum"
                ))),
                None => Ok(()),
            }
        })
    }
}

impl LogStore for MemoryLog {
    fn append(&self, replica: ReplicaId, records: Vec<LogRecord>, done: WriteCallback) {
        self.submit(replica, LogOp::Append(records), done);
    }

    fn save_vote(&self, replica: ReplicaId, vote: Bytes, done: WriteCallback) {
        self.submit(replica, LogOp::Vote(vote), done);
    }

    fn save_committed(&self, replica: ReplicaId, committed: Bytes) {
        let saved = self.disk.with(self.boot, |disk| {
            // The new committed log id supersedes any that is still unsynced.
            disk.log
                .unsynced
                .retain(|(other, op, _)| *other != replica || !matches!(op, LogOp::Committed(_)));
            disk.log.enqueue(replica, LogOp::Committed(committed), &mut None)
        });
        drop(saved); // Fails only after a crash, when the write is lost anyway.
    }

    fn truncate_after(&self, replica: ReplicaId, last: Option<u64>, done: WriteCallback) {
        self.submit(replica, LogOp::Truncate(last), done);
    }

    fn purge(&self, replica: ReplicaId, through: u64, id: Bytes, done: WriteCallback) {
        self.submit(replica, LogOp::Purge(through, id), done);
    }

    fn remove(&self, replica: ReplicaId, done: WriteCallback) {
        self.submit(replica, LogOp::Remove, done);
    }

    fn read(&self, replica: ReplicaId, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<LogRecord>> {
        let records = self.image(replica, |image| {
            let mut records: Vec<LogRecord> = Vec::new();
            let mut bytes = 0;
            if range.is_empty() {
                return records;
            }
            for (index, data) in image.entries.range(range) {
                if !records.is_empty() && bytes + data.len() > max_bytes {
                    break;
                }
                bytes += data.len();
                records.push(LogRecord {
                    index: *index,
                    data: data.clone(),
                });
            }
            records
        })?;
        self.check_corruption(replica, &records)?;
        Ok(records)
    }

    fn state(&self, replica: ReplicaId) -> io::Result<LogState> {
        let record = |(index, data): (&u64, &Bytes)| LogRecord {
            index: *index,
            data: data.clone(),
        };
        let state = self.image(replica, |image| LogState {
            first: image.entries.first_key_value().map(record),
            last: image.entries.last_key_value().map(record),
            purged: image.purged.clone(),
            vote: image.vote.clone(),
            committed: image.committed.clone(),
        })?;
        for record in state.first.iter().chain(&state.last) {
            self.check_corruption(replica, std::slice::from_ref(record))?;
        }
        Ok(state)
    }

    fn replicas(&self) -> io::Result<Vec<ReplicaId>> {
        self.disk.with(self.boot, |disk| {
            let images = disk.log.current.iter();
            Ok(images
                .filter(|(_, image)| !image.is_empty())
                .map(|(replica, _)| *replica)
                .collect())
        })
    }

    fn size_bytes(&self, replica: ReplicaId) -> u64 {
        let size = self.image(replica, |image| {
            image.entries.values().map(|data| data.len() as u64).sum()
        });
        size.unwrap_or(0)
    }

    fn stats(&self) -> LogStats {
        self.disk
            .with(self.boot, |disk| Ok(disk.log.stats))
            .unwrap_or_default()
    }

    fn sequence(&self) -> u64 {
        self.disk.with_any_boot(|disk| disk.log.sequence)
    }

    fn has_lost_tail(&self) -> bool {
        self.disk.with_any_boot(|disk| disk.log.has_lost_tail)
    }

    fn forget_lost_tail(&self) -> io::Result<()> {
        self.disk.with(self.boot, |disk| {
            disk.log.has_lost_tail = false;
            Ok(())
        })
    }
}
