//! openraft's state machine: applies committed entries, responds to their proposers, and creates and installs
//! checkpoints.
//!
//! The state is persistent, so building a Raft snapshot only flushes it, which is all that a log purge needs.
//! A checkpoint is created only when a lagging replica needs one.
//!
//! Invariants: no entry is skipped or applied unless fully understood, and no response precedes its commit.

mod applier;
mod meter;
mod progress;

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use env::Blocking;
use futures::{Stream, StreamExt};
use machine::Outcome;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use storage::{AppliedPosition, Checkpoint, PartitionStore};
use types::PartitionId;
use types::limits::{APPLY_YIELD_BYTES, BULK_CHUNK_BYTES};

use self::applier::Applier;
use crate::convert::{decode_applied, log_id_bytes, stored_membership_bytes};
use crate::listener::ApplyListener;
use crate::offers::SnapshotOffers;
use crate::storage_errors::StorageErrorHandler;
use crate::types::{
    Entry, LogId, Payload, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, TypeConfig,
};

pub use progress::{ApplyProgress, ReplicaStopped};

/// The last checkpoint, which may still be in use, and its log id.
type CachedCheckpoint = Option<(LogId, Weak<dyn Checkpoint>)>;

/// The state machine of one replica.
pub struct StateMachine {
    partition: PartitionId,
    store: Arc<dyn PartitionStore>,
    listener: Arc<dyn ApplyListener>,
    progress: Arc<ApplyProgress>,
    errors: Arc<StorageErrorHandler>,
    applier: Arc<Applier>,
    /// The applied membership, encoded as it is stored with each commit.
    membership: Bytes,
    /// The log id up to which the state is known to be flushed. Shared with the snapshot builders.
    flushed: Arc<Mutex<Option<LogId>>>,
    cached: CachedCheckpoint,
    offers: Option<Arc<SnapshotOffers>>,
    blocking: Blocking,
}

impl StateMachine {
    /// Opens the state machine at the applied position of `store`.
    pub fn open(
        machine: machine::Machine,
        partition: PartitionId,
        store: Arc<dyn PartitionStore>,
        listener: Arc<dyn ApplyListener>,
        progress: Arc<ApplyProgress>,
        errors: Arc<StorageErrorHandler>,
        blocking: Blocking,
    ) -> io::Result<Self> {
        let applier = Arc::new(Applier {
            machine,
            partition,
            replica: errors.replica(),
            store: store.clone(),
            listener: listener.clone(),
            progress: progress.clone(),
        });
        let mut this = StateMachine {
            applier,
            partition,
            store,
            listener,
            progress,
            errors,
            membership: stored_membership_bytes(&StoredMembership::default()),
            flushed: Arc::default(),
            cached: None,
            offers: None,
            blocking,
        };
        this.reload()?;
        Ok(this)
    }

    /// Makes the state machine prefer repository snapshots to local checkpoints.
    pub(crate) fn with_offers(self, offers: Arc<SnapshotOffers>) -> Self {
        let offers = Some(offers);
        StateMachine { offers, ..self }
    }

    fn reload(&mut self) -> io::Result<Option<LogId>> {
        let Some(applied) = self.store.applied()? else {
            return Ok(None);
        };
        let (log_id, membership) = decode_applied(&applied)?;
        self.membership = stored_membership_bytes(&membership);
        let clock_ms = machine::record::state::read(&*self.store.latest())
            .map_err(view_error)?
            .clock_ms;
        self.progress.advance_clock(clock_ms);
        self.progress.advance(&log_id);
        Ok(Some(log_id))
    }

    /// Applies one entry. Returns its outcome and its cost, in bytes of an equally expensive batch.
    async fn apply_entry(&mut self, entry: Entry) -> io::Result<(Arc<Outcome>, usize)> {
        let log_id = entry.log_id;
        if let Payload::Membership(membership) = &entry.payload {
            self.membership =
                stored_membership_bytes(&StoredMembership::new(Some(log_id), membership.clone()));
        }
        let position = AppliedPosition {
            log_id: log_id_bytes(&log_id),
            membership: self.membership.clone(),
        };
        let applied = match entry.payload {
            Payload::Normal(data) => {
                let apply = self.applier.apply(log_id, data, position, self.blocking);
                self.progress.timed(apply).await?
            }
            Payload::Blank | Payload::Membership(_) => {
                (self.applier.commit(&log_id, Outcome::default(), &position)?, 0)
            }
        };
        self.progress.advance(&log_id);
        Ok(applied)
    }

