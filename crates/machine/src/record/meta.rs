//! The cluster map, stored in partition 0: nodes, partitions, namespaces, hosts, sites, policy and id allocators.
//! Also defines the commands that change it.

mod alarm;
mod allowances;
mod client_ports;
mod host;
mod moves;
mod namespace_ids;
mod node;
mod read;
mod replication;
mod routes;
mod site;
mod slots;

use types::epoch::ClusterVersion;
use types::{PartitionId, limits};

use crate::command::NamespaceSettings;
use crate::guard::GuardPolicy;

pub use alarm::{Alarm, AlarmKind, SetAlarm};
pub use allowances::{Allowances, SetAllowances, is_allowed};
pub use client_ports::SetClientPort;
pub use host::{Host, PutHost, RemoveHost, SetHostLeaving};
pub use moves::{
    AbortAttempt, CommitAttempt, MoveChange, MoveCommand, MoveState, Moves, RecoverPartition, RecoveredSlots,
    Recovery, SlotMove, SnapshotFloor, StartAttempt,
};
pub use namespace_ids::NamespaceIds;
pub use node::{Node, NodeRef, NodeState, Presence, SetNodeState, SetPresence, SetZone};
pub use read::{
    cluster, guard_policies, host, hosts, namespace, namespaces, node, nodes, partition, partitions, read,
    sites, slots, visit_namespaces,
};
pub use replication::{
    AddReplica, MoveReplica, Partition, RemoveReplica, Replica, ReplicaChange, ReplicaChanges, ReplicaStep,
    Replication, SetVoter,
};
pub use routes::{
    AddressClaims, AllowHostNames, ClaimRoutes, HostNameConflict, RouteClaims, grant_routes,
    host_name_conflict, is_host_name,
};
pub use site::{DeleteGuardPolicy, RemoveSite, SITE_LABEL, SetSiteDraining, Site};
pub use slots::{Location, SlotMap, SlotRange};

/// A namespace.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Namespace {
    #[prost(uint32, tag = "1")]
    pub id: u32,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(message, optional, tag = "3")]
    pub settings: Option<NamespaceSettings>,
    #[prost(uint64, tag = "4")]
    pub generation: u64,
    /// For a service's key space, what it has claimed.
    #[prost(message, optional, tag = "5")]
    pub routes: Option<RouteClaims>,
    /// For a namespace, the patterns of the host names that its services may claim.
    #[prost(string, repeated, tag = "6")]
    pub allowed_host_names: Vec<String>,
    /// For a namespace, what its services may use.
    #[prost(message, optional, tag = "7")]
    pub allowances: Option<Allowances>,
    /// The port on which etcd requests go to this namespace, or 0.
    #[prost(uint32, tag = "8")]
    pub client_port: u32,
}

/// The namespace for clients that do not specify one. Every cluster has it.
pub const DEFAULT_NAMESPACE: &str = "default";

/// Separates the namespace from the service in the name of a service's key space.
pub const SERVICE_SEPARATOR: char = '/';

/// The name of a service's key space.
pub fn service_space(namespace: &str, service: &str) -> String {
    format!("{namespace}{SERVICE_SEPARATOR}{service}")
}

/// Splits the name of a service's key space into namespace and service. Returns `None` for other names.
pub fn service_of(name: &str) -> Option<(&str, &str)> {
    name.split_once(SERVICE_SEPARATOR)
}

/// Returns a validation error if `name` is not a valid namespace name.
///
/// Do not reword the message: `apply` returns it in replies that sessions cache (see [`mod@crate::apply`]).
pub fn name_error(name: &str) -> Option<String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let fits = (1..=limits::NAMESPACE_NAME_BYTES).contains(&name.len());
    (!fits || !name.chars().all(plain)).then(|| {
        format!(
            "a namespace's name has 1 to {} letters, digits, dots, dashes or underscores",
            limits::NAMESPACE_NAME_BYTES
        )
    })
}

impl Namespace {
    /// The settings to send to the partition that holds the keys, tagged with this record's generation.
    pub fn configuration(&self) -> NamespaceSettings {
        NamespaceSettings {
            generation: self.generation,
            ..self.settings.unwrap_or_default()
        }
    }
}

