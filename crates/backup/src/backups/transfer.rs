//! `Backups.Upload` and `Backups.Download`. A transfer holds one of the scheduler's `backup` permits from before
//! the agent runs its hook until the part is stored, which also bounds memory: one chunk per permit.
//!
//! Dumps are not recorded in the meta partition, so the cluster-wide limit is enforced by dividing it among the
//! reachable nodes. A node without a share sends the agent to another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::{Call, Verb};
use futures::{FutureExt, StreamExt, stream};
use machine::record::snapshot as records;
use node::rpc::RpcStream;
use proto::v1;
use repository::{
    Archive, BackupName, PartId, PartReader, PartWriter, Permit, Priority, QueuePosition, Repository,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use types::limits::SNAPSHOT_ATTEMPTS;

use super::{Backups, archive, authorize, catalog, parse_name};
use crate::status::repository_status;

/// Size of the data in one message of a download.
const MESSAGE_BYTES: usize = 512 * 1024;
/// How often a waiting dump checks whether the cluster-wide limit has changed.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Requests for a report that a node must miss before the others take over its share.
const REPORT_ROUNDS: usize = 3;
/// Restores go before dumps, but behind the snapshots that an operator has requested.
const DOWNLOAD_POSITION: QueuePosition = QueuePosition {
    since_ms: u64::MAX,
    ..QueuePosition::FIRST
};

/// Streams the messages that `work` sends to the channel of `responses`, followed by its error, if any. Dropping
/// the stream cancels the work.
fn respond<T: Send + 'static>(
    backups: &Backups,
    responses: mpsc::Receiver<T>,
    work: impl Future<Output = Result<(), Status>> + Send + 'static,
) -> RpcStream<T> {
    let shared = backups.shared.clone();
    let failure = async move {
        let result = shared.draining.run_until_cancelled(work).await;
        let stopping = || Err(Status::unavailable("this controller is shutting down"));
        result.unwrap_or_else(stopping).err().map(Err)
    };
    let failure = failure.into_stream().filter_map(std::future::ready);
    Box::pin(stream::select(ReceiverStream::new(responses).map(Ok), failure))
}

async fn send<T>(responses: &mpsc::Sender<T>, message: T) -> Result<(), Status> {
    let sent = responses.send(message).await;
    sent.map_err(|_| Status::cancelled("the agent has disconnected"))
}

fn parse_part(part: &v1::BackupPartRequest) -> Result<(BackupName, PartId), Status> {
    let id = PartId::new(&part.component, part.shard).map_err(Status::invalid_argument)?;
    Ok((parse_name(&part.backup)?, id))
}

/// Runs the repository's side of a transfer on the snapshot runtime, and records its failure.
async fn run<F>(backups: &Backups, work: impl FnOnce(Repository) -> F + Send + 'static) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let done = backups
        .with_repository(|repository| work(repository).map(Ok))
        .await;
    done.flatten().inspect_err(|status| {
        backups.shared.metrics.backups.failures.inc();
        tracing::warn!(error = status.message(), "failed to transfer a part of a backup");
    })
}

/// See `Backups.Upload`.
pub(super) fn upload(
    backups: Arc<Backups>,
    call: Arc<Call>,
    requests: Streaming<v1::UploadBackupRequest>,
) -> RpcStream<v1::UploadBackupResponse> {
    let (sender, responses) = mpsc::channel(1);
    respond(
        &backups,
        responses,
        serve_upload(backups.clone(), call, requests, sender),
    )
}

async fn serve_upload(
    backups: Arc<Backups>,
    call: Arc<Call>,
    mut requests: Streaming<v1::UploadBackupRequest>,
    responses: mpsc::Sender<v1::UploadBackupResponse>,
) -> Result<(), Status> {
    let scheduler = backups.snapshotter()?.scheduler();
    let first = requests.message().await?.unwrap_or_default();
    let response = |granted, stored| v1::UploadBackupResponse { granted, stored };
    if let Some(file) = first.archive_file {
        archive::upload(&backups, &call, file, requests, &responses).await?;
        return send(&responses, response(false, true)).await;
    }
    let first = first.part.unwrap_or_default();
    let (name, part) = parse_part(&first)?;
    authorize::check(&backups, &call, Verb::Write, &name, &part).await?;
    let Some(operation) = backups.running_operation(&name).await? else {
        return Err(Status::failed_precondition(format!(
            "backup {name} is not in progress"
        )));
    };
    let backup = name.clone();
    let id = part.clone();
    let find = move |repository: Repository| async move { repository.backup_part(&backup, &id).await };
    if backups.query(find).await?.is_none() {
        let position = QueuePosition {
            priority: Priority::Scheduled,
            since_ms: operation.begun_wall_ms,
            number: 0,
        };
        backups.check_free_space()?;
        let _share = acquire_cluster_share(&backups, position).await?;
        let _permit = scheduler.backup.acquire(position).await;
        send(&responses, response(true, false)).await?;
        let owner = backups.clone();
        let store = move |repository: Repository| async move {
            let writer = PartWriter::new(
                &repository,
                owner.snapshotter()?.scheduler(),
                position,
                &name,
                part,
            );
            receive(&owner, &first, requests, writer).await
        };
        run(&backups, store).await?;
    }
    send(&responses, response(false, true)).await
}

