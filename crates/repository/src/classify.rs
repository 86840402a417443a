//! Converts object store errors to repository errors: decides whether a retry can help, and what to advise.
//!
//! A response is permanent if its status blames the request (3xx, 4xx or 501), with the exceptions that stores
//! document as retryable. Anything unrecognized is taken for an outage.

use std::error::Error as StdError;
use std::fmt::Display;
use std::io;

use object_store::client::{HttpError, HttpErrorKind};

use crate::error::{Cause, Error};
use crate::redact;
use crate::response::Response;

const CONDITIONAL_WRITES: &str = "the object store must support conditional writes (create-if-absent)";
const WRONG_REGION: &str = "check AWS_REGION and the endpoint";

/// Error codes for credentials that are wrong or lack a permission, whatever the status.
const CREDENTIAL_CODES: [&str; 7] = [
    "AccessDenied",
    "AllAccessDisabled",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];
/// Error codes for a request that was corrupted in transit or met a temporary condition, whatever the status.
const TRANSIENT_CODES: [&str; 7] = [
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "KMS.KMSInternalException",
    "OperationAborted",
    "ServiceUnavailable",
    "XAmzContentSHA256Mismatch",
];
/// Parts of the client's errors that mean it could not obtain credentials. Without configured ones, it
/// requests them from the cloud's metadata service, which most machines lack.
const CREDENTIAL_SOURCES: [&str; 5] = [
    "/latest/api/token",
    "/latest/meta-data/",
    "/computeMetadata/",
    "/metadata/identity/",
    "Error reading federated token file",
];

/// A cause, with advice for the operator if there is any.
type Diagnosis = (Cause, Option<String>);

/// Converts the error of a request to the repository at `url`.
pub(crate) fn store_error(
    url: &str,
    operation: &'static str,
    object: impl Display,
    error: &object_store::Error,
) -> Error {
    let (cause, advice) = match diagnose(error) {
        (Cause::Credentials, None) => (Cause::Credentials, Some(credentials_advice(url).to_owned())),
        diagnosis => diagnosis,
    };
    let mut detail = redact::describe(error);
    detail.extend(advice.map(|advice| format!("; {advice}")));
    Error {
        source: Some(detail.into()),
        ..Error::new(operation, object, cause)
    }
}

fn credentials_advice(url: &str) -> &'static str {
    match url.split(':').next() {
        Some("s3" | "s3a") => "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permissions",
        Some("gs") => "check GOOGLE_APPLICATION_CREDENTIALS, and the account's permissions",
        Some("az") => {
            "check AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or the identity's role"
        }
        _ => "check the directory's owner and permissions",
    }
}

fn rejected(advice: impl Into<String>) -> Diagnosis {
    (Cause::Rejected, Some(advice.into()))
}

fn diagnose(error: &object_store::Error) -> Diagnosis {
    use object_store::Error as E;
    let text = redact::chain(error);
    let needs_credentials = CREDENTIAL_SOURCES.iter().any(|source| text.contains(source));
    let cause = match (error, Response::parse(&text)) {
        (_, Some(response)) if matches!(response.code, "NoSuchBucket" | "ContainerNotFound") => {
            Cause::Invalid("the bucket does not exist; create it".into())
        }
        (E::NotFound { .. }, _) => Cause::Missing,
        (_, Some(response)) => match diagnose_response(&response) {
            (Cause::Rejected, _) if needs_credentials || text.contains("token request") => Cause::Credentials,
            diagnosis => return diagnosis,
        },
        (E::PermissionDenied { .. } | E::Unauthenticated { .. }, _) => Cause::Credentials,
        (E::NotImplemented { .. }, _) => return rejected(CONDITIONAL_WRITES),
        (E::InvalidPath { .. } | E::NotSupported { .. }, _) => {
            Cause::Invalid("the object store does not support this operation or path".into())
        }
        _ if needs_credentials => Cause::Credentials,
        _ if text.contains("redirect without LOCATION") => return rejected(WRONG_REGION),
        _ if text.contains("invalid peer certificate") => {
            return rejected("check this host's clock and trusted certificates (SSL_CERT_FILE)");
        }
        _ if text.contains("InvalidContentType") => {
            return rejected("the endpoint does not use TLS; try http://");
        }
        _ if text.contains("Wanted range starting") => Cause::Corrupt("truncated".into()),
        _ => classify_transport(error),
    };
    (cause, None)
}

fn diagnose_response(response: &Response<'_>) -> Diagnosis {
    let region = response.element("Region");
    let cause = match (response.status(), response.code) {
        (_, code)
            if code == "RequestTimeTooSkewed" || response.body.contains("Request date header too old") =>
        {
            return rejected("this host's clock differs from the store's; synchronize it");
        }
        (400, "AuthorizationHeaderMalformed") if !region.is_empty() => {
            return rejected(format!("the bucket is in {region:.40}, set AWS_REGION"));
        }
        (300..=303 | 305..=399, _)
        | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" | "InvalidRegion") => {
            return rejected(WRONG_REGION);
        }
        (501, _) | (_, "NotImplemented") => return rejected(CONDITIONAL_WRITES),
        (416, _) => Cause::Corrupt("truncated".into()),
        (429 | 503, _) | (_, "SlowDown" | "TooManyRequests" | "KMS.ThrottlingException") => Cause::Throttled,
        (408 | 504, _) | (_, "RequestTimeout") => Cause::Timeout,
        (status, code) if status == 507 || code.contains("StorageFull") || code.contains("QuotaExceeded") => {
            Cause::Full
        }
        (_, code) if TRANSIENT_CODES.contains(&code) => Cause::Unavailable,
        (status, code) if matches!(status, 401 | 403) || CREDENTIAL_CODES.contains(&code) => {
            Cause::Credentials
        }
        // Concurrent conditional writes, a connection that a proxy closed, and server errors.
        (304 | 409 | 412 | 499.., _) | (200, "") => Cause::Unavailable,
        (200, "NoSuchKey") => Cause::Missing,
        _ => Cause::Rejected,
    };
    (cause, None)
}

/// Classifies an error of the network or the file system.
fn classify_transport(error: &(dyn StdError + 'static)) -> Cause {
    let mut cause = Cause::Unavailable;
    for error in std::iter::successors(Some(error), |error| (*error).source()) {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => return Cause::Full,
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                    return Cause::Credentials;
                }
                io::ErrorKind::TimedOut => cause = Cause::Timeout,
                _ => {}
            }
        }
        if let Some(error) = error.downcast_ref::<HttpError>() {
            return match error.kind() {
                HttpErrorKind::Timeout => Cause::Timeout,
                _ => Cause::Unavailable,
            };
        }
    }
    cause
}

#[cfg(test)]
mod tests;
