//! The archive of the partitions' committed Raft logs, which continues the sets to any later time.
//!
//! ```text
//! CLUSTER/log/P/LAST-UNTIL-AFTER-FROM-ATTEMPT   a segment: partition P's entries after index AFTER, up to LAST
//! CLUSTER/log/owners/TIME-P-HAS                 from TIME on, partition P has slots (1) or none (0)
//! CLUSTER/log/marks/NODE                        until when each idle partition had no new entry; see `marks`
//! ```
//!
//! The names and the marks tell which times can be restored; see [`LogArchive`]. Segments are immutable, and may overlap, because
//! any replica may upload committed entries. See `docs/design/log-archive.md`.

mod coverage;
mod marks;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::{PartitionId, limits};

pub use coverage::{Chain, LogArchive};
pub use marks::{Mark, Marks};

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::manifest::SetManifest;
use crate::names::{self, parse_hex, require_canonical};
use crate::repository::Repository;
use crate::retry::Retry;

/// Number of objects that a listing must deliver within each request timeout.
const LISTING_PAGE: usize = 1000;

/// Identifies a segment of one partition's log. Times are the cluster's, in Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SegmentId {
    /// The index of its last entry.
    pub last: u64,
    /// The time until which the log is complete at `last`.
    pub until_ms: u64,
    /// The index before its first entry. A segment without entries, a *mark*, only advances the time.
    pub after: u64,
    /// Its earliest time, or 0 if the time goes back within it.
    pub from_ms: u64,
    /// Random id of the upload.
    pub attempt: u64,
}

impl SegmentId {
    /// Whether the segment has no entries.
    pub fn is_mark(&self) -> bool {
        self.after == self.last
    }
}

/// A segment in a listing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ListedSegment {
    /// Its name.
    pub id: SegmentId,
    /// The size of its object.
    pub size_bytes: u64,
}

/// The content of a segment.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Segment {
    /// The entries that hold commands, in order.
    #[prost(message, repeated, tag = "1")]
    pub batches: Vec<ArchivedBatch>,
    /// The digest of the partition's state after them. Empty if the uploader's state was further ahead.
    #[prost(bytes = "bytes", tag = "2")]
    pub state_hash: Bytes,
    /// Whether the entries before it were purged before they could be archived.
    #[prost(bool, tag = "3")]
    pub follows_gap: bool,
    /// The object's path, which [`Repository::put_segment`] fills in.
    #[prost(string, tag = "4")]
    pub path: String,
}

/// One log entry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ArchivedBatch {
    /// The term of its log id.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The replica that proposed it.
    #[prost(uint64, tag = "2")]
    pub leader: u64,
    /// Its index.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The encoded batch of commands.
    #[prost(bytes = "bytes", tag = "4")]
    pub batch: Bytes,
}

/// A move that gave a partition slots, or took its last one. A restore needs only the logs of partitions with slots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OwnerChange {
    /// When the move was committed.
    pub time_ms: u64,
    /// Whether the partition has slots afterwards.
    pub has_slots: bool,
    /// The partition.
    pub partition: PartitionId,
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:020}-{}-{}-{}-{:016x}",
            self.last, self.until_ms, self.after, self.from_ms, self.attempt
        )
    }
}

impl fmt::Display for OwnerChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{}",
            self.time_ms,
            self.partition,
            u8::from(self.has_slots)
        )
    }
}

fn number<T: FromStr>(text: &str) -> Result<T, ()> {
    text.parse().map_err(drop)
}

impl FromStr for SegmentId {
    type Err = ();

    fn from_str(text: &str) -> Result<SegmentId, ()> {
        let [last, until_ms, after, from_ms, attempt] = text.split('-').collect::<Vec<_>>()[..] else {
            return Err(());
        };
        let id = SegmentId {
            last: number(last)?,
            until_ms: number(until_ms)?,
            after: number(after)?,
            from_ms: number(from_ms)?,
            attempt: parse_hex(attempt)?,
        };
        require_canonical(text, id)
    }
}

impl FromStr for OwnerChange {
    type Err = ();

    fn from_str(text: &str) -> Result<OwnerChange, ()> {
        let [time_ms, partition, has_slots] = text.split('-').collect::<Vec<_>>()[..] else {
            return Err(());
        };
        let change = OwnerChange {
            time_ms: number(time_ms)?,
            has_slots: has_slots == "1",
            partition: number(partition)?,
        };
        require_canonical(text, change)
    }
}

impl Repository {
    fn log_path(&self, directory: impl fmt::Display, name: impl fmt::Display) -> Path {
        self.names.path(format_args!("log/{directory}/{name}"))
    }

    /// Uploads a segment, and returns the size of its object.
    pub async fn put_segment(
        &self,
        partition: PartitionId,
        id: SegmentId,
        mut segment: Segment,
    ) -> Result<u64, Error> {
        let path = self.log_path(partition, id);
        segment.path = path.to_string();
        let object = self
            .encrypt(&path, envelope::encode(Kind::Segment, &segment, &[]))
            .await?;
        drop(segment);
        let size_bytes = object.len() as u64;
        self.put("archive", &path, object).await.map(|()| size_bytes)
    }

    /// Reads and verifies a segment.
    pub async fn segment(&self, partition: PartitionId, id: SegmentId) -> Result<Segment, Error> {
        let path = self.log_path(partition, id);
        let operation = "read archived log";
        let cause = match self
            .read_record::<Segment>(operation, Kind::Segment, &path)
            .await?
        {
            Some(segment) if segment.path == path.as_ref() => return Ok(segment),
            Some(segment) => Cause::Corrupt(format!("it was written as {}", segment.path)),
            None => Cause::Missing,
        };
        Err(Error::new(operation, &path, cause))
    }

