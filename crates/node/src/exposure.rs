//! Decides what a controller's ports serve to other hosts. Unless `listen.insecure` is set, a stranger gets only health
//! checks:
//!
//! | Port beyond loopback | Rule |
//! |---|---|
//! | Client and peer | The controller starts only if they require TLS, which turns authorization on |
//! | HTTP | It serves other hosts more than health checks only over TLS, and only if authorization is on |
//! | Client and HTTP | Metrics and gRPC reflection need a client certificate from other hosts |

use std::net::IpAddr;

use crate::config::{Config, InvalidSetting, TlsMode};

/// What any caller of the HTTP port may use.
const HEALTH_PATHS: [&str; 2] = ["/livez", "/readyz"];
/// What `tls.private_metrics` reserves for clients with a certificate.
const INTERNAL_PATHS: [&str; 2] = ["/metrics", "/grpc.reflection."];
/// The etcd API, over gRPC and HTTP.
const ETCD_PATHS: [&str; 10] = [
    "/etcdserverpb.",
    "/v3lockpb.",
    "/v3electionpb.",
    "/grpc.health.",
    "/v3/",
    "/v3beta/",
    "/version",
    "/health",
    "/livez",
    "/readyz",
];
/// The methods with which a client obtains a certificate.
const ENROLMENT_PATH: &str = "/holdfast.v1.Certificates/";

/// The host of a `host:port` address, without brackets.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// Whether only this machine can reach a `host:port` address, or call from it.
pub fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

impl Config {
    /// Whether TLS on the client port turns authorization on.
    pub fn implies_authorization(&self) -> bool {
        self.tls.client_mode() >= TlsMode::Require && !self.listen.insecure
    }

    /// The ports at which a stranger could act as an administrator or as a controller, unless that is allowed.
    pub fn open_ports(&self) -> Vec<InvalidSetting> {
        if self.listen.insecure {
            return Vec::new();
        }
        let ports = [
            ("listen.client", &self.listen.client, self.tls.client_mode()),
            ("listen.peer", &self.listen.peer, self.tls.peer_mode()),
        ];
        let open = ports
            .into_iter()
            .filter(|(_, address, mode)| *mode < TlsMode::Require && !is_loopback(address));
        open.map(|(key, address, _)| InvalidSetting {
            key: key.to_owned(),
            text: format!(
                "{address} does not require TLS, so anyone who reaches it could run commands on every host"
            ),
        })
        .collect()
    }
}

/// The paths that one connection may request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Everything,
    WithoutInternals,
    /// The connection has arrived on a namespace's port.
    Etcd,
    /// The client has the certificate of a namespace. The metrics describe all of them.
    Tenant,
    /// The client lacks a required certificate, and may only obtain one.
    Enrolment,
    HealthChecks {
        with_metrics: bool,
    },
}

impl Access {
    /// Returns why a path is refused, if it is.
    pub(crate) fn refusal(self, path: &str) -> Option<&'static str> {
        const NEEDS_CERTIFICATE: &str = "this port requires a client certificate\n";
        match self {
            Access::Everything => None,
            Access::WithoutInternals => INTERNAL_PATHS
                .iter()
                .any(|prefix| path.starts_with(prefix))
                .then_some(NEEDS_CERTIFICATE),
            Access::Etcd => (!ETCD_PATHS.iter().any(|prefix| path.starts_with(prefix)))
                .then_some("the port of a namespace serves only the etcd API\n"),
            Access::Tenant => Access::WithoutInternals
                .refusal(path)
                .and(Some("the certificate of a namespace is only for its keys\n")),
            Access::Enrolment => (!path.starts_with(ENROLMENT_PATH)).then_some(NEEDS_CERTIFICATE),
            Access::HealthChecks { with_metrics: true } if path == "/metrics" => None,
            Access::HealthChecks { .. } => (!HEALTH_PATHS.contains(&path)).then_some(
                "other hosts get only /livez and /readyz, unless they use https to a controller whose client port requires TLS\n",
            ),
        }
    }
}

/// What is known about a connection once its handshake has ended.
pub(crate) struct Caller<'a> {
    pub(crate) address: &'a str,
    pub(crate) is_encrypted: bool,
    pub(crate) has_certificate: bool,
}

/// The settings that decide a connection's [`Access`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exposure {
    pub(crate) is_insecure: bool,
    has_authorization: bool,
    private_metrics: Option<bool>,
}

impl Exposure {
    pub(crate) fn new(config: &Config) -> Exposure {
        Exposure {
            is_insecure: config.listen.insecure,
            has_authorization: config.implies_authorization(),
            private_metrics: config.tls.private_metrics,
        }
    }

    fn is_stranger(self, caller: &Caller<'_>) -> bool {
        !self.is_insecure && !is_loopback(caller.address)
    }

    pub(crate) fn on_client_port(self, caller: &Caller<'_>) -> Access {
        if !caller.has_certificate && self.private_metrics.unwrap_or(self.is_stranger(caller)) {
            return Access::WithoutInternals;
        }
        Access::Everything
    }

    pub(crate) fn on_http_port(self, caller: &Caller<'_>) -> Access {
        if self.is_stranger(caller) && !(caller.is_encrypted && self.has_authorization) {
            return Access::HealthChecks {
                with_metrics: self.private_metrics == Some(false),
            };
        }
        self.on_client_port(caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_local() {
        for address in ["127.0.0.2:1", "[::1]:1", "localhost:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in [
            "0.0.0.0:1",
            "[::]:1",
            "10.0.0.1:1",
            "127.example:1",
            "localhost.example:1",
        ] {
            assert!(!is_loopback(address), "{address}");
        }
    }

    #[test]
    fn no_configuration_that_starts_serves_a_stranger() {
        use TlsMode::{Allow, Mutual, Off, Prefer, Require};
        let modes = [Off, Allow, Prefer, Require, Mutual];
        let addresses = ["127.0.0.1:1", "0.0.0.0:1"];
        let ports = || {
            modes
                .into_iter()
                .flat_map(|mode| addresses.map(|address| (mode, address)))
        };
        for (client, peer) in ports().flat_map(|client| ports().map(move |peer| (client, peer))) {
            let mut config = Config::default();
            config.tls.client = Some(client.0);
            config.listen.client = client.1.to_owned();
            config.tls.peer = Some(peer.0);
            config.listen.peer = peer.1.to_owned();
            let is_closed = |(mode, address)| matches!(mode, Require | Mutual) || address == "127.0.0.1:1";
            assert_eq!(
                config.open_ports().is_empty(),
                is_closed(client) && is_closed(peer)
            );
            for is_encrypted in [false, true] {
                let stranger = Caller {
                    address: "10.0.0.9:1",
                    is_encrypted,
                    has_certificate: false,
                };
                let access = Exposure::new(&config).on_http_port(&stranger);
                assert!(access.refusal("/metrics").is_some() && access.refusal("/readyz").is_none());
                let has_login = is_encrypted && matches!(client.0, Require | Mutual);
                assert_eq!(access.refusal("/console").is_none(), has_login);
            }
            config.listen.insecure = true;
            assert!(config.open_ports().is_empty() && !config.implies_authorization());
        }
    }
}
