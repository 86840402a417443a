//! The stored form of journaled requests and responses. Fields may only be added, because a newer load
//! balancer must be able to finish a request that an older one stored.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderMap, HeaderName, HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use xxhash_rust::xxh3::Xxh3;

use super::identity;
use crate::body::{RequestBody, ResponseBody};

/// Header that marks a response as replayed from the journal.
const REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");

/// An HTTP header.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Header {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) value: Bytes,
}

/// A request, already rewritten for the instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredRequest {
    #[prost(string, tag = "1")]
    pub(super) method: String,
    /// Path and query.
    #[prost(string, tag = "2")]
    pub(super) target: String,
    #[prost(message, repeated, tag = "3")]
    pub(super) headers: Vec<Header>,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) content: Bytes,
}

/// An instance's response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredResponse {
    /// The [`StoredRequest::fingerprint`] of its request.
    #[prost(fixed64, tag = "1")]
    pub fingerprint: u64,
    #[prost(uint32, tag = "2")]
    status: u32,
    #[prost(message, repeated, tag = "3")]
    headers: Vec<Header>,
    #[prost(bytes = "bytes", tag = "4")]
    content: Bytes,
    /// Whether the body was too large to store. Only the original client received it.
    #[prost(bool, tag = "5")]
    pub body_omitted: bool,
    /// The [`identity::digest`] of its request. Empty in format 15.
    #[prost(bytes = "bytes", tag = "6")]
    pub digest: Bytes,
}

fn to_stored_headers(headers: &HeaderMap) -> Vec<Header> {
    let header = |(name, value): (&HeaderName, &HeaderValue)| Header {
        name: name.to_string(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    headers.iter().map(header).collect()
}

fn headers(stored: &[Header]) -> HeaderMap {
    let header = |stored: &Header| {
        Some((
            stored.name.parse().ok()?,
            HeaderValue::from_bytes(&stored.value).ok()?,
        ))
    };
    stored
        .iter()
        .filter_map(header)
        .collect::<Vec<(HeaderName, _)>>()
        .into_iter()
        .collect()
}

impl StoredRequest {
    /// Captures a request that has been rewritten for the instance.
    pub fn new(head: &Parts, content: Bytes) -> StoredRequest {
        StoredRequest {
            method: head.method.to_string(),
            target: head.uri.to_string(),
            headers: to_stored_headers(&head.headers),
            content,
        }
    }

    /// Hashes the method, target and body. It is all that a response of format 15 records of its request.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = Xxh3::new();
        for part in [self.method.as_bytes(), self.target.as_bytes(), &self.content] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        hasher.digest()
    }

    /// Rebuilds the HTTP request. Returns `None` if the stored method or target is invalid.
    pub fn request(&self) -> Option<Request<RequestBody>> {
        let request = Request::builder()
            .method(self.method.as_str())
            .uri(self.target.as_str());
        let mut request = request
            .body(RequestBody::Buffered(Full::new(self.content.clone())))
            .ok()?;
        *request.headers_mut() = headers(&self.headers);
        Some(request)
    }
}

impl StoredResponse {
    /// Captures the response to a request, without its cookies. `content` is `None` if it is too large to store.
    pub fn new<B>(request: &StoredRequest, response: &Response<B>, content: Option<Bytes>) -> StoredResponse {
        let mut headers = to_stored_headers(response.headers());
        headers.retain(|header| header.name != SET_COOKIE.as_str());
        StoredResponse {
            fingerprint: request.fingerprint(),
            digest: identity::digest(request),
            status: response.status().as_u16().into(),
            headers,
            body_omitted: content.is_none(),
            content: content.unwrap_or_default(),
        }
    }

    /// Rebuilds the HTTP response for a retry, marked as replayed.
    pub fn replayed(&self) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::buffered(self.content.clone()));
        let status = u16::try_from(self.status).ok();
        let status = status.and_then(|status| StatusCode::from_u16(status).ok());
        *response.status_mut() = status.unwrap_or(StatusCode::BAD_GATEWAY);
        *response.headers_mut() = headers(&self.headers);
        let yes = HeaderValue::from_static("true");
        response.headers_mut().insert(REPLAYED, yes);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_request(method: &str, target: &str, content: &'static str) -> StoredRequest {
        let request = Request::builder()
            .method(method)
            .uri(target)
            .header("cookie", "a")
            .header("cookie", "b");
        let (head, ()) = request.body(()).expect("well formed").into_parts();
        StoredRequest::new(&head, Bytes::from(content))
    }

    #[test]
    fn stored_messages_round_trip() {
        let before = stored_request("POST", "/pay?from=a", "5 coins");
        let request = before.request().expect("a request");
        let (head, _) = request.into_parts();
        assert_eq!(StoredRequest::new(&head, Bytes::from("5 coins")), before);

        let response = Response::builder()
            .status(201)
            .header("x-paid", "5")
            .header(SET_COOKIE, "session=1");
        let response = response.body(()).expect("well formed");
        let stored = StoredResponse::new(&before, &response, Some(Bytes::from("thanks")));
        let replayed = stored.replayed();
        assert_eq!(
            (replayed.status(), &replayed.headers()["x-paid"]),
            (response.status(), &response.headers()["x-paid"])
        );
        assert!(replayed.headers().contains_key(REPLAYED) && !replayed.headers().contains_key(SET_COOKIE));
    }

    #[test]
    fn different_requests_have_different_fingerprints() {
        let one = stored_request("POST", "/pay", "5");
        assert_eq!(
            one.fingerprint(),
            stored_request("POST", "/pay", "5").fingerprint()
        );
        for other in [
            stored_request("PUT", "/pay", "5"),
            stored_request("POST", "/pay5", ""),
            stored_request("POST", "/pay", "6"),
        ] {
            assert_ne!(one.fingerprint(), other.fingerprint(), "{other:?}");
            assert_ne!(identity::digest(&one), identity::digest(&other), "{other:?}");
        }
    }
}
