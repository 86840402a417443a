//! Validates and rewrites request and response heads: removes hop-by-hop headers, adds forwarding headers and
//! selects the upstream protocol.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Method, Response, StatusCode, Uri, Version};

use crate::forwarding::Peer;
use crate::rejection::Rejection;

/// Hop-by-hop headers (RFC 9110, section 7.6.1). `expect` is included because the load balancer handles it:
/// the client gets `100 Continue` as soon as there is a connection to an instance.
static HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    header::EXPECT,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("http2-settings"),
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Rejects a request that must not be forwarded. hyper has checked its syntax and framing.
pub fn check_request(head: &Parts) -> Result<(), Rejection> {
    if head.method == Method::CONNECT {
        return Err(Rejection::ConnectUnsupported);
    }
    // RFC 9112, section 3.2.
    let mut hosts = head.headers.get_all(header::HOST).into_iter();
    let is_valid =
        |host: &[u8]| host.is_empty() || (!host.contains(&b'@') && Authority::try_from(host).is_ok());
    let has_valid_host = match (hosts.next(), hosts.next()) {
        (None, _) => head.version != Version::HTTP_11,
        (Some(host), None) => is_valid(host.as_bytes()),
        (Some(_), Some(_)) => false,
    };
    if !has_valid_host {
        return Err(Rejection::BadRequest(
            "the request must have exactly one valid Host header",
        ));
    }
    if head.uri.authority().is_some() && head.uri.scheme().is_none() {
        return Err(Rejection::BadRequest(
            "the request target must be a path or a URL",
        ));
    }
    if has_unsupported_coding(&head.headers) {
        return Err(Rejection::UnsupportedCoding);
    }
    match max_forwards(head) {
        Some(0) if head.method == Method::OPTIONS => Err(Rejection::LastHopOptions),
        Some(0) => Err(Rejection::LastHopTrace),
        _ => Ok(()),
    }
}

/// Rejects a response that the client would misread. `may_upgrade` is whether the request offered an upgrade.
pub fn check_response<B>(response: &Response<B>, may_upgrade: bool) -> Result<(), Rejection> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS && !may_upgrade {
        return Err(Rejection::BadResponse(
            "the instance switched protocols without a request to upgrade",
        ));
    }
    if has_unsupported_coding(response.headers()) {
        Err(Rejection::BadResponse(
            "the instance used a transfer coding other than chunked",
        ))
    } else {
        Ok(())
    }
}

/// hyper decodes only `chunked`, once. Forwarding any other coding without its header would corrupt the body.
fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    let mut codings = tokens(headers, header::TRANSFER_ENCODING)
        .filter(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case("identity"));
    codings
        .next()
        .is_some_and(|first| !first.eq_ignore_ascii_case("chunked"))
        || codings.next().is_some()
}

/// Returns the hop limit, for the methods to which it applies (RFC 9110, section 7.6.2).
fn max_forwards(head: &Parts) -> Option<u64> {
    if !matches!(head.method, Method::OPTIONS | Method::TRACE) {
        return None;
    }
    head.headers
        .get(header::MAX_FORWARDS)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Returns whether the request is a gRPC call, which must be forwarded over HTTP/2.
pub fn is_grpc(head: &Parts) -> bool {
    let kind = head.headers.get(header::CONTENT_TYPE);
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    // `application/grpc-web` is meant for translating proxies, and instances that accept it do so over
    // HTTP/1.1 too.
    head.version == Version::HTTP_2 && rest.is_some_and(|rest| !rest.starts_with(b"-"))
}

/// Returns the protocol of an upgrade, such as WebSocket. Upgrades to `h2c` are ignored: cleartext HTTP/2
/// requires prior knowledge.
pub fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    let requested = tokens(headers, header::CONNECTION).any(|token| token.eq_ignore_ascii_case("upgrade"));
    (requested && !protocol.as_bytes().eq_ignore_ascii_case(b"h2c")).then(|| protocol.clone())
}

