//! Verifies the archived log between a set and the next: the checksum of each segment, and that none is missing.

use futures::{StreamExt, TryStreamExt, stream};
use repository::log_archive::{ListedSegment, LogArchive};
use repository::{Cause, Error, Permits, Repository, SetManifest};
use tokio::sync::OnceCell;
use types::PartitionId;

use super::SnapshotCheck;
use crate::snapshotter::sets;

/// Number of segments that are read concurrently for one partition.
const SEGMENT_CONCURRENCY: usize = 8;

/// The check of one set's log.
pub(super) struct LogCheck {
    set: SetManifest,
    /// The archive after the set, and the next set.
    listing: OnceCell<(LogArchive, Option<SetManifest>)>,
}

impl LogCheck {
    pub(super) fn new(set: SetManifest) -> LogCheck {
        LogCheck {
            set,
            listing: OnceCell::new(),
        }
    }

    /// Checks a partition's segments and returns them. The meta partition stands for those created after the set too.
    pub(super) async fn run(
        &self,
        repository: Repository,
        partition: PartitionId,
        permits: &Permits,
    ) -> Result<Vec<ListedSegment>, Error> {
        let (archive, next) = self.listing.get_or_try_init(|| self.list(&repository)).await?;
        let repository = repository.requiring_encryption(!self.set.key_ids.is_empty());
        let newest = self.set.ids().map(|id| id.partition).max();
        let created = archive
            .segments
            .keys()
            .filter(|id| partition == PartitionId::META && Some(**id) > newest);
        let partitions: Vec<PartitionId> = created.copied().chain([partition]).collect();
        let mut checked = Vec::new();
        for partition in partitions {
            let start = self.set.index_of(partition).unwrap_or(0);
            let end = next
                .as_ref()
                .and_then(|next| next.index_of(partition))
                .unwrap_or(u64::MAX);
            let mut segments = archive.since(partition, start).to_vec();
            segments
                .retain(|segment| segment.id.last > start && segment.id.after < end && !segment.id.is_mark());
            check_segments(&repository, partition, &segments, permits).await?;
            checked.extend(segments);
        }
        Ok(checked)
    }

    async fn list(&self, repository: &Repository) -> Result<(LogArchive, Option<SetManifest>), Error> {
        let archive = repository.log_archive(Some(&self.set)).await?;
        if archive.segments.is_empty() {
            return Ok((archive, None));
        }
        let readable = sets(repository)
            .await?
            .into_iter()
            .filter_map(|entry| entry.content.ok());
        let next = readable.rev().find(|set| set.number > self.set.number);
        Ok((archive, next))
    }
}

async fn check_segments(
    repository: &Repository,
    partition: PartitionId,
    segments: &[ListedSegment],
    permits: &Permits,
) -> Result<(), Error> {
    let read = |id| async move {
        let _permit = permits.acquire(SnapshotCheck::POSITION).await;
        Ok::<_, Error>((id, repository.segment(partition, id).await?.follows_gap))
    };
    let reads: Vec<_> = segments.iter().map(|segment| read(segment.id)).collect();
    let mut found: Vec<_> = stream::iter(reads)
        .buffer_unordered(SEGMENT_CONCURRENCY)
        .try_collect()
        .await?;
    found.sort_by_key(|(id, follows_gap)| (id.after, !follows_gap));
    // What precedes the first segment may never have been archived, or may have expired.
    let mut reached = found.first().map_or(0, |(id, _)| id.after);
    for (id, follows_gap) in found {
        if id.after > reached && !follows_gap {
            let what = format!("entries {} to {} of partition {partition}", reached + 1, id.after);
            return Err(Error::new("find archived log", what, Cause::Missing));
        }
        reached = reached.max(id.last);
    }
    Ok(())
}
