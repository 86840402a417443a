//! The `[tls]` configuration section.

use std::path::PathBuf;

use holdfast_tls::{Tls, TlsFiles};
use serde::{Deserialize, Serialize};

const DEFAULT_LIFETIME_MS: u64 = 30 * 86_400_000;
/// The least lifetime whose last third leaves time to renew and to reconnect.
const MIN_LIFETIME_MS: u64 = 30_000;

/// `[tls]`: certificates, and which ports use them. The files are reloaded when they change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// Path of the CA certificates that clients and peers are verified against, in PEM. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// Path of this controller's certificate and its intermediate CAs, in PEM. It must be valid for the advertised
    /// hosts, as both a server and a client. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// Path of the certificate's unencrypted private key, in PEM. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Path of the private key of a CA in `ca`. With it, this controller renews its own certificate and those of other
    /// processes, and admits new ones that have a join token. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_key: Option<PathBuf>,
    /// Lifetime of the certificates that are issued with `ca_key`, in milliseconds. Must be at least 30000. Default:
    /// 2592000000, which is 30 days.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lifetime_ms: Option<u64>,
    /// Mode of the client port: `off`; `allow`, which accepts both TLS and plaintext; `prefer`, which also
    /// advertises TLS; `require`; or `mutual`, which also requires a client certificate. Default: `require` if
    /// `cert` is set, and otherwise `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<TlsMode>,
    /// Mode of the peer port, as for `client`. From `prefer` on, this node connects to its peers with TLS. TLS
    /// between peers is always mutual. Default: `require` if `cert` is set, and otherwise `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<TlsMode>,
    /// Mode of the HTTP port, as for `client`. Default: `prefer` if it listens beyond loopback and the client port
    /// requires TLS, and otherwise `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<TlsMode>,
    /// Whether `/metrics` and gRPC reflection need a client certificate. Default: only from other hosts, and not with
    /// `listen.insecure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_metrics: Option<bool>,
    /// Common names that count as controllers, for a CA that cannot set the organization `holdfast:controllers`.
    /// Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_names: Vec<String>,
}

/// How a port uses TLS. A running cluster moves through the modes in order, with one rolling restart for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plaintext only.
    #[default]
    Off,
    /// Accepts both, but connects to other nodes and advertises itself as plaintext.
    Allow,
    /// Accepts both, but connects to other nodes and advertises itself with TLS.
    Prefer,
    /// TLS only.
    Require,
    /// TLS with a client certificate only.
    Mutual,
}

impl TlsConfig {
    /// The mode of the client port.
    pub fn client_mode(&self) -> TlsMode {
        self.client.unwrap_or(self.default_mode())
    }

    /// The mode of the peer port.
    pub fn peer_mode(&self) -> TlsMode {
        self.peer.unwrap_or(self.default_mode())
    }

    /// The lifetime of the certificates that this controller issues.
    pub fn lifetime(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.lifetime_ms.unwrap_or(DEFAULT_LIFETIME_MS))
    }

    fn default_mode(&self) -> TlsMode {
        match self.cert {
            Some(_) => TlsMode::Require,
            None => TlsMode::Off,
        }
    }

    fn is_used(&self) -> bool {
        self.client_mode()
            .max(self.peer_mode())
            .max(self.http.unwrap_or_default())
            > TlsMode::Off
    }

    /// Returns each invalid key with the reason.
    pub(super) fn validate(&self) -> Vec<(&'static str, &'static str)> {
        let files = [
            ("tls.ca", &self.ca),
            ("tls.cert", &self.cert),
            ("tls.key", &self.key),
        ];
        let is_wanted =
            self.is_used() || self.ca_key.is_some() || files.iter().any(|(_, path)| path.is_some());
        let missing = files.iter().filter(|(_, path)| is_wanted && path.is_none());
        let mut errors: Vec<_> = missing
            .map(|(key, _)| {
                (
                    *key,
                    "must be set, because TLS needs all of tls.ca, tls.cert and tls.key",
                )
            })
            .collect();
        if self
            .lifetime_ms
            .is_some_and(|lifetime_ms| lifetime_ms < MIN_LIFETIME_MS)
        {
            errors.push(("tls.lifetime_ms", "must be at least 30000"));
        }
        if self.peer_names.iter().any(String::is_empty) {
            errors.push(("tls.peer_names", "must not contain an empty name"));
        }
        errors
    }

    /// Reads the files, if a port uses them.
    pub fn load(&self) -> Result<Option<Tls>, holdfast_tls::Error> {
        let files = TlsFiles {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        };
        self.is_used().then(|| Tls::load(files)).transpose()
    }
}
