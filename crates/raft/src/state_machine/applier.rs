//! Applies one batch, on the runtime if it is cheap and on a blocking thread if it is not.
//!
//! All groups of a node share the runtime, so a long apply there would delay the writes and heartbeats of
//! every partition. A batch's size says nothing about its cost: a few bytes can delete a whole namespace.
//! Moving every batch to another thread would add two wake-ups to each write. A batch therefore starts on the
//! runtime under a [`Meter`]. If it reads too much, it is abandoned and applied again on a blocking thread.
//! That is safe because `Machine::apply` only reads, and the result is the same wherever it runs.

use std::io;
use std::sync::Arc;

use env::Blocking;
use machine::view::ApplyError;
use machine::{Batch, LogPosition, Machine, Outcome, View};
use prost::Message;
use storage::{AppliedPosition, PartitionStore};
use types::injected_bug::{self, InjectedBug};
use types::{PartitionId, ReplicaId};

use super::meter::Meter;
use super::progress::ApplyProgress;
use super::view_error;
use crate::listener::ApplyListener;
use crate::types::{EncodedBatch, LogId};

/// Applies the batches of one replica, one at a time.
pub(super) struct Applier {
    pub(super) machine: Machine,
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
    pub(super) store: Arc<dyn PartitionStore>,
    pub(super) listener: Arc<dyn ApplyListener>,
    pub(super) progress: Arc<ApplyProgress>,
}

impl Applier {
    /// Applies and commits a batch. Returns at least the replies of its outcome, and the work that was done on
    /// the runtime, in bytes of an equally expensive batch.
    pub(super) async fn apply(
        self: &Arc<Self>,
        log_id: LogId,
        data: EncodedBatch,
        position: AppliedPosition,
        blocking: Blocking,
    ) -> io::Result<(Arc<Outcome>, usize)> {
        let size_bytes = data.0.len();
        let batch = Batch::decode(data.0)
            .map_err(|error| unsupported(&log_id, &format!("cannot be decoded: {error}")))?;
        {
            let view = self.store.latest();
            let meter = Meter::new(&*view, &self.progress);
            let outcome = self.execute(&meter, &log_id, &batch);
            if !meter.is_exhausted() {
                let cost_bytes = size_bytes.max(meter.cost_bytes());
                return Ok((self.commit(&log_id, outcome?, &position)?, cost_bytes));
            }
        }
        let applier = self.clone();
        self.progress.set_slow_apply(true);
        let applied = blocking.run(move || {
            let outcome = applier.execute(&*applier.store.latest(), &log_id, &batch)?;
            let outcome = applier.commit(&log_id, outcome, &position)?;
            // Freeing a large outcome is slow too, so do it here.
            let replies = Arc::unwrap_or_clone(outcome).replies;
            io::Result::Ok(Outcome {
                replies,
                ..Outcome::default()
            })
        });
        let outcome = applied.await;
        self.progress.set_slow_apply(false);
        Ok((Arc::new(outcome??), 0))
    }

    fn execute(&self, view: &dyn View, log_id: &LogId, batch: &Batch) -> io::Result<Outcome> {
        let position = LogPosition {
            term: log_id.leader_id.term,
            index: log_id.index,
        };
        let is_watched = |namespace| self.listener.is_watched(self.partition, namespace);
        let mut outcome = match self.machine.apply_watched(view, position, batch, &is_watched) {
            Ok(outcome) => outcome,
            // Skipping an unsupported entry would make this replica diverge.
            Err(ApplyError::Unsupported(text)) => {
                return Err(unsupported(log_id, &format!("needs a newer version: {text}")));
            }
            Err(ApplyError::View(error)) => return Err(view_error(error)),
        };
        assert_eq!(outcome.replies.len(), batch.commands.len(), "a reply per command");
        if injected_bug::is_enabled(InjectedBug::ReplicaDiffers)
            && self.partition.0 > 0
            && log_id.index % 97 == self.replica.0 % 3
        {
            outcome.changes.pop();
        }
        self.store.allow_format(batch.format);
        self.progress.advance_clock(batch.clock_ms);
        Ok(outcome)
    }

    /// Commits an outcome atomically with the applied position, and notifies the listener.
    pub(super) fn commit(
        &self,
        log_id: &LogId,
        outcome: Outcome,
        position: &AppliedPosition,
    ) -> io::Result<Arc<Outcome>> {
        if injected_bug::is_enabled(InjectedBug::AppliedApart) {
            let before = self.store.applied()?.unwrap_or_else(|| position.clone());
            self.store.commit(&outcome.changes, &before)?;
        }
        self.store.commit(&outcome.changes, position)?;
        let outcome = Arc::new(outcome);
        self.listener.applied(self.partition, log_id.index, &outcome);
        Ok(outcome)
    }
}

/// The error for an entry that only another version can read. This is not corruption.
fn unsupported(log_id: &LogId, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, format!("entry {log_id} {reason}"))
}
