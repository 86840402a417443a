//! Repeats the requests that an election has failed.
//!
//! A busy machine can cause an election at any moment, and the requests in flight then fail with UNAVAILABLE. The
//! native client and the CLI retry by themselves. etcd clients and generated gRPC clients do not, because the
//! outcome of a write is unknown. A request that is repeated here may likewise be applied twice.

use std::time::Duration;

use http_body_util::{BodyExt, Full};
use testkit::Wait;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};

use crate::secure::Connection;

/// Long enough for several elections.
const TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPTS: Wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(50));
/// The etcd methods whose request is a stream, which cannot be buffered.
const STREAMING_METHODS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];

/// The error of a gRPC client.
pub trait RequestError {
    /// Whether the status is UNAVAILABLE.
    fn is_unavailable(&self) -> bool;
}

impl RequestError for Status {
    fn is_unavailable(&self) -> bool {
        self.code() == Code::Unavailable
    }
}

impl RequestError for etcd_client::Error {
    fn is_unavailable(&self) -> bool {
        matches!(self, etcd_client::Error::GRpcStatus(status) if status.is_unavailable())
    }
}

/// Repeats `request` while it fails with UNAVAILABLE, and returns its first other result.
pub async fn retry<T, E: RequestError>(mut request: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
    let mut attempts = ATTEMPTS.start();
    loop {
        let result = request().await;
        if !result.as_ref().is_err_and(E::is_unavailable) || !attempts.pause().await {
            return result;
        }
    }
}

/// Wraps a connection, so that it does what [`retry`] does for every request. Streams are not resumed.
pub(crate) fn retrying(channel: Channel) -> Connection {
    BoxCloneSyncService::new(tower::service_fn(move |request| send(channel.clone(), request)))
}

async fn send(channel: Channel, request: Request<Body>) -> Result<Response<Body>, BoxError> {
    if STREAMING_METHODS.contains(&request.uri().path()) {
        return Ok(channel.oneshot(request).await?);
    }
    let (head, body) = request.into_parts();
    let message = body.collect().await?.to_bytes();
    let mut attempts = ATTEMPTS.start();
    loop {
        let request = Request::from_parts(head.clone(), Body::new(Full::new(message.clone())));
        let response = tokio::time::timeout(TIMEOUT, channel.clone().oneshot(request)).await??;
        // A call that fails before its first message has its status in the headers.
        let status = Status::from_header_map(response.headers());
        if !status.is_some_and(|status| status.is_unavailable()) || !attempts.pause().await {
            return Ok(response);
        }
    }
}
