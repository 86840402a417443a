//! Progress of a service towards its desired state, on stderr.

use super::plan::{self, Poller, Reporter};
use crate::failure::{Failure, Result};
use crate::output::word;
use futures::stream::{StreamExt, unfold};
use holdfast_client::{Client, ServiceName, ServiceStream, ignore_not_found, v1};
use std::pin::pin;

/// A wait ends once an instance without a limit on restarts has more recent failures than this.
const CRASH_LOOP_FAILURES: usize = 5;

/// The change to wait for. Status from before this change is ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Goal {
    /// The service's revision after the change.
    pub revision: i64,
    /// The version to wait for. 0 accepts any desired version.
    pub version: u64,
}

/// Whether a service has reached its desired state.
#[derive(Clone, Debug, PartialEq)]
pub enum Convergence {
    /// It is still converging.
    Converging(v1::Progress),
    /// It has reached the desired state, or a canary that only an operator can approve.
    Converged,
    /// The awaited version is no longer the desired one, for this reason.
    Replaced(String),
    /// It will not converge without intervention, for this reason.
    Failed(String),
}

/// Follows a service until it converges and returns its state, or `None` if it was deleted. It also reports what the
/// service's change plans are waiting for. Ctrl-C stops watching but does not cancel the change.
pub async fn follow(
    cluster: &Client,
    service: &ServiceName,
    stream: ServiceStream,
    goal: Goal,
    wall_ms: impl Fn() -> u64,
) -> Result<Option<v1::ServiceView>> {
    let mut reporter = Reporter::new(&format!("service {service}"));
    let mut stop = pin!(tokio::signal::ctrl_c());
    // As streams, the requests in flight survive the other branches of `select!`.
    let mut views = pin!(unfold(stream, |mut stream| async {
        Some((stream.next().await, stream))
    }));
    let poller = Poller::new(cluster, Some(service));
    let mut polls = pin!(unfold(poller, |mut poller| async {
        Some((poller.next().await, poller))
    }));
    let mut view = None;
    let mut plans = Plans::default();
    loop {
        tokio::select! {
            Some(next) = views.next() => match ignore_not_found(next)?.flatten() {
                Some(next) => view = Some(next),
                None => return Ok(None),
            },
            Some(next) = polls.next() => plans.update(next),
            _ = &mut stop => {
                return Err(Failure::unavailable(format!("stopped watching service {service}"))
                    .with_hint(format!("the change continues; follow it with: holdfast service watch {service}")));
            }
        }
        let Some(view) = &view else { continue };
        let state = convergence(view, goal, wall_ms());
        // An aborted restart looks complete, and a version may fail, before the next poll.
        let needs_plans = match state {
            Convergence::Converged => plans.watched.iter().any(v1::ChangePlan::is_open),
            Convergence::Replaced(_) => true,
            Convergence::Converging(_) | Convergence::Failed(_) => false,
        };
        if needs_plans {
            plans.update(cluster.changes(Some(service)).await.unwrap_or_default());
        }
        match plans.explain(state, view, goal) {
            Convergence::Converging(step) => {
                reporter.step(step);
            }
            Convergence::Converged => return Ok(Some(view.clone())),
            Convergence::Replaced(reason) | Convergence::Failed(reason) => {
                let next = view.next_command().map(|command| format!("next: {command}; "));
                let next = next.unwrap_or_default();
                return Err(Failure::failed(format!("service {service}: {reason}"))
                    .with_hint(format!("{next}for details: holdfast service describe {service}")));
            }
        }
    }
}

/// What is known about a service's change plans during a wait.
#[derive(Default)]
struct Plans {
    /// Those that have been open during the wait.
    watched: Vec<v1::ChangePlan>,
    /// The latest list, with those that ended before they were seen.
    listed: Vec<v1::ChangePlan>,
}

impl Plans {
    fn update(&mut self, plans: Vec<v1::ChangePlan>) {
        let is_watched =
            |new: &&v1::ChangePlan| new.is_open() || self.watched.iter().any(|old| old.id == new.id);
        let watched: Vec<_> = plans.iter().filter(is_watched).cloned().collect();
        if !watched.is_empty() {
            self.watched = watched;
        }
        if !plans.is_empty() {
            self.listed = plans;
        }
    }

