//! Table-driven tests for snapshot schedules.

use std::collections::BTreeSet;

use machine::record::snapshot::{Begin, Schedule, ScheduleSettings};
use types::NamespaceId;

use super::*;
use crate::snapshots::due_snapshots;

const HOUR_MS: u64 = 3_600_000;
/// Noon on an arbitrary day.
const NOON_MS: u64 = 20_000 * 24 * HOUR_MS + 12 * HOUR_MS;

/// Builds a model one hour after the last interval job, with partitions 1 to 3 ten entries past their
/// snapshots.
fn scheduled(settings: ScheduleSettings) -> Model {
    let mut model = model(3);
    (1..=3).for_each(|partition| model.taken_by(partition, 2, 1));
    model.now_ms = 10 * HOUR_MS;
    model.snapshots.jobs[1].set_state(JobState::Done);
    model.snapshots.schedules.push(Schedule {
        namespace: 0,
        generation: 8,
        settings,
        job: 2,
        last_interval_ms: 9 * HOUR_MS,
        last_interval_wall_ms: NOON_MS - HOUR_MS,
    });
    model
}

fn hourly() -> ScheduleSettings {
    ScheduleSettings {
        interval_ms: HOUR_MS,
        ..ScheduleSettings::default()
    }
}

fn due(model: &Model) -> Option<Begin> {
    due_snapshots(model.input(), &SnapshotLimits::default(), NOON_MS).pop()
}

/// Checks the cause and the partitions of the job that is due at noon after `change`.
fn check(
    name: &str,
    settings: ScheduleSettings,
    expected: Option<(Cause, &[u32])>,
    change: impl FnOnce(&mut Model),
) {
    let mut model = scheduled(settings);
    change(&mut model);
    let started = due(&model);
    let partitions = |begin: &Begin| -> Vec<u32> {
        begin
            .partitions
            .iter()
            .map(|requested| requested.partition)
            .collect()
    };
    let actual = started.as_ref().map(|begin| (begin.cause(), partitions(begin)));
    assert_eq!(
        actual,
        expected.map(|(cause, ids)| (cause, ids.to_vec())),
        "{name}"
    );
    if let Some(begin) = started {
        assert_eq!(
            (begin.generation, begin.with_set),
            (8, begin.cause() == Cause::Interval)
        );
    }
}

#[test]
fn interval_elapses_on_either_clock() {
    /// Shifts the last interval job forward on each clock.
    fn later(clock_ms: u64, wall_ms: u64) -> impl FnOnce(&mut Model) {
        move |model| {
            model.snapshots.schedules[0].last_interval_ms += clock_ms;
            model.snapshots.schedules[0].last_interval_wall_ms += wall_ms;
        }
    }
    let all = Some((Cause::Interval, [0, 1, 2, 3].as_slice()));
    check("after an hour", hourly(), all, later(0, 0));
    check("just before the hour", hourly(), None, later(1, 1));
    check("the cluster was down", hourly(), all, later(HOUR_MS, 0));
    check(
        "the wall clock was set back",
        hourly(),
        all,
        later(0, 9 * HOUR_MS),
    );
    check("no previous job", hourly(), all, |model| {
        model.snapshots.schedules[0].last_interval_ms = model.now_ms;
        model.snapshots.schedules[0].last_interval_wall_ms = 0;
    });
}

#[test]
fn grown_partitions_are_snapshotted_with_meta_partition() {
    fn applied(partition: u32, index: u64) -> impl FnOnce(&mut Model) {
        move |model| {
            model.partitions.applied.insert(PartitionId(partition), index);
        }
    }
    fn written(bytes: u64) -> impl FnOnce(&mut Model) {
        move |model| {
            model.snapshots.latest[2].taken.written_bytes = 7000;
            model
                .partitions
                .written_bytes
                .insert(PartitionId(3), 7000 + bytes);
        }
    }
    let grown = ScheduleSettings {
        entries: 11,
        bytes: 100,
        ..ScheduleSettings::default()
    };
    check("ten entries", grown, None, |_| {});
    check(
        "eleven entries",
        grown,
        Some((Cause::Entries, &[0, 2])),
        applied(2, 51),
    );
    check(
        "growth of the meta partition is ignored",
        grown,
        None,
        applied(0, 5000),
    );
    check("99 bytes", grown, None, written(99));
    check("100 bytes", grown, Some((Cause::Bytes, &[0, 3])), written(100));
    check(
        "snapshot from another restore epoch",
        grown,
        Some((Cause::Entries, &[0, 1])),
        |model| {
            model.snapshots.latest[0].restore_epoch = 1;
        },
    );
}

