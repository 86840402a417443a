//! The HTTP endpoints of the agent and the load balancer: `/metrics`, `/livez` and `/readyz`, as on a
//! controller.

use crate::failure::{Failure, Result};
use env::{Incoming, Net, TcpNet};
use futures::StreamExt;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::time::Duration;

/// Maximum number of connections served concurrently. Each carries one request.
const MAX_CONNECTIONS: usize = 16;
/// Time limit for one connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work`, and serves the endpoints at `address`, if given, until it ends.
pub async fn serve_during<T>(
    address: Option<&str>,
    metrics: impl Fn() -> String,
    not_ready_reasons: impl Fn() -> Vec<String>,
    work: impl Future<Output = T>,
) -> Result<T> {
    let Some(address) = address else {
        return Ok(work.await);
    };
    let listener = TcpNet.listen(address).await.map_err(|error| {
        Failure::failed(format!("cannot listen on {address}: {error}")).with_hint("change --listen-http")
    })?;
    tracing::info!(
        address = listener.local_address(),
        "serving metrics and health checks"
    );
    let service = hyper::service::service_fn(|request: hyper::Request<_>| {
        let response = respond(request.uri().path(), &metrics, &not_ready_reasons);
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let serving = Incoming::new(listener).for_each_concurrent(MAX_CONNECTIONS, |connection| async move {
        let Ok(connection) = connection else { return };
        let served = hyper::server::conn::http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(connection), service);
        let _ = tokio::time::timeout(CONNECTION_TIMEOUT, served).await;
    });
    tokio::select! {
        output = work => Ok(output),
        () = serving => Err(Failure::failed(format!("stopped accepting connections on {address}"))),
    }
}

fn respond(
    path: &str,
    metrics: impl Fn() -> String,
    not_ready_reasons: impl Fn() -> Vec<String>,
) -> Response<String> {
    let (status, body) = match path {
        "/metrics" => (StatusCode::OK, metrics()),
        "/livez" => (StatusCode::OK, "ok\n".to_owned()),
        "/readyz" => match not_ready_reasons().as_slice() {
            [] => (StatusCode::OK, "ok\n".to_owned()),
            reasons => (StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n") + "\n"),
        },
        _ => (
            StatusCode::NOT_FOUND,
            "try /metrics, /livez or /readyz\n".to_owned(),
        ),
    };
    let content_type = match path {
        "/metrics" => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
