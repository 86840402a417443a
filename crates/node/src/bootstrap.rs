//! Node startup: obtains an identity, opens the local replicas, and registers with the cluster.
//!
//! The cluster map says which replicas a node has and where its peers are, but the map is itself stored in a
//! replica, which may be stale, corrupt or missing. Startup therefore relies on the data directory first:
//!
//! 1. [`load_or_join`] reads the identity. A node without one joins through `cluster.join`.
//! 2. [`open_replicas`] finishes interrupted removals, opens the meta replica to learn the peers' addresses,
//!    and then opens the other replicas on disk.
//! 3. [`run`] continues in the background. It bootstraps a new cluster or reports the start to an existing
//!    one, and makes sure that the node always has a meta replica.
//!
//! Invariants:
//!
//! - Every step can be repeated after a crash. The `first` file is deleted only once the local map lists this
//!   node.
//! - A removed replica id is never opened again.
//! - The meta replica is replaced only if it is missing or corrupt, never because of a transient error. Its
//!   replacement has a new id; see `docs/design/membership.md`.

mod register;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use futures::StreamExt;
use proto::peer::JoinRequest;
use storage::{OpenError, Stores};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, Incarnation, NodeId, PartitionId, ReplicaId};

pub(crate) use self::register::node_record;
use self::register::register_with_cluster;
use crate::config::Config;
use crate::core::Core;
use crate::fd_limit;
use crate::http::{Startup, StartupPhase};
use crate::identity::{DataDir, FirstStart, Identity};
use crate::peers::{address_only_peer, all_peers};
use crate::ports::Addresses;
use crate::replicas::{handle_open_error, newest_on_disk};
use crate::start_error::StartError;

/// Id of the meta replica that bootstraps a cluster. It is the first id that the state machine allocates.
const BOOTSTRAP_REPLICA: ReplicaId = ReplicaId(1);
/// Number of replicas opened concurrently at startup.
const OPEN_CONCURRENCY: usize = 16;
/// Interval between checks that the meta replica is still open.
const META_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed proposal or a failed attempt to open the meta replica is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The description of this node that it reports to the cluster.
pub(crate) struct LocalNode {
    pub(crate) identity: Identity,
    pub(crate) boots: u64,
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) addresses: Addresses,
    /// The meta replica that is on disk or was assigned at the join, if any.
    pub(crate) meta: Option<ReplicaId>,
}

/// Returns the identity stored on disk, or joins a cluster to obtain one.
pub(crate) async fn load_or_join(
    config: &Config,
    env: &Env,
    data: &DataDir,
    addresses: Addresses,
    startup: &Startup,
) -> Result<Identity, StartError> {
    if let Some(identity) = data.identity()? {
        return Ok(identity);
    }
    if config.cluster.join.is_empty() {
        return Err(StartError::NoIdentity(config.node.data_dir.display().to_string()));
    }
    let incarnation = data.join_incarnation(Incarnation(env.rng.nonzero()))?;
    let expected: Option<ClusterId> = config.cluster.expect_id.as_ref().and_then(|id| id.parse().ok());
    let request = JoinRequest {
        format: crate::join::FORMAT,
        node_id: config.node.id.unwrap_or(0),
        incarnation: incarnation.0,
        peer_address: addresses.peer,
        client_address: addresses.client,
        http_address: addresses.http,
        name: config.node.name.clone(),
        version: types::epoch::CLUSTER_VERSION.0,
        cluster_id: expected.map_or(0, |id| id.0),
        zone: config.node.zone.clone(),
        replaces: config.cluster.replaces.clone(),
        ..JoinRequest::default()
    };
    tracing::info!(join = ?config.cluster.join, "requesting to join the cluster");
    startup.set_phase(StartupPhase::Joining);
    let reply = crate::join::request_join(&env.net, &config.cluster.join, &request).await?;
    let identity = Identity {
        cluster: ClusterId(reply.cluster_id),
        node: NodeId(reply.node_id),
        incarnation,
    };
    let peers = reply
        .peers
        .into_iter()
        .map(|peer| (NodeId(peer.node), peer.address))
        .collect();
    data.create(
        &identity,
        &FirstStart::Join {
            replica: ReplicaId(reply.meta_replica),
            peers,
        },
    )?;
    tracing::info!(cluster = %identity.cluster, node = %identity.node, "joined the cluster");
    Ok(identity)
}

