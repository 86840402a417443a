//! Pure planners for replica placement, leader balancing, Raft membership, snapshot jobs, services and entity shards.
//!
//! Each planner compares desired state with observed state and returns fully specified steps for the caller
//! to execute. A step that changes replicated state carries the generation it was planned from, so the state
//! machine rejects it if it is stale.
//!
//! This crate must not read a clock, generate random numbers, do I/O, log, or iterate over an unordered map.

mod backups;
pub mod balance;
mod census;
pub mod change;
pub mod components;
mod driver;
pub mod entities;
pub mod input;
#[cfg(test)]
mod ledger_model;
pub mod membership;
pub mod operation;
pub mod placement;
pub mod presence;
mod reason;
pub mod reshape;
mod rollout;
#[cfg(test)]
mod rollout_model;
pub mod services;
pub mod snapshots;
pub mod split;
mod sum;
pub mod survivability;
#[cfg(test)]
mod testing;
pub mod zones;

pub use balance::{LeaderTransfer, plan_leaders};
pub use input::{ObservedCluster, ObservedPartition, PlacementPolicy};
pub use membership::{GroupMembership, MembershipChange, next_change};
pub use placement::{Step, plan_placement};
pub use services::{
    Assignment, ObservedHost, ObservedInstance, ProcessStatus, ServiceInput, ServiceLimits, ServicePlan,
    assignments, plan_service,
};
pub use snapshots::{
    ObservedSnapshots, SnapshotInput, SnapshotLimits, SnapshotPlan, due_snapshots, plan_snapshots,
};
