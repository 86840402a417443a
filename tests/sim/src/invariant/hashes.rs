//! Replicas that have applied the same entries have the same state.

use std::collections::BTreeMap;

use types::{PartitionId, ReplicaId};

use super::{ClusterView, Invariant};

/// State hashes, by partition and log index.
#[derive(Default)]
pub struct Hashes {
    states: BTreeMap<PartitionId, BTreeMap<u64, (u128, ReplicaId)>>,
    checked: BTreeMap<(ReplicaId, u64), u64>,
}

impl Hashes {
    /// Returns the state hash after applying all entries up to `index`, once some replica is past that index.
    pub(super) fn up_to(&self, partition: PartitionId, index: u64) -> Option<u128> {
        let states = self.states.get(&partition)?;
        states.range(index + 1..).next()?;
        let (_, (hash, _)) = states.range(..=index).next_back()?;
        Some(*hash)
    }
}

impl Invariant for Hashes {
    fn name(&self) -> &'static str {
        "replica states agree"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        for open in view.changed {
            let host = &view.hosts[open.host_index];
            let Some((_, hashes)) = host.process else {
                continue;
            };
            let checked = self.checked.entry((open.replica, host.boots)).or_default();
            if open.status.applied <= *checked {
                continue;
            }
            let states = self.states.entry(open.partition).or_default();
            for (index, hash) in hashes.after(open.partition, *checked) {
                *checked = (*checked).max(index);
                let (first, by) = *states.entry(index).or_insert((hash, open.replica));
                if first != hash {
                    return Err(format!(
                        "replicas {by} and {} of partition {} differ after entry {index}",
                        open.replica, open.partition
                    ));
                }
            }
        }
        Ok(())
    }
}