/// Opens the replicas on disk and returns the meta replica's id. That replica is opened first, because it
/// holds the peers' addresses.
pub(crate) async fn open_replicas(
    core: &Arc<Core>,
    data: &DataDir,
    stores: &Stores,
    startup: &Startup,
) -> Result<Option<ReplicaId>, StartError> {
    let mut listed = stores.partitions.list().map_err(|source| OpenError {
        what: "the partitions' state",
        source,
    })?;
    purge_removed_replicas(core, data, stores, &mut listed).await?;
    discard_stateless_replicas(core, data, stores, &listed).await?;
    fd_limit::check_limit(listed.len());
    let mut replicas = newest_on_disk(listed);
    let first = data.first_start()?;
    let peers = data
        .initial_peers()?
        .into_iter()
        .map(|(node, address)| address_only_peer(node, address));
    core.raft().set_peers(peers.collect(), Vec::new());
    let meta = match (&first, replicas.remove(&PartitionId::META)) {
        (Some(FirstStart::Bootstrap(_)), _) => {
            core.raft()
                .bootstrap(PartitionId::META, BOOTSTRAP_REPLICA)
                .await?;
            Some(BOOTSTRAP_REPLICA)
        }
        (Some(FirstStart::Join { replica, .. }), None) => Some(*replica),
        (_, existing) => existing,
    };
    startup.set_phase(StartupPhase::Replicas {
        done: 0,
        total: replicas.len() + usize::from(meta.is_some()),
    });
    match meta {
        Some(replica) => {
            open(core, data, PartitionId::META, replica).await;
            startup.count_replica();
        }
        None => tracing::error!("the local meta replica is missing; waiting for a replacement"),
    }
    match core.refresh_map() {
        Ok(0) => {}
        Ok(_) => {
            let (peers, removed) = all_peers(core, data, BTreeMap::new());
            core.raft().set_peers(peers, removed);
        }
        Err(error) => tracing::error!(%error, "cannot read the cluster map"),
    }
    let started = tokio::time::Instant::now();
    let count = replicas.len();
    futures::stream::iter(replicas)
        .for_each_concurrent(OPEN_CONCURRENCY, |(partition, replica)| async move {
            open(core, data, partition, replica).await;
            startup.count_replica();
        })
        .await;
    if count > 0 {
        tracing::info!(
            replicas = count,
            ms = started.elapsed().as_millis() as u64,
            "opened local replicas"
        );
    }
    Ok(meta)
}

/// Tombstones the replicas that were removed from this node, and deletes anything that an interrupted removal
/// left behind.
async fn purge_removed_replicas(
    core: &Arc<Core>,
    data: &DataDir,
    stores: &Stores,
    listed: &mut Vec<(PartitionId, ReplicaId)>,
) -> Result<(), StartError> {
    let tombstones = data.tombstones()?;
    core.raft().tombstone(&tombstones);
    tombstones
        .iter()
        .for_each(|replica| core.replica_health().mark_corrupt(*replica));
    let (leftovers, kept) = std::mem::take(listed)
        .into_iter()
        .partition::<Vec<_>, _>(|(_, replica)| tombstones.contains(replica));
    *listed = kept;
    for (partition, replica) in leftovers {
        tracing::info!(%partition, %replica, "deleting leftover data of a removed replica");
        if let Err(error) = core.raft().remove(partition, replica).await {
            tracing::warn!(%partition, %replica, %error, "failed to remove the replica; will retry");
        }
    }
    let logs = stores.log.replicas().map_err(|source| OpenError {
        what: "the log",
        source,
    })?;
    for replica in logs.into_iter().filter(|replica| tombstones.contains(replica)) {
        stores.log.remove(replica, Box::new(|_| {}));
    }
    Ok(())
}

/// Discards each replica that has a log but no state and cannot be rebuilt by replay, because its log is
/// purged or corrupt.
async fn discard_stateless_replicas(
    core: &Arc<Core>,
    data: &DataDir,
    stores: &Stores,
    listed: &[(PartitionId, ReplicaId)],
) -> Result<(), StartError> {
    let failed = |source| OpenError {
        what: "the log",
        source,
    };
    for replica in stores.log.replicas().map_err(failed)? {
        let known =
            listed.iter().any(|(_, listed)| *listed == replica) || core.replica_health().is_corrupt(replica);
        let lost = || match stores.log.state(replica) {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Ok(true),
            state => state.map(|state| state.purged.is_some()),
        };
        if !known && lost().map_err(failed)? {
            tracing::error!(%replica, "replica state is missing and cannot be rebuilt from its log; discarding the replica");
            core.metrics().damaged_replicas.inc();
            core.replica_health().mark_corrupt(replica);
            data.add_tombstone(replica)?;
            stores.log.remove(replica, Box::new(|_| {}));
        }
    }
    Ok(())
}

/// Retries until a meta replica is open. Requests a replacement only if the local one is missing or corrupt,
/// because replacing a replica discards its votes and acknowledged entries.
async fn ensure_meta_open(
    core: &Arc<Core>,
    data: &DataDir,
    local: &LocalNode,
    replica: &mut Option<ReplicaId>,
) -> Result<(), String> {
    while core.replica(PartitionId::META).is_none() {
        match (*replica).filter(|replica| !core.replica_health().is_corrupt(*replica)) {
            Some(replica) => {
                tokio::time::sleep(RETRY_DELAY).await;
                open(core, data, PartitionId::META, replica).await;
            }
            None => tokio::select! {
                assigned = request_meta_replica(core, data, local, *replica) => *replica = Some(assigned?),
                // The replica reconciler has opened one that the map assigned in the meantime.
                () = wait_meta_open(core) => {}
            },
        }
    }
    Ok(())
}

