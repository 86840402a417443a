//! Lists, reads and deletes backups. These calls also see the backups of other clusters in the repository,
//! because a cluster that replaces a lost one has a new id. If two have the same name, this cluster's wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use machine::record::meta::{DEFAULT_NAMESPACE, service_space};
use prost::Message;
use proto::v1;
use repository::{Archive, BackupManifest, BackupName, BackupPart, Cause, Error, Hash, Repository};
use tonic::Status;

use super::{Backups, parse_source, retention, specs};

pub(super) fn namespace_of(request: &v1::ServiceRequest) -> &str {
    match request.namespace.as_str() {
        "" => DEFAULT_NAMESPACE,
        namespace => namespace,
    }
}

/// Finds the cluster that has a manifest for a backup. Only a corrupt manifest or a missing key is returned as the
/// inner error.
pub(super) async fn locate(
    repository: &Repository,
    name: &BackupName,
) -> Result<Option<(Repository, Result<BackupManifest, Error>)>, Error> {
    for cluster in repository.backup_clusters().await? {
        match cluster.backup(name).await.transpose() {
            None => {}
            Some(Err(error)) if !matches!(error.cause, Cause::Corrupt(_) | Cause::MissingKey(_)) => {
                return Err(error);
            }
            Some(manifest) => return Ok(Some((cluster, manifest))),
        }
    }
    Ok(None)
}

pub(super) fn archive_of(name: &BackupName, manifest: &BackupManifest, part: &BackupPart) -> Archive {
    Archive {
        source: name.source().clone(),
        space: manifest.space,
        part: part.id(),
        generation: manifest.generation,
    }
}

/// Sets the `archive_end_wall_ms` of each part.
async fn find_archive_ends(
    cluster: &Repository,
    name: &BackupName,
    manifest: &BackupManifest,
    backup: &mut v1::Backup,
) -> Result<(), Error> {
    for (shown, part) in backup.parts.iter_mut().zip(&manifest.parts) {
        if !part.archive_from.is_empty() {
            let archive = archive_of(name, manifest, part);
            shown.archive_end_wall_ms = cluster.archive_end_ms(&archive, &part.archive_from).await?;
        }
    }
    Ok(())
}

/// For each service of these clusters, the backup that comes closest to a time, with the ends of its archives.
pub(crate) async fn list_in(
    repository: &Repository,
    clusters: &[u64],
    wall_ms: u64,
) -> Result<Vec<v1::Backup>, Error> {
    let mut newest: BTreeMap<_, (Repository, BackupName, BackupManifest)> = BTreeMap::new();
    for cluster in clusters
        .iter()
        .map(|id| repository.for_cluster(types::ClusterId(*id)))
    {
        for source in cluster.backup_sources(None).await? {
            let backups = cluster.backups(&source).await?.into_iter();
            for (name, manifest) in backups.filter_map(|(name, manifest)| Some((name, manifest.ok()?))) {
                let is_newer = newest
                    .get(&source)
                    .is_none_or(|(_, _, known)| known.started_wall_ms <= manifest.started_wall_ms);
                if is_newer && manifest.finished_wall_ms <= wall_ms {
                    newest.insert(source.clone(), (cluster.clone(), name, manifest));
                }
            }
        }
    }
    let mut found = Vec::new();
    for (cluster, name, manifest) in newest.values() {
        let mut backup = describe_complete(cluster, name, manifest);
        find_archive_ends(cluster, name, manifest, &mut backup).await?;
        found.push(backup);
    }
    Ok(found)
}

pub(super) fn not_found(name: &BackupName) -> Status {
    Status::not_found(format!("backup {name} not found"))
}

fn uploaded_bytes(part: &BackupPart) -> u64 {
    let summary = part.summary.as_ref();
    summary.map_or(part.size_bytes, |summary| summary.uploaded_bytes)
}

fn describe(repository: &Repository, name: &BackupName, parts: &[BackupPart]) -> v1::Backup {
    let describe_part = |part: &BackupPart| v1::BackupPart {
        component: part.component.clone(),
        shard: part.shard,
        bytes: part.content_bytes(),
        checksum: Hash::from_slice(&part.hash)
            .map(|hash| hash.to_string())
            .unwrap_or_default(),
        archive_from: part.archive_from.clone(),
        archive_end_wall_ms: 0,
    };
    v1::Backup {
        name: name.to_string(),
        namespace: name.source().namespace().to_owned(),
        service: name.source().service().to_owned(),
        id: name.id().to_owned(),
        bytes: parts.iter().map(BackupPart::content_bytes).sum(),
        uploaded_bytes: parts.iter().map(uploaded_bytes).sum(),
        parts: parts.iter().map(describe_part).collect(),
        cluster_id: repository.cluster().0,
        ..v1::Backup::default()
    }
}

fn describe_complete(repository: &Repository, name: &BackupName, manifest: &BackupManifest) -> v1::Backup {
    v1::Backup {
        complete: true,
        started_wall_ms: manifest.started_wall_ms,
        finished_wall_ms: manifest.finished_wall_ms,
        ..describe(repository, name, &manifest.parts)
    }
}

