//! Continuous archiving: moves the files in an instance's spool to the repository, and fetches them for a restore.
//!
//! The database renames each finished file into the spool. A file is removed once the repository has one of its name, so an
//! outage or a restart at any point only delays it. Every member may spool the same file, and the first upload wins.
//!
//! A repository that is down or slow must not stop the database, so a backlog that is about to fill the disk is discarded. A
//! marker in the spool records that gap until the next upload has succeeded, and the controllers then take a new backup.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::v1;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use types::limits::{ARCHIVE_FILE_BYTES, SERVICE_TEXT_BYTES};

use super::hook_file::{self, HookFile};
use super::upload::Upload;
use super::{Failure, Rotation, Transfer};
use crate::sandbox::Sandbox;
use crate::{disk, volume};

/// Interval between listings of the spool, and the delay after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for one attempt at one file.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a stop waits for the files that the process has left in the spool.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a sandbox's listing.
const LISTING_BYTES: usize = 16 * 1024 * 1024;
/// The file from which a streaming hook learns which archived files it can request.
const INDEX: &str = ".index";
/// Exists in a spool from which files were discarded, until the controllers know.
const GAP_MARKER: &str = ".gap";
/// While uploads succeed, a backlog of at most this many files is not discarded.
const SLOW_BACKLOG_FILES: usize = 64;

/// A directory of an instance, on the host or in its sandbox.
#[derive(Clone)]
pub struct InstanceDirectory {
    pub transfer: Transfer,
    pub path: PathBuf,
    /// With the tag of the commands that access it.
    pub sandbox: Option<(Arc<Sandbox>, u64)>,
}

/// Uploads the files of `spool` in the order of their names, as files of `group`. Never returns.
pub async fn upload_spool(
    spool: InstanceDirectory,
    group: v1::ArchiveFile,
    status: watch::Sender<v1::ArchiveStatus>,
) {
    let mut rotation = Rotation::new(&spool.transfer, &part_of_group(&group));
    loop {
        let mut error = upload_all(&spool, &mut rotation, &group, &status)
            .await
            .err()
            .unwrap_or_default();
        error.truncate(error.floor_char_boundary(SERVICE_TEXT_BYTES));
        if !error.is_empty() && status.borrow().error.is_empty() {
            tracing::warn!(service = group.service, error, "failed to archive; retrying");
        }
        status.send_if_modified(|status| std::mem::replace(&mut status.error, error) != status.error);
        sleep(POLL_INTERVAL).await;
    }
}

