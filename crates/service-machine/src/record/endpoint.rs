//! The record that load balancers watch.

use std::collections::BTreeMap;

/// An address that can receive requests. Load balancers watch these records.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Endpoint {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// `host:port`.
    #[prost(string, tag = "3")]
    pub address: String,
    #[prost(string, tag = "4")]
    pub zone: String,
    #[prost(uint64, tag = "5")]
    pub version: u64,
    /// The instance finishes in-flight requests but gets no new ones.
    #[prost(bool, tag = "6")]
    pub draining: bool,
    /// The traffic weight of the instance's version.
    #[prost(uint32, tag = "7")]
    pub weight: u32,
    /// Name of the instance's component. Empty for a service without components.
    #[prost(string, tag = "8")]
    pub component: String,
    /// Number of its shard.
    #[prost(uint32, tag = "9")]
    pub shard: u32,
    /// `primary` or `replica`. Empty without roles.
    #[prost(string, tag = "10")]
    pub role: String,
    /// Ordinal within its shard. 0 for a service without components.
    #[prost(uint32, tag = "11")]
    pub ordinal: u32,
    /// All of its addresses, by port name. Empty for a service without components.
    #[prost(btree_map = "string, string", tag = "12")]
    pub addresses: BTreeMap<String, String>,
    /// See [`super::Instance::presumed_ready`].
    #[prost(bool, tag = "13")]
    pub unknown: bool,
    /// See [`crate::spec::Launch::tls`].
    #[prost(string, tag = "14")]
    pub tls: String,
}
