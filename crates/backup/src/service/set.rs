//! RPCs that list, describe, pin and prune snapshot sets.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures::{Stream, StreamExt};
use machine::record::snapshot as records;
use node::Core;
use node::status::after_write;
use proto::v1;
use repository::{
    CatalogEntry, Cause, Error, Manifest, Repository, RetentionCandidate, SetId, SetManifest, SetMember,
    SweepReport,
};
use tonic::Status;

use super::Service;
use crate::coordinator::{retention, sweep_once};
use crate::snapshotter::sets;
use crate::status::repository_status;

/// Manifests read concurrently.
const MANIFEST_CONCURRENCY: usize = 16;

/// Finds the set with this number, or the latest readable and complete set if `number` is 0. It does not skip a set
/// whose key is missing.
pub(super) async fn find(repository: &Repository, number: u64) -> Result<(SetId, SetManifest), Error> {
    let sets = sets(repository).await?.into_iter();
    let mut matching = sets.filter(|set| match number {
        0 => match &set.content {
            Ok(set) => !set.is_partial(),
            Err(error) => matches!(error.cause, Cause::MissingKey(_)),
        },
        number => set.id.number == number,
    });
    match matching.next() {
        Some(CatalogEntry { id, content, .. }) => content.map(|set| (id, set)),
        None if number == 0 => Err(Error::new("find", "any snapshot set", Cause::Missing)),
        None => Err(Error::new("find", format!("set {number}"), Cause::Missing)),
    }
}

fn describe(id: SetId, set: &SetManifest, pins: &[SetId], jobs: &BTreeMap<u64, u64>) -> v1::SnapshotSet {
    let partition = |member: &SetMember| v1::PartitionSnapshot {
        partition: member.partition,
        log_index: member.index,
        bytes: member.size_bytes,
        manifest: member.id().to_string(),
        ..v1::PartitionSnapshot::default()
    };
    v1::SnapshotSet {
        id: id.number,
        cluster_id: set.cluster,
        job: jobs.get(&id.number).copied().unwrap_or(0),
        taken_ms: set.created_wall_ms,
        labels: set.labels.clone(),
        pinned: pins.contains(&id),
        bytes: set.snapshots.iter().map(|member| member.size_bytes).sum(),
        partitions: set.snapshots.iter().map(partition).collect(),
        damage: String::new(),
        key_ids: set.key_ids.clone(),
        missing_partitions: set.missing_partitions.clone(),
    }
}

/// Maps set numbers to the ids of the retained jobs that published them.
fn jobs(core: &Core) -> BTreeMap<u64, u64> {
    let jobs = core.read_meta(records::jobs).ok().flatten();
    let jobs = jobs.unwrap_or_default().into_iter();
    jobs.filter(|job| job.set != 0)
        .map(|job| (job.set, job.id))
        .collect()
}

/// See `Snapshots.ListSets`.
pub(super) async fn list(service: &Service) -> Result<v1::ListSnapshotSetsResponse, Status> {
    let snapshotter = service.require_snapshotter()?;
    let work = |repository: Repository| async move {
        let pins = repository.pins().await?;
        Ok((sets(&repository).await?, pins))
    };
    let (found, pins) = snapshotter
        .query_repository(work)
        .await
        .map_err(repository_status)?;
    let jobs = jobs(service.core());
    let sets = found.into_iter().rev().map(|found| match found.content {
        Ok(set) => describe(found.id, &set, &pins, &jobs),
        Err(error) => v1::SnapshotSet {
            id: found.id.number,
            taken_ms: found.published_ms,
            damage: error.to_string(),
            key_ids: match error.cause {
                Cause::MissingKey(id) => vec![id.to_string()],
                _ => Vec::new(),
            },
            ..v1::SnapshotSet::default()
        },
    });
    Ok(v1::ListSnapshotSetsResponse {
        sets: sets.collect(),
        repository: snapshotter.settings().url.clone(),
    })
}

/// See `Snapshots.GetSet`.
pub(super) async fn get(service: &Service, number: u64) -> Result<v1::SnapshotSet, Status> {
    let jobs = jobs(service.core());
    let work = move |repository: Repository| async move {
        let (id, set) = find(&repository, number).await?;
        let pins = repository.pins().await?;
        let mut described = describe(id, &set, &pins, &jobs);
        let repository = repository.requiring_encryption(!set.key_ids.is_empty());
        let manifests = set.ids().map(|id| repository.manifest(id));
        let manifests: Vec<_> = futures::stream::iter(manifests)
            .buffered(MANIFEST_CONCURRENCY)
            .collect()
            .await;
        for (partition, manifest) in described.partitions.iter_mut().zip(manifests) {
            match manifest {
                Ok(manifest) => add_details(partition, &manifest),
                Err(error) => described.damage = error.to_string(),
            }
        }
        Ok(described)
    };
    let found = service.require_snapshotter()?.query_repository(work).await;
    found.map_err(repository_status)
}

