//! Where the controllers of a run stand, and how their partitions are replicated.

use checker::membership::{can_survive_every_zone, expected_voters};
use serde::{Deserialize, Serialize};
use types::PartitionId;
use workload::random::RandomStream;

/// The zones and the replication settings. The default is a cluster on which nothing has been set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Layout {
    /// The zone of each controller. One whose entry is empty or missing has none.
    pub zones: Vec<String>,
    /// The setting for voters per data partition.
    pub voters: u32,
    /// The setting for the time after which a silent node's replicas are replaced.
    pub replace_after_ms: Option<u64>,
}

impl Default for Layout {
    fn default() -> Layout {
        Layout {
            zones: Vec::new(),
            voters: 3,
            replace_after_ms: None,
        }
    }
}

impl Layout {
    /// Draws a layout for at least three controllers.
    pub fn draw(nodes: u64, rng: &mut RandomStream) -> Layout {
        let (names, is_even): (&[&str], bool) = match rng.below(8) {
            0 => (&[""], true),
            1 => (&["a", "b", ""], false),
            2 => (&["a", "b"], rng.once_in(2)),
            3 | 4 => (&["a", "b", "c"], false),
            _ => (&["a", "b", "c"], true),
        };
        let zone = |node: usize| {
            if is_even || node < names.len() {
                names[node % names.len()].to_owned()
            } else {
                // The first zone tends to be the largest.
                (*rng.pick(&[names[0], names[0], names[1]])).to_owned()
            }
        };
        let mut zones: Vec<String> = (0..nodes as usize).map(zone).collect();
        if rng.once_in(2) {
            // The first nodes get the first voters, which must then be spread.
            zones.sort();
        }
        Layout {
            zones,
            voters: *rng.pick(&[3, 5]),
            replace_after_ms: *rng.pick(&[None, Some(5000), Some(5000), Some(8000)]),
        }
    }

    /// The zone of the controller with this index.
    pub fn zone(&self, node: usize) -> &str {
        self.zones.get(node).map_or("", String::as_str)
    }

    /// What the manual promises for a cluster of `nodes` controllers.
    pub fn promises(&self, nodes: u64) -> Promises {
        let machines: Vec<&str> = (0..nodes as usize).map(|node| self.zone(node)).collect();
        let promise = |requested: usize| {
            let voters = expected_voters(&machines, requested);
            Promise {
                voters,
                survives_every_zone: can_survive_every_zone(&machines, voters),
            }
        };
        Promises {
            meta: promise(5),
            data: promise(self.voters as usize),
        }
    }
}

/// The placement that a partition reaches once nothing fails.
#[derive(Debug, Clone, Copy)]
pub struct Promise {
    pub voters: usize,
    pub survives_every_zone: bool,
}

/// A [`Promise`] for each kind of partition.
#[derive(Debug, Clone, Copy)]
pub struct Promises {
    meta: Promise,
    data: Promise,
}

impl Promises {
    pub fn of(&self, partition: PartitionId) -> Promise {
        if partition == PartitionId::META {
            self.meta
        } else {
            self.data
        }
    }
}
