//! Hosts that run instances of services.

use std::collections::BTreeMap;

/// A host, identified by its agent's data directory. Wiping the directory creates a new host.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Host {
    /// Allocated at first registration and never reused. 0 in a request.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Unique among hosts.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Random id of the data directory.
    #[prost(uint64, tag = "3")]
    pub uid: u64,
    #[prost(btree_map = "string, string", tag = "4")]
    pub labels: BTreeMap<String, String>,
    /// CPU capacity for all instances together, in millicores.
    #[prost(uint64, tag = "5")]
    pub cpu_milli: u64,
    /// Memory capacity for all instances together.
    #[prost(uint64, tag = "6")]
    pub memory_bytes: u64,
    /// The host is draining: it gets no new instances and its current ones are moved. Survives
    /// re-registration.
    #[prost(bool, tag = "7")]
    pub leaving: bool,
}

/// See [`super::Change::PutHost`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutHost {
    #[prost(message, required, tag = "1")]
    pub host: Host,
    /// If another host has the same name, removes that host instead of failing with `AlreadyExists`.
    #[prost(bool, tag = "2")]
    pub replace: bool,
}

/// See [`super::Change::SetHostLeaving`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetHostLeaving {
    #[prost(uint64, tag = "1")]
    pub host: u64,
    #[prost(bool, tag = "2")]
    pub leaving: bool,
}

/// See [`super::Change::RemoveHost`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RemoveHost {
    #[prost(uint64, tag = "1")]
    pub host: u64,
}