fn add_details(partition: &mut v1::PartitionSnapshot, manifest: &Manifest) {
    partition.node = manifest.node;
    partition.machine_hash = manifest
        .state_hash
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    partition.files = manifest.files.len() as u32;
    partition.taken_ms = manifest.created_wall_ms;
    partition.term = term(manifest);
}

/// Decodes the term from the manifest's log id, which is in the partition store's encoding.
fn term(manifest: &Manifest) -> u64 {
    let read = raft::convert::log_id_from_bytes(&manifest.log_id);
    read.map_or(0, |id| raft::convert::log_id_to_proto(&id).term)
}

/// See `Snapshots.PinSet`.
pub(super) async fn pin(
    service: &Service,
    request: v1::PinSnapshotSetRequest,
) -> Result<v1::SnapshotSet, Status> {
    let snapshotter = service.require_snapshotter()?;
    let change = move |repository: Repository| async move {
        let (id, _) = find(&repository, request.set).await?;
        if request.pinned {
            repository.pin(id).await
        } else {
            repository.unpin(id).await
        }
    };
    let change = async {
        let changed = snapshotter.query_repository(change).await;
        changed.map_err(|error| after_write(repository_status(error)))
    };
    service.meta.run_once(request.session, change).await?;
    get(service, request.set).await
}

/// Sweeps per prune. Sets reference snapshots, which reference files, and a sweep deletes nothing that was
/// still referenced when it began, so each level takes one sweep.
const SWEEP_PASSES: usize = 3;

type PruneStream = Pin<Box<dyn Stream<Item = Result<v1::PrunedSnapshots, Status>> + Send>>;

/// See `Snapshots.Prune`.
pub(super) fn prune(service: &Service, dry_run: bool) -> Result<PruneStream, Status> {
    let core = service.core().clone();
    let snapshotter = service.require_snapshotter()?.clone();
    let work = async move {
        let kept = retention(&core, &snapshotter);
        let now_ms = core.raft().time_ms();
        let list_candidates = move |repository: Repository| async move {
            let pins = repository.pins().await?;
            let sets = sets(&repository).await?;
            let partial = sets
                .iter()
                .filter(|set| set.content.as_ref().is_ok_and(SetManifest::is_partial));
            let partial: Vec<SetId> = partial.map(|set| set.id).collect();
            let kept = sets.into_iter().map(|set| RetentionCandidate {
                id: set.id,
                age_ms: now_ms.saturating_sub(set.published_ms),
                exempt: pins.contains(&set.id),
            });
            Ok((kept.collect::<Vec<RetentionCandidate<SetId>>>(), partial))
        };
        let (before, partial) = snapshotter
            .query_repository(list_candidates)
            .await
            .map_err(repository_status)?;
        if dry_run {
            let grace_ms = snapshotter.settings().grace_ms;
            let old = |mut set: RetentionCandidate<SetId>| {
                set.exempt |= set.age_ms < grace_ms;
                set
            };
            let surplus = kept.expired_sets(before.into_iter().map(old).collect(), |id| partial.contains(id));
            return Ok(v1::PrunedSnapshots {
                sets: surplus.iter().map(|id| id.number).collect(),
                ..v1::PrunedSnapshots::default()
            });
        }
        let mut swept = SweepReport::default();
        for _ in 0..SWEEP_PASSES {
            let next = sweep_once(&core, &snapshotter).await.map_err(repository_status)?;
            swept.snapshots += next.snapshots;
            swept.files += next.files;
            swept.bytes += next.bytes;
            swept.errors = next.errors;
        }
        let (after, _) = snapshotter
            .with_repository(list_candidates)
            .await
            .map_err(repository_status)?;
        let deleted = before
            .iter()
            .filter(|set| !after.iter().any(|left| left.id == set.id));
        Ok(v1::PrunedSnapshots {
            sets: deleted.map(|set| set.id.number).collect(),
            snapshots: swept.snapshots as u64,
            files: swept.files as u64,
            bytes: swept.bytes,
            left: swept.errors.iter().map(Error::to_string).collect(),
        })
    };
    Ok(Box::pin(futures::stream::once(work)))
}
