//! An OTLP/HTTP receiver on loopback that keeps the spans it gets.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use e2e::until;
use holdfast_tls::{ClientAuth, Tls};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1 as otlp;
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The header that the collector requires.
pub const API_KEY: (&str, &str) = ("x-api-key", "collector-secret");

/// A received span, with ids in hexadecimal.
#[derive(Debug, Clone)]
pub struct Span {
    pub trace: String,
    pub id: String,
    pub parent: String,
    pub otlp: otlp::Span,
    resource: Vec<KeyValue>,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Span {
    /// An attribute of the span or of its resource, as text. It is empty if there is none.
    pub fn get(&self, key: &str) -> String {
        let mut attributes = self.otlp.attributes.iter().chain(&self.resource);
        match attributes
            .find(|found| found.key == key)
            .and_then(|found| found.value.clone()?.value)
        {
            Some(Value::StringValue(text)) => text,
            Some(Value::IntValue(number)) => number.to_string(),
            _ => String::new(),
        }
    }

    /// The id of the node that recorded the span.
    pub fn node(&self) -> String {
        self.get("holdfast.node.id")
    }

    pub fn is_error(&self) -> bool {
        self.otlp
            .status
            .as_ref()
            .is_some_and(|status| status.code() == otlp::status::StatusCode::Error)
    }

    pub fn links_to(&self, other: &Span) -> bool {
        let mut links = self.otlp.links.iter();
        links.any(|link| hex(&link.trace_id) == other.trace && hex(&link.span_id) == other.id)
    }
}

#[derive(Default)]
struct Received {
    spans: Vec<Span>,
    /// All request bodies.
    bytes: Vec<u8>,
    /// The number of spans to reject in the next response.
    rejected_spans: i64,
}

/// Runs until it is dropped.
pub struct Collector {
    pub url: String,
    received: Arc<Mutex<Received>>,
    _task: JoinSet<()>,
}

impl Collector {
    #[expect(clippy::disallowed_methods, reason = "a test's server on loopback")]
    pub async fn start(tls: Option<Tls>) -> Result<Collector> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr()?);
        let received = Arc::<Mutex<Received>>::default();
        let mut task = JoinSet::new();
        let shared = received.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let tls = tls.clone();
                let received = shared.clone();
                connections.spawn(async move {
                    let Some(tls) = tls else {
                        return serve(stream, received).await;
                    };
                    if let Ok(stream) = tls.accept(stream, ClientAuth::None, &[b"http/1.1"]).await {
                        serve(stream, received).await;
                    }
                });
            }
        });
        Ok(Collector {
            url,
            received,
            _task: task,
        })
    }

    /// Answers the next request with a partial success.
    pub fn reject_one_span(&self) {
        self.received.lock().rejected_spans = 1;
    }

    pub fn spans(&self) -> Vec<Span> {
        self.received.lock().spans.clone()
    }

    /// Whether `text` occurs anywhere in what was received.
    pub fn contains(&self, text: &str) -> bool {
        let received = self.received.lock();
        received
            .bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    }

    /// Waits for a span with this name that `filter` accepts.
    pub async fn find(&self, name: &str, filter: impl Fn(&Span) -> bool) -> Result<Span> {
        let what = format!("span {name} arrives");
        let found = until(&what, TIMEOUT, || async {
            let mut spans = self.spans().into_iter();
            Ok(spans.find(|span| span.otlp.name == name && filter(span)))
        });
        let names = || {
            self.spans()
                .into_iter()
                .map(|span| span.otlp.name)
                .collect::<Vec<_>>()
        };
        found.await.with_context(|| format!("received: {:?}", names()))
    }

    /// Waits for a child of `parent` in the same trace.
    pub async fn child(&self, parent: &Span, name: &str) -> Result<Span> {
        self.find(name, |span| {
            span.trace == parent.trace && span.parent == parent.id
        })
        .await
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, received: Arc<Mutex<Received>>) {
    let service = service_fn(|request| {
        let received = received.clone();
        async move {
            let status = if receive(request, &received).await.is_some() {
                200
            } else {
                400
            };
            let partial = ExportTracePartialSuccess {
                rejected_spans: std::mem::take(&mut received.lock().rejected_spans),
                ..ExportTracePartialSuccess::default()
            };
            let body = ExportTraceServiceResponse {
                partial_success: Some(partial),
            };
            let response = Response::builder()
                .status(status)
                .body(Full::new(Bytes::from(body.encode_to_vec())));
            Ok::<_, Infallible>(response.expect("the status is valid"))
        }
    });
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn receive(request: Request<Incoming>, received: &Mutex<Received>) -> Option<()> {
    (request.uri() == "/v1/traces" && request.headers().get(API_KEY.0)? == API_KEY.1).then_some(())?;
    let body = request.into_body().collect().await.ok()?.to_bytes();
    let mut received = received.lock();
    received.bytes.extend(&body);
    for node in ExportTraceServiceRequest::decode(body).ok()?.resource_spans {
        let resource = node.resource?.attributes;
        for otlp in node.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            received.spans.push(Span {
                trace: hex(&otlp.trace_id),
                id: hex(&otlp.span_id),
                parent: hex(&otlp.parent_span_id),
                resource: resource.clone(),
                otlp,
            });
        }
    }
    Some(())
}
