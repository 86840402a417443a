//! The partition's state record: the clock, the log position and the state hash.
//!
//! The consistency check has to compare replicas without scanning them. The state hash is therefore a
//! multiset hash: the wrapping sum of a 128-bit XXH3 hash of each record. A change subtracts the hash of the
//! old record and adds that of the new one, so `apply` maintains it at a cost proportional to the changes.
//! The sum does not depend on order, and can also be computed for a single slot. It detects accidental
//! divergence and is not cryptographic.
//!
//! Invariant: [`State::records_hash`] equals [`recompute`], which covers every record except this one
//! (checked by `invariant::check`). [`State::digest`] covers this record as well. Every stored byte counts,
//! so all builds that can share a cluster must produce identical records.

use std::ops::{ControlFlow, Range};

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::key::{self, Kind};
use super::ownership::Ownership;
use super::slot_set::{SlotSet, all_slots};
use super::{Space, decode, encode};
use crate::view::{View, ViewError};

/// The partition's clock, log position and state hash.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct State {
    /// The newest format among the batches applied: see [`crate::replay`].
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The partition clock: the highest `clock_ms` of any applied batch.
    #[prost(uint64, tag = "2")]
    pub clock_ms: u64,
    /// The leader's wall clock at the last batch. No timeout depends on it.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// Term of the last batch.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// Log index of the last batch. Hashes are comparable only at the same index.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// Number of sessions in the partition.
    #[prost(uint64, tag = "6")]
    pub sessions: u64,
    /// Upper 64 bits of the hash of all other records.
    #[prost(fixed64, tag = "7")]
    pub hash_high: u64,
    /// Lower 64 bits of that hash.
    #[prost(fixed64, tag = "8")]
    pub hash_low: u64,
    /// Total bytes of all batches ever applied. Subtracting a snapshot's value gives the bytes written since
    /// that snapshot, regardless of leader changes and restarts.
    #[prost(uint64, tag = "9")]
    pub written_bytes: u64,
    /// Number of cluster restores that this state has been through. Sessions opened before the latest one
    /// execute no new commands.
    #[prost(uint64, tag = "10")]
    pub restores: u64,
    /// Whether the partition has an [ownership record](super::ownership).
    #[prost(bool, tag = "11")]
    pub has_ownership: bool,
}

impl State {
    /// The multiset hash of all other records.
    pub fn records_hash(&self) -> u128 {
        u128::from(self.hash_high) << 64 | u128::from(self.hash_low)
    }

    /// Sets [`State::records_hash`].
    pub(crate) fn set_records_hash(&mut self, sum: u128) {
        self.hash_high = (sum >> 64) as u64;
        self.hash_low = sum as u64;
    }

    /// A hash of the entire state. Replicas at the same log index must have the same digest.
    pub fn digest(&self) -> u128 {
        xxh3_128(&encode(self))
    }
}

/// Key of the state record.
pub fn state_key() -> bytes::Bytes {
    // Every batch needs it twice, so it is not allocated.
    const SLOT: [u8; 2] = Space::PARTITION.slot.0.to_be_bytes();
    bytes::Bytes::from_static(&[SLOT[0], SLOT[1], 0, 0, 0, 0, Kind::State as u8])
}

/// Reads the state record. Returns the default before the first batch.
pub fn read(view: &dyn View) -> Result<State, ViewError> {
    match view.get(&state_key())? {
        Some(bytes) => decode("the state record", bytes),
        None => Ok(State::default()),
    }
}

/// Hashes individual records, reusing one buffer.
#[derive(Default)]
pub(crate) struct RecordHash {
    buffer: Vec<u8>,
}

impl RecordHash {
    /// Size up to which copying a record into the buffer is cheaper than hashing it in parts.
    const BUFFER_BYTES: usize = 2048;

    /// Hashes one record. The key's length is included so that the boundary between key and value is
    /// unambiguous.
    pub fn hash(&mut self, key: &[u8], value: &[u8]) -> u128 {
        let parts = [&(key.len() as u32).to_le_bytes(), key, value];
        if parts.iter().map(|part| part.len()).sum::<usize>() > RecordHash::BUFFER_BYTES {
            let mut hasher = Xxh3Default::new();
            parts.iter().for_each(|part| hasher.update(part));
            return hasher.digest128();
        }
        self.buffer.clear();
        self.buffer.reserve(RecordHash::BUFFER_BYTES);
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        xxh3_128(&self.buffer)
    }
}

