//! Follows the instance of one attempt to its end.

use service_machine::{Cause, Instance, InstanceIntent, InstanceState, MISSING_ON_HOST};

use crate::services::decision::{Decision, Field};
use crate::services::restarts::record_host_failure;
use crate::services::{Context, Draft, ProcessStatus, observe, unknown};

/// How an attempt has ended. Its process has stopped.
pub(super) struct End {
    pub(super) text: String,
    /// `None` unless the program has exited by itself.
    pub(super) exit_status: Option<i32>,
    /// Whether it may have succeeded unseen.
    pub(super) is_unknown: bool,
}

impl End {
    pub(super) fn stopped(text: &str) -> End {
        End {
            text: text.to_owned(),
            exit_status: None,
            is_unknown: false,
        }
    }

    fn unknown(text: &str) -> End {
        End {
            is_unknown: true,
            ..End::stopped(text)
        }
    }

    /// Reads a driver's description of an exit. See `holdfast.driver.v1.Process.text`.
    fn exited(text: &str) -> End {
        let status = text.strip_prefix("exit status: ");
        let status = status.and_then(|rest| rest.split([';', ' ', ':']).next()?.parse().ok());
        End {
            exit_status: status,
            is_unknown: text.starts_with("exit status unknown"),
            ..End::stopped(text)
        }
    }
}

/// What a pass makes of an attempt.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) decisions: Vec<Decision>,
    /// `None` while it goes on.
    pub(super) end: Option<End>,
}

impl Progress {
    fn continued(decisions: impl Into<Vec<Decision>>) -> Progress {
        Progress {
            decisions: decisions.into(),
            end: None,
        }
    }

    pub(super) fn ended(end: End, decisions: impl Into<Vec<Decision>>) -> Progress {
        Progress {
            decisions: decisions.into(),
            end: Some(end),
        }
    }
}

/// Advances an attempt's instance, and with a reason in `stop` stops it.
pub(super) fn follow(context: &Context<'_>, draft: &Draft<'_>, id: u64, stop: Option<&str>) -> Progress {
    use InstanceState::*;
    let Some(instance) = draft.instances.get(&id) else {
        return Progress::ended(End::unknown("its instance has been removed"), []);
    };
    if draft.has_transitioned(id) {
        return Progress::default();
    }
    let stop = stop.or((instance.intent() != InstanceIntent::Same).then_some("stopped by an operator"));
    let report = context.input.reports.get(&id);
    let report = report.filter(|report| report.incarnation >= instance.incarnation);
    let process = report.map(|report| &report.process);
    let enter = |state, cause, text: &str| Decision::transition(id, state, cause, text);
    let has_run = Decision::Set(id, Field::HasRun);
    match (instance.state(), process, stop) {
        (Offline | Failed, ..) => Progress::ended(End::stopped(&instance.text), []),
        (Pending, _, None) => Progress::default(),
        (Pending, _, Some(text)) => {
            let text = [text, &instance.text].join(if instance.text.is_empty() { "" } else { ": " });
            Progress::ended(End::stopped(&text), [enter(Offline, Cause::Requested, &text)])
        }
        (Lost, ..) => follow_lost(context, instance, stop),
        (Terminating, None | Some(ProcessStatus::Running { .. }), _) => Progress::default(),
        (Terminating, Some(_), _) => Progress::ended(
            End::stopped(&instance.text),
            [enter(Offline, Cause::Requested, &instance.text)],
        ),
        (_, Some(ProcessStatus::Exited(text)), _) => Progress::ended(
            End::exited(text),
            [has_run, enter(Terminating, Cause::Exited, text)],
        ),
        (_, Some(ProcessStatus::LaunchFailed(text)), _) => {
            let failure = record_host_failure(context, draft, instance);
            Progress::ended(
                End::stopped(text),
                [failure, enter(Terminating, Cause::Launch, text)],
            )
        }
        (_, _, Some(text)) => Progress::continued([enter(Terminating, Cause::Requested, text)]),
        (Provisioning | NotReady, Some(ProcessStatus::Running { .. }), None) => {
            Progress::continued([has_run, enter(Ready, Cause::None, "")])
        }
        // The host has not launched it, so another can.
        (Provisioning | NotReady, Some(ProcessStatus::Rejected(text)), None) if !instance.has_run => {
            Progress::continued(observe::retry_launch(context, id, text))
        }
        (_, Some(ProcessStatus::Stopped), None) if instance.has_run => Progress::ended(
            End::unknown(MISSING_ON_HOST),
            [enter(Terminating, Cause::Exited, MISSING_ON_HOST)],
        ),
        _ => Progress::default(),
    }
}

fn follow_lost(context: &Context<'_>, instance: &Instance, stop: Option<&str>) -> Progress {
    let id = instance.id;
    if context.is_reachable(instance.host) {
        return Progress::continued([
            match stop.or(instance.is_lost_while_stopping().then_some("stopped")) {
                Some(text) => Decision::transition(id, InstanceState::Terminating, Cause::Requested, text),
                None => Decision::transition(id, InstanceState::NotReady, Cause::None, ""),
            },
        ]);
    }
    let has_stopped = if context.launch_of(instance).on_disconnect.is_some() {
        !unknown::may_hold_lease(context, instance)
    } else {
        instance.intent() == InstanceIntent::Gone || !context.input.hosts.contains_key(&instance.host)
    };
    // With this cause, a host that returns stops it, or does not start it.
    let cause = (has_stopped || stop.is_some()).then_some(Decision::Set(id, Field::Cause(Cause::Requested)));
    Progress {
        decisions: Vec::from_iter(cause),
        end: has_stopped.then(|| End::unknown(&instance.text)),
    }
}
