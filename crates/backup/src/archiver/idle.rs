//! Proves, with one request per interval, that the archive lacks nothing of the idle partitions.
//!
//! A restore must be able to tell a partition that had no writes from one whose writes were never archived. The meta
//! leader therefore reads the time, obtains a ReadIndex of each partition, and marks those whose logs are archived up to
//! it. It asks the groups itself, because a mark that their leaders relayed would be an interval older. Any other node
//! steps in for the partitions that lag.
//!
//! Invariants:
//!
//! - A mark is replaced only by one whose entries are archived, so a partition that loses its quorum keeps its last.
//! - A partition that does not answer delays the marks of the others by one tick at most.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use node::Core;
use repository::log_archive::{Mark, Marks};
use repository::{Error, Repository};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use types::limits::CLOCK_SKEW_MS;
use types::{NodeId, PartitionId};

use super::{Archiver, FOLLOWER_DELAY};
use crate::restore::owners;

/// A partition had committed nothing after `mark.index` at `at`.
struct Confirmation {
    mark: Mark,
    at: Instant,
}

struct Marker {
    core: Arc<Core>,
    archiver: Arc<Archiver>,
    /// The ReadIndex requests in flight. A slow one is used by a later round.
    confirming: BTreeMap<PartitionId, AbortOnDropHandle<Option<Confirmation>>>,
    /// This node's object. `None` until it has been read.
    marks: Option<Marks>,
    has_failed: bool,
}

/// Never returns.
pub(super) async fn run(core: Arc<Core>, archiver: Arc<Archiver>) {
    let mut marker = Marker {
        core,
        archiver: archiver.clone(),
        confirming: BTreeMap::new(),
        marks: None,
        has_failed: false,
    };
    loop {
        let started = Instant::now();
        let is_due = !marker.due().is_empty();
        if is_due {
            marker.round().await;
        } else {
            marker.confirming.clear();
        }
        sleep_until(
            started
                + if is_due {
                    archiver.interval
                } else {
                    archiver.tick()
                },
        )
        .await;
    }
}

async fn confirm(core: Arc<Core>, partition: PartitionId) -> Option<Confirmation> {
    // An entry that is committed after the ReadIndex can have this millisecond, and so can what depends on it.
    let until_ms = core.raft().time_ms().saturating_sub(1);
    let at = Instant::now();
    let index = core.read_index(partition).await.ok()?.index;
    let mark = Mark { index, until_ms };
    Some(Confirmation { mark, at })
}

impl Marker {
    /// The partitions that this node should mark now, if they are idle.
    fn due(&self) -> BTreeSet<PartitionId> {
        let is_coordinator = self.archiver.is_coordinator(&self.core);
        let mut due = owners(&self.core.map());
        due.retain(|partition| {
            let progress = self.archiver.progress_of(*partition);
            let lags = progress.lag() >= FOLLOWER_DELAY * self.archiver.interval;
            is_coordinator || (lags && progress.index.is_some())
        });
        due
    }

    async fn round(&mut self) {
        self.archiver.refresh(&self.core).await;
        let idle = self.confirm_idle().await;
        if idle.is_empty() {
            self.archiver.writes_marks.store(false, Ordering::Relaxed);
            return;
        }
        let result = self.write(&idle).await;
        if let Err(error) = &result
            && !self.has_failed
        {
            tracing::warn!(%error, "failed to archive the log of the idle partitions; retrying");
        }
        self.has_failed = result.is_err();
        self.archiver
            .writes_marks
            .store(result.is_ok(), Ordering::Relaxed);
        if result.is_ok() {
            for (partition, confirmed) in idle {
                self.archiver.update(partition, |progress| {
                    progress.advanced_at = Some(Instant::now());
                    progress.complete_at = progress.complete_at.max(Some(confirmed.at));
                });
            }
        }
    }

