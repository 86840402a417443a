//! The context of client requests.
//!
//! The middleware assigns a request id, or adopts the client's, and returns it in the response. The id
//! appears in the logs of every node that handles the request. The middleware also derives the deadline,
//! rejects requests addressed to another cluster, and counts and logs failures. A stream must report its own
//! mid-stream errors.
//!
//! Every request passes through here, so a successful one costs only one small allocation and no formatting.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, Either};
use machine::record::meta::DEFAULT_NAMESPACE;
use parking_lot::Mutex;
use proto::metadata;
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{self, HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};
use tracing::Instrument;
use types::ClusterId;
use types::limits::{FAILURE_LOGS_PER_SECOND, REQUEST_ID_BYTES};

use crate::client_refusal::ClientRefusal;
use crate::error::ServerError;
use crate::metrics::Metrics;
use crate::status::other_cluster;
use crate::tls::ClientInfo;

/// The gRPC header that carries the client's timeout.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The gRPC status. It is a header, not a trailer, if the request ends before any response message.
static STATUS: HeaderName = HeaderName::from_static("grpc-status");
static ID: HeaderName = HeaderName::from_static(metadata::REQUEST_ID);
static FALLBACK_ID: HeaderName = HeaderName::from_static(metadata::REQUEST_ID_FALLBACK);
static NAMESPACE: HeaderName = HeaderName::from_static(metadata::NAMESPACE);
static SESSION: HeaderName = HeaderName::from_static(metadata::SESSION);
static CLUSTER: HeaderName = HeaderName::from_static(metadata::CLUSTER);
/// The interval to which [`FAILURE_LOGS_PER_SECOND`] applies.
const LOG_WINDOW: Duration = Duration::from_secs(1);
/// Time by which the server's deadline precedes the client's, so that the response arrives in time. It is
/// capped at a quarter of the client's timeout.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// The principal of the node's own tasks, and of requests without credentials.
pub const ROOT: &str = "root";

tokio::task_local! {
    static CURRENT: RequestContext;
}

/// The context of the request that a task serves. The middleware sets it for the duration of the handler. A
/// task that the handler spawns, or a stream that it returns, must capture what it needs first.
struct RequestContext {
    id: Bytes,
    principal: OnceCell<Arc<str>>,
    /// The `holdfast-namespace` metadata or else the namespace of the connection, not yet validated.
    namespace: Option<HeaderValue>,
    /// The `holdfast-session` metadata, not yet validated.
    session: Option<HeaderValue>,
    deadline: Option<Instant>,
}

/// The id of the current request. It is empty in the node's own tasks.
pub fn id() -> Bytes {
    CURRENT.try_with(|current| current.id.clone()).unwrap_or_default()
}

/// The principal on whose behalf the current task acts.
pub fn principal() -> String {
    let principal = CURRENT.try_with(|current| current.principal.get().map(|name| name.to_string()));
    principal.ok().flatten().unwrap_or_else(|| ROOT.to_owned())
}

/// Names the authenticated sender of the current request. Only the first call has an effect.
pub fn set_principal(name: &Arc<str>) {
    let _ = CURRENT.try_with(|current| current.principal.set(name.clone()));
}

/// The namespace that the current request names in its metadata, else that of its connection, else the default one.
pub fn namespace() -> Result<Cow<'static, str>, Status> {
    match CURRENT.with(|current| current.namespace.clone()) {
        None => Ok(DEFAULT_NAMESPACE.into()),
        Some(value) => value
            .to_str()
            .map(|name| name.to_owned().into())
            .map_err(|_| Status::invalid_argument("metadata holdfast-namespace is not ASCII text")),
    }
}

/// The session that the current request names in its metadata, if any.
pub fn session() -> Result<Option<proto::v1::Session>, ServerError> {
    let Ok(Some(value)) = CURRENT.try_with(|current| current.session.clone()) else {
        return Ok(None);
    };
    let parts = value.to_str().ok().and_then(|text| text.split_once('/'));
    let numbers = parts.and_then(|(client_id, seq)| Some((client_id.parse().ok()?, seq.parse().ok()?)));
    let (client_id, seq) = numbers.ok_or_else(|| ServerError::Invalid {
        text: format!(
            "metadata {} must be CLIENT_ID/SEQ in decimal, got {value:?}",
            metadata::SESSION
        ),
    })?;
    Ok(Some(proto::v1::Session { client_id, seq }))
}

