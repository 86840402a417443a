//! TLS on a member's port.
//!
//! In a cluster with TLS, a member without a certificate generates one when it starts. Its heartbeats carry the fingerprint,
//! which callers get with their routes. So it needs neither a CA nor an agent, and nothing expires.

use super::MemberOptions;
use crate::{Error, ErrorKind};
use holdfast_client::Transport;
use holdfast_tls::{HANDSHAKE_RECORD, HTTP2, Identity, Tls};
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, BufReader};

/// How a member treats its connections.
pub(super) struct Security {
    /// The certificate from the options. Callers then verify it with their CA, and all connections need TLS.
    configured: Option<Tls>,
    generated: Option<Identity>,
    /// The files of the member's client, whose CA verifies those who read the metrics.
    cluster: Option<Tls>,
    has_private_metrics: bool,
}

/// A connection after its handshake, if it has one.
pub(super) struct Accepted {
    pub(super) stream: Box<dyn Transport>,
    pub(super) may_read_metrics: bool,
}

impl Security {
    pub(super) fn new(options: &MemberOptions) -> Result<Security, Error> {
        let cluster = options.client.tls().cloned();
        let generates = cluster.is_some() && options.tls.is_none();
        let generated = generates.then(generate).transpose();
        let is_loopback = match options.address.parse::<SocketAddr>() {
            Ok(address) => address.ip().is_loopback(),
            Err(_) => options.address.starts_with("localhost:"),
        };
        Ok(Security {
            configured: options.tls.clone(),
            generated: generated.map_err(|error| {
                Error::new(
                    ErrorKind::Failed,
                    format!("cannot generate a certificate: {error}"),
                )
            })?,
            has_private_metrics: cluster.is_some() && !is_loopback,
            cluster,
        })
    }

    /// See `ApplicationMember.fingerprint`.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        self.generated
            .as_ref()
            .map(Identity::fingerprint)
            .unwrap_or_default()
    }

    /// Performs the handshake, if the connection uses TLS. The caller limits the time.
    pub(super) async fn accept(&self, stream: Box<dyn Transport>) -> io::Result<Accepted> {
        let plaintext = |stream| Accepted {
            stream,
            may_read_metrics: !self.has_private_metrics,
        };
        let configured = self.configured.as_ref().and_then(Tls::identity);
        let identity = configured.as_ref().or(self.generated.as_ref());
        let Some((identity, files)) = identity.zip(self.cluster.as_ref().or(self.configured.as_ref())) else {
            return Ok(plaintext(stream));
        };
        let mut stream = BufReader::new(stream);
        // A caller learns the fingerprint only once all controllers store it.
        if configured.is_none() && stream.fill_buf().await?.first() != Some(&HANDSHAKE_RECORD) {
            return Ok(plaintext(Box::new(stream)));
        }
        let secured = files.accept_as(identity, stream, &[HTTP2, b"http/1.1"]).await?;
        // The certificate of a namespace is only for its keys.
        let leaf = secured.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = leaf.and_then(|der| holdfast_tls::Certificate::parse(der));
        let has_certificate = certificate.is_some_and(|certificate| certificate.home().is_none());
        Ok(Accepted {
            stream: Box::new(secured),
            may_read_metrics: has_certificate || !self.has_private_metrics,
        })
    }
}

fn generate() -> Result<Identity, Box<dyn std::error::Error>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::default().self_signed(&key)?;
    Ok(Identity::parse(
        (certificate.pem() + &key.serialize_pem()).as_bytes(),
    )?)
}
