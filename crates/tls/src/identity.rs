//! Certificates that are held in memory, for a server that chooses among them by the name that its client asks for.

use std::sync::Arc;
use std::{fmt, io};

use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server};

use crate::rejection::explain;
use crate::{Certificate, Error, files};

/// A certificate chain with its private key.
#[derive(Clone)]
pub struct Identity {
    pub(crate) key: Arc<CertifiedKey>,
    pub(crate) certificate: Certificate,
}

impl Identity {
    /// Reads a chain and its key from one PEM text.
    pub fn parse(pem: &[u8]) -> Result<Identity, Error> {
        let source = "the secret".as_ref();
        let (chain, mut parsed) = files::certificates(source, pem)?;
        Ok(Identity {
            key: files::identity(chain, source, pem, source)?,
            certificate: parsed.swap_remove(0),
        })
    }

    /// The SHA-256 digest of its certificate, for [`crate::Tls::pinned`].
    pub fn fingerprint(&self) -> Vec<u8> {
        self.key
            .cert
            .first()
            .map(crate::pinned::fingerprint)
            .unwrap_or_default()
    }

    /// Whether a client that asks for `host` accepts its names.
    pub fn covers(&self, host: &str) -> bool {
        let leaf = self
            .key
            .cert
            .first()
            .and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let checked = leaf.zip(ServerName::try_from(host).ok());
        checked.is_some_and(|(leaf, name)| rustls::client::verify_server_name(&leaf, &name).is_ok())
    }

    /// When it becomes valid, in milliseconds since the Unix epoch.
    pub fn valid_from_ms(&self) -> u64 {
        self.certificate.not_before_ms
    }

    /// When it expires, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self) -> u64 {
        self.certificate.not_after_ms
    }
}

/// Performs servers' handshakes with Server Name Indication.
#[derive(Clone)]
pub struct SniAcceptor(TlsAcceptor);

struct Resolver<F>(F);

impl<F> fmt::Debug for Resolver<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

impl<F: Fn(&str) -> Option<Identity> + Send + Sync> ResolvesServerCert for Resolver<F> {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some((self.0)(hello.server_name()?)?.key)
    }
}

impl SniAcceptor {
    /// `find` returns the identity for a host name. `alpn` lists the protocols by preference.
    pub fn new(
        find: impl Fn(&str) -> Option<Identity> + Send + Sync + 'static,
        alpn: &[&[u8]],
    ) -> SniAcceptor {
        let mut config = ServerConfig::builder_with_provider(files::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver(find)));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        SniAcceptor(TlsAcceptor::from(Arc::new(config)))
    }

    /// Fails if the client names no host that has an identity. The caller limits the time.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<server::TlsStream<S>> {
        self.0
            .accept(stream)
            .await
            .map_err(|error| explain(error, "client"))
    }
}
