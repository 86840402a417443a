//! `Backups.Download`.

use std::sync::Arc;

use auth::{Call, Verb};
use futures::{StreamExt, TryStreamExt, stream};
use node::rpc::RpcStream;
use proto::v1;
use repository::{Archive, BackupManifest, BackupName, BackupPart, PartReader, QueuePosition, Repository};
use tokio::sync::mpsc;
use tonic::Status;

use super::transfer::{MESSAGE_BYTES, parse_part, respond, run, send};
use super::{Backups, authorize, catalog};
use crate::status::repository_status;

/// Restores go before dumps, but behind the snapshots that an operator has requested.
const POSITION: QueuePosition = QueuePosition {
    since_ms: u64::MAX,
    ..QueuePosition::FIRST
};
/// Number of chunks that are read ahead.
const CONCURRENT_CHUNKS: usize = 8;

/// See `Backups.Download`.
pub(super) fn download(
    backups: Arc<Backups>,
    call: Arc<Call>,
    request: v1::BackupPartRequest,
) -> RpcStream<v1::BackupChunk> {
    let (sender, responses) = mpsc::channel(1);
    let owner = backups.clone();
    let work = async move {
        let (name, _) = parse_part(&request)?;
        authorize::check(&owner, &call, Verb::Restore, &name, &request).await?;
        // A hook asks for the archive while its part may hold the last `backup` permit.
        let _permits = if request.archive {
            (None, owner.archive_permits.acquire().await.ok())
        } else {
            (
                Some(owner.snapshotter()?.scheduler().backup.acquire(POSITION).await),
                None,
            )
        };
        let backups = owner.clone();
        run(&owner, move |repository| {
            serve(backups, repository, request, sender)
        })
        .await
    };
    respond(&backups, responses, work)
}

async fn serve(
    backups: Arc<Backups>,
    repository: Repository,
    request: v1::BackupPartRequest,
    responses: mpsc::Sender<v1::BackupChunk>,
) -> Result<(), Status> {
    let (name, id) = parse_part(&request)?;
    let found = catalog::locate(&repository, &name)
        .await
        .map_err(repository_status)?;
    let (cluster, manifest) = found.ok_or_else(|| catalog::not_found(&name))?;
    let manifest = manifest.map_err(repository_status)?;
    let component = &request.component;
    let stored = manifest
        .parts
        .iter()
        .filter(|part| part.component == *component)
        .count();
    if request.shards != 0 && stored != request.shards as usize {
        return Err(Status::failed_precondition(format!(
            "backup {name} has {stored} shards of {component}, but the service has {}",
            request.shards
        )));
    }
    let part = manifest.parts.iter().find(|part| part.id() == id);
    let part = part.ok_or_else(|| Status::not_found(format!("backup {name} has no part {id}")))?;
    let outgoing = Outgoing {
        backups: &backups,
        cluster: &cluster,
        name: &name,
        part,
        responses,
    };
    match &part.summary {
        _ if request.archive => outgoing.send_archive(&manifest, &request).await?,
        None => outgoing.send_whole().await?,
        Some(summary) => outgoing.send_chunks(&request, summary.streamed).await?,
    }
    let verified = v1::BackupChunk {
        verified: true,
        ..Default::default()
    };
    send(&outgoing.responses, verified).await
}

/// The download of one part.
struct Outgoing<'a> {
    backups: &'a Backups,
    cluster: &'a Repository,
    name: &'a BackupName,
    part: &'a BackupPart,
    responses: mpsc::Sender<v1::BackupChunk>,
}

impl Outgoing<'_> {
    /// Sends data in at least one message like `template`. Only the last has its digest.
    async fn send(&self, mut data: &[u8], template: v1::BackupChunk) -> Result<(), Status> {
        let metrics = &self.backups.shared.metrics.backups;
        metrics.downloaded_bytes.inc_by(data.len() as u64);
        loop {
            let (head, rest) = data.split_at(data.len().min(MESSAGE_BYTES));
            let mut message = template.clone();
            message.data = head.to_vec();
            if rest.is_empty() {
                return send(&self.responses, message).await;
            }
            message.chunk = None;
            send(&self.responses, message).await?;
            data = rest;
        }
    }

    async fn send_whole(&self) -> Result<(), Status> {
        let scheduler = self.backups.snapshotter()?.scheduler();
        let mut reader = PartReader::new(self.cluster, scheduler, POSITION, self.name, self.part.clone());
        while let Some(data) = reader.next().await.map_err(repository_status)? {
            self.send(&data, v1::BackupChunk::default()).await?;
        }
        Ok(())
    }

    /// A caller that does not know chunks gets their content.
    async fn send_chunks(&self, request: &v1::BackupPartRequest, streamed: bool) -> Result<(), Status> {
        let mut index = self
            .cluster
            .chunk_index(self.name, self.part)
            .await
            .map_err(repository_status)?;
        let mut end = 0;
        index.retain(|chunk| {
            end += u64::from(chunk.size_bytes);
            end > request.offset
        });
        let read = |chunk| async move {
            let compressed = self.cluster.chunk(self.name.source(), self.part, chunk).await;
            compressed
                .map(|compressed| (chunk, compressed))
                .map_err(repository_status)
        };
        let mut chunks = stream::iter(index).map(read).buffered(CONCURRENT_CHUNKS);
        while let Some((chunk, compressed)) = chunks.try_next().await? {
            if !request.chunked {
                let decompress = move || zstd::bulk::decompress(&compressed, chunk.size_bytes as usize);
                let content = self.backups.core.env().blocking.run(decompress).await.flatten();
                let content = content
                    .map_err(|error| Status::data_loss(format!("cannot decompress a chunk: {error}")))?;
                self.send(&content, v1::BackupChunk::default()).await?;
                continue;
            }
            let template = v1::BackupChunk {
                compressed: true,
                streamed,
                chunk: Some(v1::ChunkDigest {
                    hash: chunk.hash.0.to_vec(),
                    bytes: chunk.size_bytes,
                }),
                ..Default::default()
            };
            self.send(&compressed, template).await?;
        }
        Ok(())
    }

    async fn send_archive(
        &self,
        manifest: &BackupManifest,
        request: &v1::BackupPartRequest,
    ) -> Result<(), Status> {
        let archive = catalog::archive_of(self.name, manifest, self.part);
        let names = if self.part.archive_from.is_empty() {
            Vec::new()
        } else if request.file.is_empty() {
            let files = self
                .cluster
                .archived_files(&archive, &self.part.archive_from)
                .await;
            files
                .map_err(repository_status)?
                .into_iter()
                .map(|(name, _)| name)
                .collect()
        } else {
            Archive::check_name(&request.file).map_err(Status::invalid_argument)?;
            vec![request.file.clone()]
        };
        for name in names {
            let content = if request.only_names {
                Default::default()
            } else {
                self.cluster
                    .archived_file(&archive, &name)
                    .await
                    .map_err(repository_status)?
            };
            let template = v1::BackupChunk {
                name,
                ..Default::default()
            };
            self.send(&content, template).await?;
        }
        Ok(())
    }
}
