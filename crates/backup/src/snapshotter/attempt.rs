//! One attempt to snapshot one partition: freeze the state between two log entries, verify its state hash,
//! and upload it with its manifest.
//!
//! Invariant: the manifest's description of the state is read from the frozen copy, never from the replica,
//! which keeps applying entries.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::record::snapshot::{Failure, FailureCause, Taken};
use machine::record::{kv, state};
use node::Core;
use node::disk_guard::DiskGuard;
use repository::{Cause, Error, Manifest, Progress, QueuePosition, Revision, Stage, Upload};
use storage::Checkpoint;
use telemetry::Span;
use types::PartitionId;
use types::Slot;
use types::injected_bug::{self, InjectedBug};
use types::limits::SNAPSHOT_TEXT_BYTES;

use super::Snapshotter;
use super::integrity::verify_checkpoint;
use super::progress::AttemptProgress;

/// How long to wait for the replica to apply `min_index`. The planner picks replicas that are nearly caught
/// up, so one that takes longer is stuck.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between checks of free disk space. The disk guard measures it at the same rate.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// An assignment to snapshot one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) number: u64,
    pub(super) partition: PartitionId,
    /// Minimum log index of the snapshot.
    pub(super) min_index: u64,
    /// Position in the permit queues.
    pub(super) position: QueuePosition,
    /// Whether an earlier attempt at this task has failed.
    pub(super) is_retry: bool,
    /// The jobs waiting for this snapshot, for logs and traces.
    pub(super) jobs: Vec<u64>,
}

/// Takes the snapshot, and aborts if free disk space runs low. Must run on the snapshot runtime.
pub(super) async fn take(
    core: Arc<Core>,
    snapshotter: Arc<Snapshotter>,
    attempt: Attempt,
    tracker: Arc<AttemptProgress>,
) -> Result<Taken, Failure> {
    let node = core.node_id().0;
    let guard = core.disk_guard().clone();
    let min_free_bytes = snapshotter.scheduler.min_free_bytes();
    tokio::select! {
        biased;
        free_bytes = wait_for_low_disk(&guard, min_free_bytes) => Err(Failure {
            node,
            cause: FailureCause::Disk as i32,
            text: format!("data disk has {free_bytes} bytes free; snapshots need at least {min_free_bytes}"),
        }),
        taken = publish(core, snapshotter, attempt, tracker) => taken,
    }
}

/// Waits until free space falls below `min_free_bytes`, and returns the free bytes.
async fn wait_for_low_disk(guard: &DiskGuard, min_free_bytes: u64) -> u64 {
    loop {
        let free_bytes = guard.free_bytes();
        if free_bytes < min_free_bytes {
            return free_bytes;
        }
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
    }
}

async fn publish(
    core: Arc<Core>,
    snapshotter: Arc<Snapshotter>,
    attempt: Attempt,
    tracker: Arc<AttemptProgress>,
) -> Result<Taken, Failure> {
    let node = core.node_id().0;
    let failed = |cause: FailureCause, text: String| Failure {
        node,
        cause: cause as i32,
        text,
    };
    let repository_failure =
        |error: Error| failed(failure_cause(&error.cause), error.summary(SNAPSHOT_TEXT_BYTES));
    // Open the repository first, so that nothing is frozen if it is unavailable.
    let repository = snapshotter.checked_repository().await;
    let repository = repository.map_err(repository_failure)?;
    let Some(replica) = core.replica(attempt.partition) else {
        let text = "the node no longer has a replica of the partition".to_owned();
        return Err(failed(FailureCause::NoReplica, text));
    };
    let applied = replica.wait_applied(attempt.min_index, APPLY_TIMEOUT).await;
    applied.map_err(|error| failed(FailureCause::TooOld, error.to_string()))?;

    let clock = snapshotter.env.clock.clone();
    let queued_ms = clock.now_ms();
    let export_permit = queued(snapshotter.scheduler.export.acquire(attempt.position)).await;
    let begun_ms = clock.now_ms();
    tracker.mark_started();
    tracker.record(Progress::Waited(begun_ms - queued_ms));
    let hashes = snapshotter.hash_cache(attempt.partition, replica.replica_id());
    let frozen = freeze_and_verify(core, &snapshotter, replica).await;
    tracker.record(Progress::StageEnded(Stage::Freezing, clock.now_ms() - begun_ms));
    let frozen = frozen.map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::InvalidData => FailureCause::Corrupt,
            _ => FailureCause::Disk,
        };
        failed(cause, format!("cannot freeze the partition: {error}"))
    })?;
    let upload = Upload {
        checkpoint: frozen.checkpoint,
        manifest: frozen.manifest,
        position: attempt.position,
        hashes,
        listener: Arc::new(move |progress| tracker.record(progress)),
    };
    let done = repository
        .upload(&upload, export_permit, &snapshotter.scheduler)
        .await;
    // Closing and deleting the copy blocks on the disk, so keep it off the thread that all attempts share.
    let closed = snapshotter
        .scheduler
        .duty_cycle
        .run(snapshotter.env.blocking, move || drop(upload))
        .await;
    closed.map_err(|error| failed(FailureCause::Disk, format!("cannot close checkpoint: {error}")))?;
    let done = done.map_err(repository_failure)?;
    Ok(Taken {
        manifest: Bytes::from(done.id.to_string()),
        term: frozen.term,
        index: done.id.index,
        size_bytes: done.manifest.size_bytes(),
        sent_bytes: done.sent_bytes,
        reused_bytes: done.reused_bytes,
        duration_ms: clock.now_ms() - begun_ms,
        written_bytes: frozen.written_bytes,
    })
}

