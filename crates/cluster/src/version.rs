//! Raises the cluster version to the highest one that all nodes support, once the last node is upgraded.

use machine::outcome::RefusalKind;
use machine::record::meta::{Change, ClusterMap, NodeState, RaiseVersion};
use node::{Core, ServerError, meta_command};
use types::PartitionId;

/// Returns the version to raise the cluster to, if all nodes support a newer one.
fn next_version(map: &ClusterMap) -> Option<u32> {
    let cluster = map.cluster.as_ref()?;
    let members = map
        .nodes
        .iter()
        .filter(|node| node.state != NodeState::Removed as i32);
    let supported = members.map(|node| node.version).min()?;
    (supported > cluster.version).then_some(supported)
}

/// Raises the cluster version if possible. Only the meta partition's leader calls this.
pub(crate) async fn raise_if_supported(core: &Core, map: &ClusterMap) {
    let Some(version) = next_version(map) else { return };
    tracing::info!(
        version,
        "all nodes support a newer format; raising the cluster version"
    );
    let raise = Change::RaiseVersion(RaiseVersion { version });
    match core.propose(PartitionId::META, meta_command(raise)).await {
        Ok(_) => {}
        // A node with an older version has joined since the map was read.
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
        Err(error) => {
            tracing::warn!(version, %error, "failed to raise the cluster version; retrying")
        }
    }
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{Cluster, Node};

    use super::*;

    #[test]
    fn version_is_raised_once_all_nodes_support_it() {
        let node = |id, version, state: NodeState| Node {
            id,
            version,
            state: state as i32,
            ..Node::default()
        };
        let map = |nodes| ClusterMap {
            cluster: Some(Cluster {
                version: 1,
                ..Cluster::default()
            }),
            nodes,
            ..ClusterMap::default()
        };
        let active = NodeState::Active;
        assert_eq!(
            next_version(&map(vec![node(1, 1, active), node(2, 1, active)])),
            None
        );
        assert_eq!(
            next_version(&map(vec![node(1, 2, active), node(2, 1, active)])),
            None
        );
        assert_eq!(
            next_version(&map(vec![node(1, 3, active), node(2, 2, active)])),
            Some(2)
        );
        let removed = node(2, 1, NodeState::Removed);
        assert_eq!(next_version(&map(vec![node(1, 2, active), removed])), Some(2));
        assert_eq!(next_version(&ClusterMap::default()), None);
    }
}
