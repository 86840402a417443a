//! Restores the data of a service whose hosts were lost together with their cluster. See docs/design/backups.md.
//!
//! The cluster's record says which hosts those were. Until a restore has replaced them, the service's instances wait for their
//! hosts, so nothing serves an empty volume. The work follows from the records alone, so it continues after any interruption.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use machine::command::Body;
use node::{Core, KeySpace, ServerError, command};
use proto::v1;
use service_machine::backup::is_lost;
use service_machine::command::StartRestore;
use service_machine::workload::hook;
use service_machine::{Change, Desired, GroupId, Instance, ServiceRecords, Spec};

use super::ReconcilerState;
use crate::service_name;

/// Delay before the repository is searched again for a service that has no usable backup.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// The command that replaces a service's data by a backup.
pub(crate) fn start_restore(backup: &v1::Backup, to_wall_ms: u64, last_lost_host: u64) -> Change {
    let part = |part: &v1::BackupPart| GroupId {
        component: part.component.clone(),
        shard: part.shard,
    };
    Change::StartRestore(StartRestore {
        backup: backup.name.clone(),
        to_wall_ms,
        parts: backup.parts.iter().map(part).collect(),
        last_lost_host,
    })
}

/// Whether a service has data that a backup can replace, and that is lost with the hosts up to `last_lost_host`.
pub(crate) fn has_lost_data(spec: &Spec, instances: &[Instance], last_lost_host: u64) -> bool {
    let can_load = |instance: &&Instance| {
        spec.has_plain_volumes()
            || spec
                .part(&instance.component)
                .is_some_and(|part| part.hooks.contains_key(hook::LOAD))
    };
    is_lost(instances.iter().filter(can_load), last_lost_host)
}

/// Returns the work that is due, if there is any.
pub(super) fn next_step(
    core: &Arc<Core>,
    state: &Arc<ReconcilerState>,
    space: &KeySpace,
    records: &ServiceRecords,
) -> Option<BoxFuture<'static, Result<(), ServerError>>> {
    let lost = core.map().cluster.as_ref()?.lost_hosts?;
    let spec = records.spec()?.clone();
    if records.service.desired() == Desired::Deleted
        || !has_lost_data(&spec, &records.instances, lost.last_host)
    {
        return None;
    }
    let catalog = state.catalog.get()?.clone();
    // The backup that the lost data itself was loaded from, and when that began.
    let origin = match &records.service.restore {
        Some(restore) => Some((
            restore.backup.clone(),
            restore.to_wall_ms,
            restore.started_wall_ms,
        )),
        None if spec.restore_from.is_empty() => None,
        None => Some((spec.restore_from.clone(), spec.restore_to_wall_ms, 0)),
    };
    let ordinals: Vec<u32> = records.volumes_to_back_up().map(|lost| lost.ordinal).collect();
    let core = core.clone();
    let space = space.clone();
    Some(Box::pin(async move {
        let (namespace, name) = service_name(&space);
        let search = async {
            let closest = catalog.closest(namespace, name, lost.restore_to_ms).await?;
            let is_current = |since_ms: u64| {
                closest
                    .as_ref()
                    .is_some_and(|(backup, _)| backup.started_wall_ms >= since_ms)
            };
            let (backup, to_wall_ms) = match origin.filter(|(_, _, since_ms)| !is_current(*since_ms)) {
                Some((backup, to_wall_ms, _)) => (catalog.get(&backup).await?, to_wall_ms),
                None => closest.ok_or("it has no backup")?,
            };
            check_parts(&spec, &ordinals, &backup)
                .map(|()| start_restore(&backup, to_wall_ms, lost.last_host))
        };
        match search.await {
            Ok(change) => core
                .propose(space.partition, command(&space, Body::from(change)))
                .await
                .map(drop),
            Err(error) => {
                tracing::warn!(service = %space.name, error, "cannot restore the service's lost data");
                tokio::time::sleep(SEARCH_INTERVAL).await;
                Ok(())
            }
        }
    }))
}

/// Fails if a shard or the volume of one of `ordinals` would stay empty, or a part would not be loaded.
fn check_parts(spec: &Spec, ordinals: &[u32], backup: &v1::Backup) -> Result<(), String> {
    let is_missing = |ordinal: &&u32| backup.parts.iter().all(|part| part.shard != **ordinal);
    if spec.has_plain_volumes()
        && let Some(ordinal) = ordinals.iter().find(is_missing)
    {
        return Err(format!(
            "backup {} lacks the volume of ordinal {ordinal}",
            backup.name
        ));
    }
    for component in &spec.components {
        let parts = backup
            .parts
            .iter()
            .filter(|part| part.component == component.name)
            .count();
        if parts != 0 && parts != component.shards as usize {
            return Err(format!(
                "backup {} has {parts} shards of {}, and the service has {}",
                backup.name, component.name, component.shards
            ));
        }
    }
    Ok(())
}
