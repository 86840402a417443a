//! Decides which snapshot schedules are due. Each job carries its schedule's generation, which the state
//! machine checks, so two leaders cannot start the same job twice.

use std::collections::{BTreeMap, BTreeSet};

use machine::record::snapshot::{
    Begin, Cause, Job, JobState, RequestedPartition, Schedule, ScheduleSettings, Taken,
};
use types::{NamespaceId, PartitionId};

use super::{SnapshotInput, SnapshotLimits};

const MINUTE_MS: u64 = 60 * 1000;
const DAY_MINUTES: u64 = 24 * 60;
/// The least time between a partial set and an extra one, in case a quorum comes and goes.
const COMPLETION_DELAY_MS: u64 = MINUTE_MS;

/// Returns the jobs to start, at most one per schedule. `wall_ms` is used for time-of-day windows and
/// intervals.
pub fn due_snapshots(input: SnapshotInput<'_>, limits: &SnapshotLimits, wall_ms: u64) -> Vec<Begin> {
    let schedules = input.snapshots.schedules.iter();
    schedules
        .filter(|schedule| !schedule.settings.paused && is_open(&schedule.settings, wall_ms))
        .filter(|schedule| {
            let last = input.snapshots.jobs.iter().find(|job| job.id == schedule.job);
            last.is_none_or(|job| allows_next_job(job, limits, input.now_ms))
        })
        .filter_map(|schedule| due_job(input, schedule, wall_ms))
        .collect()
}

/// Whether the time of day is in the schedule's window.
fn is_open(settings: &ScheduleSettings, wall_ms: u64) -> bool {
    let now = (wall_ms / MINUTE_MS % DAY_MINUTES) as u32;
    let from = settings.from_minute;
    let until = settings.until_minute;
    match from.cmp(&until) {
        std::cmp::Ordering::Less => (from..until).contains(&now),
        std::cmp::Ordering::Equal => true,
        std::cmp::Ordering::Greater => now >= from || now < until,
    }
}

/// Whether a schedule may start another job, given its last one.
fn allows_next_job(last: &Job, limits: &SnapshotLimits, now_ms: u64) -> bool {
    match last.state() {
        JobState::Running | JobState::Publishing => false,
        JobState::Failed => last.has_partial_set() || now_ms.saturating_sub(last.ended_ms) >= limits.retry_ms,
        JobState::Done | JobState::Cancelled => true,
    }
}

fn due_job(input: SnapshotInput<'_>, schedule: &Schedule, wall_ms: u64) -> Option<Begin> {
    let settings = &schedule.settings;
    let begin = |cause: Cause, partitions: BTreeSet<PartitionId>| Begin {
        partitions: partitions.into_iter().map(request_partition).collect(),
        cause: cause as i32,
        namespace: schedule.namespace,
        generation: schedule.generation,
        // Only a job for all partitions publishes a set.
        with_set: cause == Cause::Interval && schedule.namespace == 0,
        ..Begin::default()
    };
    let partitions = covered_partitions(input, schedule.namespace);
    if partitions.is_empty() {
        return None;
    }
    let has_elapsed = since_interval_job(input, schedule, wall_ms) >= settings.interval_ms;
    if settings.interval_ms != 0 && (has_elapsed || (schedule.namespace == 0 && can_complete_set(input))) {
        return Some(begin(Cause::Interval, partitions));
    }
    let grown = |entries: bool| -> BTreeSet<PartitionId> {
        let grown = partitions.iter().filter(|id| {
            let observed = input.partitions;
            let (growth, threshold) = if entries {
                (
                    growth_since_snapshot(input, **id, &observed.applied, |taken| taken.index),
                    settings.entries,
                )
            } else {
                (
                    growth_since_snapshot(input, **id, &observed.written_bytes, |taken| taken.written_bytes),
                    settings.bytes,
                )
            };
            // Every job writes to the meta partition, so counting its growth would make each job trigger the
            // next.
            threshold != 0 && growth >= threshold && **id != PartitionId::META
        });
        grown.copied().collect()
    };
    let causes = [(Cause::Entries, grown(true)), (Cause::Bytes, grown(false))];
    let (cause, mut grown) = causes.into_iter().find(|(_, grown)| !grown.is_empty())?;
    if partitions.contains(&PartitionId::META) {
        grown.insert(PartitionId::META);
    }
    Some(begin(cause, grown))
}

/// Whether the newest set is partial, and a complete one can be taken now.
fn can_complete_set(input: SnapshotInput<'_>) -> bool {
    let mut jobs = input.snapshots.jobs.iter().rev();
    let is_retried =
        |job: &Job| job.has_partial_set() && input.now_ms.saturating_sub(job.ended_ms) >= COMPLETION_DELAY_MS;
    input.partitions.leaderless_ms.is_empty() && jobs.find(|job| job.with_set).is_some_and(is_retried)
}

fn request_partition(partition: PartitionId) -> RequestedPartition {
    RequestedPartition {
        partition: partition.0,
        min_index: 0,
    }
}

fn covered_partitions(input: SnapshotInput<'_>, namespace: u32) -> BTreeSet<PartitionId> {
    match namespace {
        0 => input
            .map
            .partitions
            .iter()
            .map(|partition| PartitionId(partition.id))
            .collect(),
        _ => input
            .partitions
            .namespace_partitions
            .get(&NamespaceId(namespace))
            .cloned()
            .unwrap_or_default(),
    }
}

/// Returns the time since the last interval job started. The partition clock stops while the cluster is down
/// and the wall clock can jump, so the larger value is used. An extra snapshot is harmless.
fn since_interval_job(input: SnapshotInput<'_>, schedule: &Schedule, wall_ms: u64) -> u64 {
    if schedule.last_interval_wall_ms == 0 {
        return u64::MAX;
    }
    let clock = input.now_ms.saturating_sub(schedule.last_interval_ms);
    clock.max(wall_ms.saturating_sub(schedule.last_interval_wall_ms))
}

/// Returns a counter's growth since the partition's latest snapshot, or its full value if that snapshot
/// predates a restore.
fn growth_since_snapshot(
    input: SnapshotInput<'_>,
    partition: PartitionId,
    now: &BTreeMap<PartitionId, u64>,
    at_snapshot: impl Fn(&Taken) -> u64,
) -> u64 {
    let epoch = input
        .map
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.restore_epoch);
    let all = &input.snapshots.latest;
    let position = all.binary_search_by_key(&partition.0, |latest| latest.partition);
    let latest = position.ok().map(|position| &all[position]);
    let latest = latest.filter(|latest| latest.restore_epoch == epoch);
    let now = now.get(&partition).copied().unwrap_or(0);
    now.saturating_sub(latest.map_or(0, |latest| at_snapshot(&latest.taken)))
}
