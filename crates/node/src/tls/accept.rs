//! The server's side of TLS. The first byte of a connection tells a TLS handshake from plaintext.

use std::io;
use std::sync::Arc;

use env::Connection;
use futures::FutureExt;
use holdfast_tls::{Certificate, ClientAuth, HANDSHAKE_RECORD, HTTP2, Tls};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::HeaderValue;

use super::{NodeTls, Port, READ_BUFFER_BYTES};
use crate::config::TlsMode;
use crate::connections::Connections;
use crate::exposure::{Access, Caller};

/// Who is at the other end of a connection. Every request on the client port has it as an extension.
#[derive(Debug, Clone, Default)]
pub struct ClientInfo {
    /// The client's address, as `host:port`.
    pub address: Arc<str>,
    /// The client's verified certificate.
    pub certificate: Option<Arc<Certificate>>,
    /// Whether the certificate is a controller's.
    pub is_controller: bool,
    /// The namespace of requests that name none: that of the port, or else the certificate's home.
    pub namespace: Option<HeaderValue>,
    /// The `client_port` of the namespace on whose port the connection arrived, or 0.
    pub namespace_port: u32,
    /// Cancelled when the connection is about to close. Streams must then end with a status that clients retry.
    pub closing: CancellationToken,
    /// Cancel it to close a connection with a namespace's certificate. The client then reads its files again, which may have
    /// been renewed.
    pub outdated: CancellationToken,
}

/// A connection that may be served.
pub(crate) struct Accepted {
    pub(crate) connection: Connection,
    pub(crate) client: ClientInfo,
    /// Whether ALPN selected HTTP/2.
    pub(crate) is_http2: bool,
    is_encrypted: bool,
}

impl Accepted {
    fn anonymous(connection: Connection) -> Accepted {
        Accepted {
            client: ClientInfo {
                address: connection.remote().clone(),
                ..ClientInfo::default()
            },
            connection,
            is_http2: false,
            is_encrypted: false,
        }
    }
}

/// Applies the TLS mode of one port to its new connections.
#[derive(Clone)]
pub(crate) struct Acceptor {
    pub(crate) node: Arc<NodeTls>,
    pub(crate) port: Port,
    pub(crate) connections: Arc<Connections>,
}

impl Acceptor {
    /// Performs the handshake, if any. Returns `None` if it failed. Until then, the connection counts as silent,
    /// so it has a time limit and yields its place if the port is full.
    pub(crate) async fn accept(&self, connection: Connection) -> Option<Accepted> {
        let mode = self.node.mode(self.port);
        let Some(files) = self.node.files.as_ref().filter(|_| mode > TlsMode::Off) else {
            return Some(Accepted::anonymous(connection));
        };
        let remote = connection.remote().clone();
        // Boxed, so that a connection does not keep the memory of its handshake.
        let handshake = Box::pin(self.handshake(files, mode, connection));
        let accepted = self.connections.while_silent(handshake).await?;
        accepted
            .inspect_err(|error| self.node.record_failure(self.port, &remote, error))
            .ok()
    }

    /// What a connection to the client port or the HTTP port may request.
    pub(crate) fn access(&self, accepted: &Accepted) -> Access {
        let certificate = accepted.client.certificate.as_deref();
        if self.node.mode(self.port) == TlsMode::Mutual && certificate.is_none() {
            return Access::Enrolment;
        }
        let caller = Caller {
            address: &accepted.client.address,
            is_encrypted: accepted.is_encrypted,
            has_certificate: certificate.is_some(),
        };
        let access = match self.port {
            Port::Http => self.node.exposure.on_http_port(&caller),
            _ if accepted.client.namespace_port != 0 => Access::Etcd,
            _ => self.node.exposure.on_client_port(&caller),
        };
        match access {
            Access::Everything if certificate.and_then(Certificate::home).is_some() => Access::Tenant,
            access => access,
        }
    }

    async fn handshake(&self, files: &Tls, mode: TlsMode, connection: Connection) -> io::Result<Accepted> {
        let remote = connection.remote().clone();
        let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, connection);
        let start = stream.fill_buf().await?;
        match (start.first().copied(), start.starts_with(b"PRI")) {
            (None, _) => return Err(io::ErrorKind::UnexpectedEof.into()),
            (Some(HANDSHAKE_RECORD), _) => {}
            _ if mode < TlsMode::Require => return Ok(Accepted::anonymous(Connection::new(stream, &remote))),
            (_, is_http2) => {
                holdfast_tls::refuse_plaintext(stream, is_http2).await;
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the client does not use TLS",
                ));
            }
        }
        let generation = files.generation();
        let names = &self.node.config.peer_names;
        let protocols: [&[u8]; 2] = [HTTP2, b"http/1.1"];
        let can_enrol = self.port == Port::Client && self.node.config.ca_key.is_some();
        let stream = match (self.port, mode) {
            (Port::Peer, _) => files.accept_controller(stream, names).await?,
            (_, TlsMode::Mutual) if !can_enrol => {
                files.accept(stream, ClientAuth::Required, &protocols).await?
            }
            (Port::Client, _) => files.accept(stream, ClientAuth::Optional, &protocols).await?,
            _ => files.accept_browser(stream, &protocols).await?,
        };
        let session = stream.get_ref().1;
        let is_http2 = session.alpn_protocol() == Some(HTTP2);
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let mut accepted = Accepted::anonymous(Connection::new(stream, &remote));
        accepted.is_http2 = is_http2;
        accepted.is_encrypted = true;
        let Some(certificate) = chain.first().and_then(|leaf| Certificate::parse(leaf)) else {
            return Ok(accepted);
        };
        let is_peer = self.port == Port::Peer;
        if is_peer {
            self.node.check_peer(&certificate)?;
        }
        let certificate = Arc::new(certificate);
        let node = self.node.clone();
        let files = files.clone();
        let name = certificate.common_name.clone();
        accepted.client.is_controller = certificate.is_controller(names);
        let home = certificate.home().map(|home| HeaderValue::from_str(home.name));
        accepted.client.namespace = home.transpose().map_err(io::Error::other)?;
        accepted.client.certificate = Some(certificate.clone());
        let outdated = accepted.client.outdated.clone();
        let stale = async move {
            tokio::select! {
                () = outdated.cancelled(), if certificate.home().is_some() => {
                    tracing::debug!(%remote, name, "closing a connection whose certificate has been revoked or replaced");
                }
                error = node.until_invalid(&chain, generation, || files.verify_client(&chain)) => {
                    tracing::info!(%remote, name, %error, "closing a connection whose certificate is no longer valid");
                }
                () = node.until_revoked(&certificate), if is_peer => {
                    tracing::warn!(%remote, name, "closing the connection of a revoked controller");
                }
                () = node.until_expiring(&certificate), if !is_peer => {
                    tracing::info!(%remote, name, "closing a connection whose certificate is about to expire");
                }
            }
        };
        accepted.connection.set_stale(stale.boxed());
        Ok(accepted)
    }
}
