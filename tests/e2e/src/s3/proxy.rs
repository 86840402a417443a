//! A fault-injecting proxy between the controllers and an S3 server.
//!
//! It also works around a race in that server, which checks whether an object exists and writes it in two
//! steps. The proxy serialises conditional puts of the same key, so that only one succeeds, as in S3.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{IF_NONE_MATCH, TRANSFER_ENCODING};
use hyper::http::{request, response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A fault between the controllers and the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No fault.
    None,
    /// Delays each request by this duration.
    Delay(Duration),
    /// Responds to a share of the requests with an error instead of forwarding them.
    ErrorResponse {
        /// The percentage of requests that fail.
        percent: u64,
        /// The HTTP status.
        status: u16,
        /// The S3 error code.
        code: &'static str,
    },
    /// Closes the connection after this many bytes of a request or response body.
    TruncateBody(usize),
    /// Drops the response to a successful conditional put.
    DropResponse,
    /// Holds every request until the fault is changed.
    Hang,
    /// Holds every upload until the fault is changed.
    HangUploads,
    /// Holds the parts of multipart uploads until the fault is changed.
    HangParts,
    /// Denies each key of a bulk delete within a successful response, as S3 does without `s3:DeleteObject`.
    DenyDeletes,
    /// Closes new connections immediately, and existing ones at their next request.
    Unreachable,
}

type Body = UnsyncBoxBody<Bytes, anyhow::Error>;

/// A running proxy. It injects no faults until [`Proxy::set`] is called.
pub struct Proxy {
    /// The address it listens on.
    pub address: SocketAddr,
    shared: Arc<ProxyState>,
    _serving: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy for the server at the given address.
    pub fn start(server: SocketAddr) -> Result<Proxy> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let state = Arc::new(ProxyState {
            server,
            client: Client::builder(TokioExecutor::new()).build_http(),
            fault: watch::Sender::new(Fault::None),
            fault_count: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            open_uploads: AtomicU64::new(0),
            key_locks: Mutex::default(),
        });
        let mut serving = JoinSet::new();
        serving.spawn(serve(TcpListener::from_std(listener)?, state.clone()));
        Ok(Proxy {
            address,
            shared: state,
            _serving: serving,
        })
    }

    /// Replaces the current fault and resets the fault count.
    pub fn set(&self, fault: Fault) {
        self.shared.fault_count.store(0, Ordering::SeqCst);
        self.shared.fault.send_replace(fault);
    }

    /// The number of multipart uploads that were started, and neither completed nor aborted.
    pub fn open_uploads(&self) -> u64 {
        self.shared.open_uploads.load(Ordering::SeqCst)
    }

    /// How many times the current fault has been injected.
    pub fn fault_count(&self) -> u64 {
        self.shared.fault_count.load(Ordering::SeqCst)
    }
}