/// Computes [`State::records_hash`] from scratch by scanning the view.
pub fn recompute(view: &dyn View) -> Result<u128, ViewError> {
    let own = state_key();
    let mut hash = RecordHash::default();
    let mut sum = 0u128;
    view.scan(&[], &[0xff; 8], false, &mut |key, value| {
        if key != own.as_ref() {
            sum = sum.wrapping_add(hash.hash(key, value));
        }
        ControlFlow::Continue(())
    })?;
    Ok(sum)
}

/// Returns the hash and the count of one slot's records, for a restore or a move.
pub fn recompute_slot(view: &dyn View, slot: types::Slot) -> Result<(u128, u64), ViewError> {
    let from = slot.0.to_be_bytes();
    let to = slot
        .0
        .checked_add(1)
        .map_or(vec![0xff; 8], |next| next.to_be_bytes().to_vec());
    let mut hash = RecordHash::default();
    let mut sum = 0u128;
    let mut records = 0u64;
    view.scan(&from, &to, false, &mut |key, value| {
        sum = sum.wrapping_add(hash.hash(key, value));
        records += 1;
        ControlFlow::Continue(())
    })?;
    Ok((sum, records))
}

/// Returns the key spaces that have records, in key order, except those of which a move has left only a part.
pub fn namespaces_in(view: &dyn View) -> Result<Vec<Space>, ViewError> {
    held_spaces(view, &super::ownership::read(view)?)
}

/// Reads only the slots that are held. Those that have moved away can be full of deleted records, which are slow to skip.
pub(super) fn held_spaces(view: &dyn View, ownership: &Ownership) -> Result<Vec<Space>, ViewError> {
    if !ownership.is_recorded {
        return stored_spaces(view);
    }
    let held: SlotSet = all_slots()
        .filter(|slot| ownership.holding(*slot).is_some())
        .collect();
    let mut found = Vec::new();
    for span in &held.spans {
        found.extend(spaces_in_slots(view, span.first as u16..span.end as u16)?);
    }
    Ok(found)
}

/// Returns every space that has records, in key order, except the partition's own.
pub(crate) fn stored_spaces(view: &dyn View) -> Result<Vec<Space>, ViewError> {
    spaces_in_slots(view, 0..types::Slot::PARTITION.0)
}

fn spaces_in_slots(view: &dyn View, slots: Range<u16>) -> Result<Vec<Space>, ViewError> {
    let mut found = Vec::new();
    let mut from = bytes::Bytes::copy_from_slice(&slots.start.to_be_bytes());
    let end = slots.end.to_be_bytes();
    loop {
        let mut first = None;
        view.scan(&from, &end, false, &mut |key, _| {
            first = Some(key::split(key).map(|(space, _, _)| space));
            ControlFlow::Break(())
        })?;
        let Some(space) = first.transpose()? else {
            return Ok(found);
        };
        found.push(space);
        match key::space(space).1 {
            Some(next) => from = next,
            None => return Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Replica;

    fn sum(puts: [(&str, &str); 2]) -> u128 {
        let mut replica = Replica::default();
        for (key, value) in puts {
            replica.put(key, value);
        }
        read(&replica.view).expect("memory never fails").records_hash()
    }

    /// A hash that ignored its input would make all replicas look consistent.
    #[test]
    fn state_hash_depends_on_keys_and_values() {
        let one = sum([("a", "1"), ("b", "2")]);
        assert_eq!(one, sum([("a", "1"), ("b", "2")]));
        for other in [
            [("a", "1"), ("b", "3")],
            [("a", "1"), ("c", "2")],
            [("a", "2"), ("b", "1")],
            [("b", "2"), ("a", "1")],
        ] {
            assert_ne!(one, sum(other), "{other:?}");
        }
        let mut hash = RecordHash::default();
        assert_ne!(hash.hash(b"ab", b"c"), hash.hash(b"a", b"bc"));
    }
}
