//! A scripted fake of `holdfast.v1.Cluster`.

use futures::future::BoxFuture;
use holdfast_client::{Dialer, Options, metadata, v1};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use testkit::MemoryNet;
use tonic::metadata::MetadataValue;
use tonic::transport::server::Router;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};
use v1::cluster_server::{Cluster, ClusterServer};

/// The errors that successive writes return before they start to succeed, and a record of the requests.
#[derive(Default)]
pub struct Script {
    failures: Vec<Status>,
    writes: Vec<v1::Session>,
    sessions: u64,
    pub drains: Vec<v1::Session>,
    /// The cluster ID in responses to `OpenSession`. Empty to omit it.
    cluster: &'static str,
    /// The cluster ID that each `OpenSession` request carried, or an empty string for none.
    pinned_ids: Vec<String>,
}

#[derive(Clone, Default)]
pub struct Fake(pub Arc<Mutex<Script>>);

impl Fake {
    pub fn failing(failures: Vec<Status>) -> Fake {
        Fake(Arc::new(Mutex::new(Script {
            failures,
            ..Script::default()
        })))
    }

    pub fn with_cluster_id(cluster: &'static str) -> Fake {
        Fake(Arc::new(Mutex::new(Script {
            cluster,
            ..Script::default()
        })))
    }

    pub fn pinned_ids(&self) -> Vec<String> {
        self.0.lock().expect("lock").pinned_ids.clone()
    }

    pub fn writes(&self) -> Vec<(u64, u64)> {
        self.0
            .lock()
            .expect("lock")
            .writes
            .iter()
            .map(|s| (s.client_id, s.seq))
            .collect()
    }

    pub async fn serve(&self) -> String {
        serve(Server::builder().add_service(ClusterServer::new(self.clone()))).await
    }
}

/// Serves `router` on the in-memory network and returns the address.
pub async fn serve(router: Router) -> String {
    let (address, incoming) = MemoryNet::incoming();
    tokio::spawn(router.serve_with_incoming(incoming));
    address
}

type Steps = tokio_stream::Iter<std::vec::IntoIter<Result<v1::Progress, Status>>>;
type Maps = tokio_stream::Iter<std::vec::IntoIter<Result<v1::Map, Status>>>;

// Defines RPCs that return UNIMPLEMENTED, in the expanded form because `async_trait` does not see into
// macros.
macro_rules! refuse {
    ($($name:ident($request:ty) -> $reply:ty;)*) => {
        $(fn $name<'a, 'b>(&'a self, _: Request<$request>) -> BoxFuture<'b, Result<Response<$reply>, Status>>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(async { Err(Status::unimplemented("not implemented by the fake")) })
        })*
    };
}

