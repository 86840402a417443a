//! A set of hash slots, and the record keys that belong to it.

use std::fmt;

use bytes::Bytes;
use types::Slot;
use types::id::SLOTS;

use super::Space;
use super::key::{self, Kind};

/// A set of slots.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SlotSet {
    /// Ascending, not empty and not adjacent.
    #[prost(message, repeated, tag = "1")]
    pub spans: Vec<SlotSpan>,
}

/// The slots from `first` up to `end`, which is exclusive.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SlotSpan {
    #[prost(uint32, tag = "1")]
    pub first: u32,
    #[prost(uint32, tag = "2")]
    pub end: u32,
}

/// All hash slots, ascending.
pub fn all_slots() -> impl Iterator<Item = Slot> {
    (0..SLOTS).map(Slot)
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> SlotSet {
        let mut slots: Vec<u32> = slots.into_iter().map(|slot| u32::from(slot.0)).collect();
        slots.sort_unstable();
        let mut spans: Vec<SlotSpan> = Vec::new();
        for first in slots {
            let end = first + 1;
            match spans.last_mut() {
                Some(span) if span.end >= first => span.end = end,
                _ => spans.push(SlotSpan { first, end }),
            }
        }
        SlotSet { spans }
    }
}

impl SlotSet {
    /// Whether the set is in its normal form, and has only hash slots. One from a command must be checked.
    pub fn is_valid(&self) -> bool {
        let is_proper = |span: &SlotSpan| span.first < span.end && span.end <= u32::from(SLOTS);
        self.spans.iter().all(is_proper) && self.spans.is_sorted_by(|span, next| span.end < next.first)
    }

    /// Whether the set has no slot.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Whether `slot` is in the set.
    pub fn contains(&self, slot: Slot) -> bool {
        let slot = u32::from(slot.0);
        let index = self.spans.partition_point(|span| span.end <= slot);
        self.spans.get(index).is_some_and(|span| span.first <= slot)
    }

    /// The slots, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        let numbers = self.spans.iter().flat_map(|span| span.first..span.end);
        numbers.map(|slot| Slot(slot as u16))
    }

    /// Whether the record with this key moves with the slots.
    pub fn contains_key(&self, record_key: &[u8]) -> bool {
        slot_of(record_key).is_some_and(|slot| self.contains(slot))
    }

    /// The ranges of all keys that [`SlotSet::contains_key`] accepts, ascending, each with an exclusive end.
    pub fn key_ranges(&self) -> Vec<(Bytes, Bytes)> {
        let records = |slot: u32| Bytes::copy_from_slice(&(slot as u16).to_be_bytes());
        let tombstones = |slot: u32| key::number(Space::PARTITION, Kind::NamespaceTombstone, slot.into());
        let spans = self.spans.iter();
        spans
            .clone()
            .map(|span| (records(span.first), records(span.end)))
            .chain(spans.map(|span| (tombstones(span.first), tombstones(span.end))))
            .collect()
    }
}

/// The slot that a record belongs to, or `None` for one of the partition's own.
pub(crate) fn slot_of(record_key: &[u8]) -> Option<Slot> {
    let (space, kind, family_key) = key::split(record_key).ok()?;
    if space.slot != Slot::PARTITION {
        return Some(space.slot);
    }
    if space != Space::PARTITION || kind != Kind::NamespaceTombstone as u8 {
        return None;
    }
    u16::try_from(key::number_at(family_key, 0).ok()?).ok().map(Slot)
}

impl fmt::Display for SlotSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, span) in self.spans.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(formatter, "{separator}{}", span.first)?;
            if span.first + 1 < span.end {
                write!(formatter, "-{}", span.end - 1)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use types::NamespaceId;

    use super::*;

    #[test]
    fn key_ranges_cover_exactly_the_keys_of_the_set() {
        let set: SlotSet = [4095, 7, 0, 8, 7].map(Slot).into_iter().collect();
        assert!(set.is_valid());
        assert_eq!(set.to_string(), "0,7-8,4095");
        let ranges = set.key_ranges();
        assert!(ranges.is_sorted_by(|range, next| range.1 <= next.0));
        let is_in_range = |key: &Bytes| ranges.iter().any(|(from, to)| from <= key && key < to);
        for slot in all_slots() {
            let space = Space::new(slot, NamespaceId(u32::MAX));
            for key in [key::head(space, b"\xff"), key::namespace_tombstone(space)] {
                assert_eq!(is_in_range(&key), set.contains(slot));
                assert_eq!(set.contains_key(&key), set.contains(slot));
            }
        }
        let state = super::super::state::state_key();
        assert!(!is_in_range(&state) && !set.contains_key(&state));
    }
}
