//! Decides which partitions to split and merge.
//!
//! [`assess`] gives each data partition a verdict from one sample of the load. [`Hysteresis`] turns the verdicts that
//! have lasted into moves. Busy groups defeat batching, so a partition is split for its load only while a controller or
//! a core has nothing to lead.
//!
//! Invariants:
//!
//! - A partition whose load is unknown is neither split nor merged.
//! - A merge yields less than half the size, and a fifth of the writes, at which the result could be split again.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};

use machine::record::meta::{ClusterMap, MoveState, NodeState, SlotMove};
use machine::record::slot_set::{SlotSet, all_slots};
use types::limits::{DEFAULT_PARTITIONS, PARTITIONS};
use types::{NodeId, PartitionId, Slot};

use crate::split::plan_split;
use crate::zones::VoterTargets;

/// A partition with fewer writes per second is idle.
const IDLE_WRITES: u64 = 10;
/// A partition is busy from this many writes per second, if that is also an eighth of the busiest one's.
const BUSY_WRITES: u64 = 100;
/// A split must move at least this share of the size or the writes.
const MIN_SPLIT_PERCENT: u64 = 15;
/// A node has spare capacity if it is this many points less busy than the saturated one.
const SPARE_PERCENT: u32 = 10;

/// The time within which every node takes two samples.
const RESAMPLING_MS: u64 = 12_000;

/// The thresholds of the balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReshapePolicy {
    /// A larger partition is split.
    pub split_bytes: u64,
    /// The share of the time from which a node's workers, or a partition's apply loop, are saturated.
    pub saturated_percent: u32,
    /// How long the reason for a split must last.
    pub split_after_ms: u64,
    /// How long two partitions must be idle, and how long one is left alone after a move did not succeed.
    pub merge_after_ms: u64,
    /// No move is started while this many are in progress.
    pub max_moves: usize,
}

/// One sample of the cluster's load.
#[derive(Debug, Clone, Default)]
pub struct ClusterLoad {
    /// The active nodes that can lead.
    pub nodes: BTreeMap<NodeId, NodeLoad>,
    /// A missing entry means unknown.
    pub partitions: BTreeMap<PartitionId, PartitionLoad>,
}

/// The load of a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeLoad {
    /// The share of the time for which its workers were busy.
    pub busy_percent: u32,
    /// Their number.
    pub workers: u32,
}

/// The load of a partition at its leader.
#[derive(Debug, Clone, Default)]
pub struct PartitionLoad {
    /// The leader's node.
    pub leader: NodeId,
    /// The share of the time for which it was applying entries.
    pub apply_percent: u32,
    /// The size of each slot that has a key space.
    pub sizes: BTreeMap<Slot, u64>,
    /// The writes per second of each.
    pub writes: BTreeMap<Slot, u64>,
}

impl PartitionLoad {
    /// The size of the keys and values, including history.
    pub fn size_bytes(&self) -> u64 {
        self.sizes.values().sum()
    }

    /// The rate of writes.
    pub fn writes_per_second(&self) -> u64 {
        self.writes.values().sum()
    }
}

impl ClusterLoad {
    /// The partitions that have a large share of the writes.
    pub fn busy(&self) -> BTreeSet<PartitionId> {
        let rates = self
            .partitions
            .iter()
            .map(|(id, load)| (*id, load.writes_per_second()));
        let threshold = rates
            .clone()
            .fold(BUSY_WRITES, |threshold, (_, rate)| threshold.max(rate / 8));
        rates
            .filter(|(_, rate)| *rate >= threshold)
            .map(|(id, _)| id)
            .collect()
    }
}

/// What limits a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// It is too large.
    Size,
    /// Its leader is saturated.
    Load,
}

/// What could take over half of a partition's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spare {
    /// A node that leads no busy partition.
    Node(NodeId),
    /// Another worker thread of the leader's node.
    Core,
}

/// The balancer's view of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Its leader has reported no load.
    Unknown,
    /// It takes part in a move, or has just done so.
    Moving,
    /// It has no slots, and will be retired.
    Empty,
    /// Its last move has recently failed or was cancelled.
    BackingOff,
    /// These slots should leave it, because it is too large.
    TooLarge(SlotSet),
    /// These slots should leave it, because its leader is saturated.
    Saturated(SlotSet, Spare),
    /// One slot is too much for it, and cannot be divided.
    Outgrown(Slot, Limit),
    /// Its leader is saturated, but so is everything else.
    NoSpareCapacity,
    /// It should be merged with another idle one.
    Idle,
    /// Nothing needs to change.
    Steady,
}

