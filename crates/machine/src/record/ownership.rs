//! A data partition's own record of the slots that it serves, and of its side of a move.
//!
//! The cluster map only routes requests, and a node's copy can be stale. A key space without records reads as empty, so
//! a request that reached the wrong partition would fork it. `apply` and queries therefore check this record.
//!
//! A partition gets the record with its first move. Until then every route to it is right, because it has the slots that
//! it was created with. See `docs/design/slot-moves.md`.

use bytes::Bytes;
use types::Slot;

use super::key::{self, Kind};
use super::slot_set::{SlotSet, all_slots};
use super::state::{self, State};
use super::{Space, decode};
use crate::view::{View, ViewError};

/// The slots of a partition. The default stands for a missing record, and serves every slot at epoch 0.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Ownership {
    /// Set in every stored record.
    #[prost(bool, tag = "1")]
    pub is_recorded: bool,
    /// Ascending. It includes slots that are being sent.
    #[prost(message, repeated, tag = "2")]
    pub owned: Vec<OwnedSlots>,
    /// The latest attempt that the partition has taken part in. Commands of earlier ones are refused.
    #[prost(uint64, tag = "3")]
    pub last_epoch: u64,
    /// That attempt, until the partition has learned its outcome.
    #[prost(message, optional, tag = "4")]
    pub transfer: Option<Transfer>,
    /// Set while records of other partitions' slots remain: the key from which they have yet to be removed.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub clear_from: Option<Bytes>,
}

/// Consecutive slots that arrived together.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct OwnedSlots {
    #[prost(uint32, tag = "1")]
    pub first: u32,
    /// Exclusive.
    #[prost(uint32, tag = "2")]
    pub end: u32,
    #[prost(message, required, tag = "3")]
    pub tenure: Tenure,
}

/// Since when a partition has served a slot, and the slot's clock.
///
/// Records hold times on the clock of the partition that the slot was first in. They move unchanged, so a slot keeps
/// that clock as an offset from its current partition's.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Tenure {
    /// The last attempt that froze the slot, whether it then moved or not.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The slot's clock minus the partition's.
    #[prost(sint64, tag = "2")]
    pub offset_ms: i64,
    /// The slot's clock during that freeze.
    #[prost(uint64, tag = "3")]
    pub since_ms: u64,
}

impl Tenure {
    /// Converts a reading of the partition clock to the slot's.
    pub fn clock_ms(&self, partition_ms: u64) -> u64 {
        partition_ms.saturating_add_signed(self.offset_ms)
    }

    /// Converts the time of the last renewal that a leader remembers. It knows nothing of those before this tenure.
    pub fn renewed_ms(&self, partition_ms: u64) -> u64 {
        self.clock_ms(partition_ms).max(self.since_ms)
    }
}

/// One partition's side of an attempt to move slots.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Transfer {
    #[prost(message, required, tag = "1")]
    pub slots: SlotSet,
    #[prost(enumeration = "Phase", tag = "2")]
    pub phase: i32,
    /// Upper half of the sum of the changes to the slots' records, as in the state hash, since the attempt began.
    #[prost(fixed64, tag = "3")]
    pub hash_high: u64,
    #[prost(fixed64, tag = "4")]
    pub hash_low: u64,
    /// Set from the freeze on: the slots, each with its stopped clock in [`Tenure::since_ms`].
    #[prost(message, repeated, tag = "5")]
    pub frozen: Vec<OwnedSlots>,
    /// Number of steps received.
    #[prost(uint64, tag = "6")]
    pub steps: u64,
    /// Size of their records.
    #[prost(uint64, tag = "7")]
    pub received_bytes: u64,
}

/// How far a [`Transfer`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// The source serves the slots while they are copied.
    Sending = 0,
    /// The source refuses their reads and writes.
    Frozen = 1,
    /// The target has some of their records.
    Receiving = 2,
    /// The target has all of them, and has verified their hash.
    Received = 3,
}

impl Transfer {
    /// The sum of the changes to the slots' records. At the target, that is the hash of the records.
    pub fn hash(&self) -> u128 {
        u128::from(self.hash_high) << 64 | u128::from(self.hash_low)
    }

    pub(crate) fn set_hash(&mut self, hash: u128) {
        self.hash_high = (hash >> 64) as u64;
        self.hash_low = hash as u64;
    }

    /// Whether this partition is the target.
    pub fn is_incoming(&self) -> bool {
        matches!(self.phase(), Phase::Receiving | Phase::Received)
    }
}