    /// Adds what the plans are waiting for. An aborted restart ends the wait, because it leaves instances as they are.
    fn explain(&self, convergence: Convergence, view: &v1::ServiceView, goal: Goal) -> Convergence {
        let is_aborted = |plan: &&v1::ChangePlan| {
            let only_moves = matches!(plan.kind(), v1::ChangeKind::Drain | v1::ChangeKind::Rebalance);
            plan.state() == v1::ChangeState::Aborted && !only_moves
        };
        let mut step = match (convergence, self.watched.iter().find(is_aborted)) {
            (Convergence::Replaced(reason), _) => {
                return Convergence::Replaced(self.fate(view, goal.version).unwrap_or(reason));
            }
            (Convergence::Failed(reason), _) => return Convergence::Failed(reason),
            (_, Some(aborted)) => return Convergence::Failed(plan::summary(aborted)),
            (Convergence::Converged, None) => return Convergence::Converged,
            (Convergence::Converging(step), None) => step,
        };
        let status = view.service.as_ref().and_then(|service| service.status.as_ref());
        let reason = status.map_or("", |status| status.reason.as_str());
        if let Some(head) = step.text.strip_suffix(&format!("; {reason}")) {
            let own = reason
                .split("; ")
                .filter(|part| !self.repeats(view.waits_for(), part));
            step.text = [head].into_iter().chain(own).collect::<Vec<_>>().join("; ");
        }
        for obstacle in self.watched.iter().filter_map(plan::obstacle) {
            step.text = format!("{}; {obstacle}", step.text);
        }
        let has_advice = self.watched.iter().any(|plan| plan.next_command().is_some());
        if let Some(command) = view.next_command().filter(|_| !has_advice) {
            step.text = format!("{}; {}", step.text, plan::advice(view.waits_for(), &command));
        }
        Convergence::Converging(step)
    }

    /// Whether a plan's obstacle says the same as a part of the service's reason, which is of this kind.
    fn repeats(&self, kind: v1::ReasonKind, part: &str) -> bool {
        // Plans are polled, so theirs may be an earlier wording of an error that changes with each attempt.
        let is_volatile = matches!(
            kind,
            v1::ReasonKind::HookFailing | v1::ReasonKind::InstanceUnready
        );
        let mut waiting = self.watched.iter().filter(|plan| plan::obstacle(plan).is_some());
        waiting.any(|plan| {
            (is_volatile && plan.waits_for() == kind) || plan.reason.split("; ").any(|other| other == part)
        })
    }

    /// Says what became of the version `awaited` if the desired one is higher. A rollback keeps the current settings,
    /// so it may add a version. The status shows that only until the rollback is complete, but the plan records it.
    fn fate(&self, view: &v1::ServiceView, awaited: u64) -> Option<String> {
        let desired = view.service.as_ref()?.version;
        if desired < awaited {
            return None;
        }
        let own = self
            .listed
            .iter()
            .filter(|plan| plan.version == awaited && !plan.rollback);
        let plan = own.max_by_key(|plan| plan.id)?;
        match plan.state() {
            v1::ChangeState::Failed => Some(rolled_back(awaited, desired, &plan.reason)),
            v1::ChangeState::Aborted => Some(plan::summary(plan)),
            v1::ChangeState::Superseded => Some(superseded(awaited, desired)),
            _ => None,
        }
    }
}

/// Compares a service's reported state with the goal.
pub fn convergence(view: &v1::ServiceView, goal: Goal, wall_ms: u64) -> Convergence {
    let service = view.service.clone().unwrap_or_default();
    let status = service.status.clone().unwrap_or_default();
    let spec = view.spec.as_ref().map(spec::to_machine);
    let is_observed =
        view.revision >= goal.revision && service.last.is_some_and(|last| last.version >= goal.version);
    let is_downtime = spec.as_ref().is_some_and(|spec| spec.in_downtime(wall_ms));
    let is_stopped = service.desired() == v1::Desired::Paused || is_downtime;
    let converging = |done: usize, total: usize, counts: &str| {
        let phase = format!("{counts}{}", word(status.phase().as_str_name()));
        let text = match status.reason.as_str() {
            "" => phase,
            reason => format!("{phase}; {reason}"),
        };
        Convergence::Converging(v1::Progress {
            done: done as u32,
            total: total as u32,
            text,
        })
    };
    if is_observed && goal.version != 0 && service.version != goal.version {
        let is_rollback = service.version < goal.version
            || status.rollout.is_some_and(|rollout| rollout.back)
            || view.waits_for() == v1::ReasonKind::RollingBack;
        return Convergence::Replaced(if is_rollback {
            rolled_back(goal.version, service.version, &status.reason)
        } else {
            superseded(goal.version, service.version)
        });
    }
    let is_awaited = goal.version != 0 && status.rollout.is_some_and(|rollout| rollout.to == goal.version);
    if is_observed && is_awaited && view.waits_for() == v1::ReasonKind::RollbackHeld {
        return Convergence::Failed(status.reason.clone());
    }
    let placed = view.instances.iter().filter(|instance| is_active(instance));
    let (current, old): (Vec<_>, Vec<_>) = placed
        .partition(|instance| instance.version == service.version && instance.restarts == service.restarts);
    if service.desired() == v1::Desired::Deleted {
        return converging(0, view.instances.len(), "");
    }
    if is_stopped {
        return if is_observed && status.phase() == v1::Phase::Stopped {
            Convergence::Converged
        } else {
            converging(0, view.instances.len(), "")
        };
    }
    if is_observed && spec.as_ref().is_some_and(|spec| spec.task.is_some()) {
        return Convergence::Converged;
    }
    if is_observed && let Some(reason) = failure(view, spec.as_ref(), &current) {
        return Convergence::Failed(reason);
    }
    let is_done = |instance: &&&v1::Instance| match instance.wish() {
        v1::Wish::Offline => instance.state() == v1::InstanceState::InstanceOffline,
        v1::Wish::Same | v1::Wish::Gone => instance.state() == v1::InstanceState::InstanceReady,
    };
    let done = current.iter().filter(is_done).count();
    let desired = service
        .scaled
        .unwrap_or_else(|| desired_count(view.spec.as_ref(), status.instances, wall_ms))
        as usize;
    let is_stable = status.rollout.is_none() && status.phase() == v1::Phase::Running && old.is_empty();
    let is_stopping = |instance: &v1::Instance| {
        matches!(
            instance.state(),
            v1::InstanceState::InstanceDraining | v1::InstanceState::InstanceTerminating
        )
    };
    let is_complete =
        is_stable && done == desired && current.len() == desired && !view.instances.iter().any(is_stopping);
    if is_observed && (is_complete || view.has_waiting_canary()) {
        Convergence::Converged
    } else {
        // Old instances that still serve count as ready, but not as updated.
        let counts = format!("updated, {}/{desired} ready; ", ready_count(view));
        converging(current.len().min(desired), desired, &counts)
    }
}