/// The number of data partitions below which none is merged.
fn min_partitions(map: &ClusterMap) -> usize {
    let active = map.nodes.iter().filter(|node| node.state() == NodeState::Active);
    active.count().max(DEFAULT_PARTITIONS as usize)
}

/// Assesses each data partition. `wall_ms` is the cluster's time.
pub fn assess(
    map: &ClusterMap,
    load: &ClusterLoad,
    policy: &ReshapePolicy,
    wall_ms: u64,
) -> BTreeMap<PartitionId, Verdict> {
    let ids = map.partitions.iter().map(|partition| PartitionId(partition.id));
    let ids: Vec<PartitionId> = ids.filter(|id| *id != PartitionId::META).collect();
    let mut slot_counts: BTreeMap<PartitionId, usize> = BTreeMap::new();
    for slot in all_slots() {
        *slot_counts.entry(map.partition_of(slot)).or_default() += 1;
    }
    let assessor = Assessor {
        map,
        load,
        policy,
        wall_ms,
        busy: load.busy(),
        has_surplus: slot_counts.len() > min_partitions(map),
        slot_counts,
    };
    ids.into_iter().map(|id| (id, assessor.verdict(id))).collect()
}

struct Assessor<'a> {
    map: &'a ClusterMap,
    load: &'a ClusterLoad,
    policy: &'a ReshapePolicy,
    wall_ms: u64,
    busy: BTreeSet<PartitionId>,
    has_surplus: bool,
    slot_counts: BTreeMap<PartitionId, usize>,
}

impl Assessor<'_> {
    fn verdict(&self, id: PartitionId) -> Verdict {
        let moves = self.map.moves();
        let slot_count = self.slot_counts.get(&id).copied().unwrap_or(0);
        // The samples from before the end of a move describe other slots.
        let is_recent = |entry: &SlotMove| {
            let age_ms = self.wall_ms.abs_diff(entry.ended_wall_ms);
            entry.state() == MoveState::Done && age_ms < self.policy.split_after_ms.min(RESAMPLING_MS)
        };
        let is_moving = |entry: &SlotMove| {
            entry.occupies(id.0) || (is_recent(entry) && (entry.source == id.0 || entry.target == id.0))
        };
        if moves.iter().any(is_moving) {
            return Verdict::Moving;
        }
        if slot_count == 0 {
            return Verdict::Empty;
        }
        let is_setback = |entry: &SlotMove| {
            entry.state() != MoveState::Done
                && self.wall_ms.abs_diff(entry.ended_wall_ms) < self.policy.merge_after_ms
        };
        if moves
            .iter()
            .rfind(|entry| entry.source == id.0)
            .is_some_and(is_setback)
        {
            return Verdict::BackingOff;
        }
        let Some(load) = self.load.partitions.get(&id) else {
            return Verdict::Unknown;
        };
        let is_too_large = load.size_bytes() > self.policy.split_bytes;
        if is_too_large && let Some(slots) = self.divide(id, &load.sizes) {
            return Verdict::TooLarge(slots);
        }
        let saturation = self.saturation(id, load);
        if let Some(verdict @ (Verdict::Saturated(..) | Verdict::Outgrown(..))) = saturation {
            return verdict;
        }
        if let Some(slot) = heaviest(&load.sizes).filter(|slot| load.sizes[slot] > self.policy.split_bytes) {
            return Verdict::Outgrown(slot, Limit::Size);
        }
        let is_idle =
            load.writes_per_second() < IDLE_WRITES && load.size_bytes() < self.policy.split_bytes / 4;
        // A partition with a single slot was given to one tenant on purpose.
        if self.has_surplus && is_idle && slot_count > 1 {
            return Verdict::Idle;
        }
        saturation.unwrap_or(Verdict::Steady)
    }

    /// Returns the slots that a split would move, unless those have too little of the weight.
    fn divide(&self, id: PartitionId, weights: &BTreeMap<Slot, u64>) -> Option<SlotSet> {
        let slots = plan_split(&self.map.slots_of(id).collect::<Vec<_>>(), weights)?;
        let moved: u64 = slots.iter().filter_map(|slot| weights.get(&slot)).sum();
        (100 * moved >= MIN_SPLIT_PERCENT * weights.values().sum::<u64>()).then_some(slots)
    }

    fn saturation(&self, id: PartitionId, load: &PartitionLoad) -> Option<Verdict> {
        let leader = self.load.nodes.get(&load.leader)?;
        let threshold = self.policy.saturated_percent;
        if !self.busy.contains(&id) || leader.busy_percent.max(load.apply_percent) < threshold {
            return None;
        }
        let Some(slots) = self.divide(id, &load.writes) else {
            return Some(Verdict::Outgrown(heaviest(&load.writes)?, Limit::Load));
        };
        let spare = if leader.workers > 1 && leader.busy_percent + SPARE_PERCENT <= threshold {
            Some(Spare::Core)
        } else {
            self.spare_node(leader).map(Spare::Node)
        };
        Some(spare.map_or(Verdict::NoSpareCapacity, |spare| Verdict::Saturated(slots, spare)))
    }

    fn spare_node(&self, leader: &NodeLoad) -> Option<NodeId> {
        let leaders: BTreeSet<NodeId> = self
            .busy
            .iter()
            .map(|id| self.load.partitions[id].leader)
            .collect();
        let mut nodes = self.load.nodes.iter();
        let (id, _) = nodes.find(|(id, node)| {
            !leaders.contains(id) && node.busy_percent + SPARE_PERCENT <= leader.busy_percent
        })?;
        // Otherwise a transfer of leadership is all that the node needs.
        (self.busy.len() < self.load.nodes.len()).then_some(*id)
    }
}