async fn serve(listener: TcpListener, state: Arc<ProxyState>) {
    let mut connections = JoinSet::new();
    while let Ok((connection, _)) = listener.accept().await {
        if *state.fault.borrow() == Fault::Unreachable {
            state.record_fault();
            continue;
        }
        let state = state.clone();
        connections.spawn(async move {
            let pass = service_fn(move |request| {
                let state = state.clone();
                async move { state.handle(request).await }
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(connection), pass);
            // A connection that a fault closes is expected to end with an error.
            let _ = connection.await;
        });
        while connections.try_join_next().is_some() {}
    }
}

struct ProxyState {
    server: SocketAddr,
    client: Client<HttpConnector, Full<Bytes>>,
    fault: watch::Sender<Fault>,
    fault_count: AtomicU64,
    requests: AtomicU64,
    open_uploads: AtomicU64,
    /// One lock for each key that has received a conditional put.
    key_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl ProxyState {
    fn record_fault(&self) {
        self.fault_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Handles one request. An error closes the connection without a response.
    async fn handle(&self, request: Request<Incoming>) -> Result<Response<Body>> {
        let fault = self.wait().await?;
        let (head, body) = request.into_parts();
        let cut_at = match fault {
            Fault::TruncateBody(bytes) => bytes,
            _ => usize::MAX,
        };
        let body = self.receive(body, cut_at).await?;
        let query = head.uri.query().unwrap_or_default();
        let is_held = match fault {
            Fault::HangUploads => head.method == Method::PUT,
            Fault::HangParts => query.contains("partNumber="),
            _ => false,
        };
        match fault {
            _ if is_held => {
                self.record_fault();
                self.fault
                    .subscribe()
                    .wait_for(|current| *current != fault)
                    .await?;
            }
            Fault::DenyDeletes if query == "delete" => {
                self.record_fault();
                return deny_deletes(&body);
            }
            Fault::ErrorResponse {
                percent,
                status,
                code,
            } if self.should_fail(percent) => {
                self.record_fault();
                return error_response(status, code);
            }
            Fault::Unreachable => {
                self.record_fault();
                bail!("injected fault: server unreachable");
            }
            _ => {}
        }
        let creates = head.method == Method::PUT && head.headers.contains_key(IF_NONE_MATCH);
        let (head, body) = if creates {
            let key = self
                .key_locks
                .lock()
                .entry(head.uri.path().into())
                .or_default()
                .clone();
            let _guard = key.lock().await;
            self.forward(head, body).await?
        } else {
            self.forward(head, body).await?
        };
        if fault == Fault::DropResponse && creates && head.status.is_success() {
            self.record_fault();
            bail!("injected fault: response dropped");
        }
        if body.len() > cut_at {
            self.record_fault();
            return Ok(Response::from_parts(head, truncated_body(&body, cut_at)));
        }
        Ok(Response::from_parts(head, full_body(body)))
    }

    /// Waits until a request may proceed and returns the fault that applies to it.
    async fn wait(&self) -> Result<Fault> {
        let mut changes = self.fault.subscribe();
        if *changes.borrow() == Fault::Hang {
            self.record_fault();
        }
        let fault = *changes.wait_for(|fault| *fault != Fault::Hang).await?;
        if let Fault::Delay(delay) = fault {
            self.record_fault();
            // Ends early if the fault changes.
            let _ = timeout(delay, changes.changed()).await;
        }
        Ok(fault)
    }

    /// Whether to fail this request. Failures are spread evenly instead of randomly.
    fn should_fail(&self, percent: u64) -> bool {
        self.requests.fetch_add(1, Ordering::Relaxed) * percent % 100 < percent
    }

    async fn receive(&self, mut body: Incoming, cut_at: usize) -> Result<Bytes> {
        let mut received = BytesMut::new();
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                received.extend_from_slice(&data);
            }
            if received.len() > cut_at {
                self.record_fault();
                bail!("injected fault: request body truncated");
            }
        }
        Ok(received.freeze())
    }

    /// Forwards a request. Its signature stays valid, because the signed headers are passed on unchanged.
    async fn forward(&self, mut head: request::Parts, body: Bytes) -> Result<(response::Parts, Bytes)> {
        head.uri = format!("http://{}{}", self.server, head.uri).parse()?;
        let query = head.uri.query().unwrap_or_default();
        let starts_upload = head.method == Method::POST && query.starts_with("uploads");
        let ends_upload = head.method != Method::PUT && query.contains("uploadId=");
        let request = Request::from_parts(head, Full::new(body));
        let (mut head, body) = self.client.request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.status.is_success() {
            self.open_uploads
                .fetch_add(starts_upload.into(), Ordering::SeqCst);
            self.open_uploads.fetch_sub(ends_upload.into(), Ordering::SeqCst);
        }
        head.headers.remove(TRANSFER_ENCODING);
        Ok((head, body))
    }
}

fn full_body(body: Bytes) -> Body {
    Full::new(body).map_err(|never| match never {}).boxed_unsync()
}

fn error_response(status: u16, code: &str) -> Result<Response<Body>> {
    let text = format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>{code}</Code></Error>");
    let builder = Response::builder().status(status);
    Ok(builder
        .header("content-type", "application/xml")
        .body(full_body(text.into()))?)
}

fn deny_deletes(request: &Bytes) -> Result<Response<Body>> {
    let keys = std::str::from_utf8(request)?.split("<Key>").skip(1);
    let keys = keys.filter_map(|rest| rest.split('<').next());
    let denial = "<Code>AccessDenied</Code><Message>Access Denied</Message>";
    let errors: String = keys
        .map(|key| format!("<Error><Key>{key}</Key>{denial}</Error>"))
        .collect();
    Ok(Response::new(full_body(
        format!("<DeleteResult>{errors}</DeleteResult>").into(),
    )))
}

/// A body that fails after `at` bytes, although the headers announce its full length.
fn truncated_body(body: &Bytes, at: usize) -> Body {
    let frames = [
        Ok(Frame::data(body.slice(..at))),
        Err(anyhow!("injected fault: response body truncated")),
    ];
    let frames = stream::iter(frames).then(|frame| async move {
        // Lets hyper write the previous frame first.
        tokio::task::yield_now().await;
        frame
    });
    StreamBody::new(frames).boxed_unsync()
}
