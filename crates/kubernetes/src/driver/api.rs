//! Requests to the API server, with a time limit and with retries when it throttles them.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Status;

/// Time limit for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of attempts at a request that is throttled.
const THROTTLED_ATTEMPTS: u32 = 5;
/// Delay after the first throttled attempt if the server suggests none. It doubles with each attempt.
const THROTTLE_DELAY: Duration = Duration::from_millis(200);
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(10);

/// A role, a quota or a policy forbids the request.
pub const FORBIDDEN: u16 = 403;
/// The object does not exist.
pub const NOT_FOUND: u16 = 404;
/// The object exists, or has changed.
pub const CONFLICT: u16 = 409;
/// The server is overloaded.
pub const THROTTLED: u16 = 429;

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status, or 0 if there was no response and the outcome is unknown.
    pub code: u16,
    /// The operation and the cause.
    pub message: String,
}

impl ApiError {
    /// Returns whether the server will never accept the request.
    pub fn is_invalid(&self) -> bool {
        matches!(self.code, 400 | 422)
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        Status::unavailable(error.message)
    }
}

/// Sends a request. `operation` completes "cannot ..." in the error.
pub async fn request<T, F>(operation: &str, send: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = kube::Result<T>>,
{
    request_within(REQUEST_TIMEOUT, operation, send).await
}

/// Like [`request`], with another time limit.
pub async fn request_within<T, F>(
    limit: Duration,
    operation: &str,
    send: impl Fn() -> F,
) -> Result<T, ApiError>
where
    F: Future<Output = kube::Result<T>>,
{
    let mut attempt = 0;
    let (code, cause) = loop {
        attempt += 1;
        match timeout(limit, send()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(kube::Error::Api(status))) if status.code == THROTTLED && attempt < THROTTLED_ATTEMPTS => {
                let suggested = status.details.map_or(0, |details| details.retry_after_seconds);
                let delay = Duration::from_secs(suggested.into()).max(THROTTLE_DELAY * (1 << (attempt - 1)));
                sleep(delay.min(MAX_THROTTLE_DELAY)).await;
            }
            Ok(Err(kube::Error::Api(status))) => break (status.code, status.message),
            Ok(Err(error)) => break (0, holdfast_client::chain(&error)),
            Err(_) => break (0, format!("no response within {limit:?}")),
        }
    };
    let message = format!("cannot {operation}: {cause}");
    Err(ApiError { code, message })
}

/// Converts a manifest into the type that the client sends.
pub fn from_manifest<T: serde::de::DeserializeOwned>(manifest: serde_json::Value) -> Result<T, ApiError> {
    serde_json::from_value(manifest).map_err(|error| ApiError {
        code: 400,
        message: format!("invalid manifest: {error}"),
    })
}

/// Turns the error with this code into `None`.
pub fn except<T>(code: u16, result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if error.code == code => Ok(None),
        other => other.map(Some),
    }
}

/// Parses a Kubernetes quantity, such as `1900m` or `16Gi`.
pub fn parse_quantity(text: &str) -> Option<f64> {
    if let Some(number) = text.strip_suffix('m') {
        return Some(number.parse::<f64>().ok()? / 1000.0);
    }
    let (rest, base) = text
        .strip_suffix('i')
        .map_or((text, 1000_f64), |rest| (rest, 1024.0));
    let power = ["kK", "M", "G", "T", "P", "E"]
        .iter()
        .position(|unit| rest.ends_with(|c| unit.contains(c)));
    match power {
        Some(power) => Some(rest[..rest.len() - 1].parse::<f64>().ok()? * base.powi(power as i32 + 1)),
        None => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_parsed() {
        let parsed = ["2", "1900m", "3Ki", "2G", "1e3", "Gi", "1i"].map(parse_quantity);
        assert_eq!(
            parsed,
            [
                Some(2.0),
                Some(1.9),
                Some(3072.0),
                Some(2e9),
                Some(1e3),
                None,
                None
            ]
        );
    }
}
