//! The status of an instance as reported to controllers.
//!
//! A state that is not yet known is omitted. Controllers wait for a missing status, whereas they would act on
//! a guess.

use std::collections::BTreeMap;

use proto::v1::{InstanceFact, ProcessState};

use crate::ports::join_address;
use crate::probe::Readiness;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;

/// Returns an instance's status, or `None` if it is not yet known. `ready` is the probe's verdict, once there
/// is one. `is_busy` says whether a call to the driver is in flight.
pub fn instance_status(
    id: u64,
    instance: &Instance,
    observed: &ObservedState,
    is_busy: bool,
    ready: Option<&Readiness>,
    address: &str,
) -> Option<InstanceFact> {
    let attempts = &instance.attempts;
    let (start, state, ready, text) = match (&instance.assignment, observed) {
        (_, ObservedState::Unknown) => return None,
        // An unassigned instance is reported until its driver has forgotten it.
        (None, observed) => {
            let runs = matches!(observed, ObservedState::Running(_));
            let state = if runs {
                ProcessState::ProcessRunning
            } else {
                ProcessState::ProcessStopped
            };
            let start = observed.start().unwrap_or(StartId(instance.start));
            (start, state, false, "")
        }
        (Some(order), observed) => {
            let expected = StartId(instance.start);
            let (state, ready, text) = match observed {
                _ if observed.start().is_some_and(|start| start > expected) => return None,
                ObservedState::Running(_) if !order.runs => (ProcessState::ProcessRunning, false, ""),
                // The call may be a launch.
                _ if !order.runs && is_busy => return None,
                _ if order.runs && attempts.is_pending() && *observed != ObservedState::Running(expected) => {
                    (ProcessState::ProcessRestarting, false, attempts.cause.as_str())
                }
                ObservedState::Prepared(_) => return None,
                _ if !order.runs => (ProcessState::ProcessStopped, false, ""),
                ObservedState::Running(start) if *start == expected => match ready? {
                    Ok(()) => (ProcessState::ProcessRunning, true, ""),
                    Err(reason) => (ProcessState::ProcessRunning, false, reason.as_str()),
                },
                ObservedState::Finished {
                    start,
                    has_run: ran,
                    text,
                } if *start == expected => {
                    if *ran {
                        (ProcessState::ProcessEnded, false, text.as_str())
                    } else {
                        (ProcessState::ProcessNotStarted, false, text.as_str())
                    }
                }
                ObservedState::Rejected { start, text } if *start == expected => {
                    (ProcessState::ProcessRefused, false, text.as_str())
                }
                ObservedState::Absent if attempts.is_final => {
                    (ProcessState::ProcessEnded, false, attempts.cause.as_str())
                }
                // The assigned start has not been launched yet.
                ObservedState::Unknown
                | ObservedState::Absent
                | ObservedState::Running(_)
                | ObservedState::Finished { .. }
                | ObservedState::Rejected { .. } => {
                    return None;
                }
            };
            (expected, state, ready, text)
        }
    };
    let should_run = instance.assignment.as_ref().is_some_and(|order| order.runs);
    Some(InstanceFact {
        instance: id,
        incarnation: start.incarnation(),
        state: state.into(),
        ready,
        text: text.to_owned(),
        addresses: addresses(&instance.ports, address),
        failures: attempts.failures_wall_ms.len() as u32,
        launch_failed: state == ProcessState::ProcessRestarting && attempts.launch_failed,
        stopping: state == ProcessState::ProcessRunning && !should_run,
        ..InstanceFact::default()
    })
}

/// Returns an instance's addresses by port name. It has none while its sandbox has no address.
pub fn addresses(ports: &BTreeMap<String, u32>, host: &str) -> BTreeMap<String, String> {
    let each = ports.iter().filter(|_| !host.is_empty());
    each.map(|(name, port)| (name.clone(), join_address(host, *port)))
        .collect()
}

#[cfg(test)]
mod tests;
