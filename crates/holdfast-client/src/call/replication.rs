//! The methods for the number of voters and for lost nodes.

use super::Stub;
use crate::error::Error;
use crate::{Client, v1};
use holdfast_api::id::NodeId;

impl Client {
    /// Returns how many voters the partitions have, and when the replicas of a silent node are replaced. Read-only.
    pub async fn replication(&self) -> Result<v1::Replication, Error> {
        read!(
            self,
            "GetReplication",
            get_replication,
            v1::GetReplicationRequest {}
        )
    }

    /// Sets the voters per data partition, or the time after which a silent node's replicas are replaced, where 0 means
    /// never. `None` keeps a value. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` unless there are 3 or 5 voters and at least 5 seconds; `Refused` if some nodes are not upgraded.
    pub async fn set_replication(
        &self,
        voters: Option<u32>,
        replace_after_ms: Option<u64>,
    ) -> Result<v1::Replication, Error> {
        let request = |session| v1::SetReplicationRequest {
            voters,
            replace_after_ms,
            session,
        };
        write!(self, "SetReplication", set_replication, request)
    }

    /// Permanently removes a node whose data is gone for good, although it still holds replicas. Returns the new map
    /// revision. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the node never existed; `Refused` if it is running, or some nodes are not upgraded.
    pub async fn remove_destroyed_node(&self, node: NodeId) -> Result<u64, Error> {
        let request = |session| v1::NodeRequest {
            node: node.0,
            session,
        };
        let response = write!(self, "RemoveDestroyedNode", remove_destroyed_node, request)?;
        Ok(response.map_revision)
    }
}
