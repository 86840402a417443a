//! The pure part of a review: which requests disrupt an instance, and what the guard's decision means.

use std::collections::BTreeMap;

use holdfast_client::v1::{AdmitRequest, GuardDecision};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::review::{Object, Request, Verdict};
use crate::labels;

/// The prefix of the labels and annotations that only the agent may change.
const OWN_PREFIX: &str = "holdfast.io/";
/// The Kubernetes group of kubelets.
const KUBELETS: &str = "system:nodes";

/// The phase of a Pod that has never run, whose removal disrupts nothing.
pub const PENDING: &str = "Pending";

/// What a review needs next.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// Nothing more.
    Respond(Verdict),
    /// The Pod that the request names, because an Eviction has none of its labels. Continue with [`evict`].
    ReadPod,
    /// The guard's decision. Continue with [`verdict`].
    Admit(AdmitRequest),
}

const IGNORE: Step = Step::Respond(Verdict::Ignored);

/// Returns the first step of a review.
pub fn begin(request: &Request, agent_users: &[String]) -> Step {
    if agent_users.contains(&request.user_info.username) {
        return IGNORE;
    }
    let action = match (request.resource.resource.as_str(), request.sub_resource.as_str()) {
        ("pods", "eviction") => return Step::ReadPod,
        ("pods", "") => "evict",
        ("persistentvolumeclaims", "") => "delete",
        _ => return IGNORE,
    };
    match (request.operation.as_str(), &request.old_object, &request.object) {
        ("DELETE", Some(old), _) if is_final_deletion(request, old) => IGNORE,
        ("DELETE", Some(old), _) if action == "evict" && old.status.phase == PENDING => IGNORE,
        ("UPDATE", Some(old), Some(new)) if !is_disruptive(old, new) => IGNORE,
        ("DELETE" | "UPDATE", Some(old), _) => admit(request, &old.metadata, action),
        ("DELETE" | "UPDATE", None, _) => Step::Respond(Verdict::Denied(
            "the admission request has no oldObject".to_owned(),
        )),
        _ => IGNORE,
    }
}

/// Continues an eviction. If the Pod does not exist, the API server reports that.
pub fn evict(request: &Request, pod: Option<&ObjectMeta>) -> Step {
    pod.map_or(IGNORE, |pod| admit(request, pod, "evict"))
}

/// Translates the guard's decision.
pub fn verdict(decision: GuardDecision) -> Verdict {
    match (decision.allowed, decision.retryable) {
        (true, _) => Verdict::Allowed((!decision.rule.is_empty()).then_some(decision.message)),
        (false, true) => Verdict::Deferred(decision.message),
        (false, false) => Verdict::Denied(decision.message),
    }
}

/// Whether a kubelet confirms that a terminating Pod has stopped.
fn is_final_deletion(request: &Request, old: &Object) -> bool {
    let is_kubelet = request.user_info.groups.iter().any(|group| group == KUBELETS);
    is_kubelet && old.metadata.deletion_timestamp.is_some()
}

/// Whether an update stops a container, or changes what the agent, a Service or this webhook relies on.
fn is_disruptive(old: &Object, new: &Object) -> bool {
    let is_held = |object: &Object| {
        let mut finalizers = object.metadata.finalizers.iter().flatten();
        finalizers.any(|finalizer| finalizer == labels::FINALIZER)
    };
    old.spec != new.spec
        || own(&old.metadata.labels).ne(own(&new.metadata.labels))
        || own(&old.metadata.annotations).ne(own(&new.metadata.annotations))
        || (is_held(old) && !is_held(new))
}

fn own(entries: &Option<BTreeMap<String, String>>) -> impl Iterator<Item = (&String, &String)> {
    let all = entries.iter().flatten();
    all.filter(|(key, _)| key.starts_with(OWN_PREFIX) && *key != labels::CONFIRMED_STOPPED)
}

fn admit(request: &Request, object: &ObjectMeta, action: &str) -> Step {
    let managed = object.labels.as_ref().and_then(|all| all.get(labels::MANAGED));
    if managed.is_none_or(|value| value != "true") {
        return IGNORE;
    }
    match admit_request(request, object, action) {
        Ok(admit) => Step::Admit(admit),
        Err(key) => Step::Respond(Verdict::Denied(format!(
            "the object has the label {}, but its annotation {key} is missing or invalid; \
             to change it, label its namespace holdfast.io/guard=disabled",
            labels::MANAGED
        ))),
    }
}

/// Fails with the key of an unusable annotation.
fn admit_request(request: &Request, object: &ObjectMeta, action: &str) -> Result<AdmitRequest, &'static str> {
    let text = |key: &'static str| {
        let value = object.annotations.as_ref().and_then(|all| all.get(key));
        value.filter(|value| !value.is_empty()).cloned().ok_or(key)
    };
    let number = |key: &'static str| text(key)?.parse::<u64>().map_err(|_| key);
    // `kubectl drain --dry-run=server` says so only inside the Eviction.
    let options = request
        .object
        .as_ref()
        .and_then(|new| new.delete_options.as_ref());
    let is_dry_eviction = options.is_some_and(|options| options.dry_run.iter().flatten().next().is_some());
    Ok(AdmitRequest {
        namespace: text(labels::NAMESPACE)?,
        name: text(labels::SERVICE)?,
        instance: number(labels::INSTANCE)?,
        incarnation: number(labels::INCARNATION)?,
        action: action.to_owned(),
        user: request.user_info.username.clone(),
        groups: request.user_info.groups.clone(),
        dry_run: request.dry_run == Some(true) || is_dry_eviction,
        ..AdmitRequest::default()
    })
}
