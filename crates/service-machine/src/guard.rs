//! The records of the guard, which decides on voluntary changes. See docs/design/guard.md.
//!
//! A change is checked twice. The *request* that changes the desired state is checked against its initiator, the
//! freezes and deletion protection. Each stop of a ready instance that follows needs a permit, which is checked
//! against the budgets and the limits per window. Both checks run in `apply`, so no path and no race can avoid them.
//!
//! Do not reword the denials: sessions cache them (see [`mod@machine::apply`]).

mod admission;
mod gate;
mod rule;

use std::collections::{BTreeMap, BTreeSet};

use types::injected_bug::{self, InjectedBug};

use super::group::{Group, Stage};
use super::policy::GuardPolicy;
use super::record::Instance;
use super::spec::Spec;
use super::state::{InstanceState, Phase};
pub use admission::{Admission, Target};
pub use gate::{CONCURRENCY_POLICY, Gate};
pub use machine::guard::{ANONYMOUS, Decision, GuardEvent, GuardEventKind, Initiator, action, class};
pub use rule::{Verdict, Violation};

/// Key of the [`GuardState`] record.
pub const GUARD: &[u8] = b"guard";
/// The start of every denial.
pub const DENIED: &str = "denied by the guard";
/// Part of the status of a service or a group in which a stop is waiting for a permit.
pub const NO_PERMIT: &str = "waiting for a permit";
/// The number of intervals into which a [`SlidingWindow`] is divided.
const WINDOW_INTERVALS: u64 = 16;

/// The guard's state in one service. The record exists once the service has had a policy or concurrency limits.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GuardState {
    /// The copy of the cluster policies that apply to the service.
    #[prost(message, repeated, tag = "1")]
    pub policies: Vec<GuardPolicy>,
    /// The revision of the cluster map from which they were copied.
    #[prost(uint64, tag = "2")]
    pub map_revision: u64,
    /// `apply` updates this and the next two fields with every change of an instance.
    #[prost(message, required, tag = "3")]
    pub total: Tally,
    #[prost(btree_map = "string, message", tag = "4")]
    pub sites: BTreeMap<String, Tally>,
    #[prost(btree_map = "string, message", tag = "5")]
    pub zones: BTreeMap<String, Tally>,
    /// Recent permits, for each length of window that a policy uses.
    #[prost(btree_map = "uint64, message", tag = "6")]
    pub windows: BTreeMap<u64, SlidingWindow>,
    /// Why voluntary changes are halted; empty if they are not.
    #[prost(string, tag = "7")]
    pub halted: String,
    #[prost(message, repeated, tag = "8")]
    pub overrides: Vec<Override>,
    /// The last override id allocated.
    #[prost(uint64, tag = "9")]
    pub last_override: u64,
    /// The cluster's restore epoch when the policies were copied.
    #[prost(uint64, tag = "10")]
    pub restore_epoch: u64,
    /// The name of the policy whose blast radius has halted the changes.
    #[prost(string, tag = "11")]
    pub halted_by: String,
    /// The subject that last requested each action.
    #[prost(btree_map = "string, string", tag = "12")]
    pub initiators: BTreeMap<String, String>,
}

/// The instances in one scope.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Tally {
    /// Those that hold an ordinal.
    #[prost(uint32, tag = "1")]
    pub instances: u32,
    /// See [`Instance::is_disrupted`].
    #[prost(uint32, tag = "2")]
    pub disrupted: u32,
}

/// The permits granted within one window.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SlidingWindow {
    /// Their number by the partition clock at which they leave the window. Those times are rounded up to a sixteenth
    /// of the window, which bounds the record and errs on the safe side.
    #[prost(btree_map = "uint64, uint32", tag = "1")]
    pub expiring: BTreeMap<u64, u32>,
}

/// An exemption of one subject. Matches `holdfast.v1.GuardOverride`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Override {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub subject: String,
    #[prost(string, tag = "3")]
    pub requested_by: String,
    /// Empty while it has no effect.
    #[prost(string, tag = "4")]
    pub approved_by: String,
    #[prost(string, tag = "5")]
    pub reason: String,
    #[prost(uint64, tag = "6")]
    pub expires_wall_ms: u64,
    #[prost(bool, tag = "7")]
    pub lifts_budgets: bool,
}

