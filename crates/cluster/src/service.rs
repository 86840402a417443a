//! The `holdfast.v1.Cluster` gRPC service, which inspects and changes the cluster.
//!
//! A change is a command to the meta partition. It carries the caller's session, so a retry returns the
//! original response. The reconcilers then carry out the change, and long-running RPCs stream their progress.

mod change;
mod inspect;
mod moves;
pub(crate) mod namespace;
mod progress;
mod replication;
mod status;
mod watch_nodes;

use std::sync::Arc;

use node::require_leader::end_without_meta_leader;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use node::{Core, MetaWriter};
use proto::v1;
use proto::v1::cluster_server::{Cluster, ClusterServer};
use tonic::{Request, Response};
use types::PartitionId;

use crate::balancer::Balancer;

/// Maximum size of a request to this service.
const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// Implements `holdfast.v1.Cluster`.
#[derive(Clone)]
pub struct ClusterService {
    meta: MetaWriter,
    balancer: Arc<Balancer>,
}

/// Creates the gRPC server for the client port.
pub(crate) fn server(core: Arc<Core>, balancer: Arc<Balancer>) -> ClusterServer<ClusterService> {
    ClusterServer::new(ClusterService {
        meta: MetaWriter { core },
        balancer,
    })
    .max_decoding_message_size(MAX_REQUEST_BYTES)
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type WatchMapStream = RpcStream<v1::Map>;
    type MoveReplicaStream = RpcStream<v1::Progress>;
    type DrainNodeStream = RpcStream<v1::Progress>;

    async fn status(&self, _: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        Ok(Response::new(status::status(&self.meta.core).await))
    }

    async fn list_nodes(&self, _: Request<v1::ListNodesRequest>) -> RpcResult<v1::ListNodesResponse> {
        Ok(Response::new(inspect::nodes(&self.meta.core).await))
    }

    async fn list_partitions(
        &self,
        request: Request<v1::ListPartitionsRequest>,
    ) -> RpcResult<v1::ListPartitionsResponse> {
        into_rpc_result(inspect::partitions(&self.meta.core, &request.into_inner().partitions).await)
    }

    async fn get_map(&self, _: Request<v1::GetMapRequest>) -> RpcResult<v1::Map> {
        into_rpc_result(inspect::map(&self.meta.core))
    }

    async fn watch_map(&self, request: Request<v1::GetMapRequest>) -> RpcResult<Self::WatchMapStream> {
        let core = self.meta.core.clone();
        let maps = if request.metadata().contains_key(proto::metadata::NODES_ONLY) {
            watch_nodes::watch_nodes(core)
        } else {
            inspect::watch_map(core)
        };
        Ok(Response::new(end_without_meta_leader(&self.meta.core, maps)))
    }

    async fn open_session(&self, _: Request<v1::OpenSessionRequest>) -> RpcResult<v1::OpenSessionResponse> {
        into_rpc_result(change::open_session(&self.meta.core).await)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> RpcResult<v1::TransferLeaderResponse> {
        into_rpc_result(change::transfer(&self.meta, request.into_inner()).await)
    }

    async fn balance(&self, request: Request<v1::BalanceRequest>) -> RpcResult<v1::BalanceResponse> {
        into_rpc_result(change::balance(&self.meta, request.into_inner()).await)
    }

    async fn set_frozen(&self, request: Request<v1::SetFrozenRequest>) -> RpcResult<v1::SetFrozenResponse> {
        into_rpc_result(change::set_frozen(&self.meta, request.into_inner()).await)
    }

    async fn get_replication(&self, _: Request<v1::GetReplicationRequest>) -> RpcResult<v1::Replication> {
        into_rpc_result(replication::get(&self.meta.core).await)
    }

    async fn set_replication(
        &self,
        request: Request<v1::SetReplicationRequest>,
    ) -> RpcResult<v1::Replication> {
        into_rpc_result(replication::set(&self.meta, request.into_inner()).await)
    }

    async fn add_replica(
        &self,
        request: Request<v1::AddReplicaRequest>,
    ) -> RpcResult<v1::AddReplicaResponse> {
        into_rpc_result(change::add_replica(&self.meta, request.into_inner()).await)
    }

    async fn promote_replica(&self, request: Request<v1::ReplicaRequest>) -> RpcResult<v1::ReplicaResponse> {
        into_rpc_result(change::promote(&self.meta, request.into_inner()).await)
    }

    async fn remove_replica(&self, request: Request<v1::ReplicaRequest>) -> RpcResult<v1::ReplicaResponse> {
        into_rpc_result(change::remove_replica(&self.meta, request.into_inner()).await)
    }

    async fn move_replica(
        &self,
        request: Request<v1::MoveReplicaRequest>,
    ) -> RpcResult<Self::MoveReplicaStream> {
        let progress = progress::move_replica(self.meta.clone(), request.into_inner()).await?;
        Ok(Response::new(end_without_meta_leader(&self.meta.core, progress)))
    }

    async fn move_slots(&self, request: Request<v1::MoveSlotsRequest>) -> RpcResult<v1::SlotMove> {
        into_rpc_result(moves::create(&self.meta, request.into_inner()).await)
    }

    async fn list_slot_moves(
        &self,
        _: Request<v1::ListSlotMovesRequest>,
    ) -> RpcResult<v1::ListSlotMovesResponse> {
        into_rpc_result(moves::list(&self.meta.core).await)
    }

    async fn cancel_slot_move(&self, request: Request<v1::CancelSlotMoveRequest>) -> RpcResult<v1::SlotMove> {
        into_rpc_result(moves::cancel(&self.meta, request.into_inner()).await)
    }

    async fn get_auto_partitioning(
        &self,
        _: Request<v1::GetAutoPartitioningRequest>,
    ) -> RpcResult<v1::AutoPartitioning> {
        self.meta.core.read_map().await?;
        Ok(Response::new(self.balancer.describe(&self.meta.core).await))
    }

    async fn set_auto_partitioning(
        &self,
        request: Request<v1::SetAutoPartitioningRequest>,
    ) -> RpcResult<v1::AutoPartitioning> {
        moves::set_automatic(&self.meta, request.into_inner()).await?;
        Ok(Response::new(self.balancer.describe(&self.meta.core).await))
    }

    async fn drain_node(&self, request: Request<v1::NodeRequest>) -> RpcResult<Self::DrainNodeStream> {
        let progress = progress::drain(self.meta.clone(), request.into_inner()).await?;
        Ok(Response::new(end_without_meta_leader(&self.meta.core, progress)))
    }

    async fn undrain_node(&self, request: Request<v1::NodeRequest>) -> RpcResult<v1::NodeResponse> {
        into_rpc_result(change::undrain(&self.meta, request.into_inner()).await)
    }

    async fn remove_node(&self, request: Request<v1::NodeRequest>) -> RpcResult<v1::NodeResponse> {
        into_rpc_result(change::remove_node(&self.meta, request.into_inner()).await)
    }

    async fn remove_destroyed_node(&self, request: Request<v1::NodeRequest>) -> RpcResult<v1::NodeResponse> {
        into_rpc_result(change::remove_destroyed_node(&self.meta, request.into_inner()).await)
    }

    async fn list_namespaces(
        &self,
        _: Request<v1::ListNamespacesRequest>,
    ) -> RpcResult<v1::ListNamespacesResponse> {
        into_rpc_result(namespace::list(&self.meta.core).await)
    }

    async fn put_namespace(
        &self,
        request: Request<v1::PutNamespaceRequest>,
    ) -> RpcResult<v1::PutNamespaceResponse> {
        into_rpc_result(namespace::put(&self.meta, request.into_inner()).await)
    }

    async fn set_namespace_port(
        &self,
        request: Request<v1::SetNamespacePortRequest>,
    ) -> RpcResult<v1::Namespace> {
        into_rpc_result(namespace::set_port(&self.meta, request.into_inner()).await)
    }

    async fn delete_namespace(
        &self,
        request: Request<v1::DeleteNamespaceRequest>,
    ) -> RpcResult<v1::DeleteNamespaceResponse> {
        into_rpc_result(namespace::delete(&self.meta, request.into_inner()).await)
    }

    async fn check_consistency(
        &self,
        request: Request<v1::CheckConsistencyRequest>,
    ) -> RpcResult<v1::CheckConsistencyResponse> {
        into_rpc_result(
            inspect::consistency(&self.meta.core, PartitionId(request.into_inner().partition)).await,
        )
    }
}
