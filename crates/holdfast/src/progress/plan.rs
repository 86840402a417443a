//! Progress of change plans, and what they are waiting for, on stderr.

use super::View;
use crate::failure::{Failure, Result};
use crate::output::one_line;
use holdfast_client::{Client, ErrorKind, ServiceName, v1};
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};

/// Time between requests for the state of plans.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a timer for polling, whose first tick is immediate.
pub fn ticks() -> Interval {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Polls plans for a command that is waiting for something else, and that must not fail because of them.
pub struct Poller<'a> {
    cluster: &'a Client,
    service: Option<&'a ServiceName>,
    ticks: Interval,
    /// False once the caller has turned out to lack the permission.
    is_available: bool,
}

impl<'a> Poller<'a> {
    /// Polls the plans of one service, or of all.
    pub fn new(cluster: &'a Client, service: Option<&'a ServiceName>) -> Poller<'a> {
        Poller {
            cluster,
            service,
            ticks: ticks(),
            is_available: true,
        }
    }

    /// Waits for the next tick, and returns the plans, or none if they cannot be read.
    pub async fn next(&mut self) -> Vec<v1::ChangePlan> {
        self.ticks.tick().await;
        if !self.is_available {
            return Vec::new();
        }
        self.cluster.changes(self.service).await.unwrap_or_else(|error| {
            self.is_available = !matches!(error.kind, ErrorKind::Denied | ErrorKind::Refused);
            Vec::new()
        })
    }
}

/// Shows each step of a task once. The display is cleared when it is dropped.
pub struct Reporter {
    view: View,
    last: Option<v1::Progress>,
}

impl Reporter {
    /// Creates the display for the task named `what`.
    pub fn new(what: &str) -> Reporter {
        Reporter {
            view: View::new(what),
            last: None,
        }
    }

    /// Shows a step, and returns whether it differs from the previous one.
    pub fn step(&mut self, mut step: v1::Progress) -> bool {
        step.text = one_line(&step.text);
        let is_new = self.last.as_ref() != Some(&step);
        if is_new {
            self.view.step(&step);
        }
        self.last = Some(step);
        is_new
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.view.end();
    }
}

/// Awaits `work`, or fails with `hint` on Ctrl-C.
pub async fn until_interrupted<T>(work: impl Future<Output = Result<T>>, hint: String) -> Result<T> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::unavailable("stopped watching").with_hint(hint)),
    }
}

/// The service of a plan.
pub fn service_of(plan: &v1::ChangePlan) -> ServiceName {
    ServiceName::new(&plan.namespace, &plan.service)
}

/// `plan 3 of cache is blocked: REASON`.
pub fn summary(plan: &v1::ChangePlan) -> String {
    let verb = match plan.state() {
        v1::ChangeState::Failed => "has",
        v1::ChangeState::Aborted | v1::ChangeState::Superseded => "was",
        _ => "is",
    };
    let head = format!("plan {} of {} {verb} {}", plan.id, service_of(plan), plan.state);
    match plan.reason.as_str() {
        "" => head,
        reason if reason == plan.state => head,
        reason => match reason.strip_prefix(&format!("{} by ", plan.state)) {
            Some(cause) => format!("{head} by {}", one_line(cause)),
            None => format!("{head}: {}", one_line(reason)),
        },
    }
}

/// Introduces the command that helps with a reason of this kind.
pub fn advice(kind: v1::ReasonKind, command: &str) -> String {
    if kind.needs_decision() {
        format!("continue with: {command}")
    } else {
        format!("for details: {command}")
    }
}

/// Says what an open plan is waiting for, and what to do about it. `None` while it is simply making progress.
pub fn obstacle(plan: &v1::ChangePlan) -> Option<String> {
    let is_waiting = plan.is_open() && (plan.state() != v1::ChangeState::Running || !plan.reason.is_empty());
    let next = plan
        .next_command()
        .map(|command| advice(plan.waits_for(), &command));
    let parts = [summary(plan)].into_iter().chain(next);
    is_waiting.then(|| parts.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacles_name_the_next_step() {
        use v1::ChangeState::{Blocked, Done, Running};
        use v1::ReasonKind::{Approval, SiteCutOff, Unspecified};
        for (state, kind, reason, remedy, expected) in [
            (Running, Unspecified, "", "", None),
            (Done, Unspecified, "all steps are done", "", None),
            (
                Blocked,
                Approval,
                "wave 2 is waiting",
                "holdfast change approve db 3",
                Some(
                    "plan 3 of db is blocked: wave 2 is waiting; continue with: holdfast change approve db 3",
                ),
            ),
            (
                Blocked,
                SiteCutOff,
                "a site\nis cut off",
                "holdfast site list",
                Some("plan 3 of db is blocked: a site is cut off; for details: holdfast site list"),
            ),
        ] {
            let plan = v1::ChangePlan {
                service: "db".to_owned(),
                id: 3,
                state: state.name().to_owned(),
                change_state: state.into(),
                reason: reason.to_owned(),
                reason_kind: kind.into(),
                remedy: remedy.to_owned(),
                ..Default::default()
            };
            assert_eq!(obstacle(&plan).as_deref(), expected);
        }
    }
}
