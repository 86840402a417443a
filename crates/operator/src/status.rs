//! The status of a resource, with the conditions that `kubectl wait`, Argo CD and Flux read. This module is pure.

use holdfast_client::v1;
use serde::{Deserialize, Serialize};

/// How far a service is from its desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It has reached it.
    Converged,
    /// It is on its way.
    Converging(String),
    /// It will not reach it by itself.
    Failed(String),
}

/// The state of a resource, each with a reason in Kubernetes' style and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    Ready(String),
    Reconciling(&'static str, String),
    /// It needs an edit, or an operator.
    Stalled(&'static str, String),
    /// The controllers do not respond.
    Unknown(String),
}

impl State {
    pub fn reason(&self) -> &'static str {
        match self {
            State::Ready(_) => "Ready",
            State::Reconciling(reason, _) | State::Stalled(reason, _) => reason,
            State::Unknown(_) => "ControllersUnreachable",
        }
    }

    pub fn message(&self) -> &str {
        match self {
            State::Ready(text)
            | State::Reconciling(_, text)
            | State::Stalled(_, text)
            | State::Unknown(text) => text,
        }
    }

    /// The state of a service whose resource's generation has been applied.
    pub fn of(view: &v1::ServiceView, progress: Progress) -> State {
        let service = view.service.clone().unwrap_or_default();
        let status = service.status.clone().unwrap_or_default();
        let explained = |mut parts: Vec<String>| {
            let applied = service.managed_by.as_ref().map_or(0, |resource| resource.version);
            let departures = [
                (service.version != applied).then(|| {
                    format!(
                        "version {} has followed the resource's version {applied}",
                        service.version
                    )
                }),
                service
                    .scaled
                    .map(|instances| format!("scaled by hand to {instances}")),
                (service.desired() == v1::Desired::Paused).then(|| "paused".to_owned()),
                view.next_command().map(|command| format!("next: {command}")),
            ];
            parts.extend(departures.into_iter().flatten());
            parts.retain(|part| !part.is_empty());
            parts.join("; ")
        };
        let is_serving = matches!(status.health(), v1::Health::Ready | v1::Health::Idle)
            || status.phase() == v1::Phase::Stopped;
        let is_task = view.spec.as_ref().is_some_and(|spec| spec.task.is_some());
        match progress {
            Progress::Failed(reason) => State::Stalled("Failed", explained(vec![reason])),
            Progress::Converging(text) => State::Reconciling("Progressing", explained(vec![text])),
            Progress::Converged if view.has_waiting_canary() => {
                State::Reconciling("AwaitingApproval", explained(vec![status.reason]))
            }
            Progress::Converged if is_serving || is_task => State::Ready(explained(vec![status.reason])),
            Progress::Converged => State::Reconciling("Degraded", explained(vec![status.reason])),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: String,
    observed_generation: i64,
    last_transition_time: String,
}

/// A resource's `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub observed_generation: i64,
    /// `NAMESPACE/NAME` of the service, once the resource has managed it. If that service is gone, no other is created.
    pub service: String,
    /// The service's desired version.
    pub version: u64,
    pub health: String,
    /// The ready and the desired instances, such as `2/3`.
    pub ready: String,
    /// The CA with which clients verify the instances, in PEM. Empty if they have no certificates from it.
    pub ca: String,
    pub conditions: Vec<Condition>,
}

impl Status {
    /// Returns the reason and the message of the last state.
    pub fn state(&self) -> (&str, &str) {
        self.conditions
            .first()
            .map_or(("", ""), |ready| (&ready.reason, &ready.message))
    }

    /// Sets what is known of the service. Without a view, that is nothing.
    pub fn observe(&mut self, view: Option<&v1::ServiceView>) {
        let Some(view) = view else {
            (self.health, self.ready) = ("unknown".to_owned(), String::new());
            return;
        };
        let service = view.service.clone().unwrap_or_default();
        let status = service.status.unwrap_or_default();
        let ready = view
            .instances
            .iter()
            .filter(|instance| instance.state() == v1::InstanceState::InstanceReady);
        self.service = format!("{}/{}", view.namespace, view.name);
        self.version = service.version;
        self.ca.clone_from(&view.tls_ca);
        self.health = status
            .health()
            .as_str_name()
            .trim_start_matches("HEALTH_")
            .to_lowercase()
            .replace('_', " ");
        self.ready = format!("{}/{}", ready.count(), status.instances);
    }

    /// Sets the conditions. `now` is the time in RFC 3339.
    pub fn set_state(&mut self, state: &State, generation: i64, now: &str) {
        let values = [
            ("Ready", matches!(state, State::Ready(_))),
            ("Reconciling", matches!(state, State::Reconciling(..))),
            ("Stalled", matches!(state, State::Stalled(..))),
        ];
        let conditions = values.map(|(kind, holds)| {
            let status = match (state, holds) {
                (State::Unknown(_), _) => "Unknown",
                (_, true) => "True",
                (_, false) => "False",
            };
            let unchanged = self
                .conditions
                .iter()
                .find(|old| old.kind == kind && old.status == status);
            Condition {
                kind: kind.to_owned(),
                status: status.to_owned(),
                reason: state.reason().to_owned(),
                message: if holds || kind == "Ready" {
                    state.message()
                } else {
                    ""
                }
                .to_owned(),
                observed_generation: generation,
                last_transition_time: unchanged.map_or(now, |old| &old.last_transition_time).to_owned(),
            }
        });
        self.conditions = conditions.into();
        self.observed_generation = generation;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_state_writes_nothing_and_silence_is_unknown() {
        let mut status = Status::default();
        status.set_state(&State::Ready(String::new()), 1, "first");
        let before = status.clone();
        status.set_state(&State::Ready(String::new()), 1, "second");
        assert_eq!(status, before);
        status.set_state(&State::Unknown("no response".to_owned()), 1, "third");
        assert!(
            status
                .conditions
                .iter()
                .all(|condition| condition.status == "Unknown")
        );
        assert_eq!(status.state(), ("ControllersUnreachable", "no response"));
    }
}
