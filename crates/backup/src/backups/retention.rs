//! Deletes expired backups, and the data of failed and deleted ones.
//!
//! Retention runs only when a backup has been completed, and considers only the readable backups of that same
//! service in this cluster. A deleted service, or one whose backups fail, therefore keeps what it has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::record::meta::service_space;
use repository::{Archive, BackupManifest, BackupName, BackupSource, PartId, Repository};
use tonic::Status;
use types::PartitionId;

use super::Backups;

/// Interval between sweeps of all services.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// How long a caller waits for data to be deleted before that continues in the background.
const CLEANUP_WAIT: Duration = Duration::from_secs(2);

/// Number of backups that the default schedule keeps.
const DEFAULT_KEEP: usize = 7;

/// What a service retains.
#[derive(Clone, Copy)]
pub(super) struct Policy {
    /// The number of backups. 0 keeps all, except for the older ones of the default schedule.
    pub(super) keep: usize,
    pub(super) is_default_schedule: bool,
    /// With an archive, the earliest time to which a restore must be possible.
    pub(super) restorable_since_ms: Option<u64>,
}

impl Policy {
    /// Those of a service's backups, oldest first, that it does not retain.
    fn expired(self, backups: Vec<(BackupName, BackupManifest)>) -> Vec<BackupName> {
        let first_base = self.first_base(&backups).unwrap_or(backups.len());
        let counts =
            |manifest: &BackupManifest| self.keep > 0 || (self.is_default_schedule && manifest.is_scheduled);
        let counted: Vec<_> = backups
            .into_iter()
            .enumerate()
            .filter(|(_, (_, manifest))| counts(manifest))
            .collect();
        let surplus = counted
            .len()
            .saturating_sub(if self.keep > 0 { self.keep } else { DEFAULT_KEEP });
        let expired = counted
            .into_iter()
            .take(surplus)
            .filter(|(index, _)| *index < first_base);
        expired.map(|(_, (name, _))| name).collect()
    }

    /// The index of the oldest of `backups` that a restore to a time needs.
    fn first_base(self, backups: &[(BackupName, BackupManifest)]) -> Option<usize> {
        let since_ms = self.restorable_since_ms?;
        let is_base = |(_, manifest): &(BackupName, BackupManifest)| {
            manifest.parts.iter().any(|part| !part.archive_from.is_empty())
        };
        let older = backups
            .iter()
            .rposition(|backup| is_base(backup) && backup.1.finished_wall_ms <= since_ms);
        older.or_else(|| backups.iter().position(is_base))
    }
}

/// The readable backups of the service in the key space `space`, oldest first.
async fn own_backups(
    backups: &Backups,
    source: &BackupSource,
    space: u32,
) -> Result<Vec<(BackupName, BackupManifest)>, Status> {
    let source = source.clone();
    let list = move |repository: Repository| async move { repository.backups(&source).await };
    let listed = backups.query(list).await?.into_iter();
    let own = listed.filter_map(|(name, manifest)| {
        Some((name, manifest.ok().filter(|manifest| manifest.space == space)?))
    });
    let mut own: Vec<_> = own.collect();
    own.sort_by_key(|(name, _)| name.operation());
    Ok(own)
}

