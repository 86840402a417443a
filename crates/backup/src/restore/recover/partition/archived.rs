//! What the repository has of one partition: its newest snapshot, and all of the archived log that continues it.

use proto::peer;
use repository::Repository;
use repository::log_archive::ListedSegment;
use storage::ScratchState;
use types::{PartitionId, SnapshotSetId};

use crate::restore::{RestoreError, RestoreSource, SetSelector, Workspace};
use crate::snapshotter::sets;

/// A partition in the repository.
pub(super) struct Archived {
    pub(super) source: RestoreSource,
    partition: PartitionId,
    segments: Vec<ListedSegment>,
    /// The last entry that it includes.
    pub(super) last: peer::LogId,
    /// The time until which it is complete.
    pub(super) until_ms: u64,
}

/// Opens the selected set or, if that is corrupt, the newest older one that is not. Adds a warning for each skipped set.
pub(super) async fn open_usable(
    repository: &Repository,
    url: &str,
    mut selector: SetSelector,
    warnings: &mut Vec<String>,
) -> Result<RestoreSource, RestoreError> {
    loop {
        match RestoreSource::from_repository(repository.clone(), url, selector).await {
            Err(RestoreError::UnusableSet {
                set,
                before: Some(older),
                source,
            }) => {
                warnings.push(format!("set {set} is skipped: {source}"));
                selector = SetSelector::Number(SnapshotSetId(older));
            }
            opened => return opened,
        }
    }
}

impl Archived {
    /// Finds a partition's newest state, from any set or from the given one. Also returns why newer sets are unreadable.
    pub(super) async fn newest(
        repository: Repository,
        url: &str,
        partition: PartitionId,
        set: Option<u64>,
    ) -> Result<(Option<Archived>, Vec<String>), RestoreError> {
        let mut readable = Vec::new();
        let mut warnings = Vec::new();
        for entry in sets(&repository).await? {
            match entry.content {
                Ok(found) if set.is_none_or(|set| set == found.number) => readable.push(found),
                Err(error) if error.cause.is_transient() => return Err(error.into()),
                Err(error) if readable.is_empty() => warnings.push(error.to_string()),
                Ok(_) | Err(_) => {}
            }
        }
        // The log of a partition that is newer than every set is archived from its start.
        let with_snapshot = readable.iter().find(|set| set.index_of(partition).is_some());
        let Some(newest) = with_snapshot.or(readable.first()) else {
            return Ok((None, warnings));
        };
        let selector = SetSelector::Number(SnapshotSetId(newest.number));
        let source = match set {
            Some(_) => RestoreSource::from_repository(repository.clone(), url, selector).await?,
            None => open_usable(&repository, url, selector, &mut warnings).await?,
        };
        let set = source.set();
        let chain = repository.log_archive(Some(set)).await?.chain(set, partition);
        let mut archived = Archived::snapshot(source, partition);
        archived.until_ms = archived.until_ms.max(chain.until_ms());
        let start = archived.last.index;
        archived.segments = chain.segments;
        archived
            .segments
            .retain(|segment| segment.id.last > start && !segment.id.is_mark());
        for listed in archived.segments.iter().rev() {
            let segment = archived.source.repository().segment(partition, listed.id).await?;
            if let Some(entry) = segment.batches.last().filter(|entry| entry.index > start) {
                archived.last = peer::LogId {
                    term: entry.term,
                    replica: entry.leader,
                    index: entry.index,
                };
                break;
            }
        }
        Ok(((archived.last.index > 0).then_some(archived), warnings))
    }

    /// A partition as it is in a set, without its archived log.
    pub(super) fn snapshot(source: RestoreSource, partition: PartitionId) -> Archived {
        let manifest = source.snapshot(partition).map(|(_, manifest)| manifest);
        let last =
            manifest.and_then(|manifest| raft::convert::decode("log id", manifest.log_id.clone()).ok());
        Archived {
            last: last.unwrap_or_default(),
            until_ms: manifest.map_or(0, |manifest| manifest.created_wall_ms),
            source,
            partition,
            segments: Vec::new(),
        }
    }

    /// The size of the snapshot.
    pub(super) fn size_bytes(&self) -> u64 {
        let snapshot = self.source.snapshot(self.partition);
        snapshot.map_or(0, |(_, manifest)| manifest.size_bytes())
    }

    /// Downloads the records.
    pub(super) async fn load(&self, workspace: &Workspace) -> Result<Box<dyn ScratchState>, RestoreError> {
        let records = workspace.open(&self.source, self.partition).await?;
        let replay = workspace.replay_segments(
            &self.source,
            self.partition,
            records,
            (),
            &self.segments,
            u64::MAX,
        );
        Ok(replay.await?.records)
    }
}
