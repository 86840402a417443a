//! Checks that a partition's archived log is a prefix of its own, before the first upload after an election or a restart.
//!
//! A cluster that returns from a disk image commits other entries at indexes that are already archived, even in the same
//! terms. A batch carries its time, so one that is equal in both logs shows that they are equal up to it.

use bytes::Bytes;
use node::Core;
use raft::Replica;
use repository::log_archive::ListedSegment;
use repository::{Error, Repository};

use super::upload::local_error;

/// Number of segments that are searched for a batch. Each election adds an entry without one.
const MAX_COMPARED_SEGMENTS: usize = 8;

/// How the archive relates to a replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Continuity {
    /// No entry differs.
    Continues,
    /// The replica cannot tell yet.
    Unknown,
    /// The archive has an entry that the partition has not committed.
    Forked,
}

/// Compares the end of `listed`, which must be in order, with the replica's log.
pub(super) async fn compare(
    core: &Core,
    replica: &Replica,
    repository: &Repository,
    listed: &[ListedSegment],
) -> Result<Continuity, Error> {
    let partition = replica.partition();
    let last = listed.last().map_or(0, |segment| segment.id.last);
    if last > replica.applied_index() {
        // A leader with a ReadIndex has every entry that was committed before the listing.
        let leads = core.read_index(partition).await.is_ok() && replica.is_leader();
        if last > replica.applied_index() {
            let is_forked = leads && last > replica.log_indexes().last_log;
            return Ok(if is_forked {
                Continuity::Forked
            } else {
                Continuity::Unknown
            });
        }
    }
    let purged = replica.log_indexes().purged;
    let ids = listed.iter().rev().map(|segment| segment.id);
    let ids: Vec<_> = ids
        .filter(|id| !id.is_mark() && id.last > purged)
        .take(MAX_COMPARED_SEGMENTS)
        .collect();
    for id in ids {
        let archived = match repository.segment(partition, id).await {
            Ok(segment) => segment.batches,
            Err(error) if error.cause.is_transient() => return Err(error),
            // An unreadable segment is no evidence. Verification reports it.
            Err(_) => continue,
        };
        let after = id.after.max(purged);
        let reader = replica.clone();
        let read = move || reader.read_committed(after, id.last, usize::MAX);
        let own = core.env().blocking.run(read).await.flatten();
        let own = own.map_err(|error| local_error(partition, error))?;
        let Some(own) = own.filter(|own| own.last == id.last) else {
            return Ok(Continuity::Unknown);
        };
        let own: Vec<(u64, Bytes)> = own
            .batches
            .into_iter()
            .map(|entry| (entry.id.index, entry.batch))
            .collect();
        let archived = archived.into_iter().filter(|entry| entry.index > after);
        if !archived
            .map(|entry| (entry.index, entry.batch))
            .eq(own.iter().cloned())
        {
            return Ok(Continuity::Forked);
        }
        if !own.is_empty() {
            break;
        }
    }
    Ok(Continuity::Continues)
}
