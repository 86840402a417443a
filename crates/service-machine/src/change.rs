//! The records of change plans. See docs/design/change-plans.md.
//!
//! A record holds only what cannot be derived: who asked for what, what an operator has paused or approved, and the
//! wave that each component has reached. The planner derives the steps from the instances in every pass.
//!
//! Operators and the planner write different fields. A [`PlanUpdate`] carries only the [`Progress`], so it cannot undo
//! a pause or an approval.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::guard::{Initiator, action};
use super::policy::GuardPolicy;
use super::reason::ReasonKind;
use super::record::Service;
use super::spec::Spec;

/// The key range of all [`ChangePlan`] records: inclusive start, exclusive end.
pub const PLANS: (&[u8], &[u8]) = (b"change/", b"change0");

/// The key of the canary in [`Progress::waves`] and [`ChangePlan::approved`]. The service's own waves have the name of
/// their component, which contains no colon.
pub const CANARY_TRACK: &str = ":canary";

/// The start of the keys of policies' waves.
const POLICY_TRACK: &str = ":policy:";

/// The key of a policy's waves in a component. It changes with the waves, so that their progress starts again.
pub fn policy_track(policy: &GuardPolicy, component: &str) -> String {
    let encoded = policy
        .waves
        .iter()
        .flat_map(prost::Message::encode_length_delimited_to_vec);
    // FNV-1a.
    let hash = encoded.fold(0x811C_9DC5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    format!("{POLICY_TRACK}{}:{hash:08x}:{component}", policy.name)
}

/// Whether an approval under this key must come from a second principal.
pub(crate) fn is_policy_track(key: &str) -> bool {
    key.starts_with(POLICY_TRACK)
}

/// A change to a service, in progress or ended.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangePlan {
    /// One more than that of the service's previous plan.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "PlanKind", tag = "2")]
    pub kind: i32,
    #[prost(enumeration = "PlanState", tag = "3")]
    pub state: i32,
    #[prost(message, required, tag = "4")]
    pub initiator: Initiator,
    /// What it changes, in words.
    #[prost(string, tag = "5")]
    pub target: String,
    #[prost(uint64, tag = "6")]
    pub started_wall_ms: u64,
    /// 0 while it is open.
    #[prost(uint64, tag = "7")]
    pub ended_wall_ms: u64,
    /// The desired state to which an abort returns.
    #[prost(message, required, tag = "8")]
    pub from: DesiredState,
    #[prost(message, required, tag = "9")]
    pub to: DesiredState,
    /// A rollback has no waves and cannot be aborted.
    #[prost(bool, tag = "10")]
    pub is_rollback: bool,
    /// The index of the last approved wave, by the keys of [`Progress::waves`].
    #[prost(btree_map = "string, uint32", tag = "11")]
    pub approved: BTreeMap<String, u32>,
    /// For a rebalance, the destination host by instance id.
    #[prost(btree_map = "uint64, uint64", tag = "12")]
    pub moves: BTreeMap<u64, u64>,
    #[prost(message, required, tag = "13")]
    pub progress: Progress,
    /// Partition clock at which it began, or was last resumed or approved.
    #[prost(uint64, tag = "14")]
    pub resumed_ms: u64,
    /// The subjects that have changed the template since the stable one. They cannot give a policy's approval.
    #[prost(string, repeated, tag = "15")]
    pub authors: Vec<String>,
}

/// The fields of [`Service`] whose change opens a plan.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct DesiredState {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub restarts: u64,
    #[prost(uint32, optional, tag = "3")]
    pub scaled: Option<u32>,
}

/// The part of a plan that the planner writes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Progress {
    /// The index of the current wave, by component, [`CANARY_TRACK`] or [`policy_track`]. A missing entry means 0.
    #[prost(btree_map = "string, uint32", tag = "1")]
    pub waves: BTreeMap<String, u32>,
    /// The keys of `waves` whose current wave is waiting for an approval.
    #[prost(string, repeated, tag = "2")]
    pub unapproved: Vec<String>,
    /// What the plan is waiting for, or why it ended.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// Whether `reason` prevents progress.
    #[prost(bool, tag = "4")]
    pub is_blocked: bool,
    /// For a drain, its hosts in ascending order. An aborted drain keeps those that are still draining.
    #[prost(uint64, repeated, tag = "5")]
    pub hosts: Vec<u64>,
    /// The kind of `reason`, if the plan is waiting for something that may need an operator.
    #[prost(enumeration = "ReasonKind", tag = "6")]
    pub reason_kind: i32,
}

/// What a plan changes. A change that does several of these things is of the first kind that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PlanKind {
    /// A version that restarts instances.
    Update = 0,
    /// A restart of all instances.
    Restart = 1,
    /// A version with other shards or components.
    Reshard = 2,
    /// A version with another number of instances.
    Resize = 3,
    /// A manual override of the number of instances.
    Scale = 4,
    /// Moves off draining hosts.
    Drain = 5,
    /// Moves to chosen hosts.
    Rebalance = 6,
}

/// Whether a plan is open, or else how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PlanState {
    /// Open. It may be blocked; see [`Progress::is_blocked`].
    Running = 0,
    /// Open, but no further step starts.
    Paused = 1,
    /// All steps are done.
    Done = 2,
    /// Ended by an operator, or by the deletion of the service.
    Aborted = 3,
    /// The new version failed, and is rolled back.
    Failed = 4,
    /// A newer plan has taken over.
    Superseded = 5,
}

/// The planner's change to one plan.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlanUpdate {
    /// 0 opens a drain plan.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, required, tag = "2")]
    pub progress: Progress,
    /// Ends the plan as [`PlanState::Done`].
    #[prost(bool, tag = "3")]
    pub is_done: bool,
}

