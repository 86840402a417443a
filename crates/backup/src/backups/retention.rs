//! Deletes expired backups, and the data of failed and deleted ones.
//!
//! Retention runs only when a backup has been completed, and considers only the readable backups of that same
//! service in this cluster. A deleted service, or one whose backups fail, therefore keeps what it has.

use std::sync::Arc;
use std::time::Duration;

use snapshot::{BackupName, BackupSource, Repository};
use tonic::Status;
use types::PartitionId;

use super::Backups;

/// Interval between sweeps of all services.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// How long a caller waits for data to be deleted before that continues in the background.
const CLEANUP_WAIT: Duration = Duration::from_secs(2);

/// Retires all but the newest `keep` backups of the service in the key space `space`. 0 keeps all.
pub(super) async fn retire_expired(
    backups: &Backups,
    source: &BackupSource,
    space: u32,
    keep: usize,
) -> Result<(), Status> {
    if keep == 0 {
        return Ok(());
    }
    let source = source.clone();
    let list = move |repository: Repository| async move { repository.backups(&source).await };
    let mut listed = backups.query(list).await?;
    listed.retain(|(_, manifest)| manifest.as_ref().is_ok_and(|manifest| manifest.space == space));
    listed.sort_by_key(|(name, _)| name.operation());
    listed.truncate(listed.len().saturating_sub(keep));
    if listed.is_empty() {
        return Ok(());
    }
    let restores = backups.restores().await?;
    for (name, _) in listed {
        let full_name = name.to_string();
        if restores.iter().all(|(backup, _)| *backup != full_name) {
            let retire = move |repository: Repository| async move { repository.retire_backup(&name).await };
            backups.query(retire).await?;
            backups.shared.metrics.backups.deleted.inc();
            tracing::info!(backup = full_name, "deleted expired backup");
        }
    }
    Ok(())
}

/// Deletes what a backup that has just been completed leaves unused.
pub(super) async fn clean_up_after(backups: &Arc<Backups>, name: BackupName) {
    let owner = backups.clone();
    let work = async move {
        sweep(&owner, name.source()).await?;
        let trim = move |repository: Repository| async move { repository.trim_backup(&name).await };
        owner.with_repository(trim).await
    };
    in_background(backups, work).await;
}

/// Runs a deletion that may take long, and waits for it only briefly. If it fails, a later sweep repeats it.
pub(super) async fn in_background(
    backups: &Backups,
    work: impl Future<Output = Result<(), Status>> + Send + 'static,
) {
    let shutdown = backups.shutdown.clone();
    let task = tokio::spawn(async move {
        if let Some(Err(status)) = shutdown.run_until_cancelled(work).await {
            tracing::warn!(error = status.message(), "failed to delete unused backup data");
        }
    });
    let _ = tokio::time::timeout(CLEANUP_WAIT, task).await;
}

/// Deletes the data of a service's backups that are neither complete nor in progress.
async fn sweep(backups: &Backups, source: &BackupSource) -> Result<(), Status> {
    let source = source.clone();
    let list = move |repository: Repository| async move {
        repository.expire_backup_tombstones(&source).await?;
        repository.incomplete_backups(&source).await
    };
    let incomplete = backups.with_repository(list).await?;
    // A stale map could show an earlier service of the same name. With a current one, an operation that is not
    // running has ended, because it started before its data was listed.
    if !incomplete.is_empty() {
        backups.core.read_map().await?;
    }
    for name in incomplete {
        if backups.running_operation(&name).await?.is_none() {
            let purge = move |repository: Repository| async move { repository.purge_backup(&name).await };
            backups.with_repository(purge).await?;
        }
    }
    Ok(())
}

/// Sweeps all services periodically while this node leads the meta partition. Never returns.
pub(super) async fn sweep_periodically(backups: Arc<Backups>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        // A cluster without hosts takes no backups.
        if !backups.core.leads(PartitionId::META) || backups.core.map().hosts.is_empty() {
            continue;
        }
        let list = |repository: Repository| async move { repository.backup_sources(None).await };
        let sources = backups.with_repository(list).await.unwrap_or_else(|status| {
            tracing::warn!(error = status.message(), "failed to list backups");
            Vec::new()
        });
        for source in sources {
            if let Err(status) = sweep(&backups, &source).await {
                tracing::warn!(
                    ?source,
                    error = status.message(),
                    "failed to delete unused backup data"
                );
            }
        }
    }
}
