//! Decides whether a request is a retry of a journaled one.
//!
//! A replayed response bypasses the service's own access checks, and the load balancer cannot know which headers those read. So
//! there are two hashes:
//!
//! - The *name* covers the idempotency key, the host and the usual credentials. Callers that differ in these never meet.
//! - The *digest* covers the whole request, except for headers that are known to change between attempts. A request that has the
//!   name of another and not its digest is rejected, so a credential in any other header is safe too.
//!
//! Both are stored, and every load balancer of a service must compute the same ones.

use std::net::Ipv4Addr;

use blake3::Hasher;
use bytes::Bytes;
use hyper::http::uri::Authority;

use super::message::{Header, StoredRequest};

/// The headers that are part of the name.
const CALLER_HEADERS: [&str; 6] = [
    "authorization",
    "cookie",
    "host",
    "proxy-authorization",
    "x-api-key",
    "x-forwarded-host",
];
/// Headers that describe the route or the moment of one attempt.
const ATTEMPT_HEADERS: [&str; 20] = [
    "amz-sdk-request",
    "b3",
    "baggage",
    "cache-control",
    "cf-ray",
    "connection",
    "content-length",
    "date",
    "forwarded",
    "newrelic",
    "pragma",
    "priority",
    "te",
    "user-agent",
    "via",
    "x-forwarded-for",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-start",
];
/// Parts of the names of further such headers, which tracing systems, proxies and retrying clients add.
const ATTEMPT_HEADER_PARTS: [&str; 8] = [
    "attempt",
    "correlation-id",
    "request-id",
    "retry",
    "trace",
    "x-b3-",
    "x-datadog-",
    "x-envoy-",
];

/// Returns the request's name in the journal. The hash is keyed with the idempotency key, which a stored response does not reveal.
pub fn name(idempotency_key: &str, request: &StoredRequest) -> String {
    let key = blake3::derive_key("holdfast journal name v1", idempotency_key.as_bytes());
    let mut hasher = Hasher::new_keyed(&key);
    add_headers(&mut hasher, request, |name| CALLER_HEADERS.contains(&name));
    hasher.finalize().to_hex().to_string()
}

/// Returns a hash that is the same for all attempts of a request.
pub fn digest(request: &StoredRequest) -> Bytes {
    let mut hasher = Hasher::new_derive_key("holdfast journal digest v1");
    for part in [
        request.method.as_bytes(),
        request.target.as_bytes(),
        &request.content,
    ] {
        add(&mut hasher, part);
    }
    add_headers(&mut hasher, request, |name| !describes_attempt(name));
    Bytes::copy_from_slice(hasher.finalize().as_bytes())
}

fn describes_attempt(name: &str) -> bool {
    ATTEMPT_HEADERS.contains(&name) || ATTEMPT_HEADER_PARTS.iter().any(|part| name.contains(part))
}

fn add(hasher: &mut Hasher, part: &[u8]) {
    hasher.update(&(part.len() as u64).to_le_bytes());
    hasher.update(part);
}

fn add_headers(hasher: &mut Hasher, request: &StoredRequest, is_included: impl Fn(&str) -> bool) {
    let mut headers: Vec<&Header> = request
        .headers
        .iter()
        .filter(|header| is_included(&header.name))
        .collect();
    headers.sort_by_key(|header| &header.name);
    for header in headers {
        add(hasher, header.name.as_bytes());
        if header.name == "host" {
            add(hasher, site(&header.value).as_bytes());
        } else {
            add(hasher, &header.value);
        }
    }
}

/// Returns the host name in a `Host` header. A port or an IP address only selects a load balancer, and a retry may go to another.
fn site(host: &[u8]) -> String {
    let Ok(authority) = Authority::try_from(host) else {
        return String::new();
    };
    let host = authority.host();
    if host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok() {
        return String::new();
    }
    host.trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether two requests with these headers have the same name, and the same digest.
    fn compare(one: &[(&str, &str)], other: &[(&str, &str)]) -> (bool, bool) {
        let [one, other] = [one, other].map(|headers| {
            let mut request = hyper::Request::post("/pay");
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            StoredRequest::new(&request.body(()).unwrap().into_parts().0, Bytes::new())
        });
        assert_ne!(name("a", &one), name("b", &one));
        (
            name("a", &one) == name("a", &other),
            digest(&one) == digest(&other),
        )
    }

    #[test]
    fn callers_and_hosts_have_their_own_names() {
        for header in CALLER_HEADERS {
            assert_eq!(compare(&[(header, "ann")], &[(header, "bob")]), (false, false));
            assert_eq!(compare(&[(header, "ann")], &[]), (false, false));
        }
    }

    #[test]
    fn unknown_header_may_be_a_credential() {
        assert_eq!(compare(&[("x-pass", "ann")], &[("x-pass", "bob")]), (true, false));
        assert_eq!(compare(&[("x-pass", "ann")], &[]), (true, false));
    }

    #[test]
    fn retry_may_take_another_route() {
        for (header, first, second) in [
            ("host", "10.0.0.1:80", "[fd00::2]:81"),
            ("host", "Shop.test.:80", "shop.test"),
            ("x-forwarded-for", "10.0.0.1", "10.0.0.2"),
            ("traceparent", "1", "2"),
            ("x-retry-count", "1", "2"),
        ] {
            let one = [(header, first), ("a", "1"), ("b", "2")];
            let other = [("b", "2"), ("a", "1"), (header, second)];
            assert_eq!(compare(&one, &other), (true, true), "{header}");
        }
    }
}
