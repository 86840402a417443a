//! Invariants that are checked after every step. Each has its own module; to add one, create the module and
//! register it in [`all`].

use std::collections::BTreeMap;

use machine::Batch;
use node::hashes::StateHashes;
use prost::Message;
use raft::convert::{decode, entry_from_proto};
use raft::types::Payload;
use raft::{LogIndexes, ReplicaStatus};
use storage::memory::MemoryDisk;
use types::{NodeId, PartitionId, ReplicaId};

mod clock;
mod committed;
mod hashes;
mod leases;
mod order;
mod ownership;
mod placement;
mod queues;
mod snapshots;
mod terms;

/// A replica that is open on a running node.
pub struct OpenReplica {
    /// Index of its host.
    pub host_index: usize,
    pub partition: PartitionId,
    /// The replica's id, which is never reused.
    pub replica: ReplicaId,
    /// The status that the replica reports.
    pub status: ReplicaStatus,
}

/// A host's disk and its running process, if any.
pub struct Host<'a> {
    /// The number of process starts so far.
    pub boots: u64,
    pub disk: &'a MemoryDisk,
    /// The running process's Raft node and state hashes.
    pub process: Option<(&'a raft::Node, &'a StateHashes)>,
    /// The node id during a graceful shutdown. `process` is `None` by then, but the node may still be part of a quorum.
    pub stopping: Option<NodeId>,
}

/// The cluster state that invariants inspect.
pub struct ClusterView<'a> {
    /// All hosts.
    pub hosts: &'a [Host<'a>],
    /// Simulated time.
    pub now_ms: u64,
    /// Replicas that lost data through an injected fault.
    pub lost: &'a [ReplicaId],
    /// The open replicas that changed since the last check.
    pub changed: &'a [OpenReplica],
}

/// A property of every reachable state, or of every pair of consecutive states.
pub trait Invariant {
    /// A short name for violation messages.
    fn name(&self) -> &'static str;
    /// Checks the invariant. An error describes the violation.
    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String>;
    /// Notes that a replica's disk returns to an earlier state before its next start.
    fn forget(&mut self, _replica: ReplicaId) {}
}

/// Creates the invariants that apply to every run.
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<clock::ClockStops>::default(),
        Box::<committed::Committed>::default(),
        Box::<hashes::Hashes>::default(),
        Box::<leases::LeaseCovers>::default(),
        Box::<order::Monotonicity>::default(),
        Box::<ownership::OneOwner>::default(),
        Box::new(queues::Queues),
        Box::<terms::Terms>::default(),
    ]
}

pub use placement::{Operator, Placement};
pub use snapshots::Snapshots;

/// Detects which replicas have changed. Most do not change in a given step, and inspecting all of them would
/// cost more than running them.
#[derive(Default)]
pub struct ChangeDetector {
    /// The boot count and progress last observed, by host and replica.
    last: BTreeMap<(usize, ReplicaId), (u64, LogIndexes)>,
}

impl ChangeDetector {
    /// Returns the replicas that were opened or made progress since the last call.
    pub fn changed(&mut self, hosts: &[Host<'_>]) -> Vec<OpenReplica> {
        let mut changed = Vec::new();
        for (host_index, host) in hosts.iter().enumerate() {
            let Some((raft, _)) = host.process else { continue };
            for replica in raft.replicas() {
                let now = (host.boots, replica.log_indexes());
                if self.last.insert((host_index, replica.replica_id()), now) != Some(now) {
                    changed.push(OpenReplica {
                        host_index,
                        partition: replica.partition(),
                        replica: replica.replica_id(),
                        status: replica.status(),
                    });
                }
            }
        }
        changed
    }
}

/// Returns the last log index whose effects are durable in a replica's state.
pub fn durable_index(disk: &MemoryDisk, partition: PartitionId, replica: ReplicaId) -> u64 {
    let applied = disk.durable(partition, replica);
    let position = applied.map(|applied| {
        raft::convert::decode_applied(&applied).expect("the applied position was written by this build")
    });
    position.map_or(0, |(id, _)| id.index)
}

/// Whether a replica has durably stored the entry at `index`: in its state, or in its log and accepted by `is_expected`.
///
/// All disks are searched: replica ids are unique, and a node with a wiped disk changes its node id during startup.
fn is_on_a_disk(
    view: &ClusterView<'_>,
    partition: PartitionId,
    replica: ReplicaId,
    index: u64,
    is_expected: impl Fn(&[u8]) -> bool,
) -> bool {
    view.hosts.iter().any(|host| {
        let synced = host.disk.entry(replica, index, true);
        synced.is_some_and(|synced| is_expected(&synced))
            || host.disk.purged_synced(replica) >= index
            || durable_index(host.disk, partition, replica) >= index
    })
}

/// Decodes a log entry, if it is a batch.
pub(crate) fn batch_of(entry: &[u8]) -> Option<Batch> {
    match entry_from_proto(decode("a log entry", entry).ok()?).ok()?.payload {
        Payload::Normal(data) => Batch::decode(data.0).ok(),
        Payload::Blank | Payload::Membership(_) => None,
    }
}
