//! The records of a service.
//!
//! Each service has its own key space, registered in the cluster map as `namespace/service`. Its records are
//! ordinary key-values there, so watches, reads, compaction, snapshots and restores work on them unchanged.
//!
//! ```text
//! service                 Service      written by every change, so its mod revision is the highest
//! version/NUMBER          Version      a complete spec
//! instance/NUMBER         Instance
//! endpoint                Traffic      traffic settings of the desired version; load balancers watch it
//! endpoint/NUMBER         Endpoint     an instance that serves requests; load balancers watch it
//! operation/NUMBER        Operation    a long-running operation
//! event/NUMBER            Event        a recent state change
//! job/NUMBER              Job          a unit of work for the instances
//! token/TOKEN             Token        the job submitted with this idempotency key
//! group/COMPONENT/SHARD   Group        one shard of one component
//! volume/HOST/NUMBER      Volume       a data directory that no instance uses
//! guard                   GuardState   policies, budgets and overrides
//! load                    Load         autoscaler state
//! ~job/NUMBER             Job          a finished job that has left `job/`, until its retention ends
//! ~token/TOKEN            Token        its token
//! ~until/NUMBER/NUMBER    Token        the same by that time
//! ```
//!
//! `NUMBER` is 16 hexadecimal digits, so keys sort numerically.

mod endpoint;
mod tokens;

use std::collections::BTreeMap;
use types::epoch::RestoreJump;

use bytes::Bytes;

pub use self::endpoint::Endpoint;
pub use self::tokens::{Token, job_expiry, remembered_token, token};
use super::backup::Restore;
use super::drill::DrillHistory;
use super::job::Jobs;
use super::managed::ManagingResource;
use super::policy::Permit;
use super::reason::{ReasonKind, StopReason};
use super::spec::{Mode, Spec};
use super::state::{Cause, Desired, Health, InstanceState, Phase};
use super::task::Prerequisite;

/// Key of the [`Service`] record.
pub const SERVICE: &[u8] = b"service";
/// Key of the [`super::Load`] record.
pub const LOAD: &[u8] = b"load";
/// Key of the desired version's traffic settings. It lies within [`ENDPOINTS`].
pub const TRAFFIC: &[u8] = b"endpoint";
/// The key range that load balancers watch: inclusive start, exclusive end.
pub const ENDPOINTS: (&[u8], &[u8]) = (b"endpoint", b"endpoint0");

/// The key range without the remembered jobs, of which there can be millions.
pub const CURRENT: (&[u8], &[u8]) = (b"\0", b"~");

/// The kinds of record that are keyed by a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// [`Version`].
    Version,
    /// [`Instance`].
    Instance,
    /// [`Endpoint`].
    Endpoint,
    /// [`super::Operation`].
    Operation,
    /// [`Event`].
    Event,
    /// [`super::Job`].
    Job,
    /// [`super::Job`], once it is only remembered for its token.
    RememberedJob,
}

impl Family {
    fn name(self) -> &'static str {
        match self {
            Family::Version => "version",
            Family::Instance => "instance",
            Family::Endpoint => "endpoint",
            Family::Operation => "operation",
            Family::Event => "event",
            Family::Job => "job",
            Family::RememberedJob => "~job",
        }
    }

    /// The key of one record.
    pub fn key(self, number: u64) -> Bytes {
        format!("{}/{number:016x}", self.name()).into()
    }

    /// Parses the number in a key of this family.
    pub fn number(self, key: &[u8]) -> Option<u64> {
        let number = key.strip_prefix(self.name().as_bytes())?.strip_prefix(b"/")?;
        u64::from_str_radix(std::str::from_utf8(number).ok()?, 16).ok()
    }

    /// The family's `key` and `range_end` for a range request.
    pub fn range(self) -> (Bytes, Bytes) {
        // `0` is the byte after `/`.
        (
            format!("{}/", self.name()).into(),
            format!("{}0", self.name()).into(),
        )
    }
}