    /// Deletes a mark that a later segment has superseded.
    pub async fn remove_mark(&self, partition: PartitionId, id: SegmentId) -> Result<(), Error> {
        self.remove(&self.log_path(partition, id)).await
    }

    /// Records a change of the partitions that have slots. It must precede the segment that holds the move's commit.
    pub async fn put_owner_change(&self, change: OwnerChange) -> Result<(), Error> {
        let path = self.log_path("owners", change);
        self.put("archive", &path, Bytes::from_static(b"holdfast")).await
    }

    /// Whether anything of a partition's log has been archived.
    pub async fn has_segments(&self, partition: PartitionId) -> Result<bool, Error> {
        let listed = self.list_up_to(&self.log_path(partition, ""), 1).await?;
        Ok(!listed.is_empty())
    }

    /// Lists the segments that end at `index` or later, in order.
    pub async fn segments(&self, partition: PartitionId, index: u64) -> Result<Vec<ListedSegment>, Error> {
        let mut retry = Retry::new(&*self.env.rng, &self.config);
        loop {
            match self.list_segments(partition, index).await {
                Err(error) if retry.back_off(&error.cause).await => self.count_retry(&error),
                result => return result,
            }
        }
    }

    /// A busy partition has too many segments for the size limit and the timeout of other listings.
    async fn list_segments(&self, partition: PartitionId, index: u64) -> Result<Vec<ListedSegment>, Error> {
        let prefix = self.log_path(partition, "");
        let offset = self.log_path(partition, format!("{index:020}"));
        let mut objects = self.store.list_with_offset(Some(&prefix), &offset);
        let mut segments = Vec::new();
        loop {
            let page = objects.by_ref().take(LISTING_PAGE).try_collect::<Vec<_>>();
            let page = self.request_once("list", &prefix, page).await?;
            segments.extend(page.iter().filter_map(|object| {
                Some(ListedSegment {
                    id: names::parse_id(&object.location)?,
                    size_bytes: object.size,
                })
            }));
            if page.len() < LISTING_PAGE {
                segments.sort_unstable();
                return Ok(segments);
            }
        }
    }

    /// Lists the archive, or only what follows the set `after`.
    pub async fn log_archive(&self, after: Option<&SetManifest>) -> Result<LogArchive, Error> {
        // The marks are read first, because they are written after the segments that they continue.
        let marks = self.all_marks().await?;
        Ok(self.list_archive(after, |_| true).await?.with_marks(&marks))
    }

    /// Like [`Repository::log_archive`], but makes no request for a partition that has been idle from its snapshot until
    /// one of `times_ms`. The result may lack what follows those times.
    pub async fn log_archive_until(
        &self,
        set: &SetManifest,
        times_ms: RangeInclusive<u64>,
    ) -> Result<LogArchive, Error> {
        let marks = self.all_marks().await?;
        let is_idle = |partition: PartitionId| {
            let mut own = marks.iter().filter_map(|marks| marks.get(&partition));
            own.any(|mark| set.index_of(partition) == Some(mark.index) && times_ms.contains(&mark.until_ms))
        };
        let archive = self
            .list_archive(Some(set), |partition| !is_idle(partition))
            .await?;
        Ok(archive.with_marks(&marks))
    }

    /// Lists the changes of owners and the segments of some partitions.
    async fn list_archive(
        &self,
        after: Option<&SetManifest>,
        is_wanted: impl Fn(PartitionId) -> bool,
    ) -> Result<LogArchive, Error> {
        let mut archive = LogArchive::default();
        let root = self.names.path(format_args!("log"));
        let mut partitions: Vec<PartitionId> = self.list_prefixes(Some(root)).await?;
        if partitions.is_empty() {
            return Ok(archive);
        }
        partitions.retain(|partition| is_wanted(*partition));
        let list = |partition| async move {
            let index = after.and_then(|set| set.index_of(partition)).unwrap_or(0);
            Ok::<_, Error>((partition, self.segments(partition, index).await?))
        };
        let listings = stream::iter(partitions.into_iter().map(list).collect::<Vec<_>>());
        archive.segments = listings
            .buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS)
            .try_collect()
            .await?;
        // The changes are listed last, because they are written first.
        let changes = self.list(&self.log_path("owners", "")).await?;
        archive.owner_changes = changes
            .iter()
            .filter_map(|entry| names::parse_id(&entry.path))
            .collect();
        Ok(archive)
    }

    /// Deletes what continues none of `sets`, and returns the deleted segments. Without a set, it deletes nothing.
    pub(crate) async fn trim_log_archive(&self, sets: &[&SetManifest]) -> Result<Vec<ListedSegment>, Error> {
        let Some(oldest_ms) = sets.iter().map(|set| set.created_wall_ms).min() else {
            return Ok(Vec::new());
        };
        let archive = self.list_archive(None, |_| true).await?;
        let mut deleted = Vec::new();
        for partition in archive.segments.keys() {
            let obsolete = archive.obsolete(*partition, sets);
            let paths = obsolete
                .iter()
                .map(|segment| self.log_path(partition, segment.id));
            self.remove_all(paths.collect()).await?;
            deleted.extend(obsolete);
        }
        let changes = archive
            .owner_changes
            .iter()
            .filter(|change| change.time_ms < oldest_ms);
        self.remove_all(changes.map(|change| self.log_path("owners", change)).collect())
            .await?;
        Ok(deleted)
    }
}
