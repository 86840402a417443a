//! The client's side of TLS, as an [`env::Net`], so that no connection to another node can omit it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{BoundSocket, Connection, Net, NetListener};
use futures::FutureExt;
use holdfast_tls::{Certificate, Tls};
use tokio::io::BufReader;

use super::{NodeTls, Port, READ_BUFFER_BYTES, host_of};

/// Connects only to controllers, with this node's certificate. Listening is unchanged.
pub(super) struct TlsNet {
    pub(super) node: Arc<NodeTls>,
    pub(super) files: Tls,
}

#[async_trait]
impl Net for TlsNet {
    /// `timeout` applies to the TCP connection and again to the handshake.
    async fn connect(&self, address: &str, timeout: Duration) -> io::Result<Connection> {
        let node = self.node.clone();
        let files = self.files.clone();
        let host = host_of(address).to_owned();
        let stream =
            BufReader::with_capacity(READ_BUFFER_BYTES, node.env.net.connect(address, timeout).await?);
        let generation = files.generation();
        let handshake = files.connect_controller(&host, stream, &node.config.peer_names);
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out");
        let stream = tokio::time::timeout(timeout, handshake)
            .await
            .map_err(timed_out)?;
        let stream = stream.inspect_err(|error| node.record_failure(Port::Outbound, address, error))?;
        let chain = stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .to_vec();
        let certificate = chain
            .first()
            .and_then(|leaf| Certificate::parse(leaf))
            .unwrap_or_default();
        node.check_peer(&certificate)
            .inspect_err(|error| node.record_failure(Port::Outbound, address, error))?;
        let stale = async move {
            // The server would eventually close a connection that still uses this node's previous certificate.
            let verify = || {
                if files.generation() == generation {
                    files.verify_server(&host, &chain)
                } else {
                    Err(io::Error::other("the TLS files have changed"))
                }
            };
            tokio::select! {
                _ = node.until_invalid(&chain, generation, verify) => {}
                () = node.until_revoked(&certificate) => {}
            }
        };
        let mut connection = Connection::new(stream, address);
        connection.set_stale(stale.boxed());
        Ok(connection)
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        self.node.env.net.listen(address).await
    }

    async fn bind(&self, address: &str) -> io::Result<Box<dyn BoundSocket>> {
        self.node.env.net.bind(address).await
    }
}