/// Rewrites a client's request for an instance.
pub fn to_instance(head: &mut Parts, peer: &Peer, upgrade: Option<HeaderValue>) {
    let trailers = tokens(&head.headers, header::TE).any(|token| token.eq_ignore_ascii_case("trailers"));
    remove_hop_by_hop(&mut head.headers);
    if trailers {
        head.headers
            .insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if let Some(protocol) = upgrade {
        set_upgrade(&mut head.headers, protocol);
    }
    if let Some(hops) = max_forwards(head) {
        head.headers
            .insert(header::MAX_FORWARDS, hops.saturating_sub(1).into());
    }
    // RFC 9110, section 7.6.3.
    let via = match head.version {
        Version::HTTP_10 => "1.0 holdfast",
        Version::HTTP_2 => "2 holdfast",
        _ => "1.1 holdfast",
    };
    head.headers.append(header::VIA, HeaderValue::from_static(via));
    peer.set_forwarding_headers(&mut head.headers);
    if is_grpc(head) {
        if peer.is_tls {
            use_plaintext_scheme(&mut head.uri);
        }
        return;
    }
    if head.version == Version::HTTP_2 {
        join_cookies(&mut head.headers);
    }
    if trailers {
        // RFC 9110, section 10.1.4.
        head.headers
            .append(header::CONNECTION, HeaderValue::from_static("te"));
    }
    head.version = Version::HTTP_11;
    if let Some(authority) = head.uri.authority() {
        // For an absolute-form target, the host comes from the URI (RFC 9112, section 3.2.2).
        let host = authority.as_str().rsplit('@').next().unwrap_or_default();
        if let Ok(host) = HeaderValue::from_str(host) {
            head.headers.insert(header::HOST, host);
        }
        head.uri = head
            .uri
            .path_and_query()
            .cloned()
            .map_or_else(Uri::default, Uri::from);
    }
    // HTTP/1.1 servers reject a request without `Host`, which an HTTP/1.0 client may have omitted.
    let empty = || HeaderValue::from_static("");
    head.headers.entry(header::HOST).or_insert_with(empty);
}

/// Makes `:scheme` match the connection to the instance, which some HTTP/2 servers require.
fn use_plaintext_scheme(uri: &mut Uri) {
    let mut parts = uri.clone().into_parts();
    parts.scheme = Some(Scheme::HTTP);
    if let Ok(rewritten) = Uri::from_parts(parts) {
        *uri = rewritten;
    }
}

/// HTTP/2 may send each cookie in its own field, but HTTP/1.1 allows only one (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// Rewrites the headers of an interim response for the client.
pub fn to_client_interim(headers: &mut HeaderMap) {
    remove_hop_by_hop(headers);
    headers.remove(header::CONTENT_LENGTH);
}

/// Rewrites an instance's response for the client. `upgrade` is the protocol being switched to, if any.
pub fn to_client<B>(response: &mut Response<B>, upgrade: Option<HeaderValue>) {
    // The version is per hop. An HTTP/1.0 instance must not cause the client's connection to close.
    *response.version_mut() = Version::HTTP_11;
    remove_hop_by_hop(response.headers_mut());
    if let Some(protocol) = upgrade {
        set_upgrade(response.headers_mut(), protocol);
    }
}

fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::CONNECTION) {
        let named: Vec<HeaderName> = tokens(headers, header::CONNECTION)
            .filter_map(|token| token.parse().ok())
            // `Connection` must not be able to strip the headers that route and frame the message.
            .filter(|name| *name != header::HOST && *name != header::CONTENT_LENGTH)
            .collect();
        named.iter().for_each(|name| drop(headers.remove(name)));
    }
    if headers.contains_key(header::TRANSFER_ENCODING) {
        // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, section 6.3), which must not mislead the
        // next hop.
        headers.remove(header::CONTENT_LENGTH);
    }
    for name in &HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Returns the elements of a comma-separated header, which may span several header lines.
pub fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter();
    lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    fn head(version: Version, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().version(version).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("well formed").into_parts().0
    }

    /// Returns the version, target and sorted headers that an instance would receive.
    fn forwarded(mut head: Parts) -> (Version, String, Vec<String>) {
        let upgrade = upgrade(&head.headers);
        let peer = Peer::new("10.0.0.9:1", false, &[]);
        to_instance(&mut head, &peer, upgrade);
        let text =
            |(name, value): (&HeaderName, &HeaderValue)| format!("{name}: {}", value.to_str().expect("text"));
        let mut lines: Vec<String> = head.headers.iter().map(text).collect();
        lines.retain(|line| {
            line != "x-forwarded-proto: http" && line != "x-real-ip: 10.0.0.9" && !line.starts_with("via: ")
        });
        lines.sort();
        (head.version, head.uri.to_string(), lines)
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let sent = [
            ("host", "a"),
            ("connection", "close, X-Mine"),
            ("connection", "Host"),
            ("x-mine", "1"),
            ("keep-alive", "5"),
            ("te", "gzip"),
            ("expect", "100-continue"),
            ("upgrade", "h2c"),
            ("x-forwarded-for", "10.0.0.1"),
            ("content-length", "5"),
            ("transfer-encoding", "chunked"),
        ];
        let passed = ["host: a", "x-forwarded-for: 10.0.0.9"];
        let (version, uri, lines) = forwarded(head(Version::HTTP_10, "/a?b", &sent));
        assert_eq!((version, uri.as_str()), (Version::HTTP_11, "/a?b"));
        assert_eq!(lines, passed);
    }

    #[test]
    fn host_is_placed_as_the_protocol_requires() {
        let lines = ["host: a:80", "x-forwarded-for: 10.0.0.9"];
        for (version, uri) in [
            (Version::HTTP_11, "http://me@a:80/b?c"),
            (Version::HTTP_2, "http://a:80/b?c"),
        ] {
            let actual = forwarded(head(version, uri, &[]));
            assert_eq!(
                actual,
                (
                    Version::HTTP_11,
                    "/b?c".to_owned(),
                    lines.map(str::to_owned).to_vec()
                )
            );
        }
        assert_eq!(forwarded(head(Version::HTTP_10, "/", &[])).2[0], "host: ");
        let call = [("content-type", "application/grpc+proto"), ("te", "trailers")];
        let (version, uri, lines) = forwarded(head(Version::HTTP_2, "http://a/s/m", &call));
        assert_eq!((version, uri.as_str()), (Version::HTTP_2, "http://a/s/m"));
        assert_eq!(
            lines,
            [
                "content-type: application/grpc+proto",
                "te: trailers",
                "x-forwarded-for: 10.0.0.9"
            ]
        );
    }

    #[test]
    fn only_valid_upgrades_are_forwarded() {
        for (connection, protocol, passed) in [
            ("Upgrade", "websocket", true),
            ("keep-alive, upgrade", "websocket", true),
            ("keep-alive", "websocket", false),
            ("upgrade, http2-settings", "h2c", false),
        ] {
            let sent = [("connection", connection), ("host", "a"), ("upgrade", protocol)];
            let (_, _, lines) = forwarded(head(Version::HTTP_11, "/", &sent));
            let passed = if passed {
                vec!["connection: upgrade", "host: a", "upgrade: websocket"]
            } else {
                vec!["host: a"]
            };
            assert_eq!(lines[..lines.len() - 1], passed, "{connection}");
        }
    }
}
