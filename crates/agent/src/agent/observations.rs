//! What the drivers have said about each instance, and which steps are in flight. None of it is persisted.
//!
//! Drivers are polled for their instances, and a poll can race with a step. Polls and steps are therefore stamped
//! with the event loop's iteration, and a poll result is ignored for any instance whose step began or ended after
//! the poll was sent.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

use super::InstanceKey;
use crate::start::StartId;
use crate::step::{ObservedState, Step};

/// How long an instance drains before it can count as idle. Load balancers learn of the drain independently
/// of the agent, and may still be sending it requests.
const MIN_DRAIN: Duration = Duration::from_secs(1);

/// What is known about one instance.
#[derive(Default)]
pub struct Observation {
    pub state: ObservedState,
    /// Whether a step is in flight.
    pub is_busy: bool,
    /// The iteration in which the last step began or ended. Polls sent before this iteration are stale.
    changed_iteration: u64,
    /// The start that this agent process launched, as opposed to one inherited from an earlier process.
    pub launched: Option<StartId>,
    /// The start for which resources are reserved, until its launch has finished.
    pub admitted: Option<StartId>,
    pub draining_since: Option<Instant>,
    /// Whether the driver has found no connections on the port that is being drained.
    pub is_idle: bool,
    /// Set after a failed step. No step is attempted before this time.
    pub retry_at: Option<Instant>,
}

/// The observations of all instances. They are lent only for reading.
#[derive(Default)]
pub struct Observations {
    instances: BTreeMap<InstanceKey, Observation>,
    iteration: u64,
    /// The last iteration in which an instance or a volume was removed. Earlier polls may still list it.
    removed_iteration: u64,
}

impl Observations {
    /// Returns an instance's observation. Its state is unknown if nothing has been recorded.
    pub fn get(&self, key: InstanceKey) -> &Observation {
        static NOTHING: LazyLock<Observation> = LazyLock::new(Observation::default);
        self.instances.get(&key).unwrap_or(&NOTHING)
    }

    /// Begins the next iteration of the event loop, and returns its number.
    pub fn next_iteration(&mut self) -> u64 {
        self.iteration += 1;
        self.iteration
    }

    /// Returns whether a poll may have raced with one of an instance's steps.
    pub fn is_poll_stale(&self, key: InstanceKey, poll_iteration: u64) -> bool {
        let observation = self.get(key);
        observation.is_busy || observation.changed_iteration > poll_iteration
    }

    /// Returns whether a poll may list an instance or a volume that has been removed since.
    pub fn may_list_removed(&self, poll_iteration: u64) -> bool {
        self.removed_iteration > poll_iteration
    }

    /// Records that a driver no longer has an instance or a volume.
    pub fn record_removal(&mut self) {
        self.removed_iteration = self.iteration;
    }

    pub fn remove(&mut self, key: InstanceKey) {
        self.record_removal();
        self.instances.remove(&key);
    }

    /// Records what a poll that is not stale lists for an instance.
    pub fn record_listed(&mut self, key: InstanceKey, listed: ObservedState, is_idle: bool) {
        let observation = self.entry(key);
        observation.state.update(listed);
        observation.is_idle = is_idle;
    }

    /// Times the drain of a running instance. Returns its start once it has drained for long enough to be idle.
    pub fn track_drain(&mut self, key: InstanceKey, is_draining: bool) -> Option<StartId> {
        let observation = self.instances.get_mut(&key)?;
        match observation.state {
            ObservedState::Running(start) if is_draining => {
                let since = observation.draining_since.get_or_insert_with(Instant::now);
                (since.elapsed() >= MIN_DRAIN).then_some(start)
            }
            _ => {
                observation.draining_since = None;
                None
            }
        }
    }

    /// Records that resources are reserved for a start.
    pub fn admit(&mut self, key: InstanceKey, start: StartId) {
        let observation = self.entry(key);
        observation.admitted = Some(start);
        if observation.state == ObservedState::Unknown {
            // No driver has had the instance so far.
            observation.state = ObservedState::Absent;
        }
    }

    /// Releases what is reserved for an instance, unless a step is in flight.
    pub fn withdraw_admission(&mut self, key: InstanceKey) {
        if let Some(observation) = self.instances.get_mut(&key) {
            observation.admitted.take_if(|_| !observation.is_busy);
        }
    }

    /// Records the outcome of a start that never reaches its driver.
    pub fn deny(&mut self, key: InstanceKey, outcome: ObservedState) {
        let observation = self.entry(key);
        observation.admitted = None;
        observation.state = outcome;
    }

    pub fn begin_step(&mut self, key: InstanceKey) {
        let iteration = self.iteration;
        let observation = self.entry(key);
        observation.is_busy = true;
        observation.changed_iteration = iteration;
    }

    /// Records the state in which a step has left an instance. The next one waits for `delay`, if there is one.
    pub fn finish_step(
        &mut self,
        key: InstanceKey,
        step: Step,
        state: ObservedState,
        delay: Option<Duration>,
    ) {
        let iteration = self.iteration;
        let observation = self.entry(key);
        observation.is_busy = false;
        observation.changed_iteration = iteration;
        observation.admitted = None;
        observation.is_idle = false;
        if step == Step::Launch && !matches!(state, ObservedState::Prepared(_)) {
            observation.launched = state.start().or(observation.launched);
        }
        observation.state = state;
        if let Some(delay) = delay {
            observation.retry_at = Some(Instant::now() + delay);
        }
    }

    fn entry(&mut self, key: InstanceKey) -> &mut Observation {
        self.instances.entry(key).or_default()
    }
}
