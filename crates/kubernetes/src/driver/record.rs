//! The record of an instance's last start, and what the state of its Pod means for it. This module is pure.
//!
//! ```text
//! Prepared -> Prepared and bound -> Launched -> Ended -> Forgotten
//!    |               |
//!    +---------------+-> NotStarted or Refused
//! ```
//!
//! A record is *bound* once it names the UID of a running Pod. Before that, the program cannot have run, so the Pod
//! can be dropped or created again. After that, the record ends only on evidence that no process is left.

use k8s_openapi::api::core::v1::{ContainerState, Node, Pod, PodCondition};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use types::limits::SERVICE_TEXT_BYTES;

use crate::labels;

/// The well-known label with a node's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The taint by which an operator or a cloud provider declares that a node is shut down.
const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";
/// The reasons for a waiting container that fail the start.
const FATAL_REASONS: [&str; 5] = [
    "ErrImageNeverPull",
    "ImagePullBackOff",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    #[default]
    Prepared,
    Launched,
    Ended,
    NotStarted,
    /// Not started, because the cluster had no capacity.
    Refused,
    /// The instance has been removed. The record remains only on a retained claim.
    Forgotten,
}

/// The Pod in which a start may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Binding {
    pub uid: String,
    pub address: String,
    pub node: String,
    pub zone: String,
    pub boot_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub instance: u64,
    /// The start number.
    pub number: u64,
    /// The highest fencing token of a call that has changed the record.
    pub epoch: u64,
    /// Name of the start's Pod.
    pub pod: String,
    pub phase: Phase,
    /// How the start has ended.
    pub text: String,
    pub binding: Option<Binding>,
    /// Set once the agent has asked for the Pod's deletion.
    pub stop_grace_seconds: Option<u32>,
    /// Why the start was aborted, until its Pod has ended.
    pub failure: Option<String>,
    /// Whether a third party has deleted the Pod.
    pub evicted: bool,
    /// Whether the program that ran before on its volume has exited by itself.
    #[serde(default)]
    pub follows_exit: bool,
}

/// What the API server says about a start.
#[derive(Clone, Copy, Default)]
pub struct Observation<'a> {
    pub pod: Option<&'a Pod>,
    /// The node that [`Record::node_to_read`] names, if it exists.
    pub node: Option<&'a Node>,
    /// Whether an operator has confirmed that the Pod no longer runs.
    pub is_confirmed_stopped: bool,
}

impl Record {
    /// Returns whether the start has, or may have, a Pod that has not ended.
    pub fn is_live(&self) -> bool {
        matches!(self.phase, Phase::Prepared | Phase::Launched)
    }

    /// Returns [`Record::follows_exit`] for the next start.
    pub fn has_exited_by_itself(&self) -> bool {
        let was_left_alone = self.stop_grace_seconds.is_none() && !self.evicted;
        was_left_alone
            && (self.phase == Phase::Ended || (self.phase == Phase::NotStarted && self.follows_exit))
    }

    /// Ends a live start.
    pub fn finish(&mut self, phase: Phase, text: &str) {
        if self.is_live() {
            let failure = self.failure.take().map(|failure| (Phase::NotStarted, failure));
            (self.phase, self.text) = failure.unwrap_or_else(|| (phase, truncated(text)));
        }
    }

    /// Asks for the Pod's deletion. A start that cannot have run ends immediately.
    pub fn stop(&mut self, grace_seconds: u32) {
        self.stop_grace_seconds.get_or_insert(grace_seconds);
        if self.binding.is_none() {
            self.finish(Phase::NotStarted, "stopped before it was launched");
        }
    }

    /// Returns the node that [`Record::observe`] needs to know about.
    pub fn node_to_read(&self, pod: Option<&Pod>) -> Option<String> {
        match &self.binding {
            _ if !self.is_live() => None,
            Some(binding) => self.own(pod).is_none_or(is_deleted).then(|| binding.node.clone()),
            None => pod
                .filter(|pod| is_running(pod))?
                .spec
                .as_ref()?
                .node_name
                .clone(),
        }
    }

    /// Advances the record. Returns why a live start cannot serve, or an empty string.
    pub fn observe(&mut self, observed: Observation<'_>) -> String {
        let problem = match self.binding.clone() {
            _ if !self.is_live() => None,
            Some(binding) => self.observe_bound(&binding, observed),
            None => self.observe_unbound(observed),
        };
        problem.unwrap_or_default()
    }

