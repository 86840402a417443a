//! The method for `Snapshots.RecoverPartition`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use holdfast_api::v1::snapshots_client::SnapshotsClient;

type Stub = SnapshotsClient<PinnedChannel>;

impl Client {
    /// Plans the recovery of a data partition that has lost its quorum for good and, unless it is a dry run, starts it.
    /// [`Client::slot_moves`] shows its progress. The request's session is replaced. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition does not exist; `Invalid` for partition 0; `Refused` if it can still have a quorum, or if
    /// more would be lost than the request accepts.
    pub async fn recover_partition(
        &self,
        request: v1::RecoverPartitionRequest,
    ) -> Result<v1::PartitionRecovery, Error> {
        let in_session = |session| v1::RecoverPartitionRequest { session, ..request };
        if request.dry_run {
            return read!(
                self,
                "Snapshots.RecoverPartition",
                recover_partition,
                in_session(None)
            );
        }
        write!(self, "Snapshots.RecoverPartition", recover_partition, in_session)
    }
}
