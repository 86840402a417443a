//! The webhook's HTTPS server, which bounds connections, concurrent reviews, their size and their time.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{Connection, Incoming, NetListener};
use futures::StreamExt;
use holdfast_tls::tokio_rustls::server::TlsStream;
use holdfast_tls::{Certificate, ClientAuth, Tls, TlsFiles};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming as Body;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use types::limits::{WEBHOOK_CONNECTIONS, WEBHOOK_REQUEST_BYTES, WEBHOOK_REVIEWS};

use super::review::{Request, Review, Verdict};
use super::{Config, Error, Monitor};

const PATH: &str = "/validate";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for one request. By default, the API server waits for 10 seconds.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(9);
/// Longer than the API server keeps an idle connection, so that it does not send on one that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Age at which a connection is closed, so that its client's certificate is verified again.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(600);
/// Minimum interval between warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The response to a request that is not a review.
type Rejection = (StatusCode, String);

/// Decides on admission requests.
#[async_trait]
pub trait Reviewer: Send + Sync {
    /// Decides on one request. The server limits the time.
    async fn review(&self, request: &Request) -> Verdict;
}

pub struct Server {
    config: Config,
    tls: Tls,
    reviewer: Arc<dyn Reviewer>,
    monitor: Monitor,
    reviews: Semaphore,
    stopping: CancellationToken,
    last_warning: Mutex<Option<Instant>>,
}

impl Server {
    /// Reads the TLS files.
    pub fn new(config: Config, reviewer: Arc<dyn Reviewer>, monitor: Monitor) -> Result<Server, Error> {
        Ok(Server {
            tls: Tls::load(TlsFiles {
                ca: config.client_ca.clone(),
                cert: Some(config.cert.clone()),
                key: Some(config.key.clone()),
            })?,
            config,
            reviewer,
            monitor,
            reviews: Semaphore::new(WEBHOOK_REVIEWS),
            stopping: CancellationToken::new(),
            last_warning: Mutex::default(),
        })
    }

    /// Serves until `stop` completes and the requests in flight have ended.
    pub async fn serve(&self, listener: Box<dyn NetListener>, stop: impl Future<Output = ()>) {
        *self.monitor.serving.lock() = Some(self.tls.clone());
        let serving = Incoming::new(listener)
            .take_until(self.stopping.cancelled())
            .filter_map(|accepted| std::future::ready(accepted.ok()))
            .for_each_concurrent(WEBHOOK_CONNECTIONS, |connection| {
                self.serve_connection(connection)
            });
        let stopping = async {
            stop.await;
            *self.monitor.serving.lock() = None;
            self.stopping.cancel();
        };
        tokio::join!(serving, stopping);
    }

    async fn serve_connection(&self, connection: Connection) {
        let client = connection.remote().clone();
        let stream = match self.stopping.run_until_cancelled(self.accept(connection)).await {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => return self.report_rejection(&client, &error),
            None => return,
        };
        let service = hyper::service::service_fn(|request| self.respond(request));
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(served);
        tokio::select! {
            _ = &mut served => return,
            _ = timeout(MAX_CONNECTION_AGE, self.stopping.cancelled()) => {}
        }
        served.as_mut().graceful_shutdown();
        let _ = timeout(REVIEW_TIMEOUT, served).await;
    }

    async fn accept(&self, connection: Connection) -> io::Result<TlsStream<Connection>> {
        let client_auth = match self.config.client_ca {
            Some(_) => ClientAuth::Required,
            None => ClientAuth::None,
        };
        let handshake = self.tls.accept(connection, client_auth, &[b"http/1.1"]);
        let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = leaf.and_then(|der| Certificate::parse(der)).unwrap_or_default();
        let name = certificate.common_name;
        let accepted = &self.config.client_names;
        if !accepted.is_empty() && !accepted.contains(&name) {
            let text = format!("the client's common name {name:?} is not a --tls-client-name");
            return Err(io::Error::other(text));
        }
        Ok(stream)
    }

    fn report_rejection(&self, client: &str, error: &io::Error) {
        // TCP health checks end this way.
        if matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
        ) {
            return;
        }
        self.monitor.rejected_connections.inc();
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(client, %error, "rejected a connection");
        }
    }

    async fn respond(&self, request: hyper::Request<Body>) -> Result<Response<String>, Infallible> {
        let (status, content_type, body) = match self.handle(request).await {
            Ok(review) => (StatusCode::OK, "application/json", review),
            Err((status, text)) => {
                self.monitor.invalid_requests.inc();
                (status, "text/plain; charset=utf-8", text + "\n")
            }
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let content_type = HeaderValue::from_static(content_type);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        Ok(response)
    }

    fn is_own_path(&self, path: &str) -> bool {
        let expected = match self.config.token.as_str() {
            "" => PATH.to_owned(),
            token => format!("{PATH}/{token}"),
        };
        // The time does not depend on where they differ.
        let difference = path
            .bytes()
            .zip(expected.bytes())
            .fold(0, |bits, (a, b)| bits | (a ^ b));
        path.len() == expected.len() && difference == 0
    }

    async fn handle(&self, request: hyper::Request<Body>) -> Result<String, Rejection> {
        if request.method() != Method::POST || !self.is_own_path(request.uri().path()) {
            return Err((
                StatusCode::NOT_FOUND,
                format!("POST an AdmissionReview to {PATH}"),
            ));
        }
        let started = Instant::now();
        let deadline = started + REVIEW_TIMEOUT;
        let reading = async { (self.reviews.acquire().await, read(request.into_body()).await) };
        let Ok((_slot, request)) = timeout_at(deadline, reading).await else {
            let text = "the webhook is overloaded, or the request arrived too slowly";
            return Err((StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
        };
        let request = request?;
        let reviewing = self.reviewer.review(&request);
        let verdict = timeout_at(deadline, reviewing).await;
        let verdict =
            verdict.unwrap_or_else(|_| Verdict::Failed(format!("no decision in {REVIEW_TIMEOUT:?}")));
        self.monitor.record(&verdict, started.elapsed());
        if verdict != Verdict::Ignored {
            let old_name = request
                .old_object
                .as_ref()
                .and_then(|old| old.metadata.name.as_ref());
            tracing::info!(
                user = request.user_info.username,
                operation = request.operation,
                resource = request.resource.resource,
                name = old_name.unwrap_or(&request.name),
                ?verdict,
                "reviewed a request"
            );
        }
        Ok(verdict.to_review(&request.uid).to_string())
    }
}

async fn read(body: Body) -> Result<Request, Rejection> {
    let invalid = |cause: String| {
        (
            StatusCode::BAD_REQUEST,
            format!("invalid AdmissionReview: {cause}"),
        )
    };
    let bytes = match Limited::new(body, WEBHOOK_REQUEST_BYTES).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            let text = format!("the request is larger than {WEBHOOK_REQUEST_BYTES} bytes");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, text));
        }
        Err(error) => return Err(invalid(error.to_string())),
    };
    let review = serde_json::from_slice::<Review>(&bytes).map_err(|error| invalid(error.to_string()))?;
    Ok(Request {
        body: bytes.into(),
        ..review.request
    })
}