    /// Returns the due partitions whose committed entries are all archived.
    async fn confirm_idle(&mut self) -> BTreeMap<PartitionId, Confirmation> {
        let due = self.due();
        // Results that are an interval old are only used if no newer one arrives in time.
        let mut confirmed = self.collect(Instant::now()).await;
        for partition in &due {
            let start = || AbortOnDropHandle::new(tokio::spawn(confirm(self.core.clone(), *partition)));
            self.confirming.entry(*partition).or_insert_with(start);
        }
        confirmed.extend(self.collect(Instant::now() + self.archiver.tick()).await);
        confirmed.retain(|partition, confirmed| {
            let archived = self.archiver.progress_of(*partition).index;
            let is_idle = archived >= Some(confirmed.mark.index);
            // A chain is only followed from the end of a segment.
            confirmed.mark.index = archived.unwrap_or(0);
            is_idle && due.contains(partition)
        });
        confirmed
    }

    /// Takes the results of the requests that end before `deadline`.
    async fn collect(&mut self, deadline: Instant) -> BTreeMap<PartitionId, Confirmation> {
        let mut confirmed = BTreeMap::new();
        for (partition, mut task) in std::mem::take(&mut self.confirming) {
            match timeout_at(deadline, &mut task).await {
                Ok(result) => confirmed.extend(result.ok().flatten().map(|found| (partition, found))),
                Err(_) => drop(self.confirming.insert(partition, task)),
            }
        }
        confirmed
    }

    async fn write(&mut self, idle: &BTreeMap<PartitionId, Confirmation>) -> Result<(), Error> {
        let update = Update {
            node: self.core.node_id(),
            new: idle.iter().map(|(id, confirmed)| (*id, confirmed.mark)).collect(),
            owners: owners(&self.core.map()),
            time_ms: self.core.raft().time_ms(),
        };
        // After a failure the object is read again, since the request may have replaced it.
        let known = self.marks.take();
        let snapshotter = &self.archiver.snapshotter;
        let writing = snapshotter.with_repository(|repository| update.write(repository, known));
        self.marks = Some(writing.await?);
        Ok(())
    }
}

/// A change of one node's marks.
struct Update {
    node: NodeId,
    new: Marks,
    owners: BTreeSet<PartitionId>,
    time_ms: u64,
}

impl Update {
    async fn write(self, repository: Repository, known: Option<Marks>) -> Result<Marks, Error> {
        // The next round has a later time, so it is better than a retry.
        let repository = repository.with_retry_budget(0);
        let mut marks = match known {
            Some(marks) => marks,
            None => repository.marks(self.node).await?,
        };
        for (partition, mark) in self.apply(&mut marks) {
            repository.keep_mark(partition, mark).await?;
        }
        repository.put_marks(self.node, &marks).await.map(|()| marks)
    }

    /// Returns the marks that are removed although nothing supersedes them: those of partitions that have lost their
    /// slots, and those from before the time went back.
    fn apply(&self, marks: &mut Marks) -> Marks {
        let is_final = |partition: &PartitionId, mark: &mut Mark| {
            !self.owners.contains(partition) || mark.until_ms > self.time_ms + 2 * CLOCK_SKEW_MS
        };
        let removed = marks.extract_if(.., is_final).collect();
        for (partition, new) in &self.new {
            let mark = marks.entry(*partition).or_default();
            *mark = (*mark).max(*new);
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(all: &[(u32, u64, u64)]) -> Marks {
        let mark = |&(id, index, until_ms): &(u32, u64, u64)| (PartitionId(id), Mark { index, until_ms });
        all.iter().map(mark).collect()
    }

    #[test]
    fn no_mark_is_lost_unless_a_later_one_supersedes_it() {
        let update = Update {
            node: NodeId(1),
            new: marks(&[(0, 8, 100), (1, 5, 100), (4, 5, 100)]),
            owners: [0, 1, 2, 4].map(PartitionId).into(),
            time_ms: 100,
        };
        // Partition 2 has no quorum, 3 is retired, and 4 was marked before the time went back.
        let mut stored = marks(&[(0, 5, 90), (1, 5, 110), (2, 5, 50), (3, 5, 60), (4, 5, 900_000)]);
        assert_eq!(update.apply(&mut stored), marks(&[(3, 5, 60), (4, 5, 900_000)]));
        assert_eq!(
            stored,
            marks(&[(0, 8, 100), (1, 5, 110), (2, 5, 50), (4, 5, 100)])
        );
    }
}
