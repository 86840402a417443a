//! Restarts the controllers after a change of their StatefulSet, one at a time and only while the cluster can spare one.
//!
//! No controller is ready without a quorum, so their Pods must start in parallel. With that policy, Kubernetes' own rolling update
//! deletes a healthy Pod while another is down. The StatefulSet therefore replaces only the Pods that are deleted here.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, Resource, ResourceExt};
use kubernetes::api::request;

use super::{Controllers, Maintainer, Result};

/// How long every controller must have been ready before a ready one is restarted.
const MIN_READY: Duration = Duration::from_secs(10);
/// How long every controller must have run before one is restarted that runs but is not ready. It may still vote.
const MIN_RUNNING: Duration = Duration::from_secs(60);

/// A controller's Pod.
#[derive(Clone, Debug, Default)]
pub struct Controller {
    name: String,
    uid: Option<String>,
    is_outdated: bool,
    is_terminating: bool,
    /// `None` if its container is not running.
    running_for: Option<Duration>,
    pub ready_for: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Done,
    Wait(String),
    /// The Pod with this index is of no use to the cluster.
    Restart(usize),
    RestartIfHealthy(usize),
}

fn next_step(replicas: usize, pods: &[Controller]) -> Step {
    let outdated = |is_candidate: &dyn Fn(&Controller) -> bool| {
        pods.iter()
            .rposition(|pod| pod.is_outdated && !pod.is_terminating && is_candidate(pod))
    };
    let Some(last) = outdated(&|_| true) else {
        return Step::Done;
    };
    if let Some(stopped) = outdated(&|pod| pod.running_for.is_none()) {
        return Step::Restart(stopped);
    }
    let waiting = |has_settled: &dyn Fn(&Controller) -> bool, state: &str| {
        let unsettled = pods.iter().find(|pod| pod.is_terminating || !has_settled(pod));
        let missing = (pods.len() < replicas).then_some("a missing Pod");
        let name = unsettled.map(|pod| pod.name.as_str()).or(missing)?;
        Some(Step::Wait(format!("waiting for {name} to {state}")))
    };
    match outdated(&|pod| pod.ready_for.is_none()) {
        Some(unready) => waiting(&|pod| pod.running_for >= Some(MIN_RUNNING), "keep running")
            .unwrap_or(Step::Restart(unready)),
        None => waiting(&|pod| pod.ready_for >= Some(MIN_READY), "be ready")
            .unwrap_or(Step::RestartIfHealthy(last)),
    }
}

