//! Caches each partition's recent state hashes, so that replicas can be compared at the same log index.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use machine::Outcome;
use machine::record::state;
use parking_lot::Mutex;
use prost::Message;
use types::PartitionId;

/// Number of hashes cached per partition. It covers the entries applied during a peer round trip under load.
const CACHED_HASHES: usize = 512;

/// The recent state hashes of all local replicas.
pub struct StateHashes {
    recent: Mutex<BTreeMap<PartitionId, VecDeque<(u64, u128)>>>,
    state_key: Bytes,
}

impl Default for StateHashes {
    fn default() -> StateHashes {
        StateHashes {
            recent: Mutex::default(),
            state_key: state::state_key(),
        }
    }
}

impl StateHashes {
    /// Records the state hash that results from the entry at `index`.
    pub fn record(&self, partition: PartitionId, index: u64, outcome: &Outcome) {
        let changes = outcome.changes.iter().rev();
        let record = changes
            .filter(|change| change.key == self.state_key)
            .find_map(|change| change.value.clone());
        if let Some(Ok(state)) = record.map(state::State::decode) {
            self.push(partition, index, state.digest());
        }
    }

    fn push(&self, partition: PartitionId, index: u64, hash: u128) {
        let mut recent = self.recent.lock();
        let hashes = recent.entry(partition).or_default();
        if hashes.len() == CACHED_HASHES {
            hashes.pop_front();
        }
        hashes.push_back((index, hash));
    }

    /// Returns the hash at `index`, if it is cached.
    pub fn at(&self, partition: PartitionId, index: u64) -> Option<u128> {
        let recent = self.recent.lock();
        let hashes = recent.get(&partition)?;
        let at = hashes.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        Some(hashes[at].1)
    }

    /// Returns the cached indexes and hashes after `index`, in ascending order.
    pub fn after(&self, partition: PartitionId, index: u64) -> Vec<(u64, u128)> {
        let recent = self.recent.lock();
        let known = recent.get(&partition).into_iter().flatten();
        let mut after: Vec<_> = known.rev().take_while(|(at, _)| *at > index).copied().collect();
        after.reverse();
        after
    }

    /// Returns the most recent index and hash.
    pub fn newest(&self, partition: PartitionId) -> Option<(u64, u128)> {
        self.recent.lock().get(&partition)?.back().copied()
    }

    /// Evicts a partition's hashes after its state was replaced or removed.
    pub fn evict(&self, partition: PartitionId) {
        self.recent.lock().remove(&partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_found_by_index_and_bounded() {
        let hashes = StateHashes::default();
        for index in 0..2 * CACHED_HASHES as u64 {
            hashes.push(PartitionId(1), index * 2, u128::from(index));
        }
        let last = 2 * CACHED_HASHES as u64 - 1;
        assert_eq!(hashes.newest(PartitionId(1)), Some((last * 2, u128::from(last))));
        assert_eq!(
            hashes.at(PartitionId(1), last * 2 - 2),
            Some(u128::from(last - 1))
        );
        assert_eq!(hashes.at(PartitionId(1), last * 2 - 1), None);
        assert_eq!(hashes.at(PartitionId(1), 0), None, "evicted");
        assert_eq!(hashes.at(PartitionId(2), 0), None);
    }
}
