//! The method for `Snapshots.ImportNamespace`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use holdfast_api::v1::snapshots_client::SnapshotsClient;

type Stub = SnapshotsClient<PinnedChannel>;

impl Client {
    /// Applies one step of importing keys, history and leases into an empty namespace. Idempotent.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name or record; `Refused` if the namespace is not empty or its quota is
    /// exceeded, or if the import was aborted.
    pub async fn import_namespace(
        &self,
        step: v1::ImportNamespaceRequest,
    ) -> Result<v1::ImportNamespaceResponse, Error> {
        read!(self, "Snapshots.ImportNamespace", import_namespace, step)
    }
}
