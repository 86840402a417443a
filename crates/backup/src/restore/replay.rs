//! Brings one partition's records to a point in time: downloads its snapshot, and applies the archived log to it.
//!
//! The log ends before the first entry that is stamped later. Stamps respect causality (see `raft`'s cluster clock), so
//! the partitions agree with each other and with the cluster map when they are all cut at one time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use env::Blocking;
use futures::future::try_join_all;
use machine::record::state;
use machine::{ApplyError, Batch, LogPosition, Outcome, View, ViewError};
use node::Core;
use prost::Message;
use proto::peer;
use repository::log_archive::{ListedSegment, Segment};
use repository::{Cause, Error, Permits, QueuePosition};
use storage::{IncomingCheckpoint, ScratchState};
use types::{PartitionId, limits};

use super::partition::CountingSink;
use super::{RestoreError, RestoreSource};
use crate::snapshotter::verify_download;

/// Number of segments that are downloaded together, and held in memory.
const SEGMENT_CONCURRENCY: usize = 8;

/// Where snapshots are downloaded and changed.
#[derive(Clone)]
pub(crate) struct Workspace {
    /// Creates a staging area. Blocks.
    pub(crate) receive: Arc<dyn Fn() -> io::Result<Box<dyn IncomingCheckpoint>> + Send + Sync>,
    /// Fails if this many more bytes must not be written, for example because the disk is nearly full.
    pub(crate) check: Arc<dyn Fn(u64) -> io::Result<()> + Send + Sync>,
    pub(crate) blocking: Blocking,
    /// Each request takes one.
    pub(crate) permits: Permits,
    /// Counts the bytes downloaded.
    pub(crate) fetched: Arc<AtomicU64>,
}

/// Returns a running node's free space, if that is at least twice `size_bytes`.
pub(super) fn check_space(core: &Core, size_bytes: u64) -> Result<u64, RestoreError> {
    let free_bytes = core.disk_guard().free_bytes();
    if core.disk_guard().is_full() || free_bytes / 2 < size_bytes {
        return Err(RestoreError::InsufficientSpace {
            needed_bytes: size_bytes.saturating_mul(2),
            free_bytes,
        });
    }
    Ok(free_bytes)
}

/// Follows a replay, and may end it early.
pub(super) trait Observer: Send + 'static {
    /// Given the outcome of a whole batch, returns the number of its commands after which the replay ends, if it does.
    fn last_command(&mut self, _batch: &Batch, _outcome: &Outcome) -> Option<usize> {
        None
    }

    /// Called after a batch has been applied.
    fn applied(&mut self, _view: &dyn View, _batch: &Batch, _outcome: &Outcome) -> Result<(), ViewError> {
        Ok(())
    }
}

impl Observer for () {}

/// A replay in progress.
pub(super) struct Replay<O> {
    pub(super) records: Box<dyn ScratchState>,
    pub(super) observer: O,
    /// The last entry that was applied.
    pub(super) last: Option<peer::LogId>,
    /// The index up to which the records include the log.
    index: u64,
    until_ms: u64,
    has_ended: bool,
}

impl Workspace {
    /// A workspace on the data disk of a running node, for a snapshot of this size.
    pub(crate) fn on_node(core: &Core, permits: Permits, size_bytes: u64) -> Result<Workspace, RestoreError> {
        let free_bytes = check_space(core, size_bytes)?;
        let partition = PartitionId::META;
        let replica = core.replica(partition).ok_or_else(|| RestoreError::Disk {
            partition,
            source: io::Error::other("this node has not opened its meta replica yet"),
        })?;
        let store = replica.store();
        let disk_guard = core.disk_guard().clone();
        let check = move |needed_bytes: u64| {
            // Stop well before clients' writes would be rejected.
            if disk_guard.is_full() || disk_guard.free_bytes().saturating_sub(needed_bytes) < free_bytes / 4 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(())
        };
        Ok(Workspace {
            receive: Arc::new(move || store.receive()),
            check: Arc::new(check),
            blocking: core.env().blocking,
            permits,
            fetched: Arc::default(),
        })
    }

    /// Downloads and verifies a partition's snapshot. The records are empty if the set has none.
    pub(super) async fn open(
        &self,
        source: &RestoreSource,
        partition: PartitionId,
    ) -> Result<Box<dyn ScratchState>, RestoreError> {
        let disk = |source| RestoreError::Disk { partition, source };
        let receive = self.receive.clone();
        let incoming = self
            .blocking
            .run(move || receive())
            .await
            .flatten()
            .map_err(disk)?;
        let Some(&(id, ref listed)) = source.snapshot(partition) else {
            return self
                .blocking
                .run(|| incoming.into_scratch())
                .await
                .flatten()
                .map_err(disk);
        };
        (self.check)(listed.size_bytes()).map_err(disk)?;
        let sink = CountingSink {
            incoming,
            fetched: self.fetched.clone(),
            failed: Arc::default(),
        };
        let (mut incoming, manifest) = sink.download(source, id, &self.permits).await?;
        let opened = self.blocking.run(move || {
            verify_download(&mut *incoming, &manifest)?;
            incoming.into_scratch()
        });
        opened
            .await
            .flatten()
            .map_err(|error| source.classify_open_error(id, error))
    }

