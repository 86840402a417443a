//! Snapshot schedules. `planner` decides when a job is due; this module checks that the decision was based on
//! the current schedule.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::super::{CommandError, refusal, refusal_with_detail};
use super::JobsEdit;
use crate::outcome::{Allocated, CommandResult, Refusal, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::snapshot::{self as records, Begin, PutSchedule, Schedule, ScheduleSettings};
use crate::record::{Space, encode, meta};
use crate::view::ViewError;

const DAY_MINUTES: u32 = 24 * 60;

impl JobsEdit<'_, '_> {
    /// Returns the schedule that triggered a job, or `None` for a manual job.
    pub(super) fn schedule_due(&self, request: &Begin) -> Result<Option<Schedule>, CommandError> {
        self.check_namespace(request.namespace)?;
        if !request.cause().is_scheduled() {
            return Ok(None);
        }
        let schedule = self.schedule_at(request.namespace, request.generation)?;
        match schedule {
            Some(schedule) => Ok(Some(schedule)),
            None => Err(refusal(RefusalKind::NotFound, "there is no such snapshot schedule").into()),
        }
    }

    fn check_namespace(&self, namespace: u32) -> Result<(), CommandError> {
        if namespace != 0 && meta::namespace(&self.context.overlay, namespace)?.is_none() {
            return Err(refusal(
                RefusalKind::NotFound,
                format!("there is no namespace {namespace}"),
            )
            .into());
        }
        Ok(())
    }

    /// Reads a schedule and checks that it is at `generation`, unless that is 0.
    fn schedule_at(&self, namespace: u32, generation: u64) -> Result<Option<Schedule>, CommandError> {
        let schedule = records::schedule(&self.context.overlay, namespace)?;
        let current = schedule.as_ref().map_or(0, |schedule| schedule.generation);
        if generation != 0 && generation != current {
            let text = format!("the snapshot schedule is at generation {current}, not {generation}");
            return Err(refusal_with_detail(RefusalKind::Stale, text, current as i64).into());
        }
        Ok(schedule)
    }

    pub(super) fn put_schedule(&mut self, request: &PutSchedule) -> Result<CommandResult, CommandError> {
        self.check_namespace(request.namespace)?;
        let existing = self.schedule_at(request.namespace, request.generation)?;
        let mut generation = existing.as_ref().map_or(0, |schedule| schedule.generation);
        match (existing, request.settings) {
            (None, None) => {}
            (Some(_), None) => {
                self.remove(schedule_key(request.namespace))?;
                generation = self.counters.revision;
            }
            (Some(existing), Some(settings)) if existing.settings == settings => {}
            (existing, Some(settings)) => {
                check(&settings)?;
                let schedule = Schedule {
                    namespace: request.namespace,
                    settings,
                    ..existing.unwrap_or_default()
                };
                self.put_changed_schedule(schedule)?;
                generation = self.counters.revision;
            }
        }
        Ok(CommandResult::Allocated(Allocated {
            id: u64::from(request.namespace),
            generation,
        }))
    }

    /// Writes a schedule with a new generation. Using the snapshot revision ensures that it is never reused.
    pub(super) fn put_changed_schedule(&mut self, mut schedule: Schedule) -> Result<(), ViewError> {
        schedule.generation = self.counters.revision;
        self.put(schedule_key(schedule.namespace), encode(&schedule))
    }
}

fn schedule_key(namespace: u32) -> bytes::Bytes {
    key::number(Space::PARTITION, Kind::SnapshotSchedule, u64::from(namespace))
}

fn check(settings: &ScheduleSettings) -> Result<(), Refusal> {
    let shortest = limits::SNAPSHOT_INTERVAL_MIN_MS;
    let text = if settings.interval_ms != 0 && settings.interval_ms < shortest {
        format!(
            "a snapshot each {} ms, the shortest interval is {shortest} ms",
            settings.interval_ms
        )
    } else if settings.from_minute.max(settings.until_minute) >= DAY_MINUTES {
        format!("a day has {DAY_MINUTES} minutes, from 0 on")
    } else {
        return Ok(());
    };
    Err(refusal(RefusalKind::Invalid, text))
}