#[tonic::async_trait]
impl Cluster for Fake {
    type WatchMapStream = Maps;
    type MoveReplicaStream = Steps;
    type DrainNodeStream = Steps;

    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        let mut script = self.0.lock().expect("lock");
        script.sessions += 1;
        let cluster_id = request.metadata().get(metadata::CLUSTER);
        let cluster_id = cluster_id.map_or("", |cluster| cluster.to_str().expect("ascii"));
        script.pinned_ids.push(cluster_id.to_owned());
        let mut response = Response::new(v1::OpenSessionResponse {
            client_id: 100 + script.sessions,
            ttl_ms: 1000,
        });
        if !script.cluster.is_empty() {
            let cluster = MetadataValue::from_static(script.cluster);
            response.metadata_mut().insert(metadata::CLUSTER, cluster);
        }
        Ok(response)
    }

    async fn put_namespace(
        &self,
        request: Request<v1::PutNamespaceRequest>,
    ) -> Result<Response<v1::PutNamespaceResponse>, Status> {
        let request = request.into_inner();
        let mut script = self.0.lock().expect("lock");
        script
            .writes
            .push(request.session.expect("writes carry a session"));
        if !script.failures.is_empty() {
            return Err(script.failures.remove(0));
        }
        let namespace = v1::Namespace {
            id: 7,
            name: request.name,
            ..Default::default()
        };
        Ok(Response::new(v1::PutNamespaceResponse {
            namespace: Some(namespace),
        }))
    }

    async fn watch_map(&self, _: Request<v1::GetMapRequest>) -> Result<Response<Maps>, Status> {
        let mut script = self.0.lock().expect("lock");
        script.sessions += 1;
        let newest = script.sessions;
        // Each stream repeats the previous map, sends a new one and then breaks.
        let maps = [newest.saturating_sub(1), newest].map(|revision| {
            Ok(v1::Map {
                revision,
                ..Default::default()
            })
        });
        let broken = [Err(Status::unavailable("going down"))];
        let all: Vec<_> = maps.into_iter().chain(broken).collect();
        Ok(Response::new(tokio_stream::iter(all)))
    }

    async fn drain_node(&self, request: Request<v1::NodeRequest>) -> Result<Response<Steps>, Status> {
        let mut script = self.0.lock().expect("lock");
        script
            .drains
            .push(request.into_inner().session.expect("a session"));
        let first = Ok(v1::Progress {
            done: 1,
            total: 2,
            text: "leaders".to_owned(),
        });
        let last = match script.drains.len() {
            1 => Err(Status::unavailable("going down")),
            _ => Ok(v1::Progress {
                done: 2,
                total: 2,
                text: "replicas".to_owned(),
            }),
        };
        Ok(Response::new(tokio_stream::iter(vec![first, last])))
    }

    async fn move_replica(&self, _: Request<v1::MoveReplicaRequest>) -> Result<Response<Steps>, Status> {
        Err(Status::failed_precondition(
            "node 2 has no replica of partition 5",
        ))
    }

    refuse! {
        set_namespace_port(v1::SetNamespacePortRequest) -> v1::Namespace;
        move_slots(v1::MoveSlotsRequest) -> v1::SlotMove;
        list_slot_moves(v1::ListSlotMovesRequest) -> v1::ListSlotMovesResponse;
        cancel_slot_move(v1::CancelSlotMoveRequest) -> v1::SlotMove;
        get_auto_partitioning(v1::GetAutoPartitioningRequest) -> v1::AutoPartitioning;
        set_auto_partitioning(v1::SetAutoPartitioningRequest) -> v1::AutoPartitioning;
        status(v1::StatusRequest) -> v1::StatusResponse;
        list_nodes(v1::ListNodesRequest) -> v1::ListNodesResponse;
        list_partitions(v1::ListPartitionsRequest) -> v1::ListPartitionsResponse;
        get_map(v1::GetMapRequest) -> v1::Map;
        transfer_leader(v1::TransferLeaderRequest) -> v1::TransferLeaderResponse;
        balance(v1::BalanceRequest) -> v1::BalanceResponse;
        set_frozen(v1::SetFrozenRequest) -> v1::SetFrozenResponse;
        add_replica(v1::AddReplicaRequest) -> v1::AddReplicaResponse;
        promote_replica(v1::ReplicaRequest) -> v1::ReplicaResponse;
        remove_replica(v1::ReplicaRequest) -> v1::ReplicaResponse;
        get_replication(v1::GetReplicationRequest) -> v1::Replication;
        set_replication(v1::SetReplicationRequest) -> v1::Replication;
        remove_destroyed_node(v1::NodeRequest) -> v1::NodeResponse;
        undrain_node(v1::NodeRequest) -> v1::NodeResponse;
        remove_node(v1::NodeRequest) -> v1::NodeResponse;
        list_namespaces(v1::ListNamespacesRequest) -> v1::ListNamespacesResponse;
        delete_namespace(v1::DeleteNamespaceRequest) -> v1::DeleteNamespaceResponse;
        check_consistency(v1::CheckConsistencyRequest) -> v1::CheckConsistencyResponse;
    }
}

#[derive(Debug)]
struct MemoryDialer;

#[tonic::async_trait]
impl Dialer for MemoryDialer {
    async fn dial(&self, endpoint: &Endpoint, _: Duration) -> Result<Channel, tonic::transport::Error> {
        endpoint.connect_with_connector(MemoryNet::connector()).await
    }
}

/// Returns the default options, with the in-memory network.
pub fn in_memory() -> Options {
    Options {
        env: Some(Arc::new(MemoryDialer)),
        ..Options::default()
    }
}
