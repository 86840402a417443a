//! The part of a source that continues its set with the log archive.

use std::sync::Arc;

use repository::Repository;
use repository::log_archive::ListedSegment;
use types::{PartitionId, SnapshotSetId};

use super::{RestoreSource, SetSelector};
use crate::restore::timeline::{Timeline, Window, format_time};
use crate::restore::{RestoreError, Scope};

impl RestoreSource {
    /// See [`SetSelector::PointInTime`].
    pub(super) async fn from_archive(
        repository: Repository,
        url: &str,
        scope: Scope,
        requested_ms: u64,
        set: Option<SnapshotSetId>,
    ) -> Result<RestoreSource, RestoreError> {
        let set = set.map(|set| set.0);
        let mut timeline = Timeline::read(&repository, scope, requested_ms).await?;
        let mut selected = timeline.select(requested_ms, set);
        if matches!(selected, Err(RestoreError::NotCovered { .. })) {
            timeline = Timeline::read(&repository, scope, 0).await?;
            selected = timeline.select(requested_ms, set);
        }
        let (set, time_ms) = selected?;
        let source =
            RestoreSource::from_set(repository, url, scope, SetSelector::Number(SnapshotSetId(set))).await?;
        let later_data = (requested_ms == u64::MAX).then(|| timeline.later_data(source.set(), time_ms));
        Ok(RestoreSource {
            later_data: later_data.flatten(),
            is_latest: requested_ms == u64::MAX,
            replay: Some((Arc::new(timeline), time_ms)),
            ..source
        })
    }

    /// The time through which the archived log is replayed, or `None` if only the set is restored.
    pub fn time_ms(&self) -> Option<u64> {
        self.replay.as_ref().map(|(_, time_ms)| *time_ms)
    }

    /// The latest time to which the archive could continue the set, if any.
    pub async fn archived_until_ms(&self) -> Result<Option<u64>, RestoreError> {
        let set = &self.chosen.set;
        Ok(self
            .scope
            .until_ms(&self.repository.log_archive(Some(set)).await?, set))
    }

    /// The same source, with the windows of all sets.
    pub(in crate::restore) async fn with_all_windows(&self) -> Result<RestoreSource, RestoreError> {
        let timeline = Timeline::read(&self.repository.requiring_encryption(false), self.scope, 0).await?;
        Ok(RestoreSource {
            replay: self.time_ms().map(|time_ms| (Arc::new(timeline), time_ms)),
            ..self.clone()
        })
    }

    /// The same source at another time, which its set must cover.
    pub(in crate::restore) fn at(&self, time_ms: u64) -> RestoreSource {
        RestoreSource {
            replay: self.replay.clone().map(|(timeline, _)| (timeline, time_ms)),
            ..self.clone()
        }
    }

    /// If the latest time is requested and the namespace has moved to a `partition` that is not archived as far, returns
    /// the source at an earlier time.
    pub(in crate::restore) fn limited_to(&self, partition: PartitionId) -> Option<RestoreSource> {
        let (timeline, time_ms) = self.replay.as_ref().filter(|_| self.is_latest)?;
        let set = &self.chosen.set;
        let certain_ms = self.scope.certain_until_ms(&timeline.archive, set);
        let until_ms = self.reach_ms(partition).max(certain_ms).max(set.created_wall_ms);
        (until_ms < *time_ms).then(|| self.at(until_ms))
    }

    /// Another set of the same archive, at a time that it covers.
    pub(in crate::restore) async fn with_set(
        &self,
        set: u64,
        time_ms: u64,
    ) -> Result<RestoreSource, RestoreError> {
        let selector = SetSelector::Number(SnapshotSetId(set));
        let repository = self.repository.requiring_encryption(false);
        Ok(RestoreSource {
            replay: self.at(time_ms).replay,
            ..RestoreSource::from_set(repository, &self.url, self.scope, selector).await?
        })
    }

    /// The sets that the archive continues, newest first.
    pub(in crate::restore) fn windows(&self) -> &[Window] {
        self.replay
            .as_ref()
            .map_or(&[], |(timeline, _)| &timeline.windows)
    }

    /// The time until which a partition's log is archived.
    pub(in crate::restore) fn reach_ms(&self, partition: PartitionId) -> u64 {
        let replay = self.replay.as_ref();
        replay.map_or(0, |(timeline, _)| {
            timeline.archive.reach_ms(&self.chosen.set, partition)
        })
    }

    /// The segments to replay for a partition. Fails if they do not reach the source's time.
    pub(in crate::restore) fn segments(
        &self,
        partition: PartitionId,
    ) -> Result<Vec<ListedSegment>, RestoreError> {
        let Some((timeline, time_ms)) = &self.replay else {
            return Ok(Vec::new());
        };
        self.require_partition(partition)?;
        let mut chain = timeline
            .archive
            .chain(&self.chosen.set, partition)
            .through(*time_ms);
        // The timeline does not know where a namespace has moved, nor of moves that left the cluster map during a long
        // outage of the repository.
        if chain.until_ms() < *time_ms {
            return Err(RestoreError::NotCovered {
                requested: format!("partition {partition} at {}", format_time(*time_ms)),
                nearest: vec![format_time(chain.until_ms().max(self.chosen.set.created_wall_ms))],
            });
        }
        // One that ends at the snapshot adds nothing, and may be so old that its key is gone.
        let start = self.chosen.set.index_of(partition).unwrap_or(0);
        chain
            .segments
            .retain(|segment| segment.id.last > start && !segment.id.is_mark());
        Ok(chain.segments)
    }

    /// The size of the segments to replay for a partition.
    pub(crate) fn log_bytes_of(&self, partition: PartitionId) -> u64 {
        let segments = self.segments(partition).unwrap_or_default();
        segments.iter().map(|segment| segment.size_bytes).sum()
    }

    pub(super) fn log_bytes(&self) -> u64 {
        let partitions = self
            .replay
            .iter()
            .flat_map(|(timeline, _)| timeline.archive.segments.keys());
        partitions.map(|partition| self.log_bytes_of(*partition)).sum()
    }
}
