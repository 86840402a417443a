//! Carries out the recoveries that the cluster map assigns to this node, one at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use machine::outcome::RefusalKind;
use machine::record::meta::{
    AbortAttempt, Change, ClusterMap, CommitAttempt, MoveChange, MoveCommand, MoveState, Recovery, SlotMove,
    StartAttempt,
};
use machine::record::state;
use machine::restore::recovered_partition;
use machine::{MemView, View};
use node::{Core, ServerError, meta_command};
use proto::peer;
use storage::{AppliedPosition, PartitionStore};
use tokio::time::sleep;
use types::epoch::RestoreJump;
use types::{PartitionId, ReplicaId, SnapshotSetId};

use super::archived::Archived;
use super::survivor::read_whole_log;
use crate::restore::cluster::{FIRST_LOG_ID, NewGroup};
use crate::restore::recover::copy;
use crate::restore::recover::replay::view_error;
use crate::restore::replay::check_space;
use crate::restore::{RestoreError, RestoreSource, SetSelector, Workspace};
use crate::snapshotter::Snapshotter;
use crate::status::restore_status;

/// Delay before a failed step is retried, and before the next attempt for each one so far.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs forever.
pub(crate) async fn run(core: Arc<Core>, snapshotter: Option<Arc<Snapshotter>>) {
    let mut changes = core.map_changed();
    loop {
        changes.mark_unchanged();
        let is_own = |entry: &&SlotMove| {
            entry.is_active()
                && entry
                    .recovery
                    .is_some_and(|recovery| recovery.node == core.node_id().0)
        };
        let Some(id) = core.map().moves().iter().find(is_own).map(|entry| entry.id) else {
            // The sender lives as long as this node.
            let _ = changes.changed().await;
            continue;
        };
        if let Err(error) = advance(&core, snapshotter.as_ref(), id).await {
            tracing::warn!(id, %error, "failed to advance the recovery of a partition; retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn propose(core: &Core, change: MoveChange) -> Result<(), ServerError> {
    let command = meta_command(Change::Moves(MoveCommand { change: Some(change) }));
    core.propose(PartitionId::META, command).await.map(drop)
}

/// Reads a move linearizably.
async fn read_move(core: &Core, id: u64) -> Result<Option<SlotMove>, ServerError> {
    core.read_map().await?;
    Ok(core.map().moves().iter().find(|entry| entry.id == id).cloned())
}

/// Runs the next attempt of a pending move, or aborts the one that this node has left unfinished.
async fn advance(
    core: &Arc<Core>,
    snapshotter: Option<&Arc<Snapshotter>>,
    id: u64,
) -> Result<(), ServerError> {
    let Some(entry) = read_move(core, id).await?.filter(SlotMove::is_active) else {
        return Ok(());
    };
    if entry.state() == MoveState::Copying {
        return abandon(core, &entry, "the attempt was interrupted".to_owned()).await;
    }
    sleep(RETRY_DELAY * entry.attempts).await;
    let founder = core.node_id().0;
    propose(core, MoveChange::Start(StartAttempt { id, founder })).await?;
    let Some(entry) = read_move(core, id).await?.filter(SlotMove::is_active) else {
        return Ok(());
    };
    tracing::warn!(source = entry.source, target = entry.target, slots = %entry.slots, "recovering a partition");
    let error = match build(core, snapshotter, &entry).await {
        Ok(verified_index) => match commit(core, &entry, verified_index).await {
            Ok(()) => return Ok(()),
            Err(error) => error.to_string(),
        },
        Err(error) => restore_status(error).message().to_owned(),
    };
    abandon(core, &entry, error).await
}

/// Commits an attempt, and waits for any snapshot set that prevents it. Fails only if the attempt has ended.
async fn commit(core: &Core, entry: &SlotMove, verified_index: u64) -> Result<(), ServerError> {
    let epoch = entry.epoch;
    let is_running = |other: &SlotMove| other.epoch == epoch && other.is_active();
    loop {
        match propose(
            core,
            MoveChange::Commit(CommitAttempt {
                epoch,
                verified_index,
            }),
        )
        .await
        {
            Ok(()) => break,
            Err(error @ ServerError::Refused(_)) if !core.map().moves().iter().any(is_running) => {
                return Err(error);
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    tracing::warn!(
        source = entry.source,
        target = entry.target,
        "recovered a partition"
    );
    Ok(())
}

/// Ends an attempt unless it has been committed, and then deletes what it has built.
async fn abandon(core: &Core, entry: &SlotMove, error: String) -> Result<(), ServerError> {
    tracing::warn!(
        source = entry.source,
        error,
        "an attempt to recover a partition failed"
    );
    let request = AbortAttempt {
        epoch: entry.epoch,
        error,
        replaces_target: true,
    };
    match propose(core, MoveChange::Abort(request)).await {
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
        result => result?,
    }
    core.read_map().await?;
    let target = PartitionId(entry.target);
    let replica = ReplicaId(entry.recovery.unwrap_or_default().replica);
    if core.map().is_retired(target)
        && let Err(error) = core.raft().remove(target, replica).await
    {
        tracing::warn!(partition = %target, %error, "failed to remove the replica; will retry");
    }
    Ok(())
}

/// What an attempt writes into its target.
struct Target {
    map: Arc<ClusterMap>,
    entry: SlotMove,
    jump: RestoreJump,
}

impl Target {
    fn write(
        &self,
        records: &dyn View,
        store: &dyn PartitionStore,
        applied: &AppliedPosition,
    ) -> io::Result<()> {
        copy(records, store, applied)?;
        let view = store.latest();
        let state = state::read(&*view).map_err(view_error)?;
        if state::recompute(&*view).map_err(view_error)? != state.records_hash() {
            return Err(io::Error::other("the source's records do not match their hash"));
        }
        let fence = recovered_partition(&*view, &self.map, &self.entry.slots, self.entry.epoch, self.jump);
        store.commit(&fence.map_err(view_error)?, applied)
    }
}

/// Creates the target's replica, and returns the index after which its log begins.
async fn build(
    core: &Arc<Core>,
    snapshotter: Option<&Arc<Snapshotter>>,
    entry: &SlotMove,
) -> Result<u64, RestoreError> {
    let recovery = entry.recovery.unwrap_or_default();
    let partition = PartitionId(entry.target);
    let disk = |source| RestoreError::Disk { partition, source };
    let map = core.map();
    let epochs = entry.slots.iter().map(|slot| map.restore_epoch_of(slot));
    let jump = RestoreJump {
        from: epochs.min().unwrap_or(0),
        to: recovery.restore_epoch,
    };
    let target = Target {
        map,
        entry: entry.clone(),
        jump,
    };
    let group = |last: peer::LogId| NewGroup {
        partition,
        replica: ReplicaId(recovery.replica),
        node: core.node_id(),
        last,
    };
    let stores = core.raft().stores();
    let blocking = core.env().blocking;
    let source = PartitionId(entry.source);
    let (last, built) = if recovery.survivor != 0 {
        let survivor = core
            .replica(source)
            .filter(|replica| replica.replica_id().0 == recovery.survivor);
        let survivor = survivor.ok_or_else(|| disk(io::Error::other("the surviving replica is not open")))?;
        check_space(core, survivor.store().size_bytes())?;
        let tail = survivor
            .read_tail(survivor.log_indexes().last_log)
            .map_err(disk)?;
        let last = tail.last.unwrap_or(FIRST_LOG_ID);
        let write = move |store: &dyn PartitionStore, applied: &AppliedPosition| {
            read_whole_log(&survivor, |records, end| {
                if end != Some(last) {
                    return Err(io::Error::other("the surviving replica's log has changed"));
                }
                target.write(records, store, applied)
            })
        };
        (last, group(last).build(&stores, blocking, write).await)
    } else if recovery.set != 0 {
        let snapshotter =
            snapshotter.ok_or_else(|| disk(io::Error::other("this node has no snapshot repository")))?;
        let (last, records) = download(core, snapshotter, source, recovery).await?;
        let write = move |store: &dyn PartitionStore, applied: &AppliedPosition| {
            target.write(&*records, store, applied)
        };
        (last, group(last).build(&stores, blocking, write).await)
    } else {
        let write = move |store: &dyn PartitionStore, applied: &AppliedPosition| {
            target.write(&MemView::default(), store, applied)
        };
        (
            FIRST_LOG_ID,
            group(FIRST_LOG_ID).build(&stores, blocking, write).await,
        )
    };
    built.map(|()| last.index).map_err(disk)
}

/// Downloads a recovery's records, and returns them with the id of their last entry.
async fn download(
    core: &Arc<Core>,
    snapshotter: &Arc<Snapshotter>,
    source: PartitionId,
    recovery: Recovery,
) -> Result<(peer::LogId, Box<dyn storage::ScratchState>), RestoreError> {
    let url = snapshotter.settings().url.clone();
    let permits = snapshotter.scheduler().upload.clone();
    let core = core.clone();
    let load = move |repository| async move {
        let archived = if recovery.set_partition == 0 {
            let (found, _) = Archived::newest(repository, &url, source, Some(recovery.set)).await?;
            let what = format!("partition {source} in set {}", recovery.set);
            found.ok_or(RestoreError::NotFound { url, what })?
        } else {
            let selector = SetSelector::Number(SnapshotSetId(recovery.set));
            let set = RestoreSource::from_repository(repository, &url, selector).await?;
            Archived::snapshot(set, PartitionId(recovery.set_partition))
        };
        let workspace = Workspace::on_node(&core, permits, archived.size_bytes())?;
        Ok((archived.last, archived.load(&workspace).await?))
    };
    let wrapped = move |repository| async move { Ok(load(repository).await) };
    snapshotter.with_repository(wrapped).await?
}
