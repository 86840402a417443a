//! A minimal etcd client: gRPC framing on one HTTP/2 connection, without retries or failover. It shares its
//! cores with the system under test, so any client overhead would mask the differences between systems.
//! [`Connection::with_tonic`] adds that overhead, for the figures that users will see.

use std::future::poll_fn;
use std::time::Duration;

use anyhow::Context;
use etcd_client::proto::{
    PbCompactionRequest, PbCompactionResponse, PbCompare, PbCompareTarget, PbLeaseGrantRequest,
    PbLeaseGrantResponse, PbLeaseKeepAliveRequest, PbPutRequest, PbPutResponse, PbRangeRequest,
    PbRangeResponse, PbTargetUnion, PbTxnOpRequest, PbTxnRequest, PbTxnRequestOp, PbTxnResponse,
    PbWatchRequest, PbWatchRequestUnion,
};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use holdfast_client::ServiceName;
use holdfast_client::v1::WatchEndpointsRequest;
use holdfast_tls::Tls;
use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::{Authority, PathAndQuery, Scheme};
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Uri, header};
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::events::{self, Events};
use crate::socket::Socket;
use crate::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Size of the gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// One connection to one endpoint. Clones share it.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    scheme: Scheme,
    authority: Authority,
    namespace: Option<HeaderValue>,
    /// If set, it carries the unary calls.
    tonic: Option<Grpc<Channel>>,
}

impl Connection {
    /// Connects to `host:port`.
    pub async fn open(endpoint: &str) -> anyhow::Result<Connection> {
        Connection::open_with(endpoint, None).await
    }

