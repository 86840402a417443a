//! The step function: decides the next action for one instance.
//!
//! The agent can be killed at any point, and the response to a driver call can be lost. So the agent keeps no
//! plan. [`next`] is a pure function of the persisted assignment and the state that the driver reports, and
//! it is evaluated again after every step. Crash recovery needs no separate code path.
//!
//! ```text
//! unassigned:       running or finished -> Stop and forget;  absent -> Remove
//! should not run:   running -> Stop
//! should run:       older start running -> Stop;  older start finished, or absent -> Launch
//! ```
//!
//! A prepared sandbox counts as running, except that the assigned start is launched in it.
//!
//! Invariants, provided that drivers honor their contract:
//!
//! - No action is taken while the observed state is unknown.
//! - A start is launched only while no other start of the instance is running.
//! - Each start is launched at most once. A restart is a new start; see `attempts`.
//! - An instance's record is removed only after its driver has forgotten it.
//!
//! The property test in `tests` checks these under delayed assignments, lost responses and agent restarts.

use crate::service::Instance;
use crate::start::StartId;

/// The state of an instance as observed through its driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ObservedState {
    /// The driver has not been polled since the agent started or since a call to it failed.
    #[default]
    Unknown,
    /// The driver was never asked to start the instance, or has forgotten it.
    Absent,
    /// The sandbox of this start exists, and the start has not been launched.
    Prepared(StartId),
    /// This start is running.
    Running(StartId),
    /// The instance has exited or failed to start.
    Finished {
        /// The latest start.
        start: StartId,
        /// Whether it ever ran.
        has_run: bool,
        /// How it exited, or why it failed to start.
        text: String,
    },
    /// The agent or the driver rejected the launch for lack of resources.
    Rejected {
        /// The rejected start.
        start: StartId,
        /// The reason.
        text: String,
    },
}

impl ObservedState {
    /// Returns the latest start, if there is one.
    pub fn start(&self) -> Option<StartId> {
        match self {
            ObservedState::Unknown | ObservedState::Absent => None,
            ObservedState::Prepared(start)
            | ObservedState::Running(start)
            | ObservedState::Finished { start, .. }
            | ObservedState::Rejected { start, .. } => Some(*start),
        }
    }

    /// Applies what a driver lists. A start that ended without reaching the driver stays ended, although the
    /// driver still lists an earlier one or none.
    pub fn update(&mut self, listed: ObservedState) {
        let never_ran = matches!(
            self,
            ObservedState::Rejected { .. } | ObservedState::Finished { has_run: false, .. }
        );
        if !never_ran || listed.start() >= self.start() || matches!(listed, ObservedState::Running(_)) {
            *self = listed;
        }
    }
}

/// The next action for an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing to do: the instance is in its desired state, or more information is needed.
    Wait,
    /// Launch the assigned start.
    Launch,
    /// Stop the instance.
    Stop {
        /// Whether the driver should also delete its record of the instance.
        forget: bool,
    },
    /// Drop the instance's record and retain its data. No driver has it any longer.
    Remove,
}

/// Returns the step that moves an instance from its observed state towards its assignment.
pub fn next(instance: &Instance, observed: &ObservedState) -> Step {
    let Some(order) = &instance.assignment else {
        return match observed {
            ObservedState::Unknown => Step::Wait,
            ObservedState::Absent => Step::Remove,
            // After a rejected start, the driver may still have an earlier one.
            ObservedState::Prepared(_)
            | ObservedState::Running(_)
            | ObservedState::Finished { .. }
            | ObservedState::Rejected { .. } => Step::Stop { forget: true },
        };
    };
    let desired = StartId(instance.start);
    let driver = order.launch.as_ref().map_or("", |launch| &launch.driver);
    let driver_changed = !instance.driver.is_empty() && instance.driver != driver;
    match observed {
        ObservedState::Unknown => Step::Wait,
        // The driver has a newer start, so newer assignments were lost. The controller will resend them.
        _ if observed.start().is_some_and(|start| start > desired) => Step::Wait,
        ObservedState::Running(start) if *start == desired && order.runs => Step::Wait,
        ObservedState::Prepared(start) if *start == desired && order.runs => Step::Launch,
        ObservedState::Prepared(_) | ObservedState::Running(_) => Step::Stop { forget: false },
        _ if !order.runs => Step::Wait,
        // Never launch a start twice. If it finished or was rejected, the controller learns that from the
        // status report.
        _ if observed.start() == Some(desired) => Step::Wait,
        ObservedState::Finished { .. } | ObservedState::Rejected { .. } if driver_changed => {
            Step::Stop { forget: true }
        }
        ObservedState::Absent | ObservedState::Finished { .. } | ObservedState::Rejected { .. } => {
            Step::Launch
        }
    }
}

#[cfg(test)]
mod tests;
