//! Uploads what one replica has committed since the last segment, or records that it has lost some of that.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use machine::record::meta::{ClusterMap, MoveState};
use machine::record::state;
use node::Core;
use prost::Message;
use raft::{CommittedBatch, CommittedLog, Replica};
use repository::log_archive::{ArchivedBatch, ListedSegment, OwnerChange, Segment, SegmentId};
use repository::{Cause, Error, QueuePosition, Repository};
use tokio::time::{Instant, sleep};
use types::injected_bug::{self, InjectedBug};
use types::limits::{ARCHIVE_SEGMENT_BYTES, CLOCK_SKEW_MS};
use types::{BootId, PartitionId};

use super::continuity::{self, Continuity};
use super::{Archiver, FOLLOWER_DELAY, FORKED};

/// Number of intervals for which a leader that lacks entries waits for a follower to upload them. A follower waits twice
/// as long.
pub(super) const GAP_DELAY: u32 = FOLLOWER_DELAY + 2;

/// What a replica remembers between its uploads.
#[derive(Default)]
pub(super) struct Uploader {
    /// The last upload, if that was a mark. The next one replaces it, so that an idle partition adds no objects.
    mark: Option<SegmentId>,
    /// Since when the repository has been reachable, and has lacked entries that this replica has purged.
    lacking_since: Option<Instant>,
    /// When the log was last found to continue the archive.
    compared_in: Option<Epoch>,
    /// The changes that the map still lists, and that have been uploaded.
    owner_changes: BTreeSet<OwnerChange>,
    has_failed: bool,
}

/// A period in which no disk can have gone back unnoticed. One that has may elect a new leader, or follow one that was
/// paused meanwhile, but it takes a restart.
#[derive(PartialEq)]
struct Epoch {
    term: u64,
    peers: Vec<BootId>,
}

/// The point up to which a round archives the log.
struct Goal {
    index: u64,
    /// The digest of the state there.
    state_hash: Bytes,
    /// The time until which nothing else was committed, and when that was. `None` without a quorum.
    complete: Option<(u64, Instant)>,
}

/// The only field of a batch that the archive needs.
#[derive(Clone, PartialEq, Message)]
struct BatchTime {
    #[prost(uint64, tag = "3")]
    wall_ms: u64,
}

/// One round of one replica.
struct Round {
    core: Arc<Core>,
    archiver: Arc<Archiver>,
    replica: Replica,
    partition: PartitionId,
    repository: Repository,
}

pub(super) fn local_error(partition: PartitionId, error: impl ToString) -> Error {
    Error::new(
        "read the log of partition",
        partition,
        Cause::Local(error.to_string()),
    )
}

async fn read_goal(core: &Core, replica: &Replica) -> Result<Goal, Error> {
    // An entry that is committed after the ReadIndex can have this millisecond, and so can what depends on it.
    let complete = (core.raft().time_ms().saturating_sub(1), Instant::now());
    let confirmed = core.read_index(replica.partition()).await.ok();
    let confirmed = confirmed.filter(|point| point.index <= replica.applied_index());
    let state = state::read(&*replica.view()).map_err(|error| local_error(replica.partition(), error))?;
    Ok(Goal {
        index: state.index.max(confirmed.map_or(0, |point| point.index)),
        state_hash: Bytes::copy_from_slice(&state.digest().to_be_bytes()),
        complete: confirmed.map(|_| complete),
    })
}

/// The changes of the partitions with slots that the listed moves have made.
fn owner_changes(map: &ClusterMap) -> BTreeSet<OwnerChange> {
    let mut changes = BTreeSet::new();
    let mut later_sources = BTreeSet::new();
    let mut done: Vec<_> = map
        .moves()
        .iter()
        .filter(|entry| entry.state() == MoveState::Done)
        .collect();
    done.sort_by_key(|entry| std::cmp::Reverse(entry.epoch));
    for entry in done {
        let change = |partition, has_slots| OwnerChange {
            time_ms: entry.ended_wall_ms,
            has_slots,
            partition: PartitionId(partition),
        };
        changes.insert(change(entry.target, true));
        if later_sources.insert(entry.source) && !map.has_slots(entry.source) {
            changes.insert(change(entry.source, false));
        }
    }
    changes
}

/// Returns a segment's `from_ms` and `until_ms`, given the times of its entries and the time of a mark that ends it.
fn time_span(times_ms: &[u64], complete_ms: Option<u64>) -> Option<(u64, u64)> {
    // The next entry can have the same time as the last.
    let until_ms = complete_ms.or(times_ms.last().map(|last_ms| last_ms.saturating_sub(1)))?;
    let mut from_ms = until_ms;
    let mut latest_ms = 0;
    for &time_ms in times_ms.iter().chain([&until_ms]) {
        latest_ms = time_ms.max(latest_ms);
        let steps_back = latest_ms - time_ms > 2 * CLOCK_SKEW_MS;
        from_ms = if steps_back { 0 } else { from_ms.min(time_ms) };
    }
    Some((from_ms, until_ms))
}

