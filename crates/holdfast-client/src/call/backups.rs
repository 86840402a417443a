//! The methods for `holdfast.v1.Backups`.

use crate::error::{Error, ErrorKind};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::retry::stub;
use crate::{Client, ServiceName, v1};
use futures::Stream;
use futures::future::BoxFuture;
use holdfast_api::v1::backups_client::BackupsClient;
use tokio::time::timeout_at;
use tonic::{Response, Status, Streaming};

type Stub = BackupsClient<PinnedChannel>;
type Opening<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// The responses of [`Client::upload_backup_part`] or [`Client::download_backup_part`]. The stream does not
/// reconnect: after an error, transfer the part again.
pub struct BackupStream<T> {
    operation: &'static str,
    client: Client,
    connection: Connection,
    stream: Streaming<T>,
}

impl<T> BackupStream<T> {
    /// Returns the next message. Do not call it after the last one. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// `Unknown` if the stream ends or its connection breaks.
    pub async fn next(&mut self) -> Result<T, Error> {
        let next = self.stream.message().await;
        let next = next.map_err(|status| {
            self.client
                .handle_status(self.operation, &self.connection, &status)
        });
        next?.ok_or_else(|| Error::new(ErrorKind::Unknown, self.operation, "the stream ended early"))
    }
}

fn request(backup: &str) -> v1::BackupRequest {
    v1::BackupRequest {
        backup: backup.to_owned(),
        restore_to_wall_ms: 0,
    }
}

impl Client {
    /// Starts a backup of a service's data, or returns the one in progress. Follow it with
    /// [`Client::operation`]; the operation's `target` is the backup's ID. Not idempotent: a retry starts another
    /// backup if the first has already ended.
    ///
    /// # Errors
    ///
    /// `Refused` if the service has neither a `dump` hook nor a volume of its own.
    pub async fn create_backup(&self, service: &ServiceName) -> Result<v1::Operation, Error> {
        let plan = self.plan_for_repository("Backups.Create");
        let send = |mut stub: Stub, request| async move { stub.create(request).await };
        self.unary(plan, service.to_request(), send).await
    }

    /// Starts a restore drill, which restores a service's latest backup into a temporary service and checks it, or returns
    /// the one in progress. Follow it with [`Client::operation`]. Not idempotent: a retry starts another drill if the first
    /// has already ended.
    ///
    /// # Errors
    ///
    /// `Refused` if the service has no `load` hook.
    pub async fn drill_backup(&self, service: &ServiceName) -> Result<v1::Operation, Error> {
        let plan = self.plan_for_repository("Backups.Drill");
        let send = |mut stub: Stub, request| async move { stub.drill(request).await };
        self.unary(plan, service.to_request(), send).await
    }

    /// Replaces the data of a paused service by its backup `NAMESPACE/SERVICE/ID`, with the archive up to
    /// `restore_to_wall_ms` unless that is 0. Not idempotent: a retry begins the restore again.
    ///
    /// # Errors
    ///
    /// `Refused` while an instance that has data is running.
    pub async fn restore_backup(&self, backup: &str, restore_to_wall_ms: u64) -> Result<v1::Backup, Error> {
        let request = v1::RestoreBackupRequest {
            backup: backup.to_owned(),
            restore_to_wall_ms,
        };
        let plan = self.plan_for_repository("Backups.Restore");
        let send = |mut stub: Stub, request| async move { stub.restore(request).await };
        self.unary(plan, request, send).await
    }

    /// Lists the complete backups of a service, or of its whole namespace if the name is empty. The service
    /// need not exist any longer. Read-only.
    pub async fn backups(&self, service: &ServiceName) -> Result<Vec<v1::Backup>, Error> {
        let plan = self.plan_for_repository("Backups.List");
        let send = |mut stub: Stub, request| async move { stub.list(request).await };
        Ok(self.unary(plan, service.to_request(), send).await?.backups)
    }

    /// Returns the backup named `NAMESPACE/SERVICE/ID`, with its service's specification. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Corrupt` if its manifest cannot be read.
    pub async fn backup(&self, backup: &str) -> Result<v1::Backup, Error> {
        self.backup_at(backup, 0).await
    }

    /// Like [`Client::backup`], with the specification that was in effect at `restore_to_wall_ms`, unless that is 0.
    ///
    /// # Errors
    ///
    /// As for [`Client::backup`].
    pub async fn backup_at(&self, backup: &str, restore_to_wall_ms: u64) -> Result<v1::Backup, Error> {
        let request = v1::BackupRequest {
            restore_to_wall_ms,
            ..request(backup)
        };
        let plan = self.plan_for_repository("Backups.Get");
        let send = |mut stub: Stub, request| async move { stub.get(request).await };
        self.unary(plan, request, send).await
    }

    /// Permanently deletes the backup named `NAMESPACE/SERVICE/ID`. Not idempotent: a retry can fail with
    /// `NotFound`.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Refused` while it is being taken or restored.
    pub async fn delete_backup(&self, backup: &str) -> Result<v1::DeleteBackupResponse, Error> {
        let plan = self.plan_for_repository("Backups.Delete");
        let send = |mut stub: Stub, request| async move { stub.delete(request).await };
        self.unary(plan, request(backup), send).await
    }

    /// For agents: opens the stream that stores one part of a backup in progress. See `Backups.Upload` for the
    /// order of the messages. Not retried.
    pub async fn upload_backup_part(
        &self,
        messages: impl Stream<Item = v1::UploadBackupRequest> + Send + 'static,
    ) -> Result<BackupStream<v1::UploadBackupResponse>, Error> {
        let open = |mut stub: Stub| -> Opening<_> { Box::pin(async move { stub.upload(messages).await }) };
        self.open_transfer("Backups.Upload", open).await
    }

    /// Streams one part of a complete backup. The data is valid only once a message has `verified`. Not
    /// retried.
    pub async fn download_backup_part(
        &self,
        part: v1::BackupPartRequest,
    ) -> Result<BackupStream<v1::BackupChunk>, Error> {
        let open = |mut stub: Stub| -> Opening<_> { Box::pin(async move { stub.download(part).await }) };
        self.open_transfer("Backups.Download", open).await
    }

    async fn open_transfer<T>(
        &self,
        operation: &'static str,
        open: impl FnOnce(Stub) -> Opening<T>,
    ) -> Result<BackupStream<T>, Error> {
        let deadline = self.plan(operation).deadline;
        let connection = self.inner.pool.pick(operation, deadline).await?;
        match timeout_at(deadline, open(stub(&connection))).await {
            Ok(Ok(response)) => Ok(BackupStream {
                operation,
                client: self.clone(),
                connection,
                stream: response.into_inner(),
            }),
            Ok(Err(status)) => Err(self.handle_status(operation, &connection, &status)),
            Err(_) => {
                self.inner.pool.mark_failed(&connection, true);
                let text = "timed out opening the stream";
                Err(Error::new(ErrorKind::Unknown, operation, text))
            }
        }
    }
}