/// The singleton cluster record.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cluster {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The cluster version, which every node supports.
    #[prost(uint32, tag = "2")]
    pub version: u32,
    #[prost(uint64, tag = "3")]
    pub restore_epoch: u64,
    /// Revision of the cluster map, incremented by every command that changes the map.
    #[prost(uint64, tag = "4")]
    pub map_revision: u64,
    #[prost(uint64, tag = "5")]
    pub next_node: u64,
    #[prost(uint64, tag = "6")]
    pub next_replica: u64,
    #[prost(uint32, tag = "7")]
    pub next_namespace: u32,
    /// The highest id that a partition has had. [`SlotMap`] assigns slots to those that remain.
    #[prost(uint32, tag = "8")]
    pub partitions: u32,
    /// Disables the balancer while set.
    #[prost(bool, tag = "9")]
    pub frozen: bool,
    #[prost(uint64, tag = "10")]
    pub last_host: u64,
    /// The alarms that clients have raised, sorted.
    #[prost(message, repeated, tag = "11")]
    pub alarms: Vec<Alarm>,
    /// Sorted by partition, with at most one for each.
    #[prost(message, repeated, tag = "12")]
    pub leader_pins: Vec<LeaderPin>,
    /// The clusters that this one descends from through restores, oldest first. Only the latest are kept.
    #[prost(uint64, repeated, tag = "13")]
    pub ancestors: Vec<u64>,
    /// `None` until slots are first moved.
    #[prost(message, optional, tag = "14")]
    pub moves: Option<Moves>,
    /// Whether the balancer splits and merges partitions.
    #[prost(bool, tag = "15")]
    pub auto_partitioning: bool,
    /// `None` until an operator changes it.
    #[prost(message, optional, tag = "16")]
    pub replication: Option<Replication>,
    /// Set if it was restored without its hosts.
    #[prost(message, optional, tag = "17")]
    pub lost_hosts: Option<LostHosts>,
}

/// The hosts that a restore has left behind. Their services' data is restored from backups.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LostHosts {
    /// The highest id that one of them can have.
    #[prost(uint64, tag = "1")]
    pub last_host: u64,
    /// The time to restore, in Unix milliseconds, or `u64::MAX` for the latest.
    #[prost(uint64, tag = "2")]
    pub restore_to_ms: u64,
}

/// The node that an operator has chosen to lead a partition. The balancer leaves the leadership there.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LeaderPin {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub node: u64,
}

/// A command that changes the cluster's metadata.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetaCommand {
    #[prost(
        oneof = "Change",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38"
    )]
    pub change: Option<Change>,
}

impl MetaCommand {
    /// Whether this build knows the command's kind.
    pub fn is_known(&self) -> bool {
        match &self.change {
            Some(Change::Snapshots(command)) => command.change.is_some(),
            Some(Change::Moves(command)) => command.change.is_some(),
            Some(Change::ChangeReplicas(changes)) => changes.steps.iter().all(|step| step.change.is_some()),
            change => change.is_some(),
        }
    }
}

