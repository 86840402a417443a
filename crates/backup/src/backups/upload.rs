//! `Backups.Upload`. An upload holds one of the scheduler's `backup` permits from before the agent runs its hook until the part
//! is stored, which also bounds memory.
//!
//! Dumps are not recorded in the meta partition, so the cluster-wide limit is enforced by dividing it among the
//! reachable nodes. A node without a share sends the agent to another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::{Call, Verb};
use futures::TryFutureExt;
use machine::record::snapshot as records;
use node::rpc::RpcStream;
use proto::v1;
use repository::{
    Archive, ChunkWriter, Hash, NewChunk, PartWriter, Permit, Priority, QueuePosition, Repository,
};
use service_machine::backup::STREAMS_BACKUPS;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use types::limits::{BACKUP_CHUNK_BYTES, SNAPSHOT_ATTEMPTS};

use super::transfer::{MESSAGE_BYTES, parse_part, respond, run, send};
use super::{Backups, archive, authorize};
use crate::status::repository_status;

/// How often a waiting dump checks whether the cluster-wide limit has changed.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Requests for a report that a node must miss before the others take over its share.
const REPORT_ROUNDS: usize = 3;

type Responses = mpsc::Sender<v1::UploadBackupResponse>;

/// See `Backups.Upload`.
pub(super) fn upload(
    backups: Arc<Backups>,
    call: Arc<Call>,
    requests: Streaming<v1::UploadBackupRequest>,
) -> RpcStream<v1::UploadBackupResponse> {
    let (sender, responses) = mpsc::channel(1);
    let owner = backups.clone();
    let work = async move {
        serve(owner, call, requests, sender.clone()).await?;
        let stored = v1::UploadBackupResponse {
            stored: true,
            ..Default::default()
        };
        send(&sender, stored).await
    };
    respond(&backups, responses, work)
}

pub(super) fn granted(chunked: bool) -> v1::UploadBackupResponse {
    v1::UploadBackupResponse {
        granted: true,
        chunked,
        ..Default::default()
    }
}

async fn serve(
    backups: Arc<Backups>,
    call: Arc<Call>,
    mut requests: Streaming<v1::UploadBackupRequest>,
    responses: Responses,
) -> Result<(), Status> {
    let scheduler = backups.snapshotter()?.scheduler();
    let first = requests.message().await?.unwrap_or_default();
    if let Some(file) = first.archive_file {
        return archive::upload(&backups, &call, file, requests, &responses).await;
    }
    let first = first.part.unwrap_or_default();
    let (name, part) = parse_part(&first)?;
    authorize::check(&backups, &call, Verb::Write, &name, &first).await?;
    let Some(operation) = backups.running_operation(&name).await? else {
        return Err(Status::failed_precondition(format!(
            "backup {name} is not in progress"
        )));
    };
    let backup = name.clone();
    let id = part.clone();
    let find = move |repository: Repository| async move { repository.backup_part(&backup, &id).await };
    if backups.query(find).await?.is_some() {
        return Ok(());
    }
    let position = QueuePosition {
        priority: Priority::Scheduled,
        since_ms: operation.begun_wall_ms,
        number: 0,
    };
    backups.check_free_space()?;
    let _share = acquire_cluster_share(&backups, position).await?;
    let _permit = scheduler.backup.acquire(position).await;
    let is_chunked = first.chunked && backups.core.map().version() >= STREAMS_BACKUPS;
    let owner = backups.clone();
    let store = move |repository: Repository| async move {
        let scheduler = owner.snapshotter()?.scheduler();
        let incoming = Incoming {
            backups: &owner,
            part: first,
            requests,
            responses,
            received_bytes: 0,
        };
        if is_chunked {
            let writer = ChunkWriter::begin(&repository, scheduler, position, &name, part).await;
            incoming.store_chunks(writer.map_err(repository_status)?).await
        } else {
            incoming
                .store_whole(PartWriter::new(&repository, scheduler, position, &name, part))
                .await
        }
    };
    run(&backups, store).await
}

