//! Reads a running replica of a group without a quorum, as it would be with its whole log applied. Module
//! [`replay`](super::super::replay) says why that includes the entries after the commit index.

use std::io;

use machine::overlay::Overlay;
use machine::record::{ownership, state};
use machine::{Batch, View};
use node::Core;
use node::report::voter_set;
use prost::Message;
use proto::peer::{self, NodeReport, SurvivorReport};
use raft::Replica;
use raft::convert::decode;
use types::PartitionId;

use crate::restore::recover::replay::{apply, view_error};

/// Passes the replica's records and the id of its last entry to `read`. Blocks.
pub(super) fn read_whole_log<T>(
    replica: &Replica,
    read: impl FnOnce(&dyn View, Option<peer::LogId>) -> io::Result<T>,
) -> io::Result<T> {
    // The view has at least this index. If it has more, its state record says so.
    let applied = replica.applied_index();
    let view = replica.view();
    let last_batch = state::read(&*view).map_err(view_error)?.index;
    let tail = replica.read_tail(applied.max(last_batch))?;
    let records = Overlay::new(&*view);
    for entry in tail.batches {
        apply(&records, &entry.id, &decode::<Batch>("batch", entry.batch)?)?;
    }
    read(&records, tail.last)
}

fn describe(replica: &Replica) -> io::Result<SurvivorReport> {
    let status = replica.status();
    let members = status.voters.iter().chain(&status.learners);
    let members = members.map(|(replica, node)| peer::Member {
        replica: replica.0,
        node: node.0,
    });
    read_whole_log(replica, |view, last_log_id| {
        Ok(SurvivorReport {
            replica: replica.replica_id().0,
            last_log_id,
            wall_ms: state::read(view).map_err(view_error)?.wall_ms,
            unconfirmed_entries: status
                .last_log
                .saturating_sub(status.committed.max(status.applied)),
            ownership: ownership::read(view).map_err(view_error)?.encode_to_vec().into(),
            membership: Some(peer::Membership {
                configs: status.quorums.iter().map(|voters| voter_set(voters)).collect(),
                members: members.collect(),
            }),
        })
    })
}

/// Adds the local replicas of `partitions` to a status report. Without a leader, few of their entries are unapplied.
pub(crate) fn report_survivors(core: &Core, partitions: &[u32], report: &mut NodeReport) {
    for replica in partitions.iter().filter_map(|id| core.replica(PartitionId(*id))) {
        if report.broken.contains(&replica.replica_id().0) {
            continue;
        }
        match describe(&replica) {
            Ok(survivor) => report.survivors.push(survivor),
            Err(error) => {
                tracing::warn!(partition = %replica.partition(), %error, "cannot read a surviving replica")
            }
        }
    }
}
