//! Groups. A group is one shard of one component, and the unit in which a service with components is read,
//! planned and changed.
//!
//! [`Replication`] is the state of the failover protocol, which docs/design/failover.md explains. The rule that
//! makes a promotion safe is here, so that the planner follows the same rule that `apply` enforces.

mod member;

use std::collections::BTreeMap;

use bytes::Bytes;
use types::injected_bug::{self, InjectedBug};

use super::Phase;
use super::record::Status;
use super::upgrade::Upgrade;
pub use member::{Member, MemberEvent, MemberState};

/// The key range of all [`Group`] records: inclusive start, exclusive end.
pub const GROUPS: (&[u8], &[u8]) = (b"group/", b"group0");
/// The [`super::Operation::kind`] of a backup.
pub const BACKUP_OPERATION: &str = "backup";

/// Identifies a group within its service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct GroupId {
    #[prost(string, tag = "1")]
    pub component: String,
    #[prost(uint32, tag = "2")]
    pub shard: u32,
}

impl GroupId {
    /// The key of the group's record.
    pub fn key(&self) -> Bytes {
        format!("group/{}/{:08x}", self.component, self.shard).into()
    }
}

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.component, self.shard)
    }
}

/// One shard of one component.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Group {
    #[prost(message, required, tag = "1")]
    pub id: GroupId,
    /// Ids of its instances in ascending order. `apply` maintains this field.
    #[prost(uint64, repeated, tag = "2")]
    pub instances: Vec<u64>,
    #[prost(message, required, tag = "3")]
    pub status: Status,
    /// The version that it runs or is updating to. It lags behind the service's until it is this group's turn.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// The [`super::Service::restarts`] that goes with `version`.
    #[prost(uint64, tag = "5")]
    pub restarts: u64,
    #[prost(enumeration = "Stage", tag = "6")]
    pub stage: i32,
    /// The number of shards with which its component was created; 0 if it was added later.
    #[prost(uint32, tag = "7")]
    pub initial_shards: u32,
    /// Whether all of its instances have been ready since it was created or last stopped.
    #[prost(bool, tag = "8")]
    pub started: bool,
    #[prost(message, required, tag = "9")]
    pub replication: Replication,
    /// The lifecycle hook in progress.
    #[prost(message, optional, tag = "10")]
    pub task: Option<Task>,
    /// Recently finished tasks, oldest first.
    #[prost(message, repeated, tag = "11")]
    pub finished_tasks: Vec<Task>,
    /// The last task id allocated.
    #[prost(uint64, tag = "12")]
    pub last_task: u64,
    /// An operator's request that the planner has not taken up yet.
    #[prost(message, optional, tag = "13")]
    pub switchover: Option<SwitchoverRequest>,
    /// Id of the last backup operation for which it has uploaded its part.
    #[prost(uint64, tag = "14")]
    pub backup: u64,
    /// The [`super::Service::restore_epoch`] of this record. While it is lower than the service's, the record
    /// may be outdated and no hooks run.
    #[prost(uint64, tag = "15")]
    pub restore_epoch: u64,
    /// The last version that its `validate` hook has accepted.
    #[prost(uint64, tag = "16")]
    pub validated: u64,
    /// The version of the data's format that its primary has, or must switch to; 0 if unknown.
    #[prost(uint32, tag = "17")]
    pub data_version: u32,
    /// The version of the service that last upgraded the data; 0 if none has.
    #[prost(uint64, tag = "18")]
    pub upgraded_by: u64,
    /// The upgrade in progress, or the one that has failed for the desired version.
    #[prost(message, optional, tag = "19")]
    pub upgrade: Option<Upgrade>,
}

/// How far a group is in joining or leaving its component.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Stage {
    /// Its data has not been initialized.
    Bootstrapping = 0,
    /// Its `shard_add` hook has not succeeded yet.
    Adding = 1,
    /// In service.
    Active = 2,
    /// Its `shard_remove` hook has not succeeded yet, or it [is being abandoned](Group::is_being_abandoned).
    Removing = 3,
    /// Its instances are being deleted.
    Removed = 4,
}

