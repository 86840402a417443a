//! TLS termination. A handshake runs in its connection's task, so a slow client does not delay accepting others.
//! Its result is an ordinary [`Connection`], which the rest of the load balancer serves like a plaintext one.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use env::{Connection, Env};
use holdfast_tls::{ClientAuth, Tls, TlsFiles};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::time::timeout;

use crate::config::Error;
use crate::open_files::WarningLimiter;
use crate::proxy::Proxy;

/// How long a client may take to complete its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The ALPN protocols of an HTTP listener, in order of preference.
pub const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

/// TLS on the listeners. The files are PEM, and are read again when they change.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// The certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// If set, clients must present a certificate from one of these authorities.
    pub client_ca: Option<PathBuf>,
    /// Whether the TCP listeners terminate TLS too. The HTTP listeners always do.
    pub tcp: bool,
}

/// Performs and counts the handshakes of all listeners.
pub struct TlsTerminator {
    /// See [`TlsConfig::tcp`].
    pub tcp: bool,
    tls: Tls,
    client_auth: ClientAuth,
    pub handshakes: Handshakes,
}

impl TlsTerminator {
    /// Reads the files.
    pub fn load(config: &TlsConfig) -> Result<TlsTerminator, Error> {
        let files = TlsFiles {
            ca: config.client_ca.clone(),
            cert: Some(config.cert.clone()),
            key: Some(config.key.clone()),
        };
        Ok(TlsTerminator {
            tcp: config.tcp,
            tls: Tls::load(files).map_err(|error| Error::Setting {
                setting: "tls",
                reason: error.to_string(),
            })?,
            client_auth: match config.client_ca {
                Some(_) => ClientAuth::Required,
                None => ClientAuth::None,
            },
            handshakes: Handshakes::default(),
        })
    }

    /// See [`Handshakes::complete`].
    pub async fn accept(&self, proxy: &Proxy, connection: Connection, alpn: &[&[u8]]) -> Option<Connection> {
        let client = connection.remote().clone();
        let handshake = async {
            Ok(Connection::new(
                self.tls.accept(connection, self.client_auth, alpn).await?,
                &client,
            ))
        };
        let completed = self.handshakes.complete(&proxy.env, &client, Box::pin(handshake));
        proxy.stop.run_until_cancelled(completed).await?
    }

    /// When the certificate expires, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self) -> Option<u64> {
        self.tls.expires_ms()
    }
}

/// Limits, counts and logs handshakes.
#[derive(Default)]
pub struct Handshakes {
    results: Family<[(&'static str, &'static str); 1], Counter>,
    warnings: WarningLimiter,
}

impl Handshakes {
    /// Returns the decrypted connection, or `None` if the handshake fails. That is boxed, because the connection's task would
    /// otherwise keep room for its state.
    pub async fn complete(
        &self,
        env: &Env,
        client: &str,
        handshake: Pin<Box<impl Future<Output = io::Result<Connection>>>>,
    ) -> Option<Connection> {
        let (result, reason) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(connection)) => {
                self.count("ok");
                return Some(connection);
            }
            Ok(Err(error)) => match error.kind() {
                // TCP health checks end this way, so it is not logged.
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => ("closed", None),
                _ => ("failed", Some(error.to_string())),
            },
            Err(_) => (
                "timeout",
                Some(format!("not completed within {HANDSHAKE_TIMEOUT:?}")),
            ),
        };
        self.count(result);
        if let Some(reason) = reason
            && self.warnings.allow(env.clock.now_ms())
        {
            tracing::warn!(%client, reason, "TLS handshake failed");
        }
        None
    }

    fn count(&self, result: &'static str) {
        self.results.get_or_create(&[("result", result)]).inc();
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Number of TLS handshakes with clients, by result";
        registry.register("tls_handshakes", help, self.results.clone());
    }
}

pub fn register_expiry(registry: &mut Registry, expires_ms: u64) {
    let help = "When the certificate of the listeners expires, in seconds since the Unix epoch";
    let seconds = ConstGauge::new((expires_ms / 1000) as i64);
    registry.register("tls_certificate_expiry_timestamp_seconds", help, seconds);
}
