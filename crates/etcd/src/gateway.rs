//! etcd's JSON gateway: `POST /v3/...` on the client port.
//!
//! The gateway only translates. It turns JSON into a gRPC request, sends that through [`LocalGrpc`], and turns
//! the response back, so the middleware and the services cannot tell it from any other client. Routes and
//! message formats come from etcd's descriptors. See `docs/design/etcd-http.md`.

mod json;
mod routes;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use env::Blocking;
use futures::stream;
use futures::{Stream, StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use node::LocalGrpc;
use node::gateway::{check_origin, copy_metadata, http_status, metadata};
use prost_reflect::MethodDescriptor;
use serde_json::json;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

/// Time that a client has to send its first request message.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Size above which a message is converted on the blocking pool, so that it does not delay Raft.
const INLINE_BYTES: usize = 16 * 1024;
/// Maximum number of conversions on the blocking pool. Each needs several times its message's size in memory.
const MAX_LARGE_CONVERSIONS: usize = 4;
/// Size of a gRPC message's prefix: a compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

#[derive(Clone)]
struct Gateway {
    blocking: Blocking,
    large_conversions: Arc<Semaphore>,
}

/// Builds the gateway's routes. `/v3beta` is the prefix of etcd 3.3, which later versions still serve.
pub(crate) fn router(blocking: Blocking) -> Router {
    Router::new()
        .route("/v3/{*route}", any(serve))
        .route("/v3beta/{*route}", any(serve))
        .with_state(Gateway {
            blocking,
            large_conversions: Arc::new(Semaphore::new(MAX_LARGE_CONVERSIONS)),
        })
}

async fn serve(State(gateway): State<Gateway>, request: Request) -> Response {
    let Some(method) = routes::find(request.uri().path()) else {
        return (StatusCode::NOT_FOUND, "Not Found\n").into_response();
    };
    if request.method() != Method::POST {
        let allow = [(header::ALLOW, "POST")];
        return (StatusCode::METHOD_NOT_ALLOWED, allow, "Method Not Allowed\n").into_response();
    }
    if let Err(status) = check_origin(request.headers()) {
        return error_response(&status, false);
    }
    let (grpc, request) = match gateway.translate_request(method, request).await {
        Ok(translated) => translated,
        Err(status) => return error_response(&status, false),
    };
    let (head, body) = grpc.call(request).await.into_parts();
    let translated = match failure(&head.headers) {
        Some(status) => Err(status),
        None => gateway.translate_response(method, body).await,
    };
    let mut response =
        translated.unwrap_or_else(|status| error_response(&status, method.is_server_streaming()));
    copy_metadata(&head.headers, response.headers_mut());
    response
}

impl Gateway {
    /// Builds the gRPC request. It waits for the first message, so that invalid JSON fails before the call.
    async fn translate_request(
        &self,
        method: &'static MethodDescriptor,
        request: Request,
    ) -> Result<(LocalGrpc, axum::http::Request<tonic::body::Body>), Status> {
        let (mut head, body) = request.into_parts();
        let grpc = head.extensions.remove::<LocalGrpc>();
        let grpc = grpc.ok_or_else(|| Status::internal("the gateway is not on the client port"))?;
        let mut objects = json::objects(body);
        let first = async {
            let first = objects.try_next().await?;
            if method.is_client_streaming() {
                return Ok(first);
            }
            // As in etcd, whatever follows is ignored. Reading it lets the connection be reused.
            let _ = objects.next().await;
            objects = stream::empty().boxed();
            Ok::<_, Status>(Some(first.unwrap_or(Bytes::from_static(b"{}"))))
        };
        let first = tokio::time::timeout(REQUEST_TIMEOUT, first).await;
        let first = first.map_err(|_| Status::deadline_exceeded("timed out reading the request body"))??;
        let gateway = self.clone();
        let encode = move |text| gateway.clone().convert(method, text, json::to_grpc);
        let first = match first {
            Some(text) => Some(Ok(encode(text).await?)),
            None => None,
        };
        let frames = stream::iter(first).chain(objects.and_then(encode));
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        head.uri = path.parse().expect("protobuf names are valid in a path");
        head.version = Version::HTTP_2;
        head.headers = metadata(&head.headers);
        let frames = StreamBody::new(frames.map_ok(Frame::data));
        Ok((grpc, Request::from_parts(head, tonic::body::Body::new(frames))))
    }

    /// Builds the HTTP response. It waits for the first message, so that an early error sets the status code.
    async fn translate_response(
        &self,
        method: &'static MethodDescriptor,
        body: tonic::body::Body,
    ) -> Result<Response, Status> {
        let gateway = self.clone();
        let mut messages = grpc_messages(body)
            .and_then(move |message| gateway.clone().convert(method, message, json::from_grpc))
            .fuse()
            .boxed();
        let first = messages.try_next().await?;
        let body = if method.is_server_streaming() {
            let rest = messages.map(|line| line.unwrap_or_else(|status| stream_error(&status).into()));
            Body::from_stream(stream::iter(first).chain(rest).map(Ok::<_, Status>))
        } else {
            Body::from(first.ok_or_else(|| Status::internal("the service sent no response"))?)
        };
        Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
    }

    /// Converts one message of `method`, on the blocking pool if it is large.
    async fn convert(
        self,
        method: &'static MethodDescriptor,
        message: Bytes,
        conversion: fn(&MethodDescriptor, Bytes) -> Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        if message.len() <= INLINE_BYTES {
            return conversion(method, message);
        }
        let permit = self.large_conversions.acquire_owned().await;
        let converted = self.blocking.run(move || {
            let _permit = permit;
            conversion(method, message)
        });
        converted.await?
    }
}

fn error_response(status: &Status, streaming: bool) -> Response {
    let body = if streaming {
        stream_error(status)
    } else {
        json!({"error": status.message(), "code": status.code() as i32, "message": status.message()})
            .to_string()
    };
    (
        http_status(status.code()),
        [(header::CONTENT_TYPE, "application/json")],
        body,
    )
        .into_response()
}

/// The last line of a stream that failed. It has `code` as in etcd 3.6, and the fields of earlier releases.
fn stream_error(status: &Status) -> String {
    let http = http_status(status.code());
    let error = json!({
        "code": status.code() as i32,
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error }))
}

/// Splits a gRPC response into its messages, and ends with the error in its trailers. tonic's decoder would copy
/// each message on the runtime's thread, whereas a chunk from a local service already holds complete messages.
fn grpc_messages(body: tonic::body::Body) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold((body, Bytes::new()), |(mut body, mut unread)| async move {
        loop {
            if let Some([_compressed, length @ ..]) = unread.first_chunk::<GRPC_PREFIX_BYTES>()
                && let end = GRPC_PREFIX_BYTES + u32::from_be_bytes(*length) as usize
                && end <= unread.len()
            {
                let message = unread.split_to(end).slice(GRPC_PREFIX_BYTES..);
                return Ok(Some((message, (body, unread))));
            }
            match body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(chunk)) if unread.is_empty() => unread = chunk,
                Some(Ok(chunk)) => unread = [unread, chunk].concat().into(),
                Some(Err(frame)) => return frame.trailers_ref().and_then(failure).map_or(Ok(None), Err),
                None => return Ok(None),
            }
        }
    })
}

/// Returns the status in gRPC headers or trailers, if it is an error.
fn failure(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}
