//! Client errors, classified by what the caller should do next. This is the only module that interprets gRPC
//! status codes.

use crate::tls::Closed;
use holdfast_api::metadata;
use holdfast_api::v1::EntityErrorKind;
use std::fmt;
use std::time::Duration;
use tonic::{Code, Status};

/// The start of the message of every denial by the guard.
pub const GUARD_DENIAL: &str = "denied by the guard";

/// The class of an [`Error`](struct@Error), which determines what the caller should do next.
///
/// Unless a write is deduplicated, "was not applied" may hold only for its last attempt. See the
/// [crate documentation](crate#errors).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The request is invalid. Correct it before retrying.
    Invalid,
    /// The request names something that does not exist.
    NotFound,
    /// The cluster's current state does not allow the request, and it was not applied.
    Refused,
    /// The cluster is overloaded or has reached a limit, and the request was not applied. Retry later.
    Retry,
    /// No controller was reachable or able to serve the request, and it was not applied. Check the endpoints
    /// and the controllers.
    Unavailable,
    /// The request timed out or its connection broke after it was sent, so it may have been applied. Read the
    /// state before repeating a write.
    Unknown,
    /// The session has expired or no longer retains this write's result, so an earlier attempt may have been
    /// applied. Read the state before repeating the write. The client opens a new session automatically.
    SessionExpired,
    /// The caller lacks a valid credential or a permission, or every endpoint failed the TLS handshake for a
    /// reason that a retry does not fix.
    Denied,
    /// The server does not implement this RPC. Upgrade it.
    Unsupported,
    /// Stored data is corrupt. Check the controllers' logs before doing anything else.
    Corrupt,
    /// Holdfast has a bug. Please report it.
    Internal,
}

impl ErrorKind {
    /// Returns a one-line hint for the user on what to do next.
    pub fn advice(self) -> &'static str {
        match self {
            ErrorKind::Invalid => "correct the request",
            ErrorKind::NotFound => "check the name or ID",
            ErrorKind::Refused => "nothing was done; check the current state before retrying",
            ErrorKind::Retry => "nothing was done; retry later",
            ErrorKind::Unavailable => {
                "nothing was done; check the endpoints and that a quorum of controllers is running"
            }
            ErrorKind::Unknown => "the request may have been applied; check the state before retrying",
            ErrorKind::SessionExpired => {
                "an earlier attempt may have been applied; check the state before retrying"
            }
            ErrorKind::Denied => "check the credentials and permissions",
            ErrorKind::Unsupported => "this controller is older than the client; upgrade it",
            ErrorKind::Corrupt => "data is corrupt; check the controllers' logs first",
            ErrorKind::Internal => "this is a bug in Holdfast; report it with the controllers' logs",
        }
    }

    fn from_status(status: &Status) -> ErrorKind {
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange => ErrorKind::Invalid,
            Code::NotFound => ErrorKind::NotFound,
            Code::FailedPrecondition | Code::Aborted if is_session_expired(status) => {
                ErrorKind::SessionExpired
            }
            Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists => ErrorKind::Refused,
            Code::ResourceExhausted => ErrorKind::Retry,
            Code::Unavailable if is_not_sent(status) || is_closed_before_sending(status) => {
                ErrorKind::Unavailable
            }
            Code::Ok | Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                ErrorKind::Unknown
            }
            Code::PermissionDenied | Code::Unauthenticated => ErrorKind::Denied,
            Code::Unimplemented if entity_kind(status).is_some() => ErrorKind::Invalid,
            Code::Unimplemented => ErrorKind::Unsupported,
            Code::DataLoss => ErrorKind::Corrupt,
            Code::Internal if is_broken_connection(status) => ErrorKind::Unknown,
            Code::Internal => ErrorKind::Internal,
        }
    }
}

/// Why a call has failed with [`ErrorKind::Denied`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Denial {
    /// The caller lacks a permission.
    Permission,
    /// The cluster requires a credential, and the caller has sent none.
    NoCredential,
    /// The credential is invalid, revoked or expired.
    BadCredential,
    /// Any other cause, such as a failed TLS handshake.
    Other,
}