impl Uploader {
    /// Runs one round. A failure is logged, and the next round starts over.
    pub(super) async fn run(
        mut self,
        core: Arc<Core>,
        archiver: Arc<Archiver>,
        replica: Replica,
    ) -> Uploader {
        let partition = replica.partition();
        let goal = read_goal(&core, &replica).await;
        let shared = archiver.clone();
        let uploading = archiver.snapshotter.spawn(async move {
            let upload = async {
                // A retry would hold a permit while it waits.
                let repository = shared.snapshotter.repository().await?.with_retry_budget(0);
                shared.snapshotter.check_lineage_once(&repository).await?;
                let round = Round {
                    core,
                    archiver: shared,
                    replica,
                    partition,
                    repository,
                };
                self.upload(&round, goal?).await
            };
            (upload.await, self)
        });
        let Ok((result, mut uploader)) = uploading.await else {
            return Uploader::default();
        };
        if let Err(error) = &result {
            if !uploader.has_failed {
                tracing::warn!(%partition, %error, "failed to archive the log; retrying");
            }
            uploader.lacking_since = None;
            sleep(archiver.interval / 2).await;
        }
        uploader.has_failed = result.is_err();
        uploader
    }

    async fn upload(&mut self, round: &Round, goal: Goal) -> Result<(), Error> {
        let Some((mut after, mut follows_gap)) = self.find_start(round).await? else {
            return Ok(());
        };
        if round.partition == PartitionId::META {
            self.upload_owner_changes(round).await?;
        }
        // Another node may be further ahead.
        let last = goal.index.max(after);
        loop {
            let share = round.archiver.share.acquire(QueuePosition::FIRST).await;
            let permit = round
                .archiver
                .snapshotter
                .scheduler()
                .upload
                .acquire(QueuePosition::FIRST)
                .await;
            let Some(log) = round.read(after, last).await? else {
                return Ok(());
            };
            let complete = goal.complete.filter(|_| log.last == last);
            let times_ms = log
                .batches
                .iter()
                .map(|entry| Ok(BatchTime::decode(entry.batch.clone())?.wall_ms));
            let times_ms: Result<Vec<u64>, prost::DecodeError> = times_ms.collect();
            let times_ms = times_ms.map_err(|error| local_error(round.partition, error))?;
            let Some((from_ms, until_ms)) = time_span(&times_ms, complete.map(|(time_ms, _)| time_ms)) else {
                return Ok(());
            };
            let id = SegmentId {
                last: log.last,
                until_ms,
                after: round.claimed_start(after, follows_gap),
                from_ms,
                attempt: round.core.random_id(),
            };
            let has_hash = log.last == goal.index && !log.batches.is_empty();
            let segment = Segment {
                batches: log.batches.into_iter().map(to_archived).collect(),
                state_hash: if has_hash {
                    goal.state_hash.clone()
                } else {
                    Bytes::new()
                },
                follows_gap,
                path: String::new(),
            };
            round.put(id, segment, complete.map(|(_, at)| at)).await?;
            drop(permit);
            drop(share);
            self.replace_mark(round, id).await;
            if id.last == last {
                return Ok(());
            }
            after = id.last;
            follows_gap = false;
        }
    }

    /// Returns the index after which to upload, and whether entries before that are lost. Returns `None` while another
    /// replica may still upload those, or while this one is behind the archive.
    async fn find_start(&mut self, round: &Round) -> Result<Option<(u64, bool)>, Error> {
        let partition = round.partition;
        let purged = round.replica.log_indexes().purged;
        let progress = round.archiver.progress_of(partition);
        let mut archived = progress.index.filter(|index| *index >= purged);
        let epoch = Some(Epoch {
            term: round.replica.status().term,
            peers: round.core.raft().peers().iter().map(|peer| peer.boot).collect(),
        });
        if archived.is_none() || self.compared_in != epoch {
            let listed = round.repository.segments(partition, purged).await?;
            if !round.continues(&listed).await? {
                return Ok(None);
            }
            self.compared_in = epoch;
            let last = listed.last().map(|segment| segment.id.last);
            archived = archived.or(last).or((purged == 0).then_some(0));
        }
        if let Some(index) = archived {
            self.lacking_since = None;
            return Ok(Some((index, false)));
        }
        let waited = self.lacking_since.get_or_insert_with(Instant::now).elapsed();
        let intervals = if round.replica.is_leader() {
            GAP_DELAY
        } else {
            2 * GAP_DELAY
        };
        if waited.min(progress.stalled()) < intervals * round.archiver.interval {
            return Ok(None);
        }
        if round.repository.has_segments(partition).await? {
            tracing::warn!(%partition, index = purged, "the log archive has a gap: entries were purged before they were archived");
            round.archiver.metrics.gaps.inc();
        }
        round.archiver.breaks.fetch_add(1, Ordering::Relaxed);
        self.lacking_since = None;
        Ok(Some((purged, true)))
    }

