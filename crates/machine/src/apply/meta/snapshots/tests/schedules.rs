//! Tests of snapshot schedules and the jobs they start.

use super::*;

const HOURLY: ScheduleSettings = ScheduleSettings {
    interval_ms: 3_600_000,
    entries: 0,
    bytes: 0,
    keep_last: 3,
    keep_ms: 0,
    from_minute: 60,
    until_minute: 30,
    paused: false,
};

fn put(settings: Option<ScheduleSettings>, generation: u64) -> Change {
    Change::PutSchedule(PutSchedule {
        namespace: 0,
        generation,
        settings,
    })
}

fn due(generation: u64, cause: Cause) -> Change {
    Change::Begin(Begin {
        partitions: vec![RequestedPartition {
            partition: 1,
            min_index: 0,
        }],
        cause: cause as i32,
        generation,
        ..Begin::default()
    })
}

impl World {
    fn schedule(&self) -> Schedule {
        schedule(&self.0.view, 0).expect("readable").expect("set")
    }

    /// Starts a scheduled job and drives it to the state `end`.
    fn scheduled(&mut self, cause: Cause, end: JobState) -> u64 {
        self.0.clock_ms += 10;
        let generation = self.schedule().generation;
        let job = self.send(due(generation, cause)).expect("not refused");
        self.0.clock_ms += 5;
        match end {
            JobState::Done => {
                let attempt = self.assign(1, 1);
                self.report(1, attempt, taken(9));
            }
            JobState::Failed => (0..limits::SNAPSHOT_FAILURES).for_each(|_| {
                let attempt = self.assign(1, 1);
                self.report(1, attempt, failure(""));
            }),
            JobState::Cancelled | JobState::Running | JobState::Publishing => {
                self.send(Change::Cancel(JobRef { job })).expect("not refused");
            }
        }
        assert_eq!(self.job(job).state(), end);
        job
    }
}

#[test]
fn schedule_generation_prevents_duplicate_jobs() {
    let mut world = World::new(2);
    assert_eq!(world.send(due(0, Cause::Interval)), Err(RefusalKind::NotFound));
    world.send(put(Some(HOURLY), 0)).expect("not refused");
    let generation = world.schedule().generation;
    assert_eq!(world.send(put(Some(HOURLY), 0)), Ok(0), "idempotent");
    assert_eq!(world.schedule().generation, generation);
    let job = world.send(due(generation, Cause::Entries)).expect("not refused");
    assert_eq!(world.schedule().job, job);
    assert_eq!(
        world.send(due(generation, Cause::Entries)),
        Err(RefusalKind::Stale)
    );
    assert_eq!(world.send(put(None, generation)), Err(RefusalKind::Stale));
    assert_eq!(world.send(put(None, 0)), Ok(0));
    assert_eq!(schedules(&world.0.view).expect("readable"), vec![]);
    world.send(put(Some(HOURLY), 0)).expect("not refused");
    assert!(world.schedule().generation > generation, "never reused");
}

#[test]
fn interval_job_counts_as_last_run_unless_it_failed() {
    let mut world = World::new(2);
    world.send(put(Some(HOURLY), 0)).expect("not refused");
    let mut counted = 0;
    for (cause, end, counts) in [
        (Cause::Interval, JobState::Failed, false),
        (Cause::Interval, JobState::Done, true),
        (Cause::Bytes, JobState::Done, false),
        (Cause::Interval, JobState::Cancelled, true),
    ] {
        let job = world.scheduled(cause, end);
        if counts {
            counted = world.job(job).started_ms;
        }
        assert_eq!(world.schedule().last_interval_ms, counted, "{cause:?} {end:?}");
    }
    let paused = ScheduleSettings {
        paused: true,
        ..HOURLY
    };
    world.send(put(Some(paused), 0)).expect("not refused");
    assert_eq!(
        world.schedule().last_interval_ms,
        counted,
        "an update keeps the last run time"
    );
}

#[test]
fn invalid_schedule_settings_are_rejected() {
    let mut world = World::new(2);
    for settings in [
        ScheduleSettings {
            interval_ms: 1,
            ..HOURLY
        },
        ScheduleSettings {
            from_minute: 1440,
            ..HOURLY
        },
        ScheduleSettings {
            until_minute: 1440,
            ..HOURLY
        },
    ] {
        assert_eq!(world.send(put(Some(settings), 0)), Err(RefusalKind::Invalid));
    }
    let unknown_namespace = PutSchedule {
        namespace: 9,
        generation: 0,
        settings: Some(HOURLY),
    };
    assert_eq!(
        world.send(Change::PutSchedule(unknown_namespace)),
        Err(RefusalKind::NotFound)
    );
}

#[test]
fn namespace_deletion_removes_its_schedule_and_frees_its_name() {
    let mut world = World::new(2);
    let name = || "blue".to_owned();
    let make = |world: &mut World| {
        let created = world.change(meta::Change::PutNamespace(meta::Namespace {
            name: name(),
            ..meta::Namespace::default()
        }));
        match created {
            CommandResult::Allocated(created) => created.id as u32,
            other => panic!("{other:?}"),
        }
    };
    let first = make(&mut world);
    let hourly = PutSchedule {
        namespace: first,
        generation: 0,
        settings: Some(HOURLY),
    };
    world.send(Change::PutSchedule(hourly)).expect("not refused");
    let delete = |name: String| meta::Change::DeleteNamespace(meta::DeleteNamespace { name });
    let deleted = world.change(delete(name()));
    assert!(matches!(deleted, CommandResult::Allocated(deleted) if deleted.id == u64::from(first)));
    assert_eq!(world.0.outcome.effects.len(), 2, "{:?}", world.0.outcome.effects);
    assert_eq!(schedules(&world.0.view).expect("readable"), vec![]);
    for (name, kind) in [
        (name(), RefusalKind::NotFound),
        ("default".to_owned(), RefusalKind::Invalid),
    ] {
        assert_eq!(refusal_of(&world.change(delete(name))), Some(kind));
    }
    assert!(make(&mut world) > first, "never reused");
}