    /// Returns a partition's records at the source's time, or as in its set if it has none.
    pub(super) async fn load(
        &self,
        source: &RestoreSource,
        partition: PartitionId,
    ) -> Result<Box<dyn ScratchState>, RestoreError> {
        let records = self.open(source, partition).await?;
        Ok(self.replay(source, partition, records, ()).await?.records)
    }

    /// Applies the archived log to the records of a partition's snapshot, up to the source's time if it has one.
    pub(super) async fn replay<O: Observer>(
        &self,
        source: &RestoreSource,
        partition: PartitionId,
        records: Box<dyn ScratchState>,
        observer: O,
    ) -> Result<Replay<O>, RestoreError> {
        let segments = source.segments(partition)?;
        let until_ms = source.time_ms().unwrap_or(0);
        self.replay_segments(source, partition, records, observer, &segments, until_ms)
            .await
    }

    /// Applies the entries of `segments` that follow the partition's snapshot, up to a time.
    pub(super) async fn replay_segments<O: Observer>(
        &self,
        source: &RestoreSource,
        partition: PartitionId,
        records: Box<dyn ScratchState>,
        observer: O,
        segments: &[ListedSegment],
        until_ms: u64,
    ) -> Result<Replay<O>, RestoreError> {
        let mut replay = Replay {
            records,
            observer,
            last: None,
            index: source.snapshot(partition).map_or(0, |(id, _)| id.index),
            until_ms,
            has_ended: false,
        };
        let disk = |source| RestoreError::Disk { partition, source };
        for listed in segments.chunks(SEGMENT_CONCURRENCY) {
            (self.check)(listed.iter().map(|segment| segment.size_bytes).sum()).map_err(disk)?;
            let downloads = listed
                .iter()
                .map(|listed| self.download(source, partition, *listed));
            let segments = try_join_all(downloads.collect::<Vec<_>>()).await?;
            let applied = self.blocking.run(move || {
                let result = segments
                    .iter()
                    .try_for_each(|(last, segment)| replay.apply_segment(*last, segment));
                result.map(|()| replay)
            });
            replay = applied.await.flatten().map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => RestoreError::Archive(Error::new(
                    "replay partition",
                    partition,
                    Cause::Corrupt(error.to_string()),
                )),
                _ => disk(error),
            })?;
            if replay.has_ended {
                break;
            }
        }
        Ok(replay)
    }

    /// Returns a segment with the index of its last entry.
    async fn download(
        &self,
        source: &RestoreSource,
        partition: PartitionId,
        listed: ListedSegment,
    ) -> Result<(u64, Segment), RestoreError> {
        let position = QueuePosition {
            number: u64::from(limits::PARTITIONS),
            ..QueuePosition::FIRST
        };
        let _permit = self.permits.acquire(position).await;
        let segment = source.repository().segment(partition, listed.id).await;
        let segment = segment.map_err(|error| match error.cause {
            Cause::Missing | Cause::Corrupt(_) | Cause::Format { .. } => RestoreError::Archive(error),
            _ => RestoreError::Repository(error),
        })?;
        self.fetched.fetch_add(listed.size_bytes, Ordering::Relaxed);
        Ok((listed.id.last, segment))
    }
}

fn invalid_data(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn view_error(error: ViewError) -> io::Error {
    if error.is_io() {
        io::Error::other(error)
    } else {
        invalid_data(error)
    }
}

impl<O: Observer> Replay<O> {
    fn apply_segment(&mut self, last: u64, segment: &Segment) -> io::Result<()> {
        let start = self.index;
        for entry in segment.batches.iter().filter(|entry| entry.index > start) {
            let batch = Batch::decode(entry.batch.clone()).map_err(invalid_data)?;
            self.has_ended |= batch.wall_ms > self.until_ms;
            if self.has_ended {
                return Ok(());
            }
            let id = peer::LogId {
                term: entry.term,
                replica: entry.leader,
                index: entry.index,
            };
            self.apply_batch(id, batch)?;
        }
        if self.has_ended || last < start {
            return Ok(());
        }
        self.index = last;
        let digest = state::read(&*self.records).map_err(view_error)?.digest();
        if !segment.state_hash.is_empty() && segment.state_hash != digest.to_be_bytes()[..] {
            return Err(invalid_data(format!(
                "the state at log index {last} does not match its archived hash"
            )));
        }
        Ok(())
    }

    fn apply_batch(&mut self, id: peer::LogId, mut batch: Batch) -> io::Result<()> {
        let position = LogPosition {
            term: id.term,
            index: id.index,
        };
        let apply = |batch: &Batch| {
            let outcome = state_machine::MACHINE.apply_watched(&*self.records, position, batch, &|_| false);
            outcome.map_err(|error| match error {
                ApplyError::View(error) => view_error(error),
                unsupported @ ApplyError::Unsupported(_) => invalid_data(unsupported),
            })
        };
        let mut outcome = apply(&batch)?;
        if let Some(commands) = self.observer.last_command(&batch, &outcome) {
            batch.commands.truncate(commands);
            outcome = apply(&batch)?;
            self.has_ended = true;
        }
        self.records.commit(&outcome.changes)?;
        self.last = Some(id);
        self.observer
            .applied(&*self.records, &batch, &outcome)
            .map_err(view_error)
    }
}
