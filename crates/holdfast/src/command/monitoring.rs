//! The HTTP endpoints of the agent and the load balancer: `/metrics`, `/livez` and `/readyz`, as on a
//! controller. Other hosts get the metrics only over TLS with a client certificate. The daemon presents the certificate
//! that it has, which is a client's, so a scraper cannot verify it.

use crate::context::Context;
use crate::failure::{Failure, Result};
use env::{Connection, Incoming, Net, TcpNet};
use futures::StreamExt;
use holdfast_tls::{ClientAuth, Tls};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use node::exposure::is_loopback;
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

/// Maximum number of connections served concurrently. Each carries one request.
const MAX_CONNECTIONS: usize = 16;
/// Time limit for one connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The flag that opens a daemon's metrics.
#[derive(clap::Args, Debug)]
pub struct Exposure {
    /// Serve /metrics to other hosts in plaintext, and without a client certificate
    #[arg(long, global = true, env = "HOLDFAST_INSECURE")]
    insecure: bool,
}

/// Where a daemon serves the endpoints, and to whom.
pub struct MonitoringPort {
    address: Option<String>,
    is_insecure: bool,
    /// The daemon's certificate, and the CA of those who may read its metrics.
    tls: Option<Tls>,
}

impl MonitoringPort {
    /// `connection` has the daemon's credentials for the controllers.
    pub fn new(address: Option<String>, exposure: &Exposure, connection: &Context) -> Result<MonitoringPort> {
        let files = connection.credentials().tls;
        let tls = files
            .filter(|files| files.ca.is_some() && files.cert.is_some())
            .map(Tls::load);
        Ok(MonitoringPort {
            address,
            is_insecure: exposure.insecure,
            tls: tls
                .transpose()
                .map_err(|error| Failure::usage(error.to_string()))?,
        })
    }

    /// Performs the handshake, if the client begins one. Also returns whether the client may read the metrics.
    async fn accept(&self, connection: Connection) -> io::Result<(Connection, bool)> {
        let remote = connection.remote().clone();
        let mut stream = BufReader::new(connection);
        let is_handshake = stream.fill_buf().await?.first() == Some(&holdfast_tls::HANDSHAKE_RECORD);
        if is_handshake && let Some(tls) = &self.tls {
            let stream = tls.accept(stream, ClientAuth::Required, &[b"http/1.1"]).await?;
            return Ok((Connection::new(stream, &remote), true));
        }
        Ok((
            Connection::new(stream, &remote),
            self.is_insecure || is_loopback(&remote),
        ))
    }
}

/// Runs `work`, and serves the endpoints until it ends, if the port has an address.
pub async fn serve_during<T>(
    port: &MonitoringPort,
    metrics: impl Fn() -> String,
    not_ready_reasons: impl Fn() -> Vec<String>,
    work: impl Future<Output = T>,
) -> Result<T> {
    let Some(address) = &port.address else {
        return Ok(work.await);
    };
    let listener = TcpNet.listen(address).await.map_err(|error| {
        Failure::failed(format!("cannot listen on {address}: {error}")).with_hint("change --listen-http")
    })?;
    tracing::info!(
        address = listener.local_address(),
        "serving metrics and health checks"
    );
    let serve = async |connection: io::Result<Connection>| {
        let (connection, may_read_metrics) = port.accept(connection?).await?;
        let service = hyper::service::service_fn(|request: hyper::Request<_>| {
            let response = respond(
                request.uri().path(),
                may_read_metrics,
                &metrics,
                &not_ready_reasons,
            );
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let served = hyper::server::conn::http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(connection), service);
        served.await.map_err(io::Error::other)
    };
    let serving = Incoming::new(listener).for_each_concurrent(MAX_CONNECTIONS, |connection| async {
        let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serve(connection)).await;
    });
    tokio::select! {
        output = work => Ok(output),
        () = serving => Err(Failure::failed(format!("stopped accepting connections on {address}"))),
    }
}

fn respond(
    path: &str,
    may_read_metrics: bool,
    metrics: impl Fn() -> String,
    not_ready_reasons: impl Fn() -> Vec<String>,
) -> Response<String> {
    let (status, body) = match path {
        "/metrics" if may_read_metrics => (StatusCode::OK, metrics()),
        "/metrics" => (
            StatusCode::UNAUTHORIZED,
            "other hosts need https and a client certificate, unless this process has --insecure\n"
                .to_owned(),
        ),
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
        "/metrics" if may_read_metrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