/// See `Backups.List`.
pub(super) async fn list(backups: &Backups, request: v1::ServiceRequest) -> Result<Vec<v1::Backup>, Status> {
    let only = (!request.name.is_empty())
        .then(|| parse_source(&request))
        .transpose()?;
    let map = backups.core.map();
    let list = move |repository: Repository| async move {
        let ancestors = map.cluster.as_ref().map_or(&[][..], |cluster| &cluster.ancestors);
        let mut found = BTreeMap::new();
        for cluster in repository.backup_clusters().await? {
            let sources = match &only {
                Some(source) => vec![source.clone()],
                None => cluster.backup_sources(Some(namespace_of(&request))).await?,
            };
            let is_lineage =
                cluster.cluster() == repository.cluster() || ancestors.contains(&cluster.cluster().0);
            for source in sources {
                let service = service_space(source.namespace(), source.service());
                let space = map
                    .namespaces
                    .iter()
                    .find(|space| space.name == service)
                    .map(|space| space.id);
                for (name, manifest) in cluster.backups(&source).await? {
                    let backup = match manifest {
                        Ok(manifest) => v1::Backup {
                            is_own: is_lineage && space == Some(manifest.space),
                            ..describe_complete(&cluster, &name, &manifest)
                        },
                        Err(error) => v1::Backup {
                            error: error.reason(),
                            ..describe(&cluster, &name, &[])
                        },
                    };
                    // Ids have the time only in seconds.
                    let time = name.id().split('-').next().map(str::to_owned);
                    found
                        .entry((source.clone(), time, name.operation()))
                        .or_insert(backup);
                }
            }
        }
        Ok(found.into_values().collect())
    };
    backups.query(list).await
}

/// See `Backups.Get`.
pub(super) async fn get(
    backups: &Backups,
    name: BackupName,
    restore_to_ms: u64,
) -> Result<v1::Backup, Status> {
    // The service may be lost or unavailable, which is what restores are for.
    if restore_to_ms != 0
        && let Err(status) = specs::record(backups, name.source()).await
    {
        tracing::debug!(backup = %name, error = status.message(), "failed to archive the specification");
    }
    let missing = not_found(&name);
    let read = move |repository: Repository| async move {
        let Some((cluster, manifest)) = locate(&repository, &name).await? else {
            let parts = repository.backup_parts(&name).await?;
            return Ok((!parts.is_empty()).then(|| describe(&repository, &name, &parts)));
        };
        let manifest = manifest?;
        let corrupt =
            |error: prost::DecodeError| Error::new("read backup", &name, Cause::Corrupt(error.to_string()));
        let mut backup = describe_complete(&cluster, &name, &manifest);
        let archived = match restore_to_ms {
            0 => None,
            _ => {
                cluster
                    .archived_spec(name.source(), manifest.space, restore_to_ms)
                    .await?
            }
        };
        let own = v1::Spec::decode(&*manifest.spec).map_err(corrupt)?;
        backup.spec = Some(match archived {
            Some(spec) => specs::with_shards_of(v1::Spec::decode(&*spec).map_err(corrupt)?, &own),
            None => own,
        });
        find_archive_ends(&cluster, &name, &manifest, &mut backup).await?;
        Ok(Some(backup))
    };
    backups.query(read).await?.ok_or(missing)
}

/// See `Backups.Delete`. Returns the size of the backup.
pub(super) async fn delete(backups: &Arc<Backups>, name: BackupName) -> Result<u64, Status> {
    backups.snapshotter()?;
    if backups.running_operation(&name).await?.is_some() {
        let text = format!(
            "backup {name} is in progress; cancel operation {} first",
            name.operation()
        );
        return Err(Status::failed_precondition(text));
    }
    let restores = backups.restores().await?;
    let full_name = name.to_string();
    if let Some((_, service)) = restores.iter().find(|(backup, _)| *backup == full_name) {
        let text =
            format!("service {service} is being restored from backup {name}; wait for it or delete it");
        return Err(Status::failed_precondition(text));
    }
    let backup = name.clone();
    let retire = move |repository: Repository| async move {
        let (cluster, parts) = match locate(&repository, &backup).await? {
            Some((cluster, manifest)) => (cluster, manifest.unwrap_or_default().parts),
            None => match repository.backup_parts(&backup).await? {
                parts if parts.is_empty() => return Ok(None),
                parts => (repository, parts),
            },
        };
        cluster.retire_backup(&backup).await?;
        Ok(Some((
            cluster.cluster(),
            parts.iter().map(BackupPart::content_bytes).sum(),
        )))
    };
    let retired = backups.query(retire).await?;
    let (cluster, bytes) = retired.ok_or_else(|| not_found(&name))?;
    backups.shared.metrics.backups.deleted.inc();
    tracing::info!(backup = %name, "deleted backup");
    let purge = move |repository: Repository| async move {
        let repository = repository.for_cluster(cluster);
        repository.purge_backup(&name).await?;
        repository.collect_chunks(name.source()).await.map(drop)
    };
    let owner = backups.clone();
    retention::in_background(backups, async move { owner.with_repository(purge).await }).await;
    Ok(bytes)
}