/// Uploads what a stopped process has left in `spool`. It may never run again, as when its service is being deleted.
pub async fn flush_spool(spool: InstanceDirectory, group: v1::ArchiveFile) {
    let mut rotation = Rotation::new(&spool.transfer, &part_of_group(&group));
    let status = watch::Sender::default();
    let mut error = "timed out".to_owned();
    let attempts = async {
        while let Err(cause) = upload_all(&spool, &mut rotation, &group, &status).await {
            error = cause;
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(FLUSH_TIMEOUT, attempts).await.is_err() {
        tracing::warn!(service = group.service, error, spool = %spool.path.display(), "a stopped instance has files that are not archived");
    }
}

fn part_of_group(group: &v1::ArchiveFile) -> v1::BackupPartRequest {
    v1::BackupPartRequest {
        component: group.component.clone(),
        shard: group.shard,
        ..v1::BackupPartRequest::default()
    }
}

/// Uploads and removes the files that are in the spool now.
async fn upload_all(
    spool: &InstanceDirectory,
    rotation: &mut Rotation<'_>,
    group: &v1::ArchiveFile,
    status: &watch::Sender<v1::ArchiveStatus>,
) -> Result<(), String> {
    let names = spool.list().await?;
    status.send_if_modified(|status| {
        std::mem::replace(&mut status.pending, names.len() as u32) != status.pending
    });
    for (index, name) in names.iter().enumerate() {
        let file = v1::ArchiveFile {
            name: name.clone(),
            ..group.clone()
        };
        let uploaded = limited(name, upload(spool, rotation, &file)).await;
        let backlog = &names[index..];
        let tolerated = if uploaded.is_ok() { SLOW_BACKLOG_FILES } else { 1 };
        if backlog.len() > tolerated && spool.is_nearly_full().await {
            return discard(spool, backlog).await;
        }
        uploaded?;
        // If the report fails, it is repeated after the next file.
        if spool.read(GAP_MARKER).await.is_ok() && limited(name, report_gap(rotation, group)).await.is_ok() {
            spool.remove(GAP_MARKER).await?;
        }
        spool.remove(name).await?;
        status.send_modify(|status| {
            status.pending -= 1;
            status.archived_wall_ms = spool.transfer.wall_ms();
            status.error.clear();
        });
    }
    Ok(())
}

/// Runs one attempt for the file `name`.
async fn limited(name: &str, attempt: impl Future<Output = Result<(), Failure>>) -> Result<(), String> {
    let attempt = timeout(ATTEMPT_TIMEOUT, attempt).await;
    attempt
        .unwrap_or_else(|_| Err(Failure::Transient("timed out".to_owned())))
        .map_err(|(Failure::Transient(error) | Failure::Permanent(error))| {
            format!("cannot archive {name}: {error}")
        })
}

/// Removes a backlog except for its last file, whose upload will show that the repository works again. Always fails.
async fn discard(spool: &InstanceDirectory, backlog: &[String]) -> Result<(), String> {
    let discarded = &backlog[..backlog.len() - 1];
    spool.replace(GAP_MARKER, Vec::new()).await?;
    for name in discarded {
        spool.remove(name).await?;
    }
    let text = format!(
        "discarded {} files that were not archived, because the disk is nearly full; a new backup will follow",
        discarded.len()
    );
    tracing::warn!(spool = %spool.path.display(), "{text}");
    Err(text)
}

async fn report_gap(rotation: &mut Rotation<'_>, group: &v1::ArchiveFile) -> Result<(), Failure> {
    let file = v1::ArchiveFile {
        name: proto::ARCHIVE_GAP.to_owned(),
        ..group.clone()
    };
    match Upload::open(&rotation.next().await?, first_message(file)).await? {
        None => Ok(()),
        Some(_) => Err(Failure::Transient("the controller has to be upgraded".to_owned())),
    }
}

fn first_message(file: v1::ArchiveFile) -> v1::UploadBackupRequest {
    v1::UploadBackupRequest {
        archive_file: Some(file),
        ..v1::UploadBackupRequest::default()
    }
}

async fn upload(
    spool: &InstanceDirectory,
    rotation: &mut Rotation<'_>,
    file: &v1::ArchiveFile,
) -> Result<(), Failure> {
    let Some(mut upload) = Upload::open(&rotation.next().await?, first_message(file.clone())).await? else {
        return Ok(());
    };
    let content = spool.read(&file.name).await.map_err(Failure::Permanent)?;
    upload.send_data(&content).await?;
    let last = v1::UploadBackupRequest {
        total_bytes: Some(content.len() as u64),
        ..v1::UploadBackupRequest::default()
    };
    upload.send(last).await
}

/// Downloads archived files that continue a part: all of them, or the one that `part` names.
pub async fn download(directory: &InstanceDirectory, part: v1::BackupPartRequest) -> Result<(), String> {
    let part = v1::BackupPartRequest {
        archive: true,
        ..part
    };
    let mut rotation = Rotation::new(&directory.transfer, &part);
    loop {
        let attempt = async {
            let mut chunks = rotation.next().await?.download_backup_part(part.clone()).await?;
            let mut name = String::new();
            let mut content = Vec::new();
            loop {
                let chunk = chunks.next().await?;
                if chunk.name != name && !name.is_empty() {
                    let written = directory.write(&name, std::mem::take(&mut content)).await;
                    written.map_err(Failure::Permanent)?;
                }
                if chunk.verified {
                    return Ok(());
                }
                name = chunk.name;
                content.extend(chunk.data);
            }
        };
        let attempt = attempt.await;
        if let Some(result) = rotation.conclude(attempt).await {
            return result;
        }
    }
}

/// Writes the names of the archived files that continue a part to [`INDEX`].
pub async fn download_index(
    directory: &InstanceDirectory,
    part: v1::BackupPartRequest,
) -> Result<(), String> {
    let part = v1::BackupPartRequest {
        archive: true,
        only_names: true,
        ..part
    };
    let mut rotation = Rotation::new(&directory.transfer, &part);
    loop {
        let attempt = async {
            let mut names = rotation.next().await?.download_backup_part(part.clone()).await?;
            let mut index = String::new();
            loop {
                match names.next().await? {
                    last if last.verified => return Ok(index),
                    next => index.extend([&next.name, "\n"]),
                }
            }
        };
        let attempt = attempt.await;
        if let Some(index) = rotation.conclude(attempt).await {
            return directory.replace(INDEX, index?.into_bytes()).await;
        }
    }
}

impl InstanceDirectory {
    /// The sorted names of its files. One with a leading dot is still being written.
    async fn list(&self) -> Result<Vec<String>, String> {
        let mut names = match &self.sandbox {
            Some((sandbox, tag)) => {
                let command = [
                    "sh",
                    "-c",
                    r#"[ ! -d "$0" ] || ls "$0""#,
                    &self.path.to_string_lossy(),
                ];
                let listing = sandbox.output(&command, *tag, LISTING_BYTES).await?;
                String::from_utf8_lossy(&listing)
                    .lines()
                    .map(str::to_owned)
                    .collect()
            }
            None => self.on_host("list", self.path.clone(), hook_file::list).await?,
        };
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        Ok(names)
    }

    /// Whether its file system has little more free space than the reserve, into which no instance may grow.
    async fn is_nearly_full(&self) -> bool {
        let space = match &self.sandbox {
            Some((sandbox, tag)) => {
                let command = ["stat", "-f", "-c", "%S %a %b", &self.path.to_string_lossy()];
                let printed = sandbox
                    .output(&command, *tag, LISTING_BYTES)
                    .await
                    .unwrap_or_default();
                let printed = String::from_utf8_lossy(&printed);
                let numbers: Vec<u64> = printed.split_whitespace().flat_map(str::parse).collect();
                <[u64; 3]>::try_from(numbers)
                    .ok()
                    .map(|[size, free, all]| (free.saturating_mul(size), all.saturating_mul(size)))
            }
            None => disk::space(&self.path),
        };
        space.is_some_and(|(free, total)| free < disk::reserve_bytes(total) / 2 * 3)
    }

    async fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        let path = self.path.join(name);
        let limit = ARCHIVE_FILE_BYTES + 1;
        let read = move |path: &Path| {
            let mut content = Vec::new();
            HookFile::kept(path)?
                .open()?
                .take(limit as u64)
                .read_to_end(&mut content)?;
            Ok(content)
        };
        let content = match &self.sandbox {
            Some((sandbox, tag)) => {
                sandbox
                    .output(&["cat", &path.to_string_lossy()], *tag, limit)
                    .await?
            }
            None => self.on_host("read", path, read).await?,
        };
        if content.len() == limit {
            return Err(format!("it is larger than {ARCHIVE_FILE_BYTES} bytes"));
        }
        Ok(content)
    }

    async fn write(&self, name: &str, content: Vec<u8>) -> Result<(), String> {
        if name.contains('/') || name.starts_with('.') {
            return Err(format!("invalid file name {name:?}"));
        }
        self.replace(name, content).await
    }

    /// Creates a file that appears only once it is complete.
    async fn replace(&self, name: &str, content: Vec<u8>) -> Result<(), String> {
        let staged = self.path.join(format!(".{name}.new"));
        let Some((sandbox, tag)) = &self.sandbox else {
            let name = name.to_owned();
            let write = move |path: &Path| {
                let file = HookFile::new(path)?;
                file.create()?.write_all(&content)?;
                file.rename(&name)
            };
            return self.on_host("write", staged, write).await;
        };
        sandbox
            .write_stream(&staged, futures::stream::iter([Ok(content)]))
            .await?;
        let path = self.path.join(name);
        sandbox
            .output(
                &["mv", "-f", &staged.to_string_lossy(), &path.to_string_lossy()],
                *tag,
                0,
            )
            .await
            .map(drop)
    }

    async fn remove(&self, name: &str) -> Result<(), String> {
        let path = self.path.join(name);
        match &self.sandbox {
            Some((sandbox, tag)) => sandbox
                .output(&["rm", "-f", &path.to_string_lossy()], *tag, 0)
                .await
                .map(drop),
            None => {
                self.on_host("remove", path, |path| HookFile::kept(path)?.remove())
                    .await
            }
        }
    }

    /// Removes the directory with its files.
    pub async fn erase(&self) -> Result<(), String> {
        match &self.sandbox {
            Some((sandbox, tag)) => sandbox
                .output(&["rm", "-rf", &self.path.to_string_lossy()], *tag, 0)
                .await
                .map(drop),
            None => self.on_host("remove", self.path.clone(), volume::erase).await,
        }
    }

    async fn on_host<T: Send + 'static>(
        &self,
        operation: &str,
        path: PathBuf,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let shown = path.display().to_string();
        let done = self
            .transfer
            .env
            .blocking
            .run(move || work(&path))
            .await
            .flatten();
        done.map_err(|error| format!("cannot {operation} {shown}: {error}"))
    }
}
