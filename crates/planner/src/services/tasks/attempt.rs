//! Follows the instance of one attempt to its end.

use service_machine::{Cause, Instance, InstanceIntent, InstanceState, MISSING_ON_HOST};

use crate::services::restarts::record_host_failure;
use crate::services::{Context, Draft, ProcessStatus, unknown};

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

/// Advances an attempt's instance, and with a reason in `stop` stops it. Returns its end once it has come.
pub(super) fn follow(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    id: u64,
    stop: Option<&str>,
) -> Option<End> {
    use InstanceState::*;
    let Some(instance) = draft.instances.get(&id).cloned() else {
        return Some(End::unknown("its instance has been removed"));
    };
    if draft.has_transitioned(id) {
        return None;
    }
    let stop = stop.or((instance.intent() != InstanceIntent::Same).then_some("stopped by an operator"));
    let report = context.input.reports.get(&id);
    let report = report.filter(|report| report.incarnation >= instance.incarnation);
    let process = report.map(|report| &report.process);
    match (instance.state(), process, stop) {
        (Offline | Failed, ..) => Some(End::stopped(&instance.text)),
        (Pending, _, None) => None,
        (Pending, _, Some(text)) => {
            let text = [text, &instance.text].join(if instance.text.is_empty() { "" } else { ": " });
            draft.transition(id, Offline, Cause::Requested, &text);
            Some(End::stopped(&text))
        }
        (Lost, ..) => follow_lost(context, draft, &instance, stop),
        (Terminating, None | Some(ProcessStatus::Running { .. }), _) => None,
        (Terminating, Some(_), _) => {
            draft.transition(id, Offline, Cause::Requested, &instance.text);
            Some(End::stopped(&instance.text))
        }
        (_, Some(ProcessStatus::Exited(text)), _) => {
            draft.edit(id, |exited| exited.has_run = true);
            draft.transition(id, Terminating, Cause::Exited, text);
            Some(End::exited(text))
        }
        (_, Some(ProcessStatus::LaunchFailed(text)), _) => {
            record_host_failure(context, draft, id);
            draft.transition(id, Terminating, Cause::Launch, text);
            Some(End::stopped(text))
        }
        (_, _, Some(text)) => {
            draft.transition(id, Terminating, Cause::Requested, text);
            None
        }
        (Provisioning | NotReady, Some(ProcessStatus::Running { .. }), None) => {
            draft.edit(id, |running| running.has_run = true);
            draft.transition(id, Ready, Cause::None, "");
            None
        }
        // The host has not launched it, so another can.
        (Provisioning | NotReady, Some(ProcessStatus::Rejected(text)), None) if !instance.has_run => {
            let start_ms = context
                .input
                .now_ms
                .saturating_add(context.spec.restarts.backoff_min_ms);
            draft.edit(id, |rejected| rejected.start_ms = start_ms);
            draft.transition(id, Pending, Cause::Launch, text);
            None
        }
        (_, Some(ProcessStatus::Stopped), None) if instance.has_run => {
            draft.transition(id, Terminating, Cause::Exited, MISSING_ON_HOST);
            Some(End::unknown(MISSING_ON_HOST))
        }
        _ => None,
    }
}

fn follow_lost(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    instance: &Instance,
    stop: Option<&str>,
) -> Option<End> {
    let id = instance.id;
    if context.is_reachable(instance.host) {
        match stop.or(instance.is_lost_while_stopping().then_some("stopped")) {
            Some(text) => draft.transition(id, InstanceState::Terminating, Cause::Requested, text),
            None => draft.transition(id, InstanceState::NotReady, Cause::None, ""),
        }
        return None;
    }
    let has_stopped = if context.launch_of(instance).on_disconnect.is_some() {
        !unknown::may_hold_lease(context, instance)
    } else {
        instance.intent() == InstanceIntent::Gone || !context.input.hosts.contains_key(&instance.host)
    };
    if has_stopped || stop.is_some() {
        // With this cause, a host that returns stops it, or does not start it.
        draft.edit(id, |lost| lost.set_cause(Cause::Requested));
    }
    has_stopped.then(|| End::unknown(&instance.text))
}