/// A partition's complete copy of a slot. The greater of two is never older.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holding {
    /// See [`Tenure::epoch`].
    pub epoch: u64,
    /// False between a freeze and its outcome.
    pub is_serving: bool,
}

fn find(ranges: &[OwnedSlots], slot: Slot) -> Option<Tenure> {
    let slot = u32::from(slot.0);
    let range = ranges.get(ranges.partition_point(|range| range.end <= slot))?;
    (range.first <= slot).then_some(range.tenure)
}

/// Lists the slots that have a tenure.
pub(crate) fn collect(tenure_of: impl Fn(Slot) -> Option<Tenure>) -> Vec<OwnedSlots> {
    let mut ranges: Vec<OwnedSlots> = Vec::new();
    for slot in all_slots() {
        let Some(tenure) = tenure_of(slot) else { continue };
        let first = u32::from(slot.0);
        let end = first + 1;
        match ranges.last_mut() {
            Some(range) if range.end == first && range.tenure == tenure => range.end = end,
            _ => ranges.push(OwnedSlots { first, end, tenure }),
        }
    }
    ranges
}

impl Ownership {
    /// The tenure of a slot that the partition owns, even if it is frozen.
    pub(crate) fn owned(&self, slot: Slot) -> Option<Tenure> {
        if self.is_recorded {
            find(&self.owned, slot)
        } else {
            Some(Tenure::default())
        }
    }

    fn frozen(&self, slot: Slot) -> Option<Tenure> {
        find(&self.transfer.as_ref()?.frozen, slot)
    }

    /// The tenure of a slot whose requests the partition accepts.
    pub fn serving(&self, slot: Slot) -> Option<Tenure> {
        self.owned(slot).filter(|_| self.frozen(slot).is_none())
    }

    /// Whether the partition has all of a slot's records, and how recent they are.
    pub fn holding(&self, slot: Slot) -> Option<Holding> {
        let tenure = self.frozen(slot).or_else(|| self.owned(slot))?;
        Some(Holding {
            epoch: tenure.epoch,
            is_serving: self.serving(slot).is_some(),
        })
    }

    /// The tenure of a slot that is held, if it were served from `partition_ms` on. The clock of a frozen slot
    /// continues where it stopped, because its clients could not renew their leases.
    pub(crate) fn resumed(&self, slot: Slot, partition_ms: u64) -> Option<Tenure> {
        let resume = |frozen: Tenure| Tenure {
            offset_ms: frozen.since_ms.wrapping_sub(partition_ms) as i64,
            ..frozen
        };
        self.frozen(slot).map(resume).or_else(|| self.owned(slot))
    }

    /// Converts a reading of the partition clock to a slot's.
    pub fn clock_ms(&self, slot: Slot, partition_ms: u64) -> u64 {
        self.resumed(slot, partition_ms)
            .map_or(partition_ms, |tenure| tenure.clock_ms(partition_ms))
    }
}

pub(crate) fn ownership_key() -> Bytes {
    key::single(Space::PARTITION, Kind::Ownership)
}

/// Reads the record.
pub fn read(view: &dyn View) -> Result<Ownership, ViewError> {
    read_with(view, &state::read(view)?)
}

/// Reads the record if `state` says that there is one. Looking up a missing record costs more than a cached one.
pub(crate) fn read_with(view: &dyn View, state: &State) -> Result<Ownership, ViewError> {
    if !state.has_ownership {
        return Ok(Ownership::default());
    }
    let bytes = view.get(&ownership_key())?;
    let bytes = bytes.ok_or_else(|| ViewError::new("the ownership record is missing"))?;
    decode("the ownership record", bytes)
}

/// A slot's clock at the last batch, or at `partition_ms` if that is later.
pub fn clock_ms(view: &dyn View, slot: Slot, partition_ms: u64) -> Result<u64, ViewError> {
    let state = state::read(view)?;
    Ok(read_with(view, &state)?.clock_ms(slot, state.clock_ms.max(partition_ms)))
}

/// Returns the key spaces that the partition serves, each with its clock at `partition_ms`.
pub fn served_spaces(view: &dyn View, partition_ms: u64) -> Result<Vec<(Space, u64)>, ViewError> {
    let ownership = read(view)?;
    let spaces = state::held_spaces(view, &ownership)?.into_iter();
    Ok(spaces
        .filter_map(|space| Some((space, ownership.serving(space.slot)?.clock_ms(partition_ms))))
        .collect())
}
