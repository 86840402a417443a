//! Data loss and corruption. At most one node per run is affected, because three replicas tolerate no more.

use holdfast_client::v1;
use holdfast_client::v1::cluster_client::ClusterClient;
use tonic::{Code, Status};
use types::{PartitionId, ReplicaId};
use workload::Client;
use workload::client::REQUEST_TIMEOUT;

use super::{ActiveFault, Fault, FaultTarget};
use crate::survival;
use crate::world::{CrashKind, World};
use workload::random::RandomStream;

/// How long to wait for a drain before requesting it again.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The `moves` workload drains nodes, which leaves partitions with too few replicas to survive a loss. The other
/// two destroy as many nodes as the cluster can bear.
const EXCLUDED_WORKLOADS: &[&str] = &["moves", survival::NAME, survival::RECOVERY];

/// Corrupts replica state or log entries on a node while it is down.
pub struct OfflineCorruption;
/// Corrupts replica state or log entries on a running node.
pub struct BitRot;
/// Erases a node's disk. The node rejoins under a new id, and its old id is removed.
pub struct Wipe;

impl Fault<World> for OfflineCorruption {
    fn name(&self) -> &'static str {
        "damage"
    }

    fn excluded_workloads(&self) -> &'static [&'static str] {
        EXCLUDED_WORKLOADS
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let target = victim(world, rng)?;
        let held = hosted_replicas(world, target)?;
        world.take_down(target, CrashKind::PowerLoss);
        let corrupted = corrupt(world, target, &held, rng);
        if !corrupted.is_empty() {
            world.record_data_loss(replicas(&corrupted));
        }
        Some(ActiveFault {
            duration_ms: rng.between(1, 5000),
            text: format!("node index {target} lost power; corrupted: {corrupted:?}"),
            heal: Box::new(move |world| world.bring_up(target)),
        })
    }
}

impl Fault<World> for BitRot {
    fn name(&self) -> &'static str {
        "rot"
    }

    fn excluded_workloads(&self) -> &'static [&'static str] {
        EXCLUDED_WORKLOADS
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let target = victim(world, rng)?;
        let held = hosted_replicas(world, target)?;
        let corrupted = corrupt(world, target, &held, rng);
        if corrupted.is_empty() {
            return None;
        }
        world.record_data_loss(replicas(&corrupted));
        Some(ActiveFault {
            duration_ms: 0,
            text: format!("corrupted on running node index {target}: {corrupted:?}"),
            heal: Box::new(|_| ()),
        })
    }
}

impl Fault<World> for Wipe {
    fn name(&self) -> &'static str {
        "wipe"
    }

    fn excluded_workloads(&self) -> &'static [&'static str] {
        EXCLUDED_WORKLOADS
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let target = victim(world, rng)?;
        let old = world.controllers[target].id();
        world.destroy(target, CrashKind::PowerLoss);
        Some(ActiveFault {
            duration_ms: rng.between(1, 5000),
            text: format!("disk of node index {target} (node {old}) is wiped"),
            heal: Box::new(move |world| {
                world.replace(target);
                // The drain may begin before the replacement has joined.
                world.operator.lock().is_idle = false;
                world.operator.lock().removed.insert(old);
                world.start_client(move |client| remove(client, old));
            }),
        })
    }
}

/// A replica's partition, id and last log index.
type HostedReplica = (PartitionId, ReplicaId, u64);

/// Returns the replicas of a running node, or `None` if it is down or has none.
fn hosted_replicas(world: &World, target: usize) -> Option<Vec<HostedReplica>> {
    let core = world.controllers[target].core()?;
    let replicas = core.raft().replicas();
    let each = replicas.iter();
    let held: Vec<_> = each
        .map(|replica| {
            (
                replica.partition(),
                replica.replica_id(),
                replica.status().last_log,
            )
        })
        .collect();
    (!held.is_empty()).then_some(held)
}

/// The corrupted replicas, each with a description of what was corrupted.
type Corruptions = Vec<(ReplicaId, String)>;

fn replicas(corrupted: &[(ReplicaId, String)]) -> Vec<ReplicaId> {
    corrupted.iter().map(|(replica, _)| *replica).collect()
}

/// Corrupts up to two randomly chosen states or log entries, and returns which.
fn corrupt(world: &World, target: usize, held: &[HostedReplica], rng: &mut RandomStream) -> Corruptions {
    let disk = &world.controllers[target].disk;
    let mut corrupted = Vec::new();
    for _ in 0..rng.between(1, 2) {
        let (partition, replica, last) = *rng.pick(held);
        let first = disk.purged(replica) + 1;
        if rng.once_in(2) {
            disk.corrupt_state(partition, replica);
            corrupted.push((replica, format!("the state of {partition}")));
        } else if first <= last {
            let index = rng.between(first, last);
            disk.corrupt_entry(replica, index);
            corrupted.push((replica, format!("entry {index} of {partition}")));
        }
    }
    corrupted
}

/// Picks a node that may lose data.
pub(super) fn victim(world: &World, rng: &mut RandomStream) -> Option<usize> {
    let target = rng.below(world.controllers.len() as u64) as usize;
    let spare = world.controllers.len() >= 3 && !world.is_down(target);
    (spare && world.may_lose_data()).then_some(target)
}

/// Drains and then removes a permanently lost node, as an operator would.
async fn remove(client: Client, node: u64) {
    let request = || v1::NodeRequest { node, session: None };
    loop {
        let mut cluster = ClusterClient::new(client.channel(client.any_node()));
        let draining = async {
            let mut progress = cluster.drain_node(request()).await?.into_inner();
            while progress.message().await?.is_some() {}
            Ok::<_, Status>(())
        };
        // The drain's outcome does not matter: the removal is rejected until the node has no replicas.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, draining).await;
        match tokio::time::timeout(REQUEST_TIMEOUT, cluster.remove_node(request())).await {
            Ok(Ok(_)) => return,
            Ok(Err(status)) if status.code() == Code::NotFound => return,
            Ok(Err(_)) | Err(_) => client.pause(100, 400).await,
        }
    }
}
