//! Backs up and restores a plain volume, as a tar stream of the instance's data directory and its image's volumes.

mod pack;
mod unpack;
mod xattrs;

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use holdfast_client::v1;
use tokio::net::unix::pipe;
use tokio::time::sleep;

use super::{Dump, MESSAGE_BYTES, Transfer};
use crate::exec::user;
use crate::sandbox::Sandbox;

/// Delay before a failed backup is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The file beside the data that names the restore which has filled it.
const RESTORED: &str = "restored";

/// An `Order.volume_task`, with what it needs of its instance.
pub struct VolumeTask {
    pub task: v1::HookTask,
    pub ordinal: u32,
    /// The instance's directory on the agent's host.
    pub home: PathBuf,
    /// With the tag of the commands in it.
    pub sandbox: Option<(Arc<Sandbox>, u64)>,
    /// The user that gets restored files, which is empty for the agent's own. `None` keeps their owners, as a container needs.
    pub owner: Option<String>,
    pub transfer: Transfer,
}

impl VolumeTask {
    fn part(&self) -> v1::BackupPartRequest {
        v1::BackupPartRequest {
            backup: self.task.backup.clone(),
            shard: self.ordinal,
            ..v1::BackupPartRequest::default()
        }
    }

    /// Uploads the volume, and repeats that until it has succeeded.
    pub async fn back_up<T: Future<Output = ()>>(self, report: impl Fn(v1::TaskStatus) -> T) {
        let mut status = v1::TaskStatus {
            id: self.task.id,
            ..v1::TaskStatus::default()
        };
        report(status.clone()).await;
        while let Err(error) = self.transfer.dump(self.part(), true, || self.dump()).await {
            tracing::warn!(backup = self.task.backup, error, "failed to back up a volume");
            status.failures += 1;
            status.output = error;
            report(status.clone()).await;
            sleep(RETRY_DELAY).await;
        }
        status.done = true;
        report(status).await;
    }

    fn dump(&self) -> Result<Dump<'_>, String> {
        if let Some((sandbox, tag)) = &self.sandbox {
            let (writer, output) = tokio::io::duplex(MESSAGE_BYTES);
            return Ok(Dump {
                output: Box::pin(output),
                run: sandbox
                    .dump_volume(*tag, writer)
                    .map_ok(|()| String::new())
                    .boxed(),
            });
        }
        let failed = |error: io::Error| format!("cannot read the volume: {error}");
        let (reader, writer) = io::pipe().map_err(failed)?;
        let home = self.home.clone();
        // If the upload ends, so does this, with a broken pipe.
        let packing = self.transfer.blocking(move || {
            let mut writer = BufWriter::with_capacity(MESSAGE_BYTES, writer);
            pack::pack(&home, &mut writer)?;
            writer.flush().map(|()| String::new())
        });
        Ok(Dump {
            output: Box::pin(pipe::Receiver::from_owned_fd(reader.into()).map_err(failed)?),
            run: packing.map_err(failed).boxed(),
        })
    }

    /// Fills the volume from the backup, unless that has been done. The instance must not be running.
    pub async fn restore(&self) -> Result<(), String> {
        let restored = match &self.sandbox {
            Some((sandbox, tag)) => {
                let download = self.transfer.download(self.part()).await?;
                sandbox.load_volume(*tag, self.task.id, download.pieces).await
            }
            None => self.restore_on_host().await,
        };
        restored.map_err(|error| format!("cannot restore backup {}: {error}", self.task.backup))
    }

    async fn restore_on_host(&self) -> Result<(), String> {
        let failed = |error: io::Error| format!("cannot write the volume: {error}");
        let marker = self.home.join(RESTORED);
        let found = marker.clone();
        if self
            .transfer
            .blocking(move || found.try_exists())
            .await
            .map_err(failed)?
        {
            return Ok(());
        }
        let owner = self.owner.as_deref().map(user::lookup).transpose()?;
        let download = self.transfer.download(self.part()).await?;
        let (reader, writer) = io::pipe().map_err(failed)?;
        let mut writer = pipe::Sender::from_owned_fd(writer.into()).map_err(failed)?;
        let home = self.home.clone();
        let unpacking = self
            .transfer
            .blocking(move || unpack::unpack(&home, reader, owner.as_ref().map(Option::as_ref)));
        let copying = async move { download.copy_to(&mut writer).await };
        match futures::join!(unpacking, copying) {
            (Err(error), Err(cause)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                return Err(format!("{cause}; {}", failed(error)));
            }
            (unpacked, copied) => copied.and(unpacked.map_err(failed))?,
        }
        let home = self.home.clone();
        let finish = move || {
            unpack::install(&home)?;
            holdfast_file::replace(&marker, "", holdfast_file::WriteOptions::default())
        };
        self.transfer.blocking(finish).await.map_err(failed)
    }
}
