//! `Maintenance.Snapshot`: streams the request's namespace as an etcd snapshot file.
//!
//! The file is a linearizable read of one point-in-time view. It is generated in small steps on the blocking
//! pool as the client reads it. A node without a replica relays the call to one that has it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use auth::policy::EtcdPolicy;
use auth::records::{EtcdPermission, EtcdRole, EtcdUser};
use etcd_client::proto::{PbSnapshotRequest, PbSnapshotResponse};
use etcd_snapshot::{Auth, Export, Permission, Role, User, UserOptions};
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt, future};
use machine::Query;
use machine::outcome::Empty;
use machine::query::{QueryKind, QueryResult};
use machine::record::Space;
use node::{Core, KeySpace, ServerError};
use parking_lot::Mutex;
use proto::metadata;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use types::limits::ETCD_SNAPSHOT_STREAMS;
use watch::stream::NO_LEADER_TIMEOUT;

use crate::Etcd;

/// Request metadata that marks a relayed call, which is never relayed again.
const RELAYED: &str = "holdfast-relayed";
/// Request metadata that leaves the users and roles out. A relay presents the node's certificate, which may read them.
const KEYS_ONLY: &str = "holdfast-keys-only";
/// Maximum number of a node's streams that the certificates of one namespace can hold.
const STREAMS_PER_TENANT: usize = 2;
/// Time limit for connecting to another node, and for its response to a keep-alive ping.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

type Responses = BoxStream<'static, Result<PbSnapshotResponse, Status>>;

/// Limits a node's concurrent snapshot streams. Each holds buffers and keeps old tables from being deleted.
#[derive(Clone)]
pub(crate) struct Permits {
    node: Arc<Semaphore>,
    /// By namespace id, while a stream holds one.
    tenants: Arc<Mutex<BTreeMap<u32, Weak<Semaphore>>>>,
}

impl Default for Permits {
    fn default() -> Permits {
        Permits {
            node: Arc::new(Semaphore::new(ETCD_SNAPSHOT_STREAMS)),
            tenants: Arc::default(),
        }
    }
}

impl Permits {
    fn for_tenant(&self, space: &KeySpace) -> Result<OwnedSemaphorePermit, Status> {
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, held| held.strong_count() > 0);
        let held = tenants.get(&space.id.0).and_then(Weak::upgrade);
        let own = held.unwrap_or_else(|| Arc::new(Semaphore::new(STREAMS_PER_TENANT)));
        tenants.insert(space.id.0, Arc::downgrade(&own));
        own.try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "this node is already sending {STREAMS_PER_TENANT} snapshots of the namespace; retry later"
            ))
        })
    }
}

pub(crate) async fn stream(etcd: &Etcd, request: &MetadataMap) -> Result<Responses, Status> {
    let permit = etcd.snapshots.node.clone().try_acquire_owned().map_err(|_| {
        Status::resource_exhausted(format!(
            "this node is already sending {ETCD_SNAPSHOT_STREAMS} snapshots; retry later"
        ))
    })?;
    let caller = etcd.key_space()?;
    let is_tenant = caller.call.check(|grants| Ok(grants.is_tenant())).await?;
    let own_permit = is_tenant
        .then(|| etcd.snapshots.for_tenant(&caller))
        .transpose()?;
    let keys_only = is_tenant || request.contains_key(KEYS_ONLY);
    let mut space = KeySpace::clone(&caller);
    // This waits for the end of a move. The export reports any other error.
    let _ = etcd
        .core
        .query(space.partition, namespace_query(&space), true)
        .await;
    space.partition = etcd.core.locate(space.slot).partition;
    let responses = if etcd.core.is_local(space.partition) || request.contains_key(RELAYED) {
        export(etcd, &space, keys_only).await?
    } else {
        relay(&etcd.core, &space, request, keys_only).await?
    };
    let hold_permit = move |_: &_| {
        let _ = (&permit, &own_permit);
    };
    Ok(responses.inspect(hold_permit).boxed())
}

fn namespace_query(space: &KeySpace) -> Query {
    Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(QueryKind::Namespace(Empty {})),
        ..Query::default()
    }
}

