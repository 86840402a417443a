//! Carries out the moves of slots that the cluster map lists. `machine::transfer` describes the protocol.
//!
//! Every node runs this reconciler for the partitions that it leads:
//!
//! | It leads | It |
//! |---|---|
//! | The source of a move | Runs an [attempt](attempt), after aborting any that an earlier leader has left |
//! | A partition whose attempt has an outcome in the map | Applies that outcome, without the other side's help |
//! | The meta partition | Retires partitions that have no slots |

mod attempt;
mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use machine::Command;
use machine::command::{Body, TransferCommand, TransferStep};
use machine::outcome::Reply;
use machine::record::meta::{AbortAttempt, Change, MoveChange, MoveCommand, MoveState, SlotMove};
use machine::record::ownership;
use node::{Core, Registry, ServerError, meta_command};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::task::JoinSet;
use tokio::time::Instant;
use types::{PartitionId, Slot};

pub(crate) use self::attempt::{is_replicated, is_taking_set};
use self::changes::ChangedKeys;

/// Interval between passes while the map lists a move in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between other passes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the next attempt after one has failed, for each attempt so far.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a partition without slots is kept, so that it can still refuse the requests of nodes with a stale map.
const RETIRE_GRACE: Duration = Duration::from_secs(5);

/// What this node's attempts share.
struct Mover {
    core: Arc<Core>,
    changes: Arc<ChangedKeys>,
    committed: Counter,
    aborted: Counter,
    copied_bytes: Counter,
    pause_seconds: Histogram,
}

pub(crate) fn register(registry: &mut Registry<'_>) {
    let mover = Mover {
        core: registry.core.clone(),
        changes: Arc::default(),
        committed: Counter::default(),
        aborted: Counter::default(),
        copied_bytes: Counter::default(),
        pause_seconds: Histogram::new(exponential_buckets(0.025, 2.0, 9)),
    };
    let metrics = registry.metrics();
    metrics.register(
        "slot_moves",
        "Number of moves of slots that this node has completed as the leader of their source",
        mover.committed.clone(),
    );
    metrics.register(
        "slot_move_aborts",
        "Number of attempts to move slots that this node has aborted",
        mover.aborted.clone(),
    );
    metrics.register(
        "slot_move_copied_bytes",
        "Size of the records that this node has copied to other partitions",
        mover.copied_bytes.clone(),
    );
    metrics.register(
        "slot_move_pause_seconds",
        "Time for which the requests of moving slots had to wait",
        mover.pause_seconds.clone(),
    );
    registry.hooks(mover.changes.clone());
    registry.task(run(Arc::new(mover)));
}

/// Builds a command for the meta partition.
pub(crate) fn move_change(change: MoveChange) -> Change {
    Change::Moves(MoveCommand { change: Some(change) })
}

pub(crate) async fn propose_change(core: &Core, change: MoveChange) -> Result<Reply, ServerError> {
    let command = meta_command(move_change(change));
    let proposed = core.propose(PartitionId::META, command).await?;
    core.refresh_map()?;
    Ok(proposed.reply)
}

/// Commits a step of an attempt, and returns its log index.
async fn propose_step(
    core: &Core,
    partition: PartitionId,
    epoch: u64,
    step: TransferStep,
) -> Result<u64, ServerError> {
    let step = Some(step);
    let command = Command {
        principal: "root".to_owned(),
        slot: u32::from(Slot::PARTITION.0),
        body: Some(Body::Transfer(TransferCommand { epoch, step })),
        ..Command::default()
    };
    Ok(core.propose(partition, command).await?.index)
}

/// A piece of work, of which one instance runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Move(u64),
    Settle(PartitionId),
    Retire(PartitionId),
}

/// The running work. Dropping it stops the tasks.
#[derive(Default)]
struct Tasks {
    busy: BTreeSet<Work>,
    running: JoinSet<Work>,
}