/// The command that opens a rebalance plan. Replies `Allocated` with the plan's id.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BeginRebalance {
    /// The destination host by instance id.
    #[prost(btree_map = "uint64, uint64", tag = "1")]
    pub moves: BTreeMap<u64, u64>,
}

/// The command that pauses, resumes, approves or aborts a plan. Replies `Allocated` with the plan's id.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ControlPlan {
    /// 0 selects the newest open plan.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "PlanControl", tag = "2")]
    pub control: i32,
}

/// What an operator does to a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PlanControl {
    /// Lets the steps in progress finish, and starts no others.
    Pause = 0,
    /// Continues a paused plan.
    Resume = 1,
    /// Starts the waves that are waiting for an approval.
    Approve = 2,
    /// Ends the plan, and returns to the previous version or size.
    Abort = 3,
}

impl PlanKind {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            PlanKind::Update => "update",
            PlanKind::Restart => "restart",
            PlanKind::Resize | PlanKind::Scale => "scale",
            PlanKind::Reshard => "reshard",
            PlanKind::Drain => "drain",
            PlanKind::Rebalance => "rebalance",
        }
    }

    /// The guard's action for such a plan.
    pub fn action(self) -> &'static str {
        match self {
            PlanKind::Update => action::UPDATE,
            PlanKind::Restart => action::RESTART,
            PlanKind::Resize | PlanKind::Reshard | PlanKind::Scale => action::SCALE,
            PlanKind::Drain => action::DRAIN,
            PlanKind::Rebalance => action::REBALANCE,
        }
    }

    /// Whether it brings the instances to a version and a restart count. A service has at most one such plan open,
    /// and one of each other kind.
    pub fn is_rollout(self) -> bool {
        !matches!(self, PlanKind::Scale | PlanKind::Drain | PlanKind::Rebalance)
    }

    /// Classifies a change of version. `None` if it neither changes, adds nor removes an instance. Before cluster version
    /// 14, only a restart counts as a change, which `counts_reloads` selects.
    pub fn between(old: &Spec, new: &Spec, counts_reloads: bool) -> Option<PlanKind> {
        fn by_name<T>(spec: &Spec, value: fn(u32, &Spec) -> T) -> BTreeMap<&str, T> {
            let components = spec.components.iter();
            let parts = components.map(|part| (part.name.as_str(), value(part.shards, &part.spec)));
            parts.chain([("", value(0, spec))]).collect()
        }
        let shards = |spec| by_name(spec, |shards, _| shards);
        let sizes = |spec| by_name(spec, |_, part| (part.scaling.min, part.scaling.max));
        if new.restarts_any(old) || (counts_reloads && new.changes_any(old)) {
            Some(PlanKind::Update)
        } else if shards(old) != shards(new) {
            Some(PlanKind::Reshard)
        } else {
            (sizes(old) != sizes(new)).then_some(PlanKind::Resize)
        }
    }
}

impl DesiredState {
    /// The current desired state of a service.
    pub fn of(service: &Service) -> DesiredState {
        DesiredState {
            version: service.version,
            restarts: service.restarts,
            scaled: service.scaled,
        }
    }
}

impl ChangePlan {
    /// A running plan without an id, a time or an initiator.
    pub fn new(kind: PlanKind, from: DesiredState, to: DesiredState) -> ChangePlan {
        let target = match (kind, to.scaled) {
            (PlanKind::Scale, Some(instances)) => format!("{instances} instances"),
            (PlanKind::Scale, None) => "the specified number of instances".to_owned(),
            (PlanKind::Drain, _) => "draining hosts".to_owned(),
            (PlanKind::Rebalance, _) => "placement".to_owned(),
            _ => format!("version {}", to.version),
        };
        ChangePlan {
            kind: kind.into(),
            target,
            from,
            to,
            ..ChangePlan::default()
        }
    }

    /// The key of the record.
    pub fn key(&self) -> Bytes {
        format!("change/{:016x}", self.id).into()
    }

    /// Whether it has not ended.
    pub fn is_open(&self) -> bool {
        matches!(self.state(), PlanState::Running | PlanState::Paused)
    }

    /// The state that users see.
    pub fn state_name(&self) -> &'static str {
        match self.state() {
            PlanState::Running if self.progress.is_blocked => "blocked",
            PlanState::Running => "running",
            PlanState::Paused => "paused",
            PlanState::Done => "done",
            PlanState::Aborted => "aborted",
            PlanState::Failed => "failed",
            PlanState::Superseded => "superseded",
        }
    }
}

/// The open plan on whose behalf the planner performs one of the guard's actions.
pub fn plan_for<'a>(plans: &'a [ChangePlan], action: &str) -> Option<&'a ChangePlan> {
    let mut open = plans.iter().rev().filter(|plan| plan.is_open());
    let is_part_of_rollout =
        [action::UPDATE, action::ROLLBACK, action::RESTART, action::SCALE].contains(&action);
    let exact = open.clone().find(|plan| plan.kind().action() == action);
    exact.or_else(|| open.find(|plan| is_part_of_rollout && plan.kind().is_rollout()))
}

impl Spec {
    /// Whether the service's scaling and drains are plans too, even if no cluster policy applies to it.
    pub fn has_change_plans(&self) -> bool {
        let is_stateful = |spec: &Spec| spec.volume.is_some() || spec.roles.is_some();
        let mut parts = self.components.iter().map(|component| &component.spec);
        self.plan.is_some() || self.guard.is_some() || is_stateful(self) || parts.any(is_stateful)
    }
}
