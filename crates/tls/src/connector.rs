//! A client for one server name and a CA that is held in memory.

use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client};

use crate::rejection::explain;
use crate::{files, server_name};

/// Performs clients' handshakes, without a certificate or an application protocol.
#[derive(Clone)]
pub struct Connector {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl Connector {
    /// Trusts servers with a certificate for `name` from a CA in `ca`, which is PEM.
    pub fn new(ca: &str, name: &str) -> io::Result<Connector> {
        let (bundle, _) = files::certificates("the CA".as_ref(), ca.as_bytes()).map_err(io::Error::other)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle);
        let mut config = ClientConfig::builder_with_provider(files::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Connector {
            connector: TlsConnector::from(Arc::new(config)),
            name: server_name(name)?,
        })
    }

    /// The caller limits the time.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let connecting = self.connector.connect(self.name.clone(), stream);
        connecting.await.map_err(|error| explain(error, "server"))
    }
}
