//! TLS on a node's ports (`accept`) and on its connections to other nodes (`dial`).
//!
//! A connection outlives its handshake, so it is verified again when the files change and when its certificate
//! expires. It then becomes *stale*, and each user of connections ends it without losing a request:
//!
//! ```text
//! client and HTTP ports   GOAWAY, end the streams, close after STALE_GRACE_PERIOD; starts that long before an expiry
//! outgoing peer lane      stop sending, await the responses, reconnect; also after any change of this node's files
//! incoming peer lane      close after STALE_GRACE_PERIOD; in a rotation, the dialer has long replaced it
//! ```

mod accept;
mod dial;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use env::{Env, Net};
use holdfast_tls::tokio_rustls::rustls::pki_types::CertificateDer;
use holdfast_tls::{Certificate, Revocations, Tls};
use parking_lot::Mutex;
use proto::peer::NodeReport;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub use self::accept::ClientInfo;
pub(crate) use self::accept::{Accepted, Acceptor};
use self::dial::TlsNet;
use crate::config::{Config, InvalidSetting, TlsConfig, TlsMode};
use crate::exposure::{Exposure, host_of, is_loopback};

/// Time that a stale connection has to finish its requests.
pub(crate) const STALE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Interval at which the files are polled, so that changes reach idle connections too.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum interval between verifications of a connection. It bounds the effect of a jump of the wall clock.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between warnings with the same port and reason.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of different warnings per [`WARNING_INTERVAL`].
const MAX_WARNINGS: usize = 64;
/// Size of the read buffer below TLS, which would otherwise read 4 KiB per system call.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Where a connection arrives, or that this node opened it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Client,
    Peer,
    Http,
    Outbound,
}

impl Port {
    pub(crate) const ALL: [Port; 4] = [Port::Client, Port::Peer, Port::Http, Port::Outbound];

    pub(crate) fn name(self) -> &'static str {
        ["client", "peer", "http", "outbound"][self as usize]
    }
}

/// A node's certificates and TLS modes.
pub struct NodeTls {
    config: TlsConfig,
    exposure: Exposure,
    /// `None` if no port uses TLS.
    pub(crate) files: Option<Tls>,
    /// The environment, with the plaintext network.
    env: Env,
    generation: watch::Receiver<u64>,
    /// The certificates with which no peer may connect.
    revoked: watch::Sender<Revocations>,
    rejections: [AtomicU64; Port::ALL.len()],
    warned: Mutex<BTreeMap<String, Instant>>,
}

impl NodeTls {
    /// Loads the files, and warns about unprotected ports and about a certificate that others will reject.
    pub(crate) fn start(config: &Config, env: &Env) -> Result<Arc<NodeTls>, InvalidSetting> {
        let files = config.tls.load().map_err(InvalidSetting::from)?;
        let (sender, generation) = watch::channel(0);
        if let Some(files) = files.clone() {
            tokio::spawn(async move {
                while !sender.is_closed() {
                    let latest = files.generation();
                    sender.send_if_modified(|known| std::mem::replace(known, latest) != latest);
                    sleep(POLL_INTERVAL).await;
                }
            });
        }
        let mut settings = config.tls.clone();
        // Other hosts need TLS for everything on that port but the health checks.
        if config.implies_authorization() && !is_loopback(&config.listen.http) {
            settings.http.get_or_insert(TlsMode::Prefer);
        }
        let tls = NodeTls {
            config: settings,
            exposure: Exposure::new(config),
            files,
            env: env.clone(),
            generation,
            revoked: watch::Sender::default(),
            rejections: Default::default(),
            warned: Mutex::default(),
        };
        if let Some(files) = &tls.files {
            let hosts = [config.advertised_client(), config.advertised_peer()]
                .map(|address| host_of(address).to_owned());
            files.keep_serving(hosts.into(), config.tls.peer_names.clone());
        }
        tls.check_port(Port::Client, &config.listen.client, config.advertised_client());
        tls.check_port(Port::Peer, &config.listen.peer, config.advertised_peer());
        Ok(Arc::new(tls))
    }