async fn export(etcd: &Etcd, space: &KeySpace, keys_only: bool) -> Result<Responses, Status> {
    let core = &etcd.core;
    let partition = space.partition;
    let point = core.read_index(partition).await?;
    let replica = core
        .replica(partition)
        .filter(|replica| core.is_local(partition) && replica.status().applied >= point.index);
    let Some(view) = replica.map(|replica| replica.view()) else {
        let text = format!(
            "node {} has no current replica of partition {partition}",
            core.node_id()
        );
        return Err(ServerError::Unavailable { text }.into());
    };
    let corrupt = move |error: machine::ViewError| ServerError::Corrupt {
        partition,
        text: error.to_string(),
    };
    let found = machine::execute_query(&*view, &namespace_query(space)).map_err(corrupt)?;
    if let Some(QueryResult::Refused(refusal)) = found.result {
        return Err(ServerError::Refused(refusal).into());
    }
    let policy = auth::current()?.authorizer().store().sync().await?;
    let header = etcd.header(found.revision, core.locate(space.slot), point.term);
    let blocking = core.env().blocking;
    let auth = if keys_only {
        Auth::default()
    } else {
        users_and_roles(policy.etcd(space.id.0))
    };
    let chunks = try_unfold(
        Export::new(Space::new(space.slot, space.id)).with_auth(auth),
        move |mut export| {
            let view = view.clone();
            async move {
                let stepped = blocking.run(move || (export.step(&*view), export)).await;
                let (chunk, export) = stepped.map_err(|error| Status::internal(error.to_string()))?;
                Ok::<_, Status>(chunk.map_err(corrupt)?.map(|chunk| (chunk, export)))
            }
        },
    );
    let chunks = chunks.try_filter(|chunk| future::ready(!chunk.data.is_empty()));
    let responses = chunks.map_ok(move |chunk| PbSnapshotResponse {
        header: Some(header),
        remaining_bytes: chunk.remaining_bytes,
        blob: chunk.data,
        // The file has the schema of etcd 3.5, which has no storage version.
        version: String::new(),
    });
    Ok(responses.boxed())
}

fn users_and_roles(policy: &EtcdPolicy) -> Auth {
    let user = |(name, user): (&String, &EtcdUser)| User {
        name: name.clone(),
        password_hash: user.password_hash.clone(),
        roles: user.roles.clone(),
        options: UserOptions {
            no_password: user.no_password,
        },
    };
    let permission = |permission: &EtcdPermission| Permission {
        kind: permission.kind,
        key: permission.key.to_vec(),
        range_end: permission.range_end.to_vec(),
    };
    let role = |(name, role): (&String, &EtcdRole)| Role {
        name: name.clone(),
        permissions: role.permissions.iter().map(permission).collect(),
    };
    Auth {
        enabled: policy.settings.enabled,
        users: policy.users.iter().map(user).collect(),
        roles: policy.roles.iter().map(role).collect(),
    }
}

/// Makes the same call to the client address of the partition's leader. It presents the caller's token, if there is
/// one, and otherwise this node's certificate, which is safe because the caller has already been authorized.
async fn relay(
    core: &Core,
    space: &KeySpace,
    original: &MetadataMap,
    keys_only: bool,
) -> Result<Responses, Status> {
    let partition = space.partition;
    // The read index finds the current leader, or fails with the usual error.
    core.read_index(partition).await?;
    let leader = core.find_leader(partition, NO_LEADER_TIMEOUT).await;
    let map = core.map();
    let node = map
        .nodes
        .iter()
        .find(|node| leader.is_some_and(|(id, _)| id.0 == node.id));
    let Some(address) = node.map(|node| &node.client_address) else {
        let text = "its address is unknown".to_owned();
        return Err(ServerError::NoLeader { partition, text }.into());
    };
    let failed = |error: &dyn std::error::Error| {
        let cause = std::iter::successors(Some(error), |error| error.source())
            .last()
            .unwrap_or(error);
        Status::unavailable(format!(
            "this node has no replica of namespace '{}', and cannot reach its leader at {address}: {cause}",
            space.name
        ))
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| failed(&error))?;
    let endpoint = endpoint
        .http2_keep_alive_interval(RELAY_TIMEOUT)
        .keep_alive_timeout(RELAY_TIMEOUT);
    let connector = env::net::Connector::new(core.tls().client_net(), RELAY_TIMEOUT);
    let channel = endpoint.connect_with_connector(connector).await;
    let mut client = tonic::client::Grpc::new(channel.map_err(|error| failed(&error))?);
    client.ready().await.map_err(|error| failed(&error))?;
    let mut request = Request::new(PbSnapshotRequest {});
    for (key, value) in [
        (metadata::NAMESPACE, space.name.to_string()),
        (metadata::CLUSTER, core.cluster_id().to_string()),
        (RELAYED, core.node_id().to_string()),
    ] {
        let value = value.parse().expect("names and ids are printable ASCII");
        request.metadata_mut().insert(key, value);
    }
    if keys_only {
        request
            .metadata_mut()
            .insert(KEYS_ONLY, MetadataValue::from_static("1"));
    }
    for key in ["token", metadata::AUTHORIZATION] {
        if let Some(token) = original.get(key) {
            request.metadata_mut().insert(key, token.clone());
        }
    }
    let path = PathAndQuery::from_static("/etcdserverpb.Maintenance/Snapshot");
    let response = client
        .server_streaming(request, path, ProstCodec::default())
        .await?;
    Ok(response.into_inner().boxed())
}
