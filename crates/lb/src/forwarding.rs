//! The headers that tell an instance who its client is.
//!
//! Applications base rate limits, access checks and links on these headers, and any client can send them. They are therefore
//! replaced, unless the connection comes from a trusted proxy.

use std::net::IpAddr;
use std::str::FromStr;

use hyper::header::{FORWARDED, HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::head::tokens;

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The forwarding headers whose names do not start with [`FORWARDING_PREFIX`].
const FORWARDING_HEADERS: [&str; 8] = [
    "cf-connecting-ip",
    "client-ip",
    "fastly-client-ip",
    "forwarded",
    "true-client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-real-ip",
];
const FORWARDING_PREFIX: &str = "x-forwarded-";

/// The addresses of proxies whose forwarding headers are believed. It is written as an IP address or in CIDR notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrustedProxy(IpNet);

impl FromStr for TrustedProxy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TrustedProxy, Self::Err> {
        let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network
            .map(TrustedProxy)
            .map_err(|_| "expected an IP address, or a network such as 10.0.0.0/24")
    }
}

/// The client of a connection.
#[derive(Clone)]
pub struct Peer {
    /// Its address, without the port.
    address: HeaderValue,
    /// Whether the load balancer terminates TLS on the connection.
    pub is_tls: bool,
    is_trusted: bool,
}

impl Peer {
    /// `remote` is the connection's remote address, with its port.
    pub fn new(remote: &str, is_tls: bool, trusted: &[TrustedProxy]) -> Peer {
        let host = remote.rsplit_once(':').map_or(remote, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        // A dual-stack listener sees IPv4 clients at mapped IPv6 addresses.
        let is_listed = |ip: IpAddr| trusted.iter().any(|proxy| proxy.0.contains(&ip.to_canonical()));
        Peer {
            address: HeaderValue::from_str(host).unwrap_or(HeaderValue::from_static("unknown")),
            is_tls,
            is_trusted: host.parse().is_ok_and(is_listed),
        }
    }

    /// Returns whether the original client has used HTTPS, to this load balancer or to a trusted proxy.
    pub fn is_https(&self, headers: &HeaderMap) -> bool {
        if self.is_trusted
            && let Some(scheme) = reported_scheme(headers)
        {
            return scheme.eq_ignore_ascii_case("https");
        }
        self.is_tls
    }

    /// Writes the forwarding headers of a request for an instance.
    pub fn set_forwarding_headers(&self, headers: &mut HeaderMap) {
        let scheme = if self.is_https(headers) { "https" } else { "http" };
        if !self.is_trusted {
            let forged: Vec<HeaderName> = headers
                .keys()
                .filter(|name| is_forwarding(name))
                .cloned()
                .collect();
            for name in forged {
                headers.remove(name);
            }
        }
        headers
            .entry(&FORWARDED_PROTO)
            .or_insert(HeaderValue::from_static(scheme));
        if !headers.contains_key(&FORWARDED_FOR) {
            headers.insert(&FORWARDED_FOR, self.address.clone());
            headers.entry(&REAL_IP).or_insert_with(|| self.address.clone());
            return;
        }
        let hops: Vec<&str> = tokens(headers, FORWARDED_FOR.clone())
            .chain(self.address.to_str())
            .collect();
        if let Ok(hops) = hops.join(", ").parse() {
            headers.insert(&FORWARDED_FOR, hops);
        }
    }
}

/// Returns the scheme that the first proxy has reported, in `X-Forwarded-Proto` or else in `Forwarded` (RFC 7239).
fn reported_scheme(headers: &HeaderMap) -> Option<&str> {
    tokens(headers, FORWARDED_PROTO.clone()).next().or_else(|| {
        let first = tokens(headers, FORWARDED).next()?;
        let mut pairs = first.split(';').filter_map(|pair| pair.trim().split_once('='));
        let (_, scheme) = pairs.find(|(name, _)| name.eq_ignore_ascii_case("proto"))?;
        Some(scheme.trim_matches('"'))
    })
}

/// An underscore counts as a hyphen, because CGI and WSGI servers give both spellings the same variable.
fn is_forwarding(name: &HeaderName) -> bool {
    let matches = |name: &str| name.starts_with(FORWARDING_PREFIX) || FORWARDING_HEADERS.contains(&name);
    let name = name.as_str();
    matches(name) || (name.contains('_') && matches(&name.replace('_', "-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_identified_by_its_address() {
        let trusted = ["10.0.0.0/24", "::1"].map(|text| text.parse().unwrap());
        for (remote, address, is_trusted) in [
            ("10.0.0.1:80", "10.0.0.1", true),
            ("10.0.1.1:80", "10.0.1.1", false),
            ("[::ffff:10.0.0.1]:80", "::ffff:10.0.0.1", true),
            ("[::1]:80", "::1", true),
            ("a\n:1", "unknown", false),
        ] {
            let peer = Peer::new(remote, false, &trusted);
            assert_eq!(peer.address, address);
            assert_eq!(peer.is_trusted, is_trusted, "{remote}");
        }
        assert!("proxy.test".parse::<TrustedProxy>().is_err());
    }

    #[test]
    fn only_a_trusted_proxy_can_report_https() {
        let trusted = ["10.0.0.1".parse().unwrap()];
        for (name, value, is_https) in [
            ("x-forwarded-proto", "https", true),
            ("x-forwarded-proto", "http", false),
            ("forwarded", "for=10.0.0.7;Proto=\"https\", proto=http", true),
            ("forwarded", "for=10.0.0.7", false),
        ] {
            let headers =
                HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
            assert_eq!(
                Peer::new("10.0.0.1:1", false, &trusted).is_https(&headers),
                is_https,
                "{value}"
            );
            assert!(!Peer::new("10.0.0.2:1", false, &trusted).is_https(&headers));
        }
    }
}
