//! Schedules, which run a handler periodically.
//!
//! A schedule is a timer of its entity whose payload is a [`Tick`]. The runtime handles that timer itself: in one commit it sets it
//! again, and adds the run as a second timer that is due at once. The application's code therefore cannot end the schedule by
//! failing. A tick waits in the mailbox behind the previous run, so runs never overlap, and missed ones become one.

use crate::client::{decode, encode};
use crate::entity::millis;
use crate::limits::{SCHEDULED_RUN, check_identifier};
use crate::router::check_payload;
use crate::v1::{self, EntityActionKind as Action};
use crate::{Effects, Error, ErrorKind, HandlerError};
use holdfast_cron::Zone;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::time::Duration;

/// The method of a schedule's timer.
pub(crate) const TICK: &str = "$schedule";
const MIN_INTERVAL_MS: u64 = 1000;
/// A tick that is later than this has presumably waited for the previous run.
const LATE_MS: u64 = 500;
/// How long it then leaves the entity to its callers, which runs without a gap would starve.
const PAUSE_MS: u64 = 1000;

/// When a handler runs; see [`Context::set_schedule`](crate::Context::set_schedule).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule(Rule);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Rule {
    Interval { every_ms: u64 },
    Cron { cron: String, zone: String },
}

/// The payload of a schedule's timer.
#[derive(Serialize, Deserialize)]
struct Tick {
    name: String,
    schedule: Schedule,
    method: String,
    argument: Box<RawValue>,
    /// The time of the next run, in milliseconds since the Unix epoch. The first tick only determines it.
    due_ms: Option<u64>,
    /// Whether it was late and has paused.
    has_paused: bool,
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

fn timer_name(schedule: &str) -> String {
    format!("{TICK}:{schedule}")
}

impl Schedule {
    /// Once per `interval`, which must be at least a second. The first run is one interval from now.
    pub fn every(interval: Duration) -> Schedule {
        Schedule(Rule::Interval {
            every_ms: millis(interval),
        })
    }

    /// At the times of an expression such as `0 9 * * 1-5`, in a zone such as `Europe/Berlin` or `UTC`.
    pub fn cron(expression: &str, zone: &str) -> Schedule {
        Schedule(Rule::Cron {
            cron: expression.to_owned(),
            zone: zone.to_owned(),
        })
    }

    /// Returns the time of the first run after `now_ms`. An interval keeps the phase of the run that was due at `last_ms`.
    fn next(&self, last_ms: u64, now_ms: u64) -> Result<u64, String> {
        match &self.0 {
            Rule::Interval {
                every_ms: ..MIN_INTERVAL_MS,
            } => Err("the interval must be at least a second".to_owned()),
            Rule::Interval { every_ms } => {
                // A timer can be a moment early by this host's clock. Any more means that the clock was set back.
                let last_ms = last_ms.min(now_ms + MIN_INTERVAL_MS);
                let missed = now_ms.saturating_sub(last_ms) / every_ms;
                Ok(last_ms.saturating_add((missed + 1).saturating_mul(*every_ms)))
            }
            Rule::Cron { cron, zone } => {
                let parsed = Zone::find(zone).and_then(|zone| holdfast_cron::Schedule::parse(cron, zone));
                let next_ms = parsed
                    .map_err(|error| error.to_string())?
                    .next_after(last_ms.max(now_ms));
                Ok(next_ms.unwrap_or(u64::MAX))
            }
        }
    }

    /// Returns the action that sets or replaces the schedule `name`.
    pub(crate) fn set(self, name: &str, method: &str, argument: &[u8]) -> Result<v1::EntityAction, Error> {
        check_identifier("a schedule's name", name).map_err(invalid)?;
        check_identifier("a method", method).map_err(invalid)?;
        self.next(0, 0)
            .map_err(|rule| invalid(format!("the schedule {name:?} is invalid: {rule}")))?;
        let tick = Tick {
            name: name.to_owned(),
            schedule: self,
            method: method.to_owned(),
            argument: decode("the argument", argument)?,
            due_ms: Some(u64::MAX),
            has_paused: false,
        };
        // No later tick is longer than that one.
        check_payload("the schedule with its argument", tick.timer(0)?.payload.len())?;
        Tick { due_ms: None, ..tick }.timer(0)
    }
}

impl Tick {
    fn timer(&self, delay_ms: u64) -> Result<v1::EntityAction, Error> {
        Ok(v1::EntityAction {
            timer: timer_name(&self.name),
            method: TICK.to_owned(),
            payload: encode("the schedule", self)?,
            delay_ms,
            ..Default::default()
        })
    }

