//! The `[tracing]` section of a controller's configuration.

use reqwest::Url;
use serde::{Deserialize, Serialize};

/// The path at which an OTLP/HTTP collector receives traces.
const TRACES_PATH: &str = "/v1/traces";

/// `[tracing]`: OpenTelemetry traces. Headers for the collector, such as credentials, come from the environment
/// variable `OTEL_EXPORTER_OTLP_HEADERS`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TracingConfig {
    /// URL of an OTLP/HTTP collector, such as `http://127.0.0.1:4318`. Without a path, `/v1/traces` is appended.
    /// Default: none, so tracing is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Fraction of client requests to trace, from 0 to 1. Snapshot jobs and failovers are always traced.
    /// Default: 0.01.
    pub sample_ratio: f64,
    /// Whether a request with a `traceparent` is traced exactly if its sampled flag is set. If false,
    /// `sample_ratio` decides for such requests too. Default: true.
    pub parent_based: bool,
}

// The only value that is not equal to itself, a ratio of NaN, fails validation.
impl Eq for TracingConfig {}

impl Default for TracingConfig {
    fn default() -> TracingConfig {
        TracingConfig {
            endpoint: None,
            sample_ratio: 0.01,
            parent_based: true,
        }
    }
}

impl TracingConfig {
    /// Returns each invalid key of the section with the reason.
    pub fn validate(&self) -> Vec<(&'static str, String)> {
        let mut errors = Vec::new();
        if let Some(Err(text)) = self.endpoint.as_deref().map(traces_url) {
            errors.push(("endpoint", text));
        }
        if !(0.0..=1.0).contains(&self.sample_ratio) {
            let text = format!("must be between 0 and 1, got {}", self.sample_ratio);
            errors.push(("sample_ratio", text));
        }
        errors
    }
}

/// Returns the URL to which spans are posted. An error does not repeat `endpoint`, which may contain a secret.
pub(crate) fn traces_url(endpoint: &str) -> Result<Url, String> {
    let is_http = |url: &Url| matches!(url.scheme(), "http" | "https");
    let url = Url::parse(endpoint).ok().filter(is_http);
    let mut url = url.ok_or("must be an http:// or https:// URL, such as http://127.0.0.1:4318")?;
    if !url.username().is_empty() || url.password().is_some() || url.query().or(url.fragment()).is_some() {
        let text =
            "must have no credentials, query or fragment; pass credentials in OTEL_EXPORTER_OTLP_HEADERS";
        return Err(text.to_owned());
    }
    if url.path() == "/" {
        url.set_path(TRACES_PATH);
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_path_is_added_only_to_a_bare_endpoint() {
        let url = |endpoint| traces_url(endpoint).map(String::from);
        assert_eq!(url("http://otel:4318").unwrap(), "http://otel:4318/v1/traces");
        assert_eq!(
            url("https://otel/otlp/v1/traces").unwrap(),
            "https://otel/otlp/v1/traces"
        );
        for endpoint in [
            "",
            "otel:4318",
            "grpc://otel",
            "http://a:hunter2@otel",
            "http://otel?key=hunter2",
        ] {
            assert!(!url(endpoint).unwrap_err().contains("hunter2"), "{endpoint}");
        }
    }

    #[test]
    fn the_ratio_is_a_fraction() {
        for (sample_ratio, errors) in [(0.0, 0), (1.0, 0), (-0.1, 1), (1.5, 1), (f64::NAN, 1)] {
            let config = TracingConfig {
                sample_ratio,
                ..TracingConfig::default()
            };
            assert_eq!(config.validate().len(), errors, "{sample_ratio}");
        }
    }
}