    async fn upload_owner_changes(&mut self, round: &Round) -> Result<(), Error> {
        round
            .core
            .refresh_map()
            .map_err(|error| local_error(round.partition, error))?;
        let changes = owner_changes(&round.core.map());
        for change in changes.difference(&self.owner_changes) {
            round.repository.put_owner_change(*change).await?;
        }
        self.owner_changes = changes;
        Ok(())
    }

    async fn replace_mark(&mut self, round: &Round, id: SegmentId) {
        let previous = std::mem::replace(&mut self.mark, id.is_mark().then_some(id));
        if let Some(previous) =
            previous.filter(|previous| previous.last == id.after && previous.until_ms <= id.from_ms)
        {
            // If this fails, the sweep deletes it in due course.
            let _ = round.repository.remove_mark(round.partition, previous).await;
        }
    }
}

fn to_archived(entry: CommittedBatch) -> ArchivedBatch {
    ArchivedBatch {
        term: entry.id.term,
        leader: entry.id.replica,
        index: entry.id.index,
        batch: entry.batch,
    }
}

impl Round {
    /// Whether the replica's log is known to continue these segments. Fails if it contradicts them.
    async fn continues(&self, listed: &[ListedSegment]) -> Result<bool, Error> {
        let last = listed.last().map(|segment| segment.id);
        let known = self.archiver.progress_of(self.partition).forked_at;
        let found = if known.is_some() && known == last {
            Continuity::Forked
        } else {
            continuity::compare(&self.core, &self.replica, &self.repository, listed).await?
        };
        match found {
            Continuity::Continues => {
                self.archiver
                    .update(self.partition, |progress| progress.forked_at = None);
                Ok(true)
            }
            Continuity::Unknown => Ok(false),
            Continuity::Forked => {
                self.archiver
                    .update(self.partition, |progress| progress.forked_at = last);
                let cause = Cause::Invalid(FORKED.to_owned());
                Err(Error::new(
                    "continue the archive of partition",
                    self.partition,
                    cause,
                ))
            }
        }
    }

    async fn read(&self, after: u64, last: u64) -> Result<Option<CommittedLog>, Error> {
        let replica = self.replica.clone();
        let read = move || replica.read_committed(after, last, ARCHIVE_SEGMENT_BYTES);
        let log: io::Result<_> = self.core.env().blocking.run(read).await.flatten();
        log.map_err(|error| local_error(self.partition, error))
    }

    fn claimed_start(&self, after: u64, follows_gap: bool) -> u64 {
        if injected_bug::is_enabled(InjectedBug::ArchiveGapHidden) && follows_gap {
            return self.archiver.progress_of(self.partition).index.unwrap_or(after);
        }
        after
    }

    async fn put(&self, id: SegmentId, segment: Segment, complete_at: Option<Instant>) -> Result<(), Error> {
        let archiver = &self.archiver;
        // The chain ends here, so the marks that follow will not supersede the earlier ones.
        if segment.follows_gap || id.from_ms == 0 {
            for marks in self.repository.all_marks().await? {
                if let Some(mark) = marks.get(&self.partition) {
                    self.repository.keep_mark(self.partition, *mark).await?;
                }
            }
        }
        let size_bytes = self.repository.put_segment(self.partition, id, segment).await?;
        archiver.metrics.sent_bytes.inc_by(size_bytes);
        archiver
            .breaks
            .fetch_add(u64::from(id.from_ms == 0), Ordering::Relaxed);
        archiver.update(self.partition, |progress| {
            progress.index = progress.index.max(Some(id.last));
            progress.advanced_at = Some(Instant::now());
            progress.complete_at = progress.complete_at.max(complete_at);
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_time_reads_the_time_of_a_batch() {
        let batch = machine::Batch {
            clock_ms: 5,
            wall_ms: 7,
            commands: vec![machine::Command::default()],
            ..machine::Batch::default()
        };
        assert_eq!(BatchTime::decode(&*batch.encode_to_vec()).unwrap().wall_ms, 7);
    }

    #[test]
    fn only_a_mark_vouches_for_the_last_millisecond_and_a_step_back_is_flagged() {
        assert_eq!(time_span(&[], None), None);
        assert_eq!(time_span(&[], Some(90)), Some((90, 90)));
        assert_eq!(time_span(&[50, 70], None), Some((50, 69)));
        assert_eq!(time_span(&[50, 70], Some(90)), Some((50, 90)));
        assert_eq!(time_span(&[50, 9_000_000, 70], Some(90)), Some((0, 90)));
    }
}
