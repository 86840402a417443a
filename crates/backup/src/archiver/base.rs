//! Takes a set whenever the log archive continues none until now: at first, after a gap, after the time has gone back,
//! and after the key has changed. Without a schedule it also takes one a day, since the archive is kept and replayed from the sets on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use machine::record::meta::Change;
use machine::record::snapshot::{self as records, Begin, Label, RequestedPartition};
use node::{Core, meta_command};
use repository::{Error, Repository};
use tokio::time::{Instant, sleep};
use types::PartitionId;
use types::limits::CLOCK_SKEW_MS;

use super::{Archiver, FOLLOWER_DELAY, is_supported};
use crate::restore::covered_until_ms;
use crate::snapshotter::sets;

/// Number of intervals of lag up to which the archive counts as current. It allows for uploads by a follower, and for the
/// delay until this node hears of them.
const CURRENT_LAG: u32 = FOLLOWER_DELAY + 2;
/// Interval between checks while nothing suggests a gap.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The longest delay between sets that do not help. Each of them counts against the retention of older ones.
const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3600);
/// The age of the newest set at which a cluster without a schedule takes another.
const MAX_SET_AGE_MS: u64 = 24 * 3600 * 1000;

/// What a check has found.
enum Coverage {
    /// The newest set is continued until now, and has this age in milliseconds.
    Current(u64),
    /// The newest set is too recent to tell.
    Pending,
    Broken,
}

/// The state of the meta partition's leader.
struct Checker {
    /// The number of breaks and the partitions, when they were last compared.
    known: (u64, BTreeSet<PartitionId>),
    /// Checks are frequent until this time.
    suspect_until: Instant,
    next_check: Instant,
    next_set: Instant,
    backoff: Duration,
}

/// Checks the archive while this node leads the meta partition, or stands in for the leader. Never returns.
pub(super) async fn run(core: Arc<Core>, archiver: Arc<Archiver>) {
    let mut checker = None;
    loop {
        sleep(archiver.interval).await;
        let is_responsible = core.leads(PartitionId::META) || archiver.stands_in.load(Ordering::Relaxed);
        if is_responsible && is_supported(&core) {
            let checker = checker.get_or_insert_with(|| Checker {
                known: Default::default(),
                suspect_until: Instant::now(),
                next_check: Instant::now(),
                next_set: Instant::now(),
                backoff: Duration::ZERO,
            });
            checker.step(&core, &archiver).await;
        } else {
            checker = None;
            archiver.lacks_set.store(false, Ordering::Relaxed);
        }
    }
}

impl Checker {
    async fn step(&mut self, core: &Core, archiver: &Archiver) {
        let now = Instant::now();
        let tolerance = CURRENT_LAG * archiver.interval;
        let found = (
            archiver.cluster_breaks.load(Ordering::Relaxed),
            crate::restore::owners(&core.map()),
        );
        let lag = archiver.lag(core);
        if lag > tolerance || found != self.known {
            self.known = found;
            self.suspect_until = now + 3 * tolerance;
            self.next_check = now;
        }
        let is_archived = self
            .known
            .1
            .iter()
            .all(|id| archiver.progress_of(*id).complete_at.is_some());
        let is_taking_set = !matches!(core.read_meta(records::is_taking_set), Ok(Some(false)));
        if lag > tolerance || !is_archived || is_taking_set || now < self.next_check {
            return;
        }
        self.next_check = now + tolerance;
        let time_ms = core.raft().time_ms();
        let tolerance_ms = (tolerance + archiver.interval).as_millis() as u64;
        let checking = archiver
            .snapshotter
            .with_repository(move |repository| check(repository, time_ms, tolerance_ms));
        match checking.await {
            Ok(Coverage::Current(age_ms)) => {
                archiver.lacks_set.store(false, Ordering::Relaxed);
                self.backoff = Duration::ZERO;
                self.next_set = now;
                if now >= self.suspect_until {
                    self.next_check = now + CHECK_INTERVAL;
                }
                if age_ms >= MAX_SET_AGE_MS && !has_schedule(core) {
                    take_set(core, archiver, "daily").await;
                }
            }
            Ok(Coverage::Pending) => archiver.lacks_set.store(false, Ordering::Relaxed),
            Ok(Coverage::Broken) => {
                archiver.lacks_set.store(true, Ordering::Relaxed);
                if now >= self.next_set && take_set(core, archiver, "base").await {
                    self.backoff = (2 * self.backoff).clamp(tolerance, MAX_BACKOFF);
                    self.next_set = now + self.backoff;
                    self.next_check = now;
                }
            }
            Err(error) => tracing::warn!(%error, "failed to check the log archive"),
        }
    }
}

/// Every log was complete at some time within `tolerance_ms` before `time_ms`.
async fn check(repository: Repository, time_ms: u64, tolerance_ms: u64) -> Result<Coverage, Error> {
    let set = match sets(&repository)
        .await?
        .into_iter()
        .next()
        .map(|entry| entry.content)
    {
        Some(Ok(set)) => set,
        Some(Err(error)) if error.cause.is_transient() => return Err(error),
        Some(Err(_)) | None => return Ok(Coverage::Broken),
    };
    let until_ms = covered_until_ms(&repository.log_archive(Some(&set)).await?, &set);
    let age_ms = time_ms.saturating_sub(set.created_wall_ms);
    // A set names the keys that its log needs, and an encrypted one accepts no plaintext.
    let has_other_key = !repository.writes_with(&set.key_ids);
    Ok(
        if has_other_key || set.created_wall_ms > time_ms + 2 * CLOCK_SKEW_MS {
            Coverage::Broken
        } else if until_ms.is_some_and(|until_ms| until_ms.saturating_add(tolerance_ms) >= time_ms) {
            Coverage::Current(age_ms)
        } else if age_ms <= tolerance_ms {
            Coverage::Pending
        } else {
            Coverage::Broken
        },
    )
}

fn has_schedule(core: &Core) -> bool {
    let schedule = core.read_meta(|view| records::schedule(view, 0));
    let schedule = schedule.ok().flatten().flatten();
    schedule.is_some_and(|schedule| schedule.settings.interval_ms != 0 && !schedule.settings.paused)
}

/// Starts a job whose snapshots are past any gap. Returns whether it has started.
async fn take_set(core: &Core, archiver: &Archiver, purpose: &str) -> bool {
    let request = |partition: u32| RequestedPartition {
        partition,
        min_index: archiver.progress_of(PartitionId(partition)).index.unwrap_or(0),
    };
    let begin = Begin {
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