/// The root record of a service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Service {
    /// Incremented by every change except job changes. A plan carries the generation it was computed from.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    #[prost(enumeration = "Desired", tag = "2")]
    pub desired: i32,
    /// The desired version. After a rollback it is not the latest one.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// A manual override of the number of instances. With `None`, the spec decides.
    #[prost(uint32, optional, tag = "4")]
    pub scaled: Option<u32>,
    /// Incremented to request a restart of all instances.
    #[prost(uint64, tag = "5")]
    pub restarts: u64,
    /// The current owner.
    #[prost(message, optional, tag = "6")]
    pub owner: Option<Owner>,
    /// The status, written by the owner.
    #[prost(message, required, tag = "7")]
    pub status: Status,
    /// Monotonic id allocators.
    #[prost(message, required, tag = "8")]
    pub last: IdAllocators,
    /// Creation time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "9")]
    pub created_wall_ms: u64,
    /// The highest cluster restore epoch that a claim has carried.
    #[prost(uint64, tag = "10")]
    pub restore_epoch: u64,
    #[prost(message, required, tag = "11")]
    pub jobs: Jobs,
    /// The `Rollout.operation` of the last update that was promoted through `Rollouts.Promote`.
    #[prost(uint64, tag = "12")]
    pub promoted: u64,
    /// Why the latest rotation of a secret was rejected. Cleared when the desired version changes.
    #[prost(string, tag = "13")]
    pub rotation_error: String,
    /// The retained versions that were replaced before they had become stable, in ascending order.
    #[prost(uint64, repeated, tag = "14")]
    pub unproven: Vec<u64>,
    /// Whether failovers and voluntary stops of instances with roles are suspended.
    #[prost(bool, tag = "15")]
    pub maintenance: bool,
    /// The results of its restore drills.
    #[prost(message, optional, tag = "16")]
    pub drills: Option<DrillHistory>,
    /// The latest run of [`Spec::before_update`].
    #[prost(message, optional, tag = "17")]
    pub prerequisite: Option<Prerequisite>,
    /// The Kubernetes resource that manages it, or last did.
    #[prost(message, optional, tag = "18")]
    pub managed_by: Option<ManagingResource>,
    /// Set once a backup has replaced its data.
    #[prost(message, optional, tag = "19")]
    pub restore: Option<Restore>,
}

/// The controller that manages a service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Owner {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Fencing token, incremented on every change of owner. All of the owner's actions carry it, and the
    /// state machine and the hosts reject older ones.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Partition clock until which the claim is exclusive. With 0, another claimant can take over at any
    /// time.
    #[prost(uint64, tag = "3")]
    pub until_ms: u64,
}

/// The part of a service's state that its owner writes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Status {
    #[prost(enumeration = "Phase", tag = "1")]
    pub phase: i32,
    #[prost(enumeration = "Health", tag = "2")]
    pub health: i32,
    /// The current target number of instances, set by the autoscaler within the spec's bounds.
    #[prost(uint32, tag = "3")]
    pub instances: u32,
    /// In a blue-green rollout, this becomes the new version when traffic switches. See
    /// [`Status::routes_to`].
    #[prost(uint64, tag = "4")]
    pub serving: u64,
    /// The stable version, whose template has passed every gate; 0 if there is none yet.
    #[prost(uint64, tag = "5")]
    pub last_good: u64,
    /// The rollout in progress.
    #[prost(message, optional, tag = "6")]
    pub rollout: Option<Rollout>,
    /// Human-readable explanation of the status.
    #[prost(string, tag = "7")]
    pub reason: String,
    /// Recent host failures, oldest first. Placement avoids those hosts and zones for a while.
    #[prost(message, repeated, tag = "8")]
    pub host_failures: Vec<HostFailure>,
    /// The kind of `reason`.
    #[prost(enumeration = "ReasonKind", tag = "9")]
    pub reason_kind: i32,
    /// The schema version of each entity type in the code of the stable version.
    #[prost(btree_map = "string, uint32", tag = "10")]
    pub schemas: BTreeMap<String, u32>,
    /// For a task, the time up to which its schedule has been served; 0 if it is new.
    #[prost(uint64, tag = "11")]
    pub scheduled_wall_ms: u64,
}

/// A host was lost or failed to start an instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HostFailure {
    #[prost(uint64, tag = "1")]
    pub host: u64,
    /// The host's [`Instance::zone`], copied because the host's record may be removed.
    #[prost(string, tag = "2")]
    pub zone: String,
    /// Partition clock.
    #[prost(uint64, tag = "3")]
    pub at_ms: u64,
}

/// The last id allocated of each kind.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct IdAllocators {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub instance: u64,
    #[prost(uint64, tag = "3")]
    pub operation: u64,
    #[prost(uint64, tag = "4")]
    pub event: u64,
    /// The last owner epoch.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    #[prost(uint64, tag = "6")]
    pub job: u64,
}