/// One execution of a lifecycle hook, with all of its attempts.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Task {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub hook: String,
    /// The instance that runs the hook.
    #[prost(uint64, tag = "3")]
    pub instance: u64,
    /// The instance that the hook is about; 0 for none.
    #[prost(uint64, tag = "4")]
    pub member: u64,
    #[prost(uint32, tag = "5")]
    pub failures: u32,
    #[prost(string, tag = "6")]
    pub output: String,
    #[prost(uint64, tag = "7")]
    pub started_wall_ms: u64,
    /// Whether an operator has declared it successful.
    #[prost(bool, tag = "8")]
    pub skipped: bool,
    /// For `dump`, the id of the backup operation.
    #[prost(uint64, tag = "9")]
    pub backup: u64,
    /// For `validate`, the version that it checks.
    #[prost(uint64, tag = "10")]
    pub version: u64,
}

/// An operator's request for another primary.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SwitchoverRequest {
    /// The instance to promote; 0 lets the planner choose.
    #[prost(uint64, tag = "1")]
    pub to: u64,
    /// Promotes it without a quorum.
    #[prost(bool, tag = "2")]
    pub force: bool,
    /// Whether the guard has requested it, because the primary is to be evicted or deleted.
    #[prost(bool, tag = "3")]
    pub for_eviction: bool,
}

/// Who is primary, and what is known about the other members.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Replication {
    /// Incremented before every change of primary. Role hooks of an earlier term are ended.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(enumeration = "RolePhase", tag = "2")]
    pub phase: i32,
    /// The most recently chosen primary, even while it is being replaced; 0 if there is none.
    #[prost(uint64, tag = "3")]
    pub primary: u64,
    /// Its incarnation when it was chosen.
    #[prost(uint64, tag = "4")]
    pub incarnation: u64,
    /// The target of the switchover in progress; 0 if there is none.
    #[prost(uint64, tag = "5")]
    pub candidate: u64,
    /// Partition clock at which `phase` began.
    #[prost(uint64, tag = "6")]
    pub since_ms: u64,
    /// Partition clock since which no replica has been linked to a serving primary, or since which a demoted
    /// primary has been fenced. Otherwise 0.
    #[prost(uint64, tag = "7")]
    pub waiting_since_ms: u64,
    /// Partition clock before which the planner starts no switchover of its own, because one has failed.
    #[prost(uint64, tag = "8")]
    pub retry_ms: u64,
    /// Incremented to obtain a position of the primary that is newer than this record.
    #[prost(uint64, tag = "9")]
    pub round: u64,
    /// Why the change of primary in progress began.
    #[prost(string, tag = "10")]
    pub reason: String,
    /// The primary and every instance that may have acknowledged one of its writes.
    #[prost(message, repeated, tag = "11")]
    pub members: Vec<Member>,
    /// Recent changes of primary, oldest first.
    #[prost(message, repeated, tag = "12")]
    pub changes: Vec<PrimaryChange>,
    /// The primary's last reported position when the change in progress began.
    #[prost(uint64, tag = "13")]
    pub position: u64,
    /// In a group that elects its own primary, the highest epoch believed so far.
    #[prost(uint64, tag = "14")]
    pub epoch: u64,
    /// Whether the primary's agent is not heard from, so that the replicas' agents check whether it accepts connections.
    #[prost(bool, tag = "15")]
    pub checks_primary: bool,
    /// Whether the primary has priority 0, and was chosen only to pass on writes that no other member had.
    #[prost(bool, tag = "16")]
    pub relays: bool,
}

/// The steps of a change of primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RolePhase {
    /// No instance has been chosen, or none claims the role.
    Vacant = 0,
    /// A failover is fencing all members.
    Fencing = 1,
    /// A switchover is fencing the primary and waiting for the candidate to catch up.
    Demoting = 2,
    /// The chosen primary has not confirmed its role yet.
    Promoting = 3,
    /// The primary accepts writes.
    Serving = 4,
}

/// A replica that is fenced before the planner restarts it, so that it is known what it must come back with.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PlannedRestart {
    /// The incarnation that is stopped.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// Its position once it was fenced. It has acknowledged nothing beyond that.
    #[prost(uint64, optional, tag = "2")]
    pub position: Option<u64>,
}

/// The writes that a member may have from an earlier primary, and that the current one lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Tail {
    /// It has none.
    None = 0,
    /// A quorum has shown that none of them was acknowledged.
    Unacknowledged = 1,
    /// They may have been acknowledged.
    Unknown = 2,
}