fn heaviest(weights: &BTreeMap<Slot, u64>) -> Option<Slot> {
    weights
        .iter()
        .max_by_key(|(_, weight)| **weight)
        .map(|(slot, _)| *slot)
}

/// A move that the balancer should start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reshape {
    /// Moves these slots to a new partition.
    Split(PartitionId, SlotSet),
    /// Moves all slots of the first partition to the second.
    Merge(PartitionId, PartitionId),
}

/// Remembers since when each partition has had its verdict, and when it was last busy.
#[derive(Debug, Default)]
pub struct Hysteresis {
    since_ms: BTreeMap<PartitionId, (Discriminant<Verdict>, u64)>,
    busy_at_ms: BTreeMap<PartitionId, u64>,
}

impl Hysteresis {
    /// The partitions that have recently been busy. A leader that has just moved has no sample yet.
    pub fn busy(&self) -> BTreeSet<PartitionId> {
        self.busy_at_ms.keys().copied().collect()
    }

    /// Records the verdicts at the monotonic time `now_ms`, and returns the move that is due, if any.
    pub fn plan(
        &mut self,
        map: &ClusterMap,
        load: &ClusterLoad,
        verdicts: &BTreeMap<PartitionId, Verdict>,
        policy: &ReshapePolicy,
        now_ms: u64,
    ) -> Option<Reshape> {
        self.record(load, verdicts, policy, now_ms);
        let can_replicate = load.nodes.len() >= VoterTargets::new(map).data;
        if !can_replicate || map.moves().iter().filter(|entry| entry.is_active()).count() >= policy.max_moves
        {
            return None;
        }
        // Until a move has ended and its partitions are sampled, the spare capacity and the surplus may be gone.
        let is_settled = !verdicts
            .values()
            .any(|verdict| matches!(verdict, Verdict::Moving | Verdict::Unknown));
        let lasting = |duration_ms: u64| {
            let since_ms = &self.since_ms;
            verdicts
                .iter()
                .filter(move |(id, _)| now_ms - since_ms[id].1 >= duration_ms)
        };
        let splits = lasting(policy.split_after_ms).filter_map(|(id, verdict)| match verdict {
            Verdict::TooLarge(slots) => Some((id, slots)),
            Verdict::Saturated(slots, _) if is_settled => Some((id, slots)),
            _ => None,
        });
        if verdicts.len() < PARTITIONS as usize
            && let Some((id, slots)) = splits.max_by_key(|(id, _)| load.partitions[id].writes_per_second())
        {
            return Some(Reshape::Split(*id, slots.clone()));
        }
        let idle =
            lasting(policy.merge_after_ms).filter(|(_, verdict)| is_settled && **verdict == Verdict::Idle);
        let mut idle: Vec<PartitionId> = idle.map(|(id, _)| *id).collect();
        idle.sort_by_key(|id| load.partitions[id].size_bytes());
        match idle[..] {
            [smallest, next, ..] => Some(Reshape::Merge(smallest, next)),
            _ => None,
        }
    }

    fn record(
        &mut self,
        load: &ClusterLoad,
        verdicts: &BTreeMap<PartitionId, Verdict>,
        policy: &ReshapePolicy,
        now_ms: u64,
    ) {
        self.since_ms
            .retain(|id, (kind, _)| verdicts.get(id).map(discriminant) == Some(*kind));
        for (id, verdict) in verdicts {
            self.since_ms
                .entry(*id)
                .or_insert((discriminant(verdict), now_ms));
        }
        self.busy_at_ms
            .extend(load.busy().into_iter().map(|id| (id, now_ms)));
        self.busy_at_ms
            .retain(|_, at_ms| now_ms - *at_ms <= 2 * policy.split_after_ms);
    }
}