impl IdAllocators {
    /// After a restore, jumps past any id that can have been allocated since the snapshot. Version and event
    /// numbers do not jump, because nothing outside the cluster refers to them.
    pub fn jump(&mut self, jump: RestoreJump) {
        // Older builds counted restores, and their entries must apply as they did.
        const COUNTED_EPOCHS: u64 = 1_000_000;
        const COUNTED_JUMP: u64 = 1_000_000;
        let outside = [
            (&mut self.instance, RestoreJump::SLOW),
            (&mut self.operation, RestoreJump::SLOW),
            (&mut self.epoch, RestoreJump::FAST),
            (&mut self.job, RestoreJump::FAST),
        ];
        for (last, per_second) in outside {
            *last = if jump.to < COUNTED_EPOCHS {
                last.saturating_add(COUNTED_JUMP)
            } else {
                jump.advance(*last, per_second)
            };
        }
    }
}

/// A replacement of instances in progress. Its mode is fixed when it starts, even if a later spec changes it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rollout {
    #[prost(uint64, tag = "1")]
    pub from: u64,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(enumeration = "Mode", tag = "3")]
    pub mode: i32,
    /// The [`Service::restarts`] value of the new instances.
    #[prost(uint64, tag = "4")]
    pub restarts: u64,
    /// Start time on the partition clock.
    #[prost(uint64, tag = "5")]
    pub started_ms: u64,
    /// Number of failures among the new version's instances.
    #[prost(uint32, tag = "6")]
    pub failures: u32,
    /// Partition clock since which all instances have been replaced and ready; 0 if they are not.
    #[prost(uint64, tag = "7")]
    pub ready_ms: u64,
    /// Whether this is a rollback to the last known good version.
    #[prost(bool, tag = "8")]
    pub is_rollback: bool,
    /// Id of the [`super::Operation`] that represents the rollout to users.
    #[prost(uint64, tag = "9")]
    pub operation: u64,
    /// Whether the update is held at its canary instances.
    #[prost(bool, tag = "10")]
    pub canary: bool,
    /// During a canary with a traffic share, the `Endpoint.weight` of the new instances. Otherwise 0.
    #[prost(uint32, tag = "11")]
    pub canary_weight: u32,
    /// During a canary with a traffic share, the `Endpoint.weight` of the other instances. Otherwise 0.
    #[prost(uint32, tag = "12")]
    pub stable_weight: u32,
}

/// An immutable version of a service's spec.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Version {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    #[prost(uint64, tag = "3")]
    pub created_wall_ms: u64,
    /// See [`super::command::Apply::principal`].
    #[prost(string, tag = "4")]
    pub principal: String,
}