async fn wait_meta_open(core: &Core) {
    while core.replica(PartitionId::META).is_none() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The join request of a node that is a member already. It changes nothing but the node's addresses.
pub(crate) fn member_request(identity: &Identity, name: &str, addresses: &Addresses) -> JoinRequest {
    JoinRequest {
        format: crate::join::FORMAT,
        node_id: identity.node.0,
        incarnation: identity.incarnation.0,
        peer_address: addresses.peer.clone(),
        client_address: addresses.client.clone(),
        http_address: addresses.http.clone(),
        name: name.to_owned(),
        version: types::epoch::CLUSTER_VERSION.0,
        cluster_id: identity.cluster.0,
        ..JoinRequest::default()
    }
}

/// Requests a replacement meta replica from the peers and returns its id.
async fn request_meta_replica(
    core: &Arc<Core>,
    data: &DataDir,
    local: &LocalNode,
    lost: Option<ReplicaId>,
) -> Result<ReplicaId, String> {
    let peers = data.stored_peers().map_err(|error| error.to_string())?;
    let (known, _) = all_peers(core, data, peers.into_iter().collect());
    let others = known
        .into_iter()
        .filter(|known| known.node != local.identity.node);
    let addresses: Vec<String> = others.map(|known| known.address).collect();
    if addresses.is_empty() {
        return Err(
            "the local meta replica is missing or corrupt, and no peer is known that could replace it".into(),
        );
    }
    tracing::warn!(?addresses, "requesting a replacement meta replica");
    let request = JoinRequest {
        meta_lost: true,
        meta_replica_lost: lost.map_or(0, |lost| lost.0),
        ..member_request(&local.identity, &local.name, &local.addresses)
    };
    let reply = crate::join::request_join(&core.env().net, &addresses, &request)
        .await
        .map_err(|error| error.to_string())?;
    let received = reply.peers.into_iter();
    let received = received.map(|peer| (NodeId(peer.node), peer.address)).collect();
    let (peers, removed) = all_peers(core, data, received);
    core.raft().set_peers(peers, removed);
    Ok(ReplicaId(reply.meta_replica))
}

async fn open(core: &Arc<Core>, data: &DataDir, partition: PartitionId, replica: ReplicaId) {
    if let Err(error) = core.raft().open(partition, replica).await {
        handle_open_error(core, data, partition, replica, &error).await;
    }
}

/// Bootstraps the cluster or reports this node's start, and monitors the meta replica until `stop` is
/// cancelled.
pub(crate) async fn run(core: Arc<Core>, data: Arc<DataDir>, local: LocalNode, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = run_forever(&core, &data, &local) => {}
    }
}

/// The body of [`run`]. It never returns.
async fn run_forever(core: &Arc<Core>, data: &DataDir, local: &LocalNode) {
    let mut meta = local.meta;
    if let Err(error) = ensure_meta_open(core, data, local, &mut meta).await {
        core.fatal(&error);
    }
    tokio::join!(
        register_with_cluster(core, data, local),
        monitor_meta(core, data, local, meta)
    );
}

/// Obtains a new meta replica whenever the local one is lost. It never returns.
async fn monitor_meta(core: &Arc<Core>, data: &DataDir, local: &LocalNode, mut meta: Option<ReplicaId>) {
    // The replica can also be discarded at run time. The map cannot deliver its replacement then, because the
    // map is read from that replica.
    let mut missing = false;
    loop {
        tokio::time::sleep(META_CHECK_INTERVAL).await;
        let open = core.replica(PartitionId::META);
        let missing_now = open.is_none();
        meta = open.map(|open| open.replica_id()).or(meta);
        // If the local map already assigns a successor, the replica is missing only briefly.
        let has_successor = assigned_meta_replica(core)
            .is_some_and(|other| Some(other) != meta && !core.replica_health().is_corrupt(other));
        if missing_now && missing && !has_successor {
            // This is not fatal: the other partitions are still served, and the next pass retries. A node
            // that was removed from the cluster learns that from the peer handshake.
            if let Err(why) = ensure_meta_open(core, data, local, &mut meta).await {
                tracing::error!(why, "failed to obtain a replacement meta replica");
            }
        }
        missing = missing_now;
    }
}

/// Returns the meta replica that the local map assigns to this node.
fn assigned_meta_replica(core: &Core) -> Option<ReplicaId> {
    let map = core.map();
    let mut partitions = map.partitions.iter();
    let meta = partitions.find(|partition| partition.id == PartitionId::META.0)?;
    let assigned = meta
        .replicas
        .iter()
        .find(|replica| replica.node == core.node_id().0)?;
    Some(ReplicaId(assigned.id))
}