/// The kinds of meta command.
///
/// A `generation` field is an optimistic concurrency check against the record that the plan was computed
/// from. Operator requests pass 0, which skips the check.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// The first command of a cluster. Creates the cluster record, node 1, partitions `0..=n` on that node,
    /// and the namespace `default`. Fails with `AlreadyExists` if there is a cluster record.
    #[prost(message, tag = "1")]
    Bootstrap(Bootstrap),
    /// Admits a node and gives it a replica of partition 0. Replies `Allocated` with the requested id or a
    /// new one; a known incarnation gets its existing id. Fails with `AlreadyExists` if another incarnation
    /// has the id, and with `Stale` if the node was removed.
    #[prost(message, tag = "2")]
    AdmitNode(Node),
    /// Records a known node's addresses, version and boot count at startup. Fails with `Stale` if the boot
    /// count is lower than the recorded one.
    #[prost(message, tag = "3")]
    NodeStarted(Node),
    /// Sets a node to active or draining.
    #[prost(message, tag = "4")]
    SetNodeState(SetNodeState),
    /// Permanently removes a node. Fails with `Stale` if it still holds a replica.
    #[prost(message, tag = "5")]
    RemoveNode(NodeRef),
    /// Adds a replica if `generation` matches. Replies `Allocated` with its id.
    #[prost(message, tag = "6")]
    AddReplica(AddReplica),
    /// Removes a desired replica if `generation` matches. The last voter cannot be removed. The removed
    /// replica's replacement, if any, inherits its `replaces`.
    #[prost(message, tag = "7")]
    RemoveReplica(RemoveReplica),
    /// Makes a replica a voter or a learner, if `generation` matches.
    #[prost(message, tag = "8")]
    SetVoter(SetVoter),
    /// Creates (with id 0) or updates a namespace, or the key space of a service ([`service_space`]). Replies
    /// `Allocated` with its id.
    #[prost(message, tag = "9")]
    PutNamespace(Namespace),
    /// Disables or enables the balancer.
    #[prost(message, tag = "10")]
    SetFrozen(SetFrozen),
    /// Raises the cluster version. Commands of that version may then be proposed, and older nodes are no
    /// longer admitted. Fails with `Stale` while any node does not support the version.
    #[prost(message, tag = "11")]
    RaiseVersion(RaiseVersion),
    /// Moves a replica between nodes. The old replica is removed once the new one has caught up. Idempotent,
    /// both during and after the move. Replies `Allocated` with the replica on the target node.
    #[prost(message, tag = "12")]
    MoveReplica(MoveReplica),
    /// Only consumes a session sequence number. It is proposed after an action that is not itself a command,
    /// such as a leadership transfer, so that a retry finds the number used (`record::session::is_new`) and
    /// does not repeat the action. Replies `Allocated`.
    #[prost(message, tag = "13")]
    Noop(Noop),
    /// Changes snapshot jobs. They have their own revision, so the map's is unchanged.
    #[prost(message, tag = "14")]
    Snapshots(super::snapshot::Command),
    /// Removes a namespace and its snapshot schedule. Replies `Allocated` with its id, which is never reused.
    /// The partition that holds its data removes that separately (`Body::NamespaceDelete`).
    #[prost(message, tag = "15")]
    DeleteNamespace(DeleteNamespace),
    /// Registers a host or updates its record. Replies `Allocated` with its id.
    #[prost(message, tag = "16")]
    PutHost(PutHost),
    /// Starts or stops draining a host.
    #[prost(message, tag = "17")]
    SetHostLeaving(SetHostLeaving),
    /// Permanently removes a host.
    #[prost(message, tag = "18")]
    RemoveHost(RemoveHost),
    /// Raises or disarms an alarm.
    #[prost(message, tag = "19")]
    SetAlarm(SetAlarm),
    /// Replaces a partition's leader pin. It does not transfer the leadership. Fails with `Invalid` if the node
    /// holds no voting replica of the partition.
    #[prost(message, tag = "20")]
    PinLeader(LeaderPin),
    /// Changes access control entries. Fails with `Stale` unless they are at the given revision. Replies
    /// `Allocated` with the new one.
    #[prost(message, tag = "21")]
    UpdateAuth(super::auth::Update),
    /// Appends to the audit log. Replies `Allocated` with the last id and the position of the last change.
    #[prost(message, tag = "22")]
    Audit(super::audit::AuditBatch),
    /// Creates a site, or replaces its labels, weight and capacity.
    #[prost(message, tag = "23")]
    PutSite(Site),
    /// Starts or stops draining all hosts of a site.
    #[prost(message, tag = "24")]
    SetSiteDraining(SetSiteDraining),
    /// Removes a site, but not its hosts. Fails with `NotFound` if there is none.
    #[prost(message, tag = "25")]
    RemoveSite(RemoveSite),
    /// Creates or replaces a cluster policy of the guard.
    #[prost(message, tag = "26")]
    PutGuardPolicy(Box<GuardPolicy>),
    /// Deletes a cluster policy of the guard. Fails with `NotFound` if there is none.
    #[prost(message, tag = "27")]
    DeleteGuardPolicy(DeleteGuardPolicy),
    /// Changes the moves of slots.
    #[prost(message, tag = "28")]
    Moves(MoveCommand),
    /// Records a node's zone.
    #[prost(message, tag = "29")]
    SetZone(SetZone),
    /// Marks a node as lost, or as back.
    #[prost(message, tag = "30")]
    SetPresence(SetPresence),
    /// Changes the number of voters, which resets each [`Partition::kept_voters`], or the time after which a node is lost.
    #[prost(message, tag = "31")]
    SetReplication(Replication),
    /// Applies several changes of replicas in order, so that a partition's leader makes them in one change of its voters.
    /// It fails if the first one does, and otherwise ends before the first that fails.
    #[prost(message, tag = "32")]
    ChangeReplicas(ReplicaChanges),
    /// Permanently removes a node, although it still holds replicas.
    #[prost(message, tag = "33")]
    RemoveDestroyedNode(NodeRef),
    /// Replaces a service's claims by as much of the wanted ones as it can have.
    #[prost(message, tag = "34")]
    ClaimRoutes(ClaimRoutes),
    /// Replaces the host names that a namespace's services may claim, and revokes their others.
    #[prost(message, tag = "35")]
    AllowHostNames(AllowHostNames),
    /// Replaces what a namespace's services may use.
    #[prost(message, tag = "36")]
    SetAllowances(Box<SetAllowances>),
    /// Raises the version of a cluster that was stored below the oldest one that is served. Unlike `RaiseVersion`, it
    /// does not wait for every node, because a dead one could not be removed before it.
    #[prost(message, tag = "37")]
    Upgrade(RaiseVersion),
    /// Sets or removes a namespace's client port.
    #[prost(message, tag = "38")]
    SetClientPort(SetClientPort),
}

