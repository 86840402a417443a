//! The marks of idle partitions, which share one object so that their cost does not depend on their number.
//!
//! A mark says that a partition had committed nothing after an index until a time. That stays true, so readers combine
//! the objects of all nodes, and a stale or missing object can only understate the restorable times. Each node overwrites
//! its own object, and nothing is deleted.
//!
//! Overwriting a mark is harmless if the segments continue from its index to the new one, at later times. Otherwise the
//! writer of the break must first store it as a segment ([`Repository::keep_mark`]).
//!
//! The object is not encrypted: it has only what the names of segments reveal too.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use types::{NodeId, PartitionId, limits};

use super::{ListedSegment, LogArchive, Segment, SegmentId};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::names;
use crate::repository::Repository;

/// A partition's log is complete at an index until a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Mark {
    /// The index of the last entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The cluster's time, in Unix milliseconds.
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
}

/// The marks of one node.
pub type Marks = BTreeMap<PartitionId, Mark>;

#[derive(Clone, PartialEq, prost::Message)]
struct StoredMarks {
    #[prost(btree_map = "uint32, message", tag = "1")]
    partitions: BTreeMap<u32, Mark>,
}

impl Mark {
    fn segment(self, attempt: u64) -> SegmentId {
        SegmentId {
            last: self.index,
            until_ms: self.until_ms,
            after: self.index,
            from_ms: self.until_ms,
            attempt,
        }
    }
}

impl LogArchive {
    /// Adds each mark as a segment without entries, which has no object.
    pub(super) fn with_marks(mut self, all: &[Marks]) -> LogArchive {
        for (partition, mark) in all.iter().flatten() {
            let listed = ListedSegment {
                id: mark.segment(0),
                size_bytes: 0,
            };
            let segments = self.segments.entry(*partition).or_default();
            segments.insert(segments.partition_point(|other| *other < listed), listed);
        }
        self
    }
}

impl Repository {
    /// Replaces a node's marks.
    pub async fn put_marks(&self, node: NodeId, marks: &Marks) -> Result<(), Error> {
        let stored = StoredMarks {
            partitions: marks.iter().map(|(id, mark)| (id.0, *mark)).collect(),
        };
        let object = envelope::encode(Kind::Marks, &stored, &[]);
        self.put("archive", &self.log_path("marks", node), object).await
    }

    /// Reads a node's marks. A corrupt object counts as empty, since no entry depends on it.
    pub async fn marks(&self, node: NodeId) -> Result<Marks, Error> {
        let path = self.log_path("marks", node);
        let object = match self.get("read archived log", &path).await {
            Err(error) if matches!(error.cause, Cause::Missing | Cause::Corrupt(_)) => {
                return Ok(Marks::new());
            }
            object => object?,
        };
        let decoded = envelope::decode::<StoredMarks>(Kind::Marks, &object);
        let decoded = decoded.inspect_err(|cause| tracing::warn!(%path, %cause, "ignoring unreadable marks"));
        let partitions = decoded.map(|(stored, _)| stored.partitions).unwrap_or_default();
        Ok(partitions
            .into_iter()
            .map(|(id, mark)| (PartitionId(id), mark))
            .collect())
    }

    /// Reads the marks of all nodes that have written any.
    pub async fn all_marks(&self) -> Result<Vec<Marks>, Error> {
        let listed = self.list(&self.log_path("marks", "")).await?;
        let nodes = listed.iter().filter_map(|entry| names::parse_id(&entry.path));
        let reads: Vec<_> = nodes.map(|node| self.marks(NodeId(node))).collect();
        let reads = stream::iter(reads).buffered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        reads.try_collect().await
    }

    /// Stores a mark as a segment, which lasts until it is swept.
    pub async fn keep_mark(&self, partition: PartitionId, mark: Mark) -> Result<(), Error> {
        let id = mark.segment(self.env.rng.nonzero());
        self.put_segment(partition, id, Segment::default())
            .await
            .map(drop)
    }
}
