//! A handler's readings of the clock. Each is recorded like a read, with the next step, so a handler without steps stores nothing.

use super::Steps;
use crate::error::to_response;
use crate::request::payload_digest;
use crate::v1::{self, JournalStepKind as Kind};
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// The method under which a reading is recorded.
const NOW: &str = "$now";

/// This host's time, in milliseconds since the Unix epoch.
#[expect(
    clippy::disallowed_methods,
    reason = "simulated handlers neither read the clock nor have schedules"
)]
pub(crate) fn wall_ms() -> u64 {
    crate::entity::millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Returns the step for a reading. `key` tells it from the handler's others.
fn reading(entity: &str, key: &str, time_ms: u64) -> v1::JournalStep {
    v1::JournalStep {
        kind: Kind::JournalRead.into(),
        target: entity.to_owned(),
        method: NOW.to_owned(),
        digest: payload_digest(format!("{NOW} {key}").as_bytes()),
        request_id: key.to_owned(),
        result: Some(to_response(Ok(time_ms.to_string().into_bytes()))),
        ..Default::default()
    }
}

/// Returns the time in a step, if that is a reading.
pub(crate) fn time_of(step: &v1::JournalStep) -> Option<u64> {
    if step.method != NOW || step.kind() != Kind::JournalRead {
        return None;
    }
    serde_json::from_slice(&step.result.as_ref()?.payload).ok()
}

impl Steps {
    /// The time on a test kit's clock.
    pub(crate) fn virtual_ms(&self) -> Option<u64> {
        match self {
            Steps::Kit(run) => Some(run.wall_ms()),
            Steps::Cluster(..) | Steps::Rehearsal(_) | Steps::Unrecorded(_) => None,
        }
    }

    /// Returns the recorded time for `key`, or else records and returns `time_ms`.
    pub(crate) fn now(&self, entity: &str, key: &str, time_ms: u64) -> u64 {
        let asked = reading(entity, key, time_ms);
        let recorded = match self {
            Steps::Cluster(_, journal) => journal.observe(asked),
            Steps::Kit(run) => {
                run.observe(asked);
                None
            }
            Steps::Rehearsal(rehearsal) => rehearsal.claim(&asked),
            Steps::Unrecorded(_) => None,
        };
        recorded.as_ref().and_then(time_of).unwrap_or(time_ms)
    }

    /// The recorded times by their keys, for a program that cannot ask for each.
    pub(crate) fn times(&self) -> BTreeMap<String, u64> {
        match self {
            Steps::Cluster(_, journal) => journal.times(),
            Steps::Rehearsal(rehearsal) => rehearsal.times(),
            Steps::Kit(_) | Steps::Unrecorded(_) => BTreeMap::new(),
        }
    }
}
