//! Calls, signals, results and cancellation over HTTP. A call's bodies are the payloads, unchanged, and `Idempotency-Key` is the request id.
//!
//! Like etcd's JSON gateway, a route only translates: it sends a gRPC request through the middleware.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::FutureExt;
use node::LocalGrpc;
use node::gateway::{check_origin, copy_metadata, http_status, metadata};
use proto::v1::entities_client::EntitiesClient;
use proto::v1::{self, EntityCallKind};
use serde_json::{Value, json};
use tonic::Status;
use tonic::metadata::MetadataMap;
use types::entity::ENTITY_PAYLOAD_BYTES;

/// Time that a client has to send the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const JSON: [(header::HeaderName, &str); 1] = [(header::CONTENT_TYPE, "application/json")];

/// The parameters of a route.
type Segments = Result<Path<BTreeMap<String, String>>, PathRejection>;

#[derive(Clone, Copy)]
enum Operation {
    Call,
    Signal,
    Result,
    Cancel,
}

pub(crate) fn router() -> Router {
    let path = |rest: &str| format!("/v1/entities/{{namespace}}/{{service}}/{{kind}}/{{id}}/{rest}");
    let serving = |operation| move |segments: Segments, request: Request| serve(operation, segments, request);
    Router::new()
        .route(&path("{method}"), post(serving(Operation::Call)))
        .route(&path("signals/{method}"), post(serving(Operation::Signal)))
        .route(&path("requests/{request}"), get(serving(Operation::Result)))
        .route(
            &path("requests/{request}/signals/{method}"),
            post(serving(Operation::Signal)),
        )
        .route(
            &path("requests/{request}/cancel"),
            post(serving(Operation::Cancel)),
        )
}

async fn serve(operation: Operation, segments: Segments, request: Request) -> Response {
    forward(operation, segments, request)
        .await
        .unwrap_or_else(|status| {
            let kind = status.metadata().get(proto::metadata::ENTITY_ERROR);
            let kind = kind.and_then(|kind| kind.to_str().ok()).map(v1::name);
            let text = status.message();
            let body = json!({"error": text, "code": status.code() as i32, "message": text, "kind": kind});
            respond(
                http_status(status.code()),
                status.metadata(),
                body.to_string().into(),
            )
        })
}

async fn forward(operation: Operation, segments: Segments, request: Request) -> Result<Response, Status> {
    let (mut head, body) = request.into_parts();
    check_origin(&head.headers)?;
    let Path(segments) = segments.map_err(|error| Status::invalid_argument(error.body_text()))?;
    let segment = |name: &str| segments.get(name).cloned().unwrap_or_default();
    if segment("kind").contains('/') {
        return Err(Status::invalid_argument("an entity's type must not contain `/`"));
    }
    let target = v1::EntityRequestId {
        namespace: segment("namespace"),
        name: segment("service"),
        entity: format!("{}/{}", segment("kind"), segment("id")),
        request_id: segment("request"),
    };
    let grpc = head.extensions.remove::<LocalGrpc>();
    let grpc = grpc.ok_or_else(|| Status::internal("the route is not on the client port"))?;
    let transport = tower::service_fn(move |request| grpc.call(request).map(Ok::<_, Infallible>));
    let mut client = EntitiesClient::new(transport);
    match operation {
        Operation::Result => {
            let (metadata, result, _) = client.get_result(with_head(head, target)).await?.into_parts();
            Ok(respond(
                StatusCode::OK,
                &metadata,
                result_json(&result).to_string().into(),
            ))
        }
        Operation::Cancel => {
            let (metadata, cancelled, _) = client.cancel_request(with_head(head, target)).await?.into_parts();
            let body = json!({"removed": cancelled.removed != 0});
            Ok(respond(StatusCode::ACCEPTED, &metadata, body.to_string().into()))
        }
        Operation::Call | Operation::Signal => {
            let mut call = v1::EntityCall {
                entity: target.entity,
                method: segment("method"),
                payload: payload(body).await?,
                signaled_request_id: target.request_id,
                ..options(&head)?
            };
            if matches!(operation, Operation::Signal) {
                if head.uri.query().is_some() {
                    return Err(Status::invalid_argument("a signal has no query parameters"));
                }
                require_json("a signal", &call.payload)?;
                call.set_kind(EntityCallKind::CallSignal);
            } else if call.kind() == EntityCallKind::CallSend {
                require_json("a one-way message", &call.payload)?;
            }
            let success = match call.kind() {
                EntityCallKind::CallSend | EntityCallKind::CallSignal => StatusCode::ACCEPTED,
                _ => StatusCode::OK,
            };
            let message = v1::CallEntityRequest {
                namespace: target.namespace,
                name: target.name,
                call: Some(call),
            };
            let (metadata, response, _) = client.call(with_head(head, message)).await?.into_parts();
            Ok(if response.payload.is_empty() {
                respond(success, &metadata, "null".into())
            } else {
                respond(success, &metadata, response.payload.into())
            })
        }
    }
}