    /// Drops a Pod that merely has the name of the bound one.
    fn own<'a>(&self, pod: Option<&'a Pod>) -> Option<&'a Pod> {
        pod.filter(|pod| pod.metadata.uid.as_ref() == self.binding.as_ref().map(|binding| &binding.uid))
    }

    fn observe_unbound(&mut self, observed: Observation<'_>) -> Option<String> {
        let Some(pod) = observed.pod else {
            return Some("its Pod has not been created".to_owned());
        };
        let status = pod.status.clone().unwrap_or_default();
        let state = container_state(pod);
        let waiting = state.and_then(|state| state.waiting.as_ref());
        let waiting = waiting.map(|waiting| describe(&waiting.reason, &waiting.message));
        if is_deleted(pod) {
            self.finish(Phase::Refused, "its Pod was deleted before the launch");
        } else if let Some(exit) = exit(pod) {
            if state.is_some_and(|state| state.terminated.is_some()) && status.reason.is_none() {
                self.finish(
                    Phase::NotStarted,
                    &format!("the image must be able to run /bin/sh: {exit}"),
                )
            } else {
                // The kubelet has rejected the Pod.
                self.finish(Phase::Refused, &exit)
            }
        } else if let Some(text) = waiting
            .as_ref()
            .filter(|text| FATAL_REASONS.iter().any(|reason| text.starts_with(reason)))
        {
            self.finish(Phase::NotStarted, text);
        } else if let Some(address) = status.pod_ip.filter(|_| is_running(pod)) {
            let node = observed.node;
            self.binding = Some(Binding {
                uid: pod.uid().unwrap_or_default(),
                address,
                node: self.node_to_read(Some(pod)).unwrap_or_default(),
                zone: node
                    .and_then(|node| node.labels().get(ZONE_LABEL).cloned())
                    .unwrap_or_default(),
                boot_id: node.and_then(boot_id).unwrap_or_default().to_owned(),
            });
        } else {
            let scheduled = condition(pod, "PodScheduled").filter(|condition| condition.status != "True");
            let reason = scheduled.map(|condition| describe(&condition.reason, &condition.message));
            return Some(format!(
                "its Pod is pending: {}",
                reason.or(waiting).as_deref().unwrap_or("no status yet")
            ));
        }
        None
    }

    fn observe_bound(&mut self, binding: &Binding, observed: Observation<'_>) -> Option<String> {
        let pod = self.own(observed.pod);
        let node = &binding.node;
        let is_deleted = pod.is_none_or(is_deleted);
        self.evicted |= is_deleted && self.stop_grace_seconds.is_none();
        let evidence = match observed.node {
            _ if !is_deleted => None,
            _ if observed.is_confirmed_stopped => Some("an operator has confirmed its end".to_owned()),
            None => Some(format!("node {node} was deleted")),
            Some(known) if is_out_of_service(known) => Some(format!("node {node} is out of service")),
            Some(known) => {
                let has_rebooted =
                    !binding.boot_id.is_empty() && boot_id(known).is_some_and(|id| id != binding.boot_id);
                has_rebooted.then(|| format!("node {node} has rebooted"))
            }
        };
        if let Some(text) = pod.and_then(exit).or(evidence) {
            let prefix = if self.evicted { "its Pod was deleted: " } else { "" };
            self.finish(Phase::Ended, &format!("{prefix}{text}"));
            return None;
        }
        is_deleted.then(|| match pod {
            Some(_) => format!("Pod {} is terminating on node {node}", self.pod),
            None => format!(
                "Pod {} was removed, but may still run on node {node}; once it does not, annotate its claim or \
                 ConfigMap with {}={0}",
                self.pod,
                labels::CONFIRMED_STOPPED
            ),
        })
    }
}

/// Returns as much of a text as a record holds.
pub fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(SERVICE_TEXT_BYTES)].to_owned()
}

/// Returns whether a Pod's deletion has been requested.
pub fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Returns a Pod's condition of this type.
pub fn condition<'a>(pod: &'a Pod, name: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == name)
}

/// Returns how a Pod's program has ended. Only its kubelet reports that, or the control plane for a node that is
/// deleted or out of service.
pub fn exit(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let Some(terminated) = container_state(pod).and_then(|state| state.terminated.as_ref()) else {
        let has_ended = matches!(status.phase.as_deref(), Some("Failed" | "Succeeded"));
        return has_ended.then(|| describe(&status.reason.clone().or(status.phase.clone()), &status.message));
    };
    let code = format!("exit status: {}", terminated.exit_code);
    Some(match terminated.reason.as_deref() {
        Some("OOMKilled") => "out of memory".to_owned(),
        _ if status.reason.is_some() => format!("{code} ({})", describe(&status.reason, &status.message)),
        None | Some("Error" | "Completed") => code,
        Some(_) => format!("{code} ({})", describe(&terminated.reason, &terminated.message)),
    })
}

/// Returns the state of the instance's container. Admission plugins may have added others.
fn container_state(pod: &Pod) -> Option<&ContainerState> {
    let mut statuses = pod.status.as_ref()?.container_statuses.as_ref()?.iter();
    statuses
        .find(|status| status.name == super::manifest::CONTAINER)?
        .state
        .as_ref()
}

fn is_running(pod: &Pod) -> bool {
    container_state(pod).is_some_and(|state| state.running.is_some())
}

fn boot_id(node: &Node) -> Option<&str> {
    let info = node.status.as_ref()?.node_info.as_ref()?;
    Some(info.boot_id.as_str()).filter(|id| !id.is_empty())
}

/// Like Kubernetes' own garbage collector, this ignores the taint on a node that is ready. It may have been set by mistake, or
/// not been removed when the node returned.
fn is_out_of_service(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    taints.any(|taint| taint.key == OUT_OF_SERVICE_TAINT)
        && !conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn describe(reason: &Option<String>, message: &Option<String>) -> String {
    let parts: Vec<&str> = [reason, message]
        .into_iter()
        .filter_map(Option::as_deref)
        .collect();
    parts.join(": ")
}

#[cfg(test)]
mod tests;
