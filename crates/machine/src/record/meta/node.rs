//! The record of a node, and the commands that change it.

/// A node of the cluster.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Node {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// `host:port` that peers dial.
    #[prost(string, tag = "3")]
    pub peer_address: String,
    /// `host:port` that clients dial.
    #[prost(string, tag = "4")]
    pub client_address: String,
    /// `host:port` of metrics and health.
    #[prost(string, tag = "5")]
    pub http_address: String,
    #[prost(enumeration = "NodeState", tag = "6")]
    pub state: i32,
    /// Highest [`types::epoch::CLUSTER_VERSION`] the node understands.
    #[prost(uint32, tag = "7")]
    pub version: u32,
    /// Number of times the node has started. A lower count reveals a stale copy of its data directory.
    #[prost(uint64, tag = "8")]
    pub boots: u64,
    #[prost(string, tag = "9")]
    pub name: String,
    /// The nodes of a zone may fail together. Empty if the node has none.
    #[prost(string, tag = "10")]
    pub zone: String,
    #[prost(enumeration = "Presence", tag = "11")]
    pub presence: i32,
}

/// Whether the other nodes have given up on a node. Unlike [`NodeState`], it is no operator's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Presence {
    /// It is reachable, or is expected back.
    Present = 0,
    /// It has been silent for so long that its replicas are replaced.
    Lost = 1,
    /// It was lost, and is back. It receives replicas only if no other node can.
    Probation = 2,
}

/// The desired state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum NodeState {
    /// Eligible for replicas and leadership.
    Active = 0,
    /// Its replicas are being moved away.
    Draining = 1,
    /// Permanently removed. Its id is never reused.
    Removed = 2,
}

/// See [`Change::SetNodeState`](super::Change::SetNodeState).
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetNodeState {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(enumeration = "NodeState", tag = "2")]
    pub state: i32,
}

/// A node by id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeRef {
    #[prost(uint64, tag = "1")]
    pub node: u64,
}

/// See [`Change::SetZone`](super::Change::SetZone).
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetZone {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(string, tag = "2")]
    pub zone: String,
}

/// See [`Change::SetPresence`](super::Change::SetPresence).
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetPresence {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(enumeration = "Presence", tag = "2")]
    pub presence: i32,
}
