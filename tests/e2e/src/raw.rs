//! A low-level gRPC client, for requests with metadata or with field values that client libraries never send.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Result;
use tonic::codec::{Codec, Streaming};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response that is accepted.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// One connection to one server.
#[derive(Clone)]
pub struct RawClient {
    grpc: tonic::client::Grpc<Channel>,
}

impl RawClient {
    /// Connects to `host:port`.
    pub async fn connect(endpoint: &str) -> Result<RawClient> {
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?.connect_timeout(CONNECT_TIMEOUT);
        Ok(RawClient::new(endpoint.connect().await?))
    }

    /// Uses an existing connection.
    pub fn new(channel: Channel) -> RawClient {
        RawClient {
            grpc: tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES),
        }
    }

    /// Makes a unary call. `path` is `/package.Service/Method`.
    pub async fn call<Q, A>(&mut self, path: &'static str, message: Q) -> Result<A, Status>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Send + Sync + 'static,
        A: Send + Sync + 'static,
    {
        self.call_in(None, path, message).await
    }

    /// Makes a unary call in a namespace.
    pub async fn call_in<Q, A>(
        &mut self,
        namespace: Option<&'static str>,
        path: &'static str,
        message: Q,
    ) -> Result<A, Status>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Send + Sync + 'static,
        A: Send + Sync + 'static,
    {
        self.ready().await?;
        let path = PathAndQuery::from_static(path);
        let request = namespaced_request(namespace, message);
        let response = self.grpc.unary(request, path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    /// Opens a bidirectional stream.
    pub async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        requests: impl futures::Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Status>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Send + Sync + 'static,
        A: Send + Sync + 'static,
    {
        self.stream_in(None, path, requests).await
    }

    /// Opens a bidirectional stream in a namespace.
    pub async fn stream_in<Q, A>(
        &mut self,
        namespace: Option<&'static str>,
        path: &'static str,
        requests: impl futures::Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Status>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Send + Sync + 'static,
        A: Send + Sync + 'static,
    {
        self.ready().await?;
        let path = PathAndQuery::from_static(path);
        let response = self
            .grpc
            .streaming(
                namespaced_request(namespace, requests),
                path,
                ProstCodec::default(),
            )
            .await?;
        Ok(response.into_inner())
    }

    async fn ready(&mut self) -> Result<(), Status> {
        let ready = self.grpc.ready().await;
        ready.map_err(|error| Status::from_error(Box::new(error)))
    }
}

fn namespaced_request<T>(namespace: Option<&'static str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(name) = namespace {
        let name = MetadataValue::from_static(name);
        request.metadata_mut().insert("holdfast-namespace", name);
    }
    request
}

/// Whether the server never received the request, so that it is safe to send elsewhere: the connection was
/// refused, closed before the request was written, or shut down with a GOAWAY that excludes the request.
pub fn never_sent(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    // This is how hyper returns a queued request that it never began to send. A status from a server has no
    // source.
    if status.code() == Code::Cancelled && cause.is_some() {
        return true;
    }
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<std::io::Error>()
            && io.kind() == ErrorKind::ConnectionRefused
        {
            return true;
        }
        // h2 reports a graceful GOAWAY only to streams after the last one that the server accepted (RFC 9113,
        // section 6.8).
        if let Some(h2) = error.downcast_ref::<h2::Error>()
            && (h2.is_go_away() && h2.is_remote() && h2.reason() == Some(h2::Reason::NO_ERROR))
        {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "the server is a script on a real socket"
)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PREFACE_BYTES: usize = 24;
    const HEADERS_TYPE: u8 = 1;

    /// The error of a request to a server that responds with a graceful GOAWAY and closes the connection.
    async fn error_after_goaway(last_stream: u8) -> Result<Status> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let server = async {
            let (mut socket, _) = listener.accept().await?;
            socket.write_all(&SETTINGS).await?;
            socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
            let mut header = [0; 9];
            while header[3] != HEADERS_TYPE {
                socket.read_exact(&mut header).await?;
                let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
                socket.read_exact(&mut vec![0; length as usize]).await?;
            }
            let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0];
            socket.write_all(&goaway).await?;
            socket.shutdown().await?;
            anyhow::Ok(socket)
        };
        let client = async {
            let mut raw = RawClient::connect(&address).await?;
            anyhow::Ok(raw.call::<(), ()>("/a.B/C", ()).await.expect_err("no response"))
        };
        Ok(tokio::try_join!(server, client)?.1)
    }

    #[tokio::test]
    async fn goaway_excuses_only_the_requests_that_it_excludes() -> Result<()> {
        let excluded = error_after_goaway(0).await?;
        assert!(never_sent(&excluded), "{excluded:?}");
        let accepted = error_after_goaway(1).await?;
        assert!(!never_sent(&accepted), "{accepted:?}");
        Ok(())
    }
}