    fn check_port(&self, port: Port, address: &str, advertised: &str) {
        let mode = self.mode(port);
        let name = port.name();
        if mode < TlsMode::Require && !is_loopback(address) {
            tracing::warn!(
                address,
                "the {name} port accepts plaintext from other hosts; configure [tls] as docs/operating/security.md describes"
            );
        }
        let Some(files) = self.files.as_ref().filter(|_| mode > TlsMode::Off) else {
            return;
        };
        if let Err(error) = files.verify_own(host_of(advertised)) {
            tracing::warn!(%error, "tls.cert is not valid for the {name} port under tls.ca");
        }
        let is_controller = |own: Certificate| own.is_controller(&self.config.peer_names);
        if port == Port::Peer && !files.certificate().is_some_and(is_controller) {
            tracing::warn!("tls.cert is not a controller's; issue one with `holdfast tls issue controller`");
        }
    }

    fn mode(&self, port: Port) -> TlsMode {
        match port {
            Port::Client => self.config.client_mode(),
            Port::Peer | Port::Outbound => self.config.peer_mode(),
            Port::Http => self.config.http.unwrap_or_default(),
        }
    }

    /// The node's certificate and CA, if any port uses TLS.
    pub fn files(&self) -> Option<&Tls> {
        self.files.as_ref()
    }

    /// The `[tls]` section.
    pub fn config(&self) -> &TlsConfig {
        &self.config
    }

    /// Whether `listen.insecure` is set.
    pub fn is_insecure(&self) -> bool {
        self.exposure.is_insecure
    }

    /// Sets the certificates with which no peer may connect, and closes the connections that have one.
    pub fn set_revoked(&self, revoked: &Revocations) {
        if *self.revoked.borrow() != *revoked {
            self.revoked.send_replace(revoked.clone());
        }
    }

