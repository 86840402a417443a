//! One attempt to take one partition: freeze it between two entries, say exactly what that is, publish it.
//!
//! Invariant: what the manifest says of the state was read from the frozen copy itself, never from the replica, which goes
//! on meanwhile.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::record::snapshot::{Failure, FailureCause, Taken};
use machine::record::{kv, state};
use snapshot::{Cause, Error, Manifest, Progress, Revision, Stage, Turn, Upload};
use storage::{Checkpoint, PartitionStore};
use types::PartitionId;
use types::epoch::SNAPSHOT_IMAGES_SINCE;
use types::planted::{self, Planted};

use super::Snapshotter;
use super::opened::check_frozen;
use super::standing::Standing;
use crate::core::Core;
use crate::guard::Guard;

/// A replica that was chosen has nearly applied what is asked for: one that takes longer is stuck.
const APPLIED_WITHIN: Duration = Duration::from_secs(20);

/// Between looks at what is free on the disk. It is measured as often.
const LOOK: Duration = Duration::from_millis(250);

/// What is to be taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) number: u64,
    pub(super) partition: PartitionId,
    /// The state must have this log index at least.
    pub(super) min_index: u64,
    /// Its place in the queues for permits.
    pub(super) turn: Turn,
    /// One before it has failed.
    pub(super) again: bool,
    /// Those that want it, for the log.
    pub(super) jobs: String,
}

/// Takes it, as long as the disk has room. Runs on the threads for snapshots.
pub(super) async fn take(
    core: Arc<Core>,
    here: Arc<Snapshotter>,
    attempt: Attempt,
    standing: Arc<Standing>,
) -> Result<Taken, Failure> {
    let (node, guard) = (core.node_id().0, core.guard().clone());
    let spare_bytes = here.scheduler.spare_bytes();
    tokio::select! {
        biased;
        free_bytes = short_of_room(&guard, spare_bytes) => Err(Failure {
            node,
            cause: FailureCause::Disk as i32,
            text: format!("{free_bytes} bytes free on the data disk, a snapshot leaves {spare_bytes}"),
        }),
        taken = publish(core, here, attempt, standing) => taken,
    }
}