/// An instance of a service. It is identified by its id, which is never reused, and not by its address.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Instance {
    /// In a step, 0 creates a new instance and allocates its id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Index among the service's instances, starting at 0. A replacement inherits it.
    #[prost(uint32, tag = "2")]
    pub ordinal: u32,
    /// Increases with each start. An agent starts a given incarnation at most once.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    #[prost(enumeration = "InstanceState", tag = "4")]
    pub state: i32,
    /// The version that it runs, or will run at its next start.
    #[prost(uint64, tag = "5")]
    pub version: u64,
    /// [`Service::restarts`] at its last start.
    #[prost(uint64, tag = "6")]
    pub restarts: u64,
    /// Host id; 0 if not placed yet.
    #[prost(uint64, tag = "7")]
    pub host: u64,
    /// Partition clock at which it entered its current state.
    #[prost(uint64, tag = "8")]
    pub since_ms: u64,
    /// Whether this incarnation was ever ready.
    #[prost(bool, tag = "9")]
    pub was_ready: bool,
    /// Partition clock before which it must not be started (restart backoff).
    #[prost(uint64, tag = "10")]
    pub start_ms: u64,
    /// Partition clock at each recent failure that counts against the restart budget, oldest first.
    #[prost(uint64, repeated, tag = "11")]
    pub failures_ms: Vec<u64>,
    #[prost(enumeration = "Cause", tag = "12")]
    pub cause: i32,
    /// Human-readable detail about `cause`.
    #[prost(string, tag = "13")]
    pub text: String,
    /// The desired state of this instance.
    #[prost(enumeration = "InstanceIntent", tag = "14")]
    pub intent: i32,
    /// `host:port` by port name. Set at the first start and kept afterwards.
    #[prost(btree_map = "string, string", tag = "15")]
    pub addresses: BTreeMap<String, String>,
    /// The host's zone label, which load balancers use to prefer nearby instances.
    #[prost(string, tag = "16")]
    pub zone: String,
    /// Partition clock since which its host has been unreachable; 0 if the host is reachable.
    #[prost(uint64, tag = "17")]
    pub unreachable_since_ms: u64,
    /// The job that it is working on; 0 for none. Steps never change this field.
    #[prost(uint64, tag = "18")]
    pub job: u64,
    /// Whether it has run on its host, in which case the host holds its data.
    #[prost(bool, tag = "19")]
    pub has_run: bool,
    /// Whether a user removed it without replacement, which scaled the service down by one.
    #[prost(bool, tag = "20")]
    pub removed_permanently: bool,
    /// ID of its data directory if it took over that of an earlier instance. Otherwise 0.
    #[prost(uint64, tag = "21")]
    pub volume: u64,
    /// Whether it is stateful, and therefore waits for its host instead of being replaced.
    #[prost(bool, tag = "22")]
    pub pinned: bool,
    /// Whether it is being replaced on a more suitable host.
    #[prost(bool, tag = "23")]
    pub moving: bool,
    /// Name of its component. Empty for a service without components.
    #[prost(string, tag = "24")]
    pub component: String,
    /// Number of its shard. `ordinal` counts within the shard.
    #[prost(uint32, tag = "25")]
    pub shard: u32,
    /// `primary` or `replica`. Empty if it has no role at present.
    #[prost(string, tag = "26")]
    pub role: String,
    /// Those of the hooks `member_join`, `member_leave` and `pre_terminate` that have succeeded for it.
    #[prost(string, repeated, tag = "27")]
    pub completed_hooks: Vec<String>,
    /// The `site` label of its host, or the site that it is bound to before it has one.
    #[prost(string, tag = "28")]
    pub site: String,
    /// Set while the guard allows it to be disrupted.
    #[prost(message, optional, tag = "29")]
    pub permit: Option<Permit>,
    /// The host that a rebalance has chosen for it or for its replacement. Otherwise 0.
    #[prost(uint64, tag = "30")]
    pub destination: u64,
    /// Why its host was chosen.
    #[prost(string, tag = "31")]
    pub placement_reason: String,
    /// In a Kubernetes site, the node of its Pod.
    #[prost(string, tag = "32")]
    pub node: String,
    /// Read it with [`Instance::stopped_for`].
    #[prost(enumeration = "StopReason", tag = "33")]
    pub stop_reason: i32,
    /// Whether it is pending because no host can take it.
    #[prost(bool, tag = "34")]
    pub unplaceable: bool,
    /// Partition clock since which it has been taking over its version's files and hooks without a restart; 0 once they
    /// are in effect. Its time in the ready state then starts again.
    #[prost(uint64, tag = "35")]
    pub reloading_since_ms: u64,
    /// The version whose artifacts its host downloads before it is stopped for an update. Otherwise 0.
    #[prost(uint64, tag = "36")]
    pub prefetch_version: u64,
    /// Whether it was ready when its host was last heard from. It remains an endpoint, but no budget counts on it.
    #[prost(bool, tag = "37")]
    pub presumed_ready: bool,
    /// For a lost instance with a lease, the partition clock by which it has certainly stopped. Otherwise 0.
    #[prost(uint64, tag = "38")]
    pub stopped_by_ms: u64,
    /// For an attempt of a task, the id of its run. Otherwise 0.
    #[prost(uint64, tag = "39")]
    pub run: u64,
    /// Whether it counts against the guard's budgets whatever its state: it is lost and not replaced, or it has no probe and
    /// has only just been updated.
    #[prost(bool, tag = "40")]
    pub uses_budget: bool,
}

/// The desired state of one instance.
///
/// Do not rename the variants: `apply` formats them into replicated state (see [`mod@machine::apply`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum InstanceIntent {
    /// Follows the service's desired state.
    Same = 0,
    /// Taken offline by a user.
    Offline = 1,
    /// To be deleted. Its volume is retained.
    Gone = 2,
}

/// A state change of an instance or of the service, for display.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Event {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Milliseconds since the Unix epoch.
    #[prost(uint64, tag = "2")]
    pub wall_ms: u64,
    /// Instance id; 0 if the event concerns the whole service.
    #[prost(uint64, tag = "3")]
    pub instance: u64,
    /// `from` and `to` name the old and the new state.
    #[prost(string, tag = "4")]
    pub from: String,
    #[prost(string, tag = "5")]
    pub to: String,
    #[prost(string, tag = "6")]
    pub text: String,
}

#[cfg(test)]
mod tests;