/// The error of a failed call, after any retries.
#[derive(Clone, Debug, thiserror::Error)]
pub struct Error {
    /// The class of the error, which determines what to do next.
    pub kind: ErrorKind,
    /// The name of the RPC in `holdfast.v1`, or `Connect` for an error in the client's configuration.
    pub operation: &'static str,
    /// The server's error message, or a description of the transport failure.
    pub message: String,
    /// The endpoint that the failed attempt was sent to, if known.
    pub endpoint: Option<String>,
    /// How long the server asked the client to wait before retrying.
    pub retry_after: Option<Duration>,
    /// Whether the server rejected this attempt without proposing it. This says nothing about earlier
    /// attempts.
    pub(crate) not_sent: bool,
    pub(crate) entity_kind: Option<EntityErrorKind>,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.operation, self.message)?;
        match &self.endpoint {
            Some(endpoint) => write!(f, " (from {endpoint})"),
            None => Ok(()),
        }
    }
}

impl Error {
    /// Returns whether the guard denied the request. The message then names the policy and its rule, and says when
    /// to retry.
    pub fn is_guard_denial(&self) -> bool {
        self.kind == ErrorKind::Refused && self.message.starts_with(GUARD_DENIAL)
    }

    /// For a change that was refused because it endangers data, returns its hazards in words, and the token for
    /// [`Client::accepting`](crate::Client::accepting). Controllers that are being upgraded give no token.
    pub fn hazards(&self) -> Option<(&str, Option<&str>)> {
        if self.kind != ErrorKind::Refused {
            return None;
        }
        // The state machine replicates this text, so it is fixed.
        let (hazards, rest) = self.message.rsplit_once(" pass --force")?;
        let token = rest.strip_prefix('=').and_then(|rest| rest.split(' ').next());
        Some((hazards.trim_end_matches(';'), token))
    }

    /// Returns the cause of an error of the kind [`ErrorKind::Denied`].
    pub fn denial(&self) -> Option<Denial> {
        // The status codes do not tell these apart, but the start of the message is fixed.
        let denial = match self.message.split(':').next() {
            Some("permission denied") => Denial::Permission,
            Some("authentication is required") => Denial::NoCredential,
            Some("authentication failed") => Denial::BadCredential,
            _ => Denial::Other,
        };
        (self.kind == ErrorKind::Denied).then_some(denial)
    }

    /// Returns why the call of an entity did not succeed, if the controller has said so.
    pub fn entity_kind(&self) -> Option<EntityErrorKind> {
        self.entity_kind
    }

    pub(crate) fn new(kind: ErrorKind, operation: &'static str, message: impl Into<String>) -> Error {
        Error {
            kind,
            operation,
            message: message.into(),
            endpoint: None,
            retry_after: None,
            not_sent: false,
            entity_kind: None,
        }
    }

    pub(crate) fn from_status(operation: &'static str, endpoint: &str, status: &Status) -> Error {
        Error {
            kind: ErrorKind::from_status(status),
            operation,
            message: status_message(status),
            endpoint: Some(endpoint.to_owned()),
            retry_after: retry_after(status),
            not_sent: is_not_sent(status),
            entity_kind: entity_kind(status),
        }
    }

    /// Returns whether the error is transient, so that the client should send the same request again.
    pub(crate) fn may_retry(&self) -> bool {
        match self.kind {
            ErrorKind::Retry | ErrorKind::Unavailable | ErrorKind::Unknown => true,
            ErrorKind::Invalid
            | ErrorKind::NotFound
            | ErrorKind::Refused
            | ErrorKind::SessionExpired
            | ErrorKind::Denied
            | ErrorKind::Unsupported
            | ErrorKind::Corrupt
            | ErrorKind::Internal => false,
        }
    }
}

fn entity_kind(status: &Status) -> Option<EntityErrorKind> {
    let name = status.metadata().get(metadata::ENTITY_ERROR)?;
    EntityErrorKind::from_str_name(name.to_str().ok()?)
}

fn is_not_sent(status: &Status) -> bool {
    status.metadata().contains_key(metadata::NOT_SENT)
}

/// Returns whether the request found its TLS connection closed, and was therefore never sent.
fn is_closed_before_sending(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
    causes.any(<dyn std::error::Error>::is::<Closed>)
}

fn is_session_expired(status: &Status) -> bool {
    status.metadata().contains_key(metadata::SESSION_EXPIRED)
}

/// Returns whether the call failed in the transport and not in the server. tonic reports some transport
/// failures as `Internal`.
pub(crate) fn is_broken_connection(status: &Status) -> bool {
    let has_source = std::error::Error::source(status).is_some();
    has_source
        && matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled
        )
}