    /// Fails if a peer's certificate is revoked.
    fn check_peer(&self, certificate: &Certificate) -> io::Result<()> {
        if self.revoked.borrow().covers(certificate) {
            let text = format!(
                "the certificate of controller {} has been revoked",
                certificate.common_name
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Completes once a peer's certificate is revoked.
    async fn until_revoked(&self, certificate: &Certificate) {
        // This node holds the sender.
        let _ = self
            .revoked
            .subscribe()
            .wait_for(|revoked| revoked.covers(certificate))
            .await
            .map(drop);
    }

    /// Completes shortly before a client's certificate expires, so that it reconnects with its renewal and no request is
    /// denied. A connection that is opened later stays until the expiry.
    async fn until_expiring(&self, certificate: &Certificate) {
        let left =
            || Duration::from_millis(certificate.not_after_ms.saturating_sub(self.env.clock.wall_ms()));
        if left() <= STALE_GRACE_PERIOD {
            return std::future::pending().await;
        }
        while let Some(wait) = left()
            .checked_sub(STALE_GRACE_PERIOD)
            .filter(|wait| !wait.is_zero())
        {
            sleep(wait.min(VERIFY_INTERVAL)).await;
        }
    }

    /// The URL scheme of the HTTP port.
    pub fn http_scheme(&self) -> &'static str {
        if self.mode(Port::Http) >= TlsMode::Prefer {
            "https"
        } else {
            "http"
        }
    }

    /// The URL schemes of the client port and the peer port.
    pub fn schemes(&self) -> (&'static str, &'static str) {
        let scheme = |port| {
            if self.mode(port) >= TlsMode::Prefer {
                "https"
            } else {
                "http"
            }
        };
        (scheme(Port::Client), scheme(Port::Peer))
    }

    /// The network through which this node reaches the client ports of other nodes, as a controller.
    pub fn client_net(self: &Arc<Self>) -> Arc<dyn Net> {
        self.net(Port::Client)
    }

    /// The host's own network, for servers that are not controllers. The caller adds TLS where it is needed.
    pub fn plain_net(&self) -> Arc<dyn Net> {
        self.env.net.clone()
    }

    /// The network through which this node reaches `port` of other nodes.
    pub(crate) fn net(self: &Arc<Self>, port: Port) -> Arc<dyn Net> {
        match self.files.clone().filter(|_| self.mode(port) >= TlsMode::Prefer) {
            Some(files) => Arc::new(TlsNet {
                node: self.clone(),
                files,
            }),
            None => self.env.net.clone(),
        }
    }

    /// Number of handshakes that either side rejected.
    pub(crate) fn rejections(&self, port: Port) -> u64 {
        self.rejections[port as usize].load(Ordering::Relaxed)
    }

    /// Records a failed handshake, unless only the network failed.
    fn record_failure(&self, port: Port, remote: &str, error: &io::Error) {
        if error.kind() != io::ErrorKind::InvalidData {
            return tracing::debug!(port = port.name(), remote, %error, "TLS handshake interrupted");
        }
        self.rejections[port as usize].fetch_add(1, Ordering::Relaxed);
        let reason = holdfast_tls::rejection(error).unwrap_or_else(|| error.to_string());
        // Digits differ between repetitions, as in "expired 5 s ago".
        let key = format!("{port:?} {reason}").replace(|c: char| c.is_ascii_digit(), "");
        let mut warned = self.warned.lock();
        warned.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        if warned.len() < MAX_WARNINGS && !warned.contains_key(&key) {
            warned.insert(key, Instant::now());
            tracing::warn!(port = port.name(), remote, reason, "TLS handshake rejected");
        }
    }

    /// Runs `verify` whenever the files have changed since `generation` or `chain` may have expired, until it fails.
    async fn until_invalid(
        &self,
        chain: &[CertificateDer<'static>],
        mut generation: u64,
        verify: impl Fn() -> io::Result<()>,
    ) -> io::Error {
        let expiries = chain
            .iter()
            .filter_map(|link| Some(Certificate::parse(link)?.not_after_ms));
        let expires_ms = expiries.min().unwrap_or(0);
        let mut latest = self.generation.clone();
        loop {
            // A certificate is valid throughout its last second.
            let left = Duration::from_millis(expires_ms.saturating_sub(self.env.clock.wall_ms()) + 1000);
            let changed = async {
                latest
                    .wait_for(|latest| *latest > generation)
                    .await
                    .map(|latest| *latest)
            };
            match tokio::time::timeout(left.min(VERIFY_INTERVAL), changed).await {
                Ok(Ok(changed)) => generation = changed,
                Ok(Err(stopped)) => return io::Error::other(stopped),
                Err(_elapsed) => {}
            }
            if let Err(error) = verify() {
                return error;
            }
        }
    }

    /// This node's certificate and its CA, each with its name in metrics.
    pub(crate) fn certificates(&self) -> impl Iterator<Item = (&'static str, Certificate)> {
        let both = self
            .files
            .iter()
            .flat_map(|files| [("node", files.certificate()), ("ca", files.issuer())]);
        both.filter_map(|(name, certificate)| Some((name, certificate?)))
    }

    /// Fills in the TLS fields of this node's status report. `time_ms` is the cluster's time.
    pub(crate) fn report(&self, report: &mut NodeReport, time_ms: u64) {
        report.peer_requires_tls = self.mode(Port::Peer) >= TlsMode::Require;
        let Some(files) = &self.files else { return };
        let expiries = self
            .certificates()
            .map(|(_, certificate)| certificate.not_after_ms);
        report.certificate_expires_wall_ms = expiries.min().unwrap_or(0);
        let expiring = self
            .certificates()
            .filter_map(|(_, certificate)| expiry_problem(&certificate, time_ms));
        let unusable = files
            .reload_error()
            .map(|error| format!("failed to reload the TLS files: {error}"));
        report.tls_problems = expiring.chain(unusable).collect();
    }
}

/// Describes a certificate that expires soon.
pub fn expiry_problem(certificate: &Certificate, wall_ms: u64) -> Option<String> {
    let left_ms = certificate.not_after_ms.saturating_sub(wall_ms);
    let state = match left_ms.div_ceil(3_600_000) {
        _ if wall_ms < certificate.notice_ms() => return None,
        0 => "has expired".to_owned(),
        hours @ 1..=48 => format!("expires within {hours} h"),
        hours => format!("expires within {} days", hours.div_ceil(24)),
    };
    Some(format!(
        "the certificate '{}' {state}; replace it",
        certificate.subject
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_a_problem_within_two_weeks_or_the_last_quarter() {
        const HOUR_MS: u64 = 3_600_000;
        let problem = |lifetime_hours: u64, left_hours: u64| {
            let certificate = Certificate {
                subject: "CN=a".to_owned(),
                not_after_ms: lifetime_hours * HOUR_MS,
                ..Certificate::default()
            };
            expiry_problem(&certificate, (lifetime_hours - left_hours) * HOUR_MS).unwrap_or_default()
        };
        assert_eq!(problem(8760, 337), "");
        assert_eq!(
            problem(8760, 336),
            "the certificate 'CN=a' expires within 14 days; replace it"
        );
        assert_eq!(problem(24, 7), "");
        assert!(problem(24, 5).contains("expires within 5 h"));
        assert!(problem(24, 0).contains("has expired"));
    }
}
