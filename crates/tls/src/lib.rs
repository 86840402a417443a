//! TLS for Holdfast's clients and servers, on rustls, with certificates that reload without a restart.
//!
//! A [`Tls`] reads its files again when it is used, at most once a second. A replacement that is broken or half
//! written, or that fails a check which the set in use has passed, leaves that set in use. Sessions are never resumed, so every connection is verified against
//! the current CA bundle and the current time.

mod certificate;
mod connector;
mod files;
mod home;
mod identity;
mod pinned;
mod rejection;
mod revocation;
#[cfg(test)]
mod tests;
mod verifier;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, ServerConfig};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite};
pub use tokio_rustls;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

pub use self::certificate::{CONTROLLERS, Certificate};
pub use self::connector::Connector;
pub use self::files::certificates_only;
use self::files::{Check, Loaded, Reloader};
pub use self::home::Home;
pub use self::identity::{Identity, SniAcceptor};
use self::pinned::PinnedVerifier;
use self::rejection::{explain, linger};
pub use self::rejection::{refuse_plaintext, rejection};
pub use self::revocation::{Revocations, serial_number};
use self::verifier::ClientVerifier;

/// The ALPN name of HTTP/2.
pub const HTTP2: &[u8] = b"h2";
/// The first byte of a TLS handshake. No HTTP request starts with it.
pub const HANDSHAKE_RECORD: u8 = 22;
/// Maximum wait for the first bytes of an HTTP/2 server, which show that it accepted the client's certificate.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

/// The paths of PEM files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates. Without them, servers are verified against the system's roots.
    pub ca: Option<PathBuf>,
    /// This side's certificate, followed by its intermediate CAs.
    pub cert: Option<PathBuf>,
    /// The certificate's unencrypted private key, as PKCS#8, PKCS#1 or SEC1.
    pub key: Option<PathBuf>,
}

/// A file cannot be used. The message names the file and the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Whether a server asks for client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// It does not ask.
    None,
    /// A client may present a certificate, which must then be valid.
    Optional,
    /// A client must present a valid certificate.
    Required,
}

/// Who connects to a port.
enum Clients<'a> {
    Programs,
    Browsers,
    /// With the common names that count as controllers.
    Controllers(&'a [String]),
}

/// A CA bundle and an identity that follow their files. Clones share them.
#[derive(Clone)]
pub struct Tls {
    files: Arc<Mutex<Reloader>>,
    /// If set, the only certificate that a server may have.
    pinned: Option<Arc<PinnedVerifier>>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.files.lock().files).finish()
    }
}

impl Tls {
    /// Reads and checks the files.
    pub fn load(files: TlsFiles) -> Result<Tls, Error> {
        Ok(Tls {
            files: Arc::new(Mutex::new(Reloader::new(files)?)),
            pinned: None,
        })
    }

    /// Returns a client without a certificate, which trusts only the server with this [`Identity::fingerprint`].
    pub fn pinned(fingerprint: &[u8]) -> Result<Tls, Error> {
        Ok(Tls {
            pinned: Some(Arc::new(PinnedVerifier(fingerprint.to_vec()))),
            ..Tls::load(TlsFiles::default())?
        })
    }

    /// This side's certificate and key, as they are now.
    pub fn identity(&self) -> Option<Identity> {
        let loaded = self.current();
        Some(Identity {
            key: loaded.identity.clone()?,
            certificate: loaded.certificate.clone()?,
        })
    }

    fn current(&self) -> Arc<Loaded> {
        self.files.lock().refresh().loaded.clone()
    }

    /// Makes reloads also check that the certificate stays a controller's that its peers accept under these hosts. See
    /// [`Certificate::is_controller`]. Any other server's bundle is for its clients, and need not trust the server.
    pub fn keep_serving(&self, hosts: Vec<String>, controller_names: Vec<String>) {
        let hosts = hosts.into_iter().map(Check::Host);
        self.files.lock().add_checks(
            [Check::Server, Check::Controller(controller_names)]
                .into_iter()
                .chain(hosts),
        );
    }

