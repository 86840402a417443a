//! The methods for `holdfast.v1.Operations`. They use no session: the token or target state in a request
//! makes it idempotent. The exception is `Advance`, which names a session in its metadata.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::operations_client::OperationsClient;

type Stub = OperationsClient<PinnedChannel>;

impl Client {
    /// Records the start of an operation, or returns the retained operation with the same token. Call it
    /// before causing external side effects, so that the next owner can resume or undo them. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch; `Invalid` if `kind` or `token` is empty or `data` exceeds 64 KiB; `Retry`
    /// if 64 operations are in progress.
    pub async fn begin_operation(&self, request: v1::BeginOperationRequest) -> Result<v1::Operation, Error> {
        read!(self, "Operations.Begin", begin, request)
    }

    /// Moves an operation to its next step, or counts another attempt of the current step.
    ///
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch or any other step, or if the operation has ended, has timed out or is
    /// being cancelled.
    pub async fn advance_operation(
        &self,
        request: v1::AdvanceOperationRequest,
    ) -> Result<v1::Operation, Error> {
        write_with_metadata!(self, "Operations.Advance", advance, request)
    }

    /// Ends an operation successfully. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch, or if the operation has timed out or has ended in another state.
    pub async fn complete_operation(&self, request: v1::EndOperationRequest) -> Result<v1::Operation, Error> {
        read!(self, "Operations.Complete", complete, request)
    }

    /// Ends an operation as failed, or as cancelled if cancellation was requested. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` for a stale epoch, or if the operation has completed.
    pub async fn fail_operation(&self, request: v1::EndOperationRequest) -> Result<v1::Operation, Error> {
        read!(self, "Operations.Fail", fail, request)
    }

    /// Asks the service's owner to abort and undo an operation. Cancelling an update rolls the service back
    /// to its last good version, if it has one. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if the operation is done or has failed.
    pub async fn cancel_operation(
        &self,
        service: &ServiceName,
        operation: u64,
    ) -> Result<v1::Operation, Error> {
        read!(self, "Operations.Cancel", cancel, request(service, operation))
    }

    /// Returns one operation. Read-only.
    pub async fn operation(&self, service: &ServiceName, operation: u64) -> Result<v1::Operation, Error> {
        read!(self, "Operations.Get", get, request(service, operation))
    }

    /// Lists a service's operations in progress and up to 32 finished ones, oldest first. Read-only.
    pub async fn operations(&self, service: &ServiceName) -> Result<Vec<v1::Operation>, Error> {
        let response = read!(self, "Operations.List", list, service.to_request())?;
        Ok(response.operations)
    }
}

fn request(service: &ServiceName, operation: u64) -> v1::OperationRequest {
    v1::OperationRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        operation,
    }
}