    /// Connects to `host:port`, with TLS if it is given.
    pub async fn open_with(endpoint: &str, tls: Option<&Tls>) -> anyhow::Result<Connection> {
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, Socket::connect(endpoint)).await;
        let stream = stream
            .with_context(|| format!("connect to {endpoint} within {CONNECT_TIMEOUT:?}"))?
            .with_context(|| format!("connect to {endpoint}"))?;
        let Some(tls) = tls else {
            return Connection::handshake(stream, Scheme::HTTP, endpoint).await;
        };
        let stream = tls.connect(tls::HOST, stream.0).await;
        let stream = stream.with_context(|| format!("TLS handshake with {endpoint}"))?;
        Connection::handshake(Socket(stream), Scheme::HTTPS, endpoint).await
    }

    async fn handshake<S>(stream: S, scheme: Scheme, endpoint: &str) -> anyhow::Result<Connection>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .enable_push(false)
            .handshake(stream)
            .await
            .with_context(|| format!("HTTP/2 handshake with {endpoint}"))?;
        // Connection errors reach the callers through their pending requests.
        tokio::spawn(connection);
        Ok(Connection {
            requests,
            scheme,
            authority: endpoint.parse().context("parse the endpoint")?,
            namespace: None,
            tonic: None,
        })
    }

    /// Makes unary calls as tonic's generated clients do, with its default settings, on a connection of their own.
    pub async fn with_tonic(self) -> anyhow::Result<Connection> {
        let channel = Endpoint::from_shared(format!("http://{}", self.authority))?
            .connect()
            .await;
        Ok(Connection {
            tonic: Some(Grpc::new(channel.context("connect with tonic")?)),
            ..self
        })
    }

    /// Returns a handle to the same connection whose requests go to the given namespace.
    pub fn in_namespace(&self, name: &str) -> anyhow::Result<Connection> {
        Ok(Connection {
            namespace: Some(name.parse().context("invalid namespace name")?),
            ..self.clone()
        })
    }

    /// Writes one key.
    pub async fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<PbPutResponse, Status> {
        let request = PbPutRequest {
            key,
            value,
            ..PbPutRequest::default()
        };
        self.unary("/etcdserverpb.KV/Put", request).await
    }

    /// Writes several keys in one transaction.
    pub async fn put_all(&mut self, kvs: Vec<(Vec<u8>, Vec<u8>)>) -> Result<PbTxnResponse, Status> {
        let put = |(key, value)| PbTxnRequestOp {
            request: Some(PbTxnOpRequest::RequestPut(PbPutRequest {
                key,
                value,
                ..PbPutRequest::default()
            })),
        };
        let request = PbTxnRequest {
            success: kvs.into_iter().map(put).collect(),
            ..PbTxnRequest::default()
        };
        self.unary("/etcdserverpb.KV/Txn", request).await
    }

    /// Writes a key if its `mod_revision` equals `revision`, where 0 means that the key does not exist.
    /// Returns whether the comparison succeeded, and the revision of the response.
    pub async fn swap(&mut self, key: Vec<u8>, revision: i64, value: Vec<u8>) -> Result<(bool, i64), Status> {
        let compare = PbCompare {
            target: PbCompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(PbTargetUnion::ModRevision(revision)),
            ..PbCompare::default()
        };
        let put = PbPutRequest {
            key,
            value,
            ..PbPutRequest::default()
        };
        let request = PbTxnRequest {
            compare: vec![compare],
            success: vec![PbTxnRequestOp {
                request: Some(PbTxnOpRequest::RequestPut(put)),
            }],
            failure: Vec::new(),
        };
        let response: PbTxnResponse = self.unary("/etcdserverpb.KV/Txn", request).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        Ok((response.succeeded, revision))
    }

    /// Reads the keys in `[key, range_end)`.
    pub async fn range(&mut self, key: Vec<u8>, range_end: Vec<u8>) -> Result<PbRangeResponse, Status> {
        let request = PbRangeRequest {
            key,
            range_end,
            ..PbRangeRequest::default()
        };
        self.unary("/etcdserverpb.KV/Range", request).await
    }

    /// Compacts the history before `revision` and waits until it is physically removed.
    pub async fn compact(&mut self, revision: i64) -> Result<PbCompactionResponse, Status> {
        let request = PbCompactionRequest {
            revision,
            physical: true,
        };
        self.unary("/etcdserverpb.KV/Compact", request).await
    }

    /// Grants a lease.
    pub async fn grant(&mut self, id: i64, ttl: i64) -> Result<PbLeaseGrantResponse, Status> {
        let request = PbLeaseGrantRequest { ttl, id };
        self.unary("/etcdserverpb.Lease/LeaseGrant", request).await
    }

    /// Opens a keep-alive stream and renews lease `id`. The stream can then renew any lease.
    pub async fn keep_alive(&mut self, id: i64) -> Result<KeepAliveStream, Status> {
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let first = PbLeaseKeepAliveRequest { id };
        let (response, requests) = self.send(path, &first, false).await?;
        let mut stream = KeepAliveStream {
            responses: ResponseStream::open(response).await?,
            requests,
        };
        stream.wait_response().await?;
        Ok(stream)
    }

    /// Reads one key.
    pub async fn get(&mut self, key: Vec<u8>, serializable: bool) -> Result<PbRangeResponse, Status> {
        let request = PbRangeRequest {
            key,
            serializable,
            ..PbRangeRequest::default()
        };
        self.unary("/etcdserverpb.KV/Range", request).await
    }

    /// Watches `[key, end)` on a new stream, and consumes the response that confirms the watch.
    pub async fn watch(&mut self, key: Vec<u8>, end: Vec<u8>) -> Result<WatchStream, Status> {
        let (response, requests) = self
            .send("/etcdserverpb.Watch/Watch", &create(key, end), false)
            .await?;
        let mut stream = WatchStream {
            responses: ResponseStream::open(response).await?,
            _requests: requests,
        };
        match stream.message().await? {
            Some(_created) => Ok(stream),
            None => Err(Status::internal(
                "the watch stream ended before the watch was created",
            )),
        }
    }

    /// Subscribes to the endpoints of a service.
    pub async fn endpoints(&mut self, service: &ServiceName) -> Result<ResponseStream, Status> {
        let request = WatchEndpointsRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            ..WatchEndpointsRequest::default()
        };
        let (response, _) = self.send("/holdfast.v1.Endpoints/Watch", &request, true).await?;
        ResponseStream::open(response).await
    }

    async fn unary<R>(&mut self, path: &'static str, message: impl Message + 'static) -> Result<R, Status>
    where
        R: Message + Default + 'static,
    {
        if let Some(client) = &mut self.tonic {
            client
                .ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let mut request = tonic::Request::new(message);
            if let Some(namespace) = &self.namespace {
                request
                    .metadata_mut()
                    .as_mut()
                    .insert(holdfast_client::metadata::NAMESPACE, namespace.clone());
            }
            let response = client.unary(request, PathAndQuery::from_static(path), ProstCodec::default());
            return Ok(response.await?.into_inner());
        }
        let (response, _) = self.send(path, &message, true).await?;
        let mut responses = ResponseStream::open(response).await?;
        let response = responses
            .next()
            .await?
            .ok_or_else(|| Status::internal("no response"))?;
        let response =
            R::decode(response).map_err(|error| Status::internal(format!("bad response: {error}")))?;
        match responses.next().await? {
            Some(_) => Err(Status::internal("more than one response")),
            None => Ok(response),
        }
    }

    /// Opens a stream with its first, or only, message.
    async fn send(
        &mut self,
        path: &'static str,
        message: &impl Message,
        last: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), Status> {
        poll_fn(|cx| self.requests.poll_ready(cx))
            .await
            .map_err(transport_error)?;
        let (response, mut body) = self
            .requests
            .send_request(self.request(path)?, false)
            .map_err(transport_error)?;
        body.send_data(framed(message), last).map_err(transport_error)?;
        Ok((response, body))
    }

    fn request(&self, path: &'static str) -> Result<Request<()>, Status> {
        let uri = Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(PathAndQuery::from_static(path))
            .build();
        let mut request = Request::post(uri.map_err(|error| Status::internal(error.to_string()))?)
            .body(())
            .map_err(|error| Status::internal(error.to_string()))?;
        let headers = request.headers_mut();
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        if let Some(namespace) = &self.namespace {
            headers.insert(holdfast_client::metadata::NAMESPACE, namespace.clone());
        }
        Ok(request)
    }
}

