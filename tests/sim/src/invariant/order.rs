//! Monotonicity and ordering of a replica's Raft state:
//!
//! - The term never decreases, even across restarts, because it is reported only once synced. A disk that has
//!   forgotten is the exception.
//! - The commit and applied indexes never decrease within one process.
//! - The log is purged only up to the index that is durable in the state.
//! - The log never ends before the commit index.

use std::collections::BTreeMap;

use types::ReplicaId;

use super::{ClusterView, Invariant, OpenReplica};

/// A replica's values at the last check.
#[derive(Default, Clone, Copy)]
struct LastObserved {
    boot: u64,
    term: u64,
    committed: u64,
    applied: u64,
    purged: u64,
}

/// The last observed values of every replica.
#[derive(Default)]
pub struct Monotonicity {
    before: BTreeMap<ReplicaId, LastObserved>,
}

impl Invariant for Monotonicity {
    fn name(&self) -> &'static str {
        "progress is monotonic"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        for open in view.changed {
            let boot = view.hosts[open.host_index].boots;
            let before = self.before.entry(open.replica).or_default();
            let regression = |field: &str, before: u64, now: u64| {
                Err(format!(
                    "{field} of replica {} of partition {} decreased from {before} to {now}",
                    open.replica, open.partition
                ))
            };
            let status = &open.status;
            if status.term < before.term {
                return regression("the term", before.term, status.term);
            }
            if before.boot == boot {
                if status.committed < before.committed {
                    return regression("the commit index", before.committed, status.committed);
                }
                if status.applied < before.applied {
                    return regression("the applied index", before.applied, status.applied);
                }
            }
            let purged = view.hosts[open.host_index].disk.purged(open.replica);
            if purged > before.purged {
                check_purge_is_durable(view, open, purged)?;
            }
            *before = LastObserved {
                boot,
                purged,
                term: status.term,
                committed: status.committed,
                applied: status.applied,
            };
            check_commit_bound(open)?;
        }
        Ok(())
    }

    fn forget(&mut self, replica: ReplicaId) {
        self.before.remove(&replica);
    }
}

/// Checks that every purged entry is durable in the state.
fn check_purge_is_durable(view: &ClusterView<'_>, open: &OpenReplica, purged: u64) -> Result<(), String> {
    let index = super::durable_index(view.hosts[open.host_index].disk, open.partition, open.replica);
    if purged <= index {
        Ok(())
    } else {
        Err(format!(
            "the log of replica {} of partition {} is purged up to {purged}, but its state is durable only up to {index}",
            open.replica, open.partition
        ))
    }
}

fn check_commit_bound(open: &OpenReplica) -> Result<(), String> {
    let status = &open.status;
    // One task reports the commit and last indexes and another the applied index, so the former may lag.
    if status.committed <= status.last_log.max(status.applied) {
        Ok(())
    } else {
        Err(format!(
            "replica {} of partition {}: applied {}, committed {}, last {}",
            open.replica, open.partition, status.applied, status.committed, status.last_log
        ))
    }
}
