//! Metrics and readiness of a running webhook.

use std::sync::Arc;
use std::time::Duration;

use holdfast_tls::Tls;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::review::Verdict;

/// Observes the webhook that [`super::run`] runs. Clones observe the same one.
#[derive(Clone)]
pub struct Monitor {
    /// Set while the webhook accepts connections.
    pub(super) serving: Arc<Mutex<Option<Tls>>>,
    pub(super) rejected_connections: Counter,
    pub(super) invalid_requests: Counter,
    reviews: Family<[(&'static str, &'static str); 1], Counter>,
    review_seconds: Histogram,
}

impl Default for Monitor {
    fn default() -> Monitor {
        Monitor {
            serving: Arc::default(),
            rejected_connections: Counter::default(),
            invalid_requests: Counter::default(),
            reviews: Family::default(),
            review_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 14)),
        }
    }
}

impl Monitor {
    pub(super) fn record(&self, verdict: &Verdict, elapsed: Duration) {
        self.reviews.get_or_create(&[("result", verdict.name())]).inc();
        self.review_seconds.observe(elapsed.as_secs_f64());
    }

    /// Returns the metrics in the OpenMetrics text format.
    pub fn metrics(&self) -> String {
        let mut registry = Registry::with_prefix("holdfast_webhook");
        let help = "Number of admission reviews, by result";
        registry.register("reviews", help, self.reviews.clone());
        let help = "Duration of admission reviews, in seconds";
        registry.register("review_seconds", help, self.review_seconds.clone());
        let help = "Number of requests that were malformed, too large or too slow";
        registry.register("invalid_requests", help, self.invalid_requests.clone());
        let help = "Number of connections whose TLS handshake failed or whose client was not accepted";
        registry.register("rejected_connections", help, self.rejected_connections.clone());
        if let Some(tls) = &*self.serving.lock() {
            let help = "When the certificate expires, in seconds since the Unix epoch";
            let seconds = ConstGauge::new((tls.expires_ms().unwrap_or(0) / 1000) as i64);
            registry.register("tls_certificate_expiry_timestamp_seconds", help, seconds);
            let help = "1 if the TLS files are unusable, so that an earlier version is still in use";
            let failed = ConstGauge::new(i64::from(tls.reload_error().is_some()));
            registry.register("tls_reload_failed", help, failed);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)
            .expect("writing to a string succeeds");
        text
    }

    /// Returns the reasons why the webhook cannot serve. Unreachable controllers are none, because it then still
    /// admits harmless requests and explains its denials.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        match *self.serving.lock() {
            Some(_) => Vec::new(),
            None => vec!["not accepting admission reviews".to_owned()],
        }
    }
}
