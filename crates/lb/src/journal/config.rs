//! A service's journal settings.

use std::time::Duration;

use holdfast_client::v1;
use hyper::header::{HeaderMap, HeaderName};
use types::limits;

use crate::rejection::Rejection;

/// The service's journal settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalConfig {
    header: HeaderName,
    pub(super) requests: usize,
    /// Maximum body size of a request or response.
    pub bytes: usize,
    pub(super) retention: Duration,
}

impl JournalConfig {
    /// Converts settings from a controller, which fills in defaults. `None` if the header name is invalid.
    pub fn from_proto(settings: &v1::Journal) -> Option<JournalConfig> {
        Some(JournalConfig {
            header: settings.header.parse().ok()?,
            requests: settings.requests as usize,
            bytes: settings.bytes as usize,
            retention: Duration::from_millis(settings.keep_ms),
        })
    }

    /// Returns the request's idempotency key, if it has one.
    pub fn key(&self, headers: &HeaderMap) -> Option<Result<String, Rejection>> {
        let text = headers.get(&self.header)?.to_str().unwrap_or_default();
        let fits = (1..=limits::JOURNAL_KEY_BYTES).contains(&text.len());
        Some(if fits {
            Ok(text.to_owned())
        } else {
            Err(Rejection::InvalidKey)
        })
    }
}
