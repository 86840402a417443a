//! `Snapshots.Verify`: checks that a set can be restored.
//!
//! Each partition is downloaded, its files are hashed, and its state hash is recomputed from every record.
//! The download is deleted afterwards. If a partition does not fit on the disk, only its file hashes are
//! checked, and the response says so. Verification shares the node's transfer permits with uploads. `archive`
//! checks the archived log that follows the set.

mod archive;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use node::Core;
use proto::v1;
use repository::{Cause, Error, Permits, QueuePosition, Repository, SetMember, SnapshotId};
use tokio::time::sleep;
use tonic::Status;
use types::PartitionId;

use self::archive::LogCheck;
use super::{Service, set};
use crate::snapshotter::{Snapshotter, verify_download};
use crate::status::repository_status;

/// Partitions verified concurrently.
const PARTITION_CONCURRENCY: usize = 2;
/// Long enough for the disk guard to measure free space again.
const DISK_REFRESH_DELAY: Duration = Duration::from_millis(300);

type VerifyStream = Pin<Box<dyn Stream<Item = Result<v1::VerifiedSnapshot, Status>> + Send>>;

/// See `Snapshots.Verify`.
pub(super) fn verify(service: &Service, request: v1::VerifySnapshotRequest) -> Result<VerifyStream, Status> {
    let core = service.core().clone();
    let snapshotter = service.require_snapshotter()?.clone();
    if request.sample_percent > 100 {
        return Err(Status::invalid_argument("sample_percent must be at most 100"));
    }
    let sample = Some(request.sample_percent).filter(|percent| (1..100).contains(percent));
    let results = async move {
        let number = request.set;
        let find = move |repository: Repository| async move { set::find(&repository, number).await };
        let (_, set) = snapshotter
            .query_repository(find)
            .await
            .map_err(repository_status)?;
        let log = Arc::new(LogCheck::new(set.clone()));
        let is_in_set = |partition: &&u32| set.snapshots.iter().any(|member| member.partition == **partition);
        if let Some(unknown) = request.partitions.iter().find(|partition| !is_in_set(partition)) {
            let text = format!("set {} has no snapshot of partition {unknown}", set.number);
            return Err(Status::not_found(text));
        }
        let is_requested = |member: &SetMember| {
            request.partitions.is_empty() || request.partitions.contains(&member.partition)
        };
        // Partitions that exceed their share of the disk budget go last, one at a time.
        let share_bytes = disk_budget(&core, &snapshotter) / PARTITION_CONCURRENCY as u64;
        let is_small = |member: &SetMember| sample.is_some() || member.size_bytes <= share_bytes;
        let is_encrypted = !set.key_ids.is_empty();
        let members = set.snapshots.into_iter().filter(is_requested);
        let (small, large): (Vec<SetMember>, Vec<SetMember>) = members.partition(is_small);
        let check = move |member: SetMember| {
            let snapshot = check(core.clone(), snapshotter.clone(), member, sample, is_encrypted);
            check_log(snapshotter.clone(), log.clone(), snapshot)
        };
        let small = stream::iter(small)
            .map(check.clone())
            .buffer_unordered(PARTITION_CONCURRENCY);
        Ok::<_, Status>(small.chain(stream::iter(large).then(check)).map(Ok))
    };
    Ok(Box::pin(stream::once(results).try_flatten()))
}

/// Returns the disk space that verification may use: half of what is available to snapshots. The other half
/// is left for incoming replicas and client writes.
fn disk_budget(core: &Core, snapshotter: &Snapshotter) -> u64 {
    let free_bytes = core.disk_guard().free_bytes();
    free_bytes.saturating_sub(snapshotter.scheduler().min_free_bytes()) / 2
}

async fn check(
    core: Arc<Core>,
    snapshotter: Arc<Snapshotter>,
    member: SetMember,
    sample: Option<u32>,
    is_encrypted: bool,
) -> v1::VerifiedSnapshot {
    let id = member.id();
    let size_bytes = member.size_bytes;
    let owner = snapshotter.clone();
    let permits = snapshotter.scheduler().upload.clone();
    let work = move |repository: Repository| async move {
        let snapshot = SnapshotCheck {
            repository: repository.requiring_encryption(is_encrypted),
            id,
            permits,
        };
        if sample.is_some() {
            return snapshot.hash_files(sample).await;
        }
        if disk_budget(&core, &owner) < size_bytes {
            // The previous check may have freed its space since the last measurement.
            sleep(DISK_REFRESH_DELAY).await;
        }
        let budget_bytes = disk_budget(&core, &owner);
        if size_bytes <= budget_bytes {
            return snapshot.download_and_open(&core).await;
        }
        let node = core.node_id();
        let error =
            format!("not opened: needs {size_bytes} bytes of disk, but node {node} can spare {budget_bytes}");
        let hashed = snapshot.hash_files(None).await?;
        Ok(v1::VerifiedSnapshot { error, ..hashed })
    };
    let checked = snapshotter.with_repository(work).await;
    v1::VerifiedSnapshot {
        partition: id.partition.0,
        ..checked.unwrap_or_else(|error| failed(&error))
    }
}