/// The actions that replacing the spec `old` by `new` amounts to, apart from a change of its guard.
pub fn actions_between(old: &Spec, new: &Spec) -> Vec<&'static str> {
    let mut resized = old.clone();
    resized.guard.clone_from(&new.guard);
    let before = resized.clone();
    resized.scaling = new.scaling.clone();
    resized.schedule = new.schedule.clone();
    resized
        .components
        .retain(|component| new.component(&component.name).is_some());
    for component in &mut resized.components {
        if let Some(new) = new.component(&component.name) {
            component.shards = new.shards;
            component.spec.scaling = new.spec.scaling.clone();
        }
    }
    let actions = [
        (action::SCALE, resized != before),
        (action::UPDATE, resized != *new),
        // A downtime window stops every instance without a permit.
        (
            action::PAUSE,
            !new.downtime.iter().all(|window| old.downtime.contains(window)),
        ),
    ];
    let actions = actions.into_iter();
    actions
        .filter_map(|(action, applies)| applies.then_some(action))
        .collect()
}

impl GuardState {
    /// The policies of a service whose desired spec is `spec`.
    pub fn policies_with(&self, spec: &Spec) -> Vec<GuardPolicy> {
        let concurrency = spec.plan.as_ref().and_then(|plan| plan.concurrency);
        let implicit = concurrency.map(|budgets| GuardPolicy {
            name: CONCURRENCY_POLICY.to_owned(),
            max_unavailable: Some(budgets),
            ..GuardPolicy::default()
        });
        let stored = self.policies.iter().chain(&spec.guard);
        stored.cloned().chain(implicit).collect()
    }

    /// Replaces the tallies by those of `instances`.
    pub(crate) fn recount(&mut self, instances: &[Instance]) {
        (self.total, self.sites, self.zones) = Default::default();
        for instance in instances {
            self.count(instance, u32::saturating_add);
        }
    }

    /// Adds an instance to the tallies or subtracts it, depending on `combine`.
    pub(crate) fn count(&mut self, instance: &Instance, combine: fn(u32, u32) -> u32) {
        let mut own = Tally::of([instance]);
        if injected_bug::is_enabled(InjectedBug::FailuresNotCounted) && instance.permit.is_none() {
            own.disrupted = 0;
        }
        let update = |tally: &mut Tally| {
            tally.instances = combine(tally.instances, own.instances);
            tally.disrupted = combine(tally.disrupted, own.disrupted);
        };
        update(&mut self.total);
        for (tallies, name) in [
            (&mut self.sites, &instance.site),
            (&mut self.zones, &instance.zone),
        ] {
            let mut tally = tallies.remove(name).unwrap_or_default();
            update(&mut tally);
            if !name.is_empty() && tally != Tally::default() {
                tallies.insert(name.clone(), tally);
            }
        }
    }

    /// Adds a permit to the windows of the given lengths, and drops the other windows.
    fn record_permit(&mut self, lengths_ms: &BTreeSet<u64>, now_ms: u64) {
        self.windows.retain(|length_ms, _| lengths_ms.contains(length_ms));
        for length_ms in lengths_ms {
            let expiring = &mut self.windows.entry(*length_ms).or_default().expiring;
            expiring.retain(|at_ms, _| *at_ms > now_ms);
            let at_ms = (now_ms + length_ms).next_multiple_of((length_ms / WINDOW_INTERVALS).max(1));
            *expiring.entry(at_ms).or_default() += 1;
        }
    }
}

impl Tally {
    /// Counts instances.
    pub fn of<'a>(instances: impl IntoIterator<Item = &'a Instance>) -> Tally {
        let add = |tally: Tally, instance: &Instance| Tally {
            instances: tally.instances + u32::from(instance.holds_ordinal() || instance.uses_budget),
            disrupted: tally.disrupted + u32::from(instance.is_disrupted()),
        };
        instances.into_iter().fold(Tally::default(), add)
    }
}

impl Group {
    /// Whether all of its instances are being deleted, in which case no per-shard budget applies.
    pub fn is_removed(&self) -> bool {
        self.stage() == Stage::Removed || self.status.phase() == Phase::Terminating
    }
}

impl Instance {
    /// Whether the instance counts against the budgets. One that has been replaced or scaled away counts only while
    /// it is being stopped under a permit.
    pub fn is_disrupted(&self) -> bool {
        if self.uses_budget {
            true
        } else if self.holds_ordinal() {
            self.permit.is_some() || self.state() != InstanceState::Ready || self.presumed_ready
        } else {
            self.permit.is_some() && self.is_active()
        }
    }

    /// Whether its current incarnation may be stopped.
    pub fn has_permit(&self) -> bool {
        self.permit
            .as_ref()
            .is_some_and(|permit| permit.incarnation == self.incarnation)
    }

    /// Whether it is starting, running or stopping, and has not been given up.
    fn is_active(&self) -> bool {
        use InstanceState::*;
        matches!(
            self.state(),
            Provisioning | Starting | Ready | NotReady | Draining | Terminating
        )
    }
}
