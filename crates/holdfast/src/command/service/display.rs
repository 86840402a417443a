//! Status cells and hints shared by the service, instance, operation and job commands.

use crate::failure::Failure;
use crate::output::{Severity, Text, cell, count, word};
use holdfast_client::{ErrorKind, v1};

/// Converts an error, and attaches `advice` if it is NotFound.
pub fn missing(error: holdfast_client::Error, hint: impl Into<String>) -> Failure {
    let is_missing = error.kind == ErrorKind::NotFound;
    let failure = Failure::from(error);
    if is_missing {
        failure.with_hint(hint)
    } else {
        failure
    }
}

/// A cell that shows `-` in place of empty text.
pub fn or_dash(text: &str) -> Text {
    cell(if text.is_empty() { "-" } else { text })
}

/// `3 instances`, or `2 shards of 3 instances`.
pub fn component_size(component: &v1::Component) -> String {
    let scaling = component.spec.as_ref().and_then(|spec| spec.scaling.as_ref());
    let instances = count(scaling.map_or(1, |scaling| scaling.min) as usize, "instance");
    match component.shards {
        0 | 1 => instances,
        shards => format!("{shards} shards of {instances}"),
    }
}

/// The health of a service.
pub fn health(status: &v1::ServiceStatus) -> Text {
    let severity = match status.health() {
        v1::Health::Ready => Severity::Good,
        v1::Health::Degraded => Severity::Warn,
        v1::Health::NoneReady => Severity::Bad,
        v1::Health::Unknown | v1::Health::Idle => Severity::Plain,
    };
    Text::styled(word(status.health().as_str_name()), severity)
}

/// The state of an instance.
pub fn state(instance: &v1::Instance) -> Text {
    use v1::InstanceState::*;
    let severity = match instance.state() {
        InstanceReady => Severity::Good,
        InstanceNotReady | InstanceQuarantined | InstanceLost => Severity::Warn,
        InstanceFailed => Severity::Bad,
        InstancePending | InstanceProvisioning | InstanceStarting | InstanceDraining
        | InstanceTerminating | InstanceOffline => Severity::Plain,
    };
    let state = word(instance.state().as_str_name());
    match instance.state() {
        InstanceReady if instance.text == service_machine::PRIMARY_DOWN => {
            Text::styled("down", Severity::Bad)
        }
        InstanceReady if instance.presumed_ready => {
            Text::styled(format!("{state} (host unreachable)"), Severity::Warn)
        }
        _ if instance.presumed_ready => Text::styled(format!("{state} (may be serving)"), severity),
        _ => Text::styled(state, severity),
    }
}

/// The desired state of a service.
pub fn desired(service: &v1::Service) -> &'static str {
    match service.desired() {
        v1::Desired::Running => "running",
        v1::Desired::Paused => "paused",
        v1::Desired::Deleted => "deleted",
    }
}
