//! Commands that change a service's desired state: pause, resume, scale, promote, rollback, restart and delete.

use super::super::{Session, now_ms};
use super::show::{find, with_service_hint};
use crate::command::confirm::confirm;
use crate::command::entity::shards::{application_of, is_application};
use crate::command::force::Force;
use crate::failure::Result;
use crate::output::count;
use crate::progress::service::{Goal, follow};
use holdfast_client::{ServiceName, ignore_not_found, v1};
use serde::Serialize;
use std::str::FromStr;
use types::limits::SERVICE_INSTANCES;

/// The `--wait` flag.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Wait {
    /// Wait until the change is complete; Ctrl-C stops waiting but does not cancel it
    #[arg(long)]
    wait: bool,
}

impl Wait {
    /// With `--wait`, waits for the service to converge and describes its final state.
    pub async fn end(self, session: &Session, service: &ServiceName, goal: Goal) -> Result<Option<String>> {
        if !self.wait {
            return Ok(None);
        }
        let end = match ignore_not_found(session.cluster.watch_service(service).await)? {
            None => None,
            Some(stream) => follow(&session.cluster, service, stream, goal, now_ms).await?,
        };
        let Some(view) = end else {
            return Ok(Some("was deleted".to_owned()));
        };
        if view.has_waiting_canary() {
            return Ok(Some(format!(
                "has a canary that is ready; continue with `{}`, or abandon it with `holdfast service rollback {service}`",
                view.approval_command()
            )));
        }
        let status = view.service.as_ref().and_then(|service| service.status.as_ref());
        let text = match status {
            None => "was deleted".to_owned(),
            Some(status) if status.phase() == v1::Phase::Stopped => "has stopped".to_owned(),
            Some(_) if view.spec.as_ref().is_some_and(|spec| spec.task.is_some()) => {
                format!("is ready; start a run with: holdfast task run {service}")
            }
            Some(_) if view.waits_for() == v1::ReasonKind::NoInstances => {
                let next = view
                    .next_command()
                    .map(|command| format!("; try it with: {command}"));
                format!(
                    "is running with 0 instances, so the update is untested{}",
                    next.unwrap_or_default()
                )
            }
            Some(status) => format!("is running with {}", count(status.instances as usize, "instance")),
        };
        Ok(Some(text))
    }
}

/// An instance count, or `None` for `auto`, which follows the specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instances(pub Option<u32>);

impl FromStr for Instances {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Instances, String> {
        match (text, text.parse::<u32>()) {
            ("auto", _) => Ok(Instances(None)),
            (_, Ok(number)) if number > SERVICE_INSTANCES => {
                Err(format!("the maximum is {SERVICE_INSTANCES}"))
            }
            (_, Ok(number)) => Ok(Instances(Some(number))),
            (_, Err(_)) => Err("expected a number or `auto`".to_owned()),
        }
    }
}

/// The JSON output of a change.
#[derive(Serialize)]
pub struct Done<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    /// `paused`, `scaled`, …
    pub done: &'a str,
    /// The desired version after a rollback, or after resizing a component.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Absent after resizing a component.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
}

/// A requested change.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    Pause,
    Resume,
    Delete {
        yes: bool,
        take_over: bool,
    },
    Scale(Instances),
    /// The target version, or `None` for the last good version.
    Rollback(Option<u64>),
    Restart,
}

/// Submits the change and, with `--wait`, waits for it.
pub async fn run(
    session: &Session,
    service: &ServiceName,
    action: Action,
    wait: Wait,
    force: &Force,
) -> Result {
    if let Action::Delete { yes: false, .. } = action {
        let view = find(session, service).await?;
        let instances = count(view.instances.len(), "instance");
        let entities = match application_of(session, &view).await {
            Some(application) => format!(", as is the state of all its entities ({})", application.entities),
            None if is_application(&view) => ", as is the state of all its entities".to_owned(),
            None => String::new(),
        };
        confirm(
            &format!(
                "service {service} has {instances}, which will be deleted with their data; retained volumes are erased too{entities}"
            ),
            &service.name,
        )?;
    }
    let response = force.call(session, async |cluster| match action {
        Action::Pause => cluster.set_service_state(service, v1::Desired::Paused).await,
        Action::Resume => cluster.set_service_state(service, v1::Desired::Running).await,
        Action::Delete { take_over: true, .. } => cluster.delete_managed_service(service, None).await,
        Action::Delete { .. } => cluster.set_service_state(service, v1::Desired::Deleted).await,
        Action::Scale(Instances(instances)) => cluster.scale_service(service, instances).await,
        Action::Rollback(version) => cluster.rollback_service(service, version).await,
        Action::Restart => cluster.restart_service(service).await,
    });
    // If the service exists, a NotFound error refers to the version.
    let hint = format!("list versions with: holdfast service history {service}");
    let response = with_service_hint(session, service, response.await, hint).await?;
    let version = matches!(action, Action::Rollback(_)).then_some(response.id);
    let (done, message) = action.describe(response.id);
    let goal = Goal {
        revision: response.revision,
        version: version.unwrap_or(0),
    };
    let mut text = match wait.end(session, service, goal).await? {
        Some(end) => format!("service {service} {end}"),
        None => format!("service {service} {message}"),
    };
    if let Action::Rollback(Some(target)) = action
        && ![0, response.id].contains(&target)
    {
        text += &format!(
            "; version {} is version {target} with the secrets that have been rotated since",
            response.id
        );
    }
    let namespace = service.namespace.as_str();
    let name = service.name.as_str();
    let done = Done {
        namespace,
        name,
        done,
        version,
        revision: Some(response.revision),
    };
    session.output.done(&done, text)
}

/// Shows the plan of a rollback, or the refusal that it would get.
pub async fn preview_rollback(
    session: &Session,
    service: &ServiceName,
    version: Option<u64>,
    force: &Force,
) -> Result {
    let request = v1::PreviewChangeRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        rollback: Some(version.unwrap_or(0)),
        ..Default::default()
    };
    let plan = force.call(session, async |cluster| {
        cluster.preview_change(request.clone()).await
    });
    let hint = format!("list versions with: holdfast service history {service}");
    let plan = with_service_hint(session, service, plan.await, hint).await?;
    crate::command::change::show(session, &plan, false)
}

impl Action {
    /// Returns the value of the JSON key `done`, and the rest of a sentence that starts with the service's name.
    fn describe(self, version: u64) -> (&'static str, String) {
        let (word, message) = match self {
            Action::Pause => ("paused", "is stopping; its instances and data are kept"),
            Action::Resume => ("resumed", "is starting"),
            Action::Delete { .. } => ("deleted", "is being deleted, and its volumes are being erased"),
            Action::Restart => ("restarted", "is restarting all instances"),
            Action::Scale(Instances(None)) => ("scaled", "scales according to its specification again"),
            Action::Scale(Instances(Some(number))) => {
                return (
                    "scaled",
                    format!(
                        "is scaling to {}, overriding its specification",
                        count(number as usize, "instance")
                    ),
                );
            }
            Action::Rollback(_) => return ("rolled_back", format!("is rolling back to version {version}")),
        };
        (word, message.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_count_or_auto() {
        assert_eq!("3".parse(), Ok(Instances(Some(3))));
        assert_eq!("auto".parse(), Ok(Instances(None)));
        assert_eq!("4096".parse(), Ok(Instances(Some(SERVICE_INSTANCES))));
        for invalid in ["-1", "many", "4097"] {
            assert!(invalid.parse::<Instances>().is_err(), "{invalid}");
        }
    }
}