/// Retires the backups of the service in the key space `space` that its policy does not retain.
pub(super) async fn retire_expired(
    backups: &Backups,
    source: &BackupSource,
    space: u32,
    policy: Policy,
) -> Result<(), Status> {
    let listed = policy.expired(own_backups(backups, source, space).await?);
    if listed.is_empty() {
        return Ok(());
    }
    let restores = backups.restores().await?;
    for name in listed {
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
pub(super) async fn clean_up_after(backups: &Arc<Backups>, name: BackupName, space: u32, policy: Policy) {
    let owner = backups.clone();
    let work = async move {
        sweep(&owner, name.source()).await?;
        trim_archives(&owner, name.source(), space, policy).await?;
        let trim = move |repository: Repository| async move {
            repository.trim_backup(&name).await?;
            repository.collect_chunks(name.source()).await.map(drop)
        };
        owner.with_repository(trim).await
    };
    in_background(backups, work).await;
}

/// Deletes the archived files that neither a restore within the retention period nor one in progress needs.
async fn trim_archives(
    backups: &Backups,
    source: &BackupSource,
    space: u32,
    policy: Policy,
) -> Result<(), Status> {
    let listed = own_backups(backups, source, space).await?;
    let Some(first) = policy.first_base(&listed) else {
        return Ok(());
    };
    let restores = backups.restores().await?;
    let is_restored = |name: &BackupName| restores.iter().any(|(backup, _)| *backup == name.to_string());
    let needed = listed
        .iter()
        .enumerate()
        .filter(|(index, (name, _))| *index >= first || is_restored(name));
    let mut from: BTreeMap<(u64, PartId), String> = BTreeMap::new();
    // A later backup may come from a replica that lags.
    for (_, (_, manifest)) in needed {
        for part in manifest.parts.iter().filter(|part| !part.archive_from.is_empty()) {
            let lowest = from
                .entry((manifest.generation, part.id()))
                .or_insert_with(|| part.archive_from.clone());
            *lowest = part.archive_from.clone().min(lowest.clone());
        }
    }
    if let Some(first) = from
        .keys()
        .next()
        .map(|(generation, _)| *generation)
        .filter(|first| *first > 0)
    {
        let source = source.clone();
        let purge = move |repository: Repository| async move {
            repository.purge_generations(&source, space, first).await
        };
        backups.with_repository(purge).await?;
    }
    for ((generation, part), from) in from {
        let archive = Archive {
            source: source.clone(),
            space,
            part,
            generation,
        };
        let trim =
            move |repository: Repository| async move { repository.trim_archive(&archive, &from).await };
        backups.with_repository(trim).await?;
    }
    Ok(())
}

/// Deletes the archives of deleted services once their last backup is gone, without which they cannot be restored.
async fn sweep_archives(backups: &Backups, source: &BackupSource) -> Result<(), Status> {
    let listed = source.clone();
    let find = move |repository: Repository| async move {
        let mut spaces = repository.archive_spaces(&listed).await?;
        if !spaces.is_empty() {
            let manifests = repository.backups(&listed).await?;
            // An unreadable manifest may belong to any of them.
            spaces.retain(|space| {
                manifests
                    .iter()
                    .all(|(_, manifest)| manifest.as_ref().is_ok_and(|manifest| manifest.space != *space))
            });
        }
        Ok(spaces)
    };
    for space in backups.with_repository(find).await? {
        backups.core.read_map().await?;
        let name = service_space(source.namespace(), source.service());
        if backups
            .core
            .key_space_by_id(space)
            .is_none_or(|found| *found.name != *name)
        {
            let source = source.clone();
            let purge =
                move |repository: Repository| async move { repository.purge_archives(&source, space).await };
            backups.with_repository(purge).await?;
        }
    }
    Ok(())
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
    sweep_archives(backups, source).await?;
    let listed = source.clone();
    let list = move |repository: Repository| async move { repository.incomplete_backups(&listed).await };
    let incomplete = backups.with_repository(list).await?;
    // A stale map could show an earlier service of the same name. With a current one, an operation that is not
    // running has ended, because it started before its data was listed.
    if !incomplete.is_empty() {
        backups.core.read_map().await?;
    }
    for name in incomplete {
        if backups.running_operation(&name).await?.is_none() {
            // Backups that keep failing must not fill the repository with their chunks.
            let purge = move |repository: Repository| async move {
                repository.purge_backup(&name).await?;
                repository.collect_chunks(name.source()).await.map(drop)
            };
            backups.with_repository(purge).await?;
        }
    }
    let source = source.clone();
    let expire =
        move |repository: Repository| async move { repository.expire_backup_tombstones(&source).await };
    backups.with_repository(expire).await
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_schedule_deletes_only_its_own_backups() {
        let backup = |number: u64| {
            let manifest = BackupManifest {
                is_scheduled: number != 2,
                ..BackupManifest::default()
            };
            (
                format!("a/b/20260301T120000Z-{number}").parse().unwrap(),
                manifest,
            )
        };
        let expired = |keep, is_default_schedule| -> Vec<u64> {
            let policy = Policy {
                keep,
                is_default_schedule,
                restorable_since_ms: None,
            };
            policy
                .expired((1..=10).map(backup).collect())
                .iter()
                .map(BackupName::operation)
                .collect()
        };
        assert_eq!(expired(0, true), [1, 3]);
        assert_eq!(expired(0, false), [0; 0]);
        assert_eq!(expired(7, true), [1, 2, 3]);
    }
}
