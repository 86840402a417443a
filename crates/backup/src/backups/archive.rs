//! The side of `Backups.Upload` that stores the files of continuous archives.

use auth::Call;
use machine::record::meta::service_space;
use proto::v1;
use repository::{Archive, BackupSource, PartId, Repository};
use service_machine::backup::STREAMS_BACKUPS;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use types::limits::ARCHIVE_FILE_BYTES;

use super::{Backups, authorize, specs, upload};

/// Number of files that a node receives at a time.
pub(super) const CONCURRENT_FILES: usize = 4;

/// Stores one file, unless the archive has it. Sends `granted`, but not the last response.
pub(super) async fn upload(
    backups: &Backups,
    call: &Call,
    file: v1::ArchiveFile,
    mut requests: Streaming<v1::UploadBackupRequest>,
    responses: &mpsc::Sender<v1::UploadBackupResponse>,
) -> Result<(), Status> {
    let archive = Archive {
        source: BackupSource::new(&file.namespace, &file.service).map_err(Status::invalid_argument)?,
        space: file.space,
        generation: file.generation,
        part: PartId::new(&file.component, file.shard).map_err(Status::invalid_argument)?,
    };
    Archive::check_name(&file.name).map_err(Status::invalid_argument)?;
    authorize::check_archiver(backups, call, &file).await?;
    let service = service_space(&file.namespace, &file.service);
    if backups.core.find_key_space(&service).await?.id.0 != file.space {
        return Err(Status::failed_precondition(format!(
            "the instance belongs to an earlier service {service}"
        )));
    }
    if file.name == proto::ARCHIVE_GAP {
        tracing::warn!(%service, "an agent has discarded files of the archive; starting a backup");
        (backups.orchestrator.start_backup)(file.namespace, file.service).await?;
        return Ok(());
    }
    let found = archive.clone();
    let name = file.name.clone();
    if backups
        .query(move |repository: Repository| async move { repository.is_archived(&found, &name).await })
        .await?
    {
        return Ok(());
    }
    backups.check_free_space()?;
    // The data matters more, so it is stored even while the service's partition has no leader.
    if let Err(status) = specs::record(backups, &archive.source).await {
        tracing::warn!(%service, error = status.message(), "failed to archive the specification");
    }
    let _permit = backups.archive_permits.acquire().await;
    // If the agent is gone, so is its next message.
    let _ = responses.send(upload::granted(false)).await;
    let content = receive(&mut requests).await?;
    let bytes = content.len() as u64;
    let marks_end = backups.core.map().version() >= STREAMS_BACKUPS;
    let store = move |repository: Repository| async move {
        repository
            .archive_file(&archive, &file.name, content.into())
            .await?;
        if marks_end {
            repository.mark_archive_end(&archive).await?;
        }
        Ok(())
    };
    backups.query(store).await?;
    backups.shared.metrics.backups.uploaded_bytes.inc_by(bytes);
    Ok(())
}

async fn receive(requests: &mut Streaming<v1::UploadBackupRequest>) -> Result<Vec<u8>, Status> {
    let mut content = Vec::new();
    while let Some(message) = requests.message().await? {
        content.extend(message.data);
        let received = content.len();
        match message.total_bytes {
            _ if received > ARCHIVE_FILE_BYTES => {
                return Err(Status::invalid_argument(format!(
                    "an archived file can have at most {ARCHIVE_FILE_BYTES} bytes"
                )));
            }
            None => {}
            Some(total) if total == received as u64 => return Ok(content),
            Some(total) => {
                return Err(Status::invalid_argument(format!(
                    "received {received} of {total} bytes"
                )));
            }
        }
    }
    Err(Status::cancelled("the agent ended the upload early"))
}