/// Records the wait for a permit as a span.
async fn queued<T>(permit: impl Future<Output = T>) -> T {
    let _span = Span::child("snapshot.queue");
    permit.await
}

fn failure_cause(cause: &Cause) -> FailureCause {
    match cause {
        Cause::Local(_) => FailureCause::Disk,
        Cause::Corrupt(_) => FailureCause::Corrupt,
        Cause::Credentials
        | Cause::Rejected
        | Cause::Throttled
        | Cause::Timeout
        | Cause::Unavailable
        | Cause::Full
        | Cause::Missing
        | Cause::Format { .. }
        | Cause::MissingKey(_)
        | Cause::Foreign(_)
        | Cause::Revoked
        | Cause::PendingDeletion
        | Cause::Invalid(_) => FailureCause::Repository,
    }
}

/// A frozen copy of a partition's state and its metadata.
struct Frozen {
    checkpoint: Arc<dyn Checkpoint>,
    manifest: Manifest,
    /// The term of the copy's log id.
    term: u64,
    written_bytes: u64,
}

/// Freezes the replica's state and verifies the copy's records against its state hash.
async fn freeze_and_verify(
    core: Arc<Core>,
    snapshotter: &Snapshotter,
    replica: raft::Replica,
) -> io::Result<Frozen> {
    let duty_cycle = &snapshotter.scheduler.duty_cycle;
    let blocking = snapshotter.env.blocking;
    let inline_bytes = snapshotter.settings.inline_bytes_of(replica.partition());
    let freezing = snapshotter
        .threads
        .run_at_normal_priority(blocking, move || freeze(&core, &replica, inline_bytes));
    let frozen = duty_cycle.run_async(freezing).await.flatten()?;
    let _cpu_permit = snapshotter.threads.acquire_cpu().await;
    let check = move || verify_checkpoint(&*frozen.checkpoint).map(|()| frozen);
    duty_cycle.run(blocking, check).await.flatten()
}

/// Copies the replica's state and builds the manifest, without its file list. Blocks.
fn freeze(core: &Core, replica: &raft::Replica, inline_bytes: u64) -> io::Result<Frozen> {
    let map = core.map();
    let cluster = map.cluster.clone().unwrap_or_default();
    // A small state is inlined in the manifest and uploaded in full each time, so checkpoint files would gain nothing.
    let checkpoint = replica.store().capture(inline_bytes)?;
    let applied = checkpoint.applied();
    let (log_id, _) = raft::convert::decode_applied(&applied).map_err(io::Error::other)?;
    let log_id = raft::convert::log_id_to_proto(&log_id);
    let (state, revisions, ownership) = {
        let view = checkpoint.view();
        let spaces = state::namespaces_in(&*view).map_err(io::Error::other)?;
        let revision = |space: machine::record::Space| {
            kv::namespace(&*view, space).map(|found| Revision {
                namespace: space.namespace.0,
                revision: found.revision,
                compacted: found.compact_revision,
            })
        };
        let revisions: Result<Vec<Revision>, _> = spaces.into_iter().map(revision).collect();
        let state = state::read(&*view).map_err(io::Error::other)?;
        let ownership = machine::record::ownership::read(&*view).map_err(io::Error::other)?;
        (state, revisions.map_err(io::Error::other)?, ownership)
    };
    let is_held = |slot: &Slot| {
        let location = map.locate(*slot);
        let is_original = location.partition == replica.partition() && location.epoch == 0;
        ownership.holding(*slot).is_some() && (ownership.is_recorded || is_original)
    };
    let mut index = log_id.index;
    if injected_bug::is_enabled(InjectedBug::SnapshotOneOff) {
        index += 1;
    }
    let manifest = Manifest {
        cluster: core.cluster_id().0,
        partition: replica.partition().0,
        slots: machine::record::slot_set::all_slots()
            .filter(is_held)
            .map(|slot| u32::from(slot.0))
            .collect(),
        index,
        log_id: applied.log_id,
        membership: applied.membership,
        state_hash: Bytes::copy_from_slice(&state.digest().to_be_bytes()),
        revisions,
        restore_epoch: cluster.restore_epoch,
        clock_ms: state.clock_ms,
        created_wall_ms: core.raft().time_ms(),
        node: core.node_id().0,
        replica: replica.replica_id().0,
        cluster_version: cluster.version,
        files: Vec::new(),
    };
    Ok(Frozen {
        checkpoint,
        manifest,
        term: log_id.term,
        written_bytes: state.written_bytes,
    })
}

#[cfg(test)]
mod tests;
