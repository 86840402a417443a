//! Error responses that the load balancer generates itself, with `Retry-After` where a retry can help.

use std::time::Duration;

use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use types::limits;

use crate::body::ResponseBody;

/// Why a request gets no response from an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// No instance became available within the hold timeout.
    NoInstance(Duration),
    /// The limit on held requests has been reached.
    TooManyHeld(u32),
    /// Too many requests are in flight.
    Overloaded,
    /// The load balancer is shutting down.
    Stopping,
    /// The connection broke before the response, and the request cannot be retried.
    Aborted,
    /// The request uses the `CONNECT` method.
    ConnectUnsupported,
    /// The request is malformed, for the given reason.
    BadRequest(&'static str),
    /// The request has a transfer coding other than `chunked`.
    UnsupportedCoding,
    /// The instance's response cannot be forwarded, for the given reason.
    BadResponse(&'static str),
    /// An `OPTIONS` request has `Max-Forwards: 0`, so the load balancer is its final recipient.
    LastHopOptions,
    /// The same for a `TRACE` request.
    LastHopTrace,
    /// The idempotency key (`traffic.journal.header`) is invalid.
    InvalidKey,
    /// The body exceeds the journal's size limit, given in bytes.
    TooLarge(usize),
    /// The request could not be written to the journal.
    JournalUnavailable,
    /// The limit on unfinished journaled requests has been reached.
    TooManyUnfinished(usize),
    /// A request with the same idempotency key is still in progress.
    InProgress,
    /// The idempotency key was used for a different request.
    KeyReused,
    /// The request completed, but its response was too large to store.
    ResponseNotStored,
    /// The request completed, but its response does not record whose it is.
    CallerUnknown,
}

/// The methods named in `Allow`. Others, except `CONNECT`, are forwarded too.
const ALLOWED_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS";

impl Rejection {
    /// Returns the value of the `reason` label in metrics.
    pub fn label(self) -> &'static str {
        use Rejection::*;
        match self {
            NoInstance(_) => "no_instance",
            TooManyHeld(_) => "queue_full",
            Overloaded => "overloaded",
            Stopping => "stopping",
            Aborted => "aborted",
            BadResponse(_) => "bad_response",
            ConnectUnsupported | BadRequest(_) | UnsupportedCoding => "bad_request",
            LastHopOptions | LastHopTrace => "max_forwards",
            InvalidKey | TooLarge(_) | JournalUnavailable | TooManyUnfinished(_) | InProgress | KeyReused
            | ResponseNotStored | CallerUnknown => "journal",
        }
    }

    /// Returns the status, the `Retry-After` seconds and the message.
    fn parts(self) -> (StatusCode, Option<u64>, String) {
        match self {
            Rejection::NoInstance(held) => {
                let text = format!(
                    "no instance of this service was ready within {} s; try again",
                    held.as_secs_f64()
                );
                (StatusCode::SERVICE_UNAVAILABLE, Some(5), text)
            }
            Rejection::TooManyHeld(limit) => {
                let text = format!(
                    "no instance of this service is ready and {limit} requests are already waiting; try again"
                );
                (StatusCode::SERVICE_UNAVAILABLE, Some(5), text)
            }
            Rejection::Overloaded => {
                let text = "too many requests in flight; try again".to_owned();
                (StatusCode::SERVICE_UNAVAILABLE, Some(1), text)
            }
            Rejection::Stopping => {
                let text = "the load balancer is shutting down; try again".to_owned();
                (StatusCode::SERVICE_UNAVAILABLE, Some(1), text)
            }
            Rejection::Aborted => {
                let text =
                    "connection closed before the response; the request may or may not have been executed";
                (StatusCode::BAD_GATEWAY, None, text.to_owned())
            }
            Rejection::ConnectUnsupported => {
                let text = "CONNECT is not supported".to_owned();
                (StatusCode::METHOD_NOT_ALLOWED, None, text)
            }
            Rejection::BadRequest(reason) => (StatusCode::BAD_REQUEST, None, reason.to_owned()),
            Rejection::UnsupportedCoding => {
                let text = "only the chunked transfer coding is supported".to_owned();
                (StatusCode::NOT_IMPLEMENTED, None, text)
            }
            Rejection::BadResponse(reason) => (StatusCode::BAD_GATEWAY, None, reason.to_owned()),
            Rejection::LastHopOptions => (StatusCode::OK, None, ALLOWED_METHODS.to_owned()),
            Rejection::LastHopTrace => {
                let text = "the load balancer does not respond to TRACE".to_owned();
                (StatusCode::METHOD_NOT_ALLOWED, None, text)
            }
            _ => self.journal_parts(),
        }
    }

    /// Like `parts`, for the rejections that apply only to journaled requests.
    fn journal_parts(self) -> (StatusCode, Option<u64>, String) {
        let retry_soon = Some(1);
        let (status, retry_after, text) = match self {
            Rejection::InvalidKey => {
                let text = format!(
                    "the idempotency key must be 1 to {} printable ASCII characters",
                    limits::JOURNAL_KEY_BYTES
                );
                return (StatusCode::BAD_REQUEST, None, text);
            }
            Rejection::TooLarge(limit) => {
                let text = format!("journaled request exceeds {limit} bytes (traffic.journal.bytes)");
                return (StatusCode::PAYLOAD_TOO_LARGE, None, text);
            }
            Rejection::TooManyUnfinished(limit) => {
                let text = format!("{limit} journaled requests are unfinished (traffic.journal.requests)");
                return (StatusCode::SERVICE_UNAVAILABLE, retry_soon, text);
            }
            Rejection::InProgress => (
                StatusCode::CONFLICT,
                retry_soon,
                "a request with this idempotency key is still in progress; try again",
            ),
            Rejection::KeyReused => (
                StatusCode::UNPROCESSABLE_ENTITY,
                None,
                "this idempotency key was used with a different method, target, body or headers; use a new key for a new request",
            ),
            Rejection::ResponseNotStored => (
                StatusCode::GONE,
                None,
                "the request completed, but its response was too large to store (traffic.journal.bytes)",
            ),
            Rejection::CallerUnknown => (
                StatusCode::GONE,
                None,
                "the request completed, but an older load balancer stored its response without recording the caller",
            ),
            _ => (
                StatusCode::SERVICE_UNAVAILABLE,
                retry_soon,
                "cannot write the request to the journal, so it was not forwarded; try again",
            ),
        };
        (status, retry_after, text.to_owned())
    }

    /// Builds the response, as a gRPC status if `grpc` is set and as plain text otherwise.
    pub fn into_response(self, grpc: bool) -> Response<ResponseBody> {
        let (status, retry_after, text) = self.parts();
        let mut response = Response::new(ResponseBody::text(String::new()));
        let headers = response.headers_mut();
        if let Some(seconds) = retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if status == StatusCode::METHOD_NOT_ALLOWED || self == Rejection::LastHopOptions {
            headers.insert(header::ALLOW, HeaderValue::from_static(ALLOWED_METHODS));
        }
        if grpc {
            // A gRPC trailers-only response. Status 14 is UNAVAILABLE.
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            headers.insert("grpc-status", HeaderValue::from_static("14"));
            if let Ok(text) = text.parse() {
                headers.insert("grpc-message", text);
            }
            return response;
        }
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        *response.status_mut() = status;
        *response.body_mut() = ResponseBody::text(text + "\n");
        response
    }
}