fn retry_after(status: &Status) -> Option<Duration> {
    let value = status.metadata().get(metadata::RETRY_AFTER_MS)?.to_str().ok()?;
    value.parse().ok().map(Duration::from_millis)
}

/// Returns the server's message, or the chain of causes of a transport failure.
fn status_message(status: &Status) -> String {
    if !is_broken_connection(status) {
        // The status message may be a fixed etcd text that programs match on. The detail gives the cause.
        let detail = status.metadata().get(metadata::DETAIL);
        return match detail.and_then(|detail| detail.to_str().ok()) {
            Some(detail) => detail.to_owned(),
            None if status.message().is_empty() => format!("{:?}", status.code()),
            None => status.message().to_owned(),
        };
    }
    chain(std::error::Error::source(status).unwrap_or(status))
}

/// Converts an [`ErrorKind::NotFound`] error into `Ok(None)`. Other errors are returned unchanged.
///
/// ```no_run
/// use holdfast_client::{ServiceName, ignore_not_found};
///
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let web = ServiceName::new("default", "web");
/// if ignore_not_found(client.service(&web).await)?.is_none() {
///     println!("{web} does not exist");
/// }
/// # Ok(()) }
/// ```
pub fn ignore_not_found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Formats an error and its chain of causes on one line, omitting causes that the text already contains.
pub fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let part = cause.to_string();
        if !text.contains(&part) {
            text.push_str(": ");
            text.push_str(&part);
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session_expired(text: &str) -> Status {
        let mut status = Status::failed_precondition(text);
        let mark = "1".parse().expect("ascii");
        status.metadata_mut().insert(metadata::SESSION_EXPIRED, mark);
        status
    }

    #[test]
    fn status_codes_map_to_error_kinds() {
        for (status, kind) in [
            (Status::invalid_argument("x"), ErrorKind::Invalid),
            (Status::not_found("x"), ErrorKind::NotFound),
            (Status::already_exists("x"), ErrorKind::Refused),
            (Status::failed_precondition("generation is 3"), ErrorKind::Refused),
            (
                session_expired("session 7 is unknown or has expired"),
                ErrorKind::SessionExpired,
            ),
            (
                session_expired("session 7 is at seq 90, 3 is too late"),
                ErrorKind::SessionExpired,
            ),
            (Status::resource_exhausted("busy"), ErrorKind::Retry),
            (Status::unavailable("no leader"), ErrorKind::Unknown),
            (Status::deadline_exceeded("late"), ErrorKind::Unknown),
            (Status::unimplemented("auth"), ErrorKind::Unsupported),
            (Status::data_loss("checksum"), ErrorKind::Corrupt),
            (Status::internal("bug"), ErrorKind::Internal),
        ] {
            assert_eq!(Error::from_status("Op", "a:1", &status).kind, kind, "{status:?}");
        }
    }

    #[test]
    fn ignore_not_found_keeps_other_errors() {
        let failed = |kind| Err::<u8, _>(Error::new(kind, "Op", "x"));
        assert!(matches!(ignore_not_found(failed(ErrorKind::NotFound)), Ok(None)));
        assert!(ignore_not_found(failed(ErrorKind::Unknown)).is_err());
        assert!(matches!(ignore_not_found(Ok(1)), Ok(Some(1))));
    }

    #[test]
    fn error_metadata_is_parsed() {
        let mut status = Status::unavailable("etcdserver: no leader");
        for (key, value) in [
            (metadata::NOT_SENT, "1"),
            (metadata::RETRY_AFTER_MS, "250"),
            (metadata::DETAIL, "partition 3 has no leader"),
        ] {
            status.metadata_mut().insert(key, value.parse().expect("ascii"));
        }
        let error = Error::from_status("Op", "a:1", &status);
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert_eq!(error.retry_after, Some(Duration::from_millis(250)));
        assert_eq!(error.to_string(), "Op: partition 3 has no leader (from a:1)");
    }

    #[test]
    fn only_transient_errors_are_retried() {
        for (kind, retried) in [
            (ErrorKind::Unknown, true),
            (ErrorKind::Retry, true),
            (ErrorKind::Unavailable, true),
            (ErrorKind::SessionExpired, false),
            (ErrorKind::Refused, false),
        ] {
            assert_eq!(Error::new(kind, "Op", "x").may_retry(), retried, "{kind:?}");
        }
    }
}
