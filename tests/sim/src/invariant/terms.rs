//! No election storms: under any faults, a partition's term grows by a bounded amount within a sliding
//! window. A fault or a split vote may cause a few elections, but a livelock causes hundreds. A restarted replica
//! may skip far more terms in one step than elections could use, which counts as one election.

use std::collections::{BTreeMap, VecDeque};

use types::PartitionId;

use super::{ClusterView, Invariant};

/// The length of the sliding window, in milliseconds.
const WINDOW_MS: u64 = 10_000;
/// The maximum growth of a term within the window.
const MAX_TERM_GROWTH: u64 = 60;

/// The recent terms of every partition.
#[derive(Default)]
pub struct Terms {
    /// The time and new value of each term increase, by partition.
    rises: BTreeMap<PartitionId, VecDeque<(u64, u64)>>,
}

impl Invariant for Terms {
    fn name(&self) -> &'static str {
        "term growth is bounded"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        for open in view.changed {
            let rises = self.rises.entry(open.partition).or_default();
            let term = open.status.term;
            if rises.back().is_none_or(|(_, last)| term > *last) {
                rises.push_back((view.now_ms, term));
            }
            while rises.len() > 1 && rises[0].0 + WINDOW_MS < view.now_ms {
                rises.pop_front();
            }
            let first = rises.front().map_or(term, |(_, first)| *first);
            let steps = rises.iter().zip(rises.iter().skip(1));
            let elections =
                steps.map(|((_, from), (_, to))| if to - from > MAX_TERM_GROWTH { 1 } else { to - from });
            if elections.sum::<u64>() > MAX_TERM_GROWTH {
                return Err(format!(
                    "the term of partition {} rose from {first} to {term} within {WINDOW_MS} ms",
                    open.partition
                ));
            }
        }
        Ok(())
    }
}
