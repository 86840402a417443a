//! The commands of the guard.

use crate::policy::GuardPolicy;

/// See [`super::Change::SetPolicies`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPolicies {
    /// The revision of the cluster map from which the policies were copied.
    #[prost(uint64, tag = "1")]
    pub map_revision: u64,
    /// The cluster policies that apply to the service; see [`GuardPolicy::applies_to`].
    #[prost(message, repeated, tag = "2")]
    pub policies: Vec<GuardPolicy>,
    /// The cluster's restore epoch. It takes precedence over `map_revision`, which a restore can lower.
    #[prost(uint64, tag = "3")]
    pub restore_epoch: u64,
}

/// See [`super::Change::CheckRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct CheckRequest {
    /// One of [`crate::guard::action::ALL`].
    #[prost(string, tag = "1")]
    pub action: String,
}

/// See [`super::Change::Admit`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Admit {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    /// The incarnation that would be disrupted.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// `evict` or `delete`.
    #[prost(string, tag = "3")]
    pub action: String,
    /// Reports a disruption that has already happened. It is audited unless the incarnation holds a permit.
    #[prost(bool, tag = "4")]
    pub bypassed: bool,
    /// Marks a switchover that it requests as an eviction's. Needs cluster version 16.
    #[prost(bool, tag = "5")]
    pub marks_switchover: bool,
    /// Protects a group's commits and its last copy even without a policy. Needs cluster version 16.
    #[prost(bool, tag = "6")]
    pub protects_data: bool,
}

/// See [`super::Change::RequestOverride`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RequestOverride {
    /// The subject to exempt. Empty selects the initiator.
    #[prost(string, tag = "1")]
    pub subject: String,
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Time until it expires. 0 selects [`types::limits::OVERRIDE_TTL_MS`].
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    #[prost(bool, tag = "4")]
    pub lifts_budgets: bool,
}

/// Identifies an override.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct OverrideId {
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

impl SetPolicies {}
