//! Defences against other web sites, which apply to every route of the console.
//!
//! A browser sends requests to any address that a page names, including loopback. The Host check stops a site that
//! points its own DNS name at a controller, and the Origin check stops one that submits a form to it.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::Console;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The headers of every response that does not set them itself.
const RESPONSE_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, browsers would send `Origin: null` with the console's own forms.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The host names that a request may address.
pub(crate) struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    pub(crate) fn new(node: &node::Config, configured: &[String]) -> AllowedHosts {
        let addresses = node.advertise.http.iter().chain([&node.listen.http]);
        let own = addresses.filter_map(|address| Some(address.rsplit_once(':')?.0));
        let names = own.chain(configured.iter().map(String::as_str));
        AllowedHosts(names.chain(["localhost"]).map(normalize).collect())
    }

    /// Any IP address is allowed, because DNS rebinding needs a name.
    fn allows(&self, authority: &Authority) -> bool {
        let host = authority.host();
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || self.0.contains(&normalize(host))
    }
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Checks a request's host and origin, and adds the security headers to the response.
pub(crate) async fn protect(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let mut response = match check(&console.hosts, &request) {
        Ok(()) => next.run(request).await,
        Err(refusal) => refusal.into_response(),
    };
    for (name, value) in RESPONSE_HEADERS {
        let entry = response.headers_mut().entry(name);
        entry.or_insert(HeaderValue::from_static(value));
    }
    response
}

fn check(hosts: &AllowedHosts, request: &Request) -> Result<(), (StatusCode, &'static str)> {
    let from_header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    let authority = request.uri().authority().cloned().or_else(from_header);
    let Some(authority) = authority.filter(|authority| hosts.allows(authority)) else {
        let text = "The console is not served under this host name. Use the controller's IP address, or add the \
            name to `console.hosts`.\n";
        return Err((StatusCode::MISDIRECTED_REQUEST, text));
    };
    if !request.method().is_safe() && !is_same_origin(request.headers(), &authority) {
        return Err((
            StatusCode::FORBIDDEN,
            "The console does not accept forms from other sites.\n",
        ));
    }
    Ok(())
}

/// Whether no header shows that another origin caused the request. Only programs send neither header, and they
/// still need the form token.
fn is_same_origin(headers: &HeaderMap, authority: &Authority) -> bool {
    // Browsers send this header only over HTTPS and to loopback. Unlike Origin, it survives a proxy that rewrites Host.
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin";
    }
    headers.get(header::ORIGIN).is_none_or(|origin| {
        let parts = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        parts.is_some_and(|(_, origin)| authority == origin)
    })
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn status(method: &str, headers: &[(&str, &str)]) -> u16 {
        let mut node = node::Config::default();
        node.advertise.http = Some("ctl-1.example:2381".to_owned());
        let hosts = AllowedHosts::new(&node, &["Proxy.example".to_owned()]);
        let mut request = Request::builder().method(method).uri("/console");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let checked = check(&hosts, &request.body(Body::empty()).unwrap());
        checked.map_or_else(|(status, _)| status.as_u16(), |()| 200)
    }

    #[test]
    fn only_addresses_and_known_names_are_served() {
        for host in [
            "10.0.0.1:2381",
            "[::1]:80",
            "localhost",
            "CTL-1.example.:1",
            "proxy.example",
        ] {
            assert_eq!(status("GET", &[("host", host)]), 200, "{host}");
        }
        for host in [
            "other.example",
            "localhost.other.example",
            "10.0.0.1.example",
            "",
            "a b",
        ] {
            assert_eq!(status("GET", &[("host", host)]), 421, "{host}");
        }
        assert_eq!(status("GET", &[]), 421);
    }

    #[test]
    fn forms_from_other_origins_are_refused() {
        for (header, expected) in [
            (("origin", "http://localhost:2381"), 200),
            (("origin", "http://localhost:8080"), 403),
            (("origin", "null"), 403),
            (("sec-fetch-site", "same-origin"), 200),
            (("sec-fetch-site", "same-site"), 403),
            (("sec-fetch-site", "cross-site"), 403),
        ] {
            let headers = [("host", "localhost:2381"), header];
            assert_eq!(status("POST", &headers), expected, "{header:?}");
            assert_eq!(status("GET", &headers), 200);
        }
    }
}
