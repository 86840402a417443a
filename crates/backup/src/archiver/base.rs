//! Takes a set whenever the log archive continues none until now: at first, after a gap, after the time has gone back,
//! and after the key has changed. Without a schedule it also takes one an hour, since the archive is kept and replayed from the sets on.
//!
//! Partitions without a quorum are left out, so that the others get their sets. A complete set follows when they are back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use machine::record::meta::Change;
use machine::record::snapshot::{self as records, Begin, Label, RequestedPartition};
use node::{Core, meta_command};
use repository::log_archive::SegmentId;
use repository::{Error, Repository, SetManifest};
use tokio::time::{Instant, sleep};
use types::PartitionId;
use types::limits::CLOCK_SKEW_MS;

use super::{Archiver, FOLLOWER_DELAY};
use crate::quorum::without_quorum;
use crate::restore::owners;
use crate::snapshotter::{decode_map, sets};

/// Number of intervals of lag up to which the archive counts as current. It allows for uploads by a follower, and for the
/// delay until this node hears of them.
const CURRENT_LAG: u32 = FOLLOWER_DELAY + 2;
/// Interval between checks while nothing suggests a gap.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The longest delay between sets that do not help. Each of them counts against the retention of older ones.
const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3600);
/// The age of the newest set at which a cluster without a schedule takes another.
const MAX_SET_AGE_MS: u64 = 3600 * 1000;

/// Whether the archive continues a set until now, as far as this node has checked it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Intact,
    /// It has not continued the newest set at all, and the first set for it is due.
    Starting,
    Broken,
}

/// What a check has found.
enum Coverage {
    /// The newest set is continued until now, and has this age in milliseconds.
    Current(u64),
    /// An older set is continued until now. The newest lacks a partition that is back.
    Partial,
    /// The newest set is too recent to tell.
    Pending,
    /// There is no set, or the archive begins after it.
    Absent,
    Broken,
}

/// The state of the meta partition's leader.
struct Checker {
    /// The number of breaks and the partitions, when they were last compared.
    known: (u64, BTreeSet<PartitionId>),
    /// The partitions that lag because they have no quorum.
    lost: BTreeSet<PartitionId>,
    /// Checks are frequent until this time.
    suspect_until: Instant,
    next_check: Instant,
    next_set: Instant,
    backoff: Duration,
    /// A segment of the meta partition that has been seen, and when to look for it again.
    witness: Option<SegmentId>,
    next_look: Instant,
}

/// Checks the archive while this node leads the meta partition, or stands in for the leader. Never returns.
pub(super) async fn run(core: Arc<Core>, archiver: Arc<Archiver>) {
    let mut checker = None;
    loop {
        sleep(archiver.interval).await;
        if archiver.is_coordinator(&core) {
            let checker = checker.get_or_insert_with(|| Checker {
                known: Default::default(),
                lost: BTreeSet::new(),
                suspect_until: Instant::now(),
                next_check: Instant::now(),
                next_set: Instant::now(),
                backoff: Duration::ZERO,
                witness: None,
                next_look: Instant::now(),
            });
            checker.step(&core, &archiver).await;
        } else {
            checker = None;
            *archiver.base.lock() = State::Intact;
        }
    }
}

impl Checker {
    /// Notes what may have broken the archive. Returns whether the logs of all partitions with a quorum are current.
    async fn observe(&mut self, core: &Core, archiver: &Archiver, tolerance: Duration) -> bool {
        let found = (
            archiver.cluster_breaks.load(Ordering::Relaxed),
            owners(&core.map()),
        );
        let lags = archiver.lags(core).into_iter();
        let lagging: Vec<u32> = lags
            .filter(|(_, lag)| *lag > tolerance)
            .map(|(id, _)| id.0)
            .collect();
        let lost = without_quorum(core, &lagging).await;
        let is_behind = lost.len() < lagging.len();
        let now = Instant::now();
        if is_behind || found != self.known || lost != self.lost {
            self.known = found;
            self.suspect_until = now + 3 * tolerance;
            self.next_check = now;
        }
        if lost != self.lost {
            self.lost = lost;
            self.backoff = Duration::ZERO;
            self.next_set = now;
        }
        let mut needed = self.known.1.difference(&self.lost);
        !is_behind && needed.all(|id| archiver.progress_of(*id).complete_at.is_some())
    }

    /// Brings the next check forward if a segment has disappeared. That costs one request, and a check one per partition.
    async fn look_for_deletion(&mut self, archiver: &Archiver) {
        let Some(archived) = archiver.progress_of(PartitionId::META).index else {
            return;
        };
        if Instant::now() < self.next_look {
            return;
        }
        self.next_look = Instant::now() + archiver.reported_lag();
        let from = self.witness.map_or(archived, |witness| witness.last);
        let listing = archiver
            .snapshotter
            .query_repository(
                move |repository| async move { repository.segments(PartitionId::META, from).await },
            );
        // The uploads report a repository that fails.
        let Ok(listed) = listing.await else { return };
        let mut ids = listed.iter().map(|segment| segment.id).filter(|id| !id.is_mark());
        if self
            .witness
            .is_some_and(|witness| ids.clone().all(|id| id != witness))
        {
            self.next_check = Instant::now();
        }
        self.witness = ids.next_back();
    }

