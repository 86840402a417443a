//! The RPCs for the number of voters, and for the time after which a silent node's replicas are replaced.

use machine::record::meta::{Change, ClusterMap, Replication};
use node::{Core, MetaWriter, ServerError};
use planner::zones::VoterTargets;
use proto::v1;

fn describe(map: &ClusterMap) -> v1::Replication {
    let targets = VoterTargets::new(map);
    v1::Replication {
        voters: map.voters() as u32,
        replace_after_ms: map.replace_after_ms().unwrap_or(0),
        data_voters: targets.data as u32,
        meta_voters: targets.meta as u32,
    }
}

/// Implements `Cluster.GetReplication`.
pub(super) async fn get(core: &Core) -> Result<v1::Replication, ServerError> {
    core.read_map().await?;
    Ok(describe(&core.map()))
}

/// Implements `Cluster.SetReplication`.
pub(super) async fn set(
    meta: &MetaWriter,
    request: v1::SetReplicationRequest,
) -> Result<v1::Replication, ServerError> {
    meta.core.read_map().await?;
    let change = Change::SetReplication(Replication {
        voters: request.voters,
        replace_after_ms: request.replace_after_ms,
    });
    meta.change(change, request.session).await?;
    Ok(describe(&meta.core.map()))
}