/// The rest of an upload that has its permit.
struct Incoming<'a> {
    backups: &'a Backups,
    part: v1::BackupPartRequest,
    requests: Streaming<v1::UploadBackupRequest>,
    responses: Responses,
    /// The size of the part's content so far.
    received_bytes: u64,
}

impl Incoming<'_> {
    async fn next(&mut self) -> Result<v1::UploadBackupRequest, Status> {
        let ended = || Status::cancelled("the agent ended the upload early; its hook may have failed");
        let message = self.requests.message().await?.ok_or_else(ended)?;
        if message.part.as_ref().is_some_and(|named| *named != self.part) {
            return Err(Status::invalid_argument(
                "an upload cannot switch to another part",
            ));
        }
        if !message.archive_from.is_empty() {
            Archive::check_name(&message.archive_from).map_err(Status::invalid_argument)?;
        }
        self.backups.check_free_space()?;
        let metrics = &self.backups.shared.metrics.backups;
        metrics.uploaded_bytes.inc_by(message.data.len() as u64);
        Ok(message)
    }

    /// Whether this message is the last. Fails if data is missing then.
    fn ends_with(&self, message: &v1::UploadBackupRequest) -> Result<bool, Status> {
        let received = self.received_bytes;
        match message.total_bytes {
            Some(total) if total != received => Err(Status::invalid_argument(format!(
                "received {received} of {total} bytes"
            ))),
            total => Ok(total.is_some()),
        }
    }

    /// For an agent or a cluster of version 15.
    async fn store_whole(mut self, mut writer: PartWriter<'_>) -> Result<(), Status> {
        send(&self.responses, granted(false)).await?;
        loop {
            let message = self.next().await?;
            writer.write(&message.data).await.map_err(repository_status)?;
            self.received_bytes += message.data.len() as u64;
            if self.ends_with(&message)? {
                writer.set_archive_from(message.archive_from);
                return writer.commit().await.map_err(repository_status);
            }
        }
    }

    async fn store_chunks(mut self, mut writer: ChunkWriter<'_>) -> Result<(), Status> {
        let known: Vec<u8> = writer.known().flatten().copied().collect();
        for known in known.chunks(MESSAGE_BYTES) {
            let response = v1::UploadBackupResponse {
                known: known.to_vec(),
                ..Default::default()
            };
            send(&self.responses, response).await?;
        }
        send(&self.responses, granted(true)).await?;
        let (sender, chunks) = mpsc::channel(1);
        let writing = writer
            .write(ReceiverStream::new(chunks))
            .map_err(repository_status);
        let ((), last) = futures::try_join!(writing, self.receive_chunks(sender))?;
        let committed = writer.commit(last.archive_from, last.streamed).await;
        committed.map(drop).map_err(repository_status)
    }

    /// Returns the last message.
    async fn receive_chunks(
        &mut self,
        chunks: mpsc::Sender<NewChunk>,
    ) -> Result<v1::UploadBackupRequest, Status> {
        let mut compressed = Vec::new();
        loop {
            let mut message = self.next().await?;
            compressed.append(&mut message.data);
            // A frame is only slightly larger than data that cannot be compressed.
            if compressed.len() > 2 * BACKUP_CHUNK_BYTES {
                return Err(Status::invalid_argument("a chunk is too large"));
            }
            if let Some(digest) = &message.chunk {
                let hash =
                    Hash::from_slice(&digest.hash).filter(|_| digest.bytes as usize <= BACKUP_CHUNK_BYTES);
                let chunk = NewChunk {
                    hash: hash.ok_or_else(|| Status::invalid_argument("a chunk has an invalid digest"))?,
                    size_bytes: digest.bytes,
                    compressed: std::mem::take(&mut compressed).into(),
                };
                self.received_bytes += u64::from(digest.bytes);
                send(&chunks, chunk).await?;
            }
            if self.ends_with(&message)? {
                return Ok(message);
            }
        }
    }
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