impl Tasks {
    fn spawn(&mut self, work: Work, task: impl Future<Output = Result<(), ServerError>> + Send + 'static) {
        if self.busy.insert(work) {
            self.running.spawn(async move {
                if let Err(error) = task.await {
                    tracing::debug!(%error, "failed to advance a move of slots; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                work
            });
        }
    }
}

async fn run(mover: Arc<Mover>) {
    let core = &mover.core;
    let mut map_changed = core.map_changed();
    let mut tasks = Tasks::default();
    let mut empty_since = BTreeMap::new();
    loop {
        while let Some(Ok(work)) = tasks.running.try_join_next() {
            tasks.busy.remove(&work);
        }
        let map = core.map();
        let active: Vec<&SlotMove> = map.moves().iter().filter(|entry| entry.is_active()).collect();
        for entry in &active {
            if entry.recovery.is_none() && core.leads(PartitionId(entry.source)) {
                tasks.spawn(Work::Move(entry.id), advance(mover.clone(), (*entry).clone()));
            }
        }
        if !map.moves().is_empty() {
            settle_led_partitions(core, &mut tasks);
        }
        let is_busy = !active.is_empty();
        let mut empty = BTreeSet::new();
        if core.leads(PartitionId::META) {
            empty.extend(map.empty_partitions());
        }
        empty_since.retain(|partition, _| empty.contains(partition));
        for partition in empty {
            let empty_for = empty_since
                .entry(partition)
                .or_insert_with(Instant::now)
                .elapsed();
            let is_needed = core
                .hooks()
                .any(|hooks| hooks.delays_retirement(partition, empty_for));
            if empty_for >= RETIRE_GRACE && !is_needed {
                tasks.spawn(Work::Retire(partition), retire(core.clone(), partition));
            }
        }
        // A reader that holds the map makes every change copy it.
        drop(map);
        let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
        let _ = tokio::time::timeout(interval, map_changed.changed()).await;
    }
}

/// Runs the next attempt of a pending move, or aborts one that no task on this node is running.
async fn advance(mover: Arc<Mover>, entry: SlotMove) -> Result<(), ServerError> {
    // A deposed leader must not abort its successor's attempt.
    mover.core.read_index(PartitionId(entry.source)).await?;
    if !mover.core.leads(PartitionId(entry.source)) {
        return Ok(());
    }
    if entry.state() == MoveState::Copying {
        let error = "the source's leader changed, or lost contact with the meta partition".to_owned();
        let request = AbortAttempt {
            epoch: entry.epoch,
            error,
            replaces_target: false,
        };
        return abort(&mover, request).await;
    }
    tokio::time::sleep(RETRY_DELAY * entry.attempts).await;
    attempt::run(&mover, entry).await
}

async fn abort(mover: &Mover, request: AbortAttempt) -> Result<(), ServerError> {
    let AbortAttempt { epoch, error, .. } = request.clone();
    propose_change(&mover.core, MoveChange::Abort(request)).await?;
    tracing::warn!(epoch, error, "aborted an attempt to move slots");
    mover.aborted.inc();
    Ok(())
}

fn settle_led_partitions(core: &Arc<Core>, tasks: &mut Tasks) {
    let map = core.map();
    for replica in core.led_here() {
        // A read error is ignored here, because the apply loop detects it.
        let record = ownership::read(&*replica.view()).unwrap_or_default();
        let Some(transfer) = &record.transfer else {
            continue;
        };
        let epoch = record.last_epoch;
        if let Some(has_moved) = map.outcome(epoch, &transfer.slots, transfer.is_incoming()) {
            let core = core.clone();
            let partition = replica.partition();
            tasks.spawn(Work::Settle(partition), async move {
                let step = TransferStep::Settle(has_moved);
                propose_step(&core, partition, epoch, step).await.map(drop)
            });
        }
    }
}

async fn retire(core: Arc<Core>, partition: PartitionId) -> Result<(), ServerError> {
    propose_change(&core, MoveChange::Retire(partition.0)).await?;
    tracing::info!(%partition, "retired a partition that has no slots");
    Ok(())
}