/// A failover or switchover. Matches `holdfast.v1.PrimaryChange`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PrimaryChange {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub wall_ms: u64,
    #[prost(uint64, tag = "3")]
    pub from: u64,
    #[prost(uint64, tag = "4")]
    pub to: u64,
    #[prost(string, tag = "5")]
    pub reason: String,
    /// The positions that were compared, by instance id.
    #[prost(btree_map = "uint64, uint64", tag = "6")]
    pub positions: BTreeMap<u64, u64>,
    /// How far `to` was behind the last reported position of `from`.
    #[prost(uint64, tag = "7")]
    pub lag: u64,
}

impl Group {
    /// Whether the group has roles but no serving primary, so that it is unknown which member has the latest
    /// writes. `spec` is that of its component.
    pub fn lacks_primary(&self, spec: &super::Spec) -> bool {
        spec.roles.is_some() && self.replication.phase() != RolePhase::Serving
    }

    /// Whether its instances are being stopped for a removal that moves no data. That can still be cancelled.
    pub fn is_being_abandoned(&self) -> bool {
        self.stage() == Stage::Removing && self.status.phase() == Phase::Terminating
    }

    /// Whether other groups see it in their topology.
    pub fn is_discoverable(&self) -> bool {
        self.stage() != Stage::Removed && !self.is_being_abandoned()
    }
}

impl Replication {
    /// Looks up a member by instance id.
    pub fn member(&self, instance: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.instance == instance)
    }

    /// The members other than the primary.
    pub fn replicas(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members
            .iter()
            .filter(|member| member.instance != self.primary)
    }

    /// Whether the replicas may lack writes that the primary acknowledged before `acks` was raised from 0.
    pub fn has_backlog(&self) -> bool {
        self.member(self.primary)
            .is_some_and(|primary| primary.round != 0)
    }

    /// Whether the primary may have the only copy of an acknowledged write.
    pub fn is_asynchronous(&self, acks: u32) -> bool {
        acks == 0 || self.has_backlog()
    }

    /// The number of replicas to fence before a promotion. With N replicas and W acknowledgements per write, any
    /// N - W + 1 of them include a copy of each write, and leave too few to acknowledge another.
    pub fn quorum(&self, acks: u32) -> usize {
        if injected_bug::is_enabled(InjectedBug::PromotedUnfenced) {
            return 1;
        }
        if acks == 0 {
            1
        } else {
            (self.replicas().count() + 1).saturating_sub(acks as usize).max(1)
        }
    }

    /// The replica to promote, given the positions of the trusted, fenced members. `None` if they are not a
    /// quorum, or if the most advanced of them has no full copy.
    pub fn successor(&self, acks: u32, positions: &BTreeMap<u64, u64>) -> Option<u64> {
        let is_trusted = |member: &&Member| member.trusted != 0;
        let fenced = self.replicas().filter(is_trusted);
        let mut fenced: Vec<(u64, bool, u64)> = fenced
            .filter_map(|member| Some((*positions.get(&member.instance)?, member.in_sync, member.instance)))
            .collect();
        fenced.sort_unstable();
        if injected_bug::is_enabled(InjectedBug::LaggardPromoted) {
            fenced.reverse();
        }
        let (_, in_sync, instance) = *fenced.last()?;
        (in_sync && fenced.len() >= self.quorum(acks)).then_some(instance)
    }

    /// The replicas that are as good as [`Replication::successor`], in ascending order.
    pub fn successors(&self, acks: u32, positions: &BTreeMap<u64, u64>) -> Vec<u64> {
        let Some(best) = self.successor(acks, positions) else {
            return Vec::new();
        };
        let is_equal = |id: &u64| {
            positions.get(id) == positions.get(&best)
                && self
                    .replicas()
                    .any(|member| member.instance == *id && member.trusted != 0 && member.in_sync)
        };
        positions.keys().copied().filter(is_equal).collect()
    }

    /// Whether `positions` justify the promotion of `instance` in the current phase.
    pub fn may_promote(&self, instance: u64, acks: u32, positions: &BTreeMap<u64, u64>) -> bool {
        match self.phase() {
            RolePhase::Vacant => true,
            RolePhase::Demoting => {
                let both = positions.get(&instance).zip(positions.get(&self.primary));
                instance == self.candidate && both.is_some_and(|(candidate, primary)| candidate >= primary)
            }
            RolePhase::Fencing => self.successors(acks, positions).contains(&instance),
            RolePhase::Promoting | RolePhase::Serving => false,
        }
    }
}
