//! The certificates of a workload's clients and agents, for clusters with TLS and authorization.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{Connection, Net, NetListener};
use holdfast_client::Credentials;
use holdfast_tls::Tls;

/// Returns the credentials of the agent on the host with a name.
pub type AgentCredentials = dyn Fn(&str) -> io::Result<Credentials> + Send + Sync;

/// How a workload authenticates.
#[derive(Clone)]
pub struct Identity {
    /// The CA, and the certificate of the workload's clients.
    pub tls: Tls,
    /// Each agent has a certificate of its own.
    pub agents: Arc<AgentCredentials>,
}

/// A network whose outgoing connections use TLS.
pub(crate) struct TlsNet {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) tls: Tls,
}

#[async_trait]
impl Net for TlsNet {
    async fn connect(&self, address: &str, limit: Duration) -> io::Result<Connection> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let connection = self.net.connect(address, limit).await?;
        let stream = tokio::time::timeout(limit, self.tls.connect(host, connection)).await??;
        Ok(Connection::new(stream, address))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        self.net.listen(address).await
    }
}
