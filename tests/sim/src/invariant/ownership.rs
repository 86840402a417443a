//! At most one partition serves a slot, as of the latest entry that any replica of each has applied.

use std::collections::BTreeMap;

use machine::record::slot_set::{SlotSet, all_slots};
use machine::record::{ownership, state};
use types::PartitionId;

use super::{ClusterView, Invariant, OpenReplica};

/// The partitions that have taken part in a move.
#[derive(Default)]
pub struct OneOwner {
    partitions: BTreeMap<PartitionId, Served>,
}

#[derive(Default)]
struct Served {
    index: u64,
    /// What decides which slots are served: the attempt, and its phase while it lasts.
    stage: (u64, Option<i32>),
    slots: SlotSet,
}

impl Invariant for OneOwner {
    fn name(&self) -> &'static str {
        "one partition serves a slot"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        let changed: Vec<PartitionId> = view
            .changed
            .iter()
            .filter_map(|open| self.update(view, open))
            .collect();
        for partition in changed {
            let slots = &self.partitions[&partition].slots;
            for (other, served) in self.partitions.iter().filter(|(other, _)| **other != partition) {
                if let Some(slot) = served.slots.iter().find(|slot| slots.contains(*slot)) {
                    return Err(format!(
                        "partitions {partition} and {other} both serve slot {slot}"
                    ));
                }
            }
        }
        Ok(())
    }
}

impl OneOwner {
    /// Returns the replica's partition if its slots may have changed.
    fn update(&mut self, view: &ClusterView<'_>, open: &OpenReplica) -> Option<PartitionId> {
        let (raft, _) = view.hosts[open.host_index].process?;
        let records = raft.replica(open.partition)?.store().point();
        let state = state::read(&*records).ok().filter(|state| state.has_ownership)?;
        let served = self.partitions.entry(open.partition).or_default();
        if state.index <= served.index {
            return None;
        }
        let record = ownership::read(&*records).ok()?;
        let stage = (
            record.last_epoch,
            record.transfer.as_ref().map(|transfer| transfer.phase),
        );
        served.index = state.index;
        if std::mem::replace(&mut served.stage, stage) == stage {
            return None;
        }
        served.slots = all_slots()
            .filter(|slot| record.serving(*slot).is_some())
            .collect();
        Some(open.partition)
    }
}