/// Lets a task continue the current request's work, under its id and principal but without its deadline.
pub fn detach<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let context = RequestContext {
        id: id(),
        principal: CURRENT
            .try_with(|current| current.principal.clone())
            .unwrap_or_default(),
        namespace: None,
        session: None,
        deadline: None,
    };
    CURRENT.scope(context, work)
}

/// The server-side deadline of the current request, if its client set a timeout.
pub fn deadline() -> Option<Instant> {
    CURRENT.try_with(|current| current.deadline).ok().flatten()
}

/// Formats an id for logging.
pub fn display_id(id: &[u8]) -> &str {
    std::str::from_utf8(id).unwrap_or("?")
}

/// Whether an id has a valid length and only characters that cannot be used for log injection.
fn is_valid_id(id: &[u8]) -> bool {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:/+=".contains(byte);
    (1..=REQUEST_ID_BYTES).contains(&id.len()) && id.iter().all(plain)
}

/// Returns the client-supplied request id, if it is valid.
fn client_request_id(headers: &HeaderMap) -> Option<Bytes> {
    let value = headers.get(&ID).or_else(|| headers.get(&FALLBACK_ID))?;
    is_valid_id(value.as_bytes()).then(|| Bytes::copy_from_slice(value.as_bytes()))
}

/// Returns the client's timeout minus the response margin.
fn server_timeout(headers: &HeaderMap) -> Option<Duration> {
    let timeout = client_timeout(headers)?;
    Some(timeout - RESPONSE_MARGIN.min(timeout / 4))
}