/// Adds the check of the archived log to that of a snapshot, if that was read in full and is intact.
async fn check_log(
    snapshotter: Arc<Snapshotter>,
    log: Arc<LogCheck>,
    snapshot: impl Future<Output = v1::VerifiedSnapshot>,
) -> v1::VerifiedSnapshot {
    let verified = snapshot.await;
    if !matches!(verified.state(), v1::Integrity::Whole | v1::Integrity::Hashed) {
        return verified;
    }
    let partition = verified.partition;
    let permits = snapshotter.scheduler().upload.clone();
    let work = move |repository| async move { log.run(repository, PartitionId(partition), &permits).await };
    match snapshotter.with_repository(work).await {
        Ok(segments) => v1::VerifiedSnapshot {
            segments: segments.len() as u32,
            bytes: verified.bytes + segments.iter().map(|segment| segment.size_bytes).sum::<u64>(),
            ..verified
        },
        Err(error) => v1::VerifiedSnapshot {
            partition,
            ..failed(&error)
        },
    }
}

/// Converts an error to a result: `damaged` if it proves corruption, and otherwise `unread`, which says
/// nothing about the snapshot.
fn failed(error: &Error) -> v1::VerifiedSnapshot {
    let state = match &error.cause {
        Cause::Missing | Cause::Corrupt(_) | Cause::Format { .. } | Cause::Foreign(_) => "damaged",
        Cause::Credentials
        | Cause::Rejected
        | Cause::Throttled
        | Cause::Timeout
        | Cause::Unavailable
        | Cause::Full
        | Cause::MissingKey(_)
        | Cause::Revoked
        | Cause::PendingDeletion
        | Cause::Local(_)
        | Cause::Invalid(_) => "unread",
    };
    v1::VerifiedSnapshot {
        state: state.to_owned(),
        error: error.to_string(),
        ..v1::VerifiedSnapshot::default()
    }
}

/// The verification of one partition's snapshot.
struct SnapshotCheck {
    repository: Repository,
    id: SnapshotId,
    permits: Permits,
}

impl SnapshotCheck {
    /// Queues behind all manually requested snapshots.
    const POSITION: QueuePosition = QueuePosition {
        since_ms: u64::MAX,
        ..QueuePosition::FIRST
    };

    /// Checks the hashes of all files, or of `percent` of them, without storing anything.
    async fn hash_files(&self, percent: Option<u32>) -> Result<v1::VerifiedSnapshot, Error> {
        let files = self.repository.manifest(self.id).await?.files.len();
        let sample = percent.map(|percent| (files * percent as usize).div_ceil(100));
        let verified = self
            .repository
            .verify(self.id, sample, &self.permits, Self::POSITION);
        let verified = verified.await?;
        match verified.errors.into_iter().next() {
            Some(error) => Err(error),
            None => Ok(v1::VerifiedSnapshot {
                files: verified.files as u32,
                bytes: verified.bytes,
                state: if percent.is_some() { "sampled" } else { "hashed" }.to_owned(),
                ..v1::VerifiedSnapshot::default()
            }),
        }
    }

    /// Downloads the snapshot into a staging area of the meta replica's store, opens it and checks its state.
    async fn download_and_open(&self, core: &Core) -> Result<v1::VerifiedSnapshot, Error> {
        let id = self.id;
        let failed = |error: io::Error| Error::new("open", id, Cause::Local(error.to_string()));
        let blocking = core.env().blocking;
        let none = || {
            Error::new(
                "open",
                id,
                Cause::Local("the meta replica is not open".to_owned()),
            )
        };
        let store = core.replica(PartitionId::META).ok_or_else(none)?.store();
        let incoming = blocking.run(move || store.receive()).await.flatten();
        let download = self.repository.download(id, &self.permits, Self::POSITION);
        let mut download = download.await?;
        let (mut incoming, downloaded) = download.run(incoming.map_err(failed)?).await;
        if let Err(error) = downloaded {
            // Hash all files to find every corrupt one, so that later snapshots do not reuse any of them.
            return match &error.cause {
                Cause::Corrupt(_) => self.hash_files(None).await.and(Err(error)),
                _ => Err(error),
            };
        }
        let manifest = download.manifest().clone();
        let verified = v1::VerifiedSnapshot {
            files: manifest.files.len() as u32,
            bytes: manifest.size_bytes(),
            opened: true,
            state: "whole".to_owned(),
            ..v1::VerifiedSnapshot::default()
        };
        let compared = blocking
            .run(move || verify_download(&mut *incoming, &manifest))
            .await
            .flatten();
        match compared {
            Ok(()) => Ok(verified),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(Error::new("open", id, Cause::Corrupt(error.to_string())))
            }
            Err(error) => Err(failed(error)),
        }
    }
}
