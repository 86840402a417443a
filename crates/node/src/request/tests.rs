//! Tests of request ids, deadlines and failure accounting.

use super::*;

fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let pair = |(name, value): &(&'static str, &'static str)| {
        (HeaderName::from_static(name), HeaderValue::from_static(value))
    };
    pairs.iter().map(pair).collect()
}

/// Serves one request. Returns the id and deadline that the handler saw, and the response headers.
async fn serve(
    requests: &Arc<Requests>,
    request_headers: HeaderMap,
    response_headers: HeaderMap,
) -> (Bytes, Option<Instant>, HeaderMap) {
    let mut request = http::Request::new(());
    *request.headers_mut() = request_headers;
    let response = requests.receive(&request).serve(async {
        let mut response = http::Response::new((id(), deadline()));
        *response.headers_mut() = response_headers;
        response
    });
    let (head, (id, deadline)) = response.await.into_parts();
    (id, deadline, head.headers)
}

fn requests() -> Arc<Requests> {
    Requests::new(0xabc, ClusterId(0xc1), Arc::default(), Arc::default())
}

#[tokio::test(start_paused = true)]
async fn valid_client_id_is_kept_and_invalid_one_replaced() {
    let requests = requests();
    for (name, value, kept) in [
        ("holdfast-request-id", "order-17", true),
        ("x-request-id", "0af7651916cd43dd8448eb211c80319c", true),
        ("x-request-id", "two words", false),
        ("x-request-id", "", false),
        (
            "x-request-id",
            "0123456789012345678901234567890123456789012345678901234567890123x",
            false,
        ),
    ] {
        let (id, _, response) = serve(&requests, headers(&[(name, value)]), HeaderMap::new()).await;
        assert_eq!(id == value, kept, "{value:?} became {id:?}");
        assert_eq!(response.get(&ID).map(HeaderValue::as_bytes), Some(&id[..]));
    }
    let both = headers(&[("x-request-id", "second"), ("holdfast-request-id", "first")]);
    assert_eq!(serve(&requests, both, HeaderMap::new()).await.0, "first");
}

#[tokio::test(start_paused = true)]
async fn request_for_another_cluster_is_rejected() {
    let here = "00000000000000c1";
    for (requested, code, expected_text) in [
        (None, Code::Ok, ""),
        (Some(here), Code::Ok, ""),
        (
            Some("00000000000000c2"),
            Code::FailedPrecondition,
            "00000000000000c2",
        ),
    ] {
        let requested = requested.map(|requested| ("holdfast-cluster", requested));
        let (id, _, response) = serve(&requests(), headers(requested.as_slice()), HeaderMap::new()).await;
        let is_served = !id.is_empty();
        assert_eq!(is_served, code == Code::Ok, "{requested:?}");
        let status = Status::from_header_map(&response);
        let (found, text) = status.map_or((Code::Ok, String::new()), |status| {
            (status.code(), status.message().to_owned())
        });
        assert!(
            found == code && text.contains(expected_text),
            "{requested:?}: {found:?} {text}"
        );
        let named = response.get("holdfast-cluster");
        assert_eq!(named.map(HeaderValue::as_bytes), Some(here.as_bytes()));
    }
}

#[tokio::test(start_paused = true)]
async fn handler_sees_the_deadline() {
    let started = Instant::now();
    let request_headers = headers(&[("grpc-timeout", "10S")]);
    let (_, deadline, _) = serve(&requests(), request_headers, HeaderMap::new()).await;
    let time = deadline.expect("a deadline is set") - started;
    assert!(
        (Duration::from_millis(9_750)..Duration::from_secs(10)).contains(&time),
        "{time:?}"
    );
    let (_, deadline, _) = serve(&requests(), HeaderMap::new(), HeaderMap::new()).await;
    assert_eq!(deadline, None);
}

#[tokio::test(start_paused = true)]
async fn generated_ids_are_unique_and_have_the_process_prefix() {
    let requests = requests();
    let mut ids = Vec::new();
    for _ in 0..20 {
        ids.push(serve(&requests, HeaderMap::new(), HeaderMap::new()).await.0);
    }
    assert_eq!(
        (&ids[0][..], &ids[16][..]),
        (&b"000000000abc-1"[..], &b"000000000abc-11"[..])
    );
    assert_eq!(id(), "", "the id is empty outside a request");
}

#[test]
fn server_deadline_precedes_the_client_timeout() {
    for (text, expected_ms) in [
        ("10S", Some(9_750)),
        ("1000m", Some(750)),
        ("1M", Some(59_750)),
        ("20000000u", Some(19_750)),
        ("soon", None),
        ("S", None),
        ("", None),
    ] {
        let time = server_timeout(&headers(&[("grpc-timeout", text)]));
        assert_eq!(time.map(|time| time.as_millis() as u64), expected_ms, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn failures_are_counted_by_code() {
    let metrics = Arc::new(Metrics::default());
    let requests = Requests::new(1, ClusterId(0xc1), Arc::default(), metrics.clone());
    for status in ["0", "14", "14", "3"] {
        serve(&requests, HeaderMap::new(), headers(&[("grpc-status", status)])).await;
    }
    assert_eq!(metrics.requests.get(), 4);
    let text = metrics.text();
    for line in [
        "holdfast_requests_failed_total{code=\"Unavailable\"} 2",
        "holdfast_requests_failed_total{code=\"InvalidArgument\"} 1",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}

#[test]
fn failure_logs_are_rate_limited_and_suppressed_ones_counted() {
    let limiter = LogRateLimiter::new();
    let now = Instant::now();
    let logged = (0..FAILURE_LOGS_PER_SECOND + 7).filter(|_| limiter.admit(now).is_some());
    assert_eq!(logged.count(), FAILURE_LOGS_PER_SECOND);
    let later = now + LOG_WINDOW;
    assert_eq!((limiter.admit(later), limiter.admit(later)), (Some(7), Some(0)));
}
