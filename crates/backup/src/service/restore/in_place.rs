//! Replaces the keys of a namespace that is in use with those that a restore has downloaded.
//!
//! The namespace serves clients until the download has ended. From the first write on it is closed, and only the last
//! opens it, so the writes run in a task that outlives the caller.

use std::sync::Arc;

use machine::command::{Body, Restore, RestoreErase, RestoreStep};
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::meta::service_of;
use node::{Core, KeySpace, ServerError};
use proto::v1;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;

use super::{PROGRESS_INTERVAL, RestoreCall, propose_with_retry, stopping_status, write_step};
use crate::restore::FetchedNamespace;
use crate::snapshotter::Snapshotter;

/// The writes of one restore. Dropping it does not stop them.
pub(super) struct Replacement {
    /// Returns the revision that was replaced.
    task: JoinHandle<Result<i64, Status>>,
    keys_written: watch::Receiver<u64>,
}

/// Rejects the options that do not apply.
pub(super) fn validate(request: &v1::RestoreNamespaceRequest) -> Result<(), ServerError> {
    let has_point =
        request.to_ms != 0 || request.to_revision != 0 || request.until_ms != 0 || request.set != 0;
    let text = if service_of(&request.namespace).is_some() {
        "only a namespace can be restored in place; restore a service under a new name"
    } else if !request.new_name.is_empty() {
        "in_place excludes new_name"
    } else if !has_point && !request.dry_run {
        "a restore in place needs a time, a revision or a set"
    } else {
        return Ok(());
    };
    Err(ServerError::Invalid {
        text: text.to_owned(),
    })
}

pub(super) fn start(
    call: &RestoreCall,
    fetched: FetchedNamespace,
    space: KeySpace,
) -> Result<Replacement, Status> {
    if call.progress.cluster_id == call.service.core().cluster_id().0 && fetched.id() != space.id {
        // Its credentials may belong to another tenant.
        return Err(Status::failed_precondition(format!(
            "at that point, the name {} belonged to a namespace that has since been deleted; restore that under a new name",
            space.name
        )));
    }
    let (progress, keys_written) = watch::channel(0);
    let core = call.service.core().clone();
    let snapshotter = call.snapshotter.clone();
    let task = tokio::spawn(async move {
        let replaced = replace(&core, &snapshotter, fetched, &space, &progress).await;
        match &replaced {
            Ok(revision) => {
                tracing::info!(namespace = %space.name, replaced_revision = revision, "restored in place")
            }
            Err(error) => {
                tracing::error!(namespace = %space.name, error = error.message(), "failed to restore in place")
            }
        }
        replaced
    });
    Ok(Replacement { task, keys_written })
}

impl Replacement {
    pub(super) fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Waits for the end of the writes, or for one progress interval.
    pub(super) async fn report(&self, progress: &mut v1::NamespaceRestore) {
        let mut keys = self.keys_written.clone();
        let _ = timeout(PROGRESS_INTERVAL, keys.wait_for(|_| false)).await;
        progress.keys_restored = *keys.borrow();
    }

    pub(super) async fn finish(self, progress: &mut v1::NamespaceRestore) -> Result<(), Status> {
        progress.replaced_revision = self.task.await.map_err(stopping_status)??;
        progress.keys_restored = *self.keys_written.borrow();
        "done".clone_into(&mut progress.state);
        Ok(())
    }
}

async fn replace(
    core: &Arc<Core>,
    snapshotter: &Snapshotter,
    mut fetched: FetchedNamespace,
    space: &KeySpace,
    keys_written: &watch::Sender<u64>,
) -> Result<i64, Status> {
    // Only the log archive has the revision that is replaced.
    let can_undo = fetched.source.time_ms().is_some() && cluster::namespace_stats(core, space).await.is_ok();
    let revision = erase(core, space, fetched.token()).await?;
    while let Some((rest, keys)) = write_step(core, snapshotter, fetched, space).await? {
        keys_written.send_modify(|written| *written += keys);
        fetched = rest;
    }
    Ok(if can_undo { revision } else { 0 })
}

/// Closes and empties the key space, and returns its last revision.
async fn erase(core: &Core, space: &KeySpace, token: u64) -> Result<i64, ServerError> {
    let mut previous_token = 0;
    let mut is_first = true;
    loop {
        let step = Restore {
            token,
            number: 0,
            step: Some(RestoreStep::Erase(RestoreErase { previous_token })),
        };
        match propose_with_retry(core, space, Body::Restore(step)).await {
            // The refusal names the last restore. A later one means that this restore has been superseded.
            Err(ServerError::Refused(refusal)) if is_first && refusal.kind() == RefusalKind::Stale => {
                previous_token = refusal.detail as u64;
            }
            Ok(reply) if matches!(&reply.result, Some(CommandResult::Step(step)) if step.remaining) => {}
            ended => return Ok(ended?.revision),
        }
        is_first = false;
    }
}