    async fn step(&mut self, core: &Core, archiver: &Archiver) {
        let tolerance = CURRENT_LAG * archiver.interval;
        self.look_for_deletion(archiver).await;
        let is_current = self.observe(core, archiver, tolerance).await;
        let now = Instant::now();
        let is_taking_set = !matches!(core.read_meta(records::is_taking_set), Ok(Some(false)));
        if !is_current || is_taking_set || now < self.next_check {
            return;
        }
        self.next_check = now + tolerance;
        let check = Check {
            time_ms: core.raft().time_ms(),
            tolerance_ms: (tolerance + archiver.interval).as_millis() as u64,
            lost: self.lost.clone(),
        };
        let checking = archiver
            .snapshotter
            .with_repository(|repository| check.run(repository));
        let coverage = match checking.await {
            Ok(coverage) => coverage,
            Err(error) => return tracing::warn!(%error, "failed to check the log archive"),
        };
        *archiver.base.lock() = match coverage {
            Coverage::Current(_) | Coverage::Partial | Coverage::Pending => State::Intact,
            Coverage::Absent if self.backoff.is_zero() => State::Starting,
            Coverage::Absent | Coverage::Broken => State::Broken,
        };
        match coverage {
            Coverage::Current(age_ms) => {
                self.backoff = Duration::ZERO;
                self.next_set = now;
                if now >= self.suspect_until {
                    self.next_check = now + CHECK_INTERVAL;
                }
                if age_ms >= MAX_SET_AGE_MS && !has_schedule(core) {
                    take_set(core, archiver, &self.lost, "hourly").await;
                }
            }
            Coverage::Pending => {}
            Coverage::Partial | Coverage::Absent | Coverage::Broken => {
                if now >= self.next_set && take_set(core, archiver, &self.lost, "base").await {
                    self.backoff = (2 * self.backoff).clamp(tolerance, MAX_BACKOFF);
                    self.next_set = now + self.backoff;
                    self.next_check = now;
                }
            }
        }
    }
}

/// Every log but the `lost` ones was complete at some time within `tolerance_ms` before `time_ms`.
struct Check {
    time_ms: u64,
    tolerance_ms: u64,
    lost: BTreeSet<PartitionId>,
}

impl Check {
    async fn run(self, repository: Repository) -> Result<Coverage, Error> {
        for (newer, entry) in sets(&repository).await?.into_iter().enumerate() {
            let set = match entry.content {
                Ok(set) => set,
                Err(error) if error.cause.is_transient() => return Err(error),
                Err(_) => return Ok(Coverage::Broken),
            };
            if set
                .missing_partitions
                .iter()
                .all(|id| self.lost.contains(&PartitionId(*id)))
            {
                return Ok(match self.coverage(&repository, &set).await? {
                    Coverage::Current(_) if newer > 0 => Coverage::Partial,
                    coverage => coverage,
                });
            }
        }
        Ok(Coverage::Absent)
    }

    async fn coverage(&self, repository: &Repository, set: &SetManifest) -> Result<Coverage, Error> {
        let Ok(map) = decode_map(&set.map) else {
            return Ok(Coverage::Broken);
        };
        let recent_ms = self.time_ms.saturating_sub(self.tolerance_ms);
        let future_ms = self.time_ms + 2 * CLOCK_SKEW_MS;
        let archive = repository.log_archive_until(set, recent_ms..=future_ms).await?;
        let until_ms = archive.covered_ignoring(set, owners(&map), &self.lost);
        let age_ms = self.time_ms.saturating_sub(set.created_wall_ms);
        // A set names the keys that its log needs, and an encrypted one accepts no plaintext.
        let has_other_key = !repository.writes_with(&set.key_ids);
        Ok(if has_other_key || set.created_wall_ms > future_ms {
            Coverage::Broken
        } else if until_ms >= recent_ms.max(set.created_wall_ms) {
            Coverage::Current(age_ms)
        } else if age_ms <= self.tolerance_ms {
            Coverage::Pending
        } else if until_ms < set.created_wall_ms {
            Coverage::Absent
        } else {
            Coverage::Broken
        })
    }
}

pub(crate) fn has_schedule(core: &Core) -> bool {
    let schedule = core.read_meta(|view| records::schedule(view, 0));
    let schedule = schedule.ok().flatten().flatten();
    schedule.is_some_and(|schedule| schedule.settings.interval_ms != 0 && !schedule.settings.paused)
}

/// Starts a job whose snapshots are past any gap. Returns whether it has started.
async fn take_set(core: &Core, archiver: &Archiver, lost: &BTreeSet<PartitionId>, purpose: &str) -> bool {
    let request = |partition: u32| RequestedPartition {
        partition,
        min_index: archiver.progress_of(PartitionId(partition)).index.unwrap_or(0),
    };
    let begin = Begin {
        without_quorum: lost.iter().map(|id| id.0).collect(),
        partitions: core
            .map()
            .partitions
            .iter()
            .map(|partition| request(partition.id))
            .collect(),
        labels: vec![Label {
            key: "archive".to_owned(),
            value: purpose.to_owned(),
        }],
        with_set: true,
        ..Begin::default()
    };
    let change = Some(records::Change::Begin(begin));
    let command = meta_command(Change::Snapshots(records::Command { change }));
    let started = core.propose(PartitionId::META, command).await;
    match &started {
        Ok(_) => tracing::info!(purpose, "taking a snapshot set for the log archive"),
        Err(error) => tracing::warn!(%error, "failed to start a snapshot set for the log archive"),
    }
    started.is_ok()
}
