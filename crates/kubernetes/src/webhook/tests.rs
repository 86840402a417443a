//! Reviews against a fake guard. The real API server's requests are tested in `tests/integration/kubernetes`.

mod https;

use async_trait::async_trait;
use holdfast_client::v1::{AdmitRequest, GuardDecision};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, RwLock};

use super::review::Verdict;
use super::reviewer::{Backend, review};

struct Fake {
    pod: Result<Option<ObjectMeta>, String>,
    decision: Result<Option<GuardDecision>, String>,
    calls: Mutex<Vec<AdmitRequest>>,
    called: Notify,
    /// A test locks this to delay the decision.
    gate: RwLock<()>,
}

impl Fake {
    fn deciding(allowed: bool, retryable: bool, rule: &str) -> Fake {
        Fake {
            pod: Ok(serde_json::from_value(pod()["metadata"].clone()).unwrap()),
            decision: Ok(Some(GuardDecision {
                allowed,
                retryable,
                rule: rule.to_owned(),
                message: "because".to_owned(),
                ..GuardDecision::default()
            })),
            calls: Mutex::default(),
            called: Notify::new(),
            gate: RwLock::default(),
        }
    }

    fn allowing() -> Fake {
        Fake::deciding(true, false, "")
    }

    async fn review(&self, request: Value) -> Verdict {
        let request = serde_json::from_value(request).unwrap();
        review(self, &request, &["agent".to_owned()]).await
    }
}

#[async_trait]
impl Backend for Fake {
    async fn pod(&self, namespace: &str, name: &str) -> Result<Option<ObjectMeta>, String> {
        assert_eq!((namespace, name), ("instances", "cache-0"));
        self.pod.clone()
    }

    async fn admit(&self, request: AdmitRequest) -> Result<Option<GuardDecision>, String> {
        self.calls.lock().push(request);
        self.called.notify_one();
        let _open = self.gate.read().await;
        self.decision.clone()
    }
}

fn pod() -> Value {
    json!({
        "metadata": {
            "name": "cache-0",
            "labels": {"holdfast.io/managed": "true", "holdfast.io/role": "replica"},
            "annotations": {
                "holdfast.io/namespace": "shop",
                "holdfast.io/service": "cache",
                "holdfast.io/instance": "7",
                "holdfast.io/incarnation": "3",
            },
            "finalizers": ["holdfast.io/agent", "other"],
        },
        "spec": {"containers": [{"name": "main", "image": "redis:7"}]},
    })
}

/// Returns `value` with a replacement at the path of keys.
fn with(mut value: Value, path: &[&str], replacement: Value) -> Value {
    *path.iter().fold(&mut value, |parent, key| &mut parent[key]) = replacement;
    value
}

fn deletion(old: Value) -> Value {
    json!({
        "uid": "42",
        "operation": "DELETE",
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "namespace": "instances",
        "name": "cache-0",
        "userInfo": {"username": "ann", "groups": ["developers"]},
        "object": null,
        "oldObject": old,
        "dryRun": false,
    })
}

fn update(new: Value) -> Value {
    with(
        with(deletion(pod()), &["operation"], json!("UPDATE")),
        &["object"],
        new,
    )
}

fn eviction(options: Value) -> Value {
    let request = with(deletion(Value::Null), &["operation"], json!("CREATE"));
    let request = with(request, &["subResource"], json!("eviction"));
    with(request, &["object"], json!({"deleteOptions": options}))
}

/// Returns what the guard is asked about a request, if anything.
async fn asked(request: Value) -> Option<AdmitRequest> {
    let fake = Fake::allowing();
    let verdict = fake.review(request).await;
    let call = fake.calls.into_inner().pop();
    let expected = call.as_ref().map_or(Verdict::Ignored, |_| Verdict::Allowed(None));
    assert_eq!(verdict, expected);
    call
}