async fn receive(
    backups: &Backups,
    part: &v1::BackupPartRequest,
    mut requests: Streaming<v1::UploadBackupRequest>,
    mut writer: PartWriter<'_>,
) -> Result<(), Status> {
    let mut received = 0;
    while let Some(message) = requests.message().await? {
        if message.part.as_ref().is_some_and(|named| named != part) {
            return Err(Status::invalid_argument(
                "an upload cannot switch to another part",
            ));
        }
        backups.check_free_space()?;
        writer.write(&message.data).await.map_err(repository_status)?;
        let bytes = message.data.len() as u64;
        backups.shared.metrics.backups.uploaded_bytes.inc_by(bytes);
        received += bytes;
        match message.total_bytes {
            None => {}
            Some(total) if total == received => {
                if !message.archive_from.is_empty() {
                    Archive::check_name(&message.archive_from).map_err(Status::invalid_argument)?;
                    writer.set_archive_from(message.archive_from);
                }
                return writer.commit().await.map_err(repository_status);
            }
            Some(total) => {
                return Err(Status::invalid_argument(format!(
                    "received {received} of {total} bytes"
                )));
            }
        }
    }
    Err(Status::cancelled(
        "the agent ended the upload early; its hook may have failed",
    ))
}

/// Waits for a permit of this node's share of the cluster-wide limit, if an operator has set one.
async fn acquire_cluster_share(backups: &Backups, position: QueuePosition) -> Result<Option<Permit>, Status> {
    let core = &backups.core;
    core.read_map().await?;
    let read_limit = || {
        core.read_meta(records::counters)
            .map(|found| found.unwrap_or_default().attempts_max())
    };
    let limit = read_limit()?;
    if limit >= SNAPSHOT_ATTEMPTS {
        return Ok(None);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..REPORT_ROUNDS {
        nodes.extend(core.collect_reports(&[], false).await);
        if core
            .raft()
            .peers()
            .iter()
            .all(|peer| nodes.contains_key(&peer.node))
        {
            break;
        }
    }
    nodes.retain(|_, report| report.takes_snapshots && !report.stopping);
    let rank = nodes.keys().position(|node| *node == core.node_id());
    let share = rank.map_or(0, |rank| {
        limit / nodes.len() + usize::from(rank < limit % nodes.len())
    });
    backups.cluster_share.resize(share);
    let mut permit = std::pin::pin!(backups.cluster_share.acquire(position));
    while backups.cluster_share.stats().limit > 0 && read_limit()? == limit {
        if let Ok(permit) = tokio::time::timeout(LIMIT_CHECK_INTERVAL, &mut permit).await {
            return Ok(Some(permit));
        }
    }
    let text = format!("this node has no share of the cluster's snapshot limit of {limit}; use another");
    Err(Status::unavailable(text))
}

/// See `Backups.Download`.
pub(super) fn download(
    backups: Arc<Backups>,
    call: Arc<Call>,
    request: v1::BackupPartRequest,
) -> RpcStream<v1::BackupChunk> {
    let (sender, responses) = mpsc::channel(1);
    let owner = backups.clone();
    let work = async move {
        let (name, part) = parse_part(&request)?;
        authorize::check(&owner, &call, Verb::Restore, &name, &part).await?;
        let _permit = owner
            .snapshotter()?
            .scheduler()
            .backup
            .acquire(DOWNLOAD_POSITION)
            .await;
        let backups = owner.clone();
        run(&owner, move |repository| {
            serve_download(backups, repository, name, part, request.archive, sender)
        })
        .await
    };
    respond(&backups, responses, work)
}

async fn serve_download(
    backups: Arc<Backups>,
    repository: Repository,
    name: BackupName,
    id: PartId,
    is_archive: bool,
    responses: mpsc::Sender<v1::BackupChunk>,
) -> Result<(), Status> {
    let found = catalog::locate(&repository, &name)
        .await
        .map_err(repository_status)?;
    let (cluster, manifest) = found.ok_or_else(|| catalog::not_found(&name))?;
    let manifest = manifest.map_err(repository_status)?;
    let part = manifest.parts.iter().find(|part| part.id() == id).cloned();
    let part = part.ok_or_else(|| Status::not_found(format!("backup {name} has no part {id}")))?;
    let message = |data, verified| v1::BackupChunk {
        data,
        verified,
        name: String::new(),
    };
    if is_archive {
        let found = catalog::continuation(&cluster, &name, &manifest, &part).await;
        let (archive, files) = found.map_err(repository_status)?;
        for (name, _) in files {
            let content = cluster
                .archived_file(&archive, &name)
                .await
                .map_err(repository_status)?;
            // The first message creates the file, even if it is empty.
            for data in std::iter::once(&[][..]).chain(content.chunks(MESSAGE_BYTES)) {
                send(
                    &responses,
                    v1::BackupChunk {
                        name: name.clone(),
                        ..message(data.to_vec(), false)
                    },
                )
                .await?;
            }
        }
        return send(&responses, message(Vec::new(), true)).await;
    }
    let scheduler = backups.snapshotter()?.scheduler();
    let mut reader = PartReader::new(&cluster, scheduler, DOWNLOAD_POSITION, &name, part);
    while let Some(chunk) = reader.next().await.map_err(repository_status)? {
        for data in chunk.chunks(MESSAGE_BYTES) {
            send(&responses, message(data.to_vec(), false)).await?;
        }
        backups
            .shared
            .metrics
            .backups
            .downloaded_bytes
            .inc_by(chunk.len() as u64);
    }
    send(&responses, message(Vec::new(), true)).await
}