impl Maintainer {
    pub(super) async fn observe_controllers(
        &self,
        controllers: &Controllers,
    ) -> Result<(StatefulSet, Vec<Controller>)> {
        let name = &controllers.stateful_set;
        let sets = Api::<StatefulSet>::namespaced(self.client.clone(), &self.installation.namespace);
        let set = request(&format!("read StatefulSet {name}"), || sets.get(name)).await?;
        let labels = set
            .spec
            .iter()
            .flat_map(|spec| spec.selector.match_labels.iter().flatten());
        let selector: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        let api = self.pods();
        let selected = ListParams::default().labels(&selector.join(","));
        let pods = request("list the controllers' Pods", || api.list(&selected)).await?;
        let status = set
            .status
            .as_ref()
            .filter(|status| status.observed_generation == set.metadata.generation);
        let revision = status.and_then(|status| status.update_revision.as_ref());
        let now_ms = self.env.clock.wall_ms();
        let since = |time: &Time| {
            Duration::from_millis(now_ms.saturating_sub(time.0.as_millisecond().unsigned_abs()))
        };
        let describe = |pod: &Pod| {
            let status = pod.status.clone().unwrap_or_default();
            let mut conditions = status.conditions.iter().flatten();
            let ready = conditions.find(|condition| condition.type_ == "Ready" && condition.status == "True");
            let mut containers = status.container_statuses.iter().flatten();
            let state = containers
                .find(|container| container.name == "controller")
                .and_then(|container| container.state.as_ref());
            Controller {
                name: pod.name_any(),
                uid: pod.uid(),
                is_outdated: revision.is_some() && pod.labels().get("controller-revision-hash") != revision,
                is_terminating: pod.metadata.deletion_timestamp.is_some(),
                running_for: state
                    .and_then(|state| state.running.as_ref()?.started_at.as_ref())
                    .map(since),
                ready_for: ready
                    .and_then(|ready| ready.last_transition_time.as_ref())
                    .map(since),
            }
        };
        let described = pods.iter().map(describe).collect();
        Ok((set, described))
    }

    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &self.installation.namespace)
    }

    pub(super) async fn restart_outdated(&self, controllers: &Controllers) -> Result {
        let (set, pods) = self.observe_controllers(controllers).await?;
        let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let chosen = match next_step(replicas.unsigned_abs() as usize, &pods) {
            Step::Done => return Ok(()),
            Step::Wait(reason) => Err(reason),
            Step::Restart(index) => Ok(&pods[index]),
            Step::RestartIfHealthy(index) => self.check_health().await.map(|()| &pods[index]),
        };
        let reference = set.object_ref(&());
        let reason = chosen.as_ref().err().cloned().unwrap_or_default();
        if std::mem::replace(&mut *self.awaited.lock(), reason.clone()) != reason && !reason.is_empty() {
            self.events
                .publish(&reference, false, "UpdateWaiting", &reason)
                .await;
        }
        if let Ok(pod) = chosen {
            let options = DeleteParams::default().preconditions(Preconditions {
                uid: pod.uid.clone(),
                resource_version: None,
            });
            let api = self.pods();
            request(&format!("delete Pod {}", pod.name), || {
                api.delete_opt(&pod.name, &options)
            })
            .await?;
            self.events
                .publish(&reference, false, "Updating", &format!("restarting {}", pod.name))
                .await;
        }
        Ok(())
    }

    /// The check of `holdfast status --check`.
    async fn check_health(&self) -> std::result::Result<(), String> {
        let status = async { Result::<_>::Ok(self.holdfast()?.status().await?) };
        match status.await {
            Ok(status)
                if status.problems.is_empty()
                    && status.nodes_reachable == status.nodes
                    && status.partitions_with_leader == status.partitions
                    && status.partitions_under_replicated == 0 =>
            {
                Ok(())
            }
            Ok(status) => Err(format!(
                "waiting for `holdfast status --check` to pass; {}",
                status.problems.join("; ")
            )),
            Err(error) => Err(format!("waiting for the cluster's status: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a Pod that is `r`eady, `u`nready, `s`topped or `n`ew. Capitals are up to date.
    fn step(states: &str) -> Step {
        let pod = |(index, state): (usize, char)| {
            let long = Some(Duration::from_secs(600));
            let (running_for, ready_for) = match state.to_ascii_lowercase() {
                'r' => (long, long),
                'u' => (long, None),
                'n' => (Some(Duration::ZERO), None),
                _ => (None, None),
            };
            Controller {
                name: index.to_string(),
                is_outdated: state.is_lowercase(),
                running_for,
                ready_for,
                ..Controller::default()
            }
        };
        next_step(3, &states.chars().enumerate().map(pod).collect::<Vec<_>>())
    }

    #[test]
    fn no_working_controller_is_restarted_while_another_is_down() {
        let wait = |text: &str| Step::Wait(format!("waiting for {text}"));
        for (states, expected) in [
            ("RRR", Step::Done),
            ("rrr", Step::RestartIfHealthy(2)),
            ("rrR", Step::RestartIfHealthy(1)),
            ("srr", Step::Restart(0)),
            ("Srr", wait("0 to be ready")),
            ("rrN", wait("2 to be ready")),
            ("rr", wait("a missing Pod to be ready")),
            ("uuu", Step::Restart(2)),
            ("uuN", wait("2 to keep running")),
            ("Sur", wait("0 to keep running")),
        ] {
            assert_eq!(step(states), expected, "{states}");
        }
    }
}
