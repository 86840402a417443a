//! The parts of `admission.k8s.io/v1` that the webhook reads and writes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta};
use serde::Deserialize;
use serde_json::{Value, json};

/// An `AdmissionReview` from the API server.
#[derive(Debug, Deserialize)]
pub struct Review {
    pub request: Request,
}

/// An `AdmissionRequest`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    pub uid: String,
    pub operation: String,
    pub resource: Resource,
    #[serde(default)]
    pub sub_resource: String,
    #[serde(default)]
    pub namespace: String,
    /// Empty when a collection is deleted.
    #[serde(default)]
    pub name: String,
    pub user_info: User,
    pub object: Option<Object>,
    pub old_object: Option<Object>,
    pub dry_run: Option<bool>,
    /// The whole `AdmissionReview`, for a reviewer of other resources.
    #[serde(skip)]
    pub body: Vec<u8>,
}

#[derive(Debug, Deserialize)]
pub struct Resource {
    pub resource: String,
}

/// Who has made a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct User {
    pub username: String,
    pub groups: Vec<String>,
}

/// A Pod, a PersistentVolumeClaim or an Eviction.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Object {
    pub metadata: ObjectMeta,
    pub spec: Spec,
    pub status: ObjectStatus,
    pub delete_options: Option<DeleteOptions>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ObjectStatus {
    pub phase: String,
}

/// The mutable fields of a Pod whose change stops a container.
#[derive(Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    active_deadline_seconds: Option<i64>,
}

#[derive(Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
struct Container {
    image: String,
}

/// The outcome of a review.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The request disrupts no instance, or is exempt.
    Ignored,
    /// The guard allows it, possibly with a warning for the user.
    Allowed(Option<String>),
    /// The guard denies it for now. `kubectl drain` retries.
    Deferred(String),
    /// It is denied until an operator acts.
    Denied(String),
    /// There is no decision because of an error. `kubectl drain` retries.
    Failed(String),
}

impl Verdict {
    /// The value of the metrics' `result` label.
    pub fn name(&self) -> &'static str {
        match self {
            Verdict::Ignored => "ignored",
            Verdict::Allowed(_) => "allowed",
            Verdict::Deferred(_) => "deferred",
            Verdict::Denied(_) => "denied",
            Verdict::Failed(_) => "failed",
        }
    }

    /// Returns the `AdmissionReview` that responds to request `uid`.
    pub fn to_review(&self, uid: &str) -> Value {
        let denial = |code: u16, reason: &str, message: &str| {
            let status = json!({"status": "Failure", "code": code, "reason": reason, "message": message});
            json!({"uid": uid, "allowed": false, "status": status})
        };
        let response = match self {
            Verdict::Ignored | Verdict::Allowed(None) => json!({"uid": uid, "allowed": true}),
            Verdict::Allowed(Some(warning)) => json!({"uid": uid, "allowed": true, "warnings": [warning]}),
            Verdict::Deferred(message) | Verdict::Failed(message) => denial(429, "TooManyRequests", message),
            Verdict::Denied(message) => denial(403, "Forbidden", message),
        };
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
    }
}
