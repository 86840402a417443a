//! Tasks: services whose instances are meant to exit. See
//! docs/design/tasks.md.
//!
//! A run is an [`Operation`] of its task, whose data is a [`Run`]. Each attempt is an instance of its own.

use chrono::TimeZone;
use chrono_tz::Tz;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use machine::record::encode;
use machine::validation::ValidationError;
use prost::Message;

use super::{Operation, ServiceRecords, Spec};

/// The [`Operation::kind`] of a run.
pub const RUN_OPERATION: &str = "run";

/// See `holdfast.v1.TaskPolicy`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskPolicy {
    #[prost(string, tag = "1")]
    pub schedule: String,
    #[prost(string, tag = "2")]
    pub time_zone: String,
    #[prost(uint32, tag = "3")]
    pub attempts: u32,
    #[prost(uint64, tag = "4")]
    pub timeout_ms: u64,
    #[prost(bool, tag = "5")]
    pub overlap: bool,
}

/// The progress of a run.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Run {
    /// The version of all its attempts; 0 before the first.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint32, tag = "2")]
    pub attempts: u32,
    /// The instance of the latest attempt.
    #[prost(uint64, tag = "3")]
    pub instance: u64,
    /// Whether that attempt has yet to end.
    #[prost(bool, tag = "4")]
    pub is_active: bool,
    /// Partition clock at which the attempt began if it is active, and otherwise at which it ended.
    #[prost(uint64, tag = "5")]
    pub since_ms: u64,
    /// Of the last attempt, if that has exited by itself.
    #[prost(int32, optional, tag = "6")]
    pub exit_status: Option<i32>,
    /// Whether the last attempt has stopped with an unknown result.
    #[prost(bool, tag = "7")]
    pub is_unknown: bool,
    /// The service's restore epoch when the run was committed; 0 if it had none yet.
    #[prost(uint64, tag = "8")]
    pub restore_epoch: u64,
}

/// See [`super::Change::StartRun`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct StartRun {
    #[prost(string, tag = "1")]
    pub token: String,
    /// What starts it, for display.
    #[prost(string, tag = "2")]
    pub trigger: String,
}

/// The run of [`Spec::before_update`] that a version has waited for.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Prerequisite {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    #[prost(bool, tag = "3")]
    pub failed: bool,
    #[prost(string, tag = "4")]
    pub text: String,
}

impl Run {
    /// The run that an operation stands for, if it is one.
    pub fn of(operation: &Operation) -> Option<Run> {
        Run::decode(&operation.data[..])
            .ok()
            .filter(|_| operation.kind == RUN_OPERATION)
    }
}

impl StartRun {
    /// The operation of the new run, without an id.
    pub fn operation(&self, restore_epoch: u64) -> Operation {
        Operation {
            kind: RUN_OPERATION.to_owned(),
            token: self.token.clone(),
            target: self.trigger.clone(),
            data: encode(&Run {
                restore_epoch,
                ..Run::default()
            }),
            ..Operation::default()
        }
    }
}

/// A parsed schedule.
pub struct Schedule {
    cron: Cron,
    zone: Tz,
}

impl TaskPolicy {
    /// Parses the schedule, if there is one. The state machine must not call this, because builds know different time zones.
    pub fn schedule(&self) -> Result<Option<Schedule>, ValidationError> {
        let invalid = |field: &str, text| ValidationError {
            field: format!("task.{field}"),
            text,
        };
        let zone = self.time_zone.parse().map_err(|_| {
            let text = format!("expected a name such as Europe/Berlin, got {:?}", self.time_zone);
            invalid("time_zone", text)
        })?;
        if self.schedule.is_empty() {
            return Ok(None);
        }
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let cron = parser.parse(&self.schedule).map_err(|error| {
            let text = format!("expected a cron expression such as \"30 2 * * *\": {error}");
            invalid("schedule", text)
        })?;
        let schedule = Schedule { cron, zone };
        match schedule.next_after(0) {
            Some(_) => Ok(Some(schedule)),
            None => Err(invalid("schedule", "matches no date".to_owned())),
        }
    }
}

impl Schedule {
    /// The first time after `wall_ms`. Both are in milliseconds since the Unix epoch.
    pub fn next_after(&self, wall_ms: u64) -> Option<u64> {
        let after = self.zone.timestamp_opt((wall_ms / 1000) as i64, 0).single()?;
        let next = self.cron.find_next_occurrence(&after, false).ok()?;
        next.timestamp_millis().try_into().ok()
    }
}

impl ServiceRecords {
    /// The task that must succeed before any instance gets the desired template. A return to an earlier version and the
    /// rotation of a secret need none.
    pub fn awaited_task(&self) -> Option<&str> {
        let spec = self.spec().filter(|spec| !spec.before_update.is_empty())?;
        let stable = self.service.status.last_good;
        let prerequisite = self.service.prerequisite.as_ref();
        let prepared = prerequisite.filter(|run| run.succeeded).map(|run| run.version);
        let is_same = |number| {
            let known = self.version(number);
            known.is_some_and(|known| unpinned(spec).has_template_of(&unpinned(&known.spec)))
        };
        let is_prepared = self.service.version <= stable || is_same(stable) || prepared.is_some_and(is_same);
        (!is_prepared).then_some(&spec.before_update)
    }
}

fn unpinned(spec: &Spec) -> Spec {
    let mut spec = spec.clone();
    spec.secrets_mut().for_each(|secret| secret.version = 0);
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(schedule: &str, time_zone: &str) -> TaskPolicy {
        TaskPolicy {
            schedule: schedule.to_owned(),
            time_zone: time_zone.to_owned(),
            ..TaskPolicy::default()
        }
    }

    #[test]
    fn nightly_run_happens_once_when_the_clocks_change() {
        let schedule = policy("30 2 * * *", "Europe/Berlin").schedule().unwrap().unwrap();
        for (first, expected) in [
            (
                "2027-03-27T12:00:00Z",
                ["2027-03-28 01:00:00 UTC", "2027-03-29 00:30:00 UTC"],
            ),
            (
                "2027-10-30T12:00:00Z",
                ["2027-10-31 00:30:00 UTC", "2027-11-01 01:30:00 UTC"],
            ),
        ] {
            let mut wall_ms = chrono::DateTime::parse_from_rfc3339(first)
                .unwrap()
                .timestamp_millis() as u64;
            let found = [(); 2].map(|()| {
                wall_ms = schedule.next_after(wall_ms + 500).unwrap();
                chrono::DateTime::from_timestamp_millis(wall_ms as i64)
                    .unwrap()
                    .to_string()
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn invalid_schedule_names_its_field() {
        for (schedule, zone, field) in [
            ("* * * * * *", "UTC", "task.schedule"),
            ("61 * * * *", "UTC", "task.schedule"),
            ("0 0 31 2 *", "UTC", "task.schedule"),
            ("@daily", "Berlin", "task.time_zone"),
        ] {
            assert_eq!(policy(schedule, zone).schedule().err().unwrap().field, field);
        }
        assert!(policy("@daily", "UTC").schedule().unwrap().is_some());
    }
}