/// Checks a payload that is only stored now. Its handler would fail later, when the sender can no longer correct it.
fn require_json(what: &str, payload: &[u8]) -> Result<(), Status> {
    if payload.is_empty() {
        return Ok(());
    }
    let parsed = serde_json::from_slice::<Value>(payload).map(drop);
    parsed.map_err(|error| Status::invalid_argument(format!("{what} must be JSON: {error}")))
}

/// Returns a gRPC request with the credentials and the other metadata of the HTTP one.
fn with_head<T>(head: Parts, message: T) -> tonic::Request<T> {
    tonic::Request::from_parts(
        MetadataMap::from_headers(metadata(&head.headers)),
        head.extensions,
        message,
    )
}

fn result_json(result: &v1::EntityResult) -> Value {
    let value = |bytes: &[u8]| match serde_json::from_slice(bytes) {
        Ok(value) => value,
        Err(_) if bytes.is_empty() => Value::Null,
        Err(_) => String::from_utf8_lossy(bytes).into(),
    };
    let error = result.error.as_ref().filter(|_| {
        !matches!(
            result.state(),
            v1::RequestState::RequestPending | v1::RequestState::RequestRunning
        )
    });
    json!({
        "state": v1::name(result.state().as_str_name()),
        "response": value(&result.payload),
        "progress": value(&result.progress),
        "error": error.map(|error| json!({"kind": v1::name(error.kind().as_str_name()), "message": error.message})),
    })
}

fn respond(status: StatusCode, metadata: &MetadataMap, body: Body) -> Response {
    let mut response = (status, JSON, body).into_response();
    copy_metadata(metadata.as_ref(), response.headers_mut());
    response
}

async fn payload(body: Body) -> Result<Vec<u8>, Status> {
    let read = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, ENTITY_PAYLOAD_BYTES)).await;
    let read = read.map_err(|_| Status::deadline_exceeded("timed out reading the request body"))?;
    read.map(Vec::from).map_err(|error| {
        Status::invalid_argument(format!(
            "cannot read a body of at most {ENTITY_PAYLOAD_BYTES} bytes: {error}"
        ))
    })
}

/// The fields of the call that come from the query and the headers.
fn options(head: &Parts) -> Result<v1::EntityCall, Status> {
    let mut call = v1::EntityCall::default();
    if let Some(key) = head.headers.get("idempotency-key") {
        let not_ascii = |_| Status::invalid_argument("Idempotency-Key must be ASCII");
        key.to_str().map_err(not_ascii)?.clone_into(&mut call.request_id);
    }
    for parameter in head.uri.query().unwrap_or_default().split_terminator('&') {
        let invalid = || {
            let expected = "`kind=durable|read|stale|send` or `delay_ms=NUMBER`";
            Status::invalid_argument(format!(
                "invalid query parameter `{parameter:.64}`; expected {expected}"
            ))
        };
        match parameter.split_once('=').ok_or_else(invalid)? {
            ("kind", "durable") => call.set_kind(EntityCallKind::CallDurable),
            ("kind", "read") => call.set_kind(EntityCallKind::CallRead),
            ("kind", "stale") => call.set_kind(EntityCallKind::CallStale),
            ("kind", "send") => call.set_kind(EntityCallKind::CallSend),
            ("delay_ms", number) => call.delay_ms = number.parse().map_err(|_| invalid())?,
            _ => return Err(invalid()),
        }
    }
    if call.delay_ms != 0 && call.kind() != EntityCallKind::CallSend {
        return Err(Status::invalid_argument("`delay_ms` requires `kind=send`"));
    }
    Ok(call)
}