/// Ends when less is free than that, and tells how much.
async fn short_of_room(guard: &Guard, spare_bytes: u64) -> u64 {
    loop {
        let free_bytes = guard.free_bytes();
        if free_bytes < spare_bytes {
            return free_bytes;
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn publish(
    core: Arc<Core>,
    here: Arc<Snapshotter>,
    attempt: Attempt,
    standing: Arc<Standing>,
) -> Result<Taken, Failure> {
    let node = core.node_id().0;
    let failed = |cause: FailureCause, text: String| Failure {
        node,
        cause: cause as i32,
        text,
    };
    let unpublished = |error: Error| failed(kind(&error.cause), error.to_string());
    // First of all: nothing is frozen for a repository that is not there.
    let repository = here.repository().await.map_err(unpublished)?;
    let Some(replica) = core.replica(attempt.partition) else {
        let text = "the node has no replica of it any more".to_owned();
        return Err(failed(FailureCause::NoReplica, text));
    };
    let applied = replica.wait_applied(attempt.min_index, APPLIED_WITHIN).await;
    applied.map_err(|error| failed(FailureCause::TooOld, error.to_string()))?;

    let clock = here.env.clock.clone();
    let queued_ms = clock.now_ms();
    let reading = here.scheduler.export.acquire(attempt.turn).await;
    let begun_ms = clock.now_ms();
    standing.begin();
    standing.hear(Progress::Waited(begun_ms - queued_ms));
    let hashes = here.hashes_of(attempt.partition, replica.replica_id());
    let frozen = freeze_whole(core, &here, replica).await;
    standing.hear(Progress::Took(Stage::Freezing, clock.now_ms() - begun_ms));
    let frozen = frozen.map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::InvalidData => FailureCause::Damaged,
            _ => FailureCause::Disk,
        };
        failed(cause, format!("cannot freeze the partition: {error}"))
    })?;
    let upload = Upload {
        checkpoint: frozen.checkpoint,
        manifest: frozen.manifest,
        turn: attempt.turn,
        hashes,
        listener: Arc::new(move |progress| standing.hear(progress)),
    };
    let done = repository.upload(&upload, reading, &here.scheduler).await;
    // Closing and removing the copy waits for the disk: not on the thread that all attempts share.
    let gone = here
        .scheduler
        .pace
        .run(here.env.blocking, move || drop(upload))
        .await;
    gone.map_err(|error| failed(FailureCause::Disk, format!("cannot close the copy: {error}")))?;
    let done = done.map_err(unpublished)?;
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

fn kind(cause: &Cause) -> FailureCause {
    match cause {
        Cause::Local(_) => FailureCause::Disk,
        Cause::Damaged(_) => FailureCause::Damaged,
        Cause::Credentials
        | Cause::Throttled
        | Cause::Silent
        | Cause::Unavailable
        | Cause::Full
        | Cause::Missing
        | Cause::Format { .. }
        | Cause::Foreign(_)
        | Cause::Revoked
        | Cause::Leaving
        | Cause::Invalid(_) => FailureCause::Repository,
    }
}

/// A copy, and what it is.
struct Frozen {
    checkpoint: Arc<dyn Checkpoint>,
    manifest: Manifest,
    /// Of its log id.
    term: u64,
    written_bytes: u64,
}

/// A copy whose records are what its hash says.
async fn freeze_whole(core: Arc<Core>, here: &Snapshotter, replica: raft::Replica) -> io::Result<Frozen> {
    let (pace, blocking) = (&here.scheduler.pace, here.env.blocking);
    let inline_bytes = here.settings.inline_bytes;
    let freezing = here
        .threads
        .urgently(blocking, move || freeze(&core, &replica, inline_bytes));
    let frozen = pace.during(freezing).await.flatten()?;
    let _processor = here.threads.processor().await;
    let check = move || check_frozen(&*frozen.checkpoint).map(|()| frozen);
    pace.run(blocking, check).await.flatten()
}

/// What has room in its manifest, `inline_bytes`, is sent anew each time, so nothing is gained by having it in files. Blocks.
fn copy(
    store: &dyn PartitionStore,
    cluster_version: u32,
    inline_bytes: u64,
) -> io::Result<Arc<dyn Checkpoint>> {
    match cluster_version >= SNAPSHOT_IMAGES_SINCE.0 {
        true => store.capture(inline_bytes),
        false => store.checkpoint(),
    }
}

/// Blocks.
fn freeze(core: &Core, replica: &raft::Replica, inline_bytes: u64) -> io::Result<Frozen> {
    let map = core.map();
    let cluster = map.cluster.clone().unwrap_or_default();
    let checkpoint = copy(replica.store().as_ref(), cluster.version, inline_bytes)?;
    let applied = checkpoint.applied();
    let (log_id, _) = raft::convert::applied_in(&applied).map_err(io::Error::other)?;
    let log_id = raft::convert::log_id_out(&log_id);
    let (state, revisions) = {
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
        (state, revisions.map_err(io::Error::other)?)
    };
    let manifest = Manifest {
        cluster: core.cluster_id().0,
        partition: replica.partition().0,
        slots: map
            .slots_of(replica.partition())
            .map(|slot| u32::from(slot.0))
            .collect(),
        index: log_id.index + u64::from(planted::is(Planted::SnapshotOneOff)),
        log_id: applied.log_id,
        membership: applied.membership,
        state_hash: Bytes::copy_from_slice(&state.digest().to_be_bytes()),
        revisions,
        restore_epoch: cluster.restore_epoch,
        clock_ms: state.clock_ms,
        created_wall_ms: core.env().clock.wall_ms(),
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