    async fn apply_all<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut since_yield = 0;
        // Yield so that the leader's next entry is sent first and syncs while this one is applied.
        tokio::task::yield_now().await;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let (outcome, cost_bytes) = self.apply_entry(entry).await?;
            since_yield += cost_bytes;
            if let Some(responder) = responder {
                responder.send(outcome);
            }
            if since_yield >= APPLY_YIELD_BYTES {
                since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns a checkpoint at least as new as the last flush, reusing one that is already being sent.
    async fn checkpoint(&mut self) -> io::Result<(LogId, StoredMembership, Arc<dyn Checkpoint>)> {
        let flushed = *self.flushed.lock();
        if let Some((log_id, weak)) = &self.cached
            && Some(*log_id) >= flushed
            && let Some(checkpoint) = weak.upgrade()
        {
            let (log_id, membership) = decode_applied(&checkpoint.applied())?;
            return Ok((log_id, membership, checkpoint));
        }
        let store = self.store.clone();
        let checkpoint = self.blocking.run(move || store.checkpoint()).await??;
        let (log_id, membership) = decode_applied(&checkpoint.applied())?;
        self.cached = Some((log_id, Arc::downgrade(&checkpoint)));
        Ok((log_id, membership, checkpoint))
    }

    async fn install(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let store = self.store.clone();
        let installing = self.blocking.run(move || {
            let incoming = match snapshot {
                SnapshotData::Received(incoming) => incoming,
                SnapshotData::Local(checkpoint) => {
                    let mut incoming = store.receive()?;
                    copy(&*checkpoint, &mut *incoming)?;
                    incoming
                }
                SnapshotData::Flushed | SnapshotData::Repository(_) => {
                    return Err(io::Error::other("the snapshot has no data to install"));
                }
            };
            store.install(incoming)
        });
        installing.await??;
        self.cached = None;
        *self.progress.space_usage.lock() = None;
        let installed = self.reload()?;
        if installed != meta.last_log_id {
            let text = format!(
                "installed snapshot is at {installed:?}, expected {:?}",
                meta.last_log_id
            );
            return Err(io::Error::other(text));
        }
        *self.flushed.lock() = installed;
        self.listener.installed(self.partition);
        Ok(())
    }

    /// The snapshot to send to a lagging replica. Returns `None` while the group is starting.
    async fn current(&mut self) -> io::Result<Option<Snapshot>> {
        // At startup there is no receiver for a checkpoint, and openraft falls back to a flush.
        if !self.progress.is_serving() || self.store.applied()?.is_none() {
            return Ok(None);
        }
        if let Some(offers) = self.offers.clone()
            && let Some(offered) = self.blocking.run(move || offers.current()).await?
        {
            return Ok(Some(offered));
        }
        let (log_id, last_membership, checkpoint) = self.checkpoint().await?;
        Ok(Some(Snapshot {
            meta: SnapshotMeta {
                last_log_id: Some(log_id),
                last_membership,
            },
            snapshot: SnapshotData::Local(checkpoint),
        }))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Flusher;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let stored = self.store.applied().and_then(|applied| match applied {
            Some(applied) => {
                let (log_id, membership) = decode_applied(&applied)?;
                Ok((Some(log_id), membership))
            }
            None => Ok((None, StoredMembership::default())),
        });
        self.errors.check("read the applied log id", stored)
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let applied = self.apply_all(entries).await;
        self.errors.check("apply entries", applied)
    }

    async fn get_snapshot_builder(&mut self) -> Flusher {
        Flusher {
            store: self.store.clone(),
            flushed: self.flushed.clone(),
            errors: self.errors.clone(),
            blocking: self.blocking,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let installed = self.install(meta, snapshot).await;
        self.errors.check("install a checkpoint", installed)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let frozen = self.current().await;
        self.errors.check("create a checkpoint", frozen)
    }
}

/// The snapshot builder. It flushes the state, after which the entries applied before can be purged.
pub struct Flusher {
    store: Arc<dyn PartitionStore>,
    flushed: Arc<Mutex<Option<LogId>>>,
    errors: Arc<StorageErrorHandler>,
    blocking: Blocking,
}

impl Flusher {
    async fn flush(&mut self) -> io::Result<Snapshot> {
        let store = self.store.clone();
        let flushing = self.blocking.run(move || {
            // Read the position first: commits made during the flush may not be included in it.
            let applied = store.applied()?;
            store.flush()?;
            io::Result::Ok(applied)
        });
        let applied = flushing.await??;
        let meta = match applied {
            Some(applied) => meta_of(&applied)?,
            None => SnapshotMeta::default(),
        };
        let mut flushed = self.flushed.lock();
        *flushed = (*flushed).max(meta.last_log_id);
        Ok(Snapshot {
            meta,
            snapshot: SnapshotData::Flushed,
        })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Flusher {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let flushed = self.flush().await;
        self.errors.check("flush the state", flushed)
    }
}

/// The snapshot metadata of a state at position `applied`.
pub fn meta_of(applied: &AppliedPosition) -> io::Result<SnapshotMeta> {
    let (log_id, last_membership) = decode_applied(applied)?;
    Ok(SnapshotMeta {
        last_log_id: Some(log_id),
        last_membership,
    })
}

fn copy(checkpoint: &dyn Checkpoint, incoming: &mut dyn storage::IncomingCheckpoint) -> io::Result<()> {
    for file in checkpoint.files() {
        let mut offset = 0;
        // An empty file is written once so that it is created.
        loop {
            let chunk = checkpoint.read(&file.name, offset, BULK_CHUNK_BYTES)?;
            if chunk.is_empty() && offset > 0 {
                break;
            }
            incoming.write(&file.name, offset, &chunk)?;
            if chunk.is_empty() {
                break;
            }
            offset += chunk.len() as u64;
        }
    }
    incoming.finish().map(drop)
}

fn view_error(error: machine::ViewError) -> io::Error {
    if error.is_corruption() {
        io::Error::new(io::ErrorKind::InvalidData, error)
    } else {
        io::Error::other(error)
    }
}