    fn run(&self) -> v1::EntityAction {
        v1::EntityAction {
            timer: format!("{SCHEDULED_RUN}{}", self.name),
            method: self.method.clone(),
            payload: self.argument.get().into(),
            ..Default::default()
        }
    }
}

/// Returns the actions that remove the schedule `name` and a run that has not begun.
pub(crate) fn cancel(name: &str) -> [v1::EntityAction; 2] {
    [timer_name(name), format!("{SCHEDULED_RUN}{name}")].map(|timer| v1::EntityAction {
        kind: Action::ActionCancelTimer.into(),
        timer,
        ..Default::default()
    })
}

/// Whether an action is one of those that this module creates, which have reserved names.
pub(crate) fn is_own(action: &v1::EntityAction) -> bool {
    action.timer.starts_with(TICK) || action.timer.starts_with(SCHEDULED_RUN)
}

/// Handles a schedule's timer.
pub(crate) fn tick(payload: &[u8], now_ms: u64) -> Result<Effects, HandlerError> {
    let failed = |error: Error| HandlerError::Failed(error.message);
    let mut tick: Tick = decode("the schedule", payload).map_err(failed)?;
    let mut actions = Vec::new();
    let next_ms = match tick.due_ms {
        Some(due_ms) if now_ms < due_ms && matches!(tick.schedule.0, Rule::Cron { .. }) => Ok(due_ms),
        Some(due_ms) if now_ms.saturating_sub(due_ms) > LATE_MS && !tick.has_paused => {
            tick.has_paused = true;
            return Ok(Effects {
                actions: vec![tick.timer(PAUSE_MS).map_err(failed)?],
                ..Effects::default()
            });
        }
        Some(due_ms) => {
            actions.push(tick.run());
            tick.schedule.next(due_ms, now_ms)
        }
        None => tick.schedule.next(now_ms, now_ms),
    };
    let next_ms = next_ms.map_err(HandlerError::Failed)?;
    tick.due_ms = Some(next_ms);
    tick.has_paused = false;
    actions.push(tick.timer(next_ms.saturating_sub(now_ms)).map_err(failed)?);
    Ok(Effects {
        actions,
        ..Effects::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Ticks at each of the times, and returns whether that runs the handler, and the delay of the next tick.
    fn ticks<const N: usize>(schedule: Schedule, times_ms: [u64; N]) -> [(bool, u64); N] {
        let mut timer = schedule.set("report", "run", b"7").unwrap();
        times_ms.map(|now_ms| {
            let mut actions = tick(&timer.payload, now_ms).unwrap().actions;
            timer = actions.pop().unwrap();
            (actions.iter().any(|run| run.payload == b"7"), timer.delay_ms)
        })
    }

    #[test]
    fn an_interval_keeps_its_phase_and_makes_up_for_missed_runs_once() {
        assert_eq!(
            ticks(
                Schedule::every(Duration::from_secs(10)),
                [1000, 11_200, 20_990, 95_000, 96_000]
            ),
            [
                (false, 10_000),
                (true, 9800),
                (true, 10_010),
                (false, PAUSE_MS),
                (true, 5000)
            ]
        );
    }

    #[test]
    fn an_interval_continues_when_the_clock_is_set_back() {
        let [_, stepped] = ticks(Schedule::every(Duration::from_secs(10)), [HOUR_MS, 10_000]);
        assert_eq!(stepped, (true, 11_000));
    }

    #[test]
    fn a_cron_schedule_runs_once_at_its_time_and_never_before() {
        assert_eq!(
            ticks(
                Schedule::cron("0 9 * * *", "Asia/Tokyo"),
                [HOUR_MS, 24 * HOUR_MS - 5, 24 * HOUR_MS]
            ),
            [(false, 23 * HOUR_MS), (false, 5), (true, 24 * HOUR_MS)]
        );
    }

    #[test]
    fn an_invalid_schedule_is_refused_when_it_is_set() {
        for (schedule, cause) in [
            (Schedule::every(Duration::ZERO), "at least a second"),
            (Schedule::cron("0 25 * * *", "UTC"), "expected a cron expression"),
            (Schedule::cron("0 9 * * *", "Berlin"), "Europe/Berlin"),
        ] {
            let error = schedule.set("report", "run", b"null").unwrap_err();
            assert!(error.message.contains(cause), "{error}");
        }
    }
}