/// See [`Change::DeleteNamespace`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteNamespace {
    #[prost(string, tag = "1")]
    pub name: String,
}

/// See [`Change::RaiseVersion`] and [`Change::Upgrade`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaiseVersion {
    #[prost(uint32, tag = "1")]
    pub version: u32,
}

/// See [`Change::Bootstrap`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Bootstrap {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    #[prost(uint32, tag = "2")]
    pub partitions: u32,
    #[prost(message, optional, tag = "3")]
    pub node: Option<Node>,
    #[prost(uint32, tag = "4")]
    pub version: u32,
}

/// See [`Change::SetFrozen`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetFrozen {
    #[prost(bool, tag = "1")]
    pub frozen: bool,
}

/// See [`Change::Noop`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Noop {
    /// Echoed in the reply, so that a retry in the same session gets the value of the first attempt.
    #[prost(uint64, tag = "1")]
    pub token: u64,
}

/// The complete cluster map, as returned by [`read()`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct ClusterMap {
    /// `None` before bootstrap.
    pub cluster: Option<Cluster>,
    /// Sorted by id, including removed nodes.
    pub nodes: Vec<Node>,
    /// Sorted by id, so the meta partition comes first.
    pub partitions: Vec<Partition>,
    /// Sorted by name.
    pub namespaces: Vec<Namespace>,
    /// The mapping from slots to partitions. Use [`ClusterMap::partition_of`] to query it.
    pub slots: SlotMap,
    /// Sorted by id.
    pub hosts: Vec<Host>,
    /// Sorted by name.
    pub sites: Vec<Site>,
    /// The guard's cluster policies, sorted by name.
    pub guard_policies: Vec<GuardPolicy>,
}

impl ClusterMap {
    /// The cluster version, or 0 before bootstrap.
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion(self.cluster.as_ref().map_or(0, |cluster| cluster.version))
    }

    /// A node by id, even if it was removed.
    pub fn node(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// A host by id.
    pub fn host(&self, id: u64) -> Option<&Host> {
        Some(&self.hosts[self.hosts.binary_search_by_key(&id, |host| host.id).ok()?])
    }

    /// The nodes that have not been removed.
    pub fn members(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes
            .iter()
            .filter(|node| node.state() != NodeState::Removed)
    }

    /// A partition by id.
    pub fn partition(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.iter().find(|partition| partition.id == id.0)
    }

    /// The alarms that clients have raised, in all namespaces.
    pub fn alarms(&self) -> &[Alarm] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.alarms)
    }

    /// The node to which a partition's leadership is pinned. It may no longer hold a replica.
    pub fn pinned_leader(&self, partition: u32) -> Option<u64> {
        let pins = &self.cluster.as_ref()?.leader_pins;
        let index = pins.binary_search_by_key(&partition, |pin| pin.partition).ok()?;
        Some(pins[index].node)
    }
}