#[tokio::test(start_paused = true)]
async fn deletions_and_evictions_name_the_instance_and_the_user() {
    let expected = |action: &str| AdmitRequest {
        namespace: "shop".to_owned(),
        name: "cache".to_owned(),
        instance: 7,
        incarnation: 3,
        action: action.to_owned(),
        user: "ann".to_owned(),
        groups: vec!["developers".to_owned()],
        ..AdmitRequest::default()
    };
    assert_eq!(asked(deletion(pod())).await, Some(expected("evict")));
    assert_eq!(asked(eviction(json!({}))).await, Some(expected("evict")));
    let claim = with(
        deletion(pod()),
        &["resource", "resource"],
        json!("persistentvolumeclaims"),
    );
    assert_eq!(asked(claim).await, Some(expected("delete")));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_has_never_run_may_be_deleted() {
    for (phase, is_guarded) in [("Pending", false), ("Running", true)] {
        let pod = with(pod(), &["status", "phase"], json!(phase));
        assert_eq!(asked(deletion(pod)).await.is_some(), is_guarded);
    }
}

#[tokio::test(start_paused = true)]
async fn dry_runs_take_no_permit() {
    for request in [
        with(deletion(pod()), &["dryRun"], json!(true)),
        with(eviction(Value::Null), &["dryRun"], json!(true)),
        eviction(json!({"dryRun": ["All"]})),
    ] {
        assert!(asked(request).await.unwrap().dry_run);
    }
    assert!(!asked(eviction(json!({"dryRun": []}))).await.unwrap().dry_run);
}

#[tokio::test(start_paused = true)]
async fn the_agent_and_unmanaged_objects_are_exempt() {
    let by_agent = with(deletion(pod()), &["userInfo", "username"], json!("agent"));
    assert_eq!(asked(by_agent).await, None);
    let unmanaged = with(pod(), &["metadata", "labels"], Value::Null);
    assert_eq!(asked(deletion(unmanaged)).await, None);
    for pod in [None, Some(ObjectMeta::default())] {
        let fake = Fake {
            pod: Ok(pod),
            ..Fake::deciding(false, false, "allow")
        };
        assert_eq!(fake.review(eviction(Value::Null)).await, Verdict::Ignored);
    }
}

#[tokio::test(start_paused = true)]
async fn a_kubelet_may_only_finish_a_deletion() {
    let by_kubelet = |old| with(deletion(old), &["userInfo", "groups"], json!(["system:nodes"]));
    let terminating = with(
        pod(),
        &["metadata", "deletionTimestamp"],
        json!("2026-01-01T00:00:00Z"),
    );
    assert_eq!(asked(by_kubelet(terminating.clone())).await, None);
    assert!(asked(by_kubelet(pod())).await.is_some());
    assert!(asked(deletion(terminating)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn only_disruptive_updates_reach_the_guard() {
    let cases: [(&[&str], Value, bool); 11] = [
        (&["spec", "containers"], json!([{"image": "redis:8"}]), true),
        (&["spec", "activeDeadlineSeconds"], json!(1), true),
        (
            &["metadata", "labels"],
            json!({"holdfast.io/role": "replica"}),
            true,
        ),
        (
            &["metadata", "labels", "holdfast.io/role"],
            json!("primary"),
            true,
        ),
        (
            &["metadata", "annotations", "holdfast.io/instance"],
            json!("8"),
            true,
        ),
        (
            &["metadata", "annotations", "holdfast.io/record"],
            json!("{}"),
            true,
        ),
        (&["metadata", "finalizers"], json!(["other"]), true),
        (&["metadata", "finalizers"], json!(["holdfast.io/agent"]), false),
        (&["metadata", "labels", "team"], json!("a"), false),
        (
            &["metadata", "annotations", "holdfast.io/confirmed-stopped"],
            json!("cache-0"),
            false,
        ),
        (&["spec", "volumeName"], json!("volume-1"), false),
    ];
    for (path, value, is_disruptive) in cases {
        let call = asked(update(with(pod(), path, value))).await;
        assert_eq!(
            call.map(|call| call.instance),
            is_disruptive.then_some(7),
            "{path:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn decisions_become_status_codes_and_warnings() {
    let response = async |fake: Fake| fake.review(deletion(pod())).await.to_review("42")["response"].take();
    assert_eq!(
        response(Fake::allowing()).await,
        json!({"uid": "42", "allowed": true})
    );
    let audited = response(Fake::deciding(true, false, "allow")).await;
    assert_eq!(
        audited,
        json!({"uid": "42", "allowed": true, "warnings": ["because"]})
    );
    for (retryable, code) in [(true, 429), (false, 403)] {
        let denied = response(Fake::deciding(false, retryable, "freeze")).await;
        assert_eq!(denied["allowed"], false);
        assert_eq!(denied["status"]["code"], code);
        assert_eq!(denied["status"]["message"], "because");
    }
}

#[tokio::test(start_paused = true)]
async fn errors_deny() {
    let broken = Fake {
        pod: Err("forbidden".to_owned()),
        decision: Err("unreachable".to_owned()),
        ..Fake::allowing()
    };
    let anonymous = with(
        pod(),
        &["metadata", "annotations", "holdfast.io/instance"],
        json!("x"),
    );
    for (request, cause) in [
        (deletion(pod()), "unreachable"),
        (eviction(Value::Null), "forbidden"),
        (deletion(anonymous), "holdfast.io/instance is missing or invalid"),
        (deletion(Value::Null), "no oldObject"),
    ] {
        let response = broken.review(request).await.to_review("42")["response"].take();
        assert_eq!(response["allowed"], false);
        assert!(
            response["status"]["message"].as_str().unwrap().contains(cause),
            "{response}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn leftovers_of_a_deleted_service_are_not_protected() {
    let fake = Fake {
        decision: Ok(None),
        ..Fake::allowing()
    };
    assert_eq!(fake.review(deletion(pod())).await, Verdict::Ignored);
}