/// Parses the `grpc-timeout` header.
fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(&TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = digits.parse::<u32>().ok()?.into();
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Generates request ids from a random per-process prefix and a counter.
struct IdGenerator {
    process: u64,
    next: AtomicU64,
}

impl IdGenerator {
    /// Length of the per-process prefix, in hexadecimal digits.
    const PROCESS_DIGITS: u32 = 12;

    fn next(&self) -> Bytes {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let digits = (16 - number.leading_zeros() / 4).max(1);
        // With the exact capacity, `Bytes` takes over the buffer without another allocation.
        let mut text = Vec::with_capacity((IdGenerator::PROCESS_DIGITS + 1 + digits) as usize);
        push_hex(&mut text, self.process, IdGenerator::PROCESS_DIGITS);
        text.push(b'-');
        push_hex(&mut text, number, digits);
        Bytes::from(text)
    }
}

/// Appends the last `digits` hexadecimal digits of `number`.
fn push_hex(text: &mut Vec<u8>, number: u64, digits: u32) {
    for position in (0..digits).rev() {
        text.push(b"0123456789abcdef"[(number >> (4 * position)) as usize & 15]);
    }
}

/// Limits the rate of failure logs, so that an outage does not flood the log.
struct LogRateLimiter(Mutex<LogWindow>);

struct LogWindow {
    since: Instant,
    logged: usize,
    suppressed: u64,
}

impl LogRateLimiter {
    fn new() -> LogRateLimiter {
        LogRateLimiter(Mutex::new(LogWindow {
            since: Instant::now(),
            logged: 0,
            suppressed: 0,
        }))
    }

    /// If another failure may be logged, returns the number suppressed since the previous one.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        if now.saturating_duration_since(window.since) >= LOG_WINDOW {
            window.since = now;
            window.logged = 0;
        }
        if window.logged >= FAILURE_LOGS_PER_SECOND {
            window.suppressed += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

/// Sets up the context of each client request.
pub(crate) struct Requests {
    ids: IdGenerator,
    /// This cluster's id, as a header value.
    cluster: HeaderValue,
    refusal: Arc<ClientRefusal>,
    metrics: Arc<Metrics>,
    log_limiter: LogRateLimiter,
}

impl Requests {
    /// `process` is a random number that makes the request ids unique across processes.
    pub(crate) fn new(
        process: u64,
        cluster: ClusterId,
        refusal: Arc<ClientRefusal>,
        metrics: Arc<Metrics>,
    ) -> Arc<Requests> {
        let ids = IdGenerator {
            process,
            next: AtomicU64::new(1),
        };
        let cluster = HeaderValue::try_from(cluster.to_string());
        Arc::new(Requests {
            ids,
            cluster: cluster.expect("hexadecimal digits are a valid header value"),
            refusal,
            metrics,
            log_limiter: LogRateLimiter::new(),
        })
    }

    /// Returns the context of a request, which [`Arrival::serve`] enters.
    pub(crate) fn receive<B>(self: &Arc<Self>, request: &http::Request<B>) -> Arrival {
        self.metrics.requests.inc();
        let headers = request.headers();
        let id = client_request_id(headers).unwrap_or_else(|| self.ids.next());
        let of_connection = || request.extensions().get::<ClientInfo>()?.namespace.as_ref();
        Arrival {
            span: tracing::debug_span!("request", id = display_id(&id), path = request.uri().path()),
            path: request.uri().path_and_query().cloned(),
            rejection: self.check_cluster(headers),
            context: RequestContext {
                principal: OnceCell::new(),
                namespace: headers.get(&NAMESPACE).or_else(of_connection).cloned(),
                session: headers.get(&SESSION).cloned(),
                deadline: server_timeout(headers).map(|time| Instant::now() + time),
                id,
            },
            requests: self.clone(),
        }
    }

    /// Returns an error if the request is addressed to another cluster, or may be meant for one.
    fn check_cluster(&self, headers: &HeaderMap) -> Option<Status> {
        if let Some(text) = self.refusal.reason() {
            return Some(ServerError::Unavailable { text }.into());
        }
        let requested = headers
            .get(&CLUSTER)
            .filter(|requested| **requested != self.cluster)?;
        Some(other_cluster(
            display_id(self.cluster.as_bytes()),
            display_id(requested.as_bytes()),
        ))
    }

    fn record_failure(&self, id: &[u8], path: &str, headers: &HeaderMap) {
        let code = headers
            .get(&STATUS)
            .map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()));
        self.metrics.record_failure(code);
        let serious = matches!(code, Code::Internal | Code::Unavailable | Code::DataLoss);
        // Under overload most requests are rejected, so avoid decoding a status that will not be logged.
        if !serious && !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        let Some(status) = Status::from_header_map(headers) else {
            return;
        };
        let detail = status.metadata().get(metadata::DETAIL);
        let detail = detail.and_then(|detail| detail.to_str().ok()).unwrap_or_default();
        let request = display_id(id);
        let text = status.message();
        if !serious {
            // The client has received the error and is responsible for handling it.
            tracing::debug!(request, path, ?code, text, detail, "request rejected");
        } else if let Some(suppressed) = self.log_limiter.admit(Instant::now()) {
            tracing::warn!(
                request,
                path,
                ?code,
                text,
                detail,
                untold = suppressed,
                "request failed"
            );
        }
    }
}

/// A request that has yet to be served.
pub(crate) struct Arrival {
    requests: Arc<Requests>,
    context: RequestContext,
    span: tracing::Span,
    path: Option<PathAndQuery>,
    rejection: Option<Status>,
}

impl Arrival {
    /// Polls `handler` in the request's context, unless the request is rejected, and completes the response.
    pub(crate) fn serve<B: Default>(
        self,
        handler: impl Future<Output = http::Response<B>>,
    ) -> impl Future<Output = http::Response<B>> {
        let id = self.context.id.clone();
        let served = match self.rejection {
            Some(status) => Either::Left(future::ready(status.into_http())),
            None => Either::Right(CURRENT.scope(self.context, handler).instrument(self.span)),
        };
        served.map(move |mut response| {
            let headers = response.headers_mut();
            headers.insert(&CLUSTER, self.requests.cluster.clone());
            if headers.get(&STATUS).is_some_and(|status| status != "0") {
                let path = self.path.as_ref().map_or("", PathAndQuery::path);
                self.requests.record_failure(&id, path, headers);
            }
            if let Ok(mut value) = HeaderValue::from_maybe_shared(id) {
                // Every id is different, so keep it out of the connection's HPACK table.
                value.set_sensitive(true);
                headers.insert(&ID, value);
            }
            response
        })
    }
}

#[cfg(test)]
mod tests;