#[test]
fn schedule_runs_one_job_at_a_time_and_delays_after_failure() {
    let retry_ms = SnapshotLimits::default().retry_ms;
    for (state, ended_ms, begins) in [
        (JobState::Running, 0, false),
        (JobState::Publishing, 0, false),
        (JobState::Failed, 10 * HOUR_MS - retry_ms + 1, false),
        (JobState::Failed, 10 * HOUR_MS - retry_ms, true),
        (JobState::Cancelled, 10 * HOUR_MS, true),
        (JobState::Done, 10 * HOUR_MS, true),
    ] {
        let mut model = scheduled(hourly());
        model.snapshots.jobs[1].set_state(state);
        model.snapshots.jobs[1].ended_ms = ended_ms;
        assert_eq!(due(&model).is_some(), begins, "{state:?} {ended_ms}");
    }
    let paused = ScheduleSettings {
        paused: true,
        ..hourly()
    };
    assert_eq!(due(&scheduled(paused)), None);
}

#[test]
fn jobs_start_only_within_window() {
    const NOON: u32 = 12 * 60;
    for (from_minute, until_minute, begins) in [
        (0, 0, true),
        (NOON, NOON + 1, true),
        (NOON + 1, NOON + 2, false),
        (NOON - 1, NOON, false),
        (NOON + 1, NOON, false),
        (NOON, NOON - 1, true),
        (NOON + 2, NOON + 1, true),
    ] {
        let settings = ScheduleSettings {
            from_minute,
            until_minute,
            ..hourly()
        };
        let started = due(&scheduled(settings)).is_some();
        assert_eq!(started, begins, "from {from_minute} until {until_minute}");
    }
}

#[test]
fn namespace_schedule_covers_only_its_partitions() {
    let mut model = scheduled(hourly());
    model.snapshots.schedules[0].namespace = 5;
    assert_eq!(due(&model), None, "the namespace has no partitions yet");
    let held = BTreeSet::from([PartitionId(2)]);
    model.partitions.namespace_partitions.insert(NamespaceId(5), held);
    let begin = due(&model).expect("due");
    let first = begin.partitions[0].partition;
    assert_eq!((begin.namespace, begin.partitions.len(), first), (5, 1, 2));
    assert!(!begin.with_set, "a partial set would be mistaken for a full one");
}

#[test]
fn partial_set_keeps_the_interval_and_is_completed_when_the_quorum_returns() {
    let is_due = |interval_ms, ended_ago_ms: u64, has_quorum: bool| {
        let mut model = scheduled(ScheduleSettings {
            interval_ms,
            ..ScheduleSettings::default()
        });
        let job = &mut model.snapshots.jobs[1];
        job.set_state(JobState::Failed);
        job.with_set = true;
        job.failed = 1;
        job.manifest = "set".into();
        job.ended_ms = model.now_ms - ended_ago_ms;
        if !has_quorum {
            model.partitions.leaderless_ms.insert(PartitionId(1), HOUR_MS);
        }
        due(&model).is_some()
    };
    assert!(is_due(HOUR_MS, 0, false), "no delay as after a failure");
    assert!(!is_due(24 * HOUR_MS, HOUR_MS, false));
    assert!(!is_due(24 * HOUR_MS, 59_999, true));
    assert!(is_due(24 * HOUR_MS, 60_000, true));
}
