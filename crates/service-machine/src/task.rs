//! Tasks: services whose instances are meant to exit. See
//! docs/design/tasks.md.
//!
//! A run is an [`Operation`] of its task, whose data is a [`Run`]. Each attempt is an instance of its own.

use holdfast_cron::{Schedule, Zone};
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

impl TaskPolicy {
    /// Parses the schedule, if there is one. The state machine must not call this, because hosts know different time zones.
    pub fn schedule(&self) -> Result<Option<Schedule>, ValidationError> {
        let invalid = |field: &str, error: holdfast_cron::Error| ValidationError {
            field: format!("task.{field}"),
            text: error.to_string(),
        };
        let zone = Zone::find(&self.time_zone).map_err(|error| invalid("time_zone", error))?;
        if self.schedule.is_empty() {
            return Ok(None);
        }
        let schedule = Schedule::parse(&self.schedule, zone).map_err(|error| invalid("schedule", error))?;
        Ok(Some(schedule))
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