/// Why the desired version, which the `current` instances have, will not become ready by itself.
fn failure(
    view: &v1::ServiceView,
    spec: Option<&service_machine::Spec>,
    current: &[&v1::Instance],
) -> Option<String> {
    let service = view.service.as_ref()?;
    let prerequisite = service.prerequisite.as_ref();
    if prerequisite.is_some_and(|run| run.failed && run.version == service.version)
        && view.waits_for() == v1::ReasonKind::Prerequisite
    {
        return Some(service.status.as_ref()?.reason.clone());
    }
    let failed = current
        .iter()
        .find(|instance| instance.state() == v1::InstanceState::InstanceFailed);
    if let Some(failed) = failed {
        return Some(format!(
            "instance {} failed permanently: {}",
            failed.id, failed.text
        ));
    }
    let looping = current.iter().find(|instance| {
        let part = spec.and_then(|spec| spec.part(&instance.component));
        instance.failures_ms.len() > CRASH_LOOP_FAILURES
            && !matches!(instance.cause(), v1::Cause::None | v1::Cause::Wanted)
            && part.is_some_and(|part| part.restarts.max() == service_machine::defaults::UNLIMITED_RESTARTS)
    })?;
    Some(format!(
        "instance {} keeps failing, and is still being restarted: {}",
        looping.id, looping.text
    ))
}

/// The number of instances that the specification calls for. The `reported` number lags behind a change that
/// was just applied, and behind a schedule window that just began.
fn desired_count(spec: Option<&v1::Spec>, reported: u32, wall_ms: u64) -> u32 {
    match spec.map(spec::to_machine) {
        None => reported,
        Some(spec) if spec.components.is_empty() => {
            let (min, max) = spec.bounds(wall_ms);
            reported.max(min).min(max)
        }
        Some(spec) => spec
            .components
            .iter()
            .map(|component| component.shards * component.spec.scaling.min)
            .sum(),
    }
}

/// The number of ready instances, of any version.
pub fn ready_count(view: &v1::ServiceView) -> usize {
    let is_ready = |instance: &&v1::Instance| instance.state() == v1::InstanceState::InstanceReady;
    view.instances.iter().filter(is_ready).count()
}

fn rolled_back(awaited: u64, desired: u64, reason: &str) -> String {
    if reason.is_empty() {
        return format!("version {awaited} was rolled back to version {desired}");
    }
    let prefix = format!("version {awaited} failed; rolled back to version ");
    // The reason names the stable version, which need not be the desired one.
    let stable = reason
        .strip_prefix(&prefix)
        .and_then(|rest| rest.split(' ').next());
    match stable {
        Some(stable) if stable == desired.to_string() => reason.to_owned(),
        Some(_) => format!("{reason}; with the newer settings, that is version {desired}"),
        None => format!("{prefix}{desired}: {reason}"),
    }
}

fn superseded(awaited: u64, desired: u64) -> String {
    format!("version {awaited} was superseded by version {desired}")
}

/// Whether an instance counts towards the desired number, by the same rule as the controllers use.
fn is_active(instance: &v1::Instance) -> bool {
    use v1::InstanceState::{InstanceLost, InstanceQuarantined};
    instance.wish() != v1::Wish::Gone && !matches!(instance.state(), InstanceLost | InstanceQuarantined)
}

#[cfg(test)]
mod tests;
