//! `Cluster.WatchMap` for a client that follows only the nodes.
//!
//! Every agent does. With the full map, creating one service would send each of them the key spaces of all services.

use std::future::ready;
use std::sync::Arc;

use futures::StreamExt;
use node::Core;
use node::rpc::RpcStream;
use proto::v1;
use tokio_stream::wrappers::WatchStream;

use super::inspect::describe_nodes;

/// Streams maps that have only the revision, the cluster id and the nodes, whenever a node's record changes.
pub(super) fn watch_nodes(core: Arc<Core>) -> RpcStream<v1::Map> {
    let mut sent = Vec::new();
    let maps = WatchStream::new(core.map_changed()).filter_map(move |_| {
        let map = core.map();
        let Some(cluster) = map.cluster.as_ref().filter(|_| map.nodes != sent) else {
            return ready(None);
        };
        sent.clone_from(&map.nodes);
        ready(Some(Ok(v1::Map {
            revision: cluster.map_revision,
            cluster_id: core.cluster_id().0,
            nodes: describe_nodes(&core, &map, None),
            ..v1::Map::default()
        })))
    });
    Box::pin(maps)
}
