//! One attempt to move slots, which the source's leader runs from start to end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::ViewError;
use machine::command::{TransferBegin, TransferFill, TransferStep};
use machine::outcome::{Empty, RefusalKind};
use machine::record::meta::{
    AbortAttempt, ClusterMap, CommitAttempt, MoveChange, MoveState, SlotMove, StartAttempt,
};
use machine::record::snapshot;
use machine::transfer::{BaseHash, SlotCopy, verification};
use node::meta::allocated;
use node::{Core, RecentWrites, ServerError};
use planner::placement::is_converged;
use planner::zones::VoterTargets;
use proto::peer::NodeReport;
use tokio::time::{Instant, sleep, timeout};
use types::limits::{MOVE_BACKLOG_BYTES, REPLICATION_FACTOR};
use types::{NodeId, PartitionId};

use super::changes::Subscription;
use super::{Mover, abort, propose_change, propose_step};
use crate::observed;

/// Interval at which an attempt checks a condition that it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new partition may take to get its replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long slots may be frozen before the commit. It leaves time to thaw them before waiting requests time out.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// A copy is given up once it has sent this many times the slots' initial size, plus the allowance.
const MAX_COPIES: u64 = 4;
const COPY_ALLOWANCE_BYTES: u64 = 256 << 20;
/// A copy is throttled until it has sent this many times the slots' initial size, or its backlog has reached this size.
const MAX_THROTTLED_COPIES: u64 = 2;
const MAX_THROTTLED_BACKLOG_BYTES: usize = MOVE_BACKLOG_BYTES / 16;
/// The longest pause after a throttled step.
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// Delay before a step is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a step is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The slots are frozen once a step has caught up with their writers, or when that has not happened for this long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an attempt is aborted.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(transparent)]
    Read(#[from] ViewError),
    #[error("failed to read the source: {0}")]
    Task(#[from] std::io::Error),
    #[error("the source's leader changed")]
    Deposed,
    #[error("the attempt was ended in the cluster map")]
    Ended,
    #[error("partition {0} did not get all its replicas; see `holdfast partition show {0}`")]
    Unreplicated(PartitionId),
    #[error("the slots are written faster than they can be copied")]
    Outrun,
    #[error("the end of the copy took too long while clients were waiting")]
    Slow,
}

struct Attempt<'a> {
    mover: &'a Mover,
    core: &'a Arc<Core>,
    entry: SlotMove,
    source: PartitionId,
    target: PartitionId,
    epoch: u64,
    /// Number of `Fill` steps so far.
    steps: u64,
    copied_bytes: u64,
    writes: RecentWrites,
}

/// Starts an attempt of a pending move, and commits or aborts it.
pub(super) async fn run(mover: &Mover, entry: SlotMove) -> Result<(), ServerError> {
    let core = &mover.core;
    if entry.target == 0 && is_taking_set(core)? {
        return Ok(());
    }
    let start = StartAttempt {
        id: entry.id,
        founder: core.node_id().0,
    };
    let started = allocated(propose_change(core, MoveChange::Start(start)).await?)?;
    let mut attempt = Attempt {
        mover,
        core,
        source: PartitionId(entry.source),
        target: PartitionId(started.generation as u32),
        epoch: started.id,
        entry,
        steps: 0,
        copied_bytes: 0,
        writes: RecentWrites::default(),
    };
    match attempt.run().await {
        Ok(()) | Err(AttemptError::Ended) => Ok(()),
        Err(error) => {
            let request = AbortAttempt {
                epoch: attempt.epoch,
                error: error.to_string(),
                replaces_target: matches!(error, AttemptError::Unreplicated(_)),
            };
            abort(mover, request).await
        }
    }
}

/// Whether a partition is as well replicated as the cluster allows.
pub(crate) fn is_replicated(
    map: &ClusterMap,
    reports: &BTreeMap<NodeId, NodeReport>,
    partition: PartitionId,
) -> bool {
    let groups = observed(reports).partitions;
    let Some((desired, group)) = map.partition(partition).zip(groups.get(&partition)) else {
        return false;
    };
    // With five voters on five nodes, one dead node must not stop all moves.
    let reachable = reports.len().max(REPLICATION_FACTOR);
    is_converged(desired, group) && group.voters.len() >= VoterTargets::new(map).of(desired).min(reachable)
}

