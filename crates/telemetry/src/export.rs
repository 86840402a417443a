//! Sends finished spans to the collector, in batches and from a thread of its own.
//!
//! Submitting a span never blocks. If the collector is slow or unreachable, the queue fills and further spans are
//! dropped and counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, WithExportConfig, WithHttpConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor,
};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use prost::Message;
use reqwest::Url;
use reqwest::blocking::Client;

use crate::tracer::WallClock;

/// Maximum number of spans that wait to be exported. A snapshot of 1,024 partitions has about 6,000.
const QUEUE_SPANS: usize = 8192;
/// Maximum number of spans in one request to the collector.
const BATCH_SPANS: usize = 512;
/// Time after which a batch is exported even if it is not full.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Timeout of one request to the collector, and the time after which a batch is not retried.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the remaining spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between two warnings about failed exports.
const WARNING_INTERVAL_SECS: u64 = 60;

/// The exporter's counters.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metrics {
    exported: Counter,
    dropped: Counter,
    failures: Counter,
}

impl Metrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Spans that the trace collector has accepted";
        registry.register("tracing_spans_exported", help, self.exported.clone());
        let help = "Spans lost because the export queue was full, their export failed or the collector rejected them";
        registry.register("tracing_spans_dropped", help, self.dropped.clone());
        let help = "Batches of spans that the trace collector has rejected or not received";
        registry.register("tracing_export_failures", help, self.failures.clone());
    }
}

/// The queue of finished spans.
pub(crate) struct Pipeline {
    processor: BatchSpanProcessor,
    /// Length of the processor's queue. The processor does not report what it drops, so it is never overfilled.
    queued: Arc<AtomicUsize>,
    pub(crate) metrics: Metrics,
}

impl Pipeline {
    pub(crate) fn start(url: Url, resource: &Resource, clock: WallClock) -> Result<Pipeline, String> {
        let rejected = Arc::<AtomicU64>::default();
        let otlp = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_http_client(Collector {
                client: http_client(&url)?,
                rejected: rejected.clone(),
            })
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(url.as_str())
            .with_timeout(EXPORT_TIMEOUT)
            .build();
        let queued = Arc::<AtomicUsize>::default();
        let metrics = Metrics::default();
        let mut exporter = CountingExporter {
            otlp: otlp.map_err(|error| format!("cannot create the OTLP exporter: {error}"))?,
            url,
            rejected,
            queued: queued.clone(),
            metrics: metrics.clone(),
            clock,
            warned_secs: AtomicU64::new(0),
        };
        exporter.otlp.set_resource(resource);
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_SPANS)
            .with_max_export_batch_size(BATCH_SPANS)
            .with_scheduled_delay(BATCH_DELAY);
        Ok(Pipeline {
            processor: BatchSpanProcessor::new(exporter, batches.build()),
            queued,
            metrics,
        })
    }

    pub(crate) fn submit(&self, span: SpanData) {
        if self.queued.fetch_add(1, Ordering::Relaxed) < QUEUE_SPANS {
            self.processor.on_end(span);
        } else {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            self.metrics.dropped.inc();
        }
    }

    /// Exports the queued spans and stops the thread. Blocks for at most [`FLUSH_TIMEOUT`].
    pub(crate) fn shutdown(&self) {
        if let Err(error) = self.processor.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "failed to export the remaining spans");
        }
    }
}

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but aws-lc-rs adds minutes of C compilation"
)]
fn http_client(url: &Url) -> Result<Client, String> {
    // rustls is built without a default crypto provider. If one is already installed, it stays.
    let _before = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder().timeout(EXPORT_TIMEOUT);
    // Loading the system's roots fails on a host that has none, and plain HTTP does not need them.
    let builder = match url.scheme() {
        "http" => builder.tls_certs_only([]),
        _ => builder,
    };
    // A blocking client must not be built on a thread of the async runtime.
    let built = std::thread::scope(|scope| scope.spawn(|| builder.build()).join());
    let built = built.map_err(|_| "creating the HTTP client panicked")?;
    built.map_err(|error| {
        let cause = std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
        format!("cannot create the HTTP client: {cause}")
    })
}

/// Sends requests to the collector, and reads the partial successes that the OTLP exporter only logs.
#[derive(Debug)]
struct Collector {
    client: Client,
    /// The number of spans that the latest response has rejected.
    rejected: Arc<AtomicU64>,
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.client.send_bytes(request).await?;
        let decoded = ExportTraceServiceResponse::decode(response.body().clone()).unwrap_or_default();
        let rejected = decoded
            .partial_success
            .map_or(0, |partial| partial.rejected_spans);
        self.rejected
            .store(u64::try_from(rejected).unwrap_or(0), Ordering::Relaxed);
        Ok(response)
    }
}

/// Counts and logs the results of the OTLP exporter.
struct CountingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    url: Url,
    /// See [`Collector::rejected`].
    rejected: Arc<AtomicU64>,
    queued: Arc<AtomicUsize>,
    metrics: Metrics,
    clock: WallClock,
    /// Wall time of the last warning.
    warned_secs: AtomicU64,
}

impl std::fmt::Debug for CountingExporter {
    // The OTLP exporter would print its headers.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CountingExporter")
    }
}

impl SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        self.queued.fetch_sub(spans, Ordering::Relaxed);
        let result = self.otlp.export(batch).await;
        let rejected = self.rejected.swap(0, Ordering::Relaxed).min(spans as u64);
        let lost = if result.is_ok() { rejected } else { spans as u64 };
        self.metrics.exported.inc_by(spans as u64 - lost);
        self.metrics.dropped.inc_by(lost);
        let error = match &result {
            Ok(()) if lost == 0 => return result,
            Ok(()) => format!("the collector rejected {lost} of {spans} spans"),
            Err(error) => error.to_string(),
        };
        let now_secs = (self.clock)().as_secs();
        if now_secs.abs_diff(self.warned_secs.load(Ordering::Relaxed)) >= WARNING_INTERVAL_SECS {
            self.warned_secs.store(now_secs, Ordering::Relaxed);
            let endpoint = self.url.as_str();
            let dropped = self.metrics.dropped.get();
            tracing::warn!(endpoint, %error, dropped, "failed to export spans; check the trace collector");
        }
        self.metrics.failures.inc();
        result
    }
}