    /// Loads changed files now, instead of within a second.
    pub fn reload(&self) {
        self.files.lock().reload();
    }

    /// A number that increases whenever changed files have been loaded.
    pub fn generation(&self) -> u64 {
        self.files.lock().refresh().generation
    }

    /// Why the files cannot be used as they are now, in which case an earlier version is still in use.
    pub fn reload_error(&self) -> Option<Error> {
        self.files.lock().refresh().error.clone()
    }

    /// This side's certificate.
    pub fn certificate(&self) -> Option<Certificate> {
        self.current().certificate.clone()
    }

    /// The CA that expires first among those that this side's certificate depends on.
    pub fn issuer(&self) -> Option<Certificate> {
        self.current().issuer.clone()
    }

    /// When this side's certificate expires, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self) -> Option<u64> {
        self.certificate().map(|certificate| certificate.not_after_ms)
    }

    /// Performs the client's handshake for HTTP/2. `host` is a DNS name or an IP address, without a port. The
    /// caller limits the time.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let loaded = self.current();
        let builder = ClientConfig::builder_with_provider(files::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let builder = match self.pinned.clone() {
            Some(pinned) => builder.dangerous().with_custom_certificate_verifier(pinned),
            None => builder.with_webpki_verifier(loaded.server_verifier()?),
        };
        let mut config = match loaded.identity.clone() {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![HTTP2.to_vec()];
        config.resumption = Resumption::disabled();
        let connecting = TlsConnector::from(Arc::new(config)).connect(server_name(host)?, stream);
        let mut stream = connecting.await.map_err(|error| explain(error, "server"))?;
        // In TLS 1.3, the handshake ends before the server has verified the client. Waiting for the server's
        // SETTINGS frame makes a rejection a failure to connect, not a request with an unknown outcome.
        if stream.get_ref().1.alpn_protocol() == Some(HTTP2)
            && let Ok(Err(error)) = tokio::time::timeout(VERDICT_TIMEOUT, stream.fill_buf()).await
        {
            return Err(explain(error, "server"));
        }
        Ok(stream)
    }

    /// Like [`Tls::connect`], but the server must be a controller. See [`Certificate::is_controller`].
    pub async fn connect_controller<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
        names: &[String],
    ) -> io::Result<client::TlsStream<S>> {
        let stream = self.connect(host, stream).await?;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let checked = verifier::check_controller(leaf, names);
        checked.map_err(|error| explain(io::Error::other(error), "server"))?;
        Ok(stream)
    }

    /// Performs the server's handshake. `alpn` lists the protocols by preference. The caller limits the time.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        client_auth: ClientAuth,
        alpn: &[&[u8]],
    ) -> io::Result<server::TlsStream<S>> {
        self.accept_with(stream, client_auth, Clients::Programs, alpn, None)
            .await
    }

    /// Like [`Tls::accept`], with another certificate. A client may present one too, if there is a CA to verify it.
    pub async fn accept_as<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        identity: &Identity,
        stream: S,
        alpn: &[&[u8]],
    ) -> io::Result<server::TlsStream<S>> {
        let client_auth = match self.files.lock().files.ca {
            Some(_) => ClientAuth::Optional,
            None => ClientAuth::None,
        };
        self.accept_with(stream, client_auth, Clients::Programs, alpn, Some(identity))
            .await
    }

    /// Like [`Tls::accept`] with [`ClientAuth::Optional`], but names the trusted CAs. A browser then offers only a
    /// certificate from one of them, and does not prompt if it has none.
    pub async fn accept_browser<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        alpn: &[&[u8]],
    ) -> io::Result<server::TlsStream<S>> {
        self.accept_with(stream, ClientAuth::Optional, Clients::Browsers, alpn, None)
            .await
    }

    /// Like [`Tls::accept`] for HTTP/2, but the client must be a controller. See [`Certificate::is_controller`].
    pub async fn accept_controller<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        names: &[String],
    ) -> io::Result<server::TlsStream<S>> {
        self.accept_with(
            stream,
            ClientAuth::Required,
            Clients::Controllers(names),
            &[HTTP2],
            None,
        )
        .await
    }

    async fn accept_with<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        client_auth: ClientAuth,
        clients: Clients<'_>,
        alpn: &[&[u8]],
        identity: Option<&Identity>,
    ) -> io::Result<server::TlsStream<S>> {
        let loaded = self.current();
        let builder = ServerConfig::builder_with_provider(files::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let builder = match client_auth {
            ClientAuth::None => builder.with_no_client_auth(),
            ClientAuth::Optional | ClientAuth::Required => {
                builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                    chains: loaded.client_verifier()?,
                    is_mandatory: client_auth == ClientAuth::Required,
                    names_authorities: matches!(clients, Clients::Browsers),
                    controllers: match clients {
                        Clients::Controllers(names) => Some(names.to_vec()),
                        Clients::Programs | Clients::Browsers => None,
                    },
                }))
            }
        };
        let key = identity.map_or_else(|| loaded.identity(), |identity| Ok(identity.key.clone()))?;
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let accepting = TlsAcceptor::from(Arc::new(config)).accept(stream);
        match accepting.into_fallible().await {
            Ok(stream) => Ok(stream),
            Err((error, stream)) => {
                linger(stream).await;
                Err(explain(error, "client"))
            }
        }
    }

    /// Verifies a client's chain against the current CA bundle and time, as a handshake would.
    pub fn verify_client(&self, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        let (leaf, intermediates) = split(chain)?;
        let verifier = self.current().client_verifier()?;
        let verified =
            ClientCertVerifier::verify_client_cert(&*verifier, leaf, intermediates, UnixTime::now());
        verified
            .map(drop)
            .map_err(|error| explain(io::Error::other(error), "client"))
    }

    /// Verifies a client's chain in PEM as it would have been verified at a time, in milliseconds since the Unix epoch, or at
    /// its expiry if that is earlier. One that a controller has dated into the future is verified at its start. Returns the
    /// client's certificate.
    pub fn verify_client_pem(&self, pem: &str, wall_ms: u64) -> io::Result<Certificate> {
        let (chain, mut parsed) =
            files::certificates("the certificate".as_ref(), pem.as_bytes()).map_err(io::Error::other)?;
        let (leaf, intermediates) = split(&chain)?;
        let certificate = parsed.swap_remove(0);
        let mut time_ms = wall_ms.min(certificate.not_after_ms);
        if certificate.is_issued_by_controller() {
            time_ms = time_ms.max(certificate.not_before_ms);
        }
        let time = UnixTime::since_unix_epoch(Duration::from_millis(time_ms));
        let verified = self
            .current()
            .client_verifier()?
            .verify_client_cert(leaf, intermediates, time);
        verified.map_err(|error| explain(io::Error::other(error), "client"))?;
        Ok(certificate)
    }

    /// The CA bundle in use, in PEM.
    pub fn authorities_pem(&self) -> String {
        self.files.lock().refresh().authorities_pem()
    }

    /// Verifies a server's chain against the current CA bundle and time, as a handshake would.
    pub fn verify_server(&self, host: &str, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        let (leaf, intermediates) = split(chain)?;
        let verifier = self.current().server_verifier()?;
        let name = server_name(host)?;
        let verified = verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now());
        verified
            .map(drop)
            .map_err(|error| explain(io::Error::other(error), "server"))
    }

    /// Checks that a client with the same CA bundle would accept this side as the server `host`.
    pub fn verify_own(&self, host: &str) -> io::Result<()> {
        self.verify_server(host, &self.current().identity()?.cert)
    }
}

fn split<'a, 'b>(
    chain: &'a [CertificateDer<'b>],
) -> io::Result<(&'a CertificateDer<'b>, &'a [CertificateDer<'b>])> {
    let empty = || io::Error::other(rustls::Error::from(CertificateError::BadEncoding));
    chain.split_first().ok_or_else(empty)
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
        let text = format!("cannot verify a certificate for {host:?}: it is not a DNS name or an IP address");
        io::Error::new(io::ErrorKind::InvalidInput, text)
    })
}