/// A watch's responses.
pub struct WatchStream {
    responses: ResponseStream,
    /// Kept open, because closing the request stream would end the watch.
    _requests: SendStream<Bytes>,
}

impl WatchStream {
    /// The events of the next response.
    pub async fn message(&mut self) -> Result<Option<Events>, Status> {
        let Some(mut response) = self.responses.next().await? else {
            return Ok(None);
        };
        events::read(&mut response)
            .map(Some)
            .map_err(|error| Status::internal(format!("malformed watch response: {error}")))
    }
}

/// A stream of keep-alives.
pub struct KeepAliveStream {
    responses: ResponseStream,
    requests: SendStream<Bytes>,
}

impl KeepAliveStream {
    /// Renews a lease and waits for the response.
    pub async fn renew(&mut self, id: i64) -> Result<(), Status> {
        let request = PbLeaseKeepAliveRequest { id };
        self.requests
            .send_data(framed(&request), false)
            .map_err(transport_error)?;
        self.wait_response().await
    }

    async fn wait_response(&mut self) -> Result<(), Status> {
        let response = self.responses.next().await?;
        response.map(drop).ok_or_else(|| Status::internal("no response"))
    }
}

/// The response messages of one gRPC stream.
pub struct ResponseStream {
    body: RecvStream,
    received: BytesMut,
}

impl ResponseStream {
    async fn open(response: ResponseFuture) -> Result<ResponseStream, Status> {
        let response = response.await.map_err(transport_error)?;
        check_status(response.headers())?;
        Ok(ResponseStream {
            body: response.into_body(),
            received: BytesMut::new(),
        })
    }

    /// Returns the next message, or `None` when the stream has ended with an OK status.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(length) = self.received.get(1..PREFIX_BYTES) {
                let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
                if self.received.len() >= PREFIX_BYTES + length {
                    self.received.advance(PREFIX_BYTES);
                    return Ok(Some(self.received.split_to(length).freeze()));
                }
            }
            match self.body.data().await {
                Some(chunk) => {
                    let chunk = chunk.map_err(transport_error)?;
                    let flow = self.body.flow_control();
                    flow.release_capacity(chunk.len()).map_err(transport_error)?;
                    self.received.extend_from_slice(&chunk);
                }
                None => break,
            }
        }
        if let Some(trailers) = self.body.trailers().await.map_err(transport_error)? {
            check_status(&trailers)?;
        }
        Ok(None)
    }
}

/// Fails if these headers or trailers carry a gRPC error status.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != tonic::Code::Ok => Err(status),
        Some(_) | None => Ok(()),
    }
}

fn transport_error(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    message.encode(&mut frame).expect("BytesMut grows as needed");
    frame.freeze()
}

fn create(key: Vec<u8>, range_end: Vec<u8>) -> PbWatchRequest {
    // etcd-client does not export the inner message type, so it can be constructed but not named.
    let mut union = PbWatchRequestUnion::CreateRequest(Default::default());
    if let PbWatchRequestUnion::CreateRequest(create) = &mut union {
        create.key = key;
        create.range_end = range_end;
    }
    PbWatchRequest {
        request_union: Some(union),
    }
}