pub(crate) fn is_taking_set(core: &Core) -> Result<bool, ServerError> {
    Ok(core.read_meta(snapshot::is_taking_set)?.unwrap_or(false))
}

/// Leaves the CPUs and disks to clients after a step that began at `started`.
async fn pause_after(started: Instant) {
    sleep(started.elapsed().min(MAX_PAUSE)).await;
}

impl Attempt<'_> {
    async fn run(&mut self) -> Result<(), AttemptError> {
        let slots = self.entry.slots.clone();
        tracing::info!(source = %self.source, target = %self.target, %slots, "moving slots");
        // The slots of both partitions are read from the map.
        self.core.read_map().await?;
        self.wait_for_replicas().await?;
        self.begin(self.target, TransferStep::Receive).await?;
        self.begin(self.source, TransferStep::Send).await?;
        let (base_hash, size_bytes) = self.base_hash().await?;
        let mover = self.mover;
        let changes = mover.changes.subscribe(self.source, self.epoch, slots.clone());
        let copy = self.copy(&changes, size_bytes).await?;

        let frozen_at = Instant::now();
        let handed_over = timeout(FREEZE_TIMEOUT, self.hand_over(copy, &changes, base_hash)).await;
        let commit = CommitAttempt {
            epoch: self.epoch,
            verified_index: handed_over.map_err(|_| AttemptError::Slow)??,
        };
        propose_change(self.core, MoveChange::Commit(commit)).await?;
        // If this fails, the target's leader learns the outcome from the map, as the source's does.
        let _ = self.step(self.target, TransferStep::Settle(true)).await;
        let pause = frozen_at.elapsed();
        mover.committed.inc();
        mover.pause_seconds.observe(pause.as_secs_f64());
        tracing::info!(source = %self.source, target = %self.target, %slots, ?pause, "moved slots");
        Ok(())
    }

    /// Freezes the slots and completes the copy. Returns the log index at which the target has verified it.
    async fn hand_over(
        &mut self,
        mut copy: SlotCopy,
        changes: &Subscription<'_>,
        base_hash: u128,
    ) -> Result<u64, AttemptError> {
        self.step(self.source, TransferStep::Freeze(Empty {})).await?;
        loop {
            copy = self.copy_step(copy, changes).await?;
            if copy.is_complete() {
                break;
            }
        }
        let verify = verification(&*self.source_replica()?.view(), self.epoch, base_hash)?;
        self.step(self.target, TransferStep::Verify(verify)).await
    }

    /// Commits a step, with retries. Returns its log index.
    async fn step(&self, partition: PartitionId, step: TransferStep) -> Result<u64, AttemptError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match propose_step(self.core, partition, self.epoch, step.clone()).await {
                Err(error) if error.is_transient() && Instant::now() < deadline => {}
                result => return Ok(result?),
            }
            sleep(RETRY_DELAY).await;
            self.check_current()?;
        }
    }

    fn source_replica(&self) -> Result<raft::Replica, AttemptError> {
        let replica = self.core.replica(self.source).filter(raft::Replica::is_leader);
        replica.ok_or(AttemptError::Deposed)
    }

    /// Fails if the attempt has become pointless.
    fn check_current(&self) -> Result<(), AttemptError> {
        let is_running = |entry: &SlotMove| entry.epoch == self.epoch && entry.state() == MoveState::Copying;
        if !self.core.map().moves().iter().any(is_running) {
            return Err(AttemptError::Ended);
        }
        self.source_replica().map(drop)
    }

    /// Waits until the slots would be as well replicated in the target as the cluster allows.
    async fn wait_for_replicas(&self) -> Result<(), AttemptError> {
        let deadline = Instant::now() + REPLICATION_TIMEOUT;
        while Instant::now() < deadline {
            self.check_current()?;
            let reports = self.core.collect_reports(&[self.target.0], false).await;
            if is_replicated(&self.core.map(), &reports, self.target) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(AttemptError::Unreplicated(self.target))
    }

    /// Begins the attempt in one partition, once that has finished with its previous move.
    async fn begin(
        &self,
        partition: PartitionId,
        step: fn(TransferBegin) -> TransferStep,
    ) -> Result<(), AttemptError> {
        let begin = TransferBegin {
            slots: self.entry.slots.clone(),
            mapped: self.core.map().slots_of(partition).collect(),
        };
        loop {
            self.check_current()?;
            match self.step(partition, step(begin.clone())).await {
                Err(AttemptError::Server(ServerError::Refused(refusal)))
                    if refusal.kind() == RefusalKind::Stale => {}
                result => return result.map(drop),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the hash of the slots when the attempt began, and their size.
    async fn base_hash(&mut self) -> Result<(u128, u64), AttemptError> {
        let view = self.source_replica()?.view();
        let mut hash = BaseHash::new(&*view, self.epoch)?;
        loop {
            self.check_current()?;
            let started = Instant::now();
            let view = view.clone();
            let stepped = self.core.env().blocking.run(move || (hash.step(&*view), hash));
            let (sum, rest) = stepped.await?;
            match sum? {
                Some(sum) => return Ok((sum, rest.size_bytes())),
                None => hash = rest,
            }
            if self.has_writers() {
                pause_after(started).await;
            }
        }
    }

    /// Copies the slots until little is left to do while they are frozen.
    async fn copy(&mut self, changes: &Subscription<'_>, size_bytes: u64) -> Result<SlotCopy, AttemptError> {
        let mut copy = SlotCopy::new(&self.entry.slots);
        while !copy.has_scanned() {
            // History that is appended ahead of the copy is no backlog, but can keep it from ending.
            if self.copied_bytes > MAX_COPIES * size_bytes + COPY_ALLOWANCE_BYTES {
                return Err(AttemptError::Outrun);
            }
            let started = Instant::now();
            copy = self.copy_step(copy, changes).await?;
            if copy.is_throttled {
                pause_after(started).await;
            }
            // Clients come first, unless they write so much to the slots that a throttled copy would never end.
            let keeps_up = self.copied_bytes < MAX_THROTTLED_COPIES * size_bytes
                && copy.backlog_bytes() < MAX_THROTTLED_BACKLOG_BYTES;
            copy.is_throttled = self.has_writers() && keeps_up;
        }
        copy.is_throttled = false;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            copy = self.copy_step(copy, changes).await?;
            if copy.is_complete() || Instant::now() >= deadline {
                // Slots that froze without a quorum of the meta partition would stay frozen until it is back.
                self.core.read_map().await?;
                self.check_current()?;
                // The commit would be refused during a set.
                if !is_taking_set(self.core)? {
                    return Ok(copy);
                }
            }
            if copy.is_complete() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn has_writers(&mut self) -> bool {
        self.writes.check(self.core.metrics())
    }

    async fn copy_step(
        &mut self,
        mut copy: SlotCopy,
        changes: &Subscription<'_>,
    ) -> Result<SlotCopy, AttemptError> {
        self.check_current()?;
        // A change is reported after it is stored, so the view that is taken next has it.
        for key in changes.take().ok_or(AttemptError::Outrun)? {
            copy.mark_changed(key);
        }
        if copy.backlog_bytes() > MOVE_BACKLOG_BYTES {
            return Err(AttemptError::Outrun);
        }
        let view = self.source_replica()?.view();
        let read = move || (copy.step(&*view), copy);
        let (records, copy) = self.core.env().blocking.run(read).await?;
        let records = records?;
        if records.is_empty() {
            return Ok(copy);
        }
        let fill = TransferFill {
            number: self.steps,
            records,
        };
        let size_bytes = prost::Message::encoded_len(&fill) as u64;
        self.step(self.target, TransferStep::Fill(fill)).await?;
        self.steps += 1;
        self.copied_bytes += size_bytes;
        self.mover.copied_bytes.inc_by(size_bytes);
        Ok(copy)
    }
}
